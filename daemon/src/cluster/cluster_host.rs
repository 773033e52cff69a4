//! Determines which host names belong to the cluster. Only its own records decide this: the members, and the hosts that joined as agents.
//! Clients own all other hosts of the catalog.

use konsul_replication::raft::Consensus;
use konsul_state::{StateError, View};

/// A host that belongs to the cluster. The leader registers its identity, address and health.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterHost {
    Member,
    Agent,
}

impl ClusterHost {
    /// Finds the host with this name; `None`: the name is free, or clients own it. `view`: the state in which agents are looked up.
    pub fn find(consensus: &Consensus, view: &View, name: &str) -> Result<Option<ClusterHost>, StateError> {
        let members = consensus.status().members;
        if members.iter().any(|member| member.peer.info.name.eq_ignore_ascii_case(name)) {
            return Ok(Some(ClusterHost::Member));
        }
        Ok(view.agent_host(name)?.map(|_| ClusterHost::Agent))
    }
}
