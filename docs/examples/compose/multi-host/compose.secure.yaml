# Additions to compose.yaml for a cluster with HTTPS, such as one that `discovery init` created.
# See docs/deploy/docker.md.
#
#     docker compose --file compose.yaml --file compose.secure.yaml up
services:
  edge:
    environment: { DISCOVERY_CA_FILE: /run/secrets/ca }
    secrets: [ca]
  agent:
    environment: { DISCOVERY_CA_FILE: /run/secrets/ca }
    secrets: [ca]

secrets:
  ca: { file: ./secrets/ca.pem }
