# A complete configuration for a Prometheus that monitors Konsul, on a host with an agent or a server.
# `konsulctl prometheus` prints it with the addresses of your cluster.
global:
  # With longer intervals, alerts fire later than their rules say.
  scrape_interval: 10s
  evaluation_interval: 10s
  external_labels:
    # A node that your browser can reach. Alerts link to its runbooks, which need neither a token nor a leader.
    runbook_host: "https://n1:8501"
rule_files:
  - /usr/share/konsul/grafana/alerts/konsul.rules.yml
alerting:
  alertmanagers:
    - static_configs:
        - targets: ["localhost:9093"]
scrape_configs:
  - job_name: konsul
    scheme: https
    tls_config:
      # The output of: konsulctl ca export
      ca_file: /etc/prometheus/konsul-ca.pem
      server_name: consul.service.consul # in the certificate of every server
    # The present servers. Prometheus keeps the last list while it gets no new one.
    http_sd_configs:
      - url: "http://127.0.0.1:8500/v1/prometheus/targets?service=consul&stale"
        refresh_interval: 10s
    relabel_configs:
      - source_labels: [__address__]
        regex: '(.*):\d+'
        replacement: "${1}:8501"
        target_label: __address__
      - source_labels: [__meta_consul_node]
        target_label: instance
