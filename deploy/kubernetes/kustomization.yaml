# Three nodes and the Kubernetes sync, without TLS. docs/deploy/kubernetes.md has the steps, including the two Secrets.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: discovery
resources: [namespace.yaml, nodes.yaml, sync.yaml]
images:
  - name: discovery
    newName: registry.example.com/discovery # the image that you built and pushed
    newTag: v1
