//! Recognizes a backup destination by the last backup that the cluster has recorded there. Its name is not enough: a share may not be
//! mounted, or an address may lead to another store.
//!
//! The same path may be one shared directory, or a local one on each host. It counts as shared once a server has found a network file
//! system there, or the backup of another server. Until then, each server looks for its own last backup.

use super::{
    destination::{bucket::CredentialsRejected, listing, location::BackupLocation},
    report,
};
use crate::{backup_conf::BackupConf, context::Context, server::ServerAddress};
use konsul_api::{
    archive::{BackupStatus, DestinationObservation, HostBackup},
    cluster::ClusterStatus,
};
use rustix::fs::statfs;
use serde_json::Value;
use std::{net::IpAddr, path::Path};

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
    reports: BackupStatus,
}

/// Returns whether the directory is on a file system for several hosts: NFS, CIFS, SMB2 or Ceph, by the numbers of statfs(2).
fn is_network_share(dir: &Path) -> bool {
    const KINDS: [u64; 4] = [0x6969, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400];
    statfs(dir).is_ok_and(|found| u64::try_from(found.f_type).is_ok_and(|kind| KINDS.contains(&kind)))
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
        if !is_scheduled && !is_of_cluster && BackupLocation::scheduled_destination(&conf).is_none() {
            return Ok(None);
        }
        let host_id = (is_scheduled || runs_on_host_of(&status, context).await).then_some(status.node.id);
        Ok(Some(Self {
            destination: destination.clone(),
            location,
            cluster_id: status.cluster_id,
            host_id,
            is_own_copy: conf.keeps_own_backups(),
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
        saved.destination.as_ref().filter(|at| at.location == self.location)?;
        let node = saved.node.clone()?;
        let server = self.reports.servers.iter().rfind(|server| server.node == node);
        Some(HostBackup {
            id: server.map_or(0, |server| server.id),
            own_copy: server.is_some_and(|server| server.settings.own_copy),
            node,
            location: self.location.clone(),
            index: saved.index,
            time: saved.time.clone(),
        })
    }

    /// Returns the newest of the servers' last backups under this name that `is_wanted` accepts.
    fn newest(&self, is_wanted: impl Fn(&HostBackup) -> bool) -> Option<HostBackup> {
        let by_host = &self.reports.saved_by_host;
        // Version 0.5.0 records only the last report. That may be of an agent, which has a default directory, too.
        let is_chosen = self.reports.destination.as_ref().is_some_and(|at| at.is_configured());
        let of_earlier_version = self.last_reported().filter(|_| by_host.is_empty() && is_chosen);
        by_host.iter().cloned().chain(of_earlier_version).rfind(|it| it.location == self.location && is_wanted(it))
    }

    /// Returns the backup that the destination has to contain.
    pub(crate) fn expected(&self) -> Option<HostBackup> {
        self.newest(|it| if self.is_shared() { !it.own_copy } else { Some(it.id) == self.host_id })
    }

    /// Returns the log indexes of the archives that prove the destination. Retention keeps them.
    pub(crate) fn proving_indexes(&self) -> Vec<u64> {
        self.expected().into_iter().chain(self.last_reported()).map(|it| it.index).collect()
    }

    async fn has_archive(&self, indexes: &[u64], context: &Context) -> anyhow::Result<bool> {
        if self.destination.path().is_some() && !self.destination.exists(context.output).await? {
            return Ok(false);
        }
        let archives = listing::archives(&self.destination, context.output).await?;
        Ok(archives.iter().any(|it| it.cluster_id == self.cluster_id && indexes.contains(&it.index)))
    }

    /// Returns the problem, if the destination lacks the expected backup.
    pub(crate) async fn find_missing_backup(&self, context: &Context) -> anyhow::Result<Option<String>> {
        let Some(HostBackup { node, index, time, .. }) = self.expected() else { return Ok(None) };
        let is_there = match self.has_archive(&self.proving_indexes(), context).await {
            // Keys that may only write are a valid choice. The weekly test needs others.
            Err(error) if error.is::<CredentialsRejected>() => {
                context.output.warn(&format!("Note: it is unknown whether the earlier backups are there: {error:#}"));
                true
            }
            found => found?,
        };
        let check = if self.destination.path().is_some() { "the mount" } else { "AWS_ENDPOINT_URL" };
        Ok((!is_there).then(|| {
            format!(
                "{} lacks the backup that {node} saved there at {time}, with index {index}; check {check}. Only if that is \
                 right now, and that backup is lost, run `sudo konsulctl snapshot backup --allow-missing-backups`",
                self.location
            )
        }))
    }

    /// Returns the backup of another server that would show that this directory is shared, unless that is known.
    pub(crate) fn backup_of_other_host(&self) -> Option<HostBackup> {
        let is_open = !self.is_shared() && !self.is_own_copy && self.host_id.is_some();
        self.newest(|it| !it.own_copy && Some(it.id) != self.host_id).filter(|_| is_open)
    }

    /// Reports that the servers share the directory, if this host sees the backup of another one.
    pub(crate) async fn report_if_shared(&self, context: &Context) -> anyhow::Result<()> {
        match self.backup_of_other_host() {
            Some(other) if self.has_archive(&[other.index], context).await? => {
                report::send_observation(DestinationObservation { shared: true, ..self.observation() }, context).await
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Reports the archive that later jobs expect. With `reset`, they no longer expect the earlier ones.
    pub(crate) async fn report_saved(&self, index: u64, reset: bool, context: &Context) -> anyhow::Result<()> {
        let saved_index = self.host_id.map(|_| index);
        let shared =
            saved_index.is_some() && !self.is_own_copy && self.destination.path().is_some_and(is_network_share);
        let observed = DestinationObservation { saved_index, shared, reset, ..self.observation() };
        report::send_observation(observed, context).await
    }

    fn observation(&self) -> DestinationObservation {
        DestinationObservation { location: self.location.clone(), own_copy: self.is_own_copy, ..Default::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::archive::DEFAULT_DESTINATION;
    use serde_json::json;

    #[test]
    fn a_server_expects_its_own_last_backup_unless_the_destination_is_shared() {
        // Each server has saved the archive with its id as the index, and server 4 keeps its own copy.
        for (location, savers, is_seen_by_others, host_id, expected) in [
            ("/b", &[1, 2, 4][..], false, Some(1), Some(1)),
            ("/b", &[1, 2, 4], false, Some(3), None),
            ("/b", &[1, 2, 4], false, None, None),
            ("/b", &[1, 2, 4], true, Some(3), Some(2)),
            ("/b", &[1, 2, 4], true, None, Some(2)),
            ("/b", &[1, 2, 4], true, Some(4), Some(4)),
            ("s3://b", &[1, 2], false, Some(3), Some(2)),
            // After an upgrade, only the last report is known.
            ("s3://b", &[], false, Some(3), Some(2)),
            ("/b", &[], false, Some(2), Some(2)),
            ("/b", &[], false, Some(3), None),
            (DEFAULT_DESTINATION, &[], false, Some(2), None),
        ] {
            let at = json!({ "location": location, "encryption": "" });
            let saved = |id: &u64| json!({ "id": id, "node": "", "location": location, "own_copy": *id == 4, "index": id, "time": "" });
            let reports = json!({
                "destination": at, "shared_directory": is_seen_by_others.then_some(location),
                "saved_by_host": savers.iter().map(saved).collect::<Vec<_>>(),
                "servers": [{ "id": 2, "node": "n2", "voter": true, "must_report": true }],
                "on_shelf": { "time": "", "index": 2, "bytes": 0, "took_ms": 0, "node": "n2", "destination": at },
            });
            let records = DestinationRecords {
                destination: location.parse().expect("a location"),
                location: location.to_owned(),
                cluster_id: String::new(),
                host_id,
                is_own_copy: host_id == Some(4),
                reports: serde_json::from_value(reports).expect("a status"),
            };
            assert_eq!(records.expected().map(|it| it.index), expected, "{records:?}");
            let renamed = DestinationRecords { location: "/other".to_owned(), ..records };
            assert_eq!(renamed.expected(), None, "{renamed:?}");
        }
    }
}
