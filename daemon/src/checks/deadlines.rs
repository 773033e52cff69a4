//! Keeps the deadlines of TTL checks in a file of this host. Without it, a restart of the node would give a dead program a new TTL,
//! and its check would keep passing.

use konsul_api::sync::lock;
use konsul_api::time::millis;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::Notify;
use tokio::time::Instant;

/// Pause between two writes of the file. A crash loses the reports of this time.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// After a start, clients have this time to repeat reports that failed while the node was off.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// Deadlines in milliseconds since 1970, by id of the check.
type DeadlineMsByCheck = BTreeMap<String, u64>;

pub(super) struct TtlDeadlines {
    /// The file; empty: deadlines are not kept.
    path: PathBuf,
    by_check: Mutex<DeadlineMsByCheck>,
    changed: Notify,
}

fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

impl TtlDeadlines {
    /// Reads the file. If it cannot be read, each TTL starts again.
    pub(super) fn read(path: PathBuf) -> TtlDeadlines {
        let deadlines = match std::fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text).map_err(io::Error::from),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(DeadlineMsByCheck::new()),
            Err(error) => Err(error),
        };
        let deadlines = deadlines.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "cannot read when TTL checks expire; each TTL starts again");
            DeadlineMsByCheck::new()
        });
        TtlDeadlines { path, by_check: Mutex::new(deadlines), changed: Notify::new() }
    }

    fn by_check(&self) -> MutexGuard<'_, DeadlineMsByCheck> {
        lock(&self.by_check)
    }

    /// Returns the deadline of a check that existed before the start. A clock that was set back does not prolong it.
    pub(super) fn restored_deadline(&self, id: &str, ttl: Duration) -> Instant {
        let stored = self.by_check().get(id).copied();
        let Some(deadline_ms) = stored else {
            self.extend(id, ttl);
            return Instant::now() + ttl;
        };
        let remaining = Duration::from_millis(deadline_ms).saturating_sub(unix_time());
        Instant::now() + remaining.max(STARTUP_GRACE_PERIOD).min(ttl)
    }

    /// Starts the TTL again, because a client has reported or the check is new.
    pub(super) fn extend(&self, id: &str, ttl: Duration) {
        let deadline_ms = millis(unix_time() + ttl);
        self.by_check().insert(id.to_owned(), deadline_ms);
        self.changed.notify_one();
    }

    pub(super) fn forget(&self, id: &str) {
        if self.by_check().remove(id).is_some() {
            self.changed.notify_one();
        }
    }

    /// Writes the file after each change, until this future is dropped.
    pub(super) async fn write_loop(&self) {
        loop {
            self.changed.notified().await;
            self.write().await;
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    }

    pub(super) async fn write(&self) {
        if self.path.as_os_str().is_empty() {
            return;
        }
        let text = serde_json::to_vec(&*self.by_check()).unwrap_or_default();
        let path = self.path.clone();
        let written = tokio::task::spawn_blocking(move || replace_file_unsynced(&path, &text)).await;
        if let Ok(Err(error)) = written {
            tracing::debug!(path = %self.path.display(), %error, "cannot write when TTL checks expire");
        }
    }
}

/// Replaces the file. It is not flushed to disk: a crash of the machine ends the monitored programs as well.
fn replace_file_unsynced(path: &std::path::Path, text: &[u8]) -> io::Result<()> {
    let temp = path.with_extension("tmp");
    #[expect(clippy::disallowed_methods, reason = "once a second, and worth no flush beside that of the log")]
    std::fs::write(&temp, text)?;
    std::fs::rename(&temp, path)
}
