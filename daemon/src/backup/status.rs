//! Decides whether a report concerns the backup of the cluster or an extra copy, and describes all reports.

use super::failures::{FORMER_SERVER, Failure, JobResult, failures};
use super::report::{BackupRun, LastReports, ReportError, read, report, update};
use super::servers::{StoredDestination, cluster_destination, with_settings};
use crate::metrics;
use crate::raft::{Consensus, MemberStatus};
use konsul_api::archive::{
    BackupDestination, BackupFailure, BackupOperation, BackupReport, BackupStatus, CompletedBackup,
    MemberBackupSettings, RestorablePeriod,
};
use konsul_api::time::rfc3339;
use konsul_state::{StateError, View, encode_versioned, fields};
use std::path::Path;

/// A record beside those of `report`, in which earlier versions accept no further field.
const KEY: &[u8] = b"backup-details";
const VERSION: u8 = 1;

/// The source of a report. It repeats the report, because an earlier version may have replaced that one since.
#[derive(Debug, Clone)]
struct ReportSource {
    done: BackupRun,
    node: String,
    destination: StoredDestination,
}

fields!(ReportSource { done, node, destination });

#[derive(Debug, Clone)]
struct StoredPeriod {
    location: String,
    from: String,
    from_index: u64,
    until: String,
}

fields!(StoredPeriod { location, from, from_index, until });

#[derive(Debug, Default)]
struct Details {
    saved: Option<ReportSource>,
    verified: Option<ReportSource>,
    in_destination: Option<ReportSource>,
    verified_copy: Option<ReportSource>,
    restorable: Option<StoredPeriod>,
}

fields!(Details { saved, verified, in_destination, verified_copy, restorable });

/// What a successful operation means for the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// It was done in the cluster's backup destination, and ends the failures there.
    Destination,
    /// It counts for the age of backups or tests: the archive is from that destination, or no operator has chosen one.
    AgeOnly,
    ExtraCopy,
}

impl Scope {
    fn of(reported: &BackupReport, status: &BackupStatus) -> Self {
        let Some((at, cluster)) = reported.destination.as_ref().zip(status.destination.as_ref()) else {
            return if reported.on_shelf { Self::Destination } else { Self::AgeOnly };
        };
        if reported.on_shelf && at.location == cluster.location {
            return Self::Destination;
        }
        // The machine with the private key may test a copy of the newest archive.
        let is_from_there = Path::new(&at.location).starts_with(&cluster.location)
            || status.on_shelf.as_ref().is_some_and(|newest| newest.index == reported.index);
        if !cluster.is_configured() || (reported.kind == BackupOperation::Verified && is_from_there) {
            Self::AgeOnly
        } else {
            Self::ExtraCopy
        }
    }
}

impl Details {
    fn add(&mut self, source: ReportSource, scope: Scope, reported: &BackupReport) {
        let location = source.destination.to_api().location;
        if let Some(RestorablePeriod { from, from_index, until }) =
            reported.restorable.clone().filter(|_| scope == Scope::Destination)
        {
            self.restorable = Some(StoredPeriod { location, from, from_index, until });
        }
        match (reported.kind == BackupOperation::Saved, scope) {
            (true, Scope::Destination) => {
                self.in_destination = Some(source.clone());
                self.saved = Some(source);
            }
            (true, Scope::AgeOnly) => self.saved = Some(source),
            (true, Scope::ExtraCopy) => {}
            (false, Scope::Destination | Scope::AgeOnly) => self.verified = Some(source),
            (false, Scope::ExtraCopy) => self.verified_copy = Some(source),
        }
    }
}

/// Records a saved or verified archive. Returns the effect on the failures of its job.
pub async fn record_success(
    consensus: &Consensus,
    kind: metrics::BackupKind,
    reported: &BackupReport,
    time_ms: u64,
) -> Result<Option<JobResult>, ReportError> {
    let before = status(&consensus.state().view()?, consensus)?;
    let scope = Scope::of(reported, &before);
    let done = BackupRun { time_ms, index: reported.index, bytes: reported.bytes, took_ms: reported.took_ms };
    let node = consensus.status().node;
    if scope != Scope::ExtraCopy {
        report(consensus, kind, done, scope == Scope::Destination).await?;
    }
    if let Some(destination) = &reported.destination {
        let source =
            ReportSource { done, node: node.info.name.clone(), destination: StoredDestination::of(destination) };
        let change = |record: Option<&[u8]>| {
            let mut details: Details = read(VERSION, record)?;
            details.add(source.clone(), scope, reported);
            Ok(Some(encode_versioned(VERSION, &details)).filter(|after| Some(after.as_slice()) != record))
        };
        update(consensus, KEY, change).await?;
    }
    if scope == Scope::Destination {
        return Ok(Some(JobResult::Succeeded { node_id: node.id }));
    }
    let own = before.settings_of(&node.info.name).and_then(|own| own.destination.as_ref());
    let is_own = own.zip(reported.destination.as_ref()).is_some_and(|(own, at)| own.location == at.location);
    Ok((reported.on_shelf && is_own).then_some(JobResult::Resolved { node_id: node.id }))
}

fn to_api(done: BackupRun, source: Option<ReportSource>) -> CompletedBackup {
    let source = source.filter(|source| source.done == done);
    CompletedBackup {
        time: rfc3339(done.time_ms),
        index: done.index,
        bytes: done.bytes,
        took_ms: done.took_ms,
        destination: source.as_ref().map(|source| source.destination.to_api()),
        node: source.map(|source| source.node),
    }
}

/// Returns everything that the replicated state has about backups.
pub fn status(view: &View, consensus: &Consensus) -> Result<BackupStatus, StateError> {
    let of_member = |(kind, failure): (BackupOperation, Failure)| {
        let former = || failure.outlasts_its_server(kind).then(|| FORMER_SERVER.to_owned());
        let node = consensus.member(failure.node_id).map(|peer| peer.info.name).or_else(former)?;
        Some(BackupFailure { kind, node, since: rfc3339(failure.since_ms), cause: failure.cause })
    };
    let server = |MemberStatus { peer, is_voter, .. }| MemberBackupSettings {
        id: peer.id,
        node: peer.info.name,
        voter: is_voter,
        ..MemberBackupSettings::default()
    };
    let servers = with_settings(view, consensus.status().members.into_iter().map(server))?;
    let destination: Option<BackupDestination> = cluster_destination(&servers).map(|(found, _)| found.clone());
    let LastReports { saved, verified, in_destination } = LastReports::of(view)?;
    let details: Details = read(VERSION, view.cluster_record(KEY)?.map(|(record, _)| record))?;
    let period =
        details.restorable.filter(|period| destination.as_ref().is_none_or(|now| now.location == period.location));
    Ok(BackupStatus {
        saved: saved.map(|done| to_api(done, details.saved)),
        verified: verified.map(|done| to_api(done, details.verified)),
        on_shelf: in_destination.map(|done| to_api(done, details.in_destination)),
        verified_copy: details.verified_copy.map(|source| to_api(source.done, Some(source))),
        restorable: period.map(|StoredPeriod { from, from_index, until, .. }| RestorablePeriod {
            from,
            from_index,
            until,
        }),
        failures: failures(view)?.into_iter().filter_map(of_member).collect(),
        destination,
        servers,
        log_index: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::archive::DEFAULT_DESTINATION;

    #[test]
    fn only_the_destination_of_the_cluster_counts_once_an_operator_has_chosen_one() {
        use BackupOperation::{Saved, Verified};
        let at = |location: &str| {
            (!location.is_empty())
                .then(|| BackupDestination { location: location.to_owned(), encryption: String::new() })
        };
        for (cluster, kind, location, on_destination, expected) in [
            ("s3://b", Saved, "s3://b", true, Scope::Destination),
            ("s3://b", Saved, DEFAULT_DESTINATION, true, Scope::ExtraCopy),
            ("s3://b", Saved, "/one.kbs", false, Scope::ExtraCopy),
            ("s3://b", Verified, "s3://b/c/one.kbs", false, Scope::AgeOnly),
            ("s3://b", Verified, "s3://b2/one.kbs", false, Scope::ExtraCopy),
            ("s3://b", Saved, "", true, Scope::Destination),
            (DEFAULT_DESTINATION, Saved, "/copy", true, Scope::AgeOnly),
            ("", Saved, "/copy", true, Scope::Destination),
        ] {
            let reported =
                BackupReport { kind, on_shelf: on_destination, destination: at(location), ..BackupReport::default() };
            let status = BackupStatus { destination: at(cluster), ..BackupStatus::default() };
            assert_eq!(Scope::of(&reported, &status), expected, "{cluster} {location}");
        }
    }
}
