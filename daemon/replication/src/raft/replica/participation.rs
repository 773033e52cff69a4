//! Tracks how far this node and the others take part in the cluster: whether they may campaign, keep up, are fenced, or have to leave.

use super::super::first_vote::FirstVote;
use super::local_faults::LocalFaults;
use super::log_agreement::LogAgreement;
use super::progress::ProgressMeter;
use crate::clock::Timestamp;
use crate::raft_types::LogId;
use konsul_api::sync::lock;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// The limits on the participation of this node.
pub(in crate::raft) struct Participation {
    /// The reason why this node no longer belongs to the cluster.
    departure_reason: watch::Sender<Option<String>>,
    /// Whether a client of this node has asked that it leaves the cluster.
    is_leaving: AtomicBool,
    /// Whether that reason is that the cluster was recovered and continued without it.
    is_excluded_by_recovery: AtomicBool,
    /// Whether this node completes its last requests before it stops.
    is_draining: AtomicBool,
    /// The reason why this node must stop.
    failure_reason: watch::Sender<Option<String>>,
    started_at: Timestamp,
    pub(in crate::raft) first_vote: FirstVote,
    /// Whether the node has caught up with a leader since its start.
    has_caught_up: AtomicBool,
    /// The fenced members, as far as the leader knows.
    fenced_members: Mutex<BTreeSet<u64>>,
    pub(super) progress_meter: ProgressMeter,
    pub(in crate::raft) log_agreement: LogAgreement,
    pub(in crate::raft) local_faults: LocalFaults,
}

impl Participation {
    pub(in crate::raft) fn new(
        started_at: Timestamp,
        applied_at_start: Option<LogId>,
        local_faults: LocalFaults,
    ) -> Participation {
        Participation {
            departure_reason: watch::Sender::new(None),
            is_leaving: AtomicBool::new(false),
            is_excluded_by_recovery: AtomicBool::new(false),
            is_draining: AtomicBool::new(false),
            failure_reason: watch::Sender::new(None),
            started_at,
            first_vote: FirstVote::default(),
            has_caught_up: AtomicBool::new(false),
            fenced_members: Mutex::default(),
            progress_meter: ProgressMeter::default(),
            log_agreement: LogAgreement::new(applied_at_start),
            local_faults,
        }
    }

    /// Records that this node no longer belongs to the cluster.
    pub(super) fn depart(&self, reason: String) {
        self.departure_reason.send_replace(Some(reason));
    }

    pub(in crate::raft) fn has_departed(&self) -> bool {
        self.departure_reason.borrow().is_some()
    }

    pub(in crate::raft) fn departure_reason(&self) -> Option<String> {
        self.departure_reason.borrow().clone()
    }

    /// Waits until this node learns that it no longer belongs to the cluster. Returns the reason as text for users.
    pub(in crate::raft) async fn until_departed(&self) -> String {
        until_some(&self.departure_reason).await
    }

    /// Records whether this node is leaving at the request of one of its clients.
    pub(in crate::raft) fn set_leaving(&self, leaves: bool) {
        self.is_leaving.store(leaves, Ordering::SeqCst);
    }

    pub(in crate::raft) fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::SeqCst)
    }

    /// Records that the cluster was recovered and continued without this node.
    pub(in crate::raft) fn set_excluded_by_recovery(&self) {
        self.is_excluded_by_recovery.store(true, Ordering::SeqCst);
    }

    pub(in crate::raft) fn is_excluded_by_recovery(&self) -> bool {
        self.is_excluded_by_recovery.load(Ordering::SeqCst)
    }

    /// Records that this node completes its last requests before it stops.
    pub(in crate::raft) fn set_draining(&self) {
        self.is_draining.store(true, Ordering::SeqCst);
    }

    pub(in crate::raft) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::SeqCst)
    }

    /// Records that the raft core or the storage has failed.
    pub(in crate::raft) fn fail(&self, reason: String) {
        self.failure_reason.send_replace(Some(reason));
    }

    /// Waits until the raft core or the storage has failed, and returns the reason.
    pub(in crate::raft) async fn until_failed(&self) -> String {
        until_some(&self.failure_reason).await
    }

    /// Returns the time since consensus has started on this node.
    pub(in crate::raft) fn uptime(&self, now: Timestamp) -> Duration {
        now.since(self.started_at)
    }

    pub(in crate::raft) fn has_caught_up(&self) -> bool {
        self.has_caught_up.load(Ordering::Acquire)
    }

    pub(in crate::raft) fn set_caught_up(&self) {
        self.has_caught_up.store(true, Ordering::Release);
    }

    /// Returns the fenced members, as far as the leader knows.
    pub(in crate::raft) fn fenced_members(&self) -> BTreeSet<u64> {
        lock(&self.fenced_members).clone()
    }

    /// Records whether a member is fenced. Returns whether that has changed.
    pub(in crate::raft) fn set_fenced(&self, member: u64, is_fenced: bool) -> bool {
        let mut fenced = lock(&self.fenced_members);
        if is_fenced { fenced.insert(member) } else { fenced.remove(&member) }
    }

    /// Removes nodes that are no longer members.
    pub(in crate::raft) fn retain_fenced(&self, is_member: impl Fn(u64) -> bool) {
        lock(&self.fenced_members).retain(|id| is_member(*id));
    }
}

/// Waits until the channel has a value. Its sender lives as long as its owner, which the caller holds.
async fn until_some(sender: &watch::Sender<Option<String>>) -> String {
    let mut receiver = sender.subscribe();
    let reason = receiver.wait_for(Option::is_some).await.map(|reason| reason.clone());
    reason.ok().flatten().unwrap_or_default()
}
