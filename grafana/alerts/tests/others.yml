# Cases in which the alerts about disks, requests and identity fire, and cases in which they do not.
rule_files: [../konsul.rules.yml]
evaluation_interval: 1m
tests:
  - name: a disk that is full on one node
    interval: 1m
    input_series:
      - { series: 'konsul_store_read_only{cluster="c", node="n1"}', values: "0x20" }
      - { series: 'konsul_store_read_only{cluster="c", node="n2"}', values: "0x10 1x10" }
    alert_rule_test:
      - { eval_time: 10m, alertname: KonsulReadOnly, exp_alerts: [] }
      - eval_time: 12m
        alertname: KonsulReadOnly
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, node: n2 }
            exp_annotations:
              summary: "n2 of c refuses new data: its disk or its state is full"
              description: "If this node is the leader, the whole cluster refuses writes that add data. Reads and deletes work. Free space, or transfer leadership."
              runbook_url: http://localhost:8500/ui/runbooks/disk-full.md

  - name: a disk that fills up, and one that stays
    interval: 1m
    input_series:
      - { series: 'konsul_store_free_bytes{cluster="c", node="n1"}', values: "100000x90" }
      - { series: 'konsul_store_free_bytes{cluster="c", node="n2"}', values: "100000x20 100000-500x60" }
    alert_rule_test:
      - { eval_time: 20m, alertname: KonsulDiskFillPredicted, exp_alerts: [] }
      - eval_time: 80m
        alertname: KonsulDiskFillPredicted
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, node: n2 }
            exp_annotations:
              summary: "The disk of n2 of c will be full within 4 hours"
              description: "Extrapolated from the last hour. Below storage.free_reserve the node refuses new data."
              runbook_url: http://localhost:8500/ui/runbooks/disk-full.md

  - name: a map half full, one nearly full, one full, one that fills up
    interval: 1m
    input_series:
      - { series: 'konsul_store_map_bytes{cluster="c", node="half"}', values: "1000x90" }
      - { series: 'konsul_store_map_used_bytes{cluster="c", node="half"}', values: "500x90" }
      - { series: 'konsul_store_map_bytes{cluster="c", node="near"}', values: "1000x90" }
      - { series: 'konsul_store_map_used_bytes{cluster="c", node="near"}', values: "500x20 850x70" }
      - { series: 'konsul_store_map_bytes{cluster="c", node="full"}', values: "1000x90" }
      - { series: 'konsul_store_map_used_bytes{cluster="c", node="full"}', values: "500x20 970x70" }
      - { series: 'konsul_store_map_bytes{cluster="e", node="rises"}', values: "1000x90" }
      - { series: 'konsul_store_map_used_bytes{cluster="e", node="rises"}', values: "0+5x90" }
    alert_rule_test:
      - { eval_time: 20m, alertname: KonsulMapNearlyFull, exp_alerts: [] }
      - { eval_time: 20m, alertname: KonsulMapFull, exp_alerts: [] }
      - { eval_time: 5m, alertname: KonsulMapFillPredicted, exp_alerts: [] }
      - eval_time: 85m
        alertname: KonsulMapFull
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, node: full }
            exp_annotations:
              summary: "The state on full of c has reached 97% of storage.map_size"
              description: "The cluster refuses new data now or very soon. Delete keys, or raise storage.map_size on every node and restart them one at a time."
              runbook_url: http://localhost:8500/ui/runbooks/disk-full.md
      - eval_time: 85m
        alertname: KonsulMapNearlyFull
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, node: full }
            exp_annotations:
              summary: "The state on full of c has reached 97% of storage.map_size"
              description: "Shortly before 100 % the cluster refuses new data. Delete keys, or raise storage.map_size on every node and restart them one at a time."
              runbook_url: http://localhost:8500/ui/runbooks/disk-full.md
          - exp_labels: { severity: warning, cluster: c, node: near }
            exp_annotations:
              summary: "The state on near of c has reached 85% of storage.map_size"
              description: "Shortly before 100 % the cluster refuses new data. Delete keys, or raise storage.map_size on every node and restart them one at a time."
              runbook_url: http://localhost:8500/ui/runbooks/disk-full.md
      - eval_time: 85m
        alertname: KonsulMapFillPredicted
        exp_alerts:
          - exp_labels: { severity: warning, cluster: e, node: rises }
            exp_annotations:
              summary: "The state on rises of e will reach storage.map_size within 4 hours"
              description: "Extrapolated from the last hour."
              runbook_url: http://localhost:8500/ui/runbooks/disk-full.md

  - name: flushes of a millisecond, of 0.2 s and of three seconds
    interval: 1m
    input_series:
      - { series: 'konsul_raft_log_fsync_seconds_bucket{cluster="c", node="fast", le="0.0016"}', values: "0+600x30" }
      - { series: 'konsul_raft_log_fsync_seconds_bucket{cluster="c", node="fast", le="+Inf"}', values: "0+600x30" }
      - { series: 'konsul_raft_log_fsync_seconds_bucket{cluster="c", node="slow", le="0.1024"}', values: "0+0x30" }
      - { series: 'konsul_raft_log_fsync_seconds_bucket{cluster="c", node="slow", le="0.2048"}', values: "0+600x30" }
      - { series: 'konsul_raft_log_fsync_seconds_bucket{cluster="c", node="slow", le="+Inf"}', values: "0+600x30" }
      - { series: 'konsul_raft_log_fsync_seconds_bucket{cluster="c", node="worst", le="1.6384"}', values: "0+0x30" }
      - { series: 'konsul_raft_log_fsync_seconds_bucket{cluster="c", node="worst", le="3.2768"}', values: "0+600x30" }
      - { series: 'konsul_raft_log_fsync_seconds_bucket{cluster="c", node="worst", le="+Inf"}', values: "0+600x30" }
    alert_rule_test:
      - { eval_time: 5m, alertname: KonsulFsyncSlow, exp_alerts: [] }
      - { eval_time: 3m, alertname: KonsulFsyncVerySlow, exp_alerts: [] }
      - eval_time: 20m
        alertname: KonsulFsyncSlow
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, node: slow }
            exp_annotations:
              summary: "A log flush on slow of c takes 203.8ms"
              description: "The p99 flush latency is above 0.1 s, which slows down writes."
              runbook_url: http://localhost:8500/ui/runbooks/replication-lag.md
          - exp_labels: { severity: warning, cluster: c, node: worst }
            exp_annotations:
              summary: "A log flush on worst of c takes 3.26s"
              description: "The p99 flush latency is above 0.1 s, which slows down writes."
              runbook_url: http://localhost:8500/ui/runbooks/replication-lag.md
      - eval_time: 20m
        alertname: KonsulFsyncVerySlow
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, node: worst }
            exp_annotations:
              summary: "A log flush on worst of c takes 3.26s"
              description: "The p99 flush latency is above 1 s: the disk is failing or overloaded."
              runbook_url: http://localhost:8500/ui/runbooks/replication-lag.md

  - name: writes of four milliseconds and of half a second
    interval: 1m
    input_series:
      - { series: 'konsul_raft_apply_latency_ms_bucket{cluster="c", node="n1", le="4"}', values: "0+600x30" }
      - { series: 'konsul_raft_apply_latency_ms_bucket{cluster="c", node="n1", le="+Inf"}', values: "0+600x30" }
      - { series: 'konsul_raft_apply_latency_ms_bucket{cluster="c", node="n2", le="256"}', values: "0+0x30" }
      - { series: 'konsul_raft_apply_latency_ms_bucket{cluster="c", node="n2", le="512"}', values: "0+600x30" }
      - { series: 'konsul_raft_apply_latency_ms_bucket{cluster="c", node="n2", le="+Inf"}', values: "0+600x30" }
    alert_rule_test:
      - { eval_time: 5m, alertname: KonsulApplySlow, exp_alerts: [] }
      - eval_time: 20m
        alertname: KonsulApplySlow
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, node: n2 }
            exp_annotations:
              summary: "A write through n2 of c takes 509.4 ms"
              description: "The p99 write latency is above 150 ms."
              runbook_url: http://localhost:8500/ui/runbooks/replication-lag.md

  - name: a snapshot that is damaged
    interval: 1m
    input_series:
      - { series: 'konsul_raft_snapshot_damaged_total{cluster="c", node="n1"}', values: "0x30" }
      - { series: 'konsul_raft_snapshot_damaged_total{cluster="c", node="n2"}', values: "0x10 1x20" }
    alert_rule_test:
      - { eval_time: 10m, alertname: KonsulSnapshotDamaged, exp_alerts: [] }
      - eval_time: 15m
        alertname: KonsulSnapshotDamaged
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, node: n2 }
            exp_annotations:
              summary: "n2 of c found a damaged snapshot"
              description: "A checksum was wrong. The node set the snapshot aside and continues. Check its disk."
              runbook_url: http://localhost:8500/ui/runbooks/corrupted-storage.md

  - name: the states differ once, and a node is fenced for half an hour
    interval: 1m
    input_series:
      - { series: 'konsul_raft_state_digest_mismatch_total{cluster="c", node="n1"}', values: "0x10 1x60" }
      - { series: 'konsul_raft_fenced{cluster="c", node="n1"}', values: "0x70" }
      - { series: 'konsul_raft_fenced{cluster="c", node="n3"}', values: "0x10 1x30 0x30" }
    alert_rule_test:
      - { eval_time: 10m, alertname: KonsulStateDigestMismatch, exp_alerts: [] }
      - { eval_time: 11m, alertname: KonsulNodeFenced, exp_alerts: [] }
      - eval_time: 15m
        alertname: KonsulStateDigestMismatch
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, node: n1 }
            exp_annotations:
              summary: "c: the nodes' data differs (detected by n1)"
              description: "The same log produced different states, so data is damaged on a node. A node that differs from the majority is fenced; without a majority none is."
              runbook_url: http://localhost:8500/ui/runbooks/corrupted-storage.md
      - eval_time: 15m
        alertname: KonsulNodeFenced
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, node: n3 }
            exp_annotations:
              summary: "n3 of c is fenced and refuses clients"
              description: "This node's state differs from the majority's. It stays fenced until its state is rebuilt and compared."
              runbook_url: http://localhost:8500/ui/runbooks/corrupted-storage.md
      - { eval_time: 60m, alertname: KonsulStateDigestMismatch, exp_alerts: [] }
      - { eval_time: 60m, alertname: KonsulNodeFenced, exp_alerts: [] }

  - name: comparisons cease after two hours, and leaders change; one cluster is compared when asked only
    interval: 1m
    input_series:
      - { series: 'konsul_raft_states_compared_total{cluster="c", node="n1"}', values: "0x9 1x9 2x9 3x9 4x9 5x250" }
      - { series: 'konsul_raft_states_compared_total{cluster="c", node="n2"}', values: "0x59 1x9 2x9 3x9 4x9 5x9 6x190" }
      - { series: 'konsul_raft_compare_interval_seconds{cluster="c", node="n1"}', values: "600x300" }
      - { series: 'konsul_raft_compare_interval_seconds{cluster="c", node="n2"}', values: "600x300" }
      - { series: 'konsul_raft_states_compared_total{cluster="asked", node="n1"}', values: "0x300" }
      - { series: 'konsul_raft_compare_interval_seconds{cluster="asked", node="n1"}', values: "0x300" }
    alert_rule_test:
      - { eval_time: 60m, alertname: KonsulStatesNotCompared, exp_alerts: [] }
      - { eval_time: 170m, alertname: KonsulStatesNotCompared, exp_alerts: [] }
      - eval_time: 220m
        alertname: KonsulStatesNotCompared
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "c: the nodes' data is not being compared"
              description: "No comparison in the last hour found a majority with the same state. Damaged data would go unnoticed."
              runbook_url: http://localhost:8500/ui/runbooks/corrupted-storage.md

  - name: one in a thousand requests fails, then one in fifty, then one in ten
    interval: 1m
    input_series:
      - { series: 'konsul_http_requests_total{cluster="c", node="n1", code="200"}', values: "0+60000x90" }
      - { series: 'konsul_http_requests_total{cluster="c", node="n1", code="404"}', values: "0+60000x90" }
      - { series: 'konsul_http_requests_total{cluster="c", node="n1", code="503"}', values: "0+60x20 1200+2500x30 76200+12000x38" }
    alert_rule_test:
      - { eval_time: 20m, alertname: KonsulRequestErrors, exp_alerts: [] }
      - { eval_time: 45m, alertname: KonsulRequestsFail, exp_alerts: [] }
      - eval_time: 45m
        alertname: KonsulRequestErrors
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "2.041% of the requests to c fail"
              description: "The 5xx rate has been above 1 % for 10 minutes."
              runbook_url: http://localhost:8500/ui/runbooks/request-errors.md
      - eval_time: 80m
        alertname: KonsulRequestsFail
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c }
            exp_annotations:
              summary: "9.091% of the requests to c fail"
              description: "The 5xx rate has been above 5 % for 5 minutes."
              runbook_url: http://localhost:8500/ui/runbooks/request-errors.md

  - name: certificates that are renewed in time, late, and not at all
    interval: 1m
    input_series:
      - { series: 'konsul_tls_cert_not_after_timestamp_seconds{cluster="c", node="fine", cert="node"}', values: "90000x30" }
      - { series: 'konsul_tls_cert_warning_period_seconds{cluster="c", node="fine", cert="node"}', values: "72000x30" }
      - { series: 'konsul_tls_cert_not_after_timestamp_seconds{cluster="c", node="late", cert="node"}', values: "80000x10 60000x20" }
      - { series: 'konsul_tls_cert_warning_period_seconds{cluster="c", node="late", cert="node"}', values: "72000x30" }
      - { series: 'konsul_tls_cert_not_after_timestamp_seconds{cluster="c", node="last", cert="node"}', values: "80000x10 20000x20" }
      - { series: 'konsul_tls_cert_warning_period_seconds{cluster="c", node="last", cert="node"}', values: "72000x30" }
    alert_rule_test:
      - { eval_time: 10m, alertname: KonsulCertExpiring, exp_alerts: [] }
      - { eval_time: 10m, alertname: KonsulCertExpiresSoon, exp_alerts: [] }
      - eval_time: 25m
        alertname: KonsulCertExpiring
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, node: late, cert: node }
            exp_annotations:
              summary: "The certificate of late of c expires in 16h 15m 0s"
              description: "It should have been renewed already. After it expires, other nodes or HTTPS clients refuse this host."
              runbook_url: http://localhost:8500/ui/runbooks/certificates.md
          - exp_labels: { severity: warning, cluster: c, node: last, cert: node }
            exp_annotations:
              summary: "The certificate of last of c expires in 5h 8m 20s"
              description: "It should have been renewed already. After it expires, other nodes or HTTPS clients refuse this host."
              runbook_url: http://localhost:8500/ui/runbooks/certificates.md
      - eval_time: 25m
        alertname: KonsulCertExpiresSoon
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c, node: last, cert: node }
            exp_annotations:
              summary: "The certificate of last of c expires in 5h 8m 20s"
              description: "After it expires, other nodes or HTTPS clients refuse this host."
              runbook_url: http://localhost:8500/ui/runbooks/certificates.md

  - name: certificates for one day that are renewed with a tenth left, and one for HTTPS that is not
    interval: 1m
    input_series:
      - { series: 'konsul_tls_cert_not_after_timestamp_seconds{cluster="c", node="fine", cert="node"}', values: "10140x25 96540x50" }
      - { series: 'konsul_tls_cert_warning_period_seconds{cluster="c", node="fine", cert="node"}', values: "7200x75" }
      - { series: 'konsul_tls_cert_not_after_timestamp_seconds{cluster="c", node="fine", cert="authority"}', values: "604800x75" }
      - { series: 'konsul_tls_cert_warning_period_seconds{cluster="c", node="fine", cert="authority"}', values: "50400x75" }
      - { series: 'konsul_tls_cert_not_after_timestamp_seconds{cluster="c", node="late", cert="https"}', values: "6900x75" }
      - { series: 'konsul_tls_cert_warning_period_seconds{cluster="c", node="late", cert="https"}', values: "7200x75" }
    alert_rule_test:
      - { eval_time: 25m, alertname: KonsulCertExpiresSoon, exp_alerts: [] }
      - { eval_time: 70m, alertname: KonsulAuthorityExpiring, exp_alerts: [] }
      - eval_time: 25m
        alertname: KonsulCertExpiring
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, node: late, cert: https }
            exp_annotations:
              summary: "The certificate of late of c expires in 1h 30m 0s"
              description: "It should have been renewed already. After it expires, other nodes or HTTPS clients refuse this host."
              runbook_url: http://localhost:8500/ui/runbooks/certificates.md

  - name: an authority with years ahead, and one with days
    interval: 1m
    input_series:
      - { series: 'konsul_tls_cert_not_after_timestamp_seconds{cluster="new", node="n1", cert="authority"}', values: "90000000x90" }
      - { series: 'konsul_tls_cert_warning_period_seconds{cluster="new", node="n1", cert="authority"}', values: "2592000x90" }
      - { series: 'konsul_tls_cert_not_after_timestamp_seconds{cluster="c", node="n1", cert="authority"}', values: "865800x90" }
      - { series: 'konsul_tls_cert_warning_period_seconds{cluster="c", node="n1", cert="authority"}', values: "2592000x90" }
    alert_rule_test:
      - { eval_time: 30m, alertname: KonsulAuthorityExpiring, exp_alerts: [] }
      - eval_time: 90m
        alertname: KonsulAuthorityExpiring
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, cert: authority }
            exp_annotations:
              summary: "The certificate authority of c expires in 9d 23h 0m 0s"
              description: "No certificate is valid for longer than its CA. Rotate the CA: konsulctl ca rotate."
              runbook_url: http://localhost:8500/ui/runbooks/certificates.md

  - name: renewals that succeed, and one that fails
    interval: 1m
    input_series:
      - { series: 'konsul_tls_renewals_total{cluster="c", node="n1", result="ok"}', values: "0x10 1x30" }
      - { series: 'konsul_tls_renewals_total{cluster="c", node="n1", result="failed"}', values: "0x41" }
      - { series: 'konsul_tls_renewals_total{cluster="c", node="n2", result="failed"}', values: "0x10 1x30" }
    alert_rule_test:
      - { eval_time: 15m, alertname: KonsulRenewalFailing, exp_alerts: [] }
      - eval_time: 30m
        alertname: KonsulRenewalFailing
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, node: n2, result: failed }
            exp_annotations:
              summary: "n2 of c could not renew its certificate"
              description: "The node retries. If no attempt succeeds, the certificate expires."
              runbook_url: http://localhost:8500/ui/runbooks/certificates.md

  - name: certificates that are read again, and broken ones
    interval: 1m
    input_series:
      - { series: 'konsul_reloads_total{cluster="c", node="n1", of="certificates", result="ok"}', values: "0+1x30" }
      - { series: 'konsul_reloads_total{cluster="c", node="n1", of="certificates", result="refused"}', values: "0x10 1x20" }
      - { series: 'konsul_reloads_total{cluster="c", node="n1", of="configuration", result="refused"}', values: "0x31" }
    alert_rule_test:
      - { eval_time: 10m, alertname: KonsulReloadRefused, exp_alerts: [] }
      - eval_time: 15m
        alertname: KonsulReloadRefused
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, node: n1, of: certificates }
            exp_annotations:
              summary: "n1 of c refused new certificates"
              description: "The new files are invalid, so the old ones stay in use. The log and /health/ready show the error."
              runbook_url: http://localhost:8500/ui/runbooks/local-fault.md

  - name: one process for each node, and a copy of one
    interval: 1m
    input_series:
      - { series: 'konsul_duplicate_processes_total{cluster="c", node="n1"}', values: "0x20 1x20" }
    alert_rule_test:
      - { eval_time: 20m, alertname: KonsulDuplicateProcess, exp_alerts: [] }
      - eval_time: 30m
        alertname: KonsulDuplicateProcess
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c }
            exp_annotations:
              summary: "c: two processes have the identity of one node"
              description: "A member's disk was copied, and both copies are running. The second was rejected. The audit log has both addresses."
              runbook_url: http://localhost:8500/ui/runbooks/node-down.md

  - name: nodes that join, and an attacker who guesses tokens
    interval: 1m
    input_series:
      - { series: 'konsul_join_attempts_total{cluster="c", node="n1", result="granted"}', values: "0+1x40" }
      - { series: 'konsul_join_attempts_total{cluster="c", node="n1", result="unknown"}', values: "0x20 0+1x20" }
    alert_rule_test:
      - { eval_time: 20m, alertname: KonsulJoinsRefused, exp_alerts: [] }
      - eval_time: 40m
        alertname: KonsulJoinsRefused
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "c refused 15 join attempts in 15 minutes"
              description: "A host is using an outdated token, or an attacker is guessing tokens."
              runbook_url: http://localhost:8500/ui/runbooks/replace-node.md

  - name: an upgrade that is finished, and one that is not
    interval: 4m
    input_series:
      - { series: 'konsul_build_info{cluster="done", node="n1", version="1"}', values: "1x15 stale" }
      - { series: 'konsul_build_info{cluster="done", node="n1", version="2"}', values: "_x16 1x150" }
      - { series: 'konsul_build_info{cluster="c", node="n1", version="1"}', values: "1x150" }
      - { series: 'konsul_build_info{cluster="c", node="n2", version="2"}', values: "1x150" }
    alert_rule_test:
      - { eval_time: 5h, alertname: KonsulVersionSkewLong, exp_alerts: [] }
      - eval_time: 8h
        alertname: KonsulVersionSkewLong
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "c has run 2 versions side by side for 6 hours"
              description: "An upgrade was not finished, or one node was forgotten."
              runbook_url: http://localhost:8500/ui/runbooks/rolling-upgrade.md

  - name: a restart that came some minutes after the upgrade, and one that did not come
    interval: 5m
    input_series:
      - { series: 'konsul_program_replaced{cluster="c", node="n1"}', values: "0x2 1x4 0x20" }
      - { series: 'konsul_program_replaced{cluster="c", node="n2"}', values: "0x2 1x24" }
    alert_rule_test:
      - { eval_time: 1h, alertname: KonsulRestartMissing, exp_alerts: [] }
      - eval_time: 2h
        alertname: KonsulRestartMissing
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, node: n2 }
            exp_annotations:
              summary: "n2 of c still runs the old binary an hour after an upgrade"
              description: "The package restarts the service only when the cluster can do without this node, and tries again every 5 minutes."
              runbook_url: http://localhost:8500/ui/runbooks/rolling-upgrade.md
