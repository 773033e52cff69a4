# Cases in which the alerts about services, sessions and DNS fire, and cases in which they do not.
rule_files: [../konsul.rules.yml]
evaluation_interval: 1m
tests:
  - name: a service without an instance, and one that comes back at once
    interval: 1m
    input_series:
      - { series: 'konsul_catalog_failing_services{cluster="brief", node="n1"}', values: "0x9 1x2 0x20" }
      - { series: 'konsul_catalog_failing_services{cluster="c", node="n1"}', values: "0x9 2x20" }
      - { series: 'konsul_catalog_failing_services{cluster="c", node="n2"}', values: "0x30" }
    alert_rule_test:
      - { eval_time: 12m, alertname: KonsulServicesFailing, exp_alerts: [] }
      - eval_time: 20m
        alertname: KonsulServicesFailing
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "2 services of c have no healthy instance"
              description: "DNS and health queries for them return nothing. `konsulctl services` lists them."
              runbook_url: http://localhost:8500/ui/runbooks/services-failing.md

  - name: agents that fell silent together, and agents that were switched off one after the other
    interval: 1m
    input_series:
      - { series: 'konsul_agents{cluster="calm", node="n1"}', values: "10x40" }
      - { series: 'konsul_agents_silent{cluster="calm", node="n1"}', values: "0+1x8 8x32" }
      - { series: 'konsul_agents_outages_total{cluster="calm", node="n1"}', values: "0x40" }
      - { series: 'konsul_agents{cluster="c", node="n1"}', values: "10x40" }
      - { series: 'konsul_agents{cluster="c", node="n2"}', values: "0x40" }
      - { series: 'konsul_agents_silent{cluster="c", node="n1"}', values: "1x9 7x20 1x10" }
      - { series: 'konsul_agents_silent{cluster="c", node="n2"}', values: "0x40" }
      - { series: 'konsul_agents_outages_total{cluster="c", node="n1"}', values: "0x9 1x30" }
      - { series: 'konsul_agents_outages_total{cluster="c", node="n2"}', values: "0x40" }
    alert_rule_test:
      - { eval_time: 9m, alertname: KonsulAgentsSilent, exp_alerts: [] }
      - eval_time: 20m
        alertname: KonsulAgentsSilent
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c }
            exp_annotations:
              summary: "7 agents of c are silent, and many went silent at once"
              description: "This is probably a network failure, not a host failure. After a minute, clients no longer find their services."
              runbook_url: http://localhost:8500/ui/runbooks/agent-silent.md
      - { eval_time: 35m, alertname: KonsulAgentsSilent, exp_alerts: [] }

  - name: one agent that stays silent, and one that reboots
    interval: 1m
    input_series:
      - { series: 'konsul_agents_silent{cluster="calm", node="n1"}', values: "0x14 1x6 0x10" }
      - { series: 'konsul_agents_silent{cluster="c", node="n1"}', values: "0x4 1x26" }
    alert_rule_test:
      - { eval_time: 9m, alertname: KonsulAgentDown, exp_alerts: [] }
      - eval_time: 20m
        alertname: KonsulAgentDown
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "Silent agents in c: 1"
              description: "Clients cannot find their services. Start each host, or remove it from the cluster."
              runbook_url: http://localhost:8500/ui/runbooks/agent-silent.md

  - name: checks that are late for long, and a few after a start
    interval: 1m
    input_series:
      - { series: 'konsul_agent_checks_late_total{cluster="calm", node="n1"}', values: "0x4 5x60" }
      - { series: 'konsul_agent_checks_late_total{cluster="c", node="n1"}', values: "0+3x60" }
    alert_rule_test:
      - { eval_time: 5m, alertname: KonsulChecksLate, exp_alerts: [] }
      - eval_time: 40m
        alertname: KonsulChecksLate
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, node: n1 }
            exp_annotations:
              summary: "Health checks on n1 of c are late: 30 in 10 minutes"
              description: "Too many slow checks run at the same time. The host is slow to detect failing services."
              runbook_url: http://localhost:8500/ui/runbooks/services-failing.md

  - name: files with mistakes, and files without
    interval: 1m
    input_series:
      - { series: 'konsul_agent_definition_errors{cluster="calm", node="n1"}', values: "0x30" }
      - { series: 'konsul_agent_definition_errors{cluster="c", node="n1"}', values: "0x4 3x30" }
    alert_rule_test:
      - { eval_time: 4m, alertname: KonsulDefinitionErrors, exp_alerts: [] }
      - eval_time: 15m
        alertname: KonsulDefinitionErrors
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, node: n1 }
            exp_annotations:
              summary: "3 errors in the service definitions on n1 of c"
              description: "Invalid definitions are not applied. The node's log shows the file and line."
              runbook_url: http://localhost:8500/ui/runbooks/services-failing.md

  - name: clients that end their sessions, and clients that lose them
    interval: 1m
    input_series:
      - { series: 'konsul_sessions_ended_total{cluster="busy", node="n1", reason="client"}', values: "0+100x40" }
      - { series: 'konsul_sessions_ended_total{cluster="c", node="n1", reason="expired"}', values: "0+4x40" }
    alert_rule_test:
      - { eval_time: 3m, alertname: KonsulSessionsEnding, exp_alerts: [] }
      - eval_time: 30m
        alertname: KonsulSessionsEnding
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "40 sessions of c ended unexpectedly in 10 minutes"
              description: "Clients are losing their locks, because they crash, hang, cannot reach the cluster, or fail their checks."
              runbook_url: http://localhost:8500/ui/runbooks/sessions-ending.md

  - name: many requests without permission raise the alert, and a few do not
    interval: 1m
    input_series:
      - { series: 'konsul_http_refused_total{cluster="calm", node="n1", reason="no_right"}', values: "0+2x40" }
      - { series: 'konsul_http_refused_total{cluster="busy", node="n1", reason="rate"}', values: "0+100x40" }
      - { series: 'konsul_http_refused_total{cluster="c", node="n1", reason="no_right"}', values: "0+20x40" }
      - { series: 'konsul_http_refused_total{cluster="c", node="n2", reason="unknown_token"}', values: "0+10x40" }
    alert_rule_test:
      - { eval_time: 3m, alertname: KonsulClientsRefused, exp_alerts: [] }
      - eval_time: 30m
        alertname: KonsulClientsRefused
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "300 requests to c were denied in 10 minutes"
              description: "A client has the wrong token or too few permissions, or is probing what a token allows."
              runbook_url: http://localhost:8500/ui/runbooks/access-denied.md

  - name: few wrong secrets, and many
    interval: 1m
    input_series:
      - { series: 'konsul_issuer_requests_total{cluster="calm", node="n1", result="invalid_client"}', values: "0+1x40" }
      - { series: 'konsul_issuer_requests_total{cluster="busy", node="n1", result="issued"}', values: "0+500x40" }
      - { series: 'konsul_issuer_requests_total{cluster="c", node="n1", result="invalid_client"}', values: "0+2x40" }
      - { series: 'konsul_issuer_requests_total{cluster="c", node="n2", result="too_many"}', values: "0+3x40" }
    alert_rule_test:
      - { eval_time: 3m, alertname: KonsulTokensRefused, exp_alerts: [] }
      - eval_time: 30m
        alertname: KonsulTokensRefused
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "50 requests to c for signed tokens had a wrong secret in 10 minutes"
              description: "An application has an outdated secret, or an attacker is guessing secrets. The audit log has the client and address."
              runbook_url: http://localhost:8500/ui/runbooks/access-denied.md

  - name: a node that signs, and one that cannot
    interval: 1m
    input_series:
      - { series: 'konsul_issuer_requests_total{cluster="calm", node="n1", result="issued"}', values: "0+500x40" }
      - { series: 'konsul_issuer_requests_total{cluster="c", node="n1", result="unavailable"}', values: "0+4x40" }
    alert_rule_test:
      - { eval_time: 3m, alertname: KonsulTokensUnavailable, exp_alerts: [] }
      - eval_time: 30m
        alertname: KonsulTokensUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, node: n1 }
            exp_annotations:
              summary: "n1 of c could not sign 20 tokens in 5 minutes"
              description: "There is no leader, the node lacks a sealing key, or applications request more tokens than it can sign."
              runbook_url: http://localhost:8500/ui/runbooks/access-denied.md

  - name: keys that are rotated, and keys that are not
    interval: 1m
    input_series:
      - { series: 'konsul_issuer_rotation_overdue_seconds{cluster="calm", node="n1"}', values: "0 60 0x40" }
      - { series: 'konsul_issuer_rotation_overdue_seconds{cluster="c", node="n1"}', values: "90000x40" }
      - { series: 'konsul_issuer_rotation_overdue_seconds{cluster="c", node="n2"}', values: "0x40" }
    alert_rule_test:
      - { eval_time: 5m, alertname: KonsulSigningKeysOld, exp_alerts: [] }
      - eval_time: 30m
        alertname: KonsulSigningKeysOld
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "The signing keys of c should have been rotated 1d 1h 0m 0s ago"
              description: "The leader waits while the voters' clocks differ by more than a minute."
              runbook_url: http://localhost:8500/ui/runbooks/access-denied.md

  - name: DNS that works, and DNS that fails
    interval: 1m
    input_series:
      - { series: 'konsul_dns_queries_total{cluster="calm", node="n1", type="A", result="failed"}', values: "0x30" }
      - { series: 'konsul_dns_queries_total{cluster="calm", node="n1", type="A", result="answered"}', values: "0+600x30" }
      - { series: 'konsul_dns_queries_total{cluster="c", node="n1", type="A", result="failed"}', values: "0+60x30" }
      - { series: 'konsul_dns_queries_total{cluster="c", node="n1", type="A", result="answered"}', values: "0+60x30" }
    alert_rule_test:
      - { eval_time: 4m, alertname: KonsulDnsFailing, exp_alerts: [] }
      - eval_time: 15m
        alertname: KonsulDnsFailing
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, node: n1 }
            exp_annotations:
              summary: "n1 of c answers 50% of the DNS queries with an error"
              description: "The node cannot serve its state. Applications on this host cannot resolve services by name."
              runbook_url: http://localhost:8500/ui/runbooks/request-errors.md

  - name: recursors that work, one that is down, and a loop
    interval: 1m
    input_series:
      - { series: 'konsul_dns_recursors_down{cluster="calm", node="n1"}', values: "0x30" }
      - { series: 'konsul_dns_queries_total{cluster="calm", node="n1", type="A", result="recursed"}', values: "0+600x30" }
      - { series: 'konsul_dns_queries_total{cluster="calm", node="n1", type="A", result="recursor_failed"}', values: "0+6x30" }
      - { series: 'konsul_dns_recursors_down{cluster="c", node="n1"}', values: "1x30" }
      - { series: 'konsul_dns_queries_total{cluster="c", node="n2", type="A", result="recursed"}', values: "0+60x30" }
      - { series: 'konsul_dns_queries_total{cluster="c", node="n2", type="A", result="recursor_failed"}', values: "0+60x30" }
    alert_rule_test:
      - { eval_time: 4m, alertname: KonsulDnsRecursorFailing, exp_alerts: [] }
      - eval_time: 15m
        alertname: KonsulDnsRecursorFailing
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, node: n1 }
            exp_annotations:
              summary: "A DNS recursor of n1 in c fails"
              description: "A recursor is not responding, or over a quarter of forwarded queries fail. The node's log lists the recursors."
              runbook_url: http://localhost:8500/ui/runbooks/request-errors.md
          - exp_labels: { severity: warning, cluster: c, node: n2 }
            exp_annotations:
              summary: "A DNS recursor of n2 in c fails"
              description: "A recursor is not responding, or over a quarter of forwarded queries fail. The node's log lists the recursors."
              runbook_url: http://localhost:8500/ui/runbooks/request-errors.md

  - name: a night of planned reboots, and one in which a further agent is silent
    interval: 1m
    input_series:
      - { series: 'konsul_agents_silent{cluster="planned", node="n1"}', values: "1x30" }
      - { series: 'konsul_catalog_failing_services{cluster="planned", node="n1"}', values: "1x30" }
      - { series: 'konsul_autopilot_failure_tolerance{cluster="planned", node="n1"}', values: "0x30" }
      - { series: 'konsul_autopilot_intended_tolerance{cluster="planned", node="n1"}', values: "1x30" }
      - { series: 'konsul_raft_leader_changes_total{cluster="planned", node="n1"}', values: "0+1x30" }
      - { series: 'konsul_planned_reboots{cluster="planned", node="n1"}', values: "1x30" }
      - { series: 'konsul_agents_silent{cluster="c", node="n1"}', values: "2x30" }
      - { series: 'konsul_planned_reboots{cluster="c", node="n1"}', values: "1x30" }
      - { series: 'konsul_problems{cluster="c", node="n1", reason="host_silent"}', values: "1x30" }
    alert_rule_test:
      - { eval_time: 20m, alertname: KonsulServicesFailing, exp_alerts: [] }
      - { eval_time: 20m, alertname: KonsulQuorumAtRisk, exp_alerts: [] }
      - { eval_time: 20m, alertname: KonsulNoToleranceLeft, exp_alerts: [] }
      - { eval_time: 20m, alertname: KonsulFrequentElections, exp_alerts: [] }
      - eval_time: 20m
        alertname: KonsulAgentDown
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "Silent agents in c: 2"
              description: "Clients cannot find their services. Start each host, or remove it from the cluster."
              runbook_url: http://localhost:8500/ui/runbooks/agent-silent.md
