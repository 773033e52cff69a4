//! The backups that only one server has, and the periods that they restore. Such a period is lost with its server. Earlier versions ignore
//! this record.

use super::report::{ReportError, decode_or_default, update_record};
use konsul_api::archive::{HostBackup, RestorablePeriod, ServerCopy};
use konsul_replication::raft::Consensus;
use konsul_state::{StateError, View, encode_versioned, fields};

const RECORD_KEY: &[u8] = b"backup-periods";
const RECORD_VERSION: u8 = 1;

/// The result of the last test on one server.
#[derive(Debug, Clone)]
struct TestedPeriod {
    node_id: u64,
    location: String,
    from: String,
    from_index: u64,
    until: String,
}

fields!(TestedPeriod { node_id, location, from, from_index, until });

impl TestedPeriod {
    fn to_api(&self) -> RestorablePeriod {
        RestorablePeriod { from: self.from.clone(), from_index: self.from_index, until: self.until.clone() }
    }
}

/// Records the period that this node's host can restore from `location`, and forgets those of former members.
pub(super) async fn record_period(
    consensus: &Consensus,
    location: &str,
    period: &RestorablePeriod,
) -> Result<(), ReportError> {
    let node_id = consensus.identity().node_id;
    update_record(consensus, RECORD_KEY, |record| {
        let mut periods: Vec<TestedPeriod> = decode_or_default(RECORD_VERSION, record)?;
        periods.retain(|other| other.node_id != node_id && consensus.member(other.node_id).is_some());
        let RestorablePeriod { from, from_index, until } = period.clone();
        periods.push(TestedPeriod { node_id, location: location.to_owned(), from, from_index, until });
        Ok(Some(encode_versioned(RECORD_VERSION, &periods)))
    })
    .await
}

/// Returns the last backup of each server that has saved one, by the ids of the servers.
pub(super) fn last_of_each_server(oldest_first: &[HostBackup]) -> Vec<&HostBackup> {
    let mut last: Vec<&HostBackup> = oldest_first.iter().rev().collect();
    last.sort_by_key(|backup| backup.id);
    last.dedup_by_key(|backup| backup.id);
    last
}

/// Returns whether the backups that count are all on local disks: the newest one of the cluster, and those of second sites.
pub(super) fn are_only_on_servers(oldest_first: &[HostBackup], is_member: impl Fn(u64) -> bool) -> bool {
    let mut last = last_of_each_server(oldest_first);
    last.retain(|backup| backup.own_copy && is_member(backup.id));
    last.extend(oldest_first.iter().rfind(|backup| !backup.own_copy));
    !last.is_empty() && last.iter().all(|backup| backup.on_local_disk)
}

/// Returns the copies of the present members. A local disk counts only while it is the cluster's `destination`.
pub(super) fn read(
    view: &View,
    backups: &[HostBackup],
    destination: Option<&str>,
    is_member: impl Fn(u64) -> bool,
) -> Result<Vec<ServerCopy>, StateError> {
    let periods: Vec<TestedPeriod> =
        decode_or_default(RECORD_VERSION, view.cluster_record(RECORD_KEY)?.map(|(record, _)| record))?;
    let mut copies = Vec::new();
    for backup in last_of_each_server(backups) {
        let is_local = backup.on_local_disk && destination.is_none_or(|location| location == backup.location);
        if (is_local || backup.own_copy) && is_member(backup.id) {
            let tested =
                periods.iter().find(|period| period.node_id == backup.id && period.location == backup.location);
            let restorable = tested.map(TestedPeriod::to_api);
            copies.push(ServerCopy { node: backup.node.clone(), location: backup.location.clone(), restorable });
        }
    }
    Ok(copies)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_are_only_on_the_servers_until_the_cluster_or_a_present_second_site_saves_elsewhere() {
        let local = |id| HostBackup { id, on_local_disk: true, ..HostBackup::default() };
        let bucket = |id, own_copy| HostBackup { id, own_copy, ..HostBackup::default() };
        for (backups, expected) in [
            (vec![], false),
            (vec![local(1), local(2)], true),
            (vec![local(1), local(2), bucket(1, false)], false),
            (vec![bucket(1, false), local(2)], true),
            (vec![bucket(4, true), local(2)], false),
            (vec![bucket(9, true), local(2)], true),
        ] {
            assert_eq!(are_only_on_servers(&backups, |id| id != 9), expected, "{backups:?}");
        }
    }

    #[test]
    fn the_version_1_encoding_of_the_periods_is_stable() {
        let period =
            TestedPeriod { node_id: 2, location: "/b".into(), from: "f".into(), from_index: 7, until: "u".into() };
        assert_eq!(encode_versioned(RECORD_VERSION, &vec![period]), b"\x01\x01\x02\x02/b\x01f\x07\x01u");
    }
}
