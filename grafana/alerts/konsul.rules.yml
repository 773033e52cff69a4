# Alerts for Konsul. Each links to its runbook in the web UI of the node that Prometheus' external label runbook_host names.
# For each, tests/ has a case that fires and one that does not.
#
# Nodes add the labels `cluster`, `cluster_id` and `node` to every series. Several clusters may have the same name, but not the
# same id. No rule depends on the name of the scrape job.
#
# Rules remember clusters and members for 14 days, so an alert about a cluster that is down lasts until it is back. Silence the
# alerts of a cluster that you removed on purpose.
groups:
  - name: konsul-clusters
    rules:
      # The nodes that answered within 14 days. While a target answers as another node, its earlier series do not count. Nodes
      # that were never a member do not count either.
      - record: instance:konsul_member:last
        expr: |
          (konsul_build_info or (last_over_time(konsul_build_info[14d]) unless on (job, instance, node) konsul_build_info{instance!=""}))
            unless on (job, instance, cluster, cluster_id, node) max_over_time(konsul_raft_voters[14d]) == 0
      # How many members of each cluster answer now; 0 for a cluster that is down.
      - record: cluster:konsul_members_heard:count
        expr: |
          count by (cluster, cluster_id) (konsul_raft_is_leader unless konsul_raft_voters == 0)
            or 0 * count by (cluster, cluster_id) (instance:konsul_member:last)
      # Exists while a host reboots within its time, and no other member, host or service fails.
      - record: cluster:konsul_planned_reboots:alone
        expr: |
          max by (cluster, cluster_id) (konsul_planned_reboots) > 0
            unless max by (cluster, cluster_id) (konsul_problems{reason=~"member_down|member_unhealthy|host_silent|service_failing"}) > 0

  - name: konsul-problems
    rules:
      - alert: KonsulProblem
        # Every problem that the web UI shows, except those that have an alert of their own below.
        expr: |
          max by (cluster, cluster_id, reason, runbook) (konsul_problems{
            reason!~"no_leader|tolerance_reduced|split_brain|state_full|disk_full|service_failing|member_down|host_silent",
            reason!~"certificate_expiring|ca_expiring|backup_overdue|backup_untested|backup_failed|backup_test_failed|link_down"
          }) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }} has a problem: {{ $labels.reason }} ({{ $value }})"
          description: "The web UI and `sudo konsulctl doctor` show the hosts, the cause and the next step."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/{{ $labels.runbook }}'

  - name: konsul-consensus
    rules:
      - alert: KonsulNoLeader
        # Also fires for a cluster whose nodes are all down.
        expr: |
          cluster:konsul_members_heard:count
            unless max by (cluster, cluster_id) (konsul_raft_is_leader) == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.cluster }} has no leader: writes fail"
          description: "The cluster has had no leader for 30 s. Writes and default reads fail; stale reads work."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/no-leader.md'
      - alert: KonsulSplitBrain
        # An old leader and its successor may overlap in one scrape.
        expr: sum by (cluster, cluster_id) (konsul_raft_is_leader) > 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value }} nodes claim to be the leader"
          description: "For 30 s, more than one node has reported that it is the leader and has quorum."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/quorum-loss.md'
      - alert: KonsulClusterSplit
        # Also fires if Prometheus reaches only the side that was recovered.
        expr: max by (cluster, cluster_id) (konsul_problems{reason="split_brain"}) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Former members of {{ $labels.cluster }} are running as a separate cluster"
          description: "After a forced recovery, both sides may be accepting writes. Send all clients to one side."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/quorum-loss.md'
      - alert: KonsulQuorumLost
        expr: |
          cluster:konsul_members_heard:count
            < floor((
                max by (cluster, cluster_id) (konsul_raft_voters)
                  or max by (cluster, cluster_id) (last_over_time(konsul_raft_voters[14d]))
              ) / 2) + 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.cluster }} has lost quorum (nodes reporting: {{ $value }})"
          description: "Without quorum, every write fails. Start the other nodes before you do anything else."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/quorum-loss.md'
      - alert: KonsulQuorumAtRisk
        expr: |
          max by (cluster, cluster_id) (konsul_autopilot_failure_tolerance) < max by (cluster, cluster_id) (konsul_autopilot_intended_tolerance)
            unless on (cluster, cluster_id) cluster:konsul_planned_reboots:alone
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }} has a failure tolerance of {{ $value }}, lower than intended"
          description: "A voter is down, unhealthy, or was never added. The cluster is available, with less redundancy."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/node-down.md'
      - alert: KonsulNoToleranceLeft
        expr: |
          max by (cluster, cluster_id) (konsul_autopilot_failure_tolerance) == 0
            and max by (cluster, cluster_id) (konsul_autopilot_intended_tolerance) > 0
            unless on (cluster, cluster_id) cluster:konsul_planned_reboots:alone
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.cluster }}: the next failure stops the cluster"
          description: "If one more voter fails, every write fails."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/node-down.md'
      - alert: KonsulNodeDown
        expr: |
          max by (cluster, cluster_id) (konsul_raft_members) - cluster:konsul_members_heard:count > 0
            unless on (cluster, cluster_id) cluster:konsul_planned_reboots:alone
            or max by (cluster, cluster_id) (konsul_problems{reason="member_down"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }} has unreachable servers: {{ $value }}"
          description: "Prometheus or the leader cannot reach them. They are down, cut off, or missing from the Prometheus targets."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/node-down.md'
      - alert: KonsulFrequentElections
        expr: |
          max by (cluster, cluster_id) (increase(konsul_raft_leader_changes_total[15m])) >= 4
            unless max by (cluster, cluster_id) (max_over_time(konsul_planned_reboots[15m])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }} changed leader {{ $value | humanize }} times in 15 minutes"
          description: "Each change pauses writes for about a second. Usual causes: a slow disk, the network, or CPU starvation."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/no-leader.md'
      - alert: KonsulNoProgress
        expr: konsul_raft_progress_wait_seconds > 10
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A log entry has waited for {{ $value | humanizeDuration }} on {{ $labels.node }} of {{ $labels.cluster }}"
          description: "The node is not keeping up, so its state is stale and the cluster cannot rely on it. If it is the leader, writes stall."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/replication-lag.md'
      - alert: KonsulReplicationLagHigh
        expr: |
          max by (cluster, cluster_id, peer) (konsul_raft_replication_lag_seconds) > 10
            unless max by (cluster, cluster_id, peer) (konsul_raft_last_contact_seconds) > 10
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }}: peer {{ $labels.peer }} is {{ $value | humanizeDuration }} behind"
          description: "The peer has been more than 10 s behind the leader for 2 minutes."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/replication-lag.md'
      - alert: KonsulReplicationStuck
        expr: |
          max by (cluster, cluster_id, peer) (konsul_raft_replication_lag_seconds) > 10
            unless on (cluster, cluster_id) cluster:konsul_planned_reboots:alone
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.cluster }}: peer {{ $labels.peer }} is not catching up, {{ $value | humanizeDuration }} behind"
          description: "The peer has been behind for 10 minutes. It cannot take over if the leader fails."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/replication-lag.md'
      - alert: KonsulFollowerCannotCatchUp
        expr: sum by (cluster, cluster_id, node) (increase(konsul_raft_snapshots_total{op="install"}[1h])) >= 3
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} received {{ $value | humanize }} snapshots in an hour"
          description: "The node repeatedly falls behind the oldest entry of the leader's log and starts again from a snapshot."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/replication-lag.md'
      - alert: KonsulRestoreOutlastsLog
        expr: |
          max by (cluster, cluster_id, node) (konsul_raft_snapshot_last_restore_seconds)
            > on (cluster, cluster_id) group_left () 0.5 * max by (cluster, cluster_id) (konsul_raft_log_oldest_age_seconds)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} took {{ $value | humanizeDuration }} to restore its last snapshot"
          description: "The log covers less than twice that time, so a node that restores a snapshot may never catch up. Raise raft.keep_entries."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/replication-lag.md'
      - alert: KonsulPeerRttHigh
        expr: |
          histogram_quantile(0.99, sum by (cluster, cluster_id, peer, le) (rate(konsul_raft_peer_rtt_seconds_bucket[5m]))) > 0.26
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }}: a heartbeat to peer {{ $labels.peer }} takes {{ $value | humanizeDuration }}"
          description: "The p99 round-trip time of heartbeats is above 260 ms. Slower heartbeats cause elections."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/replication-lag.md'
      - alert: KonsulClockSkew
        expr: |
          max by (cluster, cluster_id, node) (abs(konsul_node_time_seconds - timestamp(konsul_node_time_seconds))) > 0.5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.node }} differs by {{ $value | humanizeDuration }} from that of Prometheus"
          description: "Certificates and join tokens depend on the clock. Replication does not."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/local-fault.md'
      - alert: KonsulVersionSkewLong
        expr: count by (cluster, cluster_id) (count by (cluster, cluster_id, version) (konsul_build_info)) > 1
        for: 6h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }} has run {{ $value }} versions side by side for 6 hours"
          description: "An upgrade was not finished, or one node was forgotten."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/rolling-upgrade.md'
      - alert: KonsulRestartMissing
        expr: max by (cluster, cluster_id, node) (konsul_program_replaced) == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} still runs the old binary an hour after an upgrade"
          description: "The package restarts the service only when the cluster can do without this node, and tries again every 5 minutes."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/rolling-upgrade.md'

  - name: konsul-disk
    rules:
      - alert: KonsulReadOnly
        expr: max by (cluster, cluster_id, node) (konsul_store_read_only) == 1
        for: 0m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} refuses new data: its disk or its state is full"
          description: "If this node is the leader, the whole cluster refuses writes that add data. Reads and deletes work. Free space, or transfer leadership."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/disk-full.md'
      - alert: KonsulDiskFillPredicted
        expr: predict_linear(konsul_store_free_bytes[1h], 4 * 3600) < 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.node }} of {{ $labels.cluster }} will be full within 4 hours"
          description: "Extrapolated from the last hour. Below storage.free_reserve the node refuses new data."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/disk-full.md'
      - alert: KonsulMapNearlyFull
        expr: konsul_store_map_used_bytes / konsul_store_map_bytes > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The state on {{ $labels.node }} of {{ $labels.cluster }} has reached {{ $value | humanizePercentage }} of storage.map_size"
          description: "Shortly before 100 % the cluster refuses new data. Delete keys, or raise storage.map_size on every node and restart them one at a time."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/disk-full.md'
      - alert: KonsulMapFull
        expr: konsul_store_map_used_bytes / konsul_store_map_bytes > 0.95
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The state on {{ $labels.node }} of {{ $labels.cluster }} has reached {{ $value | humanizePercentage }} of storage.map_size"
          description: "The cluster refuses new data now or very soon. Delete keys, or raise storage.map_size on every node and restart them one at a time."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/disk-full.md'
      - alert: KonsulMapFillPredicted
        expr: predict_linear(konsul_store_map_used_bytes[1h], 4 * 3600) > konsul_store_map_bytes
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The state on {{ $labels.node }} of {{ $labels.cluster }} will reach storage.map_size within 4 hours"
          description: "Extrapolated from the last hour."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/disk-full.md'
      - alert: KonsulFsyncSlow
        expr: |
          histogram_quantile(0.99, sum by (cluster, cluster_id, node, le) (rate(konsul_raft_log_fsync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A log flush on {{ $labels.node }} of {{ $labels.cluster }} takes {{ $value | humanizeDuration }}"
          description: "The p99 flush latency is above 0.1 s, which slows down writes."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/replication-lag.md'
      - alert: KonsulFsyncVerySlow
        expr: |
          histogram_quantile(0.99, sum by (cluster, cluster_id, node, le) (rate(konsul_raft_log_fsync_seconds_bucket[5m]))) > 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "A log flush on {{ $labels.node }} of {{ $labels.cluster }} takes {{ $value | humanizeDuration }}"
          description: "The p99 flush latency is above 1 s: the disk is failing or overloaded."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/replication-lag.md'
      - alert: KonsulApplySlow
        expr: |
          histogram_quantile(0.99, sum by (cluster, cluster_id, node, le) (rate(konsul_raft_apply_latency_ms_bucket[5m]))) > 150
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A write through {{ $labels.node }} of {{ $labels.cluster }} takes {{ $value | humanize }} ms"
          description: "The p99 write latency is above 150 ms."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/replication-lag.md'
      - alert: KonsulStateDigestMismatch
        expr: increase(konsul_raft_state_digest_mismatch_total[30m]) > 0
        for: 0m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.cluster }}: the nodes' data differs (detected by {{ $labels.node }})"
          description: "The same log produced different states, so data is damaged on a node. A node that differs from the majority is fenced; without a majority none is."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/corrupted-storage.md'
      # Excludes clusters that are configured to compare less often than twice an hour, or only on request.
      - alert: KonsulStatesNotCompared
        expr: |
          sum by (cluster, cluster_id) (increase(konsul_raft_states_compared_total[1h])) == 0
          and max by (cluster, cluster_id) (konsul_raft_compare_interval_seconds > 0) <= 1800
          unless max by (cluster, cluster_id) (konsul_raft_is_leader) == 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }}: the nodes' data is not being compared"
          description: "No comparison in the last hour found a majority with the same state. Damaged data would go unnoticed."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/corrupted-storage.md'
      - alert: KonsulNodeFenced
        expr: konsul_raft_fenced == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} is fenced and refuses clients"
          description: "This node's state differs from the majority's. It stays fenced until its state is rebuilt and compared."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/corrupted-storage.md'
      - alert: KonsulSnapshotDamaged
        expr: increase(konsul_raft_snapshot_damaged_total[1h]) > 0
        for: 0m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} found a damaged snapshot"
          description: "A checksum was wrong. The node set the snapshot aside and continues. Check its disk."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/corrupted-storage.md'

  - name: konsul-requests
    rules:
      - alert: KonsulRequestErrors
        expr: |
          sum by (cluster, cluster_id) (rate(konsul_http_requests_total{code=~"5.."}[5m]))
            / sum by (cluster, cluster_id) (rate(konsul_http_requests_total[5m])) > 0.01
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.cluster }} fail"
          description: "The 5xx rate has been above 1 % for 10 minutes."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/request-errors.md'
      - alert: KonsulRequestsFail
        expr: |
          sum by (cluster, cluster_id) (rate(konsul_http_requests_total{code=~"5.."}[5m]))
            / sum by (cluster, cluster_id) (rate(konsul_http_requests_total[5m])) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.cluster }} fail"
          description: "The 5xx rate has been above 5 % for 5 minutes."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/request-errors.md'

  - name: konsul-identity
    rules:
      - alert: KonsulCertExpiring
        # The host derives the period from the lifetime of the certificate.
        expr: |
          konsul_tls_cert_not_after_timestamp_seconds{cert=~"node|https"} - time()
            < konsul_tls_cert_warning_period_seconds
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.node }} of {{ $labels.cluster }} expires in {{ $value | humanizeDuration }}"
          description: "It should have been renewed already. After it expires, other nodes or HTTPS clients refuse this host."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/certificates.md'
      - alert: KonsulCertExpiresSoon
        expr: |
          konsul_tls_cert_not_after_timestamp_seconds{cert=~"node|https"} - time()
            < clamp_max(0.4 * konsul_tls_cert_warning_period_seconds, 8 * 3600)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The certificate of {{ $labels.node }} of {{ $labels.cluster }} expires in {{ $value | humanizeDuration }}"
          description: "After it expires, other nodes or HTTPS clients refuse this host."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/certificates.md'
      - alert: KonsulAuthorityExpiring
        expr: |
          min by (cluster, cluster_id, cert) (
            konsul_tls_cert_not_after_timestamp_seconds{cert="authority"} - time()
              < konsul_tls_cert_warning_period_seconds
          )
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The certificate authority of {{ $labels.cluster }} expires in {{ $value | humanizeDuration }}"
          description: "No certificate is valid for longer than its CA. Rotate the CA: konsulctl ca rotate."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/certificates.md'
      - alert: KonsulRenewalFailing
        expr: increase(konsul_tls_renewals_total{result="failed"}[1h]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} could not renew its certificate"
          description: "The node retries. If no attempt succeeds, the certificate expires."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/certificates.md'
      - alert: KonsulReloadRefused
        expr: sum by (cluster, cluster_id, node, of) (increase(konsul_reloads_total{result="refused"}[15m])) > 0
        for: 0m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} refused new {{ $labels.of }}"
          description: "The new files are invalid, so the old ones stay in use. The log and /health/ready show the error."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/local-fault.md'
      - alert: KonsulDuplicateProcess
        expr: sum by (cluster, cluster_id) (increase(konsul_duplicate_processes_total[1h])) > 0
        for: 0m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.cluster }}: two processes have the identity of one node"
          description: "A member's disk was copied, and both copies are running. The second was rejected. The audit log has both addresses."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/node-down.md'
      - alert: KonsulJoinsRefused
        expr: sum by (cluster, cluster_id) (increase(konsul_join_attempts_total{result!="granted"}[15m])) > 5
        for: 0m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }} refused {{ $value | humanize }} join attempts in 15 minutes"
          description: "A host is using an outdated token, or an attacker is guessing tokens."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/replace-node.md'

  - name: konsul-backup
    rules:
      - alert: KonsulBackupStale
        # A restarted node has lost the times that were reported to it.
        expr: |
          time() - max by (cluster, cluster_id) (max_over_time(konsul_backup_last_success_timestamp_seconds[14d])) > 2 * 86400
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The last backup of {{ $labels.cluster }} is {{ $value | humanizeDuration }} old"
          description: "No backup has succeeded for two days. After a disaster, everything written since then would be lost."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/backup-restore.md'
      - alert: KonsulBackupNever
        # Only clusters that existed two days ago.
        expr: |
          count by (cluster, cluster_id) (konsul_raft_is_leader unless konsul_raft_voters == 0)
            and count by (cluster, cluster_id) (konsul_raft_is_leader offset 2d)
            unless max by (cluster, cluster_id) (max_over_time(konsul_backup_last_success_timestamp_seconds[14d]))
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }} has no backup"
          description: "The cluster is older than two days, and no backup was ever reported. After a disaster everything would be lost."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/backup-restore.md'
      - alert: KonsulBackupUnverified
        expr: |
          time() - (
            max by (cluster, cluster_id) (max_over_time(konsul_backup_last_verified_timestamp_seconds[14d]))
              or 0 * max by (cluster, cluster_id) (max_over_time(konsul_backup_last_success_timestamp_seconds[14d]))
          ) > 7 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "No backup of {{ $labels.cluster }} has been tested for a week"
          description: "Backups exist, but none has passed a restore test in that time. They may be unusable."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/backup-restore.md'
      - alert: KonsulBackupFailing
        # The problem outlasts a restart, and stays until the job succeeds. The counter also has the failures without a leader, which
        # matter only if the job has not succeeded on the same day.
        expr: |
          sum by (cluster, cluster_id, kind) (
            increase(konsul_backup_failures_total[1d]) unless on (cluster, cluster_id, kind) (
                time() - konsul_backup_last_success_timestamp_seconds < 86400
                  or time() - label_replace(konsul_backup_last_verified_timestamp_seconds, "kind", "rehearsal", "", "") < 86400
              )
              or label_replace(konsul_problems{reason="backup_failed"}, "kind", "base", "", "")
              or label_replace(konsul_problems{reason="backup_test_failed"}, "kind", "rehearsal", "", "")
          ) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "A backup of {{ $labels.cluster }} failed ({{ $labels.kind }})"
          description: "base: no archive was saved. rehearsal: the saved archive failed its restore test. The unit retries for an hour."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/backup-restore.md'
      - alert: KonsulLogNotKept
        # Only where the log is kept at all.
        expr: |
          time() - max by (cluster, cluster_id) (max_over_time(konsul_backup_log_kept_timestamp_seconds[1d])) > 300
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The log of {{ $labels.cluster }} has not been archived for {{ $value | humanizeDuration }}"
          description: "If all hosts were lost now, everything written since then would be lost with them."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/backup-restore.md'
      - alert: KonsulRecoveryEpochChanged
        expr: changes(konsul_recovery_epoch[1h]) > 0
        for: 0m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }} was recovered without quorum (reported by {{ $labels.node }})"
          description: "An operator forced a recovery from a single node. Writes may be lost, and older nodes are rejected."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/quorum-loss.md'

  - name: konsul-services
    rules:
      - alert: KonsulServicesFailing
        # The leader counts them; the others show 0.
        expr: |
          max by (cluster, cluster_id) (konsul_catalog_failing_services) > 0
            unless on (cluster, cluster_id) cluster:konsul_planned_reboots:alone
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} services of {{ $labels.cluster }} have no healthy instance"
          description: "DNS and health queries for them return nothing. `konsulctl services` lists them."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/services-failing.md'
      - alert: KonsulAgentsSilent
        # Hosts that are gone for good are silent, too, until they are removed. They do not fall silent at the same time.
        expr: |
          max by (cluster, cluster_id) (konsul_agents_silent) > 0.5 * max by (cluster, cluster_id) (konsul_agents)
            and sum by (cluster, cluster_id) (increase(konsul_agents_outages_total[1d])) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} agents of {{ $labels.cluster }} are silent, and many went silent at once"
          description: "This is probably a network failure, not a host failure. After a minute, clients no longer find their services."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/agent-silent.md'
      - alert: KonsulAgentDown
        expr: |
          max by (cluster, cluster_id) (konsul_agents_silent) > 0
            unless on (cluster, cluster_id) cluster:konsul_planned_reboots:alone
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Silent agents in {{ $labels.cluster }}: {{ $value }}"
          description: "Clients cannot find their services. Start each host, or remove it from the cluster."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/agent-silent.md'
      - alert: KonsulChecksLate
        expr: sum by (cluster, cluster_id, node) (increase(konsul_agent_checks_late_total[10m])) > 10
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Health checks on {{ $labels.node }} of {{ $labels.cluster }} are late: {{ $value | humanize }} in 10 minutes"
          description: "Too many slow checks run at the same time. The host is slow to detect failing services."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/services-failing.md'
      - alert: KonsulDefinitionErrors
        expr: max by (cluster, cluster_id, node) (konsul_agent_definition_errors) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} errors in the service definitions on {{ $labels.node }} of {{ $labels.cluster }}"
          description: "Invalid definitions are not applied. The node's log shows the file and line."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/services-failing.md'
      - alert: KonsulSessionsEnding
        expr: sum by (cluster, cluster_id) (increase(konsul_sessions_ended_total{reason!="client"}[10m])) > 20
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanize }} sessions of {{ $labels.cluster }} ended unexpectedly in 10 minutes"
          description: "Clients are losing their locks, because they crash, hang, cannot reach the cluster, or fail their checks."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/sessions-ending.md'
      - alert: KonsulClientsRefused
        expr: |
          sum by (cluster, cluster_id) (
            increase(konsul_http_refused_total{reason=~"no_right|unknown_token"}[10m])
          ) > 100
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanize }} requests to {{ $labels.cluster }} were denied in 10 minutes"
          description: "A client has the wrong token or too few permissions, or is probing what a token allows."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/access-denied.md'
      - alert: KonsulTokensRefused
        expr: |
          sum by (cluster, cluster_id) (
            increase(konsul_issuer_requests_total{result=~"invalid_client|too_many"}[10m])
          ) > 20
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanize }} requests to {{ $labels.cluster }} for signed tokens had a wrong secret in 10 minutes"
          description: "An application has an outdated secret, or an attacker is guessing secrets. The audit log has the client and address."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/access-denied.md'
      - alert: KonsulTokensUnavailable
        expr: |
          sum by (cluster, cluster_id, node) (
            increase(konsul_issuer_requests_total{result=~"unavailable|busy"}[5m])
          ) > 10
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} could not sign {{ $value | humanize }} tokens in 5 minutes"
          description: "There is no leader, the node lacks a sealing key, or applications request more tokens than it can sign."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/access-denied.md'
      - alert: KonsulSigningKeysOld
        expr: max by (cluster, cluster_id) (konsul_issuer_rotation_overdue_seconds) > 86400
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The signing keys of {{ $labels.cluster }} should have been rotated {{ $value | humanizeDuration }} ago"
          description: "The leader waits while the voters' clocks differ by more than a minute."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/access-denied.md'
      - alert: KonsulDnsFailing
        expr: |
          sum by (cluster, cluster_id, node) (rate(konsul_dns_queries_total{result="failed"}[5m]))
            / sum by (cluster, cluster_id, node) (rate(konsul_dns_queries_total[5m])) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} answers {{ $value | humanizePercentage }} of the DNS queries with an error"
          description: "The node cannot serve its state. Applications on this host cannot resolve services by name."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/request-errors.md'

      - alert: KonsulDnsRecursorFailing
        expr: |
          max by (cluster, cluster_id, node) (konsul_dns_recursors_down) > 0
            or sum by (cluster, cluster_id, node) (rate(konsul_dns_queries_total{result="recursor_failed"}[5m]))
              / sum by (cluster, cluster_id, node) (rate(konsul_dns_queries_total{result=~"recursed|recursor_failed"}[5m])) > 0.25
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A DNS recursor of {{ $labels.node }} in {{ $labels.cluster }} fails"
          description: "A recursor is not responding, or over a quarter of forwarded queries fail. The node's log lists the recursors."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/request-errors.md'

  - name: konsul-links
    rules:
      - alert: KonsulLinkDown
        # Each server has its own connection, so the clients of a single one may be affected.
        expr: count by (cluster, cluster_id, to) (konsul_link_up == 0)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The link from {{ $labels.cluster }} to {{ $labels.to }} is down on {{ $value }} of its servers"
          description: "Their requests to that datacenter fail, or get cached responses. `sudo konsulctl cluster links` shows the cause."
          runbook_url: '{{ or $externalLabels.runbook_host "http://localhost:8500" }}/ui/runbooks/link-down.md'
