# A cluster of hosts. docs/operate/deploy.md has the commands to create it.
#
# - To add a host: make sure that the Secret has a valid token, and raise `replicas`. Each host needs its own node.
# - To remove a host: run `host remove` for the pod with the highest number. Then lower `replicas`, and delete the
#   pod's volume claim.
# - To upgrade, or otherwise change the pods: apply the change, which restarts nothing. Then delete one pod at a
#   time, and only while `kubectl get pods` shows all pods as ready.
# - To replace a dead node: Kubernetes keeps an unresponsive node's pod. Make sure that the machine stays off, and run
#   `kubectl delete node NAME`. If the volume is lost with it, delete the volume claim and the pod too; the new pod then
#   needs a valid token.
# - To use more cores or memory: raise `--servers`, or the memory request and limit, as described in
#   docs/operate/memory.md.
# - To survive the loss of a zone: with three hosts, set `topologyKey` to `topology.kubernetes.io/zone` before you
#   create the pods. With more hosts, each needs `--zone`, which requires one StatefulSet per zone (not included).
apiVersion: v1
kind: Service
metadata:
  name: kv-host
  labels:
    app.kubernetes.io/name: kv-host
    app.kubernetes.io/part-of: twisted-kv
spec:
  clusterIP: None
  # Hosts must find each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: kv-host
  ports:
    - name: kv
      port: 7000
      targetPort: kv
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kv-host
  labels:
    app.kubernetes.io/name: kv-host
    app.kubernetes.io/part-of: twisted-kv
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: kv-host
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kv-host
  labels:
    app.kubernetes.io/name: kv-host
    app.kubernetes.io/part-of: twisted-kv
spec:
  serviceName: kv-host
  replicas: 3
  # A new host is not ready until it has joined, nor a restarted host until a majority is running.
  podManagementPolicy: Parallel
  # With that policy, a rolling update would delete a pod while another is down, stopping the cluster.
  updateStrategy:
    type: OnDelete
  selector:
    matchLabels:
      app.kubernetes.io/name: kv-host
  template:
    metadata:
      labels:
        app.kubernetes.io/name: kv-host
        app.kubernetes.io/part-of: twisted-kv
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          # Run at most one host per node.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: kv-host
      containers:
        - name: server
          image: twisted-kv
          imagePullPolicy: IfNotPresent
          args:
            - kv-host
            - --data=/var/lib/twisted-kv/host
            - --address=$(POD).kv-host.$(NAMESPACE).svc
            - --servers=1
            - --join-file=/run/twisted-kv/token
            - --web=tcp:9100
          # Environment variables for backup storage.
          envFrom: [{secretRef: {name: kv-backups, optional: true}}]
          env:
            - name: TWISTED_KV_DATA
              value: /var/lib/twisted-kv/host
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
          ports:
            - name: kv
              containerPort: 7000
            - name: web
              containerPort: 9100
          # Live: the host responds. Ready: all its servers have caught up, and the next host may be restarted.
          startupProbe:
            httpGet: &alive {path: /livez, port: web, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 60
          livenessProbe:
            httpGet: *alive
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 3
          readinessProbe:
            httpGet: {path: /readyz, port: web, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
          resources:
            requests: {cpu: "1", memory: 2Gi}
            # The host divides the limit among its servers, and relies on all of it, so the request equals the limit.
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /var/lib/twisted-kv
            - name: tmp
              mountPath: /tmp
            - name: token
              mountPath: /run/twisted-kv
              readOnly: true
      volumes:
        - name: tmp
          emptyDir: {}
        # The hosts start without the Secret, and join when it appears.
        - name: token
          secret: {secretName: kv-token, optional: true}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
