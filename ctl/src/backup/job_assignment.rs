//! Decides which node acts when a timer runs on every node.

use super::{
    archive::age::Recipients,
    destination::{
        history::History,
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
    archive::{
        BackupDestination, BackupOperation, BackupSettings, BackupStatus, CompletedBackup, MemberBackupSettings,
    },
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

/// Returns why the host of the answering node skips this job in this destination, or `None` if it does the job. A host that keeps its own
/// backups does it whenever it is in a cluster. In all other cases, the responsible servers do it, or the leader if there are none.
pub(crate) async fn skip_reason(
    job: BackupOperation,
    target: &BackupLocation,
    context: &Context,
) -> anyhow::Result<Option<String>> {
    let status = status(context).await?;
    if status.members.is_empty() {
        return skip_unless_leader(&status);
    }
    if BackupConf::read().keeps_own_backups() {
        return Ok(None);
    }
    let reason_unless_leader = skip_unless_leader(&status)?;
    let writers = responsible_servers(job, &target.reported_name(), &status, &report::local_status(context).await?);
    Ok(match writers.first() {
        None => reason_unless_leader,
        Some(_) if writers.iter().any(|writer| writer.id == status.node.id) => None,
        Some(first) if status.leader.is_some_and(|leader| leader.id == first.id) => reason_unless_leader,
        Some(first) => Some(format!("{} does it, because the leader has other settings", first.node)),
    })
}

fn is_alive(status: &ClusterStatus, id: u64) -> bool {
    status.members.iter().any(|member| member.id == id && member.state.is_none_or(|state| state == MemberState::Alive))
}

/// Returns the servers that do a job in the cluster's destination: the leader if it has the settings for that, or else the oldest working
/// server that has them. Returns none if the job is left to the leader, whatever its settings are.
fn responsible_servers(
    job: BackupOperation,
    location: &str,
    status: &ClusterStatus,
    reports: &BackupStatus,
) -> Vec<MemberBackupSettings> {
    let Some(wanted) = reports.destination.as_ref().filter(|wanted| wanted.location == location) else {
        return Vec::new();
    };
    let mut able: Vec<MemberBackupSettings> =
        reports.servers.iter().filter(|server| can_do_job(server, job, wanted, status)).cloned().collect();
    able.sort_by_key(|server| (!is_leader(status, server.id), server.id));
    // If the first server fails to archive the log in a bucket, it may lack the keys, so a second server joins it. The first one keeps
    // trying, because a success ends its failure.
    let has_first_failed = able
        .first()
        .is_some_and(|first| reports.failures.iter().any(|failure| failure.kind == job && failure.node == first.node));
    let needs_help = job == BackupOperation::Log && wanted.is_bucket() && has_first_failed;
    able.truncate(if needs_help { 2 } else { 1 });
    able
}

fn is_leader(status: &ClusterStatus, id: u64) -> bool {
    status.leader.as_ref().is_some_and(|leader| leader.id == id)
}

/// Returns whether the server works, and has the settings for this job in the `wanted` destination.
fn can_do_job(
    server: &MemberBackupSettings,
    job: BackupOperation,
    wanted: &BackupDestination,
    status: &ClusterStatus,
) -> bool {
    let BackupSettings { destination, own_copy, log, .. } = &server.settings;
    // A leader that has not reported its settings yet acts in any case, unless it has joined after the first such report.
    if destination.is_none() {
        return is_leader(status, server.id) && !server.must_report;
    }
    let used = if job == BackupOperation::Log { log } else { destination };
    !own_copy && used.as_ref() == Some(wanted) && (is_leader(status, server.id) || is_alive(status, server.id))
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
/// A host with its own copy always tests that. A bucket is tested by the host that is assigned to the job. A directory may exist on each
/// host, so the host that has saved the newest backup is responsible for it.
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
    if BackupConf::read().keeps_own_backups() {
        let Some(inventory) = EpochInventory::list(target, &history, context).await? else {
            return Err(no_backup_error(target, &status));
        };
        return Ok(JobOutcome::Done(RestoreTestPlan::from_newest_archive(inventory).with_log_end(target)?));
    }
    let skip_reason = skip_reason(BackupOperation::Verified, target, context).await?;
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
            let plan = RestoreTestPlan { inventory, expected_log: expected_log(&reports, name, &location) };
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

/// Returns what a test on `node` expects of the log in `location`, according to the cluster's reports. The end of the log is expected only
/// if that node archives it there.
fn expected_log(reports: &BackupStatus, node: &str, location: &str) -> ExpectedLogRange {
    let mut gaps_reported_until = reports.restorable.as_ref().map_or(0, |period| period.from_index);
    // A lost segment cannot be recovered. So if a backup was saved after the test began to fail, the gaps before that backup count as
    // reported.
    if let Some(saved) = &reports.on_shelf
        && let Some(failure) = reports.failure(BackupOperation::Verified)
        && failure.since < saved.time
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
    fn the_oldest_configured_server_runs_the_job_if_the_leader_cannot() {
        let bucket = json!({ "location": "s3://b", "encryption": "k" });
        let plain = json!({ "location": "s3://b", "encryption": "" });
        let failed = json!([{ "kind": "log", "node": "n3", "since": "", "cause": "" }]);
        for (of_leader, must_report, failures, is_first_down, expected) in [
            (&bucket, true, json!([]), false, vec![3]),
            (&bucket, true, failed, false, vec![3, 1]),
            (&plain, true, json!([]), false, vec![1]),
            (&plain, true, json!([]), true, vec![2]),
            (&json!(null), true, json!([]), false, vec![1]),
            (&json!(null), false, json!([]), false, vec![3]),
        ] {
            let servers = [(1, &bucket), (2, &bucket), (3, of_leader)].map(|(id, to)| {
                json!({ "id": id, "node": format!("n{id}"), "voter": true, "must_report": must_report,
                        "destination": to, "log": to })
            });
            let reports = json!({ "destination": bucket, "servers": servers, "failures": failures });
            let reports: BackupStatus = serde_json::from_value(reports).expect("a status");
            let mut status = status(&[1, 2, 3], Some(3));
            status.members[0].state = is_first_down.then_some(MemberState::Down);
            let found: Vec<u64> =
                responsible_servers(BackupOperation::Log, "s3://b", &status, &reports).iter().map(|it| it.id).collect();
            assert_eq!(found, expected, "{reports:?}");
            assert_eq!(responsible_servers(BackupOperation::Log, "/copy", &status, &reports), []);
        }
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
