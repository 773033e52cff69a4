//! The times at which the leader accepted a command. They precede every log entry since cluster version 3.
//!
//! A command has two times. The wall clock is for operators. The cluster clock measures how much time passes: each leader
//! continues it from the last entry with its own monotonic clock, so a host with a wrong date neither shortens nor extends
//! a deadline.

use crate::codec::{DecodeError, Reader, Writer};
use crate::fields::{Decode, Encode, fields};
use crate::schema::{SM, sm};
use crate::{StateError, View};

/// The times at which a command was accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CommandTimes {
    /// Milliseconds since 1970 by the clock of the leader's host. It may go back.
    pub wall_ms: u64,
    /// Milliseconds of the cluster clock. It never goes back. It stops only while all nodes are stopped.
    pub cluster_ms: u64,
}

/// The version of the format, as in front of a command.
const FORMAT_VERSION: u8 = 1;
/// The number that marks an entry with times. No command has this number, so a program that does not know times refuses the entry instead of
/// misreading it.
const TAG_TIMED_ENTRY: u8 = 21;

/// Returns the log entry for a command that was accepted at these times.
pub fn prepend_times(times: CommandTimes, command: &[u8]) -> Vec<u8> {
    let mut out = Writer::from_buffer(Vec::with_capacity(command.len() + 16));
    out.u8(FORMAT_VERSION);
    out.u8(TAG_TIMED_ENTRY);
    times.put(&mut out);
    out.raw(command);
    out.into_vec()
}

/// Returns the times of an entry; `None`: the entry has none.
pub fn times_of_entry(entry: &[u8]) -> Option<CommandTimes> {
    split_times_and_command(entry).ok()?.0
}

/// Returns the encoded command of an entry, without its times.
pub fn command_of_entry(entry: &[u8]) -> Result<&[u8], DecodeError> {
    Ok(split_times_and_command(entry)?.1)
}

/// Splits an entry into its times, if it has them, and its command.
pub(crate) fn split_times_and_command(entry: &[u8]) -> Result<(Option<CommandTimes>, &[u8]), DecodeError> {
    let [FORMAT_VERSION, TAG_TIMED_ENTRY, fields @ ..] = entry else { return Ok((None, entry)) };
    let mut from = Reader::new(fields);
    let times = CommandTimes::get(&mut from, "times")?;
    Ok((Some(times), from.rest()))
}

fields!(CommandTimes { wall_ms, cluster_ms });

impl CommandTimes {
    /// Returns the times after the next command: its wall clock, and a cluster clock that does not go back.
    pub(crate) fn advance(self, next: CommandTimes) -> CommandTimes {
        CommandTimes { wall_ms: next.wall_ms, cluster_ms: next.cluster_ms.max(self.cluster_ms) }
    }

    /// Decodes the stored times. A state of cluster version 2 has none.
    pub(crate) fn decode(record: Option<&[u8]>) -> Result<CommandTimes, StateError> {
        let Some(record) = record else { return Ok(CommandTimes::default()) };
        CommandTimes::get(&mut Reader::new(record), "times").map_err(|e| SM.damaged(e))
    }
}

impl View {
    /// Returns the times of the last command that had any.
    pub fn last_command_times(&self) -> Result<CommandTimes, StateError> {
        CommandTimes::decode(self.store.tables.at(SM).get(&self.txn, sm::COMMAND_TIMES_KEY)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_prepended_to_a_command_round_trip() {
        let times = CommandTimes { wall_ms: 1_700_000_000_000, cluster_ms: 300 };
        let entry = prepend_times(times, b"\x01\x10");
        assert_eq!(split_times_and_command(&entry), Ok((Some(times), &b"\x01\x10"[..])));
        assert_eq!(split_times_and_command(b"\x01\x10"), Ok((None, &b"\x01\x10"[..])));
        assert!(split_times_and_command(&entry[..4]).is_err());
    }

    #[test]
    fn the_cluster_clock_does_not_go_back() {
        let (late, early) = (CommandTimes { wall_ms: 9, cluster_ms: 9 }, CommandTimes { wall_ms: 3, cluster_ms: 3 });
        assert_eq!(late.advance(early), CommandTimes { wall_ms: 3, cluster_ms: 9 });
    }
}
