{{- if not (include "discovery.syncOnly" .) }}
{{- $name := include "discovery.name" . }}
{{- $namespace := quote .Release.Namespace }}
{{- $labels := include "discovery.nodeLabels" . }}
{{- $tls := .Values.tls.enabled }}
{{- $service := .Values.service | default dict }}
{{- $probe := ternary "port: http, scheme: HTTPS" "port: http" $tls }}
{{- if not $tls }}
# The nodes need the Secret {{ $name }}-cluster with the key "secret".
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  labels: {{ $labels }}
spec:
  replicas: {{ .Values.nodes }} # must match DISCOVERY_PEERS
  serviceName: {{ $name }}-peers
  podManagementPolicy: Parallel # the cluster forms only when all nodes run
  selector:
    matchLabels: &node {{ $labels }}
  template:
    metadata:
      labels: {{ include "discovery.merged" (dict "defaults" $labels "changes" .Values.podLabels) }}
      {{- if or $tls .Values.podAnnotations }}
      {{- $annotations := "{ kubectl.kubernetes.io/default-container: discovery }" }}
      annotations: {{ include "discovery.merged" (dict "defaults" $annotations "changes" .Values.podAnnotations) }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      {{- include "discovery.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: 30 # the preStop hook takes 5 s, and shutdown at most 23 s
      affinity:
        {{- range $kind, $rules := .Values.affinity }}
        {{- if $rules }}
        {{ $kind }}: {{ toJson $rules }}
        {{- end }}
        {{- end }}
        {{- if not (.Values.affinity).podAntiAffinity }}
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - { topologyKey: kubernetes.io/hostname, labelSelector: { matchLabels: *node } }
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: { topologyKey: topology.kubernetes.io/zone, labelSelector: { matchLabels: *node } }
            {{- if eq .Values.antiAffinity "preferred" }}
            - weight: 100
              podAffinityTerm: { topologyKey: kubernetes.io/hostname, labelSelector: { matchLabels: *node } }
            {{- end }}
        {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      {{- include "discovery.spread" (dict "constraints" . "labels" $labels) | nindent 6 }}
      {{- end }}
      securityContext:
        {{- $security := include "discovery.nodeSecurityDefaults" . }}
        {{- include "discovery.merged" (dict "defaults" $security "changes" .Values.podSecurityContext) | nindent 8 }}
      {{- if $tls }}
      serviceAccountName: {{ $name }}-setup
      initContainers:
        # Writes the node's first certificate. Then it keeps running, and fills the objects in setup.yaml.
        - name: setup
          image: {{ include "discovery.image" . | quote }}
          restartPolicy: Always
          command: [python3, -m, discovery.cli.setup.chart]
          args:
            - /api/v1/namespaces/$(POD_NAMESPACE)/configmaps/{{ $name }}-setup
            - $(POD_NAME)
            - $(POD_NAME).$(PEERS)
            - {{ $name }}.$(POD_NAMESPACE)
            - {{ $name }}.$(POD_NAMESPACE).svc
            - {{ $name }}.$(SERVICES)
          env:
            {{- include "discovery.nodeEnv" . | nindent 12 }}
          startupProbe:
            exec: { command: [sh, -c, test -e "$DISCOVERY_TLS_CERT"] }
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 3600
          resources:
            {{- toYaml .Values.setup.resources | nindent 12 }}
          {{- include "discovery.containerSecurity" . | nindent 10 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/discovery }
            - { name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
            {{- /* This container loads the node's configuration, which can name files on these volumes. */}}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      {{- end }}
      containers:
        - name: discovery
          image: {{ include "discovery.image" . | quote }}
          args: [serve]
          env:
            {{- include "discovery.nodeEnv" . | nindent 12 }}
          ports:
            - { name: raft, containerPort: 8300 }
            - { name: http, containerPort: 8500 }
            - { name: dns, containerPort: 8600, protocol: UDP }
            - { name: dns-tcp, containerPort: 8600 }
          # A new pod is not ready until it has joined a quorum and caught up, so updates and evictions wait for it.
          startupProbe:
            httpGet: { path: /readyz, {{ $probe }} }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 1800 # an hour, because a restart does not help a node that waits for its peers
          # From then on it stays ready without a quorum, so that DNS keeps working.
          readinessProbe:
            httpGet: { path: "/readyz?for=dns", {{ $probe }} }
            periodSeconds: 2
            timeoutSeconds: 4
          livenessProbe:
            httpGet: { path: /healthz, {{ $probe }} }
            timeoutSeconds: 5
            failureThreshold: 6
          lifecycle:
            preStop: { sleep: { seconds: 5 } } # keep serving until kube-proxy has removed the pod from the Services
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          {{- include "discovery.containerSecurity" . | nindent 10 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/discovery }
            {{- if not $tls }}
            - { name: secret, mountPath: /run/secrets/discovery, readOnly: true }
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        {{- if $tls }}
        - name: account # only the container setup may call the API server
          projected:
            sources:
              - serviceAccountToken: { path: token }
              - configMap: { name: kube-root-ca.crt }
        {{- else }}
        - { name: secret, secret: { secretName: {{ $name }}-cluster, defaultMode: 0440 } }
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        {{- if ne (include "discovery.layout" .) (include "discovery.plainLayout" .) }}
        annotations: { discovery/layout: {{ include "discovery.layout" . | quote }} } # immutable, which is its purpose
        {{- end }}
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: {{ .Values.storage.size }} } }
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  labels: {{ $labels }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
---
# Gives each pod a stable name.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  namespace: {{ $namespace }}
  labels: {{ $labels }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # pods must find each other to become ready
  selector: {{ $labels }}
  ports:
    - { name: raft, port: 8300, targetPort: raft }
    - { name: http, port: 8500, targetPort: http }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  labels: {{ $labels }}
  {{- with $service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- if has $service.type (list "NodePort" "LoadBalancer") }}
  type: {{ $service.type }}
  {{- with $service.externalTrafficPolicy }}
  externalTrafficPolicy: {{ . }}
  {{- end }}
  {{- end }}
  {{- with $service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector: {{ $labels }}
  {{- /* service.type exposes every port here, so DNS and Raft must stay in their own Services. */}}
  ports:
    - { name: http, port: 8500, targetPort: http{{ if $tls }}, appProtocol: https{{ end }}
      {{- with $service.nodePort }}, nodePort: {{ . }}{{ end }} }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-dns
  namespace: {{ $namespace }}
  labels: {{ $labels }}
spec:
  {{- with .Values.dnsClusterIP }}
  clusterIP: {{ quote . }}
  {{- end }}
  selector: {{ $labels }}
  ports:
    - { name: dns, port: 53, targetPort: dns, protocol: UDP }
    - { name: dns-tcp, port: 53, targetPort: dns-tcp }
{{- end }}
