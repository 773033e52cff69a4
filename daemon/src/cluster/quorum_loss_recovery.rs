//! The last recovery of the cluster without its majority: where the log forked, and which members it excluded.
//!
//! The stopped survivor writes the description to a file. At its start it copies the file into a record of the replicated state, so that
//! every later leader has it.
//!
//! `konsulctl recover run` starts a new epoch before it makes the survivor the only voter, so an interruption never
//! leaves a single voter in the old one. The log then continues a million entries further, because clients may have
//! seen higher indexes. Two simultaneous runs need no lock: each stops its own node before it asks the other members
//! for the last time, so at least one finds a silent member and refuses.
//!
//! Nodes of different epochs exchange only the refusal. A node that meets a newer epoch stops for good, and a restarted
//! voter asks all members before it campaigns. If the old majority cannot reach the survivor, it may acknowledge
//! writes, but the two histories never meet. For 30 days, the leader probes the excluded members, and reports a second
//! cluster.

use konsul_api::archive::ArchivedMember;
use konsul_replication::durable::{self, DurableError};
use konsul_replication::raft::{Consensus, ProposeError};
use konsul_state::{
    Decode, DecodeError, Encode, Reader, StateError, View, WriteClusterRecord, Writer, decode_versioned,
    encode_versioned, fields,
};
use std::io;
use std::path::Path;

/// The key of the record.
const RECORD_KEY: &[u8] = b"take-over";
/// The file in the data directory of the survivor.
const FILE_NAME: &str = "TAKE_OVER";
const FORMAT_VERSION: u8 = 1;

/// A recovery without a majority.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuorumLossRecovery {
    /// The epoch that it started.
    pub epoch: u32,
    /// Its time, by the clock of the survivor.
    pub time_ms: u64,
    pub last_retained_entry: LastRetainedEntry,
    /// The excluded members that have not joined again.
    pub excluded_members: Vec<ExcludedMember>,
}

/// The last log entry that a recovery has kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastRetainedEntry {
    /// The epoch that the recovery ended.
    pub ended_epoch: u32,
    pub term: u64,
    pub index: u64,
}

/// A member that a recovery has excluded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExcludedMember {
    pub name: String,
    pub peer_address: String,
    /// The time since which it is known to continue the cluster separately.
    pub split_brain_since_ms: Option<u64>,
}

fields!(QuorumLossRecovery { epoch, time_ms, last_retained_entry, excluded_members });
fields!(LastRetainedEntry { ended_epoch, term, index });
fields!(ExcludedMember { name, peer_address, split_brain_since_ms });

impl ExcludedMember {
    /// Returns all of these members except the survivor.
    pub fn all_except(survivor: &str, members: &[ArchivedMember]) -> Vec<ExcludedMember> {
        let others = members.iter().filter(|member| member.name != survivor);
        others
            .map(|member| ExcludedMember {
                name: member.name.clone(),
                peer_address: member.rpc.clone(),
                split_brain_since_ms: None,
            })
            .collect()
    }
}

impl QuorumLossRecovery {
    /// Reads the file. Returns `None` if this host has never taken over.
    pub fn load_file(data_dir: &Path) -> io::Result<Option<QuorumLossRecovery>> {
        match std::fs::read(data_dir.join(FILE_NAME)) {
            Ok(bytes) => decode_versioned(FORMAT_VERSION, "take-over", &bytes).map(Some).map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Writes the file.
    pub fn store_file(&self, data_dir: &Path) -> Result<(), DurableError> {
        durable::write(&data_dir.join(FILE_NAME), &encode_versioned(FORMAT_VERSION, self))
    }

    /// Reads the record, with the index of its last change.
    pub fn read_record(view: &View) -> Result<Option<(QuorumLossRecovery, u64)>, StateError> {
        let Some((record, index)) = view.cluster_record(RECORD_KEY)? else { return Ok(None) };
        let recovery = decode_versioned(FORMAT_VERSION, "take-over", record)
            .map_err(|source| StateError::DamagedRecord { table: "records", source })?;
        Ok(Some((recovery, index.get())))
    }

    /// Writes the record, unless it has changed since `index`.
    pub async fn write_if_unchanged(&self, consensus: &Consensus, index: u64) -> Result<(), ProposeError> {
        consensus
            .propose(&WriteClusterRecord { key: RECORD_KEY, value: &encode_versioned(FORMAT_VERSION, self), index })
            .await
            .map(drop)
    }
}

/// The fork at the end of the response to a joining node. `None`: the sender knows none, and nothing is encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReportedRetainedEntry(pub Option<LastRetainedEntry>);

impl ReportedRetainedEntry {
    /// Returns the fork with which this epoch began. A recovery by an earlier version leaves the record of the recovery before it.
    pub fn read_for_epoch(view: &View, epoch: u32) -> Result<ReportedRetainedEntry, StateError> {
        match QuorumLossRecovery::read_record(view)? {
            Some((recovery, _)) if recovery.epoch == epoch => {
                Ok(ReportedRetainedEntry(Some(recovery.last_retained_entry)))
            }
            Some(_) | None => Ok(ReportedRetainedEntry(None)),
        }
    }
}

impl Encode for ReportedRetainedEntry {
    fn put(&self, to: &mut Writer) {
        if let Some(fork) = &self.0 {
            fork.put(to);
        }
    }
}

impl Decode<'_> for ReportedRetainedEntry {
    fn get(from: &mut Reader<'_>, name: &'static str) -> Result<ReportedRetainedEntry, DecodeError> {
        if from.rest().is_empty() {
            return Ok(ReportedRetainedEntry(None));
        }
        Ok(ReportedRetainedEntry(Some(LastRetainedEntry::get(from, name)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_of_a_take_over_does_not_change() {
        let excluded_members = vec![ExcludedMember {
            name: "n1".to_owned(),
            peer_address: "h:1".to_owned(),
            split_brain_since_ms: Some(9),
        }];
        let take_over = QuorumLossRecovery {
            epoch: 2,
            time_ms: 7,
            last_retained_entry: LastRetainedEntry { ended_epoch: 1, term: 3, index: 300 },
            excluded_members,
        };
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(QuorumLossRecovery::load_file(dir.path()).unwrap(), None);
        take_over.store_file(dir.path()).unwrap();
        assert_eq!(
            std::fs::read(dir.path().join(FILE_NAME)).unwrap(),
            b"\x01\x02\x07\x01\x03\xac\x02\x01\x02n1\x03h:1\x01\x09"
        );
        assert_eq!(QuorumLossRecovery::load_file(dir.path()).unwrap(), Some(take_over));
    }
}
