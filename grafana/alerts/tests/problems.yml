# Cases for the alerts that follow the problems which the leader counts.
rule_files: [../konsul.rules.yml]
evaluation_interval: 1m
tests:
  - name: problems without an alert of their own, and problems that no other metric shows
    interval: 1m
    input_series:
      - { series: 'konsul_problems{cluster="c", node="n1", reason="two_voters", runbook="replace-node.md"}', values: "0x5 1x40" }
      - { series: 'konsul_problems{cluster="c", node="n2", reason="two_voters", runbook="replace-node.md"}', values: "0x45" }
      - { series: 'konsul_problems{cluster="c", node="n1", reason="split_brain", runbook="quorum-loss.md"}', values: "0x5 1x40" }
      - { series: 'konsul_problems{cluster="c", node="n1", reason="member_down", runbook="node-down.md"}', values: "0x5 2x40" }
      - { series: 'konsul_problems{cluster="c", node="n1", reason="backup_test_failed", runbook="backup-restore.md"}', values: "0x5 1x40" }
    alert_rule_test:
      - { eval_time: 8m, alertname: KonsulProblem, exp_alerts: [] }
      - { eval_time: 5m, alertname: KonsulClusterSplit, exp_alerts: [] }
      - eval_time: 12m
        alertname: KonsulProblem
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, reason: two_voters, runbook: replace-node.md }
            exp_annotations:
              summary: "c has a problem: two_voters (1)"
              description: "The web UI and `sudo konsulctl doctor` show the hosts, the cause and the next step."
              runbook_url: http://localhost:8500/ui/runbooks/replace-node.md
      - eval_time: 8m
        alertname: KonsulClusterSplit
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c }
            exp_annotations:
              summary: "Former members of c are running as a separate cluster"
              description: "After a forced recovery, both sides may be accepting writes. Send all clients to one side."
              runbook_url: http://localhost:8500/ui/runbooks/quorum-loss.md
      - eval_time: 12m
        alertname: KonsulNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "c has unreachable servers: 2"
              description: "Prometheus or the leader cannot reach them. They are down, cut off, or missing from the Prometheus targets."
              runbook_url: http://localhost:8500/ui/runbooks/node-down.md
      - eval_time: 40m
        alertname: KonsulBackupFailing
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, kind: rehearsal }
            exp_annotations:
              summary: "A backup of c failed (rehearsal)"
              description: "base: no archive was saved. rehearsal: the saved archive failed its restore test. The unit retries for an hour."
              runbook_url: http://localhost:8500/ui/runbooks/backup-restore.md

  - name: a link that stays down on two servers, one that recovers, and one that is removed
    interval: 1m
    input_series:
      - { series: 'konsul_link_up{cluster="c", node="n1", to="dc2"}', values: "1x30" }
      - { series: 'konsul_link_up{cluster="c", node="n2", to="dc2"}', values: "1x5 0x25" }
      - { series: 'konsul_link_up{cluster="c", node="n3", to="dc2"}', values: "1x5 0x25" }
      - { series: 'konsul_link_up{cluster="c", node="n1", to="recovers"}', values: "1x5 0x3 1x21" }
      - { series: 'konsul_link_up{cluster="c", node="n1", to="removed"}', values: "1x5 0x3 stale" }
      - { series: 'konsul_problems{cluster="c", node="n1", reason="link_down", runbook="link-down.md"}', values: "0x5 1x25" }
    alert_rule_test:
      - { eval_time: 10m, alertname: KonsulLinkDown, exp_alerts: [] }
      - { eval_time: 12m, alertname: KonsulProblem, exp_alerts: [] }
      - eval_time: 12m
        alertname: KonsulLinkDown
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, to: dc2 }
            exp_annotations:
              summary: "The link from c to dc2 is down on 2 of its servers"
              description: "Their requests to that datacenter fail, or get cached responses. `sudo konsulctl cluster links` shows the cause."
              runbook_url: http://localhost:8500/ui/runbooks/link-down.md
