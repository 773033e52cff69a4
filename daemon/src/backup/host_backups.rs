//! The last backup of each server, and whether the servers share their directory. A job recognizes its destination by them. Earlier
//! versions ignore this record.

use super::report::{ReportError, decode_or_default, update_record};
use crate::raft::Consensus;
use konsul_api::archive::{DestinationObservation, HostBackup};
use konsul_api::time::rfc3339;
use konsul_state::{StateError, View, encode_versioned, fields};

const RECORD_KEY: &[u8] = b"backup-hosts";
const RECORD_VERSION: u8 = 1;

#[derive(Debug, Clone, PartialEq, Eq)]
struct LastBackup {
    node_id: u64,
    node: String,
    location: String,
    is_own_copy: bool,
    index: u64,
    reported_at_ms: u64,
}

fields!(LastBackup { node_id, node, location, is_own_copy, index, reported_at_ms });

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct HostBackups {
    /// In the order of the reports.
    last: Vec<LastBackup>,
    pub(super) shared_directory: Option<String>,
}

fields!(HostBackups { last, shared_directory });

impl HostBackups {
    pub(super) fn read(view: &View) -> Result<Self, StateError> {
        decode_or_default(RECORD_VERSION, view.cluster_record(RECORD_KEY)?.map(|(record, _)| record))
    }

    pub(super) fn to_api(&self) -> Vec<HostBackup> {
        let convert = |it: &LastBackup| HostBackup {
            id: it.node_id,
            node: it.node.clone(),
            location: it.location.clone(),
            own_copy: it.is_own_copy,
            index: it.index,
            time: rfc3339(it.reported_at_ms),
        };
        self.last.iter().map(convert).collect()
    }

    /// `saved`: the backup that the observation names.
    fn add(&mut self, observed: &DestinationObservation, saved: Option<LastBackup>, is_member: impl Fn(u64) -> bool) {
        if observed.reset && !observed.own_copy {
            self.last.retain(|it| it.is_own_copy || it.location != observed.location);
        }
        if observed.shared {
            self.shared_directory = Some(observed.location.clone());
        }
        if let Some(saved) = saved {
            // The backup of a removed server is the last one of the cluster until another server saves one.
            let stays = |it: &LastBackup| is_member(it.node_id) || (saved.is_own_copy && !it.is_own_copy);
            self.last.retain(|it| it.node_id != saved.node_id && stays(it));
            self.last.push(saved);
        }
    }
}

/// Records what this node's host has found in its destination. Writes nothing to the log if that is known.
pub async fn record_observation(
    consensus: &Consensus,
    observed: &DestinationObservation,
    reported_at_ms: u64,
) -> Result<(), ReportError> {
    let saved = observed.saved_index.map(|index| LastBackup {
        node_id: consensus.identity().node_id,
        node: consensus.identity().name.clone(),
        location: observed.location.clone(),
        is_own_copy: observed.own_copy,
        index,
        reported_at_ms,
    });
    let change = |record: Option<&[u8]>| {
        let before: HostBackups = decode_or_default(RECORD_VERSION, record)?;
        let mut after = before.clone();
        after.add(observed, saved.clone(), |id| consensus.member(id).is_some());
        Ok((after != before).then(|| encode_versioned(RECORD_VERSION, &after)))
    };
    update_record(consensus, RECORD_KEY, change).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(node_id: u64, is_own_copy: bool) -> LastBackup {
        LastBackup {
            node_id,
            node: "n".to_owned(),
            location: "/b".to_owned(),
            is_own_copy,
            index: 7,
            reported_at_ms: 9,
        }
    }

    #[test]
    fn an_own_copy_neither_replaces_nor_resets_the_last_backup_of_the_cluster() {
        let mut record = HostBackups { last: vec![backup(1, false)], shared_directory: Some("/b".to_owned()) };
        assert_eq!(encode_versioned(RECORD_VERSION, &record), b"\x01\x01\x01\x01n\x02/b\x00\x07\x09\x01\x02/b");
        let reset = DestinationObservation { location: "/b".to_owned(), reset: true, ..Default::default() };
        record.add(&DestinationObservation { own_copy: true, ..reset.clone() }, Some(backup(4, true)), |id| id != 1);
        assert_eq!(record.last, [backup(1, false), backup(4, true)]);
        record.add(&reset, Some(backup(2, false)), |_| true);
        assert_eq!(record.last, [backup(4, true), backup(2, false)]);
        assert!(record.shared_directory.is_some(), "the other servers still compare their directories");
    }
}
