# A cluster of hosts. docs/operate/deploy.md has the commands that found it.
#
# - To add a host: make sure that the Secret has a valid token, and raise `replicas`. Each host needs a node of its own.
# - To remove a host: run `host remove` for the pod with the highest number. Then lower `replicas`, and delete the
#   volume claim of that pod.
# - To upgrade, or change the pods in another way: apply the change, which restarts nothing. Then delete one pod at a
#   time, each only while `kubectl get pods` shows all as ready.
# - To replace a dead node: Kubernetes keeps the pod of a silent node. Make sure that the machine stays off, and run
#   `kubectl delete node NAME`. If the volume is lost with it, delete the volume claim and the pod too; the new pod then
#   needs a valid token.
# - To use more cores or memory: raise `--servers`, or the request and the limit of memory, as in
#   docs/operate/memory.md.
# - To survive the loss of a zone: with three hosts, set `topologyKey` to `topology.kubernetes.io/zone` before you
#   create the pods. More hosts each need their `--zone`, and so a StatefulSet for each zone, which these files do not
#   have.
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
  # A new host is not ready before it has joined, and a restarted one not before a majority runs.
  podManagementPolicy: Parallel
  # With that policy, a rolling update would delete a pod while another one is down, and so stop the cluster.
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
          # A node must not hold two hosts.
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
          # For the storage of backups.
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
          # Alive: the host answers. Ready: all its servers have caught up, and the next host may be restarted.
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
            # The host divides the limit among its servers, and counts on all of it. So the request is as high.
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
