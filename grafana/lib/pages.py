"""What is on the dashboards. Every selector names the cluster, and the node where one can be chosen.

Several clusters may have the same name, so selectors also name the id.
"""

from panels import GREY, Json, graph, query, row, stat, table, values

C = 'cluster="$cluster", cluster_id="$cluster_id"'
N = f'{C}, node=~"$node"'
LEADER = f"konsul_raft_is_leader{{{C}}} == 1"
# -1 for each server that is still a target of Prometheus, and does not respond.
DOWN = f"-1 * group by (node) (instance:konsul_member:last{{{N}}} and on (job, instance) up == 0)"
DOWN_NOTE = "A removed server shows as down until you remove its Prometheus target."
FIRING = f'{C}, alertname=~"Konsul.*", alertstate="firing"'
ROLES = values(
    {
        "-1": ("down", "red"),
        "0": ("follower", "green"),
        "1": ("leader", "dark-green"),
        "2": ("candidate", "red"),
        "3": ("learner", "green"),
        "4": ("recovering", "orange"),
    }
)
YES = values({"0": ("no", "red"), "1": ("yes", "green")})
WRITES = values({"-1": ("down", "red"), "0": ("yes", "green"), "1": ("no: full", "red")})


def quantile(q: float, metric: str, more: str = "", by: str = "node", select: str = N) -> str:
    """A quantile of a histogram, for each `by`."""
    rates = f"sum by (cluster, {by}, le) (rate({metric}_bucket{{{select}{more}}}[$__rate_interval]))"
    return f"histogram_quantile({q}, {rates})"


def rate(metric: str, by: str = "node") -> str:
    """Events in a second, for each `by`."""
    return f"sum by (cluster, {by}) (rate({metric}{{{N}}}[$__rate_interval]))"


def of_leader(expr: str) -> str:
    """The value on the leader, and none without a leader. Other nodes report 0, which would look like good news."""
    return f"max by (cluster) (({expr}) and on (node) {LEADER})"


def names(expr: str, label: str, evidence: str) -> str:
    """The series of `expr`. Without any: 0 with the name "none" if `evidence` has a series, and otherwise -1 with the name "unknown"."""
    return (
        f'{expr} or on () label_replace(0 * group({evidence}), "{label}", "none", "", "")'
        f' or on () label_replace(vector(-1), "{label}", "unknown", "", "")'
    )


OVERVIEW = {
    "slug": "konsul-raft-overview",
    "title": "Konsul / Raft overview",
    "description": "Availability, current problems, and client traffic. Start at the top left.",
    "panels": [
        stat(
            "Available",
            "yes: the leader has quorum and disk space, and is making progress."
            " unknown: the servers have a leader, but Prometheus cannot reach it.",
            of_leader(f"2 * (konsul_store_read_only{{{C}}} == 1) or 3 * sgn(konsul_raft_progress_wait_seconds{{{C}}} > 10) or {LEADER}")
            + f" or on () NaN * group(konsul_raft_has_quorum{{{C}}} == 1) or on () vector(0)",
            mappings=values({"0": ("no leader", "red"), "1": ("yes", "green"), "2": ("read-only", "red"), "3": ("stalled", "red")}),
            height=5,
            runbook="no-leader",
        ),
        stat(
            "Failure tolerance",
            "Voters that can fail before writes stop. With 0, the next failure is an outage.",
            of_leader(
                f"konsul_autopilot_failure_tolerance{{{C}}}"
                f" - (konsul_raft_voters{{{C}}} + konsul_autopilot_intended_tolerance{{{C}}} == bool 1)"
            ),
            steps=[(None, "red"), (1, "green")],
            mappings=values({"-1": ("0: one voter", "green")}),
            height=5,
            runbook="node-down",
        ),
        stat(
            "Lag",
            "How long the oldest log entry has waited on each server. A server without a leader cannot know that."
            f" unknown: the server is older than 0.5. {DOWN_NOTE}",
            f"-2 * group by (node) (konsul_raft_has_quorum{{{N}}} == 0)"
            f" or max by (node) (konsul_raft_progress_wait_seconds{{{N}}}) or {DOWN}"
            f" or NaN * group by (node) (konsul_raft_has_quorum{{{N}}})",
            "{{node}}",
            unit="s",
            steps=[(None, "green"), (2.5, "orange"), (10, "red")],
            mappings=values({"-1": ("down", "red"), "-2": ("no leader", "red")}),
            text="value_and_name",
            width=6,
            height=5,
            runbook="replication-lag",
        ),
        stat(
            "Last verified backup",
            "Time since the last successful restore test.",
            f"time() - max by (cluster) (max_over_time(konsul_backup_last_verified_timestamp_seconds{{{C}}}[14d]))"
            f" or -1 * group by (cluster) (konsul_build_info{{{C}}})",
            unit="s",
            steps=[(None, "green"), (604800, "red")],
            mappings=values({"-1": ("never", "orange")}),
            height=5,
            runbook="backup-restore",
        ),
        stat(
            "Firing alerts",
            "Critical alerts are red. unknown: this Prometheus has not loaded konsul.rules.yml.",
            names(
                f'2 * group by (alertname) (ALERTS{{{FIRING}, severity="critical"}}) or group by (alertname) (ALERTS{{{FIRING}}})',
                "alertname",
                f"cluster:konsul_members_heard:count{{{C}}}",
            ),
            "{{alertname}}",
            steps=[(None, GREY), (0, "green"), (1, "orange"), (2, "red")],
            text="name",
            width=6,
            height=5,
        ),
        stat(
            "Leaders",
            "Must be 1. With 0, writes fail. With 2 for longer than one scrape, one of them is cut off.",
            f"sum by (cluster) (konsul_raft_is_leader{{{C}}})",
            steps=[(None, "red"), (1, "green"), (2, "red")],
            runbook="no-leader",
        ),
        stat(
            "All servers healthy",
            "As reported by autopilot on the leader.",
            of_leader(f"konsul_autopilot_healthy{{{C}}}"),
            mappings=YES,
            runbook="node-down",
        ),
        stat(
            "Roles",
            f"A node that stays a candidate cannot reach a majority. {DOWN_NOTE}",
            " or ".join(
                f'{number} * group by (node) (konsul_raft_role{{{N}, role="{role}"}} == 1)'
                for number, role in enumerate(["follower", "leader", "candidate", "learner", "recovering"])
            )
            + f" or {DOWN}",
            "{{node}}",
            mappings=ROLES,
            text="value_and_name",
            width=6,
            runbook="no-leader",
        ),
        stat("Nodes reporting", "Nodes that Prometheus can scrape.", f"count by (cluster) (konsul_build_info{{{C}}})", runbook="node-down"),
        stat(
            "Problems",
            "Problems appear here before their alerts fire. The web UI has the details."
            " unknown: Prometheus cannot reach a leader, or the leader is older than 0.5.",
            names(
                f"max by (reason) (konsul_problems{{{C}}} and on (node) {LEADER}) > 0",
                "reason",
                f"konsul_problems{{{C}}} and on (node) {LEADER}",
            ),
            "{{reason}}",
            steps=[(None, GREY), (0, "green"), (1, "orange")],
            text="name",
            width=6,
        ),
        table(
            "Nodes",
            "One row per node.",
            [
                ("Leader", "bool_yes_no", f"sum by (node) (konsul_raft_is_leader{{{N}}})"),
                ("Has quorum", "bool_yes_no", f"sum by (node) (konsul_raft_has_quorum{{{N}}})"),
                ("Term", "none", f"sum by (node) (konsul_raft_term{{{N}}})"),
                ("Voters", "none", f"sum by (node) (konsul_raft_voters{{{N}}})"),
                ("Members", "none", f"sum by (node) (konsul_raft_members{{{N}}})"),
                ("Applied index", "none", f"sum by (node) (konsul_raft_applied_index{{{N}}})"),
                ("Keys", "none", f"sum by (node) (konsul_kv_keys{{{N}}})"),
                ("Read-only", "bool_yes_no", f"sum by (node) (konsul_store_read_only{{{N}}})"),
                ("Started", "dateTimeFromNow", f"sum by (node) (1000 * process_start_time_seconds{{{N}}})"),
            ],
            height=6,
        ),
        graph(
            "Leader over time",
            "The colour changes with the leader. A gap means no leader.",
            query(f"konsul_raft_is_leader{{{C}}}"),
            stack=True,
            runbook="no-leader",
        ),
        graph(
            "Problems over time",
            "By reason, as reported by the leader.",
            query(f"max by (reason) (konsul_problems{{{C}}} and on (node) {LEADER})", "{{reason}}"),
            stack=True,
        ),
        row("Client requests"),
        graph(
            "Writes applied",
            "Applied commands by type.",
            query(rate("konsul_raft_apply_total", by="type"), "{{type}}"),
            unit="ops",
            stack=True,
        ),
        graph(
            "Failed writes",
            "By reason. timeout: the outcome is unknown. no_leader: nothing was written.",
            query(rate("konsul_raft_apply_errors_total", by="reason"), "{{reason}}"),
            unit="ops",
            stack=True,
            runbook="request-errors",
        ),
        graph(
            "Write latency",
            "Time from the proposal of a write until it is applied.",
            [
                query(quantile(0.99, "konsul_raft_apply_latency_ms"), "{{node}} p99"),
                query(quantile(0.5, "konsul_raft_apply_latency_ms"), "{{node}} p50"),
            ],
            unit="ms",
            runbook="replication-lag",
        ),
        graph(
            "Error rate",
            "Share of 5xx responses.",
            query(
                f'sum by (cluster, node) (rate(konsul_http_requests_total{{{N}, code=~"5.."}}[$__rate_interval]))'
                f" / sum by (cluster, node) (rate(konsul_http_requests_total{{{N}}}[$__rate_interval]))"
            ),
            unit="percentunit",
            steps=[(None, "green"), (0.01, "red")],
            runbook="request-errors",
        ),
        graph(
            "Requests",
            "Responses by status code.",
            query(rate("konsul_http_requests_total", by="code"), "{{code}}"),
            unit="reqps",
            stack=True,
        ),
        graph(
            "Reads",
            "By consistency. stale needs no other node, leader needs a lease, strong needs a majority.",
            query(rate("konsul_raft_reads_total", by="consistency"), "{{consistency}}"),
            unit="ops",
            stack=True,
        ),
        graph(
            "Rejected requests",
            "Rejected requests and connections by reason, and requests that wait until a restarted node is ready.",
            [
                query(rate("konsul_http_refused_total", by="reason"), "{{reason}}/s"),
                query(f"sum by (cluster) (konsul_http_held_requests{{{N}}})", "held now"),
            ],
            runbook="request-errors",
        ),
        graph(
            "Response time, p99",
            "Includes the waiting time of blocking queries.",
            # Routes without requests have no quantile and would fill the legend.
            query(
                quantile(0.99, "konsul_http_request_seconds", by="endpoint, method", more=', endpoint!="other"') + " > 0",
                "{{method}} {{endpoint}}",
            ),
            unit="s",
        ),
    ],
}

OPERATIONS = {
    "slug": "konsul-raft-operations",
    "title": "Konsul / Raft operations",
    "description": "Disk, log, snapshots, elections, memory: find the bottleneck.",
    "panels": [
        row("Disk"),
        graph(
            "Log flush latency",
            "Above 0.1 s the leader may lose its lease.",
            [
                query(quantile(0.99, "konsul_raft_log_fsync_seconds"), "{{node}} p99"),
                query(quantile(0.5, "konsul_raft_log_fsync_seconds"), "{{node}} p50"),
            ],
            unit="s",
            steps=[(None, "green"), (0.5, "red")],
            runbook="replication-lag",
        ),
        graph(
            "State commit latency",
            "Does not wait for the disk. Slow commits mean memory pressure or write-back.",
            query(quantile(0.99, "konsul_store_commit_seconds"), "{{node}} p99"),
            unit="s",
            runbook="replication-lag",
        ),
        graph(
            "Quorum commit latency",
            "Time from appending an entry to its acknowledgement by a majority.",
            query(quantile(0.99, "konsul_raft_commit_latency_ms"), "{{node}} p99"),
            unit="ms",
            runbook="replication-lag",
        ),
        graph(
            "Free disk space",
            "Below storage.free_reserve a node refuses new data.",
            query(f"konsul_store_free_bytes{{{N}}}"),
            unit="bytes",
            runbook="disk-full",
        ),
        stat(
            "Accepts writes",
            "no: the disk or the state is full. Deletes still work.",
            f"max by (node) (konsul_store_read_only{{{N}}}) or {DOWN}",
            "{{node}}",
            mappings=WRITES,
            text="value_and_name",
            width=12,
            height=8,
            runbook="disk-full",
        ),
        graph(
            "LMDB map usage",
            "Share of storage.map_size. Shortly before 100 % the cluster refuses new data.",
            query(f"konsul_store_map_used_bytes{{{N}}} / konsul_store_map_bytes{{{N}}}"),
            unit="percentunit",
            high=1,
            steps=[(None, "green"), (0.8, "red")],
            runbook="disk-full",
        ),
        graph(
            "Reusable space",
            "Free pages in the log and state files. If it stays high, many keys were deleted, or a read is still open.",
            query(f"4096 * konsul_store_free_pages{{{N}}}", "{{node}} {{env}}"),
            unit="bytes",
        ),
        graph(
            "LMDB readers",
            "Peak number of concurrent reads since the state was opened. Above 131,072, reads fail.",
            query(f"konsul_store_readers{{{N}}}"),
            steps=[(None, "green"), (130_000, "red")],
        ),
        graph(
            "Bytes left to recover",
            "Bytes that a recovery still has to read. 0: no recovery is running.",
            query(f"konsul_store_recovery_bytes{{{N}}} - konsul_store_recovery_read_bytes{{{N}}}"),
            unit="bytes",
        ),
        graph(
            "Blocked threads",
            "How long a thread with pending work has made no progress, for example on a slow disk.",
            query(f"konsul_thread_waiting_seconds{{{N}}}", "{{node}} {{thread}}"),
            unit="s",
            runbook="replication-lag",
        ),
        row("Log and snapshots", collapsed=True),
        graph(
            "Log size",
            "Grows until a snapshot, then shrinks. If it only grows, purging is failing.",
            query(f"konsul_raft_log_size_bytes{{{N}}}"),
            unit="bytes",
            runbook="disk-full",
        ),
        graph(
            "Log segments",
            "late: a file was not ready when a write needed it; the disk is slow or full.",
            [
                query(f"konsul_raft_log_segments{{{N}}}", "{{node}} files"),
                query(f"konsul_raft_log_late_segments{{{N}}}", "{{node}} late"),
            ],
            runbook="replication-lag",
        ),
        graph(
            "Log entries per flush",
            "Grows with the number of concurrent writers.",
            query(quantile(0.9, "konsul_raft_log_batch_entries"), "{{node}} p90"),
        ),
        stat(
            "Torn writes found at startup",
            "A power failure leaves them at the end of the log. Nothing is lost.",
            f"sum by (cluster) (konsul_raft_log_torn_total{{{C}}})",
            width=6,
        ),
        graph(
            "Entries since the last snapshot",
            "Entries to replay after a machine crash.",
            query(f"konsul_raft_last_log_index{{{N}}} - konsul_raft_snapshot_index{{{N}}}"),
        ),
        graph(
            "Log retention and restore time",
            "A node whose restore takes longer than the age of the oldest entry never catches up.",
            [
                query(f"konsul_raft_log_oldest_age_seconds{{{N}}}", "{{node}} oldest entry"),
                query(f"konsul_raft_snapshot_last_restore_seconds{{{N}}}", "{{node}} last restore"),
            ],
            unit="s",
            runbook="replication-lag",
        ),
        graph(
            "Snapshots",
            "Finished operations by kind and result.",
            query(
                f"sum by (cluster, node, op, result) (increase(konsul_raft_snapshots_total{{{N}}}[$__rate_interval]))",
                "{{node}} {{op}} {{result}}",
            ),
            runbook="replication-lag",
        ),
        graph(
            "Snapshot duration, hourly p99",
            "By operation.",
            query(
                f"histogram_quantile(0.99, sum by (cluster, node, op, le) "
                f"(increase(konsul_raft_snapshot_duration_seconds_bucket{{{N}}}[1h])))",
                "{{node}} {{op}}",
            ),
            unit="s",
        ),
        stat(
            "Damaged snapshots",
            "Snapshots with a wrong checksum. Above 0, check the disk.",
            f"sum by (cluster) (konsul_raft_snapshot_damaged_total{{{C}}})",
            steps=[(None, "green"), (1, "red")],
            runbook="corrupted-storage",
            width=6,
        ),
        stat(
            "Fenced nodes",
            "Nodes that refuse clients because their state differs from the majority's.",
            f"sum by (cluster) (konsul_raft_fenced{{{C}}})",
            steps=[(None, "green"), (1, "red")],
            runbook="corrupted-storage",
            width=6,
        ),
        stat(
            "State mismatches",
            "Comparisons that found different states. Above 0, data is damaged.",
            f"sum by (cluster) (konsul_raft_state_digest_mismatch_total{{{C}}})",
            steps=[(None, "green"), (1, "red")],
            runbook="corrupted-storage",
            width=6,
        ),
        stat(
            "Entries since the last comparison",
            "Log entries applied since the last state digest.",
            f"max by (cluster) (konsul_raft_applied_index{{{C}}} - konsul_raft_state_digest_index{{{C}}})",
            width=6,
        ),
        stat(
            "Comparisons per hour",
            "Comparisons in which a majority had the same state. With 0, damaged data goes unnoticed.",
            f"sum by (cluster) (increase(konsul_raft_states_compared_total{{{C}}}[1h]))",
            runbook="corrupted-storage",
            width=6,
        ),
        stat(
            "Comparison interval",
            "raft.compare_interval. 0: only on request.",
            f"max by (cluster) (konsul_raft_compare_interval_seconds{{{C}}})",
            unit="s",
            width=6,
        ),
        stat(
            "Largest clock skew",
            "Largest difference from the clock of Prometheus.",
            f"max by (cluster) (abs(konsul_node_time_seconds{{{C}}} - timestamp(konsul_node_time_seconds{{{C}}})))",
            unit="s",
            steps=[(None, "green"), (0.5, "orange"), (5, "red")],
            runbook="local-fault",
            width=6,
        ),
        stat(
            "Versions",
            "More than 1 during an upgrade.",
            f"count by (cluster) (count by (cluster, version) (konsul_build_info{{{C}}}))",
            steps=[(None, "green"), (2, "orange")],
            width=6,
        ),
        stat(
            "Pending restarts",
            "Nodes that still run the old binary after an upgrade.",
            f"sum by (cluster) (konsul_program_replaced{{{C}}})",
            steps=[(None, "green"), (1, "orange")],
            width=6,
            runbook="rolling-upgrade",
        ),
        stat(
            "Cluster versions to finalize",
            "Above 0, all nodes support a newer cluster version: konsulctl upgrade finalize.",
            f"min by (cluster) (konsul_program_cluster_version{{{C}}}) - min by (cluster) (konsul_cluster_version{{{C}}})",
            steps=[(None, "green"), (1, "orange")],
            width=6,
            runbook="rolling-upgrade",
        ),
        stat("Keys", "Keys in the store.", f"max by (cluster) (konsul_kv_keys{{{C}}})", width=6),
        row("Elections", collapsed=True),
        graph(
            "Leader changes in 15 minutes",
            "As seen by each node.",
            query(f"increase(konsul_raft_leader_changes_total{{{N}}}[15m])"),
            steps=[(None, "green"), (4, "red")],
            runbook="no-leader",
        ),
        graph(
            "Elections in 15 minutes",
            "By outcome. lost: the candidate did not win a majority.",
            query(f"increase(konsul_raft_elections_total{{{N}}}[15m])", "{{node}} {{outcome}}"),
            runbook="no-leader",
        ),
        row("Load", collapsed=True),
        graph(
            "Age of the oldest pending entry",
            "Time waiting to be applied or, on the leader, committed. A steady rise means no progress.",
            query(f"konsul_raft_progress_wait_seconds{{{N}}}"),
            unit="s",
            runbook="replication-lag",
        ),
        graph("Committed, not yet applied", "If it keeps growing, applying is the bottleneck.", query(f"konsul_raft_fsm_pending{{{N}}}")),
        graph(
            "Proposal bytes in flight",
            "At raft.inflight_bytes_max clients get 429.",
            query(f"konsul_raft_inflight_bytes{{{N}}}"),
            unit="bytes",
        ),
        graph(
            "Commands per log entry",
            "Grows with the number of concurrent writers.",
            query(quantile(0.9, "konsul_raft_group_commands"), "{{node}} p90"),
        ),
        graph(
            "Blocking queries",
            "Waiting now, and woken per second.",
            [
                query(f"konsul_blocking_queries{{{N}}}", "{{node}} waiting"),
                query(rate("konsul_watch_wakeups_total"), "{{node}} woken/s"),
            ],
        ),
        graph(
            "Large responses for agents",
            "Partial ones contain only what has changed. Whole ones follow new watchers, or a full memory for differences.",
            query(rate("konsul_http_differences_total", "node, result"), "{{node}} {{result}}/s"),
        ),
        graph(
            "Differences for agents: memory and savings",
            "Memory for previous responses, at most 64 MiB, and the bytes per second that were not sent.",
            [
                query(f"konsul_http_difference_memory_bytes{{{N}}}", "{{node}} memory"),
                query(rate("konsul_http_difference_saved_bytes_total"), "{{node}} saved/s"),
            ],
            unit="bytes",
        ),
        row("Process", collapsed=True),
        graph("CPU", "CPU cores in use.", query(f"rate(process_cpu_seconds_total{{{N}}}[$__rate_interval])")),
        graph(
            "Scheduling delay",
            "Longest delay of a task. Above one heartbeat on the raft runtime, elections may follow.",
            query(f"konsul_runtime_lag_seconds{{{N}}}", "{{node}} {{runtime}}"),
            unit="s",
            steps=[(None, "green"), (0.1, "red")],
            runbook="no-leader",
        ),
        graph(
            "Dropped log lines per hour",
            "Lines that the journal did not accept.",
            query(f"increase(konsul_log_dropped_lines_total{{{N}}}[1h])"),
        ),
        graph(
            "Trace spans",
            "Sent to the collector, and dropped because it did not accept them.",
            [
                query(rate("konsul_otlp_spans_sent_total"), "{{node}} sent/s"),
                query(rate("konsul_otlp_spans_dropped_total"), "{{node}} dropped/s"),
            ],
        ),
        graph("Memory", "Resident memory, including mapped pages.", query(f"process_resident_memory_bytes{{{N}}}"), unit="bytes"),
        graph(
            "Open files",
            "Near the limit connections fail.",
            query(f"process_open_fds{{{N}}} / process_max_fds{{{N}}}"),
            unit="percentunit",
            high=1,
            steps=[(None, "green"), (0.8, "red")],
        ),
    ],
}

REPLICATION = {
    "slug": "konsul-raft-replication",
    "title": "Konsul / Raft replication",
    "description": "How far each peer is behind the leader, and why. Peers are shown by node id; konsulctl cluster peers has their names.",
    "panels": [
        table(
            "Peers",
            "Reported by the leader. The table is empty without a leader.",
            [
                ("Healthy", "bool_yes_no", f"sum by (peer) (konsul_autopilot_server_healthy{{{C}}})"),
                ("Entries behind", "none", f"sum by (peer) (konsul_raft_replication_lag{{{C}}})"),
                ("Lag", "s", f"sum by (peer) (konsul_raft_replication_lag_seconds{{{C}}})"),
                ("Last contact", "s", f"sum by (peer) (konsul_raft_last_contact_seconds{{{C}}})"),
            ],
            by="peer",
            height=6,
            runbook="replication-lag",
        ),
        graph(
            "Lag in entries",
            "If it keeps growing, the peer cannot keep up.",
            query(f"konsul_raft_replication_lag{{{C}}}", "peer {{peer}}"),
            steps=[(None, "green"), (1000, "red")],
            runbook="replication-lag",
        ),
        graph(
            "Lag in seconds",
            "Age of the leader's first entry that the peer does not have.",
            query(f"konsul_raft_replication_lag_seconds{{{C}}}", "peer {{peer}}"),
            unit="s",
            steps=[(None, "green"), (10, "red")],
            runbook="replication-lag",
        ),
        graph(
            "Time since last contact",
            "Above one heartbeat, the peer is slow or down.",
            query(f"konsul_raft_last_contact_seconds{{{C}}}", "peer {{peer}}"),
            unit="s",
            runbook="node-down",
        ),
        graph(
            "Round-trip time, p99",
            "Round trip of a heartbeat.",
            query(quantile(0.99, "konsul_raft_peer_rtt_seconds", by="peer", select=C), "peer {{peer}}"),
            unit="s",
            steps=[(None, "green"), (0.15, "red")],
            runbook="replication-lag",
        ),
        graph(
            "Indexes",
            "Last index in the log, committed and applied on each node.",
            [
                query(f"konsul_raft_last_log_index{{{N}}}", "{{node}} log"),
                query(f"konsul_raft_commit_index{{{N}}}", "{{node}} committed"),
                query(f"konsul_raft_applied_index{{{N}}}", "{{node}} applied"),
            ],
            low=None,
        ),
        graph(
            "Snapshot traffic",
            "Snapshots are sent to nodes that are new or far behind.",
            [
                query(rate("konsul_peer_snapshot_sent_bytes_total"), "{{node}} sent"),
                query(rate("konsul_peer_snapshot_received_bytes_total"), "{{node}} received"),
            ],
            unit="Bps",
            runbook="replication-lag",
        ),
        row("Connections", collapsed=True),
        graph(
            "Failed peer connections",
            "By purpose. A node is down or refuses this one.",
            query(
                f"sum by (cluster, node, purpose) (rate(konsul_peer_connect_failures_total{{{N}}}[$__rate_interval]))",
                "{{node}} {{purpose}}",
            ),
            unit="ops",
            runbook="node-down",
        ),
        graph(
            "Incoming peer connections",
            "Open connections, and refused ones per second: wrong certificate or wrong cluster.",
            [
                query(f"konsul_peer_connections{{{N}}}", "{{node}} served"),
                query(rate("konsul_peer_refused_total"), "{{node}} refused/s"),
            ],
            runbook="certificates",
        ),
        graph(
            "Peer requests in flight",
            "Received and sent.",
            [
                query(f"konsul_peer_requests_in_flight{{{N}}}", "{{node}} received"),
                query(f"konsul_peer_calls_in_flight{{{N}}}", "{{node}} sent"),
            ],
        ),
        graph(
            "Discovered addresses",
            "Addresses by discovery method.",
            query(f"konsul_discovery_contact_points{{{N}}}", "{{node}} {{method}}"),
        ),
        graph(
            "Discovery per hour",
            "Rounds, and failed attempts: DNS or the cloud API is down, or rejects the request.",
            [
                query(f"increase(konsul_discovery_rounds_total{{{N}}}[1h])", "{{node}} rounds"),
                query(f"increase(konsul_discovery_failures_total{{{N}}}[1h])", "{{node}} {{method}} failed"),
            ],
        ),
    ],
}

CERTIFICATES = {
    "slug": "konsul-certificates",
    "title": "Konsul / Certificates and joining",
    "description": "When certificates expire, whether they are renewed, and which nodes join or are refused.",
    "panels": [
        stat(
            "Next node certificate expires in",
            "Certificates are valid for 72 hours and renewed with 24 hours left.",
            f'min by (cluster) (konsul_tls_cert_not_after_timestamp_seconds{{{C}, cert="node"}}) - time()',
            unit="s",
            steps=[(None, "red"), (28800, "orange"), (72000, "green")],
            width=8,
            runbook="certificates",
        ),
        stat(
            "CA expires in",
            "Rotate the CA before it expires: konsulctl ca rotate.",
            f'min by (cluster) (konsul_tls_cert_not_after_timestamp_seconds{{{C}, cert="authority"}}) - time()',
            unit="s",
            steps=[(None, "red"), (2592000, "green")],
            width=8,
            runbook="certificates",
        ),
        stat(
            "Failed renewals in 24 hours",
            "Above 0, find the cause before the certificate expires.",
            f'sum by (cluster) (increase(konsul_tls_renewals_total{{{C}, result="failed"}}[1d]))',
            steps=[(None, "green"), (1, "red")],
            width=8,
            runbook="certificates",
        ),
        stat(
            "Join tokens",
            "Tokens that can still be used. Revoke those that are not needed.",
            f"max by (cluster) (konsul_join_tokens{{{C}}})",
            width=8,
            runbook="replace-node",
        ),
        graph(
            "Time to expiry",
            "For each certificate except the CA, and the time below which its renewal is overdue.",
            [
                query(
                    f'konsul_tls_cert_not_after_timestamp_seconds{{{N}, cert!~".*authority"}} - time()',
                    "{{node}} {{cert}}",
                ),
                query(
                    f'max by (cluster, cert) (konsul_tls_cert_warning_period_seconds{{{N}, cert!~".*authority"}})',
                    "{{cert}} overdue",
                ),
            ],
            unit="s",
            width=16,
            runbook="certificates",
        ),
        graph(
            "Renewals per hour",
            "By node and result.",
            query(f"sum by (cluster, node, result) (increase(konsul_tls_renewals_total{{{N}}}[1h]))", "{{node}} {{result}}"),
            runbook="certificates",
        ),
        graph(
            "Reloads per hour",
            "Configuration and certificate files. refused: the new file is invalid, and the old one stays in use.",
            query(f"sum by (cluster, node, of, result) (increase(konsul_reloads_total{{{N}}}[1h]))", "{{node}} {{of}} {{result}}"),
            runbook="certificates",
        ),
        graph(
            "Join attempts per hour",
            "By result. Refused attempts mean an outdated token, or a guessing attack.",
            query(f"sum by (cluster, result) (increase(konsul_join_attempts_total{{{N}}}[1h]))", "{{result}}"),
            stack=True,
            runbook="replace-node",
        ),
        graph(
            "Promotions and removals per hour",
            "Changes by autopilot.",
            [
                query(f"increase(konsul_autopilot_promoted_total{{{N}}}[1h])", "{{node}} promoted"),
                query(f"increase(konsul_autopilot_demoted_total{{{N}}}[1h])", "{{node}} demoted"),
                query(f"increase(konsul_autopilot_removed_total{{{N}}}[1h])", "{{node}} removed: {{reason}}"),
            ],
            runbook="replace-node",
        ),
        graph(
            "Dropped audit events",
            "suppressed: refused attempts that were only counted. lost: events that are only in a node's log.",
            [
                query(f"increase(konsul_audit_suppressed_total{{{N}}}[1h])", "{{node}} suppressed"),
                query(f"increase(konsul_audit_lost_total{{{N}}}[1h])", "{{node}} lost"),
            ],
        ),
    ],
}

BACKUPS = {
    "slug": "konsul-backups",
    "title": "Konsul / Backups",
    "description": "Age of the last backup and of the last restore test. Empty until the first report.",
    "panels": [
        stat(
            "Age of the last backup",
            "Reported by konsulctl snapshot save --report.",
            f"time() - max by (cluster) (max_over_time(konsul_backup_last_success_timestamp_seconds{{{C}}}[14d]))",
            unit="s",
            steps=[(None, "green"), (86400, "orange"), (172800, "red")],
            width=8,
            runbook="backup-restore",
        ),
        stat(
            "Age of the last restore test",
            "Reported by konsulctl snapshot verify --report.",
            f"time() - max by (cluster) (max_over_time(konsul_backup_last_verified_timestamp_seconds{{{C}}}[14d]))",
            unit="s",
            steps=[(None, "green"), (604800, "red")],
            width=8,
            runbook="backup-restore",
        ),
        stat(
            "Forced recoveries",
            "How often the cluster was recovered from a single node.",
            f"max by (cluster) (konsul_recovery_epoch{{{C}}})",
            steps=[(None, "green"), (1, "orange")],
            width=8,
            runbook="quorum-loss",
        ),
        graph(
            "Log archiving lag",
            "What would be lost if all nodes were lost now. Only with konsul-archive.service.",
            query(f"time() - max by (cluster) (konsul_backup_log_kept_timestamp_seconds{{{C}}})", "age"),
            unit="s",
            width=24,
            runbook="backup-restore",
        ),
        graph(
            "Backup size", "Size of the archive file.", query(f"max by (cluster) (konsul_backup_size_bytes{{{C}}})", "size"), unit="bytes"
        ),
        graph(
            "Restore test duration",
            "Estimate for a real restore.",
            query(f"max by (cluster) (konsul_backup_rehearsal_seconds{{{C}}})", "time"),
            unit="s",
        ),
        graph(
            "Entries since the last backup",
            "Entries that would be lost if all nodes were lost now.",
            query(
                f"max by (cluster) (konsul_raft_commit_index{{{C}}}) - max by (cluster) (konsul_backup_archived_index{{{C}}})", "entries"
            ),
            width=12,
            runbook="backup-restore",
        ),
        graph(
            "Failed backups and restore tests in 24 hours",
            "On the host that ran them.",
            query(f"increase(konsul_backup_failures_total{{{N}}}[1d])", "{{node}} {{kind}}"),
            width=12,
            runbook="backup-restore",
        ),
    ],
}

NO_FAILING_SERVICE = f'(konsul_problems{{{C}}} and on (node) {LEADER}) unless on () (konsul_problems{{{C}, reason="service_failing"}} > 0)'


def failing_services(severity: str) -> str:
    return f'group by (service, hosts) (konsul_service_failing_instances{{{C}, severity="{severity}"}})'


SERVICES = {
    "slug": "konsul-services",
    "title": "Konsul / Services",
    "description": "Registered services, failing checks, locks and sessions, DNS, and links to other datacenters.",
    "panels": [
        stat(
            "Failing services",
            "The ten worst, with the affected hosts. Red: no healthy instance."
            " unknown: there is no leader, or Prometheus needs a token that can read services and hosts.",
            names(
                f"label_replace(topk(10, 2 * {failing_services('critical')} or {failing_services('warning')}),"
                ' "hosts", "on $1", "hosts", "(.+)")',
                "service",
                NO_FAILING_SERVICE,
            ),
            "{{service}} {{hosts}}",
            steps=[(None, GREY), (0, "green"), (1, "orange"), (2, "red")],
            text="name",
            width=24,
            height=6,
            runbook="services-failing",
        ),
        stat(
            "Services without a healthy instance",
            "Lookups of these services return nothing.",
            of_leader(f"konsul_catalog_failing_services{{{C}}}"),
            steps=[(None, "green"), (1, "red")],
            width=6,
            runbook="services-failing",
        ),
        stat(
            "Critical checks",
            "konsulctl checks --state critical shows them.",
            f'max by (cluster) (konsul_catalog_checks{{{C}, status="critical"}})',
            steps=[(None, "green"), (1, "orange")],
            width=6,
            runbook="services-failing",
        ),
        stat(
            "Hosts",
            "Members of the cluster, and hosts that clients registered.",
            f"max by (cluster) (konsul_catalog_nodes{{{C}}})",
            width=6,
        ),
        stat(
            "Sessions",
            "At 250,000 no more can be created.",
            f"max by (cluster) (konsul_sessions{{{C}}})",
            steps=[(None, "green"), (200000, "red")],
            width=6,
            runbook="sessions-ending",
        ),
        graph(
            "Services and instances",
            "Steady growth means that a client keeps registering instances under new ids.",
            [
                query(f"max by (cluster) (konsul_catalog_services{{{C}}})", "services"),
                query(f"max by (cluster) (konsul_catalog_instances{{{C}}})", "instances"),
            ],
        ),
        graph(
            "Checks",
            "By status.",
            query(f"max by (cluster, status) (konsul_catalog_checks{{{C}}})", "{{status}}"),
            stack=True,
            colours=[("passing", "green"), ("warning", "orange"), ("critical", "red")],
            runbook="services-failing",
        ),
        graph(
            "Agents",
            "Hosts that use the cluster without being members. silent: clients cannot find their services.",
            [
                query(f"max by (cluster) (konsul_agents{{{C}}})", "agents"),
                query(f"max by (cluster) (konsul_agents_silent{{{C}}})", "silent"),
                query(f"sum by (cluster) (increase(konsul_agents_outages_total{{{C}}}[1h]))", "mass outages per hour"),
                query(f"max by (cluster) (konsul_planned_reboots{{{C}}})", "planned reboot of a server or agent"),
            ],
            width=24,
            runbook="agent-silent",
        ),
        graph(
            "Object limit usage",
            "Tokens, sessions and other objects. At 100 %, no client can create another one.",
            query(f"max by (cluster, kind) (konsul_state_objects{{{C}}} / konsul_state_objects_max{{{C}}})", "{{kind}}"),
            unit="percentunit",
            width=24,
            runbook="disk-full",
        ),
        row("Health checks", collapsed=True),
        graph("Checks per host", "Checks that each host runs.", query(f"konsul_agent_checks{{{N}}}")),
        graph(
            "Late checks in 10 minutes",
            "Too many slow checks run at the same time.",
            query(f"increase(konsul_agent_checks_late_total{{{N}}}[10m])"),
            steps=[(None, "green"), (10, "red")],
            runbook="services-failing",
        ),
        row("Sessions", collapsed=True),
        graph(
            "Sessions ended per second",
            "client: ended on purpose. For all other reasons, clients lost their locks.",
            query(f"sum by (cluster, reason) (rate(konsul_sessions_ended_total{{{C}}}[$__rate_interval]))", "{{reason}}"),
            unit="ops",
            stack=True,
            runbook="sessions-ending",
        ),
        row("DNS", collapsed=True),
        graph(
            "Queries",
            "By result.",
            query(rate("konsul_dns_queries_total", by="result"), "{{result}}"),
            unit="reqps",
            stack=True,
            runbook="request-errors",
        ),
        graph(
            "TCP connections and truncated replies",
            "Clients retry over TCP after a truncated reply.",
            [
                query(f"konsul_dns_connections{{{N}}}", "{{node}} connections"),
                query(rate("konsul_dns_truncated_total"), "{{node}} truncated/s"),
            ],
        ),
        graph(
            "Unresponsive recursors",
            "By node. The node's log lists them.",
            query(f"konsul_dns_recursors_down{{{N}}}"),
            width=24,
            runbook="request-errors",
        ),
        row("Links to other datacenters", collapsed=True),
        graph(
            "Servers whose link is down",
            "By datacenter. Their requests to it fail, or get cached responses. Empty without links.",
            query(f"sum by (cluster, to) (1 - konsul_link_up{{{N}}})", "to {{to}}"),
            width=8,
            runbook="link-down",
        ),
        graph(
            "Round-trip time of links",
            "From each server to the other datacenter, while its link is up.",
            query(f"konsul_link_round_trip_seconds{{{N}}} and konsul_link_up{{{N}}} == 1", "{{node}} to {{to}}"),
            unit="s",
            width=8,
        ),
        graph(
            "Requests to other datacenters",
            "HTTP requests and DNS queries. not_sent: the link was down.",
            query(rate("konsul_link_requests_total", by="to, result"), "to {{to}}: {{result}}"),
            unit="reqps",
            width=8,
            stack=True,
            runbook="link-down",
        ),
        row("Workload identity", collapsed=True),
        graph(
            "Signed tokens",
            "Requests by result. invalid_client: an outdated secret, or a guessing attack.",
            query(rate("konsul_issuer_requests_total", by="result"), "{{result}}"),
            unit="reqps",
            stack=True,
            runbook="access-denied",
        ),
        graph(
            "Signing key rotation overdue",
            "Rotation waits while the voters' clocks differ.",
            query(f"max by (cluster) (konsul_issuer_rotation_overdue_seconds{{{C}}})", "overdue"),
            unit="s",
            steps=[(None, "green"), (86400, "red")],
            runbook="access-denied",
        ),
    ],
}

PAGES: list[Json] = [OVERVIEW, OPERATIONS, REPLICATION, CERTIFICATES, BACKUPS, SERVICES]
