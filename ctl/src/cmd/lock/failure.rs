//! The record that a service has failed on this host. It lasts until a start succeeds, or until `ExecReload=` of the holder unit deletes it.

use crate::{
    file::{self, AtomicFile},
    format::duration::now_ms,
    output::Output,
};
use anyhow::Context as _;
use konsul_api::time::millis;
use serde::{Deserialize, Serialize};
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

/// The directory of the records. It is not the unit's `StateDirectory=`, because a full disk would then keep the emergency stop from starting.
const STATE_DIRECTORY: &str = "/var/lib/konsul-lock";
/// The pause after the first failure. It doubles with each further one.
const BACKOFF_MIN: Duration = Duration::from_secs(5);
const BACKOFF_MAX: Duration = Duration::from_secs(40);

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Failure {
    pub(super) cause: String,
    /// The number of failures in a row.
    count: u32,
    /// The time of the last one, in milliseconds since 1970.
    at_ms: u64,
}

impl Failure {
    /// Returns whether the pause before the next attempt has passed. A clock that was set back does not lengthen it.
    pub(super) fn is_retry_due(&self, now_ms: u64) -> bool {
        let back_off = BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(self.count.saturating_sub(1)));
        now_ms.abs_diff(self.at_ms) >= millis(back_off.min(BACKOFF_MAX))
    }
}

pub(super) struct FailureRecord {
    /// One file in memory, because a full disk may be the very cause, and one that survives a reboot.
    paths: [PathBuf; 2],
    output: Output,
}

impl FailureRecord {
    pub(super) fn new(service: &str, runtime_directory: &Path, output: Output) -> FailureRecord {
        let lasting = Path::new(STATE_DIRECTORY).join(format!("{service}.failed"));
        FailureRecord { paths: [runtime_directory.join("failed"), lasting], output }
    }

    pub(super) fn read(&self) -> Option<Failure> {
        let bytes = self.paths.iter().find_map(|path| fs::read(path).ok())?;
        match serde_json::from_slice(&bytes) {
            Ok(failure) => Some(failure),
            // The file marks the failure, even if a power cut has left it without content.
            Err(_) => Some(Failure { cause: "the last start has failed".to_owned(), count: 1, at_ms: 0 }),
        }
    }

    pub(super) fn add(&self, cause: String) {
        let count = self.read().map_or(0, |earlier| earlier.count).saturating_add(1);
        self.write(&Failure { cause, count, at_ms: now_ms() });
    }

    /// Lets the pause before the next attempt begin now.
    pub(super) fn restart_back_off(&self) {
        if let Some(failure) = self.read() {
            self.write(&Failure { at_ms: now_ms(), ..failure });
        }
    }

    /// Keeps the record, but lets the next attempt come at once.
    pub(super) fn end_back_off(&self) {
        if let Some(failure) = self.read() {
            self.write(&Failure { count: 0, at_ms: 0, ..failure });
        }
    }

    pub(super) fn clear(&self) {
        for path in self.paths.iter().filter(|path| path.exists()) {
            self.warn_on_error(file::remove_if_exists(path));
        }
    }

    fn write(&self, failure: &Failure) {
        let bytes = serde_json::to_vec(failure).expect("texts and numbers are JSON");
        self.warn_on_error(fs::create_dir_all(STATE_DIRECTORY).with_context(|| format!("create {STATE_DIRECTORY}")));
        for path in &self.paths {
            self.warn_on_error(AtomicFile::save(path.clone(), &bytes));
        }
    }

    fn warn_on_error(&self, result: anyhow::Result<()>) {
        if let Err(error) = result {
            self.output.warn(&format!("{error:#}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_up_to_its_limit_whatever_the_clock_does() {
        let failure = |count| Failure { cause: String::new(), count, at_ms: 1_000_000 };
        let pause_s = |count| (0..).find(|second| failure(count).is_retry_due(1_000_000 + second * 1_000)).unwrap();
        assert_eq!([1, 2, 3, 4, 5, u32::MAX].map(pause_s), [5, 10, 20, 40, 40, 40]);
        assert!(failure(9).is_retry_due(0));
    }
}
