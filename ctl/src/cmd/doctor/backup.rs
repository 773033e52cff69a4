//! Checks the backups of this host: the settings that systemd reads, and the period of which every moment can be restored.

use super::finding::{AS_ROOT, Finding, ok, unknown, warning};
use crate::{
    cmd::snapshot::{DEFAULT_PLACE, Span, is_nearly_full, span_in},
    context::Context,
    duration::now_ms,
    file::{setting, text_file},
    output,
};
use konsul_api::{cluster::ClusterStatus, text, time::rfc3339};
use std::path::{Path, PathBuf};

const CHECK: &str = "backups";
/// If the log ends earlier than this although the cluster has written since, the service does not keep it.
const LATE_MS: u64 = 10 * 60 * 1000;

/// The advice if the service does not keep the log although the disk has room.
const STOPPED: &str = "run: systemctl start konsul-archive; for the reason, see: journalctl --unit konsul-archive";
/// The advice if the disk has no room for more log.
const FULL: &str =
    "the disk of the backups is nearly full: free space there, or set KONSUL_ARCHIVE_KEEP in /etc/konsul/backup.conf";

/// Returns the directory of the backups, or `None` if they are in a bucket.
fn directory(settings: &str) -> Option<PathBuf> {
    let place = setting(settings, "KONSUL_BACKUP_TO").unwrap_or_else(|| DEFAULT_PLACE.to_owned());
    (!place.contains("://")).then(|| place.into())
}

/// Reports the period of which every moment can be restored from the directory of this host. Returns `None` if there is no directory, or no
/// cluster yet.
pub(super) async fn moments(file: &Path, context: &Context) -> Option<Finding> {
    let dir = directory(&text_file(file).unwrap_or_default()).filter(|dir| dir.exists())?;
    let status: ClusterStatus = context.client.get("/v1/cluster/status").await.ok()?;
    if status.cluster_id.is_empty() {
        return None;
    }
    let span = match span_in(&dir, &status.cluster_id) {
        Ok(span) => span,
        Err(error) => return Some(unknown(CHECK, format!("{error:#}"), AS_ROOT)),
    };
    let remedy = if is_nearly_full(&dir) { FULL } else { STOPPED };
    Some(judged(span, &status, now_ms(), remedy))
}

/// Judges the period on the leader, or on a follower. `remedy` is the advice if the leader does not keep the log.
fn judged(span: Option<Span>, status: &ClusterStatus, now_ms: u64, remedy: &str) -> Finding {
    let leader = status.leader.as_ref().filter(|leader| leader.id != status.node.id);
    match (span, leader) {
        (Some(span), None) if span.last < status.node.applied_index && span.until_ms + LATE_MS < now_ms => {
            let (from, until) = (rfc3339(span.from_ms), rfc3339(span.until_ms));
            warning(CHECK, format!("every moment from {from} to {until} can be restored, but no later one"), remedy)
        }
        (Some(span), None) => {
            let from = output::with_age(&rfc3339(span.from_ms), now_ms);
            ok(CHECK, format!("every moment since {from} can be restored"))
        }
        (Some(span), Some(leader)) => {
            let (from, until) = (rfc3339(span.from_ms), rfc3339(span.until_ms));
            let found =
                format!("every moment from {from} to {until} can be restored here, later ones on {}", leader.name);
            ok(CHECK, found)
        }
        (None, Some(leader)) => ok(CHECK, format!("{} leads, and keeps the log beside its backups", leader.name)),
        (None, None) => {
            warning(CHECK, "the log after the newest backup is missing, so later moments may be lost", remedy)
        }
    }
}

/// Reports a file that systemd reads differently than an editor shows it.
pub(super) fn look(file: &Path) -> Option<Finding> {
    let bytes = std::fs::read(file).ok()?;
    if text::to_utf8(&bytes).is_ok_and(|read| read == bytes) {
        return None;
    }
    let found =
        format!("{} begins with a byte order mark, or is in UTF-16: systemd ignores settings in it", file.display());
    Some(warning(CHECK, found, "save it as UTF-8 without a byte order mark; backups may go elsewhere until then"))
}

/// Reports whether others who get the backups can read the keys in them. Returns `None` on a host without the package.
pub(super) fn encryption(file: &Path) -> Option<Finding> {
    const CHECK: &str = "encryption of backups";
    match text_file(file) {
        Ok(settings) if has_recipient(&settings) => Some(ok(CHECK, "on")),
        Ok(_) => {
            let how = "--recipient in KONSUL_BACKUP_OPTIONS encrypts them";
            Some(ok(CHECK, format!("off: whoever gets a backup can read every key; {how}")))
        }
        Err(_) if !file.exists() => None,
        Err(error) => Some(unknown(CHECK, format!("{error:#}"), AS_ROOT)),
    }
}

fn has_recipient(settings: &str) -> bool {
    setting(settings, "KONSUL_BACKUP_OPTIONS").is_some_and(|options| options.contains("--recipient"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_are_encrypted_if_the_last_options_name_a_recipient() {
        assert!(has_recipient("KONSUL_BACKUP_OPTIONS=--keep 3\nKONSUL_BACKUP_OPTIONS=\"--recipient age1x\"\n"));
        assert!(!has_recipient("KONSUL_BACKUP_OPTIONS=--recipient age1x\nKONSUL_BACKUP_OPTIONS=--keep 3\n"));
        assert!(!has_recipient("#KONSUL_BACKUP_OPTIONS=--recipient age1x\n"));
    }

    #[test]
    fn the_directory_is_that_of_the_last_setting() {
        let directory = |settings| directory(settings).map(|dir| dir.display().to_string());
        assert_eq!(directory("#KONSUL_BACKUP_TO=/x\n").as_deref(), Some(DEFAULT_PLACE));
        assert_eq!(directory("KONSUL_BACKUP_TO=/x\nKONSUL_BACKUP_TO=\"/mnt/b\"\n").as_deref(), Some("/mnt/b"));
        assert_eq!(directory("KONSUL_BACKUP_TO=s3://b/x\n"), None);
    }

    #[test]
    fn a_log_that_ended_on_the_leader_is_a_warning_with_the_given_advice() {
        let node = serde_json::json!({"id": 1, "name": "n1", "version": "0.2.0", "role": "leader", "term": 1, "last_log_index": 9,
            "commit_index": 9, "applied_index": 9, "snapshot_index": 0, "last_contact_ms": 0, "read_only": null});
        let status = serde_json::json!({"cluster_id": "c", "node": node, "leader": null, "has_quorum": true, "members": [],
            "failure_tolerance": 0, "healthy": true});
        let status: ClusterStatus = serde_json::from_value(status).expect("a status");
        let judged = |last, now_ms| judged(Some(Span { from_ms: 0, until_ms: 1, last }), &status, now_ms, FULL);
        assert_eq!(judged(8, LATE_MS).remedy, None);
        assert_eq!(judged(9, LATE_MS + 2).remedy, None);
        assert_eq!(judged(8, LATE_MS + 2).remedy.as_deref(), Some(FULL));
    }

    #[test]
    fn settings_that_systemd_does_not_understand_are_named() {
        let dir = tempfile::tempdir().expect("directory");
        let file = dir.path().join("backup.conf");
        assert_eq!(look(&file), None);
        for (bytes, is_named) in [
            (&b"KONSUL_BACKUP_TO=/mnt\r\n"[..], false),
            (b"\xef\xbb\xbfKONSUL_BACKUP_TO=/mnt\n", true),
            (b"\xff\xfeK\0=\0", true),
        ] {
            std::fs::write(&file, bytes).expect("write");
            assert_eq!(look(&file).is_some(), is_named, "{bytes:?}");
        }
    }
}
