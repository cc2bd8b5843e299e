# The same project on several hosts, with one edge on each. It needs a running cluster. See docs/deploy/docker.md.
# On each host, put the tokens in ./secrets, add these lines to .env with its values, and run `docker compose up`:
#
#     HOST_NAME=worker-1
#     HOST_ADDRESS=10.0.0.11
#     NODES=http://10.0.0.1:8500,http://10.0.0.2:8500,http://10.0.0.3:8500

# Add `<<: *uses-discovery` to each of your services.
x-uses-discovery: &uses-discovery
  dns: [172.28.54.2] # the edge; the network is local to a host, so the address is the same on all of them
  dns_search: ["${COMPOSE_PROJECT_NAME}.svc.cluster.local", svc.cluster.local]
  dns_opt: ["ndots:4"] # with Docker's default of 0, its own DNS answers short names, with this host's containers only
  depends_on: { edge: { condition: service_healthy } }

x-daemon: &daemon
  image: discovery
  pull_policy: never # it is built from this checkout
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped

services:
  # This host's name server. It keeps answering from its own copy when no node is reachable.
  edge:
    <<: *daemon
    build: ../../../..
    command: edge --dns 172.28.54.2:53 --dns-workers 1 --dns-forward /etc/resolv.conf
    environment:
      DISCOVERY_ID: ${HOST_NAME:?set it to a unique name for this host}
      DISCOVERY_AGENT_ADDRESS: ${HOST_ADDRESS:?set it to the address at which other hosts reach this one}
      DISCOVERY_FOLLOW: ${NODES:?set it to the URLs of the nodes, separated by commas}
      DISCOVERY_TOKEN_FILE: /run/secrets/edge-token
    secrets: [edge-token]
    networks: { default: { ipv4_address: 172.28.54.2 } }
    volumes: ["edge:/var/lib/discovery"]
    stop_grace_period: 30s

  # Registers this host's containers with the nodes. If the host dies, they leave DNS after --ttl.
  agent:
    <<: *daemon
    command: >-
      track --engine unix:///var/run/docker.sock --host ${HOST_NAME} --host-address ${HOST_ADDRESS}
      --compose --ttl 30s --listen 127.0.0.1:8501
    environment: { DISCOVERY_SERVER: "${NODES}", DISCOVERY_TOKEN_FILE: /run/secrets/agent-token }
    secrets: [agent-token]
    # Access to this socket gives control of the host. Root owns it, so user 0 needs no capability and no group id.
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
    user: "0:0"
    pid: host # lets the kernel report a container's exit; without it, the agent waits for Docker's event
    depends_on: { edge: { condition: service_healthy } }

  web:
    <<: *uses-discovery
    image: busybox:1.37
    init: true
    command: [sh, -c, "mkdir -p /www && hostname >/www/index.html && sleep 2 && exec httpd -f -p 8080 -h /www"]
    # Other hosts cannot reach a container's own address. Publish the port, and register the host's address.
    ports: ["${HOST_ADDRESS}:8080:8080"]
    labels: { discovery.address: published }
    healthcheck: { test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:8080/"], interval: 2s, start_period: 1m }

  client:
    <<: *uses-discovery
    image: busybox:1.37
    init: true
    command: [sh, -c, "while sleep 1; do wget -q -O - http://web:8080/; done"]
    labels: { discovery.enable: "false" } # it serves nothing, and its address means nothing on other hosts
    depends_on: { web: { condition: service_healthy } }

networks:
  default:
    name: discovery-apps
    # Containers get addresses from the upper half, so none can take the edge's address while it is stopped.
    ipam: { config: [{ subnet: 172.28.54.0/24, ip_range: 172.28.54.128/25, gateway: 172.28.54.1 }] }

volumes: { edge: {} }

secrets:
  edge-token: { file: ./secrets/edge.token }
  agent-token: { file: ./secrets/agent.token }
