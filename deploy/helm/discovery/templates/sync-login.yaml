{{- /* The token of a sync whose nodes run elsewhere, and the Secret in which it saves their current CA and URLs. */}}
{{- if include "discovery.syncOnly" . }}
{{- $name := include "discovery.name" . }}
{{- $namespace := quote .Release.Namespace }}
{{- $labels := include "discovery.syncLabels" . }}
{{- with .Values.sync.token }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-sync-login
  namespace: {{ $namespace }}
  labels: {{ $labels }}
data:
  token: {{ b64enc . }}
---
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-sync-state
  namespace: {{ $namespace }}
  labels: {{ $labels }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-sync-state
  namespace: {{ $namespace }}
  labels: {{ $labels }}
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-sync-state], verbs: [get, update] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-sync-state
  namespace: {{ $namespace }}
  labels: {{ $labels }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-sync-state }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}-sync, namespace: {{ $namespace }} }
{{- end }}
