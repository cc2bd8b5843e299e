{{/* Not empty if the nodes run elsewhere, so that the release has only the sync. */}}
{{- define "discovery.syncOnly" -}}
{{ if or .Values.sync.token .Values.sync.tokenSecret }}true{{ end }}
{{- end }}
