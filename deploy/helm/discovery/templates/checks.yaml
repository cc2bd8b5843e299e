{{- /* The mistakes that values.schema.json cannot find, or cannot explain. */}}
{{- $name := include "discovery.name" . }}

{{- include "discovery.syncOnlyChecks" . }}
{{- if not .Values.image.repository }}
{{- fail "image.repository is required: build and push the image (docs/deploy/docker.md), and pass --set image.repository=NAME" }}
{{- end }}
{{- if regexMatch "[:@][^/]*$" .Values.image.repository }}
{{- fail "image.repository must not have a tag or a digest: put it in image.tag, as TAG or TAG@DIGEST" }}
{{- end }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,49}$" $name) }}
{{- fail (printf "cannot name the objects %s: choose a release name of at most 40 letters, digits and hyphens that starts with a letter" $name) }}
{{- end }}
{{- if not (regexMatch "^([1-9][0-9]{0,3}s|[1-9][0-9]{0,2}m|([1-9]|1[0-9]|2[0-4])h)$" .Values.login.ttl) }}
{{- fail "login.ttl must be at most 24h, as one number with a unit, such as 90s, 45m or 12h" }}
{{- end }}
{{- range .Values.login.enabled | ternary .Values.login.allow list }}
{{- $withoutSharedClaims := regexReplaceAll `\{(iss|aud)\}| (if|and) (iss|aud)(=\S+| is "[^"]*"\*?)` . "" }}
{{- if not (regexMatch `\{| (if|and) ` $withoutSharedClaims) }}
{{- fail (printf "login.allow has the rule %q, which must test or use a claim besides iss and aud: add a condition, or \"if sub=*\" to admit every service account" .) }}
{{- end }}
{{- end }}
{{- if eq .Values.zone .Values.clusterDomain }}
{{- fail "zone must differ from clusterDomain, which Kubernetes serves" }}
{{- end }}
{{- if and (not .Values.tls.enabled) (or .Values.login.enabled .Values.serviceMonitor.enabled .Values.clientNamespaces) }}
{{- fail "login, serviceMonitor and clientNamespaces need tls.enabled: turn TLS on, or set login.enabled=false and leave out the others" }}
{{- end }}
{{- if and .Values.restore (or (not .Values.tls.enabled) (include "discovery.syncOnly" .)) }}
{{- fail "restore needs nodes with tls.enabled: leave it out, and run `discovery snapshot restore` once the cluster is ready" }}
{{- end }}
{{- if and .Values.sync.export (not .Values.sync.enabled) }}
{{- fail "sync.export needs sync.enabled" }}
{{- end }}

{{- $selector := include "discovery.nodeLabels" . | fromYaml | keys }}
{{- range $label, $_ := .Values.podLabels }}
{{- if has $label $selector }}
{{- fail (printf "podLabels cannot set %s, because the chart selects its pods by that label: choose another one" $label) }}
{{- end }}
{{- end }}

{{- range $field, $_ := .Values.securityContext }}
{{- if has $field (list "fsGroup" "fsGroupChangePolicy" "supplementalGroups" "sysctls") }}
{{- fail (printf "securityContext is for containers, which have no field %s: move it to podSecurityContext" $field) }}
{{- end }}
{{- end }}

{{- $service := .Values.service | default dict }}
{{- if and $service.nodePort (not (has $service.type (list "NodePort" "LoadBalancer"))) }}
{{- fail "service.nodePort needs service.type=NodePort or LoadBalancer: set the type, or set service.nodePort=0" }}
{{- end }}
{{- if and $service.externalTrafficPolicy (not (has $service.type (list "NodePort" "LoadBalancer"))) }}
{{- fail "service.externalTrafficPolicy needs service.type=NodePort or LoadBalancer" }}
{{- end }}
{{- with .Values.externalURL }}
{{- $scheme := include "discovery.scheme" $ }}
{{- $label := "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?" }}
{{- $form := printf "^%s://(%s(\\.%s)+|\\[[0-9a-f:]+\\])(:[1-9][0-9]{0,4})?/?$" $scheme $label $label }}
{{- $port := regexFind ":[0-9]+/?$" . | trimAll ":/" | int }}
{{- if or (not (regexMatch $form (lower .))) (gt $port 65535) }}
{{- fail (printf "externalURL must be %s://HOST:PORT without a path, where HOST is an IP address or a name with a dot" $scheme) }}
{{- end }}
{{- $host := (urlParse .).hostname }}
{{- $octet := "(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])" }}
{{- $isIPv4 := regexMatch (printf "^%s(\\.%s){3}$" $octet $octet) $host }}
{{- $isMistyped := and (regexMatch "^[0-9.]+$" $host) (not $isIPv4) }}
{{- if or $isMistyped (has $host (list "0.0.0.0" "::")) }}
{{- fail (printf "externalURL has an invalid address, %s; use that of a worker or a load balancer" $host) }}
{{- end }}
{{- end }}
{{- if and $service.loadBalancerSourceRanges (ne (toString $service.type) "LoadBalancer") }}
{{- fail "service.loadBalancerSourceRanges needs service.type=LoadBalancer, because it restricts no other type" }}
{{- end }}

{{- range $prefix, $values := dict "" .Values "sync." .Values.sync }}
{{- $volumes := list }}
{{- range $values.extraVolumes }}
{{- if has .name (concat $volumes (list "data" "account" "secret" "token")) }}
{{- fail (printf "%sextraVolumes cannot use the name %s, which another volume has: rename it" $prefix .name) }}
{{- end }}
{{- $volumes = append $volumes .name }}
{{- end }}
{{- $paths := list "/var/lib/discovery" "/run/secrets/discovery" "/var/run/secrets/kubernetes.io/serviceaccount" }}
{{- range $values.extraVolumeMounts }}
{{- if not (has .name $volumes) }}
{{- fail (printf "%sextraVolumeMounts names the unknown volume %s: add it to %sextraVolumes" $prefix .name $prefix) }}
{{- end }}
{{- if has (clean .mountPath) $paths }}
{{- fail (printf "%sextraVolumeMounts cannot mount at %s, which is in use: choose another path" $prefix .mountPath) }}
{{- end }}
{{- $paths = append $paths (clean .mountPath) }}
{{- end }}
{{- end }}

{{- $seen := dict }}
{{- range include "discovery.nodeEnv" . | fromYamlArray }}
{{- if hasKey $seen .name }}
{{- fail (printf "env cannot set %s, because the chart sets it" .name) }}
{{- end }}
{{- $_ := set $seen .name true }}
{{- end }}

{{- /* Without access to the cluster, lookup finds nothing. The API server then refuses to change the StatefulSet. */}}
{{- $hasNodes := not (include "discovery.syncOnly" .) }}
{{- $hasVolumes := false }}
{{- range $ordinal := until 5 }}
{{- with and $hasNodes (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $name .)) }}
{{- $hasVolumes = or $hasVolumes (not .metadata.deletionTimestamp) }}
{{- $stored := dig "metadata" "annotations" "discovery/layout" (include "discovery.plainLayout" $) . }}
{{- $fixed := regexReplaceAll "^nodes=[0-9]+," $stored "" }}
{{- if not (hasSuffix $fixed (include "discovery.layout" $)) }}
{{- fail (printf "the volume %s belongs to a cluster with %s, and these values cannot change: keep them, or restore a backup into a new release (docs/deploy/kubernetes.md)" .metadata.name $fixed) }}
{{- end }}
{{- $mayHoldMember := and .spec.volumeName (not .metadata.deletionTimestamp) }}
{{- if and $mayHoldMember (ge $ordinal (int $.Values.nodes)) }}
{{- fail (printf "nodes=%v would leave the member %s-%d without a pod: set nodes=5, or first remove that member and delete the claim %s (docs/deploy/kubernetes.md, Change the number of nodes)" $.Values.nodes $name $ordinal .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
