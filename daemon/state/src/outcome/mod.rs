//! The outcome of a command, as its proposer receives it.

mod join_token;
mod txn;

pub use join_token::{JoinRole, JoinTokenRefusal};
pub use txn::{TxnEntry, TxnFailure, TxnResult};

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
    /// The role in which a node may join with a token, or the reason for a refusal.
    JoinTokenUsed(Result<JoinRole, JoinTokenRefusal>),
    /// The outcome of each command in a group.
    Group(Vec<Outcome>),
    /// The command was not applied, because permissions were revoked after the client's permissions were checked.
    Outdated,
}

const VERSION: u8 = 1;

/// The kind of an outcome, which follows the format version. A number is never reused.
mod kind {
    pub(super) const NONE: u8 = 0;
    pub(super) const WRITTEN: u8 = 1;
    pub(super) const TXN: u8 = 2;
    pub(super) const TXN_FAILED: u8 = 3;
    pub(super) const BATCH: u8 = 4;
    pub(super) const ADMITTED: u8 = 5;
    pub(super) const RESTORED: u8 = 6;
    pub(super) const REFUSED: u8 = 7;
    pub(super) const TOKEN_USED: u8 = 8;
    pub(super) const TOKEN_REFUSED: u8 = 9;
    pub(super) const GROUP: u8 = 20;
    pub(super) const TXN_EXTENDED: u8 = 21;
    pub(super) const OUTDATED: u8 = 22;
}

impl Outcome {
    /// Appends the encoded outcome: the format version, followed by the fields.
    pub fn encode(&self, out: &mut Writer) {
        out.u8(VERSION);
        match self {
            Outcome::None => out.u8(kind::NONE),
            Outcome::Written(held) => put(kind::WRITTEN, held, out),
            Outcome::Txn(Ok(results)) => put_results(results, out),
            Outcome::Txn(Err(failures)) => put(kind::TXN_FAILED, failures, out),
            Outcome::Batch { applied, results } => {
                put(kind::BATCH, applied, out);
                results.put(out);
            }
            Outcome::Admitted { node_id } => put(kind::ADMITTED, node_id, out),
            Outcome::Restored { entries } => put(kind::RESTORED, entries, out),
            Outcome::Outdated => out.u8(kind::OUTDATED),
            Outcome::Refused(why) => put(kind::REFUSED, why, out),
            Outcome::JoinTokenUsed(Ok(role)) => put(kind::TOKEN_USED, role, out),
            Outcome::JoinTokenUsed(Err(refusal)) => put(kind::TOKEN_REFUSED, refusal, out),
            Outcome::Group(members) => {
                out.u8(kind::GROUP);
                out.usize(members.len());
                members.iter().for_each(|member| member.encode(out));
            }
        }
    }

    /// Decodes an outcome.
    pub fn decode(from: &mut Reader<'_>) -> Result<Outcome, DecodeError> {
        from.version("outcome version", VERSION)?;
        match from.u8("outcome kind")? {
            // The members of a group cannot be groups, so the recursion is bounded for any input.
            kind::GROUP => Ok(Outcome::Group(from.list("outcomes", |from| {
                from.version("outcome version", VERSION)?;
                let kind = from.u8("outcome kind")?;
                Outcome::decode_single(kind, from)
            })?)),
            kind => Outcome::decode_single(kind, from),
        }
    }

    fn decode_single(kind: u8, from: &mut Reader<'_>) -> Result<Outcome, DecodeError> {
        Ok(match kind {
            kind::NONE => Outcome::None,
            kind::WRITTEN => Outcome::Written(from.bool("written")?),
            kind::TXN => Outcome::Txn(Ok(from.list("results", |from| TxnEntry::get(from, "key").map(TxnResult::Key))?)),
            kind::TXN_EXTENDED => Outcome::Txn(Ok(Vec::get(from, "results")?)),
            kind::TXN_FAILED => Outcome::Txn(Err(Vec::get(from, "failures")?)),
            kind::BATCH => Outcome::Batch { applied: from.bool("applied")?, results: Vec::get(from, "results")? },
            kind::OUTDATED => Outcome::Outdated,
            kind::ADMITTED => Outcome::Admitted { node_id: from.u64("node id")? },
            kind::RESTORED => Outcome::Restored { entries: from.u64("entries")? },
            kind::REFUSED => Outcome::Refused(String::get(from, "reason")?),
            kind::TOKEN_USED => Outcome::JoinTokenUsed(Ok(JoinRole::get(from, "role")?)),
            kind::TOKEN_REFUSED => Outcome::JoinTokenUsed(Err(JoinTokenRefusal::get(from, "refusal")?)),
            found => return Err(DecodeError::unknown("outcome kind", found, kind::OUTDATED)),
        })
    }
}

fn put(kind: u8, fields: &impl Encode, to: &mut Writer) {
    to.u8(kind);
    fields.put(to);
}

/// Returns the result if it is an unlocked key.
fn unlocked_entry(result: &TxnResult) -> Option<&TxnEntry> {
    if let TxnResult::Key(entry @ TxnEntry { session: None, .. }) = result { Some(entry) } else { None }
}

/// Writes the results of a transaction. If they are only unlocked keys, it uses the format that every version can read.
fn put_results(results: &Vec<TxnResult>, to: &mut Writer) {
    if results.iter().any(|result| unlocked_entry(result).is_none()) {
        return put(kind::TXN_EXTENDED, results, to);
    }
    to.u8(kind::TXN);
    to.usize(results.len());
    results.iter().filter_map(unlocked_entry).for_each(|entry| entry.put(to));
}
