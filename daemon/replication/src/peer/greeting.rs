//! Extensible fields at the end of `Hello` and `Welcome`, which nodes exchange in the handshake in addition to their identity.
//!
//! Each field is a tag, a length and that many bytes. A binary skips fields that it does not know, so a field can be added at any time:
//! a new tag and a new member of [`Greeting`] are enough.
//! A missing field means that the other program does not know it, or has no value for it.

use super::disk_state::DiskState;
use konsul_api::time::millis;
use konsul_state::{DecodeError, Reader, Writer};
use std::time::Duration;

const TAG_SENDER_DISK: u64 = 1;
const TAG_SEEN_RECEIVER_DISK: u64 = 2;
const TAG_PURGED_INDEX: u64 = 3;
const TAG_LEASE: u64 = 4;

/// The extensible fields that a node sends on each new connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Greeting {
    /// State of the sender's disk.
    pub sender_disk: Option<DiskState>,
    /// State that the sender has seen of the receiver's disk. The receiver compares it with the current state of its disk.
    pub seen_receiver_disk: Option<DiskState>,
    /// Index of the last log entry that the sender can no longer send. A follower without this entry needs a snapshot.
    pub purged_index: Option<u64>,
    /// How long the sender refuses its vote to other nodes after it has heard a leader. It follows from its `raft.timing`.
    pub lease: Option<Duration>,
}

impl Greeting {
    pub(super) fn encode(&self, out: &mut Writer) {
        let disks = [(TAG_SENDER_DISK, &self.sender_disk), (TAG_SEEN_RECEIVER_DISK, &self.seen_receiver_disk)];
        for (tag, disk) in disks {
            if let Some(disk) = disk {
                put_field(out, tag, |out| disk.encode(out));
            }
        }
        if let Some(purged) = self.purged_index {
            put_field(out, TAG_PURGED_INDEX, |out| out.u64(purged));
        }
        if let Some(lease) = self.lease {
            put_field(out, TAG_LEASE, |out| out.u64(millis(lease)));
        }
    }

    /// Decodes all fields up to the end of the message.
    pub(super) fn decode(from: &mut Reader<'_>) -> Result<Greeting, DecodeError> {
        let mut greeting = Greeting::default();
        while !from.rest().is_empty() {
            let tag = from.u64("tag of a field")?;
            let mut field = Reader::new(from.bytes("field")?);
            match tag {
                TAG_SENDER_DISK => greeting.sender_disk = Some(DiskState::decode(&mut field)?),
                TAG_SEEN_RECEIVER_DISK => greeting.seen_receiver_disk = Some(DiskState::decode(&mut field)?),
                TAG_PURGED_INDEX => greeting.purged_index = Some(field.u64("purged index")?),
                TAG_LEASE => greeting.lease = Some(Duration::from_millis(field.u64("lease")?)),
                _of_a_newer_program => {}
            }
        }
        Ok(greeting)
    }
}

fn put_field(out: &mut Writer, tag: u64, value: impl FnOnce(&mut Writer)) {
    let mut field = Writer::new();
    value(&mut field);
    out.u64(tag);
    out.bytes(&field.into_vec());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::{CommittedLeaderId, LeaderId, LogId};

    #[test]
    fn the_field_encoding_is_stable_and_unknown_fields_are_skipped() {
        let vote = Some(LeaderId { term: 300, node_id: 2 });
        let last_log_id = Some(LogId::new(CommittedLeaderId { term: 3, node_id: 1 }, 7));
        let seen_receiver_disk = Some(DiskState::after_vote(LeaderId { term: 4, node_id: 1 }));
        let greeting = Greeting {
            sender_disk: Some(DiskState { vote, last_log_id }),
            seen_receiver_disk,
            purged_index: Some(300),
            lease: Some(Duration::from_millis(100)),
        };
        let mut out = Writer::new();
        greeting.encode(&mut out);
        let bytes = out.into_vec();
        assert_eq!(bytes, [1, 8, 1, 0xac, 2, 2, 1, 3, 1, 7, 2, 4, 1, 4, 1, 0, 3, 2, 0xac, 2, 4, 1, 100]);
        let newer = [&[99, 2, 0, 0][..], &bytes, &[100, 0]].concat();
        assert_eq!(Greeting::decode(&mut Reader::new(&newer)), Ok(greeting));
        assert_eq!(Greeting::decode(&mut Reader::new(&[])), Ok(Greeting::default()));
        assert!(Greeting::decode(&mut Reader::new(&[1, 9, 1])).is_err(), "it ends in the middle of a field");
    }
}
