//! Rules for the response of `/metrics`.

use super::*;
use konsul_api::problems::{ProblemReason, Severity};
use konsul_replication::metrics::{PeerLabel, PeerProgress, ProposalFailure, RoleMetric, SnapshotOp};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The catalogue: dashboards and alerts quote these names.
const NAMES: &[&str] = &[
    "konsul_agent_check_runs counter",
    "konsul_agent_checks gauge",
    "konsul_agent_checks_late counter",
    "konsul_agent_definition_errors gauge",
    "konsul_agents gauge",
    "konsul_agents_outages counter",
    "konsul_agents_silent gauge",
    "konsul_audit_lost counter",
    "konsul_audit_suppressed counter",
    "konsul_autopilot_demoted counter",
    "konsul_autopilot_failure_tolerance gauge",
    "konsul_autopilot_healthy gauge",
    "konsul_autopilot_intended_tolerance gauge",
    "konsul_autopilot_promoted counter",
    "konsul_autopilot_removed counter",
    "konsul_autopilot_server_healthy gauge",
    "konsul_backup_archived_index gauge",
    "konsul_backup_failures counter",
    "konsul_backup_last_success_timestamp_seconds gauge",
    "konsul_backup_last_verified_timestamp_seconds gauge",
    "konsul_backup_log_kept_timestamp_seconds gauge",
    "konsul_backup_rehearsal_seconds gauge",
    "konsul_backup_size_bytes gauge",
    "konsul_build_info gauge",
    "konsul_blocking_queries gauge",
    "konsul_catalog_checks gauge",
    "konsul_catalog_failing_services gauge",
    "konsul_catalog_instances gauge",
    "konsul_catalog_nodes gauge",
    "konsul_catalog_services gauge",
    "konsul_cluster_version gauge",
    "konsul_discovery_contact_points gauge",
    "konsul_discovery_failures counter",
    "konsul_discovery_rounds counter",
    "konsul_dns_connections gauge",
    "konsul_dns_queries counter",
    "konsul_dns_recursors_down gauge",
    "konsul_dns_refused_connections counter",
    "konsul_dns_truncated counter",
    "konsul_duplicate_processes counter",
    "konsul_http_held_requests gauge",
    "konsul_http_buffer_bytes gauge",
    "konsul_http_difference_memory_bytes gauge",
    "konsul_http_difference_saved_bytes counter",
    "konsul_http_differences counter",
    "konsul_http_refused counter",
    "konsul_http_request_seconds histogram",
    "konsul_http_requests counter",
    "konsul_issuer_requests counter",
    "konsul_issuer_rotation_overdue_seconds gauge",
    "konsul_join_attempts counter",
    "konsul_join_tokens gauge",
    "konsul_kv_keys gauge",
    "konsul_link_requests counter",
    "konsul_link_round_trip_seconds gauge",
    "konsul_link_up gauge",
    "konsul_log_dropped_lines counter",
    "konsul_node_time_seconds gauge",
    "konsul_otlp_spans_dropped counter",
    "konsul_otlp_spans_sent counter",
    "konsul_peer_calls_in_flight gauge",
    "konsul_peer_connect_failures counter",
    "konsul_peer_connections gauge",
    "konsul_peer_refused counter",
    "konsul_peer_requests_in_flight gauge",
    "konsul_peer_snapshot_received_bytes counter",
    "konsul_peer_snapshot_sent_bytes counter",
    "konsul_planned_reboots gauge",
    "konsul_problems gauge",
    "konsul_service_failing_instances gauge",
    "konsul_program_cluster_version gauge",
    "konsul_program_replaced gauge",
    "konsul_raft_applied_index gauge",
    "konsul_raft_apply counter",
    "konsul_raft_apply_errors counter",
    "konsul_raft_apply_latency_ms histogram",
    "konsul_raft_commit_index gauge",
    "konsul_raft_commit_latency_ms histogram",
    "konsul_raft_compare_interval_seconds gauge",
    "konsul_raft_elections counter",
    "konsul_raft_fenced gauge",
    "konsul_raft_fsm_pending gauge",
    "konsul_raft_progress_wait_seconds gauge",
    "konsul_raft_group_commands histogram",
    "konsul_raft_has_quorum gauge",
    "konsul_raft_inflight_bytes gauge",
    "konsul_raft_is_leader gauge",
    "konsul_raft_last_contact_seconds gauge",
    "konsul_raft_last_log_index gauge",
    "konsul_raft_leader_changes counter",
    "konsul_raft_log_batch_entries histogram",
    "konsul_raft_log_fsync_seconds histogram",
    "konsul_raft_log_late_segments gauge",
    "konsul_raft_log_oldest_age_seconds gauge",
    "konsul_raft_log_segments gauge",
    "konsul_raft_log_size_bytes gauge",
    "konsul_raft_log_torn counter",
    "konsul_raft_members gauge",
    "konsul_raft_peer_rtt_seconds histogram",
    "konsul_raft_reads counter",
    "konsul_raft_replication_lag gauge",
    "konsul_raft_replication_lag_seconds gauge",
    "konsul_raft_role gauge",
    "konsul_raft_snapshot_damaged counter",
    "konsul_raft_snapshot_duration_seconds histogram",
    "konsul_raft_snapshot_index gauge",
    "konsul_raft_snapshot_last_restore_seconds gauge",
    "konsul_raft_snapshots counter",
    "konsul_raft_state_digest_index gauge",
    "konsul_raft_state_digest_mismatch counter",
    "konsul_raft_states_compared counter",
    "konsul_raft_term gauge",
    "konsul_raft_voters gauge",
    "konsul_recovery_epoch gauge",
    "konsul_reloads counter",
    "konsul_runtime_lag_seconds gauge",
    "konsul_sessions gauge",
    "konsul_sessions_ended counter",
    "konsul_state_objects gauge",
    "konsul_state_objects_max gauge",
    "konsul_store_commit_seconds histogram",
    "konsul_store_free_bytes gauge",
    "konsul_store_free_pages gauge",
    "konsul_store_map_bytes gauge",
    "konsul_store_map_used_bytes gauge",
    "konsul_store_read_only gauge",
    "konsul_store_readers gauge",
    "konsul_store_recovery_bytes gauge",
    "konsul_store_recovery_read_bytes gauge",
    "konsul_thread_waiting_seconds gauge",
    "konsul_tls_cert_not_after_timestamp_seconds gauge",
    "konsul_tls_cert_warning_period_seconds gauge",
    "konsul_tls_renewals counter",
    "konsul_watch_wakeups counter",
    "process_cpu_seconds counter",
    "process_max_fds gauge",
    "process_open_fds gauge",
    "process_resident_memory_bytes gauge",
    "process_start_time_seconds gauge",
    "process_virtual_memory_bytes gauge",
];

/// Metrics after a bit of everything, in a cluster of five.
fn busy() -> String {
    let metrics = Metrics::new("n1", "c1");
    metrics.set_cluster_id([0x11; 16]);
    for code in [200, 404, 500] {
        metrics.http.requests.get_or_create(&RequestLabels { endpoint: "/v1/kv/{key}", method: "GET", code }).inc();
    }
    metrics
        .http
        .duration_seconds
        .get_or_create(&EndpointLabels { endpoint: "/v1/kv/{key}", method: "GET" })
        .observe(0.001);
    metrics.raft.set_peer_progress(&(1..=5).map(progress).collect::<Vec<_>>());
    metrics.autopilot.publish(2, 2, &(1..=5).map(|peer| (peer, true)).collect());
    for peer in 1..=5 {
        metrics.peer.rtt_seconds.get_or_create(&PeerLabel { peer }).observe(0.001);
    }
    metrics.http.catalog.set_object_count(konsul_state::RowLimit::Tokens, 3);
    metrics.raft.applied_commands.count_command("kv_set");
    let expiry = CertificateExpiry { not_after_ms: 1_800_000_000_000, warning_period: Duration::from_secs(72_000) };
    metrics.identity.set_expiry(CertificateMetric::Node, expiry);
    for op in [SnapshotOp::Build, SnapshotOp::Send, SnapshotOp::Install] {
        metrics.storage.snapshots.record_operation(op, true, Duration::from_millis(120));
    }
    for kind in [BackupEvent::Saved, BackupEvent::Verified] {
        metrics.backup.record_success(kind, (1_800_000_000_000, 17), 508, 12_345);
        metrics.backup.record_archived_log(7, 1_800_000_000_000);
    }
    metrics.supervision.thread_waiting_seconds.get_or_create(&[("thread", "apply")]).set(0.0);
    metrics.supervision.runtime_lag_seconds.get_or_create(&[("runtime", "raft")]).set(0.0);
    let failing = Problem::new(String::new(), ProblemReason::ServiceFailing, Severity::Critical, String::new());
    metrics.cluster.problems.publish(vec![failing]);
    metrics.cluster.link.set_up("dc2", true);
    metrics.cluster.link.set_round_trip("dc2", Duration::from_millis(70));
    metrics.cluster.link.count_request("dc2", "sent");
    metrics.encode_for(|problem| Some(problem.clone()))
}

fn progress(node_id: u64) -> PeerProgress {
    let time = Some(Duration::from_millis(250));
    PeerProgress { node_id, lag_entries: Some(3), lag_time: time, last_contact: time }
}

fn families(text: &str, word: &str) -> BTreeMap<String, String> {
    let lines = text.lines().filter_map(|line| line.strip_prefix(word)?.trim().split_once(' '));
    lines.map(|(name, rest)| (name.to_owned(), rest.to_owned())).collect()
}

fn series(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.starts_with('#'))
}

/// The label names of one line.
fn labels(line: &str) -> Vec<&str> {
    let inside = line.split_once('{').unwrap().1.rsplit_once('}').unwrap().0;
    inside.split("\",").map(|pair| pair.split_once('=').unwrap().0).collect()
}

#[test]
fn metric_names_and_types_match_the_metrics_catalogue() {
    let found: BTreeSet<String> =
        families(&busy(), "# TYPE").into_iter().map(|(name, kind)| format!("{name} {kind}")).collect();
    let expected: BTreeSet<String> = NAMES.iter().map(|name| (*name).into()).collect();
    assert_eq!(found, expected);
}

#[test]
fn an_agent_exports_no_member_metrics() {
    let text = Metrics::for_agent("web7", "c1").encode();
    let found = families(&text, "# TYPE");
    assert!(found.contains_key("konsul_agent_build_info") && found.contains_key("konsul_agent_checks"), "{found:?}");
    let of_members = ["konsul_build_info", "konsul_cluster_version", "konsul_raft_", "konsul_store_"];
    let wrong = found.keys().find(|name| of_members.iter().any(|start| name.starts_with(start)));
    assert_eq!(wrong, None);
}

#[test]
fn every_metric_has_help_that_is_a_sentence() {
    let text = busy();
    let help = families(&text, "# HELP");
    for name in families(&text, "# TYPE").keys() {
        let help = help.get(name).unwrap_or_else(|| panic!("{name} has no help"));
        assert!(help.len() > 10 && help.ends_with('.') && !help.ends_with(".."), "{name}: {help}");
    }
}

#[test]
fn every_series_names_its_node_and_cluster_and_no_label_is_unbounded() {
    let allowed = BTreeSet::from([
        "cluster",
        "cluster_id",
        "node",
        "version",
        "git",
        "role",
        "peer",
        "type",
        "reason",
        "runbook",
        "op",
        "result",
        "outcome",
        "endpoint",
        "method",
        "code",
        "le",
        "purpose",
        "cert",
        "of",
        "thread",
        "kind",
        "env",
        "runtime",
        "consistency",
        "status",
        // The number of failing services with a series is limited.
        "service",
        "hosts",
        "severity",
        // So is the number of links.
        "to",
    ]);
    for line in series(&busy()) {
        let names = [r#"cluster="c1""#, r#"node="n1""#, r#"cluster_id="11111111-1111-1111-1111-111111111111""#];
        assert!(names.iter().all(|name| line.contains(name)), "{line}");
        for label in labels(line) {
            assert!(allowed.contains(label), "label {label} in {line}");
        }
    }
}

#[test]
fn the_number_of_series_is_bounded() {
    let count = series(&busy()).count();
    assert!(count < 550, "{count} series with one HTTP endpoint; the budget of a whole node is 1,500");
}

#[test]
fn exactly_one_role_is_set_at_a_time() {
    let metrics = Metrics::new("n1", "c1");
    for (role, name) in [(RoleMetric::Leader, "leader"), (RoleMetric::Follower, "follower")] {
        metrics.raft.set_role(role);
        let text = metrics.encode();
        let set: Vec<&str> =
            series(&text).filter(|line| line.starts_with("konsul_raft_role{") && line.ends_with(" 1")).collect();
        assert_eq!(set.len(), 1, "{set:?}");
        assert!(set[0].contains(&format!(r#"role="{name}""#)), "{set:?}");
        assert_eq!(metrics.raft.is_leader.get(), u64::from(role == RoleMetric::Leader));
    }
}

#[test]
fn failure_counters_start_at_zero_and_have_the_suffix_total() {
    let metrics = Metrics::new("n1", "c1");
    metrics.raft.count_failed_proposal(ProposalFailure::Busy);
    let text = metrics.encode();
    let value = |reason: &str| {
        let line = series(&text).find(|line| {
            line.starts_with("konsul_raft_apply_errors_total{") && line.contains(&format!(r#"reason="{reason}""#))
        });
        line.unwrap_or_else(|| panic!("no series for {reason}")).rsplit_once(' ').unwrap().1.to_owned()
    };
    assert_eq!((value("busy").as_str(), value("no_leader").as_str()), ("1", "0"));
}

#[test]
fn only_a_current_leader_exports_series_for_its_members() {
    let metrics = Metrics::new("n1", "c1");
    let peers = |text: &str| {
        let lags = series(text).filter(|line| line.starts_with("konsul_raft_replication_lag{"));
        lags.map(|line| line.split_once("peer=\"").unwrap().1[..1].to_owned()).collect::<BTreeSet<_>>()
    };
    metrics.raft.set_peer_progress(&[progress(1), progress(2), progress(3)]);
    assert_eq!(peers(&metrics.encode()), BTreeSet::from(["1", "2", "3"].map(str::to_owned)));
    metrics.raft.set_peer_progress(&[progress(1), progress(4), PeerProgress { lag_entries: None, ..progress(2) }]);
    assert_eq!(peers(&metrics.encode()), BTreeSet::from(["1", "4"].map(str::to_owned)));
    metrics.raft.clear_peer_progress();
    assert!(peers(&metrics.encode()).is_empty());
}
