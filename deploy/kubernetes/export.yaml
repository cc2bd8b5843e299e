# Generated from deploy/helm by `make manifests`.
# The permissions of `discovery sync kubernetes --export`. Apply this file in each exported namespace:
#   kubectl apply --namespace shop --filename deploy/kubernetes/export.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: discovery-export
  labels: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: sync }
rules:
  - { apiGroups: [""], resources: [services], verbs: [list, watch, create, update, delete] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch, create, update, delete] }
  - { apiGroups: [gateway.networking.k8s.io], resources: [httproutes], verbs: [list, watch, create, update, delete] }
  - { apiGroups: [split.smi-spec.io], resources: [trafficsplits], verbs: [list, watch, create, update, delete] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: discovery-export
  labels: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: sync }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: discovery-export }
subjects:
  - { kind: ServiceAccount, name: discovery-sync, namespace: "discovery" } # the account in sync.yaml
