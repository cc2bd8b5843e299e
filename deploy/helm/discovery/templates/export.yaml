{{- $name := include "discovery.name" . }}
{{- range .Values.sync.export }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-export
  namespace: {{ quote . }}
  labels: {{ include "discovery.syncLabels" $ }}
rules:
  - { apiGroups: [""], resources: [services], verbs: [list, watch, create, update, delete] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch, create, update, delete] }
  - { apiGroups: [gateway.networking.k8s.io], resources: [httproutes], verbs: [list, watch, create, update, delete] }
  - { apiGroups: [split.smi-spec.io], resources: [trafficsplits], verbs: [list, watch, create, update, delete] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-export
  namespace: {{ quote . }}
  labels: {{ include "discovery.syncLabels" $ }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-export }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}-sync, namespace: {{ quote $.Release.Namespace }} } # the account in sync.yaml
{{- end }}
