//! A command of the log, as the node that proposes it sees it ([`Proposal`]), and as the nodes that apply it do ([`LogCommand`]).

use crate::codec::{DecodeError, Reader, Writer};
use crate::fields::{Decode, Encode};
use crate::outcome::{NOT_UNDOABLE_PREFIX, NOT_UNDOABLE_SUFFIX, Outcome};
use crate::table::TableId;
use crate::version::VERSION_SERVED_MIN;
use crate::writes::Writes;
use crate::{Index, StateError};
use std::borrow::Cow;

/// A command from the view of the node that proposes it. This node handles only the outcomes of its command.
pub trait Proposal: Encode {
    /// The outcome of the command.
    type Outcome;
    /// The number with which the encoded command begins; `None`: each variant begins with a number of its own.
    const COMMAND_TAG: Option<u8>;
    /// The names of the command in metrics. A command with several variants may have a name for each of them.
    const METRIC_LABELS: &'static [&'static str];
    /// The lowest cluster version at which this command may be proposed. It is lower than the default only for the commands that a cluster
    /// needs to reach that version.
    const CLUSTER_VERSION_MIN: u32 = VERSION_SERVED_MIN;
    /// Whether the command may share a log entry, and therefore an index, with commands of other clients.
    const GROUPABLE: bool = false;

    /// Returns the position of this variant in [`Proposal::METRIC_LABELS`].
    fn metric_label_position(&self) -> usize {
        0
    }

    /// Returns the name of this variant in metrics.
    fn label(&self) -> &'static str {
        Self::METRIC_LABELS[self.metric_label_position()]
    }

    /// Returns the lowest cluster version at which this variant may be proposed.
    fn cluster_version_min(&self) -> u32 {
        Self::CLUSTER_VERSION_MIN
    }

    /// Appends the encoded command in the format of [`crate::Command::decode`].
    fn encode(&self, out: &mut Vec<u8>) {
        encode_command(Self::COMMAND_TAG, self, out);
    }

    /// Converts the response of the log to an outcome of this command. An outcome of another command is an error.
    fn convert_outcome(reply: Outcome) -> Result<Self::Outcome, NotApplied>;
}

/// A command from the view of the nodes that apply it. The table in [`crate::command`] has a row for it.
pub(crate) trait LogCommand<'a>: Proposal + Decode<'a> {
    /// Applies the command at its log index.
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError>;

    /// Returns the rows that the command changes; `None`: clients do not send this command, or it does not share a log entry with others.
    fn changed_rows(&self) -> Option<ChangedRows<'a>> {
        Self::GROUPABLE.then_some(ChangedRows::Unknown)
    }
}

/// The rows that a command changes.
#[derive(Debug)]
pub(crate) enum ChangedRows<'a> {
    /// These rows, by table and key, and the rows that depend on them.
    Known(ChangeScope, Vec<(TableId, Cow<'a, [u8]>)>),
    /// Any number of rows, which depend on the state.
    Unknown,
}

/// The rows that change together with a changed row. Only commands of the same extent can share a log entry, because commands of different
/// extents may change the same rows. For example, only the state knows which keys change when a session ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ChangeScope {
    /// No other rows.
    SingleRow,
    /// A session that ends, with the keys that it holds.
    EndedSession,
    /// A host, with its services and checks.
    WholeHost,
    /// A check, with the keys of the sessions that depend on it.
    CheckAndLockedKeys,
}

/// The reason why a command had no effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotApplied {
    /// The state machine refused the command. The text contains the reason and what to do.
    #[error("{0}")]
    Refused(String),
    /// The client has asked for a change that can be undone, and the history cannot keep the old values, for this reason.
    #[error("{NOT_UNDOABLE_PREFIX}{0}{NOT_UNDOABLE_SUFFIX}")]
    NotUndoable(String),
    /// The command was not proposed, because not every member may support it.
    #[error(
        "the cluster is at version {current}, and this needs version {needed}: upgrade every node, then run `konsulctl upgrade \
         finalize`"
    )]
    VersionTooOld {
        /// The version of the cluster.
        current: u32,
        /// The version that the command needs.
        needed: u32,
    },
    /// This command cannot have the received outcome, so the leader runs a different version of the binary.
    #[error("the leader answered {0:?}, which is not an outcome of this command")]
    UnexpectedOutcome(Outcome),
}

impl From<Outcome> for NotApplied {
    fn from(outcome: Outcome) -> NotApplied {
        match outcome {
            Outcome::Refused(why) => NotApplied::Refused(why),
            Outcome::NotUndoable(obstacle) => NotApplied::NotUndoable(obstacle),
            other => NotApplied::UnexpectedOutcome(other),
        }
    }
}

pub(crate) fn expect_no_result(outcome: Outcome) -> Result<(), NotApplied> {
    if outcome == Outcome::None { Ok(()) } else { Err(outcome.into()) }
}

pub(crate) fn expect_written(outcome: Outcome) -> Result<bool, NotApplied> {
    if let Outcome::Written(written) = outcome { Ok(written) } else { Err(outcome.into()) }
}

/// Converts the outcome of a command. A command that creates something has no result; one that changes or removes something returns whether
/// the object existed.
pub(crate) fn expect_none_or_written(outcome: Outcome) -> Result<bool, NotApplied> {
    if outcome == Outcome::None { Ok(true) } else { expect_written(outcome) }
}

/// Implements [`Proposal`] for a command with one number and one name in metrics, whose outcome [`expect_no_result`] or [`expect_written`]
/// converts: `proposal!(Command: 1, "name", expect_written -> bool)`. A final `since VERSION` sets [`Proposal::CLUSTER_VERSION_MIN`].
macro_rules! proposal {
    ($type:ty: $number:literal, $label:literal, $convert:ident -> $outcome:ty $(, since $since:ident)?) => {
        impl $crate::Proposal for $type {
            type Outcome = $outcome;
            const COMMAND_TAG: Option<u8> = Some($number);
            const METRIC_LABELS: &'static [&'static str] = &[$label];
            $(const CLUSTER_VERSION_MIN: u32 = $since;)?

            fn convert_outcome(outcome: $crate::Outcome) -> Result<$outcome, $crate::NotApplied> {
                $convert(outcome)
            }
        }
    };
}
pub(crate) use proposal;

/// The version of the format, with which every command begins.
pub(crate) const COMMAND_FORMAT_VERSION: u8 = 1;
/// The number of a group: encoded commands that share one log entry.
pub(crate) const TAG_GROUP: u8 = 20;

/// Appends the version of the format, the number of the command and its fields.
pub(crate) fn encode_command(number: Option<u8>, fields: &(impl Encode + ?Sized), out: &mut Vec<u8>) {
    let mut to = Writer::from_buffer(std::mem::take(out));
    to.u8(COMMAND_FORMAT_VERSION);
    number.into_iter().for_each(|number| to.u8(number));
    fields.put(&mut to);
    *out = to.into_vec();
}

/// Reads a command from its number on.
pub(crate) fn decode_command<'a, C: LogCommand<'a>>(from: &mut Reader<'a>) -> Result<C, DecodeError> {
    if let Some(number) = C::COMMAND_TAG {
        from.expect_version("command kind", number)?;
    }
    C::get(from, "operation")
}

/// Returns the encoded command, for a command that contains it.
pub(crate) fn encoded_command(command: &impl Proposal) -> Vec<u8> {
    let mut encoded = Vec::new();
    command.encode(&mut encoded);
    encoded
}

/// Writes the members of a group.
pub(crate) fn put_group<P: Proposal>(members: impl IntoIterator<Item = P>, to: &mut Writer) {
    members.into_iter().map(|member| encoded_command(&member)).collect::<Vec<_>>().put(to);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CheckPoint, KvWrite};

    #[test]
    fn an_outcome_of_the_wrong_type_is_an_error_and_a_refusal_keeps_its_message() {
        assert_eq!(KvWrite::convert_outcome(Outcome::Written(true)), Ok(true));
        let refused =
            KvWrite::convert_outcome(Outcome::Refused("no key".to_owned())).expect_err("a refusal is no outcome");
        assert_eq!(refused.to_string(), "no key");
        assert!(matches!(KvWrite::convert_outcome(Outcome::None), Err(NotApplied::UnexpectedOutcome(Outcome::None))));
        assert!(matches!(CheckPoint::convert_outcome(Outcome::Written(true)), Err(NotApplied::UnexpectedOutcome(_))));
    }
}
