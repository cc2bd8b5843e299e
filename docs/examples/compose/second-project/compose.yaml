# Another project on the same host, which uses the name server and the agent of ../compose.yaml. Start that one first.
# Its service `web` is web.billing, and the other project's is web.shop. See docs/deploy/docker.md.
services:
  web:
    image: busybox:1.37
    init: true
    command: [sh, -c, "mkdir -p /www && hostname >/www/index.html && exec httpd -f -p 8080 -h /www"]
    expose: ["8080"]
    healthcheck: { test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:8080/"], interval: 2s, start_period: 1m }
    dns: [172.28.54.2]
    dns_search: ["${COMPOSE_PROJECT_NAME}.svc.cluster.local", svc.cluster.local]
    dns_opt: ["ndots:4"]
    networks: [default, discovery-apps] # the name server is reachable only on its network

networks:
  discovery-apps: { external: true }
