{{/* The name of the StatefulSet, and the prefix of all other names. */}}
{{- define "discovery.name" -}}
{{ .Release.Name }}{{ if not (contains "discovery" .Release.Name) }}-discovery{{ end }}
{{- end }}

{{/* These are also the selectors, which Kubernetes does not allow to change. */}}
{{- define "discovery.nodeLabels" -}}
{ app.kubernetes.io/name: {{ include "discovery.name" . }}, app.kubernetes.io/component: node }
{{- end }}

{{- define "discovery.syncLabels" -}}
{ app.kubernetes.io/name: {{ include "discovery.name" . }}, app.kubernetes.io/component: sync }
{{- end }}

{{- define "discovery.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "discovery.scheme" -}}
{{ ternary "https" "http" .Values.tls.enabled }}
{{- end }}

{{- define "discovery.anyAddress" -}}
{{ ternary "[::]" "0.0.0.0" .Values.ipv6 }}
{{- end }}

{{/*
The number of nodes that the StatefulSet was created with. Its volume claim template states it, and cannot change.
Without access to the cluster, lookup finds nothing, so a release that has grown needs the value initialNodes.
*/}}
{{- define "discovery.initialNodes" -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "discovery.name" .) }}
{{- $layout := first .spec.volumeClaimTemplates | dig "metadata" "annotations" "discovery/layout" (include "discovery.plainLayout" $) }}
{{- regexFind "[0-9]+" $layout }}
{{- else }}
{{- .Values.initialNodes | default .Values.nodes }}
{{- end }}
{{- end }}

{{/* The values that the data on a volume depends on. Volumes without this annotation have "discovery.plainLayout". */}}
{{- define "discovery.layout" -}}
nodes={{ include "discovery.initialNodes" . }},tls.enabled={{ .Values.tls.enabled }},clusterDomain={{ .Values.clusterDomain }}
{{- end }}

{{- define "discovery.plainLayout" -}}
nodes=3,tls.enabled=false,clusterDomain=cluster.local
{{- end }}

{{/* The configuration of a node. */}}
{{- define "discovery.nodeEnv" -}}
{{- $name := include "discovery.name" . }}
{{- $any := include "discovery.anyAddress" . }}
{{- /* A cluster forms only if all peers are empty. With fewer of them, emptied pods could form a second one. */}}
{{- $peers := list }}
{{- range until (int .Values.nodes) }}
{{- $peers = append $peers (printf "%s-%d=%s-%d.$(PEERS):8300" $name . $name .) }}
{{- end -}}
- { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
- { name: POD_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
- { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
- { name: SERVICES, value: "$(POD_NAMESPACE).svc.{{ .Values.clusterDomain }}" }
- { name: PEERS, value: "{{ $name }}-peers.$(SERVICES)" }
- { name: DISCOVERY_ID, value: "$(POD_NAME)" }
- { name: DISCOVERY_ZONE, value: {{ quote .Values.zone }} }
# Members know each other by name, because a pod's address changes.
- { name: DISCOVERY_PEERS, value: {{ join "," $peers | quote }} }
- { name: DISCOVERY_RAFT, value: "{{ $any }}:8300" }
- { name: DISCOVERY_RAFT_ADVERTISE, value: "$(POD_NAME).$(PEERS):8300" }
{{- if .Values.tls.enabled }}
- { name: DISCOVERY_TLS_CA, value: /var/lib/discovery/tls/ca.pem }
- { name: DISCOVERY_TLS_CA_KEY, value: /var/lib/discovery/tls/ca-key.pem }
- { name: DISCOVERY_TLS_CERT, value: /var/lib/discovery/tls/node.pem }
- { name: DISCOVERY_TLS_KEY, value: /var/lib/discovery/tls/node-key.pem }
- { name: DISCOVERY_HTTP_CERT, value: "$(DISCOVERY_TLS_CERT)" }
- { name: DISCOVERY_HTTP_KEY, value: "$(DISCOVERY_TLS_KEY)" }
# These three are for commands that run in the pod.
- { name: DISCOVERY_SERVER, value: "https://localhost:8500" }
- { name: DISCOVERY_CA_FILE, value: "$(DISCOVERY_TLS_CA)" }
- { name: DISCOVERY_TOKEN_FILE, value: /var/lib/discovery/operator-token }
{{- else }}
- { name: DISCOVERY_RAFT_SECRET_FILE, value: /run/secrets/discovery/secret }
{{- end }}
- { name: DISCOVERY_HTTP, value: "{{ $any }}:8500" }
- { name: DISCOVERY_HTTP_ADVERTISE, value: "{{ include "discovery.scheme" . }}://$(POD_NAME).$(PEERS):8500" }
{{- with .Values.externalURL }}
- { name: DISCOVERY_EXTERNAL_URL, value: {{ quote . }} }
{{- end }}
# *.$(PEERS) is for clients with a cached address that another of these pods has taken over.
- name: DISCOVERY_HTTP_HOSTS
  value: "{{ $name }},{{ $name }}.$(POD_NAMESPACE),{{ $name }}.$(POD_NAMESPACE).svc,{{ $name }}.$(SERVICES),*.$(PEERS)
  {{- with .Values.env.DISCOVERY_HTTP_HOSTS }},{{ . }}{{ end }}"
- { name: DISCOVERY_HTTP_ANONYMOUS, value: none } # every API request needs a token
- { name: DISCOVERY_DNS, value: "{{ $any }}:8600" }
- { name: DISCOVERY_DNS_ADVERTISE, value: "$(POD_IP)" }
{{- if not (hasKey .Values.env "DISCOVERY_DNS_CLIENTS") }}
# Pod addresses need not be private, and the DNS Service stays inside the cluster.
- { name: DISCOVERY_DNS_CLIENTS, value: "0.0.0.0/0,::/0" }
{{- end }}
# CoreDNS does not follow the CNAME of an ExternalName Service or a host name, so the nodes ask it for the
# target. They forward no other query, so they are no open resolver even behind a load balancer.
- { name: DISCOVERY_DNS_FORWARD, value: "@cname=/etc/resolv.conf{{ with .Values.env.DISCOVERY_DNS_FORWARD }},{{ . }}{{ end }}" }
# kube-proxy leaves UDP flows on a terminating pod until its readiness probe has failed three times.
- { name: DISCOVERY_DNS_LINGER, value: 12s }
{{- range $variable, $value := omit .Values.env "DISCOVERY_HTTP_HOSTS" "DISCOVERY_DNS_FORWARD" }}
- { name: {{ $variable }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }} }
{{- end }}
{{- end }}

{{/*
The client namespaces that the installed release lists, but that have been deleted, as a YAML list.
A newly listed namespace is never among them, so a misspelled one fails, and a parent chart can create one.
Without access to the cluster, lookup finds no release, and the list is empty.
*/}}
{{- define "discovery.deletedNamespaces" -}}
{{- $name := include "discovery.name" . }}
{{- if .Values.clientNamespaces }}
{{- $setup := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-setup" $name) }}
{{- $installed := dig "data" "settings" "{}" $setup | fromJson }}
{{- range .Values.clientNamespaces }}
{{- $wasListed := has (printf "/api/v1/namespaces/%s/configmaps/%s-ca" . $name) $installed.bundles }}
{{- /* The ConfigMap comes first, so that an ordinary upgrade needs no permission to read namespaces. */}}
{{- if and $wasListed (not (lookup "v1" "ConfigMap" . (printf "%s-ca" $name))) }}
{{- $phase := lookup "v1" "Namespace" "" . | dig "status" "phase" "" }}
{{- if ne $phase "Active" }}
- {{ quote . }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
