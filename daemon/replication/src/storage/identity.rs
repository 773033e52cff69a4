//! The identity of a node.

use super::codec;
use konsul_state::DecodeError;

/// The identity of this node, which is written once, when it becomes a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub cluster_id: [u8; 16],
    pub node_id: u64,
    pub name: String,
    /// Whether this node formed the cluster. Then an empty log means that forming was interrupted, and not that a leader will send entries.
    pub is_founder: bool,
    /// Identifies the last recovery of the cluster that this node knows, see [`konsul_api::epoch`].
    pub epoch: u32,
}

impl Identity {
    pub(super) fn encode(&self) -> Vec<u8> {
        codec::put_versioned(|out| {
            out.raw(&self.cluster_id);
            out.u64(self.node_id);
            out.str(&self.name);
            out.bool(self.is_founder);
            out.u64(u64::from(self.epoch));
        })
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Identity, DecodeError> {
        codec::decode_versioned(bytes, |from| {
            Ok(Identity {
                cluster_id: from.array("cluster id")?,
                node_id: from.u64("node id")?,
                name: from.str("node name")?.to_owned(),
                is_founder: from.bool("former")?,
                // The first version had no epoch.
                epoch: if from.rest().is_empty() { 0 } else { from.u32("epoch")? },
            })
        })
    }
}
