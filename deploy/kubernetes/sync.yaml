# Generated from deploy/helm by `make manifests`.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: discovery-sync
  labels: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: sync }
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow # a registry outage must not block the draining of hosts
  selector:
    matchLabels: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: sync }
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: discovery-sync
  labels: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: sync }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: discovery-sync
  labels: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: sync }
rules:
  - { apiGroups: [""], resources: [services], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: discovery-sync
  labels: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: sync }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: discovery-sync }
subjects:
  - { kind: ServiceAccount, name: discovery-sync }
---
# The sync needs the Secret discovery-sync with an API token in the key "token".
apiVersion: apps/v1
kind: Deployment
metadata:
  name: discovery-sync
  labels: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: sync }
spec:
  replicas: 2
  selector:
    matchLabels: &sync { app.kubernetes.io/name: discovery, app.kubernetes.io/component: sync }
  template:
    metadata:
      labels: { app.kubernetes.io/name: discovery, app.kubernetes.io/component: sync }
    spec:
      serviceAccountName: discovery-sync
      enableServiceLinks: false # the Services would add variables named DISCOVERY_*
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: { topologyKey: kubernetes.io/hostname, labelSelector: { matchLabels: *sync } }
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: sync
          image: "discovery:latest"
          args:
            - sync
            - kubernetes
            - --cluster=kubernetes # must be unique among the clusters that share a registry
            - --listen=0.0.0.0:8502
            - --token-file=/run/secrets/discovery/token
          env:
            - { name: POD_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - { name: PEERS, value: "discovery-peers.$(POD_NAMESPACE).svc.cluster.local" }
            - { name: DISCOVERY_SERVER, value: "http://discovery-0.$(PEERS):8500,http://discovery-1.$(PEERS):8500,http://discovery-2.$(PEERS):8500" }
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
            requests:
              cpu: 50m
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: token, mountPath: /run/secrets/discovery, readOnly: true }
      volumes:
        - { name: token, secret: { secretName: discovery-sync, defaultMode: 0440 } }
