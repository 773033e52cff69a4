//! Lists the writes that a node has in its log, and that the cluster which it joins again does not have.
//!
//! The file has one JSON object per line, in the order of the log. The log contains requests, not outcomes: a conditional write may have
//! failed, and the last writes may never have been acknowledged.

use super::{network_runtime, open_storage};
use crate::cluster::quorum_loss_recovery::{LastRetainedEntry, QuorumLossRecovery, ReportedRetainedEntry};
use crate::config::Config;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use konsul_api::epoch::recovery_count;
use konsul_api::recover::DiscardedWrites;
use konsul_api::time::rfc3339;
use konsul_replication::durable;
use konsul_replication::raft_types::{Entry, EntryPayload, LogId};
use konsul_replication::storage::{Identity, LogStore, OfflineNodeSummary};
use konsul_replication::telemetry::chain;
use konsul_state::{Command, DecodeError, KvWrite, LockWrite, TxnOp, command_of_entry, times_of_entry};
use serde_json::{Value, json};
use std::fs::OpenOptions;
use std::io::{self, BufWriter, Write as _};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// The beginning of the name of a list.
const LIST_FILE_PREFIX: &str = "discarded-writes";
/// Bytes of the log that are read at once.
const LOG_READ_BYTES_MAX: usize = 4 << 20;

/// Writes a file with the writes after the fork point of the two logs, if there are any. `old_data`: the data of this node. `joined`: its
/// new identity. A failure does not keep the node from joining, because its data is kept.
pub(super) fn save_list(
    config: &Config,
    old_data: &OfflineNodeSummary,
    joined: &Identity,
    reported: ReportedRetainedEntry,
) -> DiscardedWrites {
    let Some(before) = &old_data.identity else { return incomplete_summary("its log cannot be read".to_owned()) };
    let dir = &config.storage.data_dir;
    // This node may give up a take-over of its own, of which the cluster knows nothing.
    let retained_entry = match QuorumLossRecovery::load_file(dir) {
        Ok(Some(own)) if own.epoch == before.epoch && own.last_retained_entry.ended_epoch == joined.epoch => {
            ReportedRetainedEntry(Some(own.last_retained_entry))
        }
        Ok(_) | Err(_) => reported,
    };
    let fork = match find_fork_point(before, joined, retained_entry) {
        Ok(None) if has_list_file(dir) => return summary_citing_earlier_run(dir),
        Ok(Some(fork)) if old_data.last.is_some_and(|last| is_after_fork_point(last, fork)) => fork,
        // The logs do not part, or this one ends at the fork point.
        Ok(_) => return DiscardedWrites::default(),
        Err(why) => return incomplete_summary(why.to_owned()),
    };
    let index_after = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
    let indexes = index_after(old_data.last_purged)..index_after(old_data.last);
    let incomplete = (indexes.start > fork.index + 1)
        .then(|| format!("its log begins at index {}, and earlier writes are only in its snapshot", indexes.start));
    let path = dir.join(format!("{LIST_FILE_PREFIX}-e{}.jsonl", before.epoch));
    match write_list(config, indexes, fork, &path) {
        Ok(count) => DiscardedWrites { count, file: (count > 0).then(|| path.display().to_string()), incomplete },
        Err(error) => incomplete_summary(format!("list them in {}: {}", path.display(), chain(&error))),
    }
}

/// Describes the writes if an earlier run may have set the data aside.
pub(super) fn summary_citing_earlier_run(dir: &Path) -> DiscardedWrites {
    incomplete_summary(format!("an earlier run has listed any in {}/{LIST_FILE_PREFIX}-*", dir.display()))
}

fn has_list_file(dir: &Path) -> bool {
    let mut files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    files.any(|file| file.file_name().to_string_lossy().starts_with(LIST_FILE_PREFIX))
}

fn incomplete_summary(why: String) -> DiscardedWrites {
    DiscardedWrites { incomplete: Some(why), ..DiscardedWrites::default() }
}

/// Returns where the log of this node and that of the cluster part; `None`: they do not. The error is the reason why that is unknown.
fn find_fork_point(
    before: &Identity,
    joined: &Identity,
    ReportedRetainedEntry(reported): ReportedRetainedEntry,
) -> Result<Option<LastRetainedEntry>, &'static str> {
    if before.cluster_id != joined.cluster_id {
        return Err("it joins another cluster");
    }
    if before.epoch == joined.epoch {
        return Ok(None);
    }
    let fork = reported.ok_or("the cluster has no record of its recovery")?;
    let missed_only_last_recovery = before.epoch == fork.ended_epoch;
    let has_taken_over_itself = recovery_count(before.epoch) > recovery_count(fork.ended_epoch);
    if missed_only_last_recovery || has_taken_over_itself {
        return Ok(Some(fork));
    }
    Err("the cluster was recovered more than once without it")
}

/// The survivor may have had entries that a later leader has replaced here, so the index alone does not decide.
fn is_after_fork_point(id: LogId, fork: LastRetainedEntry) -> bool {
    id.index > fork.index || id.committed_leader_id().term > fork.term
}

/// Writes the list to a temporary file, and returns the number of its lines. Only a complete list with at least one line is renamed to
/// `path`; any other is removed.
fn write_list(config: &Config, indexes: Range<u64>, fork: LastRetainedEntry, path: &Path) -> io::Result<u64> {
    let runtime = network_runtime().map_err(|error| io::Error::other(error.message))?;
    let storage = open_storage(config).map_err(io::Error::other)?;
    let part = path.with_extension("part");
    let written = write_lines(&storage.log, indexes, fork, &part);
    let finished = match written {
        Ok(1..) => durable::rename(&part, path),
        Ok(0) | Err(_) => durable::remove(&part).map(drop),
    };
    finished.map_err(io::Error::other)?;
    runtime.block_on(storage.close())?;
    written
}

/// Writes one line for each client write after `fork`, reading the log at `indexes` in batches. Returns the number of lines.
fn write_lines(log: &LogStore, mut indexes: Range<u64>, fork: LastRetainedEntry, path: &Path) -> io::Result<u64> {
    let mut file = BufWriter::new(OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?);
    let mut count = 0;
    while !indexes.is_empty() {
        let entries = log.entries(indexes.start, indexes.end, LOG_READ_BYTES_MAX)?.unwrap_or_default();
        let last = entries.last().ok_or_else(|| io::Error::other(format!("the log lacks entry {}", indexes.start)))?;
        indexes.start = last.log_id.index + 1;
        for entry in entries.iter().filter(|entry| is_after_fork_point(entry.log_id, fork)) {
            for line in log_entry_lines(entry).map_err(io::Error::other)? {
                writeln!(file, "{line}")?;
                count += 1;
            }
        }
    }
    file.into_inner()?.sync_all()?;
    Ok(count)
}

fn log_entry_lines(entry: &Entry) -> Result<Vec<Value>, DecodeError> {
    let EntryPayload::Normal(proposal) = &entry.payload else { return Ok(Vec::new()) };
    let mut lines = client_write_lines(command_of_entry(&proposal.0)?, false)?;
    for line in &mut lines {
        line["index"] = json!(entry.log_id.index);
        line["time"] = json!(times_of_entry(&proposal.0).map(|times| rfc3339(times.wall_ms)));
    }
    Ok(lines)
}

/// Describes the writes of clients in a command. Nodes also write, for example the results of checks. `is_of_client`: whether the command
/// was wrapped in a check of a client's permissions.
fn client_write_lines(command: &[u8], is_of_client: bool) -> Result<Vec<Value>, DecodeError> {
    let line_if_of_client = |op: &str| if is_of_client { vec![json!({ "op": op })] } else { Vec::new() };
    Ok(match Command::decode(command)? {
        Command::Group(members) => {
            members.into_iter().map(|member| client_write_lines(member, false)).collect::<Result<Vec<_>, _>>()?.concat()
        }
        Command::AclChecked { command, .. } => client_write_lines(command, true)?,
        Command::Kv(write) => vec![kv_write_line(write)],
        Command::Batch(batch) => batch.ops.into_iter().map(kv_write_line).collect(),
        Command::Txn(ops) => ops.iter().filter_map(txn_line).collect(),
        Command::Lock(lock) => vec![lock_line(&lock)],
        Command::Session(_) => line_if_of_client("session"),
        Command::Catalog(_) => line_if_of_client("catalog"),
        Command::Acl(_) => line_if_of_client("acl"),
        Command::PreparedQuery(_) => line_if_of_client("query"),
        Command::Event(_) => line_if_of_client("event"),
        _of_the_cluster => line_if_of_client("cluster"),
    })
}

fn txn_line(op: &TxnOp<'_>) -> Option<Value> {
    match op {
        TxnOp::Write(write) => Some(kv_write_line(*write)),
        TxnOp::Lock(lock) => Some(lock_line(lock)),
        TxnOp::Catalog(_) => Some(json!({ "op": "catalog" })),
        TxnOp::Get { .. }
        | TxnOp::GetTree { .. }
        | TxnOp::CheckIndex { .. }
        | TxnOp::CheckNotExists { .. }
        | TxnOp::CheckSession { .. } => None,
    }
}

fn kv_write_line(write: KvWrite<'_>) -> Value {
    match write {
        KvWrite::Set { key, value, flags } => with_value(op_and_key_line("set", key), value, flags),
        KvWrite::Cas { key, value, flags, .. } => with_value(op_and_key_line("cas", key), value, flags),
        KvWrite::Delete { key } => op_and_key_line("delete", key),
        KvWrite::DeleteCas { key, .. } => op_and_key_line("delete-cas", key),
        KvWrite::DeleteTree { prefix } => op_and_key_line("delete-tree", prefix),
    }
}

fn lock_line(lock: &LockWrite<'_>) -> Value {
    with_value(op_and_key_line(if lock.acquire { "lock" } else { "unlock" }, lock.key), lock.value, lock.flags)
}

/// Keys, values and flags have the fields of `konsulctl kv export`.
fn op_and_key_line(op: &str, key: &[u8]) -> Value {
    match std::str::from_utf8(key) {
        Ok(key) => json!({ "op": op, "key": key }),
        Err(_) => json!({ "op": op, "key_base64": STANDARD.encode(key) }),
    }
}

fn with_value(mut line: Value, value: &[u8], flags: u64) -> Value {
    line["value"] = json!(STANDARD.encode(value));
    line["flags"] = json!(flags);
    line
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_state::{CatalogWrite, Registration};

    fn encoded(command: &Command<'_>) -> Vec<u8> {
        let mut bytes = Vec::new();
        command.encode(&mut bytes);
        bytes
    }

    #[test]
    fn the_list_of_discarded_writes_has_client_writes_but_no_internal_ones() {
        let set = encoded(&Command::Kv(KvWrite::Set { key: b"a", value: b"v", flags: 7 }));
        let txn =
            encoded(&Command::Txn(vec![TxnOp::Get { key: b"a" }, TxnOp::Write(KvWrite::Delete { key: b"\xff" })]));
        let of_node = encoded(&Command::Catalog(CatalogWrite::Register(Registration::default())));
        let of_client = encoded(&Command::AclChecked { known: 0, basis: None, by: None, command: &of_node });
        let group = encoded(&Command::Group(vec![&set, &of_node, &txn, &of_client]));
        let expected = [
            json!({ "op": "set", "key": "a", "value": "dg==", "flags": 7 }),
            json!({ "op": "delete", "key_base64": "/w==" }),
            json!({ "op": "catalog" }),
        ];
        assert_eq!(client_write_lines(&group, false).unwrap(), expected);
    }

    #[test]
    fn the_fork_point_applies_to_the_ended_epoch_and_to_concurrent_recoveries() {
        let identity =
            |epoch| Identity { cluster_id: [7; 16], node_id: 1, name: String::new(), is_founder: false, epoch };
        let fork = LastRetainedEntry { ended_epoch: 1_000_001, term: 3, index: 9 };
        let found = |epoch, reported| {
            find_fork_point(&identity(epoch), &identity(2_000_002), ReportedRetainedEntry(reported)).ok()
        };
        let table = [
            (2_000_002, Some(None)),
            (1_000_001, Some(Some(fork))),
            (2_000_007, Some(Some(fork))),
            (1_000_007, None),
            (0, None),
        ];
        for (epoch, expected) in table {
            assert_eq!(found(epoch, Some(fork)), expected, "{epoch}");
        }
        assert_eq!(found(1_000_001, None), None);
    }
}
