# The values from which `make manifests` generates deploy/kubernetes.
image: { repository: discovery, tag: latest } # kustomization.yaml replaces both
tls: { enabled: false }
login: { enabled: false }
