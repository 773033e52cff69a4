//! The members of the cluster and their votes. Admits, promotes, demotes and removes members, one change at a time.
//!
//! - `admit`: a new node gets an id and becomes a learner.
//! - `seen`: the members as the leader sees them, and the changes that it can make. Autopilot decides which change is due.
//! - `request`: the changes that operators request, on any node. `removal_guard` has the rules for refusing them.
//! - `transfer`: transfers leadership. `handover` says when a leader has to, and `voter_disks` which voter can take over.
//! - `autopilot_config`, `learners`: records of the replicated state about the membership.
//! - `report`: the findings of the leader's autopilot.

mod admit;
mod autopilot_config;
mod handover;
mod leader_changes;
mod learners;
mod removal_guard;
mod report;
mod request;
mod transfer;
mod voter_disks;

pub use admit::AdmitError;
pub use autopilot_config::{AutopilotConfig, StoredAutopilotConfig};
pub use handover::LeaderFault;
pub(super) use handover::is_leader_unreachable;
pub use leader_changes::{Change, ChangeError, LogPosition, ObservedMember, ObservedMembership};
pub use learners::RecordWriteError;
pub use transfer::TransferError;
pub(super) use transfer::begin_transfer;
pub(super) use voter_disks::fetch_report_for_peer;
pub use voter_disks::{MemberDiskMonitor, MemberFault};

use super::proposer::Proposer;
use super::replica::Replica;
use bytes::Bytes;
use std::sync::{Arc, Mutex};
use tokio::sync::Semaphore;

/// The membership, and every change of it. Cheap to clone.
#[derive(Clone)]
pub struct Membership {
    replica: Arc<Replica>,
    proposer: Proposer,
    /// Held during a change, so that only one is made at a time.
    change_lock: Arc<Semaphore>,
    /// The last report that the leader's autopilot published, and its term.
    autopilot_report: Arc<Mutex<Option<(u64, Bytes)>>>,
}

impl Membership {
    pub(super) fn new(replica: Arc<Replica>, proposer: Proposer) -> Membership {
        Membership { replica, proposer, change_lock: Arc::new(Semaphore::new(1)), autopilot_report: Arc::default() }
    }

    /// Prevents further changes, because the node is stopping.
    pub(super) fn stop_changes(&self) {
        self.change_lock.close();
    }
}
