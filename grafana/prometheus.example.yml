# A complete configuration for a Prometheus that monitors Konsul. Replace n1, n2 and n3 with the names of your servers.
# "Install for production" in the manual has the steps.
global:
  # With longer intervals, alerts fire later than their rules say.
  scrape_interval: 10s
  evaluation_interval: 10s
  external_labels:
    # A node that your browser can reach. Alerts link to its runbooks, which need neither a token nor a leader.
    runbook_host: https://n1:8501
rule_files:
  - /etc/prometheus/rules/konsul.rules.yml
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
    static_configs:
      - targets: ["n1:8501", "n2:8501", "n3:8501"]
