//! Decides which node acts when a timer runs on every node.

use super::{
    archive::age::Recipients,
    destination::{
        history::History,
        local_disk::is_on_local_disk,
        location::BackupLocation,
        log_end,
        read_back::{EpochInventory, ExpectedLogRange},
    },
    report,
};
use crate::{
    backup_conf::BackupConf,
    cluster::host_settings,
    context::Context,
    exit::{Exit, ExitError},
};
use konsul_api::{
    archive::{BackupDestination, BackupOperation, BackupSettings, BackupStatus, CompletedBackup, RestorablePeriod},
    cluster::{ClusterStatus, MemberState},
};

/// The outcome of a task that a timer may run on every node.
pub(crate) enum JobOutcome<T> {
    /// Another node does it, for the given reason.
    Skipped(String),
    Done(T),
}

impl<T> JobOutcome<T> {
    /// Returns the result of a task that may not be left to another node.
    pub(crate) fn require_done(self) -> anyhow::Result<T> {
        match self {
            JobOutcome::Done(done) => Ok(done),
            JobOutcome::Skipped(why) => anyhow::bail!("nothing was done: {why}"),
        }
    }
}

async fn status(context: &Context) -> anyhow::Result<ClusterStatus> {
    Ok(context.client.get("/v1/cluster/status").await?)
}

pub(crate) async fn has_leader(context: &Context) -> anyhow::Result<bool> {
    Ok(status(context).await?.leader.is_some())
}

/// Describes the destination of a service. Further recipients of the log are left out, because the settings of the two services would seem
/// to differ.
pub(crate) fn reported_destination(target: &BackupLocation, recipients: &Recipients) -> BackupDestination {
    let configured = Recipients::from_conf(&BackupConf::read());
    target.to_report(if configured.is_empty() { recipients } else { &configured })
}

/// Reports the settings of a service to the cluster. Returns whether nothing is left to report. A failure stops no backup.
pub(crate) async fn report_settings(
    job: BackupOperation,
    target: &BackupLocation,
    recipients: &Recipients,
    context: &Context,
) -> bool {
    let conf = BackupConf::read();
    let is_scheduled_destination =
        BackupLocation::scheduled_destination(&conf).is_some_and(|configured| target.is_same(&configured));
    if !is_scheduled_destination {
        return true;
    }
    let destination = Some(reported_destination(target, recipients));
    let log = if job == BackupOperation::Log { destination.clone() } else { None };
    let settings = BackupSettings {
        destination,
        own_copy: conf.keeps_own_backups(),
        log,
        receiver: Some(conf.notify_address_hash()),
    };
    match report_if_leader_is_known(settings, context).await {
        Ok(is_reported) => is_reported,
        Err(error) => {
            // The service for the log repeats the report, and prints its own failures.
            if job != BackupOperation::Log {
                context.output.warn(&format!("the settings were not reported to the cluster: {error:#}"));
            }
            false
        }
    }
}

async fn report_if_leader_is_known(settings: BackupSettings, context: &Context) -> anyhow::Result<bool> {
    let is_leader_known = has_leader(context).await?;
    if is_leader_known {
        host_settings::report(settings, context).await?;
    }
    Ok(is_leader_known)
}

/// Returns whether no other server writes to this host's destination, so that this host saves there whichever server leads. That is so for
/// a local disk, whose loss must not take the only backups, and in a second site.
pub(crate) fn keeps_own_backups(target: &BackupLocation) -> bool {
    let is_local = target.path().is_some() && is_on_local_disk(target.reported_name().as_ref());
    (is_local && !target.holds_only_extra_copies()) || BackupConf::read().keeps_own_backups()
}

/// Returns why the host of the answering node skips the jobs in this destination, or `None` if it does them. A bucket or a share has one
/// writer, the leader.
pub(crate) async fn skip_reason(target: &BackupLocation, context: &Context) -> anyhow::Result<Option<String>> {
    let status = status(context).await?;
    if !status.members.is_empty() && keeps_own_backups(target) { Ok(None) } else { skip_unless_leader(&status) }
}

fn is_alive(status: &ClusterStatus, id: u64) -> bool {
    status.members.iter().any(|member| member.id == id && member.state.is_none_or(|state| state == MemberState::Alive))
}

/// Returns `None` if the answering node leads, and else the reason to skip a job. Fails if its cluster has no known leader.
fn skip_unless_leader(status: &ClusterStatus) -> anyhow::Result<Option<String>> {
    let name = &status.node.name;
    if status.cluster_id.is_empty() || status.members.is_empty() {
        return Ok(Some(format!("{name} is not in a cluster yet")));
    }
    match &status.leader {
        Some(leader) if leader.id == status.node.id => Ok(None),
        Some(leader) => Ok(Some(format!("{name} does not lead, {} does", leader.name))),
        None => {
            let text =
                format!("{name} knows no leader, so it is unknown which node acts; see: konsulctl cluster status");
            Err(ExitError::with_code(Exit::Leaderless, text))
        }
    }
}

/// The subject of the weekly test.
pub(crate) struct RestoreTestPlan {
    pub(crate) inventory: EpochInventory,
    pub(crate) expected_log: ExpectedLogRange,
}

impl RestoreTestPlan {
    /// Expects a log without gaps only after the newest archive.
    fn from_newest_archive(inventory: EpochInventory) -> Self {
        let expected_log = ExpectedLogRange { gaps_reported_until: inventory.newest_archive.index, last_index: 0 };
        Self { inventory, expected_log }
    }

    /// Also expects the log that any server has archived in this directory. That may be newer than the inventory, which is listed again
    /// before the test fails.
    fn with_log_end(mut self, target: &BackupLocation) -> anyhow::Result<Self> {
        self.expected_log.last_index =
            self.expected_log.last_index.max(log_end::read(target, &self.inventory.newest_archive)?);
        Ok(self)
    }
}

/// Returns what this host has to test, or why it skips the test. Fails if a backup is missing for which this host is responsible.
///
/// A host with its own backups always tests them, and the leader tests a bucket. A share may not be mounted everywhere, so the host that
/// has saved the newest backup is responsible for it.
pub(crate) async fn plan_restore_test(
    target: &BackupLocation,
    has_identity: bool,
    context: &Context,
) -> anyhow::Result<JobOutcome<RestoreTestPlan>> {
    let status = status(context).await?;
    let name = &status.node.name;
    if status.cluster_id.is_empty() {
        return Ok(JobOutcome::Skipped(format!("{name} is not in a cluster yet")));
    }
    let history = History::of_node(&status);
    if keeps_own_backups(target) {
        // The reports are read before the list, so that the destination has everything that was reported.
        let reports = report::local_status(context).await?;
        let Some(inventory) = EpochInventory::list(target, &history, context).await? else {
            return Err(no_backup_error(target, &status));
        };
        let expected_log = expected_log(&reports, name, target);
        return Ok(JobOutcome::Done(RestoreTestPlan { inventory, expected_log }.with_log_end(target)?));
    }
    let skip_reason = skip_reason(target, context).await?;
    let is_assigned = skip_reason.is_none();
    if let Some(reason) = skip_reason
        && target.is_shared_by_nodes()
    {
        return Ok(JobOutcome::Skipped(reason));
    }
    // The reports are read before the list, so that the destination has everything that was reported.
    let reports = report::cluster_status(context).await?;
    let location = target.reported_name();
    let is_same_on_all_hosts = target.is_shared_by_nodes() || status.members.len() == 1;
    let Some(saved) = reported_backup(&reports, target, &location) else {
        // Without a report, any archive is tested. The assigned host expects one in the cluster's destination, and in that of extra
        // copies, which the leader saves for a timer.
        let is_expected =
            target.holds_only_extra_copies() || reports.destination.as_ref().is_some_and(|at| at.location == location);
        return match EpochInventory::list(target, &history, context).await? {
            Some(inventory) => Ok(JobOutcome::Done(RestoreTestPlan::from_newest_archive(inventory))),
            None if is_same_on_all_hosts || (is_expected && is_assigned) => Err(no_backup_error(target, &status)),
            None => Ok(JobOutcome::Skipped(format!("no backup in {target} was reported"))),
        };
    };
    let saver = status.members.iter().find(|member| saved.node.as_ref() == Some(&member.name));
    let is_responsible = match saver {
        Some(saver) => is_same_on_all_hosts || saver.name == *name,
        // The assigned host replaces a saver that has left the cluster.
        None => is_same_on_all_hosts || (saved.node.is_some() && is_assigned),
    };
    // A host with the identity also tries the test, because it may be the only one that can decrypt the archive.
    let wants_to_test = is_responsible || has_identity;
    if !wants_to_test && saver.is_some_and(|saver| is_alive(&status, saver.id)) {
        return Ok(left_to_saver(saved));
    }
    match EpochInventory::list(target, &history, context).await? {
        Some(inventory) if inventory.newest_archive.index >= saved.index => {
            let plan = RestoreTestPlan { inventory, expected_log: expected_log(&reports, name, target) };
            Ok(JobOutcome::Done(plan.with_log_end(target)?))
        }
        Some(_) if is_responsible => {
            Err(lost_backup_error(target, &format!("lacks the newest backup, of {}", saved.time)))
        }
        None if is_responsible => Err(no_backup_error(target, &status)),
        Some(_) | None => Ok(left_to_saver(saved)),
    }
}

/// Returns the newest backup that the cluster has recorded, if it belongs in this destination. Extra copies have no record.
fn reported_backup<'r>(
    reports: &'r BackupStatus,
    target: &BackupLocation,
    location: &str,
) -> Option<&'r CompletedBackup> {
    let saved = reports.on_shelf.as_ref()?;
    let is_elsewhere = saved.destination.as_ref().is_some_and(|at| at.location != location);
    if is_elsewhere || target.holds_only_extra_copies() { None } else { Some(saved) }
}

fn left_to_saver(saved: &CompletedBackup) -> JobOutcome<RestoreTestPlan> {
    let host = saved.node.as_deref().unwrap_or("another node");
    JobOutcome::Skipped(format!("{host} has saved the backup of {}, index {}", saved.time, saved.index))
}

fn no_backup_error(target: &BackupLocation, status: &ClusterStatus) -> anyhow::Error {
    let since = if status.epoch > Some(0) { " since its recovery" } else { "" };
    lost_backup_error(target, &format!("has no backup of this cluster{since}"))
}

fn lost_backup_error(target: &BackupLocation, problem: &str) -> anyhow::Error {
    let text = format!(
        "{target} {problem}; check that it is the right one, and save one with `sudo konsulctl snapshot backup`"
    );
    ExitError::with_code(Exit::DamagedArchive, text)
}

/// Returns the period that the last test has found in this host's destination.
pub(super) fn tested_period<'r>(
    reports: &'r BackupStatus,
    node: &str,
    destination: &BackupLocation,
) -> Option<&'r RestorablePeriod> {
    if keeps_own_backups(destination) {
        reports.copies.by_server.iter().find(|copy| copy.node == node)?.restorable.as_ref()
    } else {
        reports.restorable.as_ref()
    }
}

/// Returns what a test on `node` expects of the log in its destination, according to the cluster's reports. The end of the log is expected
/// only if that node archives it there.
fn expected_log(reports: &BackupStatus, node: &str, target: &BackupLocation) -> ExpectedLogRange {
    let location = target.reported_name();
    let is_relevant = |other: &str| other == node || !keeps_own_backups(target);
    let tested = tested_period(reports, node, target);
    let mut gaps_reported_until = tested.map_or(0, |period| period.from_index);
    // A lost segment cannot be recovered. So if a backup was saved after the test began to fail, the gaps before that backup count as
    // reported.
    let last_saved = reports.saved_by_host.iter().rfind(|saved| saved.location == location && is_relevant(&saved.node));
    let mut failures = reports.failures.iter().filter(|failure| failure.kind == BackupOperation::Verified);
    if let Some(saved) = last_saved
        && failures.any(|failure| is_relevant(&failure.node) && failure.since < saved.time)
    {
        gaps_reported_until = gaps_reported_until.max(saved.index);
    }
    let is_archiving = reports
        .settings_of(node)
        .and_then(|settings| settings.log.as_ref())
        .is_some_and(|log| log.location == location);
    let last_index = if is_archiving { reports.log_index.unwrap_or(0) } else { 0 };
    ExpectedLogRange { gaps_reported_until, last_index }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn status(members: &[u64], leader: Option<u64>) -> ClusterStatus {
        let member = |id: &u64| {
            json!({ "id": id, "name": format!("n{id}"), "rpc": "", "http": "", "role": "follower", "voter": true,
                    "lag": null, "last_contact_ms": null })
        };
        let leader = leader.map(|id| json!({ "id": id, "name": format!("n{id}"), "rpc": "", "http": "" }));
        let status = json!({
            "cluster_id": if members.is_empty() { "" } else { "c" }, "leader": leader, "has_quorum": true,
            "members": members.iter().map(member).collect::<Vec<_>>(), "failure_tolerance": 0, "healthy": null,
            "node": { "id": 1, "name": "n1", "version": "0", "role": "follower", "term": 1, "last_log_index": 0,
                      "commit_index": 0, "applied_index": 0, "snapshot_index": 0, "last_contact_ms": 0,
                      "read_only": null },
        });
        serde_json::from_value(status).expect("status")
    }

    #[test]
    fn only_one_node_runs_a_scheduled_job() {
        assert_eq!(skip_unless_leader(&status(&[1, 2, 3], Some(1))).expect("a leader"), None);
        let follower = skip_unless_leader(&status(&[1, 2, 3], Some(2))).expect("a leader");
        assert_eq!(follower.as_deref(), Some("n1 does not lead, n2 does"));
        assert_eq!(
            skip_unless_leader(&status(&[], None)).expect("no cluster").as_deref(),
            Some("n1 is not in a cluster yet")
        );
        let stopped = skip_unless_leader(&status(&[1, 2, 3], None)).expect_err("there is no leader");
        assert_eq!(stopped.downcast_ref::<ExitError>().map(|stopped| stopped.exit), Some(Exit::Leaderless));
    }
}
