# Prometheus scrapes every instance that has a port named metrics, wherever it is registered.
# Run: prometheus --config.file=prometheus-http-sd.yml. VictoriaMetrics accepts the same file; older versions
# need -promscrape.config.strictParse=false and -promscrape.httpSDCheckInterval=5s.
global:
  scrape_interval: 15s

scrape_configs:
  - job_name: discovery
    http_sd_configs:
      # On an edge, use http. &family=ipv6 scrapes dual-stack instances over IPv6.
      - url: https://127.0.0.1:8500/api/v1/sd/prometheus?port=metrics
        tls_config: {ca_file: ca.pem}
        authorization: {type: Bearer, credentials_file: prometheus.token}
        refresh_interval: 5s
    relabel_configs:
      - source_labels: [__meta_discovery_status]
        regex: draining|maintenance
        action: drop
      - source_labels: [__meta_discovery_service]
        target_label: service
      - source_labels: [__meta_discovery_instance]
        target_label: id
