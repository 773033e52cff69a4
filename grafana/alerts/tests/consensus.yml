# Cases in which the alerts about consensus fire, and cases in which they do not.
rule_files: [../konsul.rules.yml]
evaluation_interval: 10s
tests:
  - name: one leader, then none
    interval: 10s
    input_series:
      - { series: 'konsul_raft_is_leader{cluster="c", node="n1"}', values: "1x10 0x20" }
      - { series: 'konsul_raft_is_leader{cluster="c", node="n2"}', values: "0x31" }
    alert_rule_test:
      - { eval_time: 100s, alertname: KonsulNoLeader, exp_alerts: [] }
      # The alert fires only after 30 s.
      - { eval_time: 130s, alertname: KonsulNoLeader, exp_alerts: [] }
      - eval_time: 150s
        alertname: KonsulNoLeader
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c }
            exp_annotations: &c_has_no_leader
              summary: "c has no leader: writes fail"
              description: "The cluster has had no leader for 30 s. Writes and default reads fail; stale reads work."
              runbook_url: http://localhost:8500/ui/runbooks/no-leader.md

  - name: a fail-over of a few seconds
    interval: 10s
    input_series:
      - { series: 'konsul_raft_is_leader{cluster="c", node="n1"}', values: "1x10 0x20" }
      - { series: 'konsul_raft_is_leader{cluster="c", node="n2"}', values: "0x11 1x19" }
    alert_rule_test:
      - { eval_time: 120s, alertname: KonsulNoLeader, exp_alerts: [] }
      - { eval_time: 300s, alertname: KonsulNoLeader, exp_alerts: [] }

  - name: all nodes vanish
    interval: 10s
    input_series:
      - { series: 'konsul_raft_is_leader{cluster="c", node="n1"}', values: "1x10 stale" }
      - { series: 'konsul_raft_voters{cluster="c", node="n1"}', values: "3x10 stale" }
      - { series: 'konsul_build_info{cluster="c", node="n1", version="1"}', values: "1x10 stale" }
    alert_rule_test:
      - { eval_time: 100s, alertname: KonsulNoLeader, exp_alerts: [] }
      - eval_time: 180s
        alertname: KonsulNoLeader
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c }
            exp_annotations: *c_has_no_leader
      - eval_time: 240s
        alertname: KonsulQuorumLost
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c }
            exp_annotations:
              summary: "c has lost quorum (nodes reporting: 0)"
              description: "Without quorum, every write fails. Start the other nodes before you do anything else."
              runbook_url: http://localhost:8500/ui/runbooks/quorum-loss.md

  - name: two leaders for one scrape, then for long; another cluster has its own
    interval: 10s
    input_series:
      - { series: 'konsul_raft_is_leader{cluster="c", node="n1"}', values: "1x12 0x8 1x20" }
      - { series: 'konsul_raft_is_leader{cluster="c", node="n2"}', values: "0x11 1x30" }
      - { series: 'konsul_raft_is_leader{cluster="d", node="n1"}', values: "1x41" }
    alert_rule_test:
      - { eval_time: 120s, alertname: KonsulSplitBrain, exp_alerts: [] }
      - { eval_time: 160s, alertname: KonsulSplitBrain, exp_alerts: [] }
      - eval_time: 300s
        alertname: KonsulSplitBrain
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c }
            exp_annotations:
              summary: "c: 2 nodes claim to be the leader"
              description: "For 30 s, more than one node has reported that it is the leader and has quorum."
              runbook_url: http://localhost:8500/ui/runbooks/quorum-loss.md

  - name: of three nodes one is gone, then two
    interval: 30s
    input_series:
      - { series: 'konsul_raft_is_leader{cluster="c", node="n1"}', values: "1x60" }
      - { series: 'konsul_raft_is_leader{cluster="c", node="n2"}', values: "0x30 stale" }
      - { series: 'konsul_raft_is_leader{cluster="c", node="n3"}', values: "0x10 stale" }
      - { series: 'konsul_raft_voters{cluster="c", node="n1"}', values: "3x60" }
      - { series: 'konsul_raft_members{cluster="c", node="n1"}', values: "3x60" }
    alert_rule_test:
      - { eval_time: 5m, alertname: KonsulNodeDown, exp_alerts: [] }
      - { eval_time: 8m, alertname: KonsulNodeDown, exp_alerts: [] }
      - eval_time: 12m
        alertname: KonsulNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "c has unreachable servers: 1"
              description: "Prometheus or the leader cannot reach them. They are down, cut off, or missing from the Prometheus targets."
              runbook_url: http://localhost:8500/ui/runbooks/node-down.md
      - { eval_time: 15m, alertname: KonsulQuorumLost, exp_alerts: [] }
      - eval_time: 17m
        alertname: KonsulQuorumLost
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c }
            exp_annotations:
              summary: "c has lost quorum (nodes reporting: 1)"
              description: "Without quorum, every write fails. Start the other nodes before you do anything else."
              runbook_url: http://localhost:8500/ui/runbooks/quorum-loss.md

  - name: five voters lose one, then another; followers know nothing
    interval: 1m
    input_series:
      - { series: 'konsul_autopilot_failure_tolerance{cluster="c", node="n1"}', values: "2x10 1x10 0x20" }
      - { series: 'konsul_autopilot_intended_tolerance{cluster="c", node="n1"}', values: "2x41" }
      - { series: 'konsul_autopilot_failure_tolerance{cluster="c", node="n2"}', values: "0x41" }
      - { series: 'konsul_autopilot_intended_tolerance{cluster="c", node="n2"}', values: "0x41" }
      # A single node is not expected to tolerate failures.
      - { series: 'konsul_autopilot_failure_tolerance{cluster="alone", node="n1"}', values: "0x41" }
      - { series: 'konsul_autopilot_intended_tolerance{cluster="alone", node="n1"}', values: "0x41" }
    alert_rule_test:
      - { eval_time: 10m, alertname: KonsulQuorumAtRisk, exp_alerts: [] }
      - { eval_time: 18m, alertname: KonsulNoToleranceLeft, exp_alerts: [] }
      - eval_time: 18m
        alertname: KonsulQuorumAtRisk
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "c has a failure tolerance of 1, lower than intended"
              description: "A voter is down, unhealthy, or was never added. The cluster is available, with less redundancy."
              runbook_url: http://localhost:8500/ui/runbooks/node-down.md
      - eval_time: 30m
        alertname: KonsulNoToleranceLeft
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c }
            exp_annotations:
              summary: "c: the next failure stops the cluster"
              description: "If one more voter fails, every write fails."
              runbook_url: http://localhost:8500/ui/runbooks/node-down.md

  - name: one change of leader, and one every two minutes
    interval: 1m
    input_series:
      - { series: 'konsul_raft_leader_changes_total{cluster="calm", node="n1"}', values: "1x20 2x40" }
      - { series: 'konsul_raft_leader_changes_total{cluster="c", node="n1"}', values: "1x20 2 2 3 3 4 4 5 5 6 6 7 7 8 8 9 9 10 10 11 11 11x20" }
    alert_rule_test:
      - { eval_time: 20m, alertname: KonsulFrequentElections, exp_alerts: [] }
      # Between two samples, so that the range has the same ones in Prometheus 2 and 3.
      - eval_time: 36m30s
        alertname: KonsulFrequentElections
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "c changed leader 7.5 times in 15 minutes"
              description: "Each change pauses writes for about a second. Usual causes: a slow disk, the network, or CPU starvation."
              runbook_url: http://localhost:8500/ui/runbooks/no-leader.md

  - name: a node without progress, and one with a slow disk
    interval: 10s
    input_series:
      - { series: 'konsul_raft_progress_wait_seconds{cluster="c", node="n1"}', values: "4x20" }
      - { series: 'konsul_raft_progress_wait_seconds{cluster="c", node="n2"}', values: "0+10x20" }
    alert_rule_test:
      - { eval_time: 1m, alertname: KonsulNoProgress, exp_alerts: [] }
      - eval_time: 2m
        alertname: KonsulNoProgress
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, node: n2 }
            exp_annotations:
              summary: "A log entry has waited for 2m 0s on n2 of c"
              description: "The node is not keeping up, so its state is stale and the cluster cannot rely on it. If it is the leader, writes stall."
              runbook_url: http://localhost:8500/ui/runbooks/replication-lag.md

  - name: a peer that lacks one old entry, one that lacks many new ones, and one that is off for some minutes
    interval: 10s
    input_series:
      - { series: 'konsul_raft_replication_lag{cluster="c", node="n1", peer="2"}', values: "0x5 1x100" }
      - { series: 'konsul_raft_replication_lag_seconds{cluster="c", node="n1", peer="2"}', values: "0x5 30x100" }
      - { series: 'konsul_raft_replication_lag{cluster="c", node="n1", peer="3"}', values: "5000x105" }
      - { series: 'konsul_raft_replication_lag_seconds{cluster="c", node="n1", peer="3"}', values: "0.5x105" }
      - { series: 'konsul_raft_last_contact_seconds{cluster="c", node="n1", peer="4"}', values: "0+10x40 0x64" }
      - { series: 'konsul_raft_replication_lag_seconds{cluster="c", node="n1", peer="4"}', values: "0+10x40 0x64" }
    alert_rule_test:
      - { eval_time: 2m, alertname: KonsulReplicationLagHigh, exp_alerts: [] }
      - eval_time: 4m
        alertname: KonsulReplicationLagHigh
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, peer: "2" }
            exp_annotations:
              summary: "c: peer 2 is 30s behind"
              description: "The peer has been more than 10 s behind the leader for 2 minutes."
              runbook_url: http://localhost:8500/ui/runbooks/replication-lag.md
      - { eval_time: 4m, alertname: KonsulReplicationStuck, exp_alerts: [] }
      - eval_time: 12m
        alertname: KonsulReplicationStuck
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, peer: "2" }
            exp_annotations:
              summary: "c: peer 2 is not catching up, 30s behind"
              description: "The peer has been behind for 10 minutes. It cannot take over if the leader fails."
              runbook_url: http://localhost:8500/ui/runbooks/replication-lag.md

  - name: one snapshot taken, and four in an hour
    interval: 1m
    input_series:
      - { series: 'konsul_raft_snapshots_total{cluster="c", node="n2", op="install", result="ok"}', values: "0x20 1x60" }
      - { series: 'konsul_raft_snapshots_total{cluster="c", node="n3", op="install", result="ok"}', values: "0x20 1x5 2x5 3x5 4x40" }
      - { series: 'konsul_raft_snapshots_total{cluster="c", node="n3", op="build", result="ok"}', values: "0+1x80" }
    alert_rule_test:
      - { eval_time: 25m, alertname: KonsulFollowerCannotCatchUp, exp_alerts: [] }
      - eval_time: 60m
        alertname: KonsulFollowerCannotCatchUp
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, node: n3 }
            exp_annotations:
              summary: "n3 of c received 4 snapshots in an hour"
              description: "The node repeatedly falls behind the oldest entry of the leader's log and starts again from a snapshot."
              runbook_url: http://localhost:8500/ui/runbooks/replication-lag.md

  - name: a restore of a second and one of two minutes, of a log of three minutes and one of hours
    interval: 1m
    input_series:
      - { series: 'konsul_raft_snapshot_last_restore_seconds{cluster="c", node="n2"}', values: "1x30" }
      - { series: 'konsul_raft_snapshot_last_restore_seconds{cluster="c", node="n3"}', values: "120x30" }
      - { series: 'konsul_raft_log_oldest_age_seconds{cluster="c", node="n1"}', values: "7200x9 180x20" }
      - { series: 'konsul_raft_log_oldest_age_seconds{cluster="c", node="n2"}', values: "60x30" }
    alert_rule_test:
      - { eval_time: 9m, alertname: KonsulRestoreOutlastsLog, exp_alerts: [] }
      - eval_time: 20m
        alertname: KonsulRestoreOutlastsLog
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, node: n3 }
            exp_annotations:
              summary: "n3 of c took 2m 0s to restore its last snapshot"
              description: "The log covers less than twice that time, so a node that restores a snapshot may never catch up. Raise raft.keep_entries."
              runbook_url: http://localhost:8500/ui/runbooks/replication-lag.md

  - name: heartbeats of a millisecond, and of half a second
    interval: 1m
    input_series:
      - { series: 'konsul_raft_peer_rtt_seconds_bucket{cluster="c", node="n1", peer="2", le="0.001"}', values: "0+60x30" }
      - { series: 'konsul_raft_peer_rtt_seconds_bucket{cluster="c", node="n1", peer="2", le="+Inf"}', values: "0+60x30" }
      - { series: 'konsul_raft_peer_rtt_seconds_bucket{cluster="c", node="n1", peer="3", le="0.256"}', values: "0+0x30" }
      - { series: 'konsul_raft_peer_rtt_seconds_bucket{cluster="c", node="n1", peer="3", le="0.512"}', values: "0+60x30" }
      - { series: 'konsul_raft_peer_rtt_seconds_bucket{cluster="c", node="n1", peer="3", le="+Inf"}', values: "0+60x30" }
    alert_rule_test:
      - { eval_time: 5m, alertname: KonsulPeerRttHigh, exp_alerts: [] }
      - eval_time: 20m
        alertname: KonsulPeerRttHigh
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, peer: "3" }
            exp_annotations:
              summary: "c: a heartbeat to peer 3 takes 509.4ms"
              description: "The p99 round-trip time of heartbeats is above 260 ms. Slower heartbeats cause elections."
              runbook_url: http://localhost:8500/ui/runbooks/replication-lag.md

  - name: a clock that is right, and one that is two seconds behind
    interval: 1m
    input_series:
      - { series: 'konsul_node_time_seconds{cluster="c", node="n1"}', values: "0+60x20" }
      - { series: 'konsul_node_time_seconds{cluster="c", node="n2"}', values: "-2+60x20" }
    alert_rule_test:
      - { eval_time: 2m, alertname: KonsulClockSkew, exp_alerts: [] }
      - eval_time: 10m
        alertname: KonsulClockSkew
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, node: n2 }
            exp_annotations:
              summary: "The clock of n2 differs by 2s from that of Prometheus"
              description: "Certificates and join tokens depend on the clock. Replication does not."
              runbook_url: http://localhost:8500/ui/runbooks/local-fault.md
