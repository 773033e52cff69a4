//! The last recovery of the cluster without its majority: where the log forked, and which members it excluded.
//!
//! The stopped survivor writes the description to a file. At its start it copies the file into a record of the replicated state, so that
//! every later leader has it.

use crate::durable::{self, DurableError};
use crate::raft::{Consensus, ProposeError};
use konsul_api::archive::ArchivedMember;
use konsul_state::{
    Decode, DecodeError, Encode, Reader, StateError, View, WriteClusterRecord, Writer, decode_versioned,
    encode_versioned, fields,
};
use std::io;
use std::path::Path;

/// The key of the record.
const KEY: &[u8] = b"take-over";
/// The file in the data directory of the survivor.
const FILE: &str = "TAKE_OVER";
const VERSION: u8 = 1;

/// A recovery without a majority.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TakeOver {
    /// The epoch that it started.
    pub epoch: u32,
    /// Its time, by the clock of the survivor.
    pub time_ms: u64,
    pub fork: Fork,
    /// The excluded members that have not joined again.
    pub former: Vec<FormerMember>,
}

/// The last log entry that a recovery has kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fork {
    /// The epoch that the recovery ended.
    pub epoch: u32,
    pub term: u64,
    pub index: u64,
}

/// A member that a recovery has excluded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerMember {
    pub name: String,
    pub rpc: String,
    /// The time since which it is known to continue the cluster separately.
    pub separate_since_ms: Option<u64>,
}

fields!(TakeOver { epoch, time_ms, fork, former });
fields!(Fork { epoch, term, index });
fields!(FormerMember { name, rpc, separate_since_ms });

impl FormerMember {
    /// Returns all of these members except the survivor.
    pub fn all_except(survivor: &str, members: &[ArchivedMember]) -> Vec<FormerMember> {
        let former =
            |it: &ArchivedMember| FormerMember { name: it.name.clone(), rpc: it.rpc.clone(), separate_since_ms: None };
        members.iter().filter(|member| member.name != survivor).map(former).collect()
    }
}

impl TakeOver {
    /// Reads the file. Returns `None` if this host has never taken over.
    pub fn load(data_dir: &Path) -> io::Result<Option<TakeOver>> {
        match std::fs::read(data_dir.join(FILE)) {
            Ok(bytes) => decode_versioned(VERSION, "take-over", &bytes).map(Some).map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Writes the file.
    pub fn store(&self, data_dir: &Path) -> Result<(), DurableError> {
        durable::write(&data_dir.join(FILE), &encode_versioned(VERSION, self))
    }

    /// Reads the record, with the index of its last change.
    pub fn read(view: &View) -> Result<Option<(TakeOver, u64)>, StateError> {
        let Some((record, index)) = view.cluster_record(KEY)? else { return Ok(None) };
        let take_over = decode_versioned(VERSION, "take-over", record);
        Ok(Some((take_over.map_err(|source| StateError::DamagedRecord { table: "records", source })?, index.get())))
    }

    /// Writes the record, unless it has changed since `index`.
    pub async fn write(&self, consensus: &Consensus, index: u64) -> Result<(), ProposeError> {
        consensus
            .propose(&WriteClusterRecord { key: KEY, value: &encode_versioned(VERSION, self), index })
            .await
            .map(drop)
    }
}

/// The fork at the end of the response to a joining node, where versions before 0.4.0 ignore it. `None`: the sender knows none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReportedFork(pub Option<Fork>);

impl ReportedFork {
    /// Returns the fork with which this epoch began. A recovery by an earlier version leaves the record of the recovery before it.
    pub fn of(view: &View, epoch: u32) -> Result<ReportedFork, StateError> {
        let last = TakeOver::read(view)?.filter(|(take_over, _)| take_over.epoch == epoch);
        Ok(ReportedFork(last.map(|(take_over, _)| take_over.fork)))
    }
}

impl Encode for ReportedFork {
    fn put(&self, to: &mut Writer) {
        if let Some(fork) = &self.0 {
            fork.put(to);
        }
    }
}

impl Decode<'_> for ReportedFork {
    fn get(from: &mut Reader<'_>, name: &'static str) -> Result<ReportedFork, DecodeError> {
        Ok(ReportedFork(if from.rest().is_empty() { None } else { Some(Fork::get(from, name)?) }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_of_a_take_over_does_not_change() {
        let former = vec![FormerMember { name: "n1".to_owned(), rpc: "h:1".to_owned(), separate_since_ms: Some(9) }];
        let take_over = TakeOver { epoch: 2, time_ms: 7, fork: Fork { epoch: 1, term: 3, index: 300 }, former };
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(TakeOver::load(dir.path()).unwrap(), None);
        take_over.store(dir.path()).unwrap();
        assert_eq!(
            std::fs::read(dir.path().join(FILE)).unwrap(),
            b"\x01\x02\x07\x01\x03\xac\x02\x01\x02n1\x03h:1\x01\x09"
        );
        assert_eq!(TakeOver::load(dir.path()).unwrap(), Some(take_over));
    }
}
