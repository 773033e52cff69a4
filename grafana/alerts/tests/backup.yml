# Cases in which the alerts about backups fire, and cases in which they do not. The first backups are made at time 0.
rule_files: [../konsul.rules.yml]
evaluation_interval: 10m
tests:
  - name: a backup each day, and one that is never made again; the node restarts and forgets
    interval: 4h
    input_series:
      - { series: 'konsul_backup_last_success_timestamp_seconds{cluster="daily", node="n1", kind="base"}', values: "0+14400x30" }
      - { series: 'konsul_backup_last_success_timestamp_seconds{cluster="c", node="n1", kind="base"}', values: "3600x6 stale" }
    alert_rule_test:
      - { eval_time: 40h, alertname: KonsulBackupStale, exp_alerts: [] }
      - eval_time: 61h
        alertname: KonsulBackupStale
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "The last backup of c is 2d 12h 0m 0s old"
              description: "No backup has succeeded for two days. After a disaster, everything written since then would be lost."
              runbook_url: http://localhost:8500/ui/runbooks/backup-restore.md

  - name: backups that are verified, and some that never were
    interval: 4h
    input_series:
      - { series: 'konsul_backup_last_success_timestamp_seconds{cluster="proven", node="n1", kind="base"}', values: "0+14400x60" }
      - { series: 'konsul_backup_last_verified_timestamp_seconds{cluster="proven", node="n1", kind="base"}', values: "0+14400x60" }
      - { series: 'konsul_backup_last_success_timestamp_seconds{cluster="c", node="n1", kind="base"}', values: "0+14400x60" }
    alert_rule_test:
      - { eval_time: 6d, alertname: KonsulBackupUnverified, exp_alerts: [] }
      - eval_time: 8d
        alertname: KonsulBackupUnverified
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "No backup of c has been tested for a week"
              description: "Backups exist, but none has passed a restore test in that time. They may be unusable."
              runbook_url: http://localhost:8500/ui/runbooks/backup-restore.md

  - name: backups that come about, and one that failed
    interval: 10m
    input_series:
      - { series: 'konsul_backup_failures_total{cluster="calm", node="n1", kind="base"}', values: "2x40" }
      - { series: 'konsul_backup_failures_total{cluster="c", node="n1", kind="base"}', values: "0x10 1x30" }
      - { series: 'konsul_backup_failures_total{cluster="repaired", node="n1", kind="base"}', values: "0x10 1x30" }
      - { series: 'konsul_backup_last_success_timestamp_seconds{cluster="repaired", node="n1", kind="base"}', values: "_x12 7000x28" }
      - { series: 'konsul_backup_failures_total{cluster="c", node="n1", kind="rehearsal"}', values: "0x40" }
    alert_rule_test:
      - { eval_time: 100m, alertname: KonsulBackupFailing, exp_alerts: [] }
      - eval_time: 3h
        alertname: KonsulBackupFailing
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, kind: base }
            exp_annotations:
              summary: "A backup of c failed (base)"
              description: "base: no archive was saved. rehearsal: the saved archive failed its restore test. The unit retries for an hour."
              runbook_url: http://localhost:8500/ui/runbooks/backup-restore.md

  - name: a cluster that goes on as it was, and one that was recovered by force
    interval: 1m
    input_series:
      - { series: 'konsul_recovery_epoch{cluster="calm", node="n1"}', values: "1x40" }
      - { series: 'konsul_recovery_epoch{cluster="c", node="n1"}', values: "0x20 1x20" }
    alert_rule_test:
      - { eval_time: 20m, alertname: KonsulRecoveryEpochChanged, exp_alerts: [] }
      - eval_time: 30m
        alertname: KonsulRecoveryEpochChanged
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, node: n1 }
            exp_annotations:
              summary: "c was recovered without quorum (reported by n1)"
              description: "An operator forced a recovery from a single node. Writes may be lost, and older nodes are rejected."
              runbook_url: http://localhost:8500/ui/runbooks/quorum-loss.md

  - name: a cluster that never had a backup, one that had, and one of yesterday
    interval: 5m
    input_series:
      - { series: 'konsul_raft_is_leader{cluster="c", cluster_id="a", node="n1", instance="i1"}', values: "1x1200" }
      - { series: 'konsul_build_info{cluster="c", cluster_id="a", node="n1", instance="i1"}', values: "1x1200" }
      - { series: 'konsul_raft_is_leader{cluster="c", cluster_id="b", node="n1", instance="i2"}', values: "1x1200" }
      - { series: 'konsul_build_info{cluster="c", cluster_id="b", node="n1", instance="i2"}', values: "1x1200" }
      - { series: 'konsul_backup_last_success_timestamp_seconds{cluster="c", cluster_id="b", node="n1", instance="i2", kind="base"}', values: "3600x1200" }
      - { series: 'konsul_raft_is_leader{cluster="c", cluster_id="new", node="n1", instance="i3"}', values: "_x480 1x720" }
      - { series: 'konsul_build_info{cluster="c", cluster_id="new", node="n1", instance="i3"}', values: "_x480 1x720" }
    alert_rule_test:
      - { eval_time: 47h, alertname: KonsulBackupNever, exp_alerts: [] }
      - eval_time: 60h
        alertname: KonsulBackupNever
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, cluster_id: a }
            exp_annotations:
              summary: "c has no backup"
              description: "The cluster is older than two days, and no backup was ever reported. After a disaster everything would be lost."
              runbook_url: http://localhost:8500/ui/runbooks/backup-restore.md

  - name: a log that is kept, and one that stopped being kept
    interval: 1m
    input_series:
      - { series: 'konsul_backup_log_kept_timestamp_seconds{cluster="kept", node="n1", kind="log"}', values: "0+60x50" }
      - { series: 'konsul_backup_log_kept_timestamp_seconds{cluster="c", node="n1", kind="log"}', values: "0+60x5 300x45" }
    alert_rule_test:
      - { eval_time: 10m, alertname: KonsulLogNotKept, exp_alerts: [] }
      - eval_time: 40m
        alertname: KonsulLogNotKept
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations:
              summary: "The log of c has not been archived for 35m 0s"
              description: "If all hosts were lost now, everything written since then would be lost with them."
              runbook_url: http://localhost:8500/ui/runbooks/backup-restore.md
