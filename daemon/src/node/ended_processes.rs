//! The processes of this agent that have stopped in order.
//!
//! Servers remember a process for some seconds after its last heartbeat, and meanwhile suspect a newer one of running on a copy of the
//! host. So a process passes its number on to its successor, which tells the servers not to wait for it.

use konsul_replication::durable;
use konsul_replication::telemetry::chain;
use std::fs;
use std::path::Path;

const FILE_NAME: &str = "ended-processes";
/// More restarts do not fit into the time for which servers remember a process.
const PROCESSES_MAX: usize = 16;

/// Returns the numbers, newest first; none unless the previous process has stopped in order. Deletes the file, so that a copy of the running
/// host does not have it.
pub(super) fn take(data_dir: &Path) -> Vec<u64> {
    let path = data_dir.join(FILE_NAME);
    let Ok(text) = fs::read_to_string(&path) else { return Vec::new() };
    if fs::remove_file(&path).is_err() {
        return Vec::new();
    }
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

/// Stores the numbers, newest first. This process must not send another heartbeat.
pub(super) fn store(data_dir: &Path, processes: impl Iterator<Item = u64>) {
    let text: String = processes.take(PROCESSES_MAX).map(|number| format!("{number}\n")).collect();
    if let Err(error) = durable::write(&data_dir.join(FILE_NAME), text.as_bytes()) {
        tracing::warn!(
            error = chain(&error),
            "cannot record the stop; the next process queues its first registrations"
        );
    }
}
