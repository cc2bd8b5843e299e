# Envoy discovers the service `web` through DNS and listens on 127.0.0.1:8004.  Run: envoy -c envoy-dns.yaml
static_resources:
  listeners:
    - name: web
      address: {socket_address: {address: 127.0.0.1, port_value: 8004}}
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: web
                http_filters:
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
                route_config:
                  virtual_hosts:
                    - name: web
                      domains: ["*"]
                      routes:
                        - match: {prefix: /}
                          route:
                            cluster: web
                            retry_policy: {retry_on: "connect-failure,refused-stream", num_retries: 2}
  clusters:
    - name: web
      # STRICT_DNS drops an address once the answer lacks it. LOGICAL_DNS keeps its last one forever.
      type: STRICT_DNS
      connect_timeout: 1s
      dns_lookup_family: V4_ONLY
      respect_dns_ttl: true         # query again when the TTL expires, instead of every dns_refresh_rate
      dns_refresh_rate: 1s
      dns_failure_refresh_rate: {base_interval: 0.5s, max_interval: 1s}
      typed_dns_resolver_config:
        name: envoy.network.dns_resolver.cares
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.network.dns_resolver.cares.v3.CaresDnsResolverConfig
          resolvers:
            - socket_address: {address: 127.0.0.1, port_value: 8600}
          dns_resolver_options: {no_default_search_domain: true}
      load_assignment:
        cluster_name: web
        endpoints:
          - lb_endpoints:
              - endpoint:
                  address: {socket_address: {address: web.default.svc.cluster.local, port_value: 8080}}
