{{- if .Values.sync.enabled }}
{{- $name := include "discovery.name" . }}
{{- $namespace := quote .Release.Namespace }}
{{- $labels := include "discovery.syncLabels" . }}
{{- /* A ClusterRole has no namespace, so its name must tell releases apart. */}}
{{- $role := printf "%s-sync%s" $name (eq .Release.Namespace "discovery" | ternary "" (printf ".%s" .Release.Namespace)) }}
{{- $syncOnly := include "discovery.syncOnly" . }}
{{- $annotations := deepCopy (.Values.podAnnotations | default dict) }}
{{- /* A new token starts new pods, so that helm upgrade --wait fails if it does not work. */}}
{{- with .Values.sync.token }}
{{- $_ := set $annotations "discovery/token-checksum" (sha256sum .) }}
{{- end }}
{{- $servers := list }}
{{- range until (int .Values.nodes) }}
{{- $servers = append $servers (printf "%s://%s-%d.$(PEERS):8500" (include "discovery.scheme" $) $name .) }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-sync
  namespace: {{ $namespace }}
  labels: {{ $labels }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels: {{ $labels }}
rules:
  - { apiGroups: [""], resources: [services], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels: {{ $labels }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}-sync, namespace: {{ $namespace }} }
---
{{- if not .Values.tls.enabled }}
# The sync needs the Secret {{ $name }}-sync with an API token in the key "token".
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-sync
  namespace: {{ $namespace }}
  labels: {{ $labels }}
spec:
  replicas: 2
  selector:
    matchLabels: &sync {{ $labels }}
  template:
    metadata:
      labels: {{ include "discovery.merged" (dict "defaults" $labels "changes" .Values.podLabels) }}
      {{- with $annotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      serviceAccountName: {{ $name }}-sync
      {{- include "discovery.pod" . | nindent 6 }}
      affinity:
        {{- range $kind, $rules := .Values.sync.affinity }}
        {{- if $rules }}
        {{ $kind }}: {{ toJson $rules }}
        {{- end }}
        {{- end }}
        {{- if not (.Values.sync.affinity).podAntiAffinity }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: { topologyKey: kubernetes.io/hostname, labelSelector: { matchLabels: *sync } }
        {{- end }}
      {{- with .Values.sync.topologySpreadConstraints }}
      {{- include "discovery.spread" (dict "constraints" . "labels" $labels) | nindent 6 }}
      {{- end }}
      securityContext:
        {{- $security := include "discovery.syncSecurityDefaults" . }}
        {{- include "discovery.merged" (dict "defaults" $security "changes" .Values.podSecurityContext) | nindent 8 }}
      containers:
        - name: sync
          image: {{ include "discovery.image" . | quote }}
          args:
            - sync
            - kubernetes
            - --cluster={{ .Values.sync.cluster }} # must be unique among the clusters that share a registry
            - --listen={{ include "discovery.anyAddress" . }}:8502
            {{- if $syncOnly }}
            - --login-file=/run/secrets/discovery/token
            - --login-state=$(POD_NAMESPACE)/{{ $name }}-sync-state
            {{- else }}
            - --token-file=/run/secrets/discovery/token
            {{- end }}
            {{- range .Values.sync.export }}
            - --export={{ . }}
            {{- end }}
            {{- range .Values.sync.args }}
            - {{ quote . }}
            {{- end }}
          env:
            - { name: POD_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            {{- if $syncOnly }}
            - { name: TMPDIR, value: /var/lib/discovery } # for its profile
            {{- else }}
            - { name: PEERS, value: "{{ $name }}-peers.$(POD_NAMESPACE).svc.{{ .Values.clusterDomain }}" }
            - { name: DISCOVERY_SERVER, value: {{ join "," $servers | quote }} }
            {{- if .Values.tls.enabled }}
            - { name: DISCOVERY_CA_FILE, value: /run/secrets/discovery/ca.pem }
            {{- end }}
            {{- end }}
          ports:
            - { name: http, containerPort: 8502 }
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            timeoutSeconds: 5
          livenessProbe:
            httpGet: { path: /healthz, port: http }
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            {{- toYaml .Values.sync.resources | nindent 12 }}
          {{- include "discovery.containerSecurity" . | nindent 10 }}
          volumeMounts:
            - { name: token, mountPath: /run/secrets/discovery, readOnly: true }
            {{- if $syncOnly }}
            - { name: data, mountPath: /var/lib/discovery }
            {{- end }}
            {{- range .Values.sync.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        {{- if $syncOnly }}
        - name: token
          secret:
            secretName: {{ .Values.sync.tokenSecret | default (printf "%s-sync-login" $name) | quote }}
            items: [{ key: token, path: token }]
            defaultMode: 0440
        - { name: data, emptyDir: { medium: Memory } }
        {{- else if .Values.tls.enabled }}
        - name: token
          projected:
            defaultMode: 0440
            sources: # with items, the pod waits until the objects are filled
              - secret: { name: {{ $name }}-sync, items: [{ key: token, path: token }] }
              - configMap: { name: {{ $name }}-ca, items: [{ key: ca.pem, path: ca.pem }] }
        {{- else }}
        - { name: token, secret: { secretName: {{ $name }}-sync, defaultMode: 0440 } }
        {{- end }}
        {{- range .Values.sync.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-sync
  namespace: {{ $namespace }}
  labels: {{ $labels }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow # a registry outage must not block the draining of hosts
  selector:
    matchLabels: {{ $labels }}
{{- end }}
