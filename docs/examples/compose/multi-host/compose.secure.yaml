# Additions to compose.yaml for a cluster with HTTPS and tokens, such as one that `discovery init` created.
# docs/deploy/docker.md shows how to create the three files.
#
#     docker compose --file compose.yaml --file compose.secure.yaml up
services:
  edge:
    environment:
      DISCOVERY_CA_FILE: /run/secrets/ca
      DISCOVERY_TOKEN_FILE: /run/secrets/edge-token
    secrets: [ca, edge-token]
  agent:
    environment:
      DISCOVERY_CA_FILE: /run/secrets/ca
      DISCOVERY_TOKEN_FILE: /run/secrets/agent-token
    secrets: [ca, agent-token]

secrets:
  ca: { file: ./secrets/ca.pem }
  edge-token: { file: ./secrets/edge.token }
  agent-token: { file: ./secrets/agent.token }
