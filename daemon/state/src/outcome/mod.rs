//! The outcome of a command, as its proposer receives it.

mod join_token;
mod txn;
mod version_7;

pub use join_token::{JoinRole, JoinTokenRefusal};
pub use txn::{TxnEntry, TxnFailure, TxnFailureCause, TxnResult};
pub(crate) use version_7::{NOT_UNDOABLE_PREFIX, NOT_UNDOABLE_SUFFIX};

use crate::codec::{DecodeError, Reader, Writer};
use crate::fields::{Decode, Encode};

/// The outcome of one command.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Outcome {
    /// The command was applied and has no result.
    #[default]
    None,
    /// Whether a single write was applied. It is false if the condition did not hold.
    Written(bool),
    /// The results of a transaction, or every failed operation. In the latter case nothing was written.
    Txn(Result<Vec<TxnResult>, Vec<TxnFailure>>),
    /// The results of a batch.
    Batch {
        /// Whether the batch was applied. It is false only if the batch was atomic and undone.
        applied: bool,
        /// For each operation, whether its condition held.
        results: Vec<bool>,
    },
    /// A node id was granted.
    Admitted {
        /// The id. It was never granted before.
        node_id: u64,
    },
    /// A step of a restore was applied.
    Restored {
        /// The number of entries that are staged so far, or now in place.
        entries: u64,
    },
    /// The state machine refused the command. The text contains the reason and what to do.
    Refused(String),
    /// The command was not applied, because the history cannot keep the old values, for this reason.
    NotUndoable(String),
    /// The role in which a node may join with a token, or the reason for a refusal.
    JoinTokenUsed(Result<JoinRole, JoinTokenRefusal>),
    /// The outcome of each command in a group.
    Group(Vec<Outcome>),
    /// The command was not applied, because permissions were revoked after the client's permissions were checked.
    Outdated,
}

const FORMAT_VERSION: u8 = 1;

/// The kind of an outcome, which follows the format version. A number is never reused.
mod kind {
    pub(super) const TAG_NONE: u8 = 0;
    pub(super) const TAG_WRITTEN: u8 = 1;
    pub(super) const TAG_TXN: u8 = 2;
    pub(super) const TAG_TXN_FAILED: u8 = 3;
    pub(super) const TAG_BATCH: u8 = 4;
    pub(super) const TAG_ADMITTED: u8 = 5;
    pub(super) const TAG_RESTORED: u8 = 6;
    pub(super) const TAG_REFUSED: u8 = 7;
    pub(super) const TAG_TOKEN_USED: u8 = 8;
    pub(super) const TAG_TOKEN_REFUSED: u8 = 9;
    pub(super) const TAG_GROUP: u8 = 20;
    pub(super) const TAG_TXN_EXTENDED: u8 = 21;
    pub(super) const TAG_ACL_CHECK_OUTDATED: u8 = 22;
    pub(super) const TAG_NOT_UNDOABLE: u8 = 23;
    pub(super) const TAG_TXN_FAILED_WITH_CAUSES: u8 = 24;
}

impl Outcome {
    /// Appends the encoded outcome: the format version, followed by the fields.
    pub fn encode(&self, out: &mut Writer) {
        out.u8(FORMAT_VERSION);
        match self {
            Outcome::None => out.u8(kind::TAG_NONE),
            Outcome::Written(held) => put_tagged(kind::TAG_WRITTEN, held, out),
            Outcome::Txn(Ok(results)) => put_txn_results(results, out),
            Outcome::Txn(Err(failures)) => put_txn_failures(failures, out),
            Outcome::Batch { applied, results } => {
                put_tagged(kind::TAG_BATCH, applied, out);
                results.put(out);
            }
            Outcome::Admitted { node_id } => put_tagged(kind::TAG_ADMITTED, node_id, out),
            Outcome::Restored { entries } => put_tagged(kind::TAG_RESTORED, entries, out),
            Outcome::Outdated => out.u8(kind::TAG_ACL_CHECK_OUTDATED),
            Outcome::Refused(why) => put_tagged(kind::TAG_REFUSED, why, out),
            Outcome::NotUndoable(obstacle) => put_tagged(kind::TAG_NOT_UNDOABLE, obstacle, out),
            Outcome::JoinTokenUsed(Ok(role)) => put_tagged(kind::TAG_TOKEN_USED, role, out),
            Outcome::JoinTokenUsed(Err(refusal)) => put_tagged(kind::TAG_TOKEN_REFUSED, refusal, out),
            Outcome::Group(members) => {
                out.u8(kind::TAG_GROUP);
                out.usize(members.len());
                members.iter().for_each(|member| member.encode(out));
            }
        }
    }

    /// Decodes an outcome.
    pub fn decode(from: &mut Reader<'_>) -> Result<Outcome, DecodeError> {
        from.expect_version("outcome version", FORMAT_VERSION)?;
        match from.u8("outcome kind")? {
            // The members of a group cannot be groups, so the recursion is bounded for any input.
            kind::TAG_GROUP => Ok(Outcome::Group(from.list("outcomes", |from| {
                from.expect_version("outcome version", FORMAT_VERSION)?;
                let kind = from.u8("outcome kind")?;
                Outcome::decode_single(kind, from)
            })?)),
            kind => Outcome::decode_single(kind, from),
        }
    }

    fn decode_single(kind: u8, from: &mut Reader<'_>) -> Result<Outcome, DecodeError> {
        Ok(match kind {
            kind::TAG_NONE => Outcome::None,
            kind::TAG_WRITTEN => Outcome::Written(from.bool("written")?),
            kind::TAG_TXN => {
                Outcome::Txn(Ok(from.list("results", |from| TxnEntry::get(from, "key").map(TxnResult::Key))?))
            }
            kind::TAG_TXN_EXTENDED => Outcome::Txn(Ok(Vec::get(from, "results")?)),
            kind::TAG_TXN_FAILED => Outcome::Txn(Err(Vec::get(from, "failures")?)),
            kind::TAG_TXN_FAILED_WITH_CAUSES => Outcome::Txn(Err(from.list("failures", |from| {
                let (failure, cause) = Decode::get(from, "failure")?;
                Ok(TxnFailure { cause, ..failure })
            })?)),
            kind::TAG_NOT_UNDOABLE => Outcome::NotUndoable(String::get(from, "obstacle")?),
            kind::TAG_BATCH => Outcome::Batch { applied: from.bool("applied")?, results: Vec::get(from, "results")? },
            kind::TAG_ACL_CHECK_OUTDATED => Outcome::Outdated,
            kind::TAG_ADMITTED => Outcome::Admitted { node_id: from.u64("node id")? },
            kind::TAG_RESTORED => Outcome::Restored { entries: from.u64("entries")? },
            kind::TAG_REFUSED => Outcome::Refused(String::get(from, "reason")?),
            kind::TAG_TOKEN_USED => Outcome::JoinTokenUsed(Ok(JoinRole::get(from, "role")?)),
            kind::TAG_TOKEN_REFUSED => Outcome::JoinTokenUsed(Err(JoinTokenRefusal::get(from, "refusal")?)),
            found => return Err(DecodeError::unknown("outcome kind", found, kind::TAG_TXN_FAILED_WITH_CAUSES)),
        })
    }
}

fn put_tagged(kind: u8, fields: &impl Encode, to: &mut Writer) {
    to.u8(kind);
    fields.put(to);
}

/// Writes the failures of a transaction, with their causes if any has one.
fn put_txn_failures(failures: &Vec<TxnFailure>, to: &mut Writer) {
    if failures.iter().all(|failure| failure.cause == TxnFailureCause::Other) {
        return put_tagged(kind::TAG_TXN_FAILED, failures, to);
    }
    to.u8(kind::TAG_TXN_FAILED_WITH_CAUSES);
    to.usize(failures.len());
    for failure in failures {
        failure.put(to);
        failure.cause.put(to);
    }
}

/// Returns the result if it is an unlocked key.
fn unlocked_entry(result: &TxnResult) -> Option<&TxnEntry> {
    if let TxnResult::Key(entry @ TxnEntry { session: None, .. }) = result { Some(entry) } else { None }
}

/// Writes the results of a transaction. If they are only unlocked keys, it uses the shorter format.
fn put_txn_results(results: &Vec<TxnResult>, to: &mut Writer) {
    if results.iter().any(|result| unlocked_entry(result).is_none()) {
        return put_tagged(kind::TAG_TXN_EXTENDED, results, to);
    }
    to.u8(kind::TAG_TXN);
    to.usize(results.len());
    results.iter().filter_map(unlocked_entry).for_each(|entry| entry.put(to));
}
