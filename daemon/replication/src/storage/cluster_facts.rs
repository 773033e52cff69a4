//! Facts that many requests need and that seldom change. They are read again only when one of the cluster's own records has changed.

use super::cluster_clock::ClusterClock;
use konsul_api::sync::lock;
use konsul_state::{AclMode, Index, StateError, View};
use std::sync::Mutex;

/// Whether clients need permissions, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AclEnforcement {
    /// Access control is off. `revocation_index` is the index of the newest change that revoked permissions. If access control was enabled
    /// since, the state machine refuses a change that carries this index.
    Off { revocation_index: Index },
    /// Access control is in watch mode.
    Watch,
    /// Access control is on, or this node has no state yet.
    On,
}

/// The facts as of the last applied entry.
pub(super) struct ClusterFactsCache {
    pub(super) clock: ClusterClock,
    acl_enforcement: Mutex<AclEnforcement>,
}

impl ClusterFactsCache {
    /// Returns the facts before the state was read for the first time.
    pub(super) fn unloaded() -> ClusterFactsCache {
        // Until the first read, each request examines the state itself.
        ClusterFactsCache { clock: ClusterClock::start(), acl_enforcement: Mutex::new(AclEnforcement::On) }
    }

    pub(super) fn load_from_view(&self, view: &View) -> Result<(), StateError> {
        let enforcement = match view.acl_mode()? {
            AclMode::Off if view.applied_index()? != Index::ZERO => {
                AclEnforcement::Off { revocation_index: view.revocation_index()? }
            }
            AclMode::Watch => AclEnforcement::Watch,
            AclMode::Off | AclMode::On => AclEnforcement::On,
        };
        *lock(&self.acl_enforcement) = enforcement;
        self.clock.load_from_view(view)
    }

    pub(super) fn acl_enforcement(&self) -> AclEnforcement {
        *lock(&self.acl_enforcement)
    }
}
