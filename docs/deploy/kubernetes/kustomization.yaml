# kubectl apply --kustomize docs/deploy/kubernetes, in an existing namespace.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: twisted-kv
resources:
  - hosts.yaml
images:
  - name: twisted-kv
    newName: twisted-kv
    newTag: 0.6.0
