{{- if .Values.serviceMonitor.enabled }}
{{- $name := include "discovery.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $runs := dict "node" (not (include "discovery.syncOnly" .)) "sync" .Values.sync.enabled }}
{{- /* The name of a Service becomes the label `job`. These Services also list the pods that are not ready. */}}
{{- range $component, $port := dict "node" 8500 "sync" 8502 }}
{{- if get $runs $component }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $component }}-metrics
  namespace: {{ quote $namespace }}
  labels: { app.kubernetes.io/name: {{ $name }}, app.kubernetes.io/component: metrics }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ include (printf "discovery.%sLabels" $component) $ }}
  ports:
    - { name: {{ $component }}, port: {{ $port }}, targetPort: http }
---
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ quote $namespace }}
  labels: {{ merge (dict "app.kubernetes.io/name" $name) .Values.serviceMonitor.labels | toJson }}
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: {{ $name }}, app.kubernetes.io/component: metrics }
  endpoints:
    {{- if $runs.node }}
    - port: node
      interval: {{ .Values.serviceMonitor.interval }}
      honorLabels: true # the metrics of services have their own labels `namespace` and `service`
      scheme: https
      tlsConfig:
        serverName: {{ $name }}.{{ $namespace }}.svc
        ca: { configMap: { name: {{ $name }}-ca, key: ca.pem } }
      authorization:
        credentials: { name: {{ $name }}-metrics, key: token }
    {{- end }}
    - port: sync
      interval: {{ .Values.serviceMonitor.interval }}
      honorLabels: true
{{- end }}
