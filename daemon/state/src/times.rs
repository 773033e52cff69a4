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
pub struct Times {
    /// Milliseconds since 1970 by the clock of the leader's host. It may go back.
    pub wall_ms: u64,
    /// Milliseconds of the cluster clock. It never goes back. It stops only while all nodes are stopped.
    pub cluster_ms: u64,
}

/// The version of the format, as in front of a command.
const VERSION: u8 = 1;
/// The number that marks an entry with times. No command has this number, so a program that does not know times refuses the entry instead of
/// misreading it.
const NUMBER: u8 = 21;

/// Returns the log entry for a command that was accepted at these times.
pub fn stamp(times: Times, command: &[u8]) -> Vec<u8> {
    let mut out = Writer::over(Vec::with_capacity(command.len() + 16));
    out.u8(VERSION);
    out.u8(NUMBER);
    times.put(&mut out);
    out.raw(command);
    out.into_vec()
}

/// Returns the times of an entry; `None`: the entry has none.
pub fn times_of(entry: &[u8]) -> Option<Times> {
    split(entry).ok()?.0
}

/// Returns the encoded command of an entry, without its times.
pub fn command_of(entry: &[u8]) -> Result<&[u8], DecodeError> {
    Ok(split(entry)?.1)
}

/// Splits an entry into its times, if it has them, and its command.
pub(crate) fn split(entry: &[u8]) -> Result<(Option<Times>, &[u8]), DecodeError> {
    let [VERSION, NUMBER, fields @ ..] = entry else { return Ok((None, entry)) };
    let mut from = Reader::new(fields);
    let times = Times::get(&mut from, "times")?;
    Ok((Some(times), from.rest()))
}

fields!(Times { wall_ms, cluster_ms });

impl Times {
    /// Returns the times after the next command: its wall clock, and a cluster clock that does not go back.
    pub(crate) fn advance(self, next: Times) -> Times {
        Times { wall_ms: next.wall_ms, cluster_ms: next.cluster_ms.max(self.cluster_ms) }
    }

    /// Decodes the stored times. A state of cluster version 2 has none.
    pub(crate) fn decode(record: Option<&[u8]>) -> Result<Times, StateError> {
        let Some(record) = record else { return Ok(Times::default()) };
        Times::get(&mut Reader::new(record), "times").map_err(|e| SM.damaged(e))
    }
}

impl View {
    /// Returns the times of the last command that had any.
    pub fn times(&self) -> Result<Times, StateError> {
        Times::decode(self.store.tables.at(SM).get(&self.txn, sm::TIMES)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_has_its_times_in_front_of_the_command() {
        let times = Times { wall_ms: 1_700_000_000_000, cluster_ms: 300 };
        let entry = stamp(times, b"\x01\x10");
        assert_eq!(split(&entry), Ok((Some(times), &b"\x01\x10"[..])));
        assert_eq!(split(b"\x01\x10"), Ok((None, &b"\x01\x10"[..])));
        assert!(split(&entry[..4]).is_err());
    }

    #[test]
    fn the_cluster_clock_does_not_go_back() {
        let (late, early) = (Times { wall_ms: 9, cluster_ms: 9 }, Times { wall_ms: 3, cluster_ms: 3 });
        assert_eq!(late.advance(early), Times { wall_ms: 3, cluster_ms: 9 });
    }
}
