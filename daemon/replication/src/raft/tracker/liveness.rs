//! Checks whether the raft core still answers, for the service manager.

use super::super::replica::Replica;
use crate::systemd::{ProgressCounters, WatchedThread};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Notify};

/// Pause between two checks whether the core waits for a full disk.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Checks whether the raft core answers. Cheap to clone.
#[derive(Clone)]
pub(in crate::raft) struct CoreLiveness {
    replica: Arc<Replica>,
    progress: Arc<ProgressCounters>,
    probe_requested: Arc<Notify>,
    /// Held while a request to the core is open.
    probe_lock: Arc<Mutex<()>>,
}

impl CoreLiveness {
    /// Starts the task that answers the supervisor until the node stops.
    pub(in crate::raft) fn start(replica: &Arc<Replica>) -> CoreLiveness {
        let replica = Arc::clone(replica);
        let progress = ProgressCounters::new("raft-core");
        let this = CoreLiveness { replica, progress, probe_requested: Arc::default(), probe_lock: Arc::default() };
        let beating = this.clone();
        this.replica.tasks.spawn(async move { beating.serve_probes().await });
        this
    }

    /// Returns a handle with which the supervisor checks that the raft core makes progress.
    pub(in crate::raft) fn watched_thread(&self) -> WatchedThread {
        let progress = Arc::clone(&self.progress);
        let probe_requested = Arc::clone(&self.probe_requested);
        let counters = Arc::clone(&progress);
        let send_probe = move || {
            counters.count_request();
            probe_requested.notify_one();
        };
        WatchedThread { progress, send_probe: Box::new(send_probe) }
    }

    /// Waits until no request to the core is open. openraft reports an error if the core leaves a request without a response, and a clean
    /// stop must not log errors.
    pub(in crate::raft) async fn until_no_probe_pending(&self) {
        drop(self.probe_lock.lock().await);
    }

    /// Answers the supervisor as long as the core answers requests.
    async fn serve_probes(self) {
        loop {
            tokio::select! {
                () = self.replica.tasks.stop.cancelled() => break,
                () = self.probe_requested.notified() => {}
            }
            let _request = self.probe_lock.lock().await;
            if self.replica.tasks.stop.is_cancelled() {
                break;
            }
            // `follow` reports a core that has ended.
            if !self.probe().await {
                break;
            }
            self.progress.count_completed(1);
        }
        self.progress.mark_exited();
    }

    /// Waits until the core answers. Returns `false` if it has ended. While the log waits for space on a full disk, this records progress,
    /// so that the supervisor does not take the core for stalled.
    async fn probe(&self) -> bool {
        let response = self.replica.raft.with_raft_state(|_| ());
        tokio::pin!(response);
        loop {
            tokio::select! {
                response = &mut response => return response.is_ok(),
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
            if self.replica.storage.log.waits_for_space() {
                self.progress.record_retry();
            }
        }
    }
}
