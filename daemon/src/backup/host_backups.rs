//! The last backups of the servers, and whether the servers share their directory. A job recognizes its destination by them. Earlier
//! versions ignore this record.

use super::report::{ReportError, decode_or_default, update_record};
use konsul_api::archive::{DestinationObservation, HostBackup};
use konsul_api::time::rfc3339;
use konsul_replication::raft::Consensus;
use konsul_state::{StateError, View, encode_versioned, fields};

const RECORD_KEY: &[u8] = b"backup-hosts";
const RECORD_VERSION: u8 = 1;
/// Of the backups before these, only the last one of each server is recorded.
const RECENT_BACKUPS_MAX: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq)]
struct RecordedBackup {
    node_id: u64,
    node: String,
    location: String,
    is_own_copy: bool,
    is_on_local_disk: bool,
    index: u64,
    reported_at_ms: u64,
}

fields!(RecordedBackup { node_id, node, location, is_own_copy, is_on_local_disk, index, reported_at_ms });

impl RecordedBackup {
    fn to_api(&self) -> HostBackup {
        HostBackup {
            id: self.node_id,
            node: self.node.clone(),
            location: self.location.clone(),
            own_copy: self.is_own_copy,
            on_local_disk: self.is_on_local_disk,
            index: self.index,
            time: rfc3339(self.reported_at_ms),
        }
    }

    fn is_in(&self, destination: &DestinationObservation) -> bool {
        self.location == destination.location && self.is_own_copy == destination.own_copy
    }

    /// Returns whether this backup is forgotten when `saved` is recorded in the observed destination.
    fn is_superseded_by(
        &self,
        saved: &RecordedBackup,
        observed: &DestinationObservation,
        is_member: impl Fn(u64) -> bool,
    ) -> bool {
        // A server's earlier backups stay only if they are in the same destination, and that was not reset.
        if self.node_id == saved.node_id {
            return observed.reset || !self.is_in(observed);
        }
        // An own copy changes nothing for the cluster, whose last backup may be that of a removed server.
        if saved.is_own_copy && !self.is_own_copy {
            return false;
        }
        // Another server's backup is forgotten if that server is no longer a member, or if the destination that they share was reset.
        let was_reset = observed.reset && !self.is_own_copy && self.is_in(observed);
        !is_member(self.node_id) || was_reset
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct HostBackups {
    /// In the order of the reports.
    backups: Vec<RecordedBackup>,
    pub(super) shared_directory: Option<String>,
}

fields!(HostBackups { backups, shared_directory });

impl HostBackups {
    pub(super) fn read(view: &View) -> Result<Self, StateError> {
        decode_or_default(RECORD_VERSION, view.cluster_record(RECORD_KEY)?.map(|(record, _)| record))
    }

    pub(super) fn to_api(&self) -> Vec<HostBackup> {
        self.backups.iter().map(RecordedBackup::to_api).collect()
    }

    /// Forgets the backups that the observation reports as removed. Then records `saved`, the backup that the observation names, in place
    /// of those that it supersedes.
    fn add(
        &mut self,
        observed: &DestinationObservation,
        saved: Option<RecordedBackup>,
        is_member: impl Fn(u64) -> bool,
    ) {
        self.backups.retain(|backup| !(backup.is_in(observed) && observed.removed_indexes.contains(&backup.index)));
        if observed.shared {
            self.shared_directory = Some(observed.location.clone());
        }
        let Some(saved) = saved else { return };
        self.backups.retain(|backup| !backup.is_superseded_by(&saved, observed, &is_member));
        self.backups.push(saved);
        self.forget_one_old_backup();
    }

    /// Forgets the oldest backup before the recent ones that is not the last one of its server.
    fn forget_one_old_backup(&mut self) {
        for position in 0..self.backups.len().saturating_sub(RECENT_BACKUPS_MAX) {
            let node_id = self.backups[position].node_id;
            if self.backups[position + 1..].iter().any(|later| later.node_id == node_id) {
                self.backups.remove(position);
                return;
            }
        }
    }
}

/// Records what this node's host has found in its destination. Writes nothing to the log if that is known.
pub async fn record_observation(
    consensus: &Consensus,
    observed: &DestinationObservation,
    reported_at_ms: u64,
) -> Result<(), ReportError> {
    let saved = observed.saved_index.map(|index| RecordedBackup {
        node_id: consensus.identity().node_id,
        node: consensus.identity().name.clone(),
        location: observed.location.clone(),
        is_own_copy: observed.own_copy,
        is_on_local_disk: observed.on_local_disk,
        index,
        reported_at_ms,
    });
    update_record(consensus, RECORD_KEY, |record| {
        let before: HostBackups = decode_or_default(RECORD_VERSION, record)?;
        let mut after = before.clone();
        after.add(observed, saved.clone(), |id| consensus.member(id).is_some());
        Ok((after != before).then(|| encode_versioned(RECORD_VERSION, &after)))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(node_id: u64, is_own_copy: bool, index: u64) -> RecordedBackup {
        RecordedBackup {
            node_id,
            node: "n".to_owned(),
            location: "/b".to_owned(),
            is_own_copy,
            is_on_local_disk: true,
            index,
            reported_at_ms: 9,
        }
    }

    fn observation() -> DestinationObservation {
        DestinationObservation { location: "/b".to_owned(), ..Default::default() }
    }

    #[test]
    fn an_own_copy_neither_replaces_nor_resets_the_last_backup_of_the_cluster() {
        let mut record = HostBackups { backups: vec![backup(1, false, 7)], shared_directory: Some("/b".to_owned()) };
        assert_eq!(encode_versioned(RECORD_VERSION, &record), b"\x01\x01\x01\x01n\x02/b\x00\x01\x07\x09\x01\x02/b");
        let reset = DestinationObservation { reset: true, ..observation() };
        let of_own_copy = DestinationObservation { own_copy: true, removed_indexes: vec![7], ..reset.clone() };
        for index in [8, 9] {
            record.add(&of_own_copy, Some(backup(4, true, index)), |id| id != 1);
        }
        assert_eq!(record.backups, [backup(1, false, 7), backup(4, true, 9)]);
        record.add(&reset, Some(backup(2, false, 10)), |_| true);
        assert_eq!(record.backups, [backup(4, true, 9), backup(2, false, 10)]);
        assert!(record.shared_directory.is_some(), "the other servers still compare their directories");
    }

    #[test]
    fn the_record_has_the_recent_backups_that_retention_keeps_and_the_last_one_of_each_server() {
        let mut record = HostBackups::default();
        for index in 1..=100 {
            record.add(&observation(), Some(backup(if index <= 2 { 1 } else { 2 }, false, index)), |_| true);
        }
        assert_eq!(record.backups.len(), RECENT_BACKUPS_MAX + 1);
        record.add(&DestinationObservation { removed_indexes: (3..99).collect(), ..observation() }, None, |_| true);
        assert_eq!(record.backups, [backup(1, false, 2), backup(2, false, 99), backup(2, false, 100)]);
    }
}
