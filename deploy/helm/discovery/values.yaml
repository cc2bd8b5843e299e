# docs/reference/helm.md describes these values.

image:
  repository: "" # required: where you pushed the image
  tag: "" # by default, the chart's version
  pullSecrets: [] # names of Secrets

nodes: 3 # 3 or 5
initialNodes: 0 # only for helm template, once nodes has changed: its value at the installation

# These two cannot change after the installation.
clusterDomain: cluster.local
tls:
  enabled: true # false gives HTTP, needs two Secrets that you create, and has no login or ServiceMonitor

# A new release waits for a backup and its CA, as one does that has lost all volumes; see
# docs/deploy/kubernetes-recovery.md.
restore: false

# Existing namespaces that get the ConfigMap with the CA certificate.
clientNamespaces: []

zone: discovery.internal # Kubernetes owns cluster.local
dnsClusterIP: "" # a fixed address for the DNS Service
ipv6: false # whether pods have IPv6 addresses

storage:
  size: 5Gi
  className: "" # by default, the default storage class

resources:
  requests: { cpu: 250m, memory: 512Mi }

# The container beside each node that manages the CA, the tokens and the login.
setup:
  resources:
    requests: { cpu: 10m, memory: 96Mi }

# The URL at which hosts outside Kubernetes reach the Service below, such as https://10.0.0.5:30850.
externalURL: ""

# The Service of the API. DNS and Raft have their own Services, which stay inside the cluster.
service:
  type: ClusterIP # or NodePort, or LoadBalancer
  nodePort: 0 # by default, Kubernetes chooses it
  annotations: {}
  loadBalancerSourceRanges: []
  externalTrafficPolicy: "" # Local keeps the addresses of edges, so that the nodes notice a dead host sooner

# For all pods.
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}
podSecurityContext: {} # merged into defaults that meet the restricted level
securityContext: {} # likewise, for each container

# For the pods of the nodes.
antiAffinity: required # "preferred" lets nodes share a host
affinity: {}
topologySpreadConstraints: []
extraVolumes: []
extraVolumeMounts: []
env: {} # further options of the nodes, such as DISCOVERY_LOG_FORMAT: json

# Pods log in with their service account; see docs/guides/login.md.
login:
  enabled: true
  audience: discovery
  ttl: 1h
  allow:
    - "register:{kubernetes.io/namespace}/{kubernetes.io/serviceaccount/name}"

# The sync mirrors the Services of this cluster; see docs/integrations/kubernetes/guide.md.
sync:
  enabled: true
  cluster: kubernetes # must be unique among the clusters that share a registry
  # With one of these two, the release runs only the sync, for nodes outside this cluster.
  token: null # from `discovery tokens kubernetes` on a node
  tokenSecret: null # the name of your own Secret, with that token in the key "token"
  export: [] # existing namespaces to which it also writes the registry's services
  args: [] # further options, such as --namespace=shop
  resources:
    requests: { cpu: 50m, memory: 128Mi }
  affinity: {}
  topologySpreadConstraints: []
  extraVolumes: []
  extraVolumeMounts: []

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 10s
  labels: {}
