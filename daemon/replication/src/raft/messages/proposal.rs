//! The outcome of a command that was proposed to the leader.

use konsul_state::{DecodeError, Index, Outcome, Reader, Writer};

/// The result of a command that was committed and applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed<T = Outcome> {
    /// The log index of the command.
    pub index: Index,
    /// The result of applying the command.
    pub outcome: T,
}

/// The reason why a command was not committed, or why its outcome is unknown. Members send this to each other.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotCommitted {
    /// No leader was found in time. The command was certainly not appended.
    #[error("no cluster leader for {waited_ms} ms")]
    NoLeader { waited_ms: u64 },
    /// No response came in time. The command may be committed now, later, or never.
    #[error("no response within {waited_ms} ms; outcome unknown: read before you write again")]
    OutcomeUnknown { waited_ms: u64 },
    /// Too many bytes are in flight. The command was certainly not appended.
    #[error("{in_flight_bytes} bytes of writes are in flight, the limit is {max_bytes}; retry in {retry_after_s} s")]
    Busy { in_flight_bytes: usize, max_bytes: usize, retry_after_s: u32 },
    /// The node accepts no writes at present. The command was certainly not appended.
    #[error("read-only: {reason}")]
    ReadOnly { reason: String },
    /// The command is larger than the log accepts.
    #[error("command of {bytes} bytes is larger than {max_bytes}")]
    TooLarge { bytes: usize, max_bytes: usize },
    /// This node is stopping. The command was certainly not appended.
    #[error("this node is stopping; send the request to another one")]
    Stopping,
}

pub(super) fn put_error(out: &mut Writer, error: &NotCommitted) {
    match error {
        NotCommitted::NoLeader { waited_ms } => {
            out.u8(0);
            out.u64(*waited_ms);
        }
        NotCommitted::OutcomeUnknown { waited_ms } => {
            out.u8(1);
            out.u64(*waited_ms);
        }
        NotCommitted::Busy { in_flight_bytes, max_bytes, retry_after_s } => {
            out.u8(2);
            out.usize(*in_flight_bytes);
            out.usize(*max_bytes);
            out.u64(u64::from(*retry_after_s));
        }
        NotCommitted::ReadOnly { reason } => {
            out.u8(3);
            out.str(reason);
        }
        NotCommitted::TooLarge { bytes, max_bytes } => {
            out.u8(4);
            out.usize(*bytes);
            out.usize(*max_bytes);
        }
        NotCommitted::Stopping => out.u8(5),
    }
}

pub(super) fn read_error(from: &mut Reader<'_>) -> Result<NotCommitted, DecodeError> {
    Ok(match from.u8("error kind")? {
        0 => NotCommitted::NoLeader { waited_ms: from.u64("wait")? },
        1 => NotCommitted::OutcomeUnknown { waited_ms: from.u64("wait")? },
        2 => NotCommitted::Busy {
            in_flight_bytes: from.usize("bytes in flight")?,
            max_bytes: from.usize("limit")?,
            retry_after_s: u32::try_from(from.u64("seconds")?).map_err(|_| DecodeError::Invalid { what: "seconds" })?,
        },
        3 => NotCommitted::ReadOnly { reason: from.str("reason")?.to_owned() },
        4 => NotCommitted::TooLarge { bytes: from.usize("bytes")?, max_bytes: from.usize("limit")? },
        5 => NotCommitted::Stopping,
        found => return Err(DecodeError::Unknown { what: "error kind", found: found.into(), known_max: 5 }),
    })
}
