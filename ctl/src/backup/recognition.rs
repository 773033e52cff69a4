//! Recognizes a backup destination by the last backup that the cluster has recorded there. Its name is not enough: a share may not be mounted,
//! or an address may lead to another store.
//!
//! The same path may be one shared directory, or a local one on each host. It counts as shared once a server has seen the backup of another
//! one there. Until then, a server looks for its own backups. It also looks for those of another server if only one of the two has the
//! directory on a local disk, because that is how a forgotten mount looks. Two local disks are never shared, even if one has a copy of the
//! other's backup.
//!
//! A share that no server has ever mounted looks like local disks, and so do different exports. A drill that has saved
//! to production's destination has the newer epoch, so a later restore may choose its files if production saved nothing
//! after the drill began.

use super::{
    destination::{
        bucket::CredentialsRejected,
        history::History,
        listing::{self, StoredArchive},
        local_disk::is_on_local_disk,
        location::BackupLocation,
    },
    report,
};
use crate::{
    backup_conf::{BackupConf, ENV_BACKUP_OPTIONS},
    client::server::ServerAddress,
    context::Context,
};
use konsul_api::{
    archive::{BackupStatus, DEFAULT_DESTINATION, DestinationObservation, HostBackup},
    cluster::ClusterStatus,
};
use rustix::{
    fs::{Access, access},
    io::Errno,
};
use serde_json::Value;
use std::{net::IpAddr, path::Path};

const ACCEPT_LOSS_COMMAND: &str = "`sudo konsulctl snapshot backup --allow-missing-backups`";

/// The cluster's records about a destination, as they apply to this host.
#[derive(Debug)]
pub(crate) struct DestinationRecords {
    destination: BackupLocation,
    /// The name of the destination in reports.
    location: String,
    cluster_id: String,
    /// The id of the answering server, if this is its host.
    host_id: Option<u64>,
    is_own_copy: bool,
    is_on_local_disk: bool,
    /// Whether the settings say that another tool may remove archives.
    allows_missing: bool,
    reports: BackupStatus,
}

/// Returns whether the servers share this directory. Version 0.6.0 has also set the mark for local disks.
pub(crate) fn is_shared_directory(reports: &BackupStatus, location: &str) -> bool {
    if reports.shared_directory.as_deref() != Some(location) {
        return false;
    }
    let has_backup_on_share =
        reports.saved_by_host.iter().any(|backup| backup.location == location && !backup.on_local_disk);
    has_backup_on_share || !is_on_local_disk(Path::new(location))
}

/// Returns whether this command runs on the host of the answering server. An agent passes on the status of a server.
async fn runs_on_host_of(status: &ClusterStatus, context: &Context) -> bool {
    let is_local = |server: &ServerAddress| match server {
        ServerAddress::Unix(_) => true,
        ServerAddress::Tcp { host, .. } => host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()),
    };
    let has_its_name = |agent: Value| agent["Config"]["NodeName"] == status.node.name.as_str();
    context.client.servers().iter().all(is_local) && context.client.get("/v1/agent/self").await.is_ok_and(has_its_name)
}

impl DestinationRecords {
    /// Returns `None` if this is not the destination of the services. `is_scheduled`: whether one of them runs this command.
    pub(crate) async fn fetch(
        destination: &BackupLocation,
        is_scheduled: bool,
        context: &Context,
    ) -> anyhow::Result<Option<Self>> {
        if destination.holds_only_extra_copies() {
            return Ok(None);
        }
        let status: ClusterStatus = context.client.get("/v1/cluster/status").await?;
        if status.cluster_id.is_empty() {
            return Ok(None);
        }
        let conf = BackupConf::read();
        let location = destination.reported_name();
        let reports = report::local_status(context).await?;
        let is_of_cluster = reports.destination.as_ref().is_some_and(|at| at.location == location);
        let is_used_by_services =
            is_scheduled || is_of_cluster || BackupLocation::scheduled_destination(&conf).is_some();
        if !is_used_by_services {
            return Ok(None);
        }
        let is_server_host = is_scheduled || runs_on_host_of(&status, context).await;
        let host_id = is_server_host.then_some(status.node.id);
        Ok(Some(Self {
            destination: destination.clone(),
            is_on_local_disk: destination.path().is_some() && is_on_local_disk(Path::new(&location)),
            location,
            cluster_id: status.cluster_id,
            host_id,
            is_own_copy: conf.keeps_own_backups(),
            allows_missing: conf.options(ENV_BACKUP_OPTIONS).iter().any(|word| word == "--allow-missing-backups"),
            reports,
        }))
    }

    fn is_shared(&self) -> bool {
        let is_seen_by_others = self.reports.shared_directory.as_ref() == Some(&self.location);
        !self.is_own_copy && (self.destination.is_shared_by_nodes() || is_seen_by_others)
    }

    /// Returns the backup that was last reported under this name, from whichever host.
    fn last_reported(&self) -> Option<HostBackup> {
        let saved = self.reports.on_shelf.as_ref()?;
        if saved.destination.as_ref()?.location != self.location {
            return None;
        }
        let node = saved.node.clone()?;
        let server = self.reports.servers.iter().rfind(|server| server.node == node);
        Some(HostBackup {
            id: server.map_or(0, |server| server.id),
            own_copy: server.is_some_and(|server| server.settings.own_copy),
            // That report does not say it.
            on_local_disk: self.is_on_local_disk,
            node,
            location: self.location.clone(),
            index: saved.index,
            time: saved.time.clone(),
        })
    }

    /// Returns the recorded backups under this name, the newest first.
    fn recorded(&self) -> impl Iterator<Item = HostBackup> {
        let by_host = &self.reports.saved_by_host;
        // Version 0.5.0 records only the last report. That may be of an agent, which has a default directory, too.
        let is_chosen = self.reports.destination.as_ref().is_some_and(|at| at.is_configured());
        let of_earlier_version = if by_host.is_empty() && is_chosen { self.last_reported() } else { None };
        by_host.iter().rev().cloned().chain(of_earlier_version).filter(|backup| backup.location == self.location)
    }

    /// Returns the backups that were saved where this host saves, or where it should save. The newest is first.
    fn expected(&self) -> impl Iterator<Item = HostBackup> {
        self.recorded().filter(|backup| self.is_expected(backup))
    }

    fn is_expected(&self, backup: &HostBackup) -> bool {
        let is_of_this_host = Some(backup.id) == self.host_id;
        if self.is_own_copy || backup.own_copy {
            return is_of_this_host && backup.own_copy == self.is_own_copy;
        }
        let is_mounted_differently = self.host_id.is_some() && backup.on_local_disk != self.is_on_local_disk;
        is_of_this_host || (self.is_shared() && !self.are_both_local(backup)) || is_mounted_differently
    }

    fn are_both_local(&self, backup: &HostBackup) -> bool {
        self.is_on_local_disk && backup.on_local_disk
    }

    /// Returns the backup that has to be there. The default directory on a local disk has no mount or address that could be wrong, and
    /// scripts move archives away from it.
    fn required(&self) -> Option<HostBackup> {
        let last = self.expected().next()?;
        let is_plain_default = self.location == DEFAULT_DESTINATION && self.are_both_local(&last);
        if self.allows_missing || is_plain_default { None } else { Some(last) }
    }

    /// Returns the backup of another server that would show that this directory is shared, unless that is known.
    fn backup_of_other_host(&self) -> Option<HostBackup> {
        if self.is_shared() || self.is_own_copy {
            return None;
        }
        let host_id = self.host_id?;
        self.recorded().find(|backup| !backup.own_copy && backup.id != host_id && !self.are_both_local(backup))
    }

    /// Returns a value that changes when the destination needs another look.
    pub(crate) fn revision(&self) -> [Option<u64>; 2] {
        [self.expected().next(), self.backup_of_other_host()].map(|backup| Some(backup?.index))
    }

    /// Returns the log indexes of the archives that prove the destination. Retention keeps them.
    pub(crate) fn proving_indexes(&self) -> Vec<u64> {
        self.expected().take(1).chain(self.last_reported()).map(|backup| backup.index).collect()
    }

    async fn list_archives(&self, context: &Context) -> anyhow::Result<Vec<StoredArchive>> {
        if self.destination.path().is_some() && !self.destination.exists(context.output).await? {
            return Ok(Vec::new());
        }
        // After a recovery, the last backup is one of the former epoch.
        let (archives, _) =
            listing::of_history(&self.destination, &History::all_epochs(&self.cluster_id), context.output).await?;
        Ok(archives)
    }

    /// Returns the required backup and a description of the problem, unless one of these archives proves the destination.
    fn describe_missing(&self, archives: &[StoredArchive]) -> Option<(HostBackup, String)> {
        let missing = self.required()?;
        let proving_indexes = self.proving_indexes();
        if archives.iter().any(|archive| proving_indexes.contains(&archive.index) && !archive.has_wrong_size()) {
            return None;
        }
        let HostBackup { node, index, time, .. } = &missing;
        // The message continues each advice with "run COMMAND".
        let advice = if let Some(damaged) = archives.iter().find(|archive| archive.index == *index) {
            format!("{} is damaged. Remove it, then", damaged.file)
        } else if missing.on_local_disk && !self.is_on_local_disk {
            format!("{node} saved it on a local disk, probably below the mount point. Mount the share there, then")
        } else {
            let check = if self.destination.path().is_some() { "the mount" } else { "the bucket's endpoint" };
            format!("check {check}. Only if that is right now, and that backup is lost,")
        };
        let problem = format!(
            "{} lacks the backup that {node} saved there at {time}, with index {index}; {advice} run {ACCEPT_LOSS_COMMAND}",
            self.location
        );
        Some((missing, problem))
    }

    /// Returns the problem, if the destination lacks the last backup.
    pub(crate) async fn find_missing_backup(&self, context: &Context) -> anyhow::Result<Option<String>> {
        if self.required().is_none() {
            return Ok(None);
        }
        let archives = match self.list_archives(context).await {
            // Keys that may only write are a valid choice. The weekly test needs others.
            Err(error) if error.is::<CredentialsRejected>() => {
                context.output.warn(&format!("Note: it is unknown whether the earlier backups are there: {error:#}"));
                return Ok(None);
            }
            listed => listed?,
        };
        let Some((missing, problem)) = self.describe_missing(&archives) else { return Ok(None) };
        // Retention may have removed the backup since the records were read. It reports a removal beforehand, so fresh records show that.
        let was_removed = self.reports.saved_by_host.contains(&missing)
            && !report::local_status(context).await?.saved_by_host.contains(&missing);
        Ok(if was_removed { None } else { Some(problem) })
    }

    /// Returns a problem with the directory that only this host can see, although another one writes the backups.
    pub(crate) async fn find_fault_while_idle(&self, context: &Context) -> anyhow::Result<Option<String>> {
        let Some(dir) = self.destination.path().map(|dir| dir.join(&self.cluster_id)) else { return Ok(None) };
        if access(&dir, Access::WRITE_OK) == Err(Errno::ACCESS) {
            let dir = dir.display();
            return Ok(Some(format!("this user may not write {dir}; on a share, it needs the same id on all servers")));
        }
        // This host has a share here, but the last backup went to a local disk. The server that saved it may lack the mount. That server
        // cannot notice it, because it finds all of its backups below the mount point.
        if !self.is_on_local_disk && self.expected().next().is_some_and(|last| last.on_local_disk) {
            return self.find_missing_backup(context).await;
        }
        Ok(None)
    }

    /// Reports that the servers share the directory, if this host sees the backup of another one.
    pub(crate) async fn report_if_shared(&self, context: &Context) -> anyhow::Result<()> {
        let Some(other) = self.backup_of_other_host() else { return Ok(()) };
        if self.list_archives(context).await?.iter().all(|archive| archive.index != other.index) {
            return Ok(());
        }
        report::send_observation(DestinationObservation { shared: true, ..self.observation() }, context).await
    }

    /// Reports an archive that later jobs expect. With `reset`, they no longer expect the earlier ones.
    pub(crate) async fn report_saved(&self, index: u64, reset: bool, context: &Context) -> anyhow::Result<()> {
        let saved_index = if self.host_id.is_some() { Some(index) } else { None };
        report::send_observation(DestinationObservation { saved_index, reset, ..self.observation() }, context).await
    }

    /// Reports the archives that retention is about to remove, so that a job which has read the records earlier does not miss them.
    pub(crate) async fn report_removal(&self, indexes: &[u64], context: &Context) -> anyhow::Result<()> {
        let removed_indexes: Vec<u64> =
            self.recorded().map(|backup| backup.index).filter(|index| indexes.contains(index)).collect();
        if removed_indexes.is_empty() {
            return Ok(());
        }
        report::send_observation(DestinationObservation { removed_indexes, ..self.observation() }, context).await
    }

    fn observation(&self) -> DestinationObservation {
        DestinationObservation {
            location: self.location.clone(),
            own_copy: self.is_own_copy,
            on_local_disk: self.is_on_local_disk,
            ..Default::default()
        }
    }
}

/// Returns the problem, if a job would not find the last backup in this destination.
pub(crate) async fn find_missing_backup(
    destination: &BackupLocation,
    is_scheduled: bool,
    context: &Context,
) -> anyhow::Result<Option<String>> {
    match Box::pin(DestinationRecords::fetch(destination, is_scheduled, context)).await? {
        Some(records) => Box::pin(records.find_missing_backup(context)).await,
        None => Ok(None),
    }
}

/// Warns before a restore from a directory that only has the name of the cluster's destination. A restore needs no records.
pub(crate) async fn warn_unless_recognized(destination: &BackupLocation, context: &Context) {
    let is_scheduled = false;
    if let Ok(Some(problem)) = find_missing_backup(destination, is_scheduled, context).await {
        context.output.warn(&format!("Note: {problem}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::time::rfc3339;
    use serde_json::json;

    const DAY_MS: u64 = 24 * 3600 * 1000;
    const START_MS: u64 = 20_000 * DAY_MS;

    /// The backups have the indexes 1, 2, 3 and so on, which are also their days. Server 4 keeps its own copy, and server 5 has a share.
    fn records(location: &str, savers: &[u64], is_seen_by_others: bool, host_id: Option<u64>) -> DestinationRecords {
        let at = json!({ "location": location, "encryption": "" });
        let saved = |(index, id): (u64, &u64)| {
            json!({ "id": id, "node": "", "location": location, "own_copy": *id == 4, "on_local_disk": *id != 5 && location.starts_with('/'),
                    "index": index, "time": rfc3339(START_MS + index * DAY_MS) })
        };
        let reports = json!({
            "destination": at, "shared_directory": is_seen_by_others.then_some(location),
            "saved_by_host": (1..).zip(savers).map(saved).collect::<Vec<_>>(),
            "servers": [{ "id": 2, "node": "n2", "voter": true, "must_report": true }],
            "on_shelf": { "time": "", "index": 99, "bytes": 0, "took_ms": 0, "node": "n2", "destination": at },
        });
        DestinationRecords {
            destination: location.parse().expect("a location"),
            location: location.to_owned(),
            cluster_id: String::new(),
            host_id,
            is_own_copy: host_id == Some(4),
            is_on_local_disk: host_id != Some(5) && location.starts_with('/'),
            allows_missing: false,
            reports: serde_json::from_value(reports).expect("a status"),
        }
    }

    #[test]
    fn a_server_expects_only_its_own_backups_unless_the_destination_is_shared_or_mounted_differently() {
        for (location, savers, is_seen_by_others, host_id, expected) in [
            ("/b", &[1, 2, 1, 4][..], false, Some(1), &[3, 1][..]),
            ("/b", &[1, 2, 4], false, Some(3), &[]),
            ("/b", &[1, 2, 4], false, None, &[]),
            // The mark does not apply to two local disks.
            ("/b", &[1, 2, 4], true, Some(3), &[]),
            ("/b", &[5, 2, 4], true, Some(3), &[1]),
            ("/b", &[5, 2, 4], true, None, &[1]),
            ("/b", &[1, 2, 4], true, Some(4), &[3]),
            ("/b", &[5, 2], false, Some(1), &[1]),
            ("/b", &[5, 2, 4], false, Some(5), &[2, 1]),
            ("/b", &[5], false, Some(4), &[]),
            ("/b", &[5], false, None, &[]),
            ("s3://b", &[1, 2], false, Some(3), &[2, 1]),
            // After an upgrade, only the last report is known.
            ("s3://b", &[], false, Some(3), &[99]),
            ("/b", &[], false, Some(2), &[99]),
            ("/b", &[], false, Some(5), &[]),
            (DEFAULT_DESTINATION, &[], false, Some(2), &[]),
        ] {
            let records = records(location, savers, is_seen_by_others, host_id);
            assert_eq!(records.expected().map(|it| it.index).collect::<Vec<_>>(), expected, "{records:?}");
            let renamed = DestinationRecords { location: "/other".to_owned(), ..records };
            assert_eq!(renamed.expected().next(), None, "{renamed:?}");
        }
    }

    #[test]
    fn a_copy_of_another_servers_backup_does_not_make_local_disks_shared() {
        let candidate = |savers| records("/b", savers, false, Some(3)).backup_of_other_host().map(|it| it.index);
        assert_eq!([candidate(&[1, 2]), candidate(&[5, 2])], [None, Some(1)]);
    }

    #[test]
    fn the_last_backup_has_to_be_there_with_its_size_except_in_the_default_directory_on_a_local_disk() {
        for (location, saver, present, emptied, expected) in [
            ("/b", 1, 9..=9, 0, None),
            ("/b", 1, 1..=9, 7, None),
            ("/b", 1, 1..=8, 0, Some("check the mount")),
            ("s3://b/k", 1, 1..=8, 0, Some("check the bucket's endpoint")),
            ("/b", 1, 1..=9, 9, Some("is damaged")),
            (DEFAULT_DESTINATION, 1, 1..=8, 0, None),
            (DEFAULT_DESTINATION, 5, 1..=8, 0, Some("check the mount")),
        ] {
            let records = records(location, &[saver; 9], false, Some(1));
            let file = |index| (format!("c/e0/base/{index}-20261220T140000Z-1b.kbs"), u64::from(index != emptied));
            let (archives, _) = listing::parse_and_sort(&records.destination, present.clone().map(file).collect());
            let found = records.describe_missing(&archives).map(|(_, problem)| problem);
            assert_eq!(found.is_some(), expected.is_some(), "{location} with {present:?}: {found:?}");
            assert!(found.zip(expected).is_none_or(|(problem, words)| problem.contains(words)), "{present:?}");
            assert_eq!(DestinationRecords { allows_missing: true, ..records }.describe_missing(&archives), None);
        }
    }
}
