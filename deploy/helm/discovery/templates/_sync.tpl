{{/* Not empty if the nodes run elsewhere, so that the release has only the sync. */}}
{{- define "discovery.syncOnly" -}}
{{ if or .Values.sync.token .Values.sync.tokenSecret }}true{{ end }}
{{- end }}

{{/* The mistakes that concern a release without nodes. No message quotes a value that may be a token. */}}
{{- define "discovery.syncOnlyChecks" -}}
{{- $name := include "discovery.name" . }}
{{- $sync := .Values.sync }}
{{- if include "discovery.syncOnly" . }}
{{- $option := empty $sync.token | ternary "sync.tokenSecret" "sync.token" }}

{{- if and $sync.token $sync.tokenSecret }}
{{- fail "sync.token and sync.tokenSecret exclude each other: set one of them to an empty string" }}
{{- end }}
{{- if and $sync.token (not (contains "discovery-login-" $sync.token)) }}
{{- fail "sync.token is not a login token, which starts with discovery-login-: run `discovery tokens kubernetes` on a node. To pass a file, use --set-file" }}
{{- end }}
{{- if and $sync.tokenSecret (not (regexMatch "^[a-z0-9][a-z0-9.-]{0,252}$" $sync.tokenSecret)) }}
{{- fail "sync.tokenSecret must be the name of a Secret: put the token itself in sync.token" }}
{{- end }}
{{- if not $sync.enabled }}
{{- fail (printf "%s runs only the sync, so it needs sync.enabled" $option) }}
{{- end }}

{{- range $path, $default := include "discovery.nodeValues" . | fromYaml }}
{{- $value := $.Values }}
{{- range splitList "." $path }}
{{- $value = index ($value | default dict) . }}
{{- end }}
{{- $isSet := or $value (and $default (kindIs "bool" $value)) }}
{{- if and $isSet (ne (toJson $value) (toJson $default)) }}
{{- $remedy := hasKey $sync $path | ternary (printf "use sync.%s" $path) "leave it out" }}
{{- fail (printf "%s is for the nodes, but %s runs only the sync: %s" $path $option $remedy) }}
{{- end }}
{{- end }}

{{- if lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- fail (printf "%s runs only the sync, and would delete the nodes of this release: install a second release, or uninstall this one first" $option) }}
{{- end }}

{{- else if lookup "v1" "Secret" .Release.Namespace (printf "%s-sync-state" $name) }}
{{- fail "this release runs only the sync, and would start a new, empty registry without sync.token or sync.tokenSecret: pass --reset-then-reuse-values, or uninstall it first" }}

{{- else }}
{{- /* Both are null by default. An empty string usually comes from an empty file or an unset variable. */}}
{{- range list "token" "tokenSecret" }}
{{- if kindIs "string" (index $sync .) }}
{{- fail (printf "sync.%s is empty: check the file or variable that it comes from. To run the nodes in Kubernetes, leave it out or set it to null" .) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* The values that only nodes use, with their defaults. A template cannot read values.yaml. */}}
{{- define "discovery.nodeValues" -}}
nodes: 3
initialNodes: 0
restore: false
externalURL: ""
tls.enabled: true
clientNamespaces: []
zone: discovery.internal
dnsClusterIP: ""
storage.size: 5Gi
storage.className: ""
resources: { requests: { cpu: 250m, memory: 512Mi } }
setup.resources: { requests: { cpu: 10m, memory: 96Mi } }
service.type: ClusterIP
service.annotations: {}
service.externalTrafficPolicy: ""
affinity: {}
topologySpreadConstraints: []
extraVolumes: []
env: {}
login.audience: discovery
login.ttl: 1h
login.allow: ["register:{kubernetes.io/namespace}/{kubernetes.io/serviceaccount/name}"]
{{- end }}

{{- define "discovery.syncOnlyNotes" -}}
This release runs only the sync, as the cluster {{ .Values.sync.cluster }}. Check it on a node:

  discovery sync status

If it is not listed as current, read its log:

  kubectl -n {{ .Release.Namespace }} logs deployment/{{ include "discovery.name" . }}-sync
{{ if .Values.sync.export }}
Pods find the registry's services as Services in these namespaces: {{ join ", " .Values.sync.export }}.
{{- else }}
Pods cannot find the registry's services until you list their namespaces in sync.export.
{{- end }}
See "Nodes outside Kubernetes" in docs/integrations/kubernetes/guide.md.
{{- end }}
