{{- /* The objects that the container setup fills, and its permissions. No credential is random or looked up. */}}
{{- if and .Values.tls.enabled (not (include "discovery.syncOnly" .)) }}
{{- $name := include "discovery.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $labels := include "discovery.nodeLabels" . }}

{{- $rules := dict "operator" (list "operate") }}
{{- if .Values.sync.enabled }}
{{- $_ := set $rules "sync" (list "operate:*" "register:key:sync/kubernetes/*" "register:key:sync/kubernetes-export/*") }}
{{- end }}
{{- if .Values.serviceMonitor.enabled }}
{{- $_ := set $rules "metrics" (list "read:*") }}
{{- end }}

{{- $secrets := list (printf "%s-ca" $name) }}
{{- $tokens := dict }}
{{- range $holder, $allow := $rules }}
{{- $secret := printf "%s-%s" $name $holder }}
{{- $secrets = append $secrets $secret }}
{{- $_ := set $tokens (printf "chart-%s" $holder) (dict "secret" (printf "/api/v1/namespaces/%s/secrets/%s" $namespace $secret) "allow" $allow) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  namespace: {{ quote $namespace }}
  labels: {{ $labels }}
---
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-ca
  namespace: {{ quote $namespace }}
  labels: {{ $labels }}
  annotations: { helm.sh/resource-policy: keep } # like the volumes

{{- /* A deleted namespace stays in the bundles, so that discovery status reports it and the next upgrade knows it. */}}
{{- $deleted := include "discovery.deletedNamespaces" . | fromYamlArray }}
{{- $bundles := list }}
{{- range prepend .Values.clientNamespaces $namespace | uniq }}
{{- $bundles = append $bundles (printf "/api/v1/namespaces/%s/configmaps/%s-ca" . $name) }}
{{- if not (has . $deleted) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-ca
  namespace: {{ quote . }}
  labels: {{ $labels }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-setup
  namespace: {{ quote . }}
  labels: {{ $labels }}
rules:
  - { apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-ca], verbs: [get, update] }
  {{- if eq . $namespace }}
  - { apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-setup], verbs: [get] }
  - { apiGroups: [""], resources: [secrets], resourceNames: {{ toJson $secrets }}, verbs: [get, update] }
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-setup
  namespace: {{ quote . }}
  labels: {{ $labels }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-setup }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}-setup, namespace: {{ quote $namespace }} }
{{- end }}
{{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-setup
  namespace: {{ quote $namespace }}
  labels: {{ $labels }}
---
# The container reads this through the API server, so a change needs no restart.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-setup
  namespace: {{ quote $namespace }}
  labels: {{ $labels }}
data:
  {{- $ca := printf "/api/v1/namespaces/%s/secrets/%s-ca" $namespace $name }}
  {{- $revoked := list (ternary "" "chart-sync" .Values.sync.enabled) (ternary "" "chart-metrics" .Values.serviceMonitor.enabled) | compact }}
  {{- $pods := list }}
  {{- range until (int .Values.nodes) }}
  {{- $id := printf "%s-%d" $name . }}
  {{- $host := printf "%s.%s-peers.%s.svc.%s" $id $name $namespace $.Values.clusterDomain }}
  {{- $pods = append $pods (dict "id" $id "raft" (printf "%s:8300" $host) "http" (printf "https://%s:8500" $host)) }}
  {{- end }}
  settings: |
    {{- dict "ca" $ca "pods" $pods "bundles" $bundles "tokens" $tokens "revoked" $revoked "login" .Values.login "restore" (.Values.restore | default false) | toPrettyJson | nindent 4 }}
{{- end }}
