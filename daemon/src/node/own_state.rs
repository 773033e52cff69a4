//! Says whether the state of this node is one from which it may answer clients.

use konsul_replication::raft::{self, Consensus};

/// Returns whether this node has applied the log entry that made it a member, and so everything that the cluster had before.
pub(super) fn has_applied_own_join(consensus: &Consensus) -> bool {
    consensus.state().has_member(consensus.identity().node_id).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the members from the state; this node waits for the leader");
        false
    })
}

/// Returns whether this node has a state, but of a cluster version that it does not serve.
pub(super) fn awaits_served_version(consensus: &Consensus) -> bool {
    !raft::has_served_version(consensus) && has_applied_own_join(consensus)
}
