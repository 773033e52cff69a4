//! Backups, as the programs that save them report them.

use super::{Gauge, OneLabel, SecondsGauge, register_default, register_family};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// An operation on an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupEvent {
    /// It was kept.
    Saved,
    /// It was verified by a test restore.
    Verified,
}

/// The last backup that was kept, and the last one that was verified by a test restore; nothing before the first.
#[derive(Debug, Clone)]
pub struct BackupMetrics {
    saved_at: Family<OneLabel, SecondsGauge>,
    verified_at: Family<OneLabel, SecondsGauge>,
    last_backup_index: Gauge,
    log_archived_at: Family<OneLabel, SecondsGauge>,
    archived_log_index: Arc<AtomicU64>,
    archived_log_reports: Arc<AtomicU64>,
    last_backup_bytes: Gauge,
    test_restore_seconds: SecondsGauge,
    failures: Family<OneLabel, Counter>,
}

/// Archives of the whole state; log segments are another kind.
const BASE_BACKUP_LABEL: OneLabel = [("kind", "base")];
const LOG_LABEL: OneLabel = [("kind", "log")];
/// A test restore.
const TEST_RESTORE_LABEL: OneLabel = [("kind", "rehearsal")];

impl BackupMetrics {
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry) -> BackupMetrics {
        BackupMetrics {
            saved_at: register_default(registry, "backup_last_success_timestamp_seconds", "Time of the last reported backup; writes since then would be lost in a disaster"),
            verified_at: register_default(registry, "backup_last_verified_timestamp_seconds", "Time of the last reported test restore; newer backups may be unusable"),
            last_backup_index: register_default(registry, "backup_archived_index", "Log index of the last reported backup"),
            log_archived_at: register_default(registry, "backup_log_kept_timestamp_seconds", "All writes until this time are stored with the backups; present while `snapshot follow` reads from this node"),
            archived_log_index: Arc::default(),
            archived_log_reports: Arc::default(),
            last_backup_bytes: register_default(registry, "backup_size_bytes", "Size of the last reported backup"),
            test_restore_seconds: register_default(registry, "backup_rehearsal_seconds", "Duration of the last test restore"),
            failures: register_family(registry, "backup_failures", "Backups (base) and test restores (rehearsal) that failed on this host; a rise means that backups may be missing or unusable", "kind", ["base", "rehearsal"]),
        }
    }

    /// It was tried and did not come about.
    pub fn count_failure(&self, kind: BackupEvent) {
        let kind = match kind {
            BackupEvent::Saved => BASE_BACKUP_LABEL,
            BackupEvent::Verified => TEST_RESTORE_LABEL,
        };
        self.failures.get_or_create(&kind).inc();
    }

    /// Returns the last log entry that this host has archived, if it has archived any.
    pub fn archived_log_index(&self) -> Option<u64> {
        Some(self.archived_log_index.load(Ordering::Relaxed)).filter(|index| *index > 0)
    }

    /// Returns how often this host has reported that entry, whether it was a new one or not.
    pub fn archived_log_reports(&self) -> u64 {
        self.archived_log_reports.load(Ordering::Relaxed)
    }

    /// Notes that the log is archived up to this entry, and so is everything before this time.
    pub fn record_archived_log(&self, index: u64, time_ms: u64) {
        self.archived_log_index.store(index, Ordering::Relaxed);
        self.archived_log_reports.fetch_add(1, Ordering::Relaxed);
        self.log_archived_at.get_or_create(&LOG_LABEL).set(std::time::Duration::from_millis(time_ms).as_secs_f64());
    }

    /// `(time_ms, took_ms)`: when, and how long it took.
    pub fn record_success(&self, kind: BackupEvent, (time_ms, took_ms): (u64, u64), index: u64, bytes: u64) {
        let seconds = |ms| std::time::Duration::from_millis(ms).as_secs_f64();
        match kind {
            BackupEvent::Saved => {
                self.saved_at.get_or_create(&BASE_BACKUP_LABEL).set(seconds(time_ms));
                self.last_backup_index.set(index);
                self.last_backup_bytes.set(bytes);
            }
            BackupEvent::Verified => {
                self.verified_at.get_or_create(&BASE_BACKUP_LABEL).set(seconds(time_ms));
                self.test_restore_seconds.set(seconds(took_ms));
            }
        }
    }
}
