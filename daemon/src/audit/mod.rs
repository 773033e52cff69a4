//! The audit records who changed the cluster, from where, and with which result, as log events and as replicated rows.
//!
//! Reporting an event does not wait: the event is logged and queued. One task writes all queued events with one
//! command. If it is unknown whether a row was written, it is written again: a duplicate is better than a gap.
//!
//! Any client of the port can cause refused attempts. The first ones of each client become rows and log events, and one row contains the
//! number of the others. The metrics count all.  Knows nothing about: who may do what.

pub mod event;
mod row_limits;

use crate::metrics::{ClusterMetrics, JoinMetric};
use konsul_api::sync::lock;
use konsul_api::token::TokenId;
use konsul_replication::clock::Clock;
use konsul_replication::clock::ticks::next_tick;
use konsul_replication::raft::{Consensus, DuplicateProcess, ProposeError};
use konsul_replication::tls::is_node_name;
use konsul_state::{AUDIT_BATCH_EVENTS_MAX, AUDIT_TEXT_BYTES_MAX, AuditEvent, JoinTokenRefusal};
use row_limits::{OncePerDayLimiter, RefusalRowLimiter};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Log searches and `log.level` select the audit by this name, which is older than the path of the module.
const LOG_TARGET: &str = "konsuld::cluster::audit";
/// Number of rows that wait to be written, which is impossible without a leader.
const QUEUED_ROWS_MAX: usize = 1024;
/// Pause between two tries to write, and between two sums of events without a row.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for the one attempt to write the remaining rows when the node stops.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The outcome of a successful event.
const OUTCOME_OK: &str = "ok";
/// Separates the address of a client from the node that received its request.
const ADDRESS_NODE_SEPARATOR: &str = " on ";

/// Returns the origin of an event for its row: the client's address, and the node that received the request. Both are in
/// one text, because rows have no separate field for the node that earlier releases could read.
pub fn format_origin(from: &str, node: &str) -> String {
    format!("{from}{ADDRESS_NODE_SEPARATOR}{node}").trim_start().to_owned()
}

/// Splits such a text into the address and the node. Rows of earlier releases name no node; it is empty for them.
pub fn split_origin(text: &str) -> (&str, &str) {
    let (from, node) = match text.strip_prefix(ADDRESS_NODE_SEPARATOR.trim_start()) {
        Some(node) => ("", node),
        None => text.rsplit_once(ADDRESS_NODE_SEPARATOR).unwrap_or((text, "")),
    };
    if is_node_name(node) { (from, node) } else { (text, "") }
}

/// An event for the audit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The kind of event: one of [`event`], or another noun and verb of the same form.
    pub kind: &'static str,
    /// The client that did it, or tried to: a node's name, or the known facts about another client.
    pub actor: String,
    /// The address that the request came from.
    pub client_address: String,
    /// The object of the event.
    pub target: String,
    pub outcome: Outcome,
}

/// The client that asked this node to create or join a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requester {
    pub actor: String,
    pub address: String,
    /// Whether the client asked for a new cluster without access control.
    pub wants_open_cluster: bool,
}

/// The result of an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// It was refused, for this reason.
    Refused(String),
    /// It is unknown whether it was done, or will be done later.
    Unknown(String),
}

/// The reason why a node may not join.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinRefusalReason {
    Token(JoinTokenRefusal),
    /// The proof was made with another token, or for another connection.
    BadProof,
    /// The request cannot be read.
    Malformed,
    /// There were too many attempts from this address.
    TooManyAttempts,
    /// The node id was removed from the cluster, or belongs to another node.
    NodeIdNotAllowed,
}

/// Records events. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Audit {
    shared: Arc<AuditState>,
}

#[derive(Debug)]
struct AuditState {
    clock: Clock,
    metrics: ClusterMetrics,
    queue: Mutex<Queue>,
    wake_writer: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    rows: VecDeque<Row>,
    /// Refused requests of API clients, and refused attempts to join.
    denied_attempts: RefusalRowLimiter,
    /// Refused connections. They have a limit of their own, so that they do not hide refused attempts to join.
    rejected_peers: RefusalRowLimiter,
    /// Failed logins, which are only logged.
    failed_logins: RefusalRowLimiter,
    /// Operations that programs repeat all day.
    routine_operations: OncePerDayLimiter,
    /// Number of events that were dropped because the queue was full, since the last sum.
    dropped_event_count: u64,
}

/// The row of a successful event, for a command that writes it together with its own change.
#[derive(Debug, Clone)]
pub struct SuccessRow {
    row: Row,
    origin: String,
}

impl SuccessRow {
    /// `node`: the name of this node.
    pub fn new(event: Event, node: &str) -> SuccessRow {
        let origin = format_origin(truncated(&event.client_address), node);
        SuccessRow { row: Row { time_ms: 0, event, outcome: OUTCOME_OK.to_owned() }, origin }
    }

    /// Returns the event without a time, which the command adds.
    pub fn to_state_event(&self) -> AuditEvent<'_> {
        self.row.to_state_event(&self.origin)
    }
}

/// An event with its time.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Row {
    time_ms: u64,
    event: Event,
    outcome: String,
}

impl JoinRefusalReason {
    /// Returns one word for metrics and log searches.
    pub fn label(self) -> &'static str {
        self.metric().word()
    }

    fn metric(self) -> JoinMetric {
        match self {
            JoinRefusalReason::Token(JoinTokenRefusal::Unknown) => JoinMetric::Unknown,
            JoinRefusalReason::Token(JoinTokenRefusal::Expired) => JoinMetric::Expired,
            JoinRefusalReason::Token(JoinTokenRefusal::UsedUp) => JoinMetric::UsedUp,
            JoinRefusalReason::Token(JoinTokenRefusal::Revoked) => JoinMetric::Revoked,
            JoinRefusalReason::BadProof => JoinMetric::BadProof,
            JoinRefusalReason::Malformed => JoinMetric::Malformed,
            JoinRefusalReason::TooManyAttempts => JoinMetric::TooMany,
            JoinRefusalReason::NodeIdNotAllowed => JoinMetric::NotAllowed,
        }
    }
}

impl Audit {
    /// Creates an audit. It writes no rows before [`Audit::run`].
    pub fn new(clock: Clock, metrics: ClusterMetrics) -> Audit {
        let shared = AuditState { clock, metrics, queue: Mutex::default(), wake_writer: Notify::new() };
        Audit { shared: Arc::new(shared) }
    }

    /// Records an event of a known client, whether it was done or refused.
    pub fn record(&self, event: Event) {
        log(&event);
        self.enqueue(event);
    }

    /// Records that a request of an API client was refused, or that the client disconnected before the response. The first attempts get
    /// rows, and the others are counted.
    pub fn record_failed_attempt(&self, event: Event) {
        if event.outcome == Outcome::Done || self.lock().denied_attempts.try_claim_row(&event, "") {
            self.record(event);
        } else {
            self.shared.metrics.suppressed_audit_events.inc();
        }
    }

    /// Records a successful operation that programs repeat all day. The first one of each client and topic in a day gets a row.
    pub fn record_once_per_day(&self, event: Event, topic: String) {
        let has_row = self.lock().routine_operations.try_claim_row(&event, topic, self.shared.clock.now());
        if has_row {
            self.record(event);
        }
    }

    /// Logs an event without a row, because the command that caused it writes its own: events of tokens.
    pub fn log_only(&self, event: &Event) {
        log(event);
    }

    /// Records that this node formed the cluster. `by` is the client that requested it; `None`: the configuration did.
    pub fn cluster_formed(&self, cluster_id: [u8; 16], by: Option<Requester>) {
        let by = by.unwrap_or_else(|| Requester {
            actor: "configuration".to_owned(),
            address: String::new(),
            wants_open_cluster: false,
        });
        let target = format!("cluster {}", uuid::Uuid::from_bytes(cluster_id));
        let Requester { actor, address, .. } = by;
        self.record(Event {
            kind: event::CLUSTER_INIT,
            actor,
            client_address: address,
            target,
            outcome: Outcome::Done,
        });
    }

    /// Records that a node joined. `by` describes what admitted it. The node id of an agent is 0.
    pub fn join_granted(&self, client_address: &str, name: &str, by: &str, node_id: u64) {
        self.shared.metrics.count_join(JoinMetric::Granted);
        let actor = name.to_owned();
        let client_address = client_address.to_owned();
        let target = if node_id == 0 { format!("agent {by}") } else { format!("node {node_id} {by}") };
        self.record(Event { kind: event::JOIN, actor, client_address, target, outcome: Outcome::Done });
    }

    /// Records that an unknown client tried to join. Every attempt is counted, and the first ones are logged.
    pub fn join_refused(&self, client_address: &str, name: &str, token: Option<TokenId>, why: JoinRefusalReason) {
        self.shared.metrics.count_join(why.metric());
        let actor = name.to_owned();
        let client_address = client_address.to_owned();
        let outcome = Outcome::Refused(why.label().to_owned());
        let event = Event { kind: event::JOIN, actor, client_address, target: describe_token(token), outcome };
        // A host with an old token tries again and again.
        let has_row = self.lock().denied_attempts.try_claim_row(&event, why.label());
        if has_row {
            self.record(event);
        } else {
            self.shared.metrics.suppressed_audit_events.inc();
        }
    }

    /// Records that a connection to the peer port was refused. The first ones are logged; the node's own metrics count all.
    pub fn peer_rejected(&self, client_address: &str, why: &str) {
        let actor = String::new();
        let client_address = client_address.to_owned();
        let outcome = Outcome::Refused(why.to_owned());
        let event =
            Event { kind: event::PEER_REFUSED, actor, client_address, target: "connection".to_owned(), outcome };
        let has_row = self.lock().rejected_peers.try_claim_row(&event, why);
        if has_row {
            self.record(event);
        }
    }

    /// Records that an unknown client failed to log in, or to get a signed token. The first attempts are logged; metrics count all.
    pub fn login_failed(&self, kind: &'static str, client_address: &str, target: &str, why: &str) {
        let client_address = client_address.to_owned();
        let target = target.to_owned();
        let outcome = Outcome::Refused(why.to_owned());
        let event = Event { kind, actor: String::new(), client_address, target, outcome };
        let is_logged = self.lock().failed_logins.try_claim_row(&event, &event.target);
        if is_logged {
            log(&event);
        }
    }

    /// Writes queued rows until `stop`, and then tries once more to write the rest.
    pub async fn run(self, consensus: Consensus, stop: CancellationToken) {
        let mut duplicate_processes = consensus.announcer().watch_duplicate_processes();
        while !stop.is_cancelled() {
            tokio::select! {
                () = self.shared.wake_writer.notified() => {}
                // `consensus` keeps the sender alive.
                _ = duplicate_processes.changed() => {
                    let duplicate = duplicate_processes.borrow_and_update().clone();
                    if let Some(duplicate) = duplicate {
                        self.record(duplicate_process_event(duplicate));
                    }
                }
                // Also wakes up without a new event, to log the sums.
                () = next_tick(WRITE_INTERVAL) => {}
                () = stop.cancelled() => break,
            }
            self.summarize_suppressed();
            // A write that is given up may still succeed. In that case the last try writes its rows twice.
            let Some(written) = stop.run_until_cancelled(self.write_queued_rows(&consensus)).await else { break };
            if let Err(error) = written {
                tracing::debug!(target: LOG_TARGET, %error, "the audit cannot be written; the node tries again");
                self.shared.wake_writer.notify_one();
                stop.run_until_cancelled(tokio::time::sleep(WRITE_INTERVAL)).await;
            }
        }
        self.summarize_suppressed();
        let written = tokio::time::timeout(FINAL_WRITE_TIMEOUT, self.write_queued_rows(&consensus)).await;
        let left = self.lock().rows.len();
        if left > 0 {
            tracing::warn!(
                target: LOG_TARGET,
                rows = left,
                done = written.is_ok(),
                "rows of the audit were not replicated; they are only in the log of this node"
            );
        }
    }

    /// Writes all queued rows.
    async fn write_queued_rows(&self, consensus: &Consensus) -> Result<(), ProposeError> {
        let node = &consensus.identity().name;
        loop {
            let rows: Vec<Row> = {
                let queue = self.lock();
                queue.rows.iter().take(AUDIT_BATCH_EVENTS_MAX).cloned().collect()
            };
            if rows.is_empty() {
                return Ok(());
            }
            let taken = rows.len();
            let rows = row_limits::drop_rows_over_quota(consensus, rows, self.shared.clock.wall().as_millis());
            let origins: Vec<String> =
                rows.iter().map(|row| format_origin(truncated(&row.event.client_address), node)).collect();
            let events: Vec<AuditEvent<'_>> =
                rows.iter().zip(&origins).map(|(row, origin)| row.to_state_event(origin)).collect();
            let written = if events.is_empty() { Ok(()) } else { consensus.propose(&events).await.map(drop) };
            match written {
                Ok(()) => {}
                // Trying again would not help, and would delay all later rows.
                Err(ProposeError::NotApplied(why)) => {
                    tracing::error!(
                        target: LOG_TARGET,
                        %why,
                        rows = events.len(),
                        "rows of the audit were refused; they are only in the log of this node"
                    );
                }
                Err(error) => return Err(error),
            }
            // Only this task removes rows, so the first ones are those that were written.
            self.lock().rows.drain(..taken);
        }
    }

    /// Reports the numbers of events without a row, if there are any.
    fn summarize_suppressed(&self) {
        let mut queue = self.lock();
        let lost = std::mem::take(&mut queue.dropped_event_count);
        let now = self.shared.clock.now();
        let denied = queue.denied_attempts.take_due_summaries(now);
        let rejected_peers = queue.rejected_peers.take_due_summaries(now);
        let failed_logins = queue.failed_logins.take_due_summaries(now);
        drop(queue);
        denied.into_iter().chain(rejected_peers).for_each(|event| self.record(event));
        failed_logins.iter().for_each(log);
        if lost > 0 {
            let actor = String::new();
            let client_address = String::new();
            let outcome = Outcome::Refused("left out".to_owned());
            let target = format!("and {lost} more events while the audit could not be written");
            self.record(Event { kind: event::SUPPRESSED_SUMMARY, actor, client_address, target, outcome });
        }
    }

    fn enqueue(&self, event: Event) {
        let time_ms = self.shared.clock.wall().as_millis();
        let outcome = event.outcome.text();
        let mut queue = self.lock();
        if queue.rows.len() >= QUEUED_ROWS_MAX {
            queue.dropped_event_count += 1;
            self.shared.metrics.lost_audit_events.inc();
            return;
        }
        queue.rows.push_back(Row { time_ms, event, outcome });
        drop(queue);
        self.shared.wake_writer.notify_one();
    }

    /// Locks the queue, which is consistent even after a panic.
    fn lock(&self) -> MutexGuard<'_, Queue> {
        lock(&self.shared.queue)
    }
}

impl Outcome {
    fn text(&self) -> String {
        match self {
            Outcome::Done => OUTCOME_OK.to_owned(),
            Outcome::Refused(why) => format!("refused: {why}"),
            Outcome::Unknown(why) => format!("unknown: {why}"),
        }
    }
}

impl Row {
    fn to_state_event<'r>(&'r self, origin: &'r str) -> AuditEvent<'r> {
        let Event { kind, actor, client_address: _, target, outcome: _ } = &self.event;
        AuditEvent {
            time_ms: self.time_ms,
            event: truncated(kind),
            client: truncated(actor),
            client_address: truncated(origin),
            target: truncated(target),
            outcome: truncated(&self.outcome),
        }
    }
}

fn duplicate_process_event(
    DuplicateProcess { id, name, rpc_address, original_rpc_address }: DuplicateProcess,
) -> Event {
    let target = format!("node {id}");
    let why = format!("another process with this identity runs at {original_rpc_address}");
    Event {
        kind: event::MEMBER_DUPLICATE,
        actor: name,
        client_address: rpc_address,
        target,
        outcome: Outcome::Refused(why),
    }
}

pub(crate) fn describe_token(token: Option<TokenId>) -> String {
    token.map_or_else(String::new, |id| format!("token {id}"))
}

/// Shortens a text from an unknown client, because the state rejects longer ones.
fn truncated(text: &str) -> &str {
    let end = (0..=text.len().min(AUDIT_TEXT_BYTES_MAX)).rev().find(|end| text.is_char_boundary(*end));
    &text[..end.unwrap_or(0)]
}

/// Logs an event. The names of the fields are an interface: log searches and alerts use them.
fn log(event: &Event) {
    let Event { kind: event, actor: who, client_address: from, target: what, outcome } = event;
    match outcome {
        Outcome::Done => tracing::info!(target: LOG_TARGET, event, who, from, what, outcome = OUTCOME_OK, "audit"),
        Outcome::Refused(_) | Outcome::Unknown(_) => {
            tracing::warn!(target: LOG_TARGET, event, who, from, what, outcome = outcome.text(), "audit")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Metrics;

    fn audit_with_metrics() -> (Audit, Metrics) {
        let metrics = Metrics::new("n", "c");
        (Audit::new(Clock::start(), metrics.cluster.clone()), metrics)
    }

    fn event(target: &str) -> Event {
        let (actor, client_address, target) = ("n1".to_owned(), "10.0.0.1:1".to_owned(), target.to_owned());
        Event { kind: event::JOIN, actor, client_address, target, outcome: Outcome::Done }
    }

    #[test]
    fn repeated_refused_joins_get_only_three_audit_rows_but_all_count_in_the_metrics() {
        let (audit, metrics) = audit_with_metrics();
        for _ in 0..1000 {
            audit.join_refused("10.0.0.9:1", "stranger", TokenId::parse("abcdefg2"), JoinRefusalReason::BadProof);
        }
        let reported = audit.lock().rows.len();
        assert_eq!(reported, 3, "as for other attempts of one client");
        let suppressed = 997;
        let text = metrics.encode();
        assert!(
            text.contains("konsul_join_attempts_total{cluster=\"c\",node=\"n\",result=\"bad_proof\"} 1000"),
            "{text}"
        );
        assert!(
            text.contains(&format!("konsul_audit_suppressed_total{{cluster=\"c\",node=\"n\"}} {suppressed}")),
            "{text}"
        );
        let row = audit.lock().rows[0].clone();
        let reported = row.to_state_event(&row.event.client_address);
        assert_eq!((reported.event, reported.client, reported.target), ("join", "stranger", "token abcdefg2"));
        assert_eq!((reported.client_address, reported.outcome), ("10.0.0.9:1", "refused: bad_proof"));
    }

    /// Log searches and alerts depend on this format.
    #[test]
    fn events_are_logged_with_stable_fields() {
        let lines = Arc::new(Mutex::new(Vec::new()));
        let written = Arc::clone(&lines);
        let writer = move || CapturedLog(Arc::clone(&written));
        // If the process has a single dispatcher, another test's thread that reaches these events first disables them
        // for all threads.
        let _other = tracing::Dispatch::new(tracing_subscriber::fmt().with_writer(std::io::sink).finish());
        let json = tracing_subscriber::fmt().json().without_time().with_writer(writer).finish();
        tracing::subscriber::with_default(json, || {
            let (audit, _) = audit_with_metrics();
            audit.join_granted("10.0.0.1:1", "n4", "token abcdefg2", 9);
            audit.join_refused("10.0.0.9:1", "n5", None, JoinRefusalReason::Token(JoinTokenRefusal::Expired));
        });
        let lines = String::from_utf8(lines.lock().unwrap().clone()).unwrap();
        let reported: Vec<serde_json::Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let expected = [
            ("INFO", "n4", "10.0.0.1:1", "node 9 token abcdefg2", "ok"),
            ("WARN", "n5", "10.0.0.9:1", "", "refused: expired"),
        ];
        assert_eq!(reported.len(), expected.len(), "{lines}");
        for (reported, (level, who, from, what, outcome)) in reported.iter().zip(expected) {
            let fields = serde_json::json!({
                "message": "audit", "event": "join", "who": who, "from": from, "what": what, "outcome": outcome,
            });
            assert_eq!((&reported["level"], &reported["fields"]), (&level.into(), &fields));
        }
    }

    struct CapturedLog(Arc<Mutex<Vec<u8>>>);

    impl std::io::Write for CapturedLog {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn audit_rows_of_refused_connections_are_limited_per_reason_and_separately_from_refused_joins() {
        let (audit, _) = audit_with_metrics();
        for why in ["certificate", "handshake"] {
            (0..1000).for_each(|_| audit.peer_rejected("10.0.0.9", why));
        }
        for client in 0..100 {
            audit.peer_rejected(&format!("10.0.1.{client}"), "certificate");
        }
        let before = audit.lock().rows.len();
        assert_eq!(before, 2 * 3 + 30);
        audit.join_refused("10.0.0.9:1", "stranger", None, JoinRefusalReason::BadProof);
        assert_eq!(audit.lock().rows.len(), before + 1);
    }

    #[test]
    fn unwritten_events_are_bounded_and_their_loss_is_reported() {
        let (audit, metrics) = audit_with_metrics();
        for n in 0..QUEUED_ROWS_MAX + 5 {
            audit.record(event(&n.to_string()));
        }
        assert_eq!(audit.lock().rows.len(), QUEUED_ROWS_MAX);
        assert!(metrics.encode().contains("konsul_audit_lost_total{cluster=\"c\",node=\"n\"} 5"));
        audit.lock().rows.clear();
        audit.summarize_suppressed();
        let rows: Vec<String> = audit.lock().rows.iter().map(|row| row.event.target.clone()).collect();
        assert_eq!(rows, ["and 5 more events while the audit could not be written"]);
    }

    #[test]
    fn a_long_audit_target_is_truncated_at_a_character_boundary() {
        let row = Row { time_ms: 1, event: event(&"é".repeat(400)), outcome: OUTCOME_OK.to_owned() };
        assert_eq!(row.to_state_event("").target.len(), 512);
        let row = Row { event: event(&format!("x{}", "é".repeat(400))), ..row };
        assert_eq!(row.to_state_event("").target.len(), 511);
    }

    #[test]
    fn the_origin_of_an_audit_row_is_parsed_in_the_current_and_the_earlier_format() {
        let table = [
            (("10.0.0.9:555", "n2"), "10.0.0.9:555 on n2"),
            (("admin socket", "n2.example"), "admin socket on n2.example"),
            (("", "n2"), "on n2"),
            // Rows in the format of earlier releases.
            (("10.0.0.9:555", ""), "10.0.0.9:555"),
            (("", ""), ""),
            (("a stranger on a hill", ""), "a stranger on a hill"),
        ];
        for ((from, node), text) in table {
            assert_eq!(split_origin(text), (from, node));
            if !node.is_empty() {
                assert_eq!(format_origin(from, node), text);
            }
        }
    }
}
