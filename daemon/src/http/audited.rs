//! Audit events for operations that go through the API: transfers of leadership, changes of autopilot's settings, replaced data,
//! and deletions of many keys at once.

use crate::acl::without_secrets;
use crate::audit::{Audit, Event, Outcome, SuccessRow, event};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::query::quoted;
use konsul_api::audit::DeletedPrefixes;
use konsul_replication::raft::{Consensus, Peer, TransferError};
use konsul_state::{KvWrite, StateError};
use serde_json::Value;
use std::fmt::Display;
use std::time::Duration;

/// Smaller deletions are everyday work of programs, and would push all other events out of the audit. So it has only the first one of each
/// client and prefix in a day.
const BULK_DELETE_KEYS_MIN: u64 = 100;
/// Up to this number, keys are counted before they are deleted.
const COUNTED_KEYS_MAX: usize = 1_000;

/// An operation that a client has started. It may continue after the client has disconnected, and the audit records it in any case.
pub(crate) struct AuditedOperation {
    audit: Audit,
    consensus: Consensus,
    /// The event to record, or `None` if the audit has it already.
    unrecorded_event: Option<Event>,
}

impl AuditedOperation {
    pub(crate) fn begin(
        context: &MemberContext,
        request: &ApiRequest<'_>,
        kind: &'static str,
        target: String,
    ) -> AuditedOperation {
        let actor = context.audit_name(request);
        let client_address = request.client.to_string();
        // This outcome is recorded if the operation is dropped before it has a result.
        let outcome = Outcome::Unknown("the client disconnected before the response".to_owned());
        AuditedOperation {
            audit: context.cluster.audit.clone(),
            consensus: context.cluster.consensus.clone(),
            unrecorded_event: Some(Event { kind, actor, client_address, target, outcome }),
        }
    }

    /// Replaces the description of the operation, now that its details are known.
    pub(crate) fn set_description(&mut self, description: String) {
        if let Some(event) = &mut self.unrecorded_event {
            event.target = description;
        }
    }

    /// Sets the outcome. The event is recorded when the operation is dropped.
    pub(crate) fn record_result<T, E: Display>(self, result: &Result<T, E>) {
        self.record_outcome(match result {
            Ok(_) => Outcome::Done,
            Err(error) => Outcome::Refused(error.to_string()),
        });
    }

    /// Drops the operation, which records its event with this outcome.
    fn record_outcome(mut self, outcome: Outcome) {
        if let Some(event) = &mut self.unrecorded_event {
            event.outcome = outcome;
        }
    }

    /// Returns the row for a command that records its own success.
    pub(crate) fn success_row(&self) -> SuccessRow {
        let event = self.unrecorded_event.clone().expect("recording consumes the operation");
        SuccessRow::new(event, &self.consensus.identity().name)
    }

    /// Only logs the event, because the command has written the [`AuditedOperation::success_row`].
    pub(crate) fn log_success(mut self) {
        if let Some(event) = self.take_event() {
            self.audit.log_only(&Event { outcome: Outcome::Done, ..event });
        }
    }

    /// Records that the outcome is unknown, for this reason.
    pub(crate) fn record_unknown(self, reason: String) {
        self.record_outcome(Outcome::Unknown(reason));
    }

    /// Records a successful operation that programs repeat all day. `topic` tells the operations of one client apart.
    fn record_success_once_per_day(mut self, topic: String) {
        if let Some(event) = self.take_event() {
            self.audit.record_once_per_day(Event { outcome: Outcome::Done, ..event }, topic);
        }
    }

    /// Returns the event without the secrets of tokens. Its texts repeat what the client has sent as a name or an id.
    fn take_event(&mut self) -> Option<Event> {
        let event = self.unrecorded_event.take()?;
        let clean = |text: &str| without_secrets(self.consensus.state().view(), text);
        let outcome = match event.outcome {
            Outcome::Refused(why) => Outcome::Refused(clean(&why)),
            other @ (Outcome::Done | Outcome::Unknown(_)) => other,
        };
        Some(Event { target: clean(&event.target), outcome, ..event })
    }

    /// Drops the event, because nothing happened.
    pub(crate) fn discard(mut self) {
        self.unrecorded_event = None;
    }
}

impl Drop for AuditedOperation {
    fn drop(&mut self) {
        if let Some(event) = self.take_event() {
            self.audit.record_failed_attempt(event);
        }
    }
}

/// Logs an operation without a row in the audit: because the state machine writes it, or because it would fill the audit.
pub(crate) fn log_without_audit_row(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    kind: &'static str,
    target: String,
) {
    let actor = context.audit_name(request);
    let client_address = request.client.to_string();
    context.cluster.audit.log_only(&Event { kind, actor, client_address, target, outcome: Outcome::Done });
}

/// Moves leadership to the named member, or to the best follower. Returns the old leader, the new leader, and the time that the transfer
/// took.
pub(crate) async fn transfer_leadership(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    to: Option<&str>,
) -> Result<(Peer, Peer, Duration), TransferError> {
    let description = match to {
        Some(name) => format!("to {name}"),
        None => "to any voter".to_owned(),
    };
    let mut attempt = AuditedOperation::begin(context, request, event::LEADER_TRANSFER, description);
    let moved = context.cluster.consensus.membership().transfer_leadership(to).await;
    if let Ok((from, to, _)) = &moved {
        attempt.set_description(format!("from {} to {}", from.info.name, to.info.name));
    }
    attempt.record_result(&moved);
    moved
}

/// Runs an operation that deletes everything under these prefixes, and records the client. `is_done` returns whether a result means that
/// the operation had an effect. A deletion of many or all keys is always recorded. A smaller one is recorded if it succeeds, once per
/// day for each client and top-level prefix.
pub(crate) async fn audit_deletion<T, E: Display>(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    prefixes: &[&[u8]],
    proposed: impl Future<Output = Result<T, E>>,
    is_done: impl FnOnce(&T) -> bool,
) -> Result<T, E> {
    if prefixes.is_empty() {
        return proposed.await;
    }
    // Writes of keys are answered before the state is committed.
    let watches = context.cluster.consensus.watches();
    watches.until_acked_writes_visible().await;
    // Counted before, because a follower applies the deletion only after its client has the response.
    let counted = count_keys(context, prefixes).unwrap_or(0);
    if counted == 0 {
        return proposed.await;
    }
    // The number of all keys is cheap to read. It shows how many keys of a large tree are gone, also if the outcome is unknown.
    let total_before = total_key_count(context);
    let mut attempt =
        AuditedOperation::begin(context, request, event::KV_DELETE_PREFIX, describe_deletion(prefixes, None));
    let result = proposed.await;
    watches.until_acked_writes_visible().await;
    let decrease = total_before.saturating_sub(total_key_count(context));
    let deleted = if result.as_ref().is_ok_and(is_done) { counted.max(decrease) } else { decrease };
    attempt.set_description(describe_deletion(prefixes, Some(deleted)));

    let covers_all_keys = prefixes.contains(&b"".as_slice());
    if deleted >= BULK_DELETE_KEYS_MIN || (deleted > 0 && covers_all_keys) {
        attempt.record_result(&result);
    } else if deleted > 0 && result.is_ok() {
        attempt.record_success_once_per_day(top_level_prefix(prefixes));
    } else {
        attempt.discard();
    }
    result
}

/// Returns the number of all keys, or 0 if the state cannot be read.
fn total_key_count(context: &MemberContext) -> u64 {
    context.cluster.consensus.state().view().and_then(|view| view.key_count()).unwrap_or(0)
}

/// Counts the keys under these prefixes, each up to [`COUNTED_KEYS_MAX`].
fn count_keys(context: &MemberContext, prefixes: &[&[u8]]) -> Result<u64, StateError> {
    let view = context.cluster.consensus.state().view()?;
    let counts = prefixes.iter().map(|prefix| view.kv_count(prefix, COUNTED_KEYS_MAX));
    let found = counts.sum::<Result<usize, StateError>>()?;
    Ok(u64::try_from(found).unwrap_or(u64::MAX))
}

/// Returns the top-level prefix of the first prefix.
fn top_level_prefix(prefixes: &[&[u8]]) -> String {
    let top = prefixes.first().and_then(|prefix| prefix.split(|byte| *byte == b'/').next());
    quoted(top.unwrap_or_default())
}

/// Returns the prefixes under which these writes delete every key.
pub(crate) fn deleted_prefixes<'c>(writes: impl IntoIterator<Item = &'c KvWrite<'c>>) -> Vec<&'c [u8]> {
    let tree = |write: &'c KvWrite<'c>| match *write {
        KvWrite::DeleteTree { prefix } => Some(prefix),
        KvWrite::Set { .. } | KvWrite::Cas { .. } | KvWrite::Delete { .. } | KvWrite::DeleteCas { .. } => None,
    };
    writes.into_iter().filter_map(tree).collect()
}

fn describe_deletion(prefixes: &[&[u8]], deleted_count: Option<u64>) -> String {
    let prefixes = DeletedPrefixes::new(prefixes).encode();
    match deleted_count {
        Some(count) => format!("{prefixes}: about {count}"),
        None => prefixes,
    }
}

/// Returns the differences of the second JSON object from the first as `name=value`. A field that it lacks has its default.
pub(crate) fn describe_changes(before: &Value, after: &Value) -> String {
    let Value::Object(before) = before else { return String::new() };
    let Value::Object(after) = after else { return String::new() };
    let changed = after.iter().filter(|(name, value)| before.get(*name) != Some(value));
    let changed = changed.map(|(name, value)| format!("{name}={value}"));
    let unset = before.keys().filter(|name| !after.contains_key(*name)).map(|name| format!("{name}=default"));
    let changes: Vec<String> = changed.chain(unset).collect();
    if changes.is_empty() { "nothing changed".to_owned() } else { changes.join(" ") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn changes_are_described_with_their_new_values() {
        let before = json!({"MinQuorum": 0, "CleanupDeadServers": true, "LastContactThreshold": "200ms"});
        let after = json!({"MinQuorum": 3, "CleanupDeadServers": true, "LastContactThreshold": "1s", "New": false});
        assert_eq!(describe_changes(&before, &after), r#"LastContactThreshold="1s" MinQuorum=3 New=false"#);
        assert_eq!(describe_changes(&after, &after), "nothing changed");
        assert_eq!(describe_changes(&json!({"DeadServerThreshold": "1m"}), &json!({})), "DeadServerThreshold=default");
    }

    #[test]
    fn the_audit_row_of_a_deletion_gives_the_prefixes_and_the_number_of_deleted_keys() {
        let (a, b) = (KvWrite::DeleteTree { prefix: b"a/" }, KvWrite::DeleteTree { prefix: b"b/" });
        let (one, all) = (KvWrite::Delete { key: b"c" }, KvWrite::DeleteTree { prefix: b"" });
        let reported = |writes: &[KvWrite<'_>]| describe_deletion(&deleted_prefixes(writes), Some(100));
        assert_eq!(reported(&[a]), r#"the keys under "a/": about 100"#);
        assert_eq!(reported(&[a, one, b]), r#"the keys under "a/", "b/": about 100"#);
        assert_eq!(reported(&[a, all]), "all keys: about 100");
        assert!(deleted_prefixes([&one]).is_empty());
    }
}
