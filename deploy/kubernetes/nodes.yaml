# Generated from deploy/helm by `make manifests`.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: discovery
  labels: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: node }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: node }
---
# Gives each pod a stable name.
apiVersion: v1
kind: Service
metadata:
  name: discovery-peers
  labels: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: node }
spec:
  clusterIP: None
  publishNotReadyAddresses: true # pods must find each other to become ready
  selector: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: node }
  ports:
    - { name: raft, port: 8300, targetPort: raft }
    - { name: http, port: 8500, targetPort: http }
---
apiVersion: v1
kind: Service
metadata:
  name: discovery
  labels: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: node }
spec:
  selector: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: node }
  ports:
    - { name: http, port: 8500, targetPort: http }
---
apiVersion: v1
kind: Service
metadata:
  name: discovery-dns
  labels: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: node }
spec:
  selector: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: node }
  ports:
    - { name: dns, port: 53, targetPort: dns, protocol: UDP }
    - { name: dns-tcp, port: 53, targetPort: dns-tcp }
---
# The nodes need the Secret discovery-cluster with the key "secret".
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: discovery
  labels: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: node }
spec:
  replicas: 3 # must match DISCOVERY_PEERS
  serviceName: discovery-peers
  podManagementPolicy: Parallel # the cluster forms only when all nodes run
  selector:
    matchLabels: &node { app.kubernetes.io/name: discovery, app.kubernetes.io/component: node }
  template:
    metadata:
      labels: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: node }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # the Services would add variables named DISCOVERY_*
      terminationGracePeriodSeconds: 30 # the preStop hook takes 5 s, and shutdown at most 23 s
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - { topologyKey: kubernetes.io/hostname, labelSelector: { matchLabels: *node } }
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: { topologyKey: topology.kubernetes.io/zone, labelSelector: { matchLabels: *node } }
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: discovery
          image: "discovery:latest"
          args: [serve]
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: POD_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - { name: SERVICES, value: "$(POD_NAMESPACE).svc.cluster.local" }
            - { name: PEERS, value: "discovery-peers.$(SERVICES)" }
            - { name: DISCOVERY_ID, value: "$(POD_NAME)" }
            - { name: DISCOVERY_ZONE, value: "discovery.internal" }
            # Members know each other by name, because a pod's address changes.
            - { name: DISCOVERY_PEERS, value: "discovery-0=discovery-0.$(PEERS):8300,discovery-1=discovery-1.$(PEERS):8300,discovery-2=discovery-2.$(PEERS):8300" }
            - { name: DISCOVERY_RAFT, value: "0.0.0.0:8300" }
            - { name: DISCOVERY_RAFT_ADVERTISE, value: "$(POD_NAME).$(PEERS):8300" }
            - { name: DISCOVERY_RAFT_SECRET_FILE, value: /run/secrets/discovery/secret }
            - { name: DISCOVERY_HTTP, value: "0.0.0.0:8500" }
            - { name: DISCOVERY_HTTP_ADVERTISE, value: "http://$(POD_NAME).$(PEERS):8500" }
            # *.$(PEERS) is for clients with a cached address that another of these pods has taken over.
            - name: DISCOVERY_HTTP_HOSTS
              value: "discovery,discovery.$(POD_NAMESPACE),discovery.$(POD_NAMESPACE).svc,discovery.$(SERVICES),*.$(PEERS)"
            - { name: DISCOVERY_HTTP_ANONYMOUS, value: none } # every API request needs a token
            - { name: DISCOVERY_DNS, value: "0.0.0.0:8600" }
            - { name: DISCOVERY_DNS_ADVERTISE, value: "$(POD_IP)" }
            # Pod addresses need not be private, and the DNS Service stays inside the cluster.
            - { name: DISCOVERY_DNS_CLIENTS, value: "0.0.0.0/0,::/0" }
            # CoreDNS does not follow the CNAME of an ExternalName Service or a host name, so the nodes ask it for the
            # target. They forward no other query, so they are no open resolver even behind a load balancer.
            - { name: DISCOVERY_DNS_FORWARD, value: "@cname=/etc/resolv.conf" }
            # kube-proxy leaves UDP flows on a terminating pod until its readiness probe has failed three times.
            - { name: DISCOVERY_DNS_LINGER, value: 12s }
          ports:
            - { name: raft, containerPort: 8300 }
            - { name: http, containerPort: 8500 }
            - { name: dns, containerPort: 8600, protocol: UDP }
            - { name: dns-tcp, containerPort: 8600 }
          # A new pod is not ready until it has joined a quorum and caught up, so updates and evictions wait for it.
          startupProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 1800 # an hour, because a restart does not help a node that waits for its peers
          # From then on it stays ready without a quorum, so that DNS keeps working.
          readinessProbe:
            httpGet: { path: "/readyz?for=dns", port: http }
            periodSeconds: 2
            timeoutSeconds: 4
          livenessProbe:
            httpGet: { path: /healthz, port: http }
            timeoutSeconds: 5
            failureThreshold: 6
          lifecycle:
            preStop: { sleep: { seconds: 5 } } # keep serving until kube-proxy has removed the pod from the Services
          resources:
            requests:
              cpu: 250m
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/discovery }
            - { name: secret, mountPath: /run/secrets/discovery, readOnly: true }
      volumes:
        - { name: secret, secret: { secretName: discovery-cluster, defaultMode: 0440 } }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 5Gi } }
