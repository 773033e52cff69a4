# Cases of hours, in which nodes or whole clusters are gone. To evaluate all rules every ten seconds would take over a minute.
rule_files: [../konsul.rules.yml]
evaluation_interval: 1m
tests:
  - name: a total outage of a day, and its end
    interval: 1m
    input_series:
      - { series: 'konsul_raft_is_leader{cluster="c", cluster_id="a", node="n1", instance="i1"}', values: "1x10 _x1500 1x60" }
      - { series: 'konsul_raft_voters{cluster="c", cluster_id="a", node="n1", instance="i1"}', values: "1x10 _x1500 1x60" }
      - { series: 'konsul_build_info{cluster="c", cluster_id="a", node="n1", instance="i1"}', values: "1x10 _x1500 1x60" }
    alert_rule_test:
      - eval_time: 3h
        alertname: KonsulNoLeader
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, cluster_id: a }
            exp_annotations: &c_has_no_leader
              summary: "c has no leader: writes fail"
              description: "The cluster has had no leader for 30 s. Writes and default reads fail; stale reads work."
              runbook_url: http://localhost:8500/ui/runbooks/no-leader.md
      - eval_time: 3h
        alertname: KonsulQuorumLost
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, cluster_id: a }
            exp_annotations: &c_has_no_quorum
              summary: "c has lost quorum (nodes reporting: 0)"
              description: "Without quorum, every write fails. Start the other nodes before you do anything else."
              runbook_url: http://localhost:8500/ui/runbooks/quorum-loss.md
      - eval_time: 24h
        alertname: KonsulNoLeader
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, cluster_id: a }
            exp_annotations: *c_has_no_leader
      - eval_time: 24h
        alertname: KonsulQuorumLost
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, cluster_id: a }
            exp_annotations: *c_has_no_quorum
      - { eval_time: 1550m, alertname: KonsulNoLeader, exp_alerts: [] }
      - { eval_time: 1550m, alertname: KonsulQuorumLost, exp_alerts: [] }

  - name: two clusters of one name, of which one is gone
    interval: 1m
    input_series:
      - { series: 'konsul_raft_is_leader{cluster="dc1", cluster_id="a", node="n1", instance="i1"}', values: "1x300" }
      - { series: 'konsul_raft_voters{cluster="dc1", cluster_id="a", node="n1", instance="i1"}', values: "1x300" }
      - { series: 'konsul_raft_members{cluster="dc1", cluster_id="a", node="n1", instance="i1"}', values: "1x300" }
      - { series: 'konsul_build_info{cluster="dc1", cluster_id="a", node="n1", instance="i1"}', values: "1x300" }
      - { series: 'konsul_raft_is_leader{cluster="dc1", cluster_id="b", node="n1", instance="i2"}', values: "1x30 stale" }
      - { series: 'konsul_raft_voters{cluster="dc1", cluster_id="b", node="n1", instance="i2"}', values: "1x30 stale" }
      - { series: 'konsul_raft_members{cluster="dc1", cluster_id="b", node="n1", instance="i2"}', values: "1x30 stale" }
      - { series: 'konsul_build_info{cluster="dc1", cluster_id="b", node="n1", instance="i2"}', values: "1x30 stale" }
    alert_rule_test:
      - { eval_time: 25m, alertname: KonsulSplitBrain, exp_alerts: [] }
      - { eval_time: 25m, alertname: KonsulNoLeader, exp_alerts: [] }
      - { eval_time: 25m, alertname: KonsulNodeDown, exp_alerts: [] }
      - eval_time: 4h
        alertname: KonsulNoLeader
        exp_alerts:
          - exp_labels: { severity: critical, cluster: dc1, cluster_id: b }
            exp_annotations:
              summary: "dc1 has no leader: writes fail"
              description: "The cluster has had no leader for 30 s. Writes and default reads fail; stale reads work."
              runbook_url: http://localhost:8500/ui/runbooks/no-leader.md
      - eval_time: 4h
        alertname: KonsulQuorumLost
        exp_alerts:
          - exp_labels: { severity: critical, cluster: dc1, cluster_id: b }
            exp_annotations:
              summary: "dc1 has lost quorum (nodes reporting: 0)"
              description: "Without quorum, every write fails. Start the other nodes before you do anything else."
              runbook_url: http://localhost:8500/ui/runbooks/quorum-loss.md

  - name: a target that became a node of another cluster, and one that waits for a join
    interval: 1m
    input_series:
      - { series: 'konsul_raft_is_leader{cluster="dc1", cluster_id="old", node="n1", instance="i1"}', values: "1x30 stale" }
      - { series: 'konsul_raft_voters{cluster="dc1", cluster_id="old", node="n1", instance="i1"}', values: "1x30 stale" }
      - { series: 'konsul_build_info{cluster="dc1", cluster_id="old", node="n1", instance="i1"}', values: "1x30 stale" }
      - { series: 'konsul_raft_is_leader{cluster="dc1", cluster_id="new", node="n1", instance="i1"}', values: "_x31 1x200" }
      - { series: 'konsul_raft_voters{cluster="dc1", cluster_id="new", node="n1", instance="i1"}', values: "_x31 1x200" }
      - { series: 'konsul_build_info{cluster="dc1", cluster_id="new", node="n1", instance="i1"}', values: "_x31 1x200" }
      - { series: 'konsul_raft_is_leader{cluster="dc2", node="n9", instance="i9"}', values: "0x200" }
      - { series: 'konsul_raft_voters{cluster="dc2", node="n9", instance="i9"}', values: "0x200" }
      - { series: 'konsul_build_info{cluster="dc2", node="n9", instance="i9"}', values: "1x200" }
    alert_rule_test:
      - { eval_time: 2h, alertname: KonsulNoLeader, exp_alerts: [] }
      - { eval_time: 2h, alertname: KonsulQuorumLost, exp_alerts: [] }
