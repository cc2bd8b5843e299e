# Three nodes on one host, for trials and drills. For three hosts, see docs/deploy/docker.md. To give the containers of
# a Compose project names, start from docs/examples/compose/ instead.
#
#     openssl rand -hex 32 >cluster-secret && chmod 0444 cluster-secret
#     docker compose up --detach
#     docker run --rm --network discovery --dns 172.28.53.11 busybox:1.37 nslookup n1.discovery.system.svc.cluster.local
#
# The addresses are fixed, because DNS clients and cluster members connect by address. A client reaches them only if it
# is attached to the network `discovery`.
x-node: &node
  image: ${DISCOVERY_IMAGE:-discovery}
  read_only: true # the daemon writes only to the volume and /dev/shm
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  sysctls: { net.ipv4.ip_unprivileged_port_start: "53" } # needed for Podman; Docker allows it by default
  secrets: [cluster-secret]
  restart: unless-stopped
  stop_grace_period: 30s # shutdown takes at most 23 s, usually under one

x-environment: &environment
  DISCOVERY_PEERS: n1=172.28.53.11:8300,n2=172.28.53.12:8300,n3=172.28.53.13:8300
  DISCOVERY_RAFT_SECRET_FILE: /run/secrets/cluster-secret
  DISCOVERY_DNS_FORWARD: /etc/resolv.conf # outside names go to the host's resolvers
  DISCOVERY_HTTP_INSECURE: "true" # no tokens: any client on this network can write

services:
  n1:
    <<: *node
    build: . # on one service only, because concurrent builds of one tag can fail
    container_name: discovery-n1
    environment:
      <<: *environment
      DISCOVERY_ID: n1
      DISCOVERY_HTTP: 172.28.53.11:8500
      DISCOVERY_DNS: 172.28.53.11:53
      DISCOVERY_RAFT: 172.28.53.11:8300
    networks: { discovery: { ipv4_address: 172.28.53.11 } }
    volumes: ["n1:/var/lib/discovery"]
  n2:
    <<: *node
    container_name: discovery-n2
    environment:
      <<: *environment
      DISCOVERY_ID: n2
      DISCOVERY_HTTP: 172.28.53.12:8500
      DISCOVERY_DNS: 172.28.53.12:53
      DISCOVERY_RAFT: 172.28.53.12:8300
    networks: { discovery: { ipv4_address: 172.28.53.12 } }
    volumes: ["n2:/var/lib/discovery"]
  n3:
    <<: *node
    container_name: discovery-n3
    environment:
      <<: *environment
      DISCOVERY_ID: n3
      DISCOVERY_HTTP: 172.28.53.13:8500
      DISCOVERY_DNS: 172.28.53.13:53
      DISCOVERY_RAFT: 172.28.53.13:8300
    networks: { discovery: { ipv4_address: 172.28.53.13 } }
    volumes: ["n3:/var/lib/discovery"]

networks:
  discovery:
    name: discovery
    # Other containers get addresses from the upper half, so none can take the address of a stopped node.
    ipam: { config: [{ subnet: 172.28.53.0/24, ip_range: 172.28.53.128/25, gateway: 172.28.53.1 }] }

volumes: { n1: {}, n2: {}, n3: {} }

secrets:
  cluster-secret: { file: ./cluster-secret }
