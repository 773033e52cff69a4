//! Admits the first member and all later ones. Each gets an id that no node ever had, and is a learner until it is promoted.

use super::super::proposer::ProposeError;
use super::super::replica::RETRY_BACKOFF_MIN;
use super::Membership;
use super::leader_changes::{CHANGE_TIMEOUT, ChangeError, change_error};
use super::learners::RecordWriteError;
use crate::raft_types::{NodeInfo, TypeConfig};
use crate::telemetry::events;
use konsul_api::time::millis;
use konsul_state::{AdmitMember, FormCluster, Index, JoinRole};
use openraft::error::{ClientWriteError, RaftError};

/// The reason why a node was not admitted.
#[derive(Debug, thiserror::Error)]
pub enum AdmitError {
    #[error("this node does not lead")]
    NotLeader,
    #[error("write the admission")]
    WriteAdmission {
        #[source]
        source: ProposeError,
    },
    #[error("record that the node stays a learner")]
    RecordPermanentLearner {
        #[source]
        source: RecordWriteError,
    },
    #[error("add the node as a learner")]
    AddLearner {
        #[source]
        source: Box<RaftError<TypeConfig, ClientWriteError<TypeConfig>>>,
    },
    #[error("membership change took longer than {waited_ms} ms")]
    TimedOut { waited_ms: u64 },
}

impl Membership {
    /// Writes the id of the new cluster into the log, and returns the index of that entry. Only the first member calls this.
    pub async fn write_cluster_id(&self, version: u32) -> Result<Index, ProposeError> {
        let cluster_id = self.replica.identity.cluster_id;
        Ok(self.proposer.propose(&FormCluster { cluster_id, version }).await?.index)
    }

    /// Whether the founder has admitted itself, which completes the forming of the cluster.
    pub fn is_cluster_formed(&self) -> bool {
        self.replica.state().view().and_then(|view| Ok(!view.members()?.is_empty())).unwrap_or(false)
    }

    /// Grants a node id to a new node and makes it a learner, as the leader. The node is promoted when it has caught up, unless it is meant
    /// to stay a learner.
    pub async fn admit(&self, requested_id: u64, info: NodeInfo, role: JoinRole) -> Result<u64, AdmitError> {
        if !self.replica.claims_leadership() {
            return Err(AdmitError::NotLeader);
        }
        let admitted = self.proposer.propose(&AdmitMember { requested_id, name: &info.name }).await;
        let node_id = admitted.map_err(|source| AdmitError::WriteAdmission { source })?.outcome;
        tracing::info!(
            message_id = events::MEMBER_ADMITTED,
            node = node_id,
            name = %info.name,
            rpc = %info.peer_address,
            "a node was admitted to the cluster"
        );
        if role == JoinRole::Learner {
            self.set_permanent_learner(node_id, true)
                .await
                .map_err(|source| AdmitError::RecordPermanentLearner { source })?;
        }
        let added = tokio::time::timeout(CHANGE_TIMEOUT, self.add_learner(node_id, info)).await;
        added.map_err(|_| AdmitError::TimedOut { waited_ms: millis(CHANGE_TIMEOUT) })?.map(|()| node_id)
    }

    /// Adds the learner once no other change is in progress, because the previous node may just be receiving its vote.
    async fn add_learner(&self, id: u64, info: NodeInfo) -> Result<(), AdmitError> {
        let Some(_permit) = self.acquire_change_permit().await else { return Err(AdmitError::NotLeader) };
        loop {
            // This does not wait for the replication, because openraft reports a learner that it never reached as caught up.
            let Err(error) = self.replica.raft.add_learner(id, info.clone(), false).await else { return Ok(()) };
            match change_error(error) {
                ChangeError::NotLeader => return Err(AdmitError::NotLeader),
                // An earlier change is unfinished, because its leader changed or its time limit passed.
                ChangeError::ConcurrentChange => tokio::time::sleep(RETRY_BACKOFF_MIN).await,
                ChangeError::RefusedByRaft { source } => return Err(AdmitError::AddLearner { source }),
                error @ (ChangeError::ReadState { .. }
                | ChangeError::RetireNodeId { .. }
                | ChangeError::TimedOut { .. }) => {
                    unreachable!("openraft's refusals have no such cause: {error}")
                }
            }
        }
    }
}
