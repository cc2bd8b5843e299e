# Envoy discovers the service `web` through EDS over REST and listens on 127.0.0.1:8004.
# Replace TOKEN, and on a node add TLS as in docs/integrations/envoy/reference.md. Run: envoy -c envoy-eds.yaml
node: {id: envoy-1, cluster: edge}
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
      type: EDS
      connect_timeout: 1s
      common_lb_config: {healthy_panic_threshold: {value: 0}} # otherwise draining endpoints get requests when most are draining
      eds_cluster_config:
        service_name: web.default # or _http._tcp.web.default, to select one of several ports
        eds_config:
          resource_api_version: V3
          api_config_source:
            api_type: REST
            transport_api_version: V3
            cluster_names: [localhost]
            refresh_delay: 1s
            request_timeout: 2s
    - name: localhost # sent as the Host header: use localhost, an IP address or an advertised name. List all nodes below.
      type: STATIC
      connect_timeout: 1s
      typed_extension_protocol_options: # sends the token
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config: {http_protocol_options: {}}
          http_filters:
            - name: token
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.http.header_mutation.v3.HeaderMutation
                mutations: {request_mutations: [{append: {header: {key: authorization, value: "Bearer TOKEN"}}}]}
            - name: codec
              typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.upstream_codec.v3.UpstreamCodec}
      load_assignment:
        cluster_name: localhost
        endpoints:
          - lb_endpoints:
              - endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 8500}}}
