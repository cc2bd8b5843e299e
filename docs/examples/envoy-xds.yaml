# Envoy receives all services through xDS, and has its own route from 127.0.0.1:8004 to the service "web".
# To route to every service by host name, use the output of `discovery xds bootstrap` instead.
# Add the token and TLS from docs/integrations/envoy/reference.md, and run next to an agent that serves xDS: envoy -c envoy-xds.yaml
node: {id: envoy-1, cluster: edge}
dynamic_resources: # one stream delivers a cluster per service, named SERVICE.NAMESPACE, and its endpoints
  cds_config: {resource_api_version: V3, ads: {}}
  ads_config:
    api_type: GRPC
    transport_api_version: V3
    grpc_services:
      - envoy_grpc:
          cluster_name: discovery
          retry_policy: {retry_back_off: {base_interval: 0.25s, max_interval: 1s}} # the default backoff grows to 30 s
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
                  validate_clusters: false # the clusters arrive after the route is loaded
                  virtual_hosts:
                    - name: web
                      domains: ["*"]
                      routes:
                        - match: {prefix: /}
                          route:
                            cluster: web.default
                            retry_policy: {retry_on: "connect-failure,refused-stream", num_retries: 2}
  clusters:
    - name: discovery # list all nodes below, so that Envoy can fail over
      type: STATIC
      connect_timeout: 1s
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config:
            http2_protocol_options: {connection_keepalive: {interval: 5s, timeout: 2s}}
      load_assignment:
        cluster_name: discovery
        endpoints:
          - lb_endpoints:
              - endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 8502}}}
