# A Compose project whose containers find each other through discovery. See docs/deploy/docker.md.
#
#     docker compose up
#
# To use it in your project, copy everything except the services `web` and `client`.

# Add `<<: *uses-discovery` to each of your services.
x-uses-discovery: &uses-discovery
  dns: [172.28.54.2]
  dns_search: ["${COMPOSE_PROJECT_NAME}.svc.cluster.local", svc.cluster.local]
  dns_opt: ["ndots:4"] # with Docker's default of 0, its own DNS answers short names first
  depends_on: { discovery: { condition: service_healthy } }

x-daemon: &daemon
  image: discovery
  pull_policy: never # it is built from this checkout
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped

services:
  # The registry and the name server. It runs unprivileged and has no access to Docker.
  discovery:
    <<: *daemon
    build: ../../..
    # The API takes writes without a token from any container on this network. Do not publish its port.
    command: >-
      serve --http 172.28.54.2:8500 --http-insecure
      --dns 172.28.54.2:53 --dns-workers 1 --dns-forward /etc/resolv.conf
    environment: { DISCOVERY_SERVER: "http://172.28.54.2:8500" } # for `docker compose exec discovery discovery …`
    networks: { default: { ipv4_address: 172.28.54.2 } }
    volumes: ["discovery:/var/lib/discovery"]
    stop_grace_period: 30s

  # Registers the containers of every Compose project on this host as SERVICE.PROJECT.svc.cluster.local.
  # It has its own container, so that names keep resolving while it is recreated, for as long as --ttl allows.
  agent:
    <<: *daemon
    command: >-
      track --engine unix:///var/run/docker.sock --server http://172.28.54.2:8500
      --compose --network discovery-apps --ttl 1m --listen 127.0.0.1:8501
    # Access to this socket gives control of the host. Root owns it, so user 0 needs no capability and no group id.
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
    user: "0:0"
    pid: host # lets the kernel report a container's exit; without it, the agent waits for Docker's event
    depends_on: { discovery: { condition: service_healthy } }

  web:
    <<: *uses-discovery
    image: busybox:1.37
    init: true
    # Like most applications, it takes a while to start listening.
    command: [sh, -c, "mkdir -p /www && hostname >/www/index.html && sleep 2 && exec httpd -f -p 8080 -h /www"]
    expose: ["8080"]
    # A container enters DNS when this check passes. Without a check, it would get requests before it listens.
    healthcheck: { test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:8080/"], interval: 2s, start_period: 1m }

  client:
    <<: *uses-discovery
    image: busybox:1.37
    init: true
    command: [sh, -c, "while sleep 1; do wget -q -O - http://web:8080/; done"]
    depends_on: { web: { condition: service_healthy } }

networks:
  default:
    name: discovery-apps
    # Containers get addresses from the upper half, so none can take the name server's address while it is stopped.
    ipam: { config: [{ subnet: 172.28.54.0/24, ip_range: 172.28.54.128/25, gateway: 172.28.54.1 }] }

volumes: { discovery: {} }
