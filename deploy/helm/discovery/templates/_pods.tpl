{{/*
The parts that the pods of the nodes and of the sync share.
Defaults are here and not in values.yaml, because --reuse-values takes that file from the previous chart.
*/}}

{{- define "discovery.pod" -}}
enableServiceLinks: false # the Services would add variables named DISCOVERY_*
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - { name: {{ quote . }} }
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* The YAML text .defaults, with the fields of .changes merged into it. Null removes a field. */}}
{{- define "discovery.merged" -}}
{{- if .changes }}
{{- $fields := mergeOverwrite (fromYaml .defaults) .changes }}
{{- range $field, $value := .changes }}
{{- if kindIs "invalid" $value }}
{{- $_ := unset $fields $field }}
{{- end }}
{{- end }}
{{- toJson $fields }}
{{- else }}
{{- .defaults }}
{{- end }}
{{- end }}

{{- define "discovery.nodeSecurityDefaults" -}}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
fsGroup: 65532
fsGroupChangePolicy: OnRootMismatch
seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "discovery.syncSecurityDefaults" -}}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
fsGroup: 65532
seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "discovery.containerSecurityDefaults" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: { drop: [ALL] }
{{- end }}

{{- define "discovery.containerSecurity" -}}
{{- $defaults := include "discovery.containerSecurityDefaults" . -}}
securityContext:
  {{- include "discovery.merged" (dict "defaults" $defaults "changes" .Values.securityContext) | nindent 2 }}
{{- end }}

{{/* The list .constraints. One without a selector would count no pod, so it selects .labels. */}}
{{- define "discovery.spread" -}}
{{- $selector := dict "matchLabels" (fromYaml .labels) -}}
topologySpreadConstraints:
  {{- range .constraints }}
  - {{ set (deepCopy .) "labelSelector" (dig "labelSelector" $selector .) | toJson }}
  {{- end }}
{{- end }}
