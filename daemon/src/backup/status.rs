//! Decides whether a report concerns the backup of the cluster or an extra copy, and describes all reports.

use super::failures::{BackupJobFailure, FORMER_SERVER_LABEL, JobResult, read_failures, record_result};
use super::host_backups::HostBackups;
use super::report::{BackupRun, LastBackupRuns, ReportError, decode_or_default, record_backup_run, update_record};
use super::server_copies;
use super::server_settings::{StoredDestination, cluster_destination, members_with_settings};
use crate::metrics;
use konsul_api::archive::{
    BackupCopies, BackupDestination, BackupFailure, BackupOperation, BackupReport, BackupStatus, CompletedBackup,
    MemberBackupSettings, RestorablePeriod,
};
use konsul_api::time::rfc3339;
use konsul_replication::raft::{Consensus, MemberStatus};
use konsul_state::{StateError, View, encode_versioned, fields};
use std::path::Path;

/// A record beside those of `report`, whose format has no room for a further field.
const DETAILS_RECORD_KEY: &[u8] = b"backup-details";
const RECORD_VERSION: u8 = 1;

/// The source of a report. It repeats the report, because stored data may have a newer report without a source.
#[derive(Debug, Clone)]
struct BackupRunDetails {
    run: BackupRun,
    node: String,
    destination: StoredDestination,
}

fields!(BackupRunDetails { run, node, destination });

#[derive(Debug, Clone)]
struct RestorablePeriodRecord {
    location: String,
    from: String,
    from_index: u64,
    until: String,
}

fields!(RestorablePeriodRecord { location, from, from_index, until });

#[derive(Debug, Default)]
struct BackupDetailsRecord {
    saved: Option<BackupRunDetails>,
    verified: Option<BackupRunDetails>,
    saved_in_destination: Option<BackupRunDetails>,
    verified_extra_copy: Option<BackupRunDetails>,
    restorable_period: Option<RestorablePeriodRecord>,
}

fields!(BackupDetailsRecord { saved, verified, saved_in_destination, verified_extra_copy, restorable_period });

/// What a successful operation means for the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReportScope {
    /// It was done in the cluster's backup destination, and ends the failures there.
    ClusterDestination,
    /// It counts for the age of backups or tests: the archive is from that destination, or no operator has chosen one.
    CountsForAgeOnly,
    ExtraCopy,
}

impl ReportScope {
    fn classify(reported: &BackupReport, status: &BackupStatus) -> Self {
        let (used, cluster) = match (&reported.destination, &status.destination) {
            (Some(used), Some(cluster)) => (used, cluster),
            // Without two destinations to compare, the report alone decides.
            _ if reported.on_shelf => return Self::ClusterDestination,
            _ => return Self::CountsForAgeOnly,
        };
        if reported.on_shelf && used.location == cluster.location {
            return Self::ClusterDestination;
        }
        let is_in_cluster_destination = Path::new(&used.location).starts_with(&cluster.location);
        // The machine with the private key may test a copy of the newest archive.
        let is_newest_archive = status.on_shelf.as_ref().is_some_and(|newest| newest.index == reported.index);
        let has_tested_cluster_archive =
            reported.kind == BackupOperation::Verified && (is_in_cluster_destination || is_newest_archive);
        if has_tested_cluster_archive || !cluster.is_configured() { Self::CountsForAgeOnly } else { Self::ExtraCopy }
    }
}

impl BackupDetailsRecord {
    fn add(&mut self, source: BackupRunDetails, scope: ReportScope, reported: &BackupReport) {
        let location = source.destination.to_api().location;
        if scope == ReportScope::ClusterDestination
            && let Some(RestorablePeriod { from, from_index, until }) = reported.restorable.clone()
        {
            self.restorable_period = Some(RestorablePeriodRecord { location, from, from_index, until });
        }
        if reported.kind == BackupOperation::Saved {
            match scope {
                ReportScope::ClusterDestination => {
                    self.saved_in_destination = Some(source.clone());
                    self.saved = Some(source);
                }
                ReportScope::CountsForAgeOnly => self.saved = Some(source),
                ReportScope::ExtraCopy => {}
            }
        } else {
            match scope {
                ReportScope::ClusterDestination | ReportScope::CountsForAgeOnly => self.verified = Some(source),
                ReportScope::ExtraCopy => self.verified_extra_copy = Some(source),
            }
        }
    }
}

/// Records a saved or verified archive: first the run, then its details. Returns which failures of its job end: those of the cluster, those
/// of this node if the run used the node's own destination, or none.
pub async fn record_success(
    consensus: &Consensus,
    kind: metrics::BackupEvent,
    reported: &BackupReport,
    reported_at_ms: u64,
) -> Result<Option<JobResult>, ReportError> {
    let before = read_backup_status(&consensus.state().view()?, consensus)?;
    let scope = ReportScope::classify(reported, &before);
    let run = BackupRun { reported_at_ms, index: reported.index, bytes: reported.bytes, took_ms: reported.took_ms };
    let node = consensus.status().node;
    if scope != ReportScope::ExtraCopy {
        record_backup_run(consensus, kind, run, scope == ReportScope::ClusterDestination).await?;
    }
    record_period_of_own_copy(consensus, reported, &before).await?;
    if let Some(destination) = &reported.destination {
        let source =
            BackupRunDetails { run, node: node.info.name.clone(), destination: StoredDestination::of(destination) };
        update_record(consensus, DETAILS_RECORD_KEY, |record| {
            let mut details: BackupDetailsRecord = decode_or_default(RECORD_VERSION, record)?;
            details.add(source.clone(), scope, reported);
            let after = encode_versioned(RECORD_VERSION, &details);
            Ok(if record == Some(after.as_slice()) { None } else { Some(after) })
        })
        .await?;
    }
    if scope == ReportScope::ClusterDestination {
        if before.copies.by_server.iter().all(|copy| copy.node != node.info.name) {
            resolve_failures_on_local_disks(consensus, reported.kind, &before).await?;
        }
        return Ok(Some(JobResult::SucceededForCluster { node_id: node.id }));
    }
    if reported.on_shelf
        && let Some(settings) = before.settings_of(&node.info.name)
        && let Some(own_destination) = &settings.destination
        && let Some(destination) = &reported.destination
        && own_destination.location == destination.location
    {
        return Ok(Some(JobResult::ResolvedOnNode { node_id: node.id }));
    }
    Ok(None)
}

/// Ends the failures that servers had on their own disks before they got a bucket, or mounted the share. They no longer run that job.
async fn resolve_failures_on_local_disks(
    consensus: &Consensus,
    job: BackupOperation,
    status: &BackupStatus,
) -> Result<(), ReportError> {
    let failures = read_failures(&consensus.state().view()?)?;
    for (kind, BackupJobFailure { node_id, is_leader_job, .. }) in failures {
        let is_second_site = status.servers.iter().any(|server| server.id == node_id && server.settings.own_copy);
        if kind == job && !is_leader_job && !is_second_site {
            record_result(consensus, kind, &JobResult::ResolvedOnNode { node_id }).await?;
        }
    }
    Ok(())
}

/// Records the reported period for this server, if it is about the backups that only this server has. Returns whether it is.
async fn record_period_of_own_copy(
    consensus: &Consensus,
    reported: &BackupReport,
    status: &BackupStatus,
) -> Result<bool, ReportError> {
    let Some(period) = &reported.restorable else { return Ok(false) };
    let Some(destination) = &reported.destination else { return Ok(false) };
    let name = &consensus.identity().name;
    let is_own = status.copies.by_server.iter().any(|copy| copy.node == *name && copy.location == destination.location);
    if is_own {
        server_copies::record_period(consensus, &destination.location, period).await?;
    }
    Ok(is_own)
}

/// Records what retention has left of the tested period.
pub async fn record_shortened_period(consensus: &Consensus, reported: &BackupReport) -> Result<(), ReportError> {
    let before = read_backup_status(&consensus.state().view()?, consensus)?;
    let is_own = record_period_of_own_copy(consensus, reported, &before).await?;
    if is_own || ReportScope::classify(reported, &before) != ReportScope::ClusterDestination {
        return Ok(());
    }
    let Some(period) = &reported.restorable else { return Ok(()) };
    update_record(consensus, DETAILS_RECORD_KEY, |record| {
        let mut details: BackupDetailsRecord = decode_or_default(RECORD_VERSION, record)?;
        let Some(RestorablePeriodRecord { location, .. }) = details.restorable_period else { return Ok(None) };
        let RestorablePeriod { from, from_index, until } = period.clone();
        details.restorable_period = Some(RestorablePeriodRecord { location, from, from_index, until });
        Ok(Some(encode_versioned(RECORD_VERSION, &details)))
    })
    .await
}

/// Returns whether the loss of all hosts would take all reported backups.
pub fn are_backups_only_on_servers(view: &View, is_member: impl Fn(u64) -> bool) -> Result<bool, StateError> {
    Ok(server_copies::are_only_on_servers(&HostBackups::read(view)?.to_api(), is_member))
}

/// Converts a run. `source` adds the node and the destination, unless it describes another run.
fn to_api(run: BackupRun, source: Option<BackupRunDetails>) -> CompletedBackup {
    let source = source.filter(|source| source.run == run);
    CompletedBackup {
        time: rfc3339(run.reported_at_ms),
        index: run.index,
        bytes: run.bytes,
        took_ms: run.took_ms,
        destination: source.as_ref().map(|source| source.destination.to_api()),
        node: source.map(|source| source.node),
    }
}

/// Returns the failures of members, and those that outlast the removal of their server.
fn current_failures(view: &View, consensus: &Consensus) -> Result<Vec<BackupFailure>, StateError> {
    let mut failures = Vec::new();
    for (kind, failure) in read_failures(view)? {
        let node = match consensus.member(failure.node_id) {
            Some(member) => member.info.name,
            None if failure.survives_server_removal(kind) => FORMER_SERVER_LABEL.to_owned(),
            None => continue,
        };
        failures.push(BackupFailure { kind, node, since: rfc3339(failure.first_reported_ms), cause: failure.cause });
    }
    Ok(failures)
}

fn member_without_settings(MemberStatus { peer, is_voter, .. }: MemberStatus) -> MemberBackupSettings {
    MemberBackupSettings { id: peer.id, node: peer.info.name, voter: is_voter, ..MemberBackupSettings::default() }
}

/// Returns everything that the replicated state has about backups.
pub fn read_backup_status(view: &View, consensus: &Consensus) -> Result<BackupStatus, StateError> {
    let servers = members_with_settings(view, consensus.status().members.into_iter().map(member_without_settings))?;
    let leader_id = consensus.status().members.iter().find(|member| member.is_leader).map(|member| member.peer.id);
    let destination: Option<BackupDestination> = cluster_destination(view, &servers, leader_id)?;
    let LastBackupRuns { saved, verified, saved_in_destination } = LastBackupRuns::read(view)?;
    let details: BackupDetailsRecord =
        decode_or_default(RECORD_VERSION, view.cluster_record(DETAILS_RECORD_KEY)?.map(|(record, _)| record))?;
    let period = details
        .restorable_period
        .filter(|period| destination.as_ref().is_none_or(|current| current.location == period.location));
    let hosts = HostBackups::read(view)?;
    let saved_by_host = hosts.to_api();
    let is_member = |id| consensus.member(id).is_some();
    let location = destination.as_ref().map(|destination| destination.location.as_str());
    let server_copies = server_copies::read(view, &saved_by_host, location, is_member)?;
    let last_of_cluster = saved_by_host.iter().rfind(|backup| !backup.own_copy);
    let restorable = if last_of_cluster.is_some_and(|backup| backup.on_local_disk) {
        // The period in `details` may be that of a lost disk.
        server_copies.iter().filter_map(|copy| copy.restorable.clone()).min_by_key(|period| period.from_index)
    } else {
        period.map(|RestorablePeriodRecord { from, from_index, until, .. }| RestorablePeriod {
            from,
            from_index,
            until,
        })
    };
    Ok(BackupStatus {
        saved: saved.map(|run| to_api(run, details.saved)),
        verified: verified.map(|run| to_api(run, details.verified)),
        on_shelf: saved_in_destination.map(|run| to_api(run, details.saved_in_destination)),
        verified_copy: details.verified_extra_copy.map(|source| to_api(source.run, Some(source))),
        restorable,
        failures: current_failures(view, consensus)?,
        destination,
        servers,
        log_index: None,
        copies: BackupCopies {
            by_server: server_copies,
            only_on_servers: server_copies::are_only_on_servers(&saved_by_host, is_member),
        },
        saved_by_host,
        shared_directory: hosts.shared_directory,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::archive::DEFAULT_DESTINATION;

    #[test]
    fn a_backup_outside_the_configured_cluster_destination_is_classified_as_an_extra_copy() {
        use BackupOperation::{Saved, Verified};
        let at = |location: &str| {
            (!location.is_empty())
                .then(|| BackupDestination { location: location.to_owned(), encryption: String::new() })
        };
        for (cluster, kind, location, on_destination, expected) in [
            ("s3://b", Saved, "s3://b", true, ReportScope::ClusterDestination),
            ("s3://b", Saved, DEFAULT_DESTINATION, true, ReportScope::ExtraCopy),
            ("s3://b", Saved, "/one.kbs", false, ReportScope::ExtraCopy),
            ("s3://b", Verified, "s3://b/c/one.kbs", false, ReportScope::CountsForAgeOnly),
            ("s3://b", Verified, "s3://b2/one.kbs", false, ReportScope::ExtraCopy),
            ("s3://b", Saved, "", true, ReportScope::ClusterDestination),
            (DEFAULT_DESTINATION, Saved, "/copy", true, ReportScope::CountsForAgeOnly),
            ("", Saved, "/copy", true, ReportScope::ClusterDestination),
        ] {
            let reported =
                BackupReport { kind, on_shelf: on_destination, destination: at(location), ..BackupReport::default() };
            let status = BackupStatus { destination: at(cluster), ..BackupStatus::default() };
            assert_eq!(ReportScope::classify(&reported, &status), expected, "{cluster} {location}");
        }
    }
}
