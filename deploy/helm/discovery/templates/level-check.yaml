{{- /*
A hook that stops a rollback or an upgrade to an image that cannot open the data, before any pod changes.

In a rollback, Helm runs the hooks of the revision that it returns to. So this pod has the older image, and must work
with a newer cluster: it only compares the level of its own program with the one that the container setup records.

Only a connected Helm finds the list. `helm template` gets no hook, because `kubectl apply` would run it as a pod.
*/}}
{{- if and .Values.tls.enabled (not (include "discovery.syncOnly" .)) (lookup "apps/v1" "StatefulSet" .Release.Namespace "") }}
{{- $name := include "discovery.name" . }}
{{- $image := include "discovery.image" . }}
{{- $hooks := "pre-rollback" }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if ne (first .spec.template.spec.containers).image $image }}
{{- $hooks = "pre-rollback,pre-upgrade" }}
{{- end }}
{{- end }}
{{- $labels := printf "{ app.kubernetes.io/name: %s, app.kubernetes.io/component: level-check }" $name }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-level-check
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "discovery.merged" (dict "defaults" $labels "changes" .Values.podLabels) }}
  annotations:
    helm.sh/hook: {{ $hooks }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
    {{- range $annotation, $value := .Values.podAnnotations }}
    {{ quote $annotation }}: {{ quote $value }}
    {{- end }}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- include "discovery.pod" . | nindent 2 }}
  securityContext:
    {{- $security := include "discovery.syncSecurityDefaults" . }}
    {{- include "discovery.merged" (dict "defaults" $security "changes" .Values.podSecurityContext) | nindent 4 }}
  containers:
    - name: level-check
      image: {{ quote $image }}
      env:
        - name: LEVEL_IN_FORCE
          valueFrom: { secretKeyRef: { name: {{ $name }}-ca, key: level, optional: true } }
      command:
        - python3
        - -c
        - |
          import json, os, subprocess, sys
          program = json.loads(subprocess.check_output(["discovery", "version", "--json"]))
          supported = program.get("level", 16)  # 0.12.0 does not print it
          in_force = int(os.environ.get("LEVEL_IN_FORCE", 0))
          if supported < in_force:
              sys.exit(
                  f"the data has feature level {in_force}, which version {program['version']} cannot open, so nothing "
                  "was changed. Keep the newer image. If `helm status` says pending-rollback, roll back to the "
                  "revision that `helm history` shows as deployed (docs/deploy/kubernetes.md, Roll back)"
              )
      resources:
        {{- toYaml .Values.setup.resources | nindent 8 }}
      {{- include "discovery.containerSecurity" . | nindent 6 }}
{{- end }}
