# Prometheus scrapes every instance of `web` at its port named http; it uses the nameservers in /etc/resolv.conf.
# Run: prometheus --config.file=prometheus-dns-sd.yml
global:
  scrape_interval: 15s

scrape_configs:
  - job_name: web
    dns_sd_configs:
      - names: [_http._tcp.web.default.svc.cluster.local]
        type: SRV
        refresh_interval: 5s # Prometheus ignores TTLs
    relabel_configs:
      - source_labels: [__meta_dns_srv_record_target]
        regex: '([^.]+)\..*'
        target_label: instance_name
