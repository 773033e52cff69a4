//! Decides when certificate files are read again.
//!
//! The files are checked at regular intervals. Notifications of the kernel would arrive sooner, but not for every file system,
//! not for a symbolic link whose target is replaced, and not after a watched directory was replaced. Checking three inodes every
//! two seconds costs almost nothing and misses no change.

use crate::metrics::{Metrics, ReloadMetrics, ReloadedPart};
use konsul_replication::telemetry::chain;
use konsul_replication::tls::TlsError;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Interval of the checks. Files are read once two checks find them unchanged, because someone may be replacing the three.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The way to renew a certificate whose file never changes.
pub(super) const CREDENTIAL_RENEWAL_ADVICE: &str =
    "systemd copies credentials only at a start, so renew their source files, and then restart the node";

/// Returns whether systemd has copied this file for a service.
pub fn is_systemd_credential(path: &Path) -> bool {
    path.starts_with("/run/credentials")
}

/// Identifies a state of the files: device, inode, size, modification and change time of each; `None`: the file does not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileStamp(Vec<Option<[i128; 7]>>);

impl FileStamp {
    pub(super) fn of<'p>(paths: impl IntoIterator<Item = &'p PathBuf>) -> FileStamp {
        FileStamp(paths.into_iter().map(|path| stamp_of_file(path)).collect())
    }
}

fn stamp_of_file(path: &Path) -> Option<[i128; 7]> {
    let file = std::fs::metadata(path).ok()?;
    Some([
        file.dev().into(),
        file.ino().into(),
        file.size().into(),
        file.mtime().into(),
        file.mtime_nsec().into(),
        file.ctime().into(),
        file.ctime_nsec().into(),
    ])
}

/// The changes of one set of files.
pub(super) struct FileWatch {
    in_use: FileStamp,
    at_last_poll: FileStamp,
    /// The reason why the files were refused when they were last read.
    last_error: Option<String>,
    metrics: ReloadMetrics,
}

impl FileWatch {
    pub(super) fn new(in_use: FileStamp, metrics: &Metrics) -> FileWatch {
        FileWatch {
            at_last_poll: in_use.clone(),
            in_use,
            last_error: None,
            metrics: metrics.supervision.reload.clone(),
        }
    }

    /// Returns whether the files have to be read. Refused files always do, because they can become usable without a change: the clock of the
    /// CA may be ahead, or their directory may get other permissions.
    pub(super) fn is_due(&mut self, current: &FileStamp) -> bool {
        let is_stable = self.at_last_poll == *current;
        self.at_last_poll = current.clone();
        is_stable && (self.last_error.is_some() || self.in_use != *current)
    }

    pub(super) fn record_accepted(&mut self, stamp: FileStamp) {
        self.in_use = stamp;
        self.last_error = None;
        self.metrics.count_reload(ReloadedPart::Certificates, true);
    }

    /// Logs and counts the error, unless it is the same as before.
    pub(super) fn record_refused(&mut self, error: &TlsError) {
        let why = chain(error);
        if self.last_error.as_ref() != Some(&why) {
            self.metrics.count_reload(ReloadedPart::Certificates, false);
            tracing::error!(error = why, "changed certificate files cannot be used; the old certificate stays in use");
            self.last_error = Some(why);
        }
    }

    /// Describes the refusal of the present files, if they were refused.
    pub(super) fn refusal(&self) -> Option<String> {
        let why = self.last_error.as_ref()?;
        Some(format!("the changed certificate files cannot be used, so the previous ones stay in use: {why}"))
    }
}
