# An example for Prometheus: the nodes and the alert rules. Scrape every 10 s or more often; otherwise an alert that should fire
# after 30 s fires after a minute.
global:
  scrape_interval: 10s
  evaluation_interval: 10s
  external_labels:
    # A node that your browser reaches. Alerts link to its runbooks, which need neither a token nor a leader.
    runbook_host: https://10.0.0.1:8501
rule_files:
  - /etc/prometheus/rules/konsul.rules.yml
scrape_configs:
  - job_name: konsul
    # By default, a node serves only its own host. Switch access control on, and set listen = ["0.0.0.0:8501"] below [https] on each node:
    # see "TLS for clients" in the manual. /metrics needs no token. With access control, it names failing services only for
    # a token that may read services and hosts: add authorization: { credentials_file: /etc/prometheus/konsul.token }
    scheme: https
    tls_config:
      # The output of: sudo konsulctl ca export
      ca_file: /etc/prometheus/konsul-ca.pem
    static_configs:
      - targets: ["10.0.0.1:8501", "10.0.0.2:8501", "10.0.0.3:8501"]
