//! Repeats writes of the state that did not fit the disk.
//!
//! An error would end the node, and two followers whose disks another program fills would cost a cluster of three its majority. LMDB discards
//! a transaction that does not fit, so the same entries can be applied again.

use crate::systemd::ProgressCounters;
use crate::telemetry::chain;
use heed::MdbError;
use konsul_api::error::error_and_causes;
use konsul_api::sync::lock;
use konsul_state::StateError;
use rustix::io::Errno;
use std::error::Error;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The number of attempts that write less each time, so they follow without a pause.
const SHRINK_ATTEMPTS_MAX: u32 = 10;
/// Pause between two later attempts.
const RETRY_DELAY: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 200 });
/// A disk on which a file cannot grow by this much is full.
const SPACE_PROBE_BYTES: usize = 1 << 20;

/// The disk of the state, and whether writes wait for space there.
#[derive(Debug)]
pub(super) struct FullDiskRetrier {
    /// The directory of the state.
    dir: PathBuf,
    waits_for_space: AtomicBool,
    /// Whether the state was closed. Locked during each write, so that none follows the mark of a clean stop.
    is_closed: Mutex<bool>,
}

impl FullDiskRetrier {
    pub(super) fn new(dir: PathBuf) -> FullDiskRetrier {
        FullDiskRetrier { dir, waits_for_space: AtomicBool::new(false), is_closed: Mutex::new(false) }
    }

    /// Returns whether a write waits for space.
    pub(super) fn waits_for_space(&self) -> bool {
        self.waits_for_space.load(Ordering::Relaxed)
    }

    /// Waits for the write that is in progress. All further writes fail.
    pub(super) fn close(&self) {
        *lock(&self.is_closed) = true;
    }

    /// Returns whether the state was closed.
    pub(super) fn is_closed(&self) -> bool {
        *lock(&self.is_closed)
    }

    fn write_unless_closed<T>(&self, write: impl FnOnce() -> Result<T, StateError>) -> Result<T, StateError> {
        let is_closed = lock(&self.is_closed);
        if *is_closed {
            return Err(StateError::Commit { source: heed::Error::Io(io::Error::other("the state is closed")) });
        }
        write()
    }

    /// Writes to the state. While the disk is full, repeats the write until it succeeds or the state is closed. `write` receives the number of
    /// failed attempts, and should write half as much after each one. An attempt that fails must leave the state unchanged. `trim` returns the
    /// space that the attempt took. `progress` belongs to the calling thread.
    pub(super) fn write_with_retry<T>(
        &self,
        progress: &ProgressCounters,
        trim: impl Fn(),
        mut write: impl FnMut(u32) -> Result<T, StateError>,
    ) -> Result<T, StateError> {
        let mut written = self.write_unless_closed(|| write(0));
        let mut last_failure_had_space = false;
        let mut failed = 0;
        while let Err(error) = &written {
            let is_full = self.record_if_unwritable(error);
            // Space may have become free since the attempt. So an I/O error on a disk with space is final only the second time in a row.
            let should_retry = is_full || (!last_failure_had_space && is_io_failure(error));
            if !should_retry {
                break;
            }
            last_failure_had_space = !is_full;
            trim();
            failed += 1;
            if failed > SHRINK_ATTEMPTS_MAX {
                std::thread::sleep(RETRY_DELAY);
            }
            progress.record_retry();
            match self.write_unless_closed(|| write(failed)) {
                // LMDB refuses all transactions after it could not write its first pages, which needs space on some file systems. The
                // state is not damaged, so the error about the disk is returned.
                Err(StateError::BeginTxn { source: heed::Error::Mdb(MdbError::Panic), .. }) => break,
                again => written = again,
            }
        }
        self.clear_waiting();
        written
    }

    /// Repeats a step of the start while the disk is full. A read-only directory is an error there.
    pub(super) fn retry_startup_step<T, E: Error + 'static>(&self, step: impl Fn() -> Result<T, E>) -> Result<T, E> {
        let mut done = step();
        while let Err(error) = &done
            && !is_read_only(error)
            && self.record_if_unwritable(error)
        {
            std::thread::sleep(RETRY_DELAY);
            done = step();
        }
        self.clear_waiting();
        done
    }

    /// Returns whether an error means that the disk is full or read-only. From the first such error until
    /// [`FullDiskRetrier::clear_waiting`], the node reports it.
    pub(super) fn record_if_unwritable(&self, error: &(dyn Error + 'static)) -> bool {
        // LMDB reports a write that fitted only partly as an I/O error.
        let is_full = is_disk_full(error) || is_read_only(error) || (is_io_failure(error) && !self.has_space());
        if is_full && !self.waits_for_space.swap(true, Ordering::Relaxed) {
            tracing::error!(error = %chain(error), "the state waits for space on the disk");
        }
        is_full
    }

    /// Records that no write waits for space any more.
    pub(super) fn clear_waiting(&self) {
        if self.waits_for_space.swap(false, Ordering::Relaxed) {
            tracing::info!("the state does not wait for space on the disk any more");
        }
    }

    /// Returns whether a file can grow. The free space that the file system reports does not include quotas.
    fn has_space(&self) -> bool {
        let path = self.dir.join("probe.tmp");
        let opened = OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(&path);
        let written = opened.and_then(|mut file| file.write_all(&vec![1; SPACE_PROBE_BYTES]));
        drop(fs::remove_file(&path));
        !written.is_err_and(|error| is_disk_full(&error))
    }
}

/// Returns the number of entries in an attempt: half as many after each failed one, because fewer entries change fewer pages.
pub(super) fn entries_for_attempt(entries: usize, failed: u32) -> usize {
    entries.checked_shr(failed).unwrap_or_default().max(1)
}

/// Returns the I/O error that a file operation or LMDB reported. heed does not return the latter as a cause.
fn find_io_error<'e>(error: &'e (dyn Error + 'static)) -> Option<&'e io::Error> {
    match error.downcast_ref::<heed::Error>() {
        Some(heed::Error::Io(error)) => Some(error),
        Some(_) | None => error.downcast_ref::<io::Error>(),
    }
}

/// Returns whether the disk or a quota had no space for a write.
pub(super) fn is_disk_full(error: &(dyn Error + 'static)) -> bool {
    let mut found = error_and_causes(error).filter_map(find_io_error);
    found.any(|error| matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
}

/// Returns whether the file system is read-only, which an error can cause at any time.
pub(super) fn is_read_only(error: &(dyn Error + 'static)) -> bool {
    error_and_causes(error).filter_map(find_io_error).any(|error| error.kind() == io::ErrorKind::ReadOnlyFilesystem)
}

fn is_io_failure(error: &(dyn Error + 'static)) -> bool {
    error_and_causes(error)
        .filter_map(find_io_error)
        .any(|error| error.raw_os_error() == Some(Errno::IO.raw_os_error()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::number::to_u64;
    use std::cell::Cell;

    fn state_error(errno: Errno) -> StateError {
        StateError::Commit { source: heed::Error::Io(errno.into()) }
    }

    /// Writes until an attempt has no error to return. Returns the result and the number of attempts.
    fn write_with_errors(disk: &FullDiskRetrier, errors: &[Errno]) -> (Result<(), StateError>, usize) {
        let count = Cell::new(0);
        let trimmed = Cell::new(0);
        let trim = || trimmed.set(trimmed.get() + 1);
        let written = disk.write_with_retry(&ProgressCounters::new("test"), trim, |before| {
            assert_eq!((to_u64(count.get()), trimmed.get()), (before.into(), before));
            let error = errors.get(count.replace(count.get() + 1));
            assert_eq!(disk.waits_for_space(), count.get() > 1 && errors[0] == Errno::NOSPC, "attempt {}", count.get());
            error.map_or(Ok(()), |errno| Err(state_error(*errno)))
        });
        (written, count.get())
    }

    #[test]
    fn a_write_is_repeated_until_there_is_space() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FullDiskRetrier::new(dir.path().to_owned());
        let (written, count) = write_with_errors(&disk, &[Errno::NOSPC, Errno::DQUOT, Errno::NOSPC]);
        assert!(written.is_ok() && count == 4 && !disk.waits_for_space(), "{written:?} after {count} attempts");
    }

    #[test]
    fn an_io_error_on_a_disk_with_space_is_retried_only_once() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FullDiskRetrier::new(dir.path().to_owned());
        let (written, count) = write_with_errors(&disk, &[Errno::IO; 5]);
        assert!(written.is_err() && count == 2, "{written:?} after {count} attempts");
        let (written, count) = write_with_errors(&disk, &[Errno::ACCESS; 5]);
        assert!(written.is_err() && count == 1, "{written:?} after {count} attempts");
    }

    #[test]
    fn a_closed_retrier_fails_without_attempting_the_write() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FullDiskRetrier::new(dir.path().to_owned());
        disk.close();
        let (written, count) = write_with_errors(&disk, &[Errno::NOSPC; 5]);
        assert!(written.is_err() && count == 0, "{written:?} after {count} attempts");
    }
}
