//! Checks the backups of this host: the settings that systemd reads, and the period in which every point in time can be restored.

use super::finding::{Finding, SUDO_REMEDY, ok, problem, unknown, warning};
use crate::{
    backup::{
        archive::age::{ENCRYPTED_SUFFIX, Recipients},
        destination::{
            cluster_backups::RestorableSpan,
            history::History,
            listing::{self, StoredArchive},
            location::{BackupLocation, DEFAULT_DIRECTORY},
            log_retention::is_nearly_full,
            read_back::EpochInventory,
        },
        job_assignment::keeps_own_backups,
    },
    backup_conf::{BackupConf, FileAccess},
    cmd::snapshot::find_mistakes,
    context::Context,
    format::{duration::now_ms, shell},
    output,
};
use konsul_api::{
    archive::{BackupOperation, BackupStatus},
    cluster::ClusterStatus,
    time::rfc3339,
};
use std::time::Duration;

const CHECK_NAME: &str = "backups";
/// If the log ends earlier than this although the cluster has written since, the service does not archive it.
const LOG_LAG_MS_MAX: u64 = 10 * 60 * 1000;
/// Requests to a bucket are repeated for minutes.
const LIST_TIMEOUT: Duration = Duration::from_secs(20);
/// After the default period of point-in-time recovery, backups that retention does not cover are probably forgotten.
const FORGOTTEN_AGE_MS: u64 = 30 * 24 * 3600 * 1000;
/// The services get directories of their own in these paths, which end with them.
const TEMP_DIRS: [&str; 2] = ["/tmp", "/var/tmp"];
const RESTART_REMEDY: &str = "run: sudo systemctl restart konsul-archive";
const RUNBOOK_HINT: &str = "see the runbook backup-restore.md";

/// The advice if the service does not archive the log although the disk has space.
const ARCHIVER_STOPPED_REMEDY: &str =
    "run: systemctl start konsul-archive; for the reason, see: journalctl --unit konsul-archive";
/// The advice if the disk has no space for more log.
const DISK_FULL_REMEDY: &str =
    "the disk of the backups is nearly full: free space there, or lower the setting backup.log_keep";

fn destination(conf: &BackupConf) -> BackupLocation {
    BackupLocation::from_conf(conf).unwrap_or_else(|| BackupLocation::Path(DEFAULT_DIRECTORY.into()))
}

/// Reports what can be restored, and the backups that no job removes.
pub(super) async fn check_files(conf: &BackupConf, context: &Context) -> Vec<Finding> {
    let (period, unpruned) =
        tokio::join!(Box::pin(check_restorable_period(conf, context)), Box::pin(check_unpruned(conf, context)));
    period.into_iter().chain(unpruned).collect()
}

/// Reports the archives of other epochs, and those that have stayed in the default directory after a change of the destination.
async fn check_unpruned(conf: &BackupConf, context: &Context) -> Vec<Finding> {
    let Ok(status) = context.client.get::<ClusterStatus>("/v1/cluster/status").await else { return Vec::new() };
    let destination = destination(conf);
    let own_history = History::of_node(&status);
    let mut of_other_epochs = list_archives(&destination, context).await;
    of_other_epochs.retain(|archive| {
        archive.cluster_id == own_history.cluster_id && !own_history.contains(&archive.cluster_id, archive.epoch)
    });
    let epochs = of_other_epochs.chunk_by(|a, b| a.epoch == b.epoch);
    let mut findings: Vec<Finding> =
        epochs.filter_map(|archives| other_epoch_finding(archives, &destination)).collect();
    let default = BackupLocation::Path(DEFAULT_DIRECTORY.into());
    if !destination.is_same(&default) {
        let removal = "delete the files in that directory";
        let archives = list_archives(&default, context).await;
        findings.extend(unpruned_finding(DEFAULT_DIRECTORY, &archives, removal, now_ms()));
    }
    findings
}

/// Returns none for a destination that cannot be listed, which the check of the restorable period reports.
async fn list_archives(location: &BackupLocation, context: &Context) -> Vec<StoredArchive> {
    match tokio::time::timeout(LIST_TIMEOUT, listing::archives(location, context.output)).await {
        Ok(Ok(archives)) => archives,
        Ok(Err(_)) | Err(_) => Vec::new(),
    }
}

/// Reports these archives, which all belong to one epoch.
fn other_epoch_finding(archives: &[StoredArchive], destination: &BackupLocation) -> Option<Finding> {
    let StoredArchive { cluster_id, epoch, .. } = archives.first()?;
    let quoted = shell::quoted(&destination.to_string());
    let removal =
        format!("run: konsulctl snapshot prune {quoted} --of-cluster {cluster_id} --of-epoch {epoch} --remove-all");
    unpruned_finding(&format!("epoch {epoch} in {destination}"), archives, &removal, now_ms())
}

/// Reports archives that retention does not remove, if there are any. It warns once the newest one is older than `FORGOTTEN_AGE_MS`.
/// `removal` says how to remove them.
fn unpruned_finding(place: &str, archives: &[StoredArchive], removal: &str, now_ms: u64) -> Option<Finding> {
    const CHECK_NAME: &str = "other backups";
    let newest_ms = archives.iter().map(StoredArchive::created_ms).max()?;
    let plain = if archives.iter().all(|it| it.name.ends_with(ENCRYPTED_SUFFIX)) { "" } else { "unencrypted " };
    let found = format!("{place} has {plain}backups until {}, which retention does not remove", rfc3339(newest_ms));
    Some(if now_ms.saturating_sub(newest_ms) > FORGOTTEN_AGE_MS {
        warning(CHECK_NAME, found, format!("if you no longer need them, {removal}"))
    } else {
        ok(CHECK_NAME, found)
    })
}

/// Reports the period in which every point in time can be restored from the destination of this host. Returns `None` if there is no
/// directory, or no cluster yet.
async fn check_restorable_period(conf: &BackupConf, context: &Context) -> Option<Finding> {
    let destination = destination(conf);
    if destination.path().is_some_and(|dir| !dir.exists()) {
        return None;
    }
    let mut status: ClusterStatus = context.client.get("/v1/cluster/status").await.ok()?;
    if status.cluster_id.is_empty() {
        return None;
    }
    let is_learner = status.members.iter().any(|member| member.id == status.node.id && !member.voter);
    if is_learner && conf.file_access == FileAccess::Readable && !keeps_own_backups(&destination) {
        let remedy =
            format!("in a second site, run: sudo konsulctl settings set --host {} backup.to=…", status.node.name);
        return Some(warning(
            CHECK_NAME,
            "this host has no vote and saves no backups, so all are lost with the voters",
            remedy,
        ));
    }
    // Without the permission for the reports, the files still show the period.
    let reported: BackupStatus = context.client.get("/v1/cluster/backup?stale").await.unwrap_or_default();
    if let Some(finding) = check_reports(conf, &reported, &status.node.name) {
        return Some(finding);
    }
    let history = History::of_node(&status);
    let list = Box::pin(EpochInventory::list(&destination, &history, context));
    let inventory = match tokio::time::timeout(LIST_TIMEOUT, list).await {
        Ok(Ok(inventory)) => inventory,
        Ok(Err(error)) if destination.path().is_some() => {
            return Some(unknown(CHECK_NAME, format!("{error:#}"), SUDO_REMEDY));
        }
        Ok(Err(error)) => return Some(warning(CHECK_NAME, format!("{error:#}"), RUNBOOK_HINT)),
        Err(_) => return Some(warning(CHECK_NAME, format!("{destination} does not answer"), RUNBOOK_HINT)),
    };
    let span = match inventory.as_ref().map(EpochInventory::span_from_listing).transpose() {
        Ok(span) => span.flatten(),
        Err(error) => return Some(problem(CHECK_NAME, format!("{error:#}"), RUNBOOK_HINT)),
    };
    // An own copy and a bucket must have the newest log, whichever node leads. Without a leader in the status, they are judged that way.
    if keeps_own_backups(&destination) || destination.is_shared_by_nodes() {
        status.leader = None;
    }
    let remedy =
        if destination.path().is_some_and(is_nearly_full) { DISK_FULL_REMEDY } else { ARCHIVER_STOPPED_REMEDY };
    Some(restorable_period_finding(span, &status, now_ms(), remedy))
}

/// Returns what the list of files would not show: a service with earlier settings, or a test that has failed.
fn check_reports(conf: &BackupConf, reported: &BackupStatus, node: &str) -> Option<Finding> {
    let wanted = destination(conf).to_report(&Recipients::from_conf(conf));
    if conf.file_access == FileAccess::Readable
        && let Some(settings) = reported.settings_of(node)
        && let Some(running) = &settings.log
        && *running != wanted
    {
        return Some(problem(
            CHECK_NAME,
            format!("the log still goes to {running}, but the settings say {wanted}"),
            RESTART_REMEDY,
        ));
    }
    let failure = reported.failure(BackupOperation::Verified)?;
    Some(warning(
        CHECK_NAME,
        format!("it is unknown what can be restored: the weekly test on {} has failed", failure.node),
        RUNBOOK_HINT,
    ))
}

/// Judges the period. This host must have the newest log, unless another node leads. `remedy` is the advice if that log is missing.
fn restorable_period_finding(
    span: Option<RestorableSpan>,
    status: &ClusterStatus,
    now_ms: u64,
    remedy: &str,
) -> Finding {
    let other_leader = status.leader.as_ref().filter(|leader| leader.id != status.node.id);
    match (span, other_leader) {
        (Some(span), None)
            if span.last_index < status.node.applied_index && span.until_ms + LOG_LAG_MS_MAX < now_ms =>
        {
            let from = rfc3339(span.from_ms);
            let until = rfc3339(span.until_ms);
            warning(
                CHECK_NAME,
                format!("any point in time from {from} to {until} can be restored, but no later one"),
                remedy,
            )
        }
        (Some(span), None) => {
            let from = output::with_age(&rfc3339(span.from_ms), now_ms);
            ok(CHECK_NAME, format!("any point in time since {from} can be restored"))
        }
        (Some(span), Some(leader)) => {
            let from = rfc3339(span.from_ms);
            let until = rfc3339(span.until_ms);
            let found =
                format!("any point in time from {from} to {until} can be restored here, later ones on {}", leader.name);
            ok(CHECK_NAME, found)
        }
        (None, Some(leader)) => {
            ok(CHECK_NAME, format!("{} leads, so only the doctor there can check the archived log", leader.name))
        }
        (None, None) => {
            warning(CHECK_NAME, "the log after the newest backup is missing, so later changes may be lost", remedy)
        }
    }
}

/// Reports the backup destination, and each mistake in the settings. Returns nothing on a host without the package.
pub(super) fn check_settings(conf: &BackupConf) -> Vec<Finding> {
    const CHECK_NAME: &str = "backup settings";
    const SETTINGS_REMEDY: &str = "correct that, then run: sudo systemctl restart konsul-archive";
    match conf.file_access {
        FileAccess::Missing => Vec::new(),
        FileAccess::Denied => vec![unknown(CHECK_NAME, "this user may not read them", SUDO_REMEDY)],
        FileAccess::Readable => {
            let wrong = find_mistakes(conf).into_iter().map(|mistake| problem(CHECK_NAME, mistake, SETTINGS_REMEDY));
            let to = destination(conf);
            let found = if to.path().is_some_and(|dir| TEMP_DIRS.iter().any(|temporary| dir.starts_with(temporary))) {
                problem(
                    CHECK_NAME,
                    format!("{to} is a temporary directory, in which the services keep nothing"),
                    SETTINGS_REMEDY,
                )
            } else {
                ok(CHECK_NAME, format!("backups go to {to}"))
            };
            wrong.chain([found]).collect()
        }
    }
}

/// Reports whether others who get the backups can read the keys in them, and whether the encryption works.
pub(super) fn check_encryption(conf: &BackupConf) -> Option<Finding> {
    const CHECK_NAME: &str = "encryption of backups";
    if conf.file_access != FileAccess::Readable {
        return None;
    }
    let recipients = Recipients::from_conf(conf);
    if recipients.is_empty() {
        let how = "the setting backup.recipient encrypts them";
        return Some(ok(CHECK_NAME, format!("off: a backup reveals every key; {how}")));
    }
    let remedy = "install age, or correct the setting backup.recipient";
    Some(match recipients.check_accepted_by_age() {
        Ok(()) => ok(CHECK_NAME, "on"),
        Err(error) => problem(CHECK_NAME, format!("{error:#}"), remedy),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::doctor::finding::FindingLevel;

    #[test]
    fn only_the_last_assignment_of_backup_options_decides_whether_backups_are_encrypted() {
        let has_recipient = |file: &str| !Recipients::from_conf(&BackupConf::parse(file.as_bytes())).is_empty();
        assert!(has_recipient("KONSUL_BACKUP_OPTIONS=--keep 3\nKONSUL_BACKUP_OPTIONS = \"--recipient age1x\"\n"));
        assert!(!has_recipient("KONSUL_BACKUP_OPTIONS=--recipient age1x\nKONSUL_BACKUP_OPTIONS=--keep 3\n"));
        assert!(!has_recipient("#KONSUL_BACKUP_OPTIONS=--recipient age1x\n"));
    }

    #[test]
    fn backups_that_retention_does_not_cover_are_named_and_become_a_warning_after_a_month() {
        let file = ("c/e0/base/10-20261220T140000Z-1b.kbs".to_owned(), 1);
        let (archives, _) = listing::parse_and_sort(&BackupLocation::Path("b".into()), vec![file]);
        let after = |age_ms| unpruned_finding("b", &archives, "delete them", archives[0].created_ms() + age_ms);
        let [young, old] = [0, FORGOTTEN_AGE_MS + 1].map(|age_ms| after(age_ms).expect("a finding"));
        assert_eq!([young.verdict, old.verdict], [FindingLevel::Ok, FindingLevel::Warning]);
        assert!(young.found.starts_with("b has unencrypted backups until 2026-12-20"), "{young:?}");
        assert_eq!(unpruned_finding("b", &[], "", 0), None);
    }

    #[test]
    fn a_private_key_as_the_recipient_is_a_problem_and_is_not_shown() {
        let conf = BackupConf::parse(b"KONSUL_BACKUP_OPTIONS=--recipient AGE-SECRET-KEY-1XYZZY");
        let finding = check_encryption(&conf).expect("a finding");
        assert!(finding.verdict == FindingLevel::Problem && !finding.found.contains("XYZZY"), "{finding:?}");
    }

    #[test]
    fn the_last_assignment_in_backup_conf_determines_the_destination() {
        let destination = |file: &str| destination(&BackupConf::parse(file.as_bytes())).to_string();
        assert_eq!(destination("#KONSUL_BACKUP_TO=/x\n"), DEFAULT_DIRECTORY);
        assert_eq!(destination("KONSUL_BACKUP_TO=/x\nKONSUL_BACKUP_TO=\"/mnt/b\"\n"), "/mnt/b");
        assert_eq!(destination("KONSUL_BACKUP_TO=s3://b/x\n"), "s3://b/x");
    }

    #[test]
    fn doctor_gives_a_remedy_if_the_archived_log_lags_behind_the_leader_for_too_long() {
        let node = serde_json::json!({"id": 1, "name": "n1", "version": "0.2.0", "role": "leader", "term": 1, "last_log_index": 9,
            "commit_index": 9, "applied_index": 9, "snapshot_index": 0, "last_contact_ms": 0, "read_only": null});
        let status = serde_json::json!({"cluster_id": "c", "node": node, "leader": null, "has_quorum": true, "members": [],
            "failure_tolerance": 0, "healthy": true});
        let status: ClusterStatus = serde_json::from_value(status).expect("a status");
        let judged = |last_index, now_ms| {
            restorable_period_finding(
                Some(RestorableSpan { from_ms: 0, until_ms: 1, first_index: 0, last_index }),
                &status,
                now_ms,
                DISK_FULL_REMEDY,
            )
        };
        assert_eq!(judged(8, LOG_LAG_MS_MAX).remedy, None);
        assert_eq!(judged(9, LOG_LAG_MS_MAX + 2).remedy, None);
        assert_eq!(judged(8, LOG_LAG_MS_MAX + 2).remedy.as_deref(), Some(DISK_FULL_REMEDY));
    }

    #[test]
    fn settings_that_systemd_does_not_understand_are_named() {
        assert_eq!(check_settings(&BackupConf::default()), []);
        for (bytes, is_named) in [
            (&b"KONSUL_BACKUP_TO=/mnt\r\n"[..], false),
            (b"\xef\xbb\xbfKONSUL_BACKUP_TO=/mnt\n", true),
            (b"KONSUL_BACKUP_TO=/var/tmp/backups\n", true),
            (b"export KONSUL_BACKUP_TO=/mnt\n", true),
            (b"\xff\xfeK\0=\0", true),
        ] {
            let findings = check_settings(&BackupConf::parse(bytes));
            assert_eq!(findings.iter().any(|finding| finding.verdict == FindingLevel::Problem), is_named, "{bytes:?}");
        }
    }
}
