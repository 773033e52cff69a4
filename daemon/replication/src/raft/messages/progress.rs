//! The report of a member about its progress.

use konsul_api::time::millis;
use konsul_state::{DecodeError, Reader, Writer};
use std::time::Duration;

/// The progress of a member; see `replica::progress`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// How long the oldest entry has waited to be applied, and on the leader, to be committed.
    pub oldest_entry_wait: Duration,
    /// The wait from which on the member is stalled.
    pub stall_threshold: Duration,
    /// The reason why it would refuse the next entry. In an idle cluster, no entry shows that.
    pub next_entry_refusal: Option<EntryRefusal>,
    /// How often it gave up leadership for lack of progress in the last ten minutes. The next leader discards the entries that waited, so
    /// only this number shows a fault that concerns some writes.
    pub recent_handovers: usize,
    /// Whether one of its local faults prevents it from serving. Only the faults are sent.
    pub is_blocked_locally: bool,
}

/// The reason why a member stores no entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryRefusal {
    DiskFull,
    DiskReadOnly,
}

impl Progress {
    pub fn is_stalled(&self) -> bool {
        self.oldest_entry_wait >= self.stall_threshold
    }

    /// Describes the wait if the member is stalled.
    pub fn stall_description(&self) -> Option<String> {
        self.is_stalled().then(|| format!("a log entry has waited for {} s", self.oldest_entry_wait.as_secs()))
    }

    /// Returns the reason why the cluster cannot count on the member, if there is one.
    pub fn unhealthy_reason(&self) -> Option<String> {
        match self.next_entry_refusal {
            Some(EntryRefusal::DiskFull) => Some("its disk is full".to_owned()),
            Some(EntryRefusal::DiskReadOnly) => Some("its disk is read-only".to_owned()),
            None => self.stall_description().or_else(|| self.is_blocked_locally.then(|| "it is not ready".to_owned())),
        }
    }

    pub(super) fn put(&self, out: &mut Writer) {
        out.u64(millis(self.oldest_entry_wait));
        out.u64(millis(self.stall_threshold));
        out.u8(match self.next_entry_refusal {
            None => 0,
            Some(EntryRefusal::DiskFull) => 1,
            Some(EntryRefusal::DiskReadOnly) => 2,
        });
        out.usize(self.recent_handovers);
    }

    pub(super) fn read(from: &mut Reader<'_>) -> Result<Progress, DecodeError> {
        Ok(Progress {
            oldest_entry_wait: Duration::from_millis(from.u64("wait")?),
            stall_threshold: Duration::from_millis(from.u64("limit of the wait")?),
            next_entry_refusal: match from.u8("refusal")? {
                0 => None,
                1 => Some(EntryRefusal::DiskFull),
                2 => Some(EntryRefusal::DiskReadOnly),
                found => return Err(DecodeError::Unknown { what: "refusal", found: found.into(), known_max: 2 }),
            },
            recent_handovers: from.usize("hand-overs")?,
            is_blocked_locally: false,
        })
    }
}
