//! Fences a node whose state differs from that of the other members: it answers no clients, gives no votes, and does not lead.
//!
//! A fenced node still stores the log and acknowledges stored entries. The log has checksums of its own, which are checked whenever it is
//! read. Without these acknowledgements, a cluster of three could not lose another node. The node does not vote, because a vote is a
//! promise that it must remember, and its disk may be damaged.
//!
//! A node whose disk was restored to an older state is fenced as well (see `disks`), and acknowledges nothing either.

use super::super::messages::{FenceStatus, MajorityDigest, MemberReport};
use super::super::replica::Role;
use super::StateComparer;
use crate::durable::DurableError;
use crate::storage::Fence;
use crate::telemetry::{chain, events};
use konsul_state::{VERSION_MAX, VERSION_MIN};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Interval between attempts to transfer leadership to another node.
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl StateComparer {
    /// Returns the report of this node about its state and its binary.
    pub fn own_report(&self) -> MemberReport {
        let fence = match (self.replica.is_fenced(), self.runs.needs_fence_recheck.load(Ordering::SeqCst)) {
            (false, _) => FenceStatus::Unfenced,
            (true, false) => FenceStatus::Fenced,
            (true, true) => FenceStatus::WantsRecheck,
        };
        MemberReport {
            binary_version: env!("CARGO_PKG_VERSION").to_owned(),
            supported_versions: (VERSION_MIN, VERSION_MAX),
            digest: self.replica.state().newest_digest(),
            fence,
            has_space: self.replica.space.disk_full_reason().is_none(),
            disk_speed: self.replica.disk_meter().speed(),
            progress: self.replica.progress(),
            local_faults: self.replica.participation.local_faults.all(),
        }
    }

    /// Compares the digest of this node with that of the majority, which the leader sends. A node with a different digest is fenced; a
    /// fenced node with the same digest is released. Without a digest of this check point nothing changes. Returns whether this node is
    /// fenced afterwards.
    pub(in crate::raft) async fn apply_majority_digest(&self, verdict: &MajorityDigest) -> bool {
        let Some(mine) = self.replica.state().newest_digest().filter(|mine| mine.index == verdict.check_point.index)
        else {
            return self.replica.is_fenced();
        };
        self.runs.needs_fence_recheck.store(false, Ordering::SeqCst);
        match (mine.digest == verdict.check_point.digest, self.replica.storage.fence.is_fenced()) {
            (true, true) => self.clear_fence().await,
            (false, false) => self.raise_fence(verdict).await,
            (true, false) | (false, true) => {}
        }
        self.replica.is_fenced()
    }

    async fn raise_fence(&self, verdict: &MajorityDigest) {
        let MajorityDigest { check_point, agreeing_voters: agree, voter_count: voters } = verdict;
        let why = format!(
            "at log index {}, the state of this node differs from that of {agree} of {voters} voters; it answers no \
             clients until its state is correct again: see the runbook corrupted-storage",
            check_point.index
        );
        let message_id = events::NODE_FENCED;
        tracing::error!(message_id, index = check_point.index.get(), agree, voters, "fenced: {why}");
        if let Err(error) = self.change_fence(move |fence| fence.raise(&why)).await {
            tracing::error!(
                error,
                "the fence could not be written to disk, so a restart would remove it; stop this node and do not start \
                 it"
            );
        }
        self.replica.metrics.raft.fenced.set(1);
        self.replica.update_campaigning();
        // Clients that wait for a change are woken, so that they receive the error.
        self.replica.watches().wake_all();
        let this = self.clone();
        self.replica.tasks.spawn(async move { this.step_down_while_fenced().await });
    }

    async fn clear_fence(&self) {
        match self.change_fence(Fence::clear).await {
            Ok(()) => {
                let message_id = events::NODE_UNFENCED;
                tracing::info!(message_id, "the fence was removed: the state of this node is correct again");
                self.replica.metrics.raft.fenced.set(0);
                self.replica.update_campaigning();
            }
            Err(error) => tracing::error!(error, "the fence cannot be removed; it stays"),
        }
    }

    /// Changes the fence on a separate thread, because that flushes the disk, and a heartbeat must not wait for it.
    async fn change_fence(
        &self,
        change: impl FnOnce(&Fence) -> Result<(), DurableError> + Send + 'static,
    ) -> Result<(), String> {
        let this = self.clone();
        let changed = tokio::task::spawn_blocking(move || change(&this.replica.storage.fence)).await;
        changed.map_err(|error| error.to_string())?.map_err(|error| chain(&error))
    }

    /// Transfers leadership to another node, as long as this one is fenced and leads.
    async fn step_down_while_fenced(self) {
        while self.replica.is_fenced() && self.replica.role() == Role::Leader && !self.replica.tasks.stop.is_cancelled()
        {
            self.membership.transfer_if_leader().await;
            tokio::select! {
                () = self.replica.tasks.stop.cancelled() => return,
                () = tokio::time::sleep(TRANSFER_RETRY_INTERVAL) => {}
            }
        }
    }
}
