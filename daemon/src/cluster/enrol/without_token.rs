//! Admits nodes without a token: by a certificate of an external CA, or, in a cluster without encryption, because they
//! can connect to the peer port. A removed node can join again in this way until its certificate expires or the CA
//! is replaced, so each such join is recorded in the audit.
//!
//! Once the cluster has issued a join token, agents have such certificates too. Then only the static peers join in this way. The
//! replicated state decides that, because a restore on an empty host loses the files of the cluster's CA.

use super::server::Enroller;
use super::static_peer_message::{JoinRequest, JoinResponse};
use crate::audit::JoinRefusalReason;
use crate::cluster::ca::CA_RECORD_KEY;
use crate::cluster::datacenter::ReportedDatacenter;
use konsul_replication::peer::{Encryption, PeerIdentity};
use konsul_replication::raft::{AdmitError, Consensus};
use konsul_replication::raft_types::NodeInfo;
use konsul_replication::telemetry::chain;
use konsul_state::JoinRole;

/// Returns whether the cluster has its own CA, which static peers create for their first join token. A state that cannot be read admits no
/// stranger either.
pub fn has_issued_join_tokens(consensus: &Consensus) -> bool {
    let has_ca = consensus.state().view().and_then(|view| Ok(view.cluster_record(CA_RECORD_KEY.as_bytes())?.is_some()));
    has_ca.unwrap_or_else(|error| {
        tracing::warn!(error = chain(&error), "cannot read whether the cluster has issued join tokens");
        true
    })
}

impl Enroller {
    /// Returns whether this name is in `cluster.peers`.
    pub fn is_static_peer(&self, name: &str) -> bool {
        self.deps.static_peers.iter().any(|peer| peer == name)
    }

    /// Admits the node as a member, if this node leads.
    pub async fn admit_without_token(&self, from: &PeerIdentity, request: JoinRequest) -> JoinResponse {
        let response = self.decide_without_token(from, request).await;
        let audit = &self.deps.audit;
        let address = from.address.ip().to_canonical().to_string();
        match &response {
            JoinResponse::Granted { node_id, .. } => {
                let by = if from.encryption == Encryption::Plain { "in the clear" } else { "by its certificate" };
                audit.join_granted(&address, &from.name, by, *node_id);
            }
            JoinResponse::Refused { .. } => {
                audit.join_refused(&address, &from.name, None, JoinRefusalReason::NodeIdNotAllowed)
            }
            // The node continues with another member.
            JoinResponse::NotLeader { .. } | JoinResponse::NotMember { .. } => {}
        }
        response
    }

    /// Checks that a host may join without a token. Once a cluster with TLS has issued join tokens, only its static peers may, and only if
    /// no agent has their name.
    fn check_needs_no_token(&self, from: &PeerIdentity) -> Result<(), String> {
        // Without TLS, a check of the name would be useless, because a host can claim any name.
        if from.encryption == Encryption::Plain || !has_issued_join_tokens(&self.deps.consensus) {
            return Ok(());
        }
        let name = &from.name;
        if !self.is_static_peer(name) {
            return Err(format!(
                "this cluster has issued join tokens, and {name} is not in cluster.peers of its servers: replace \
                 cluster.peers on {name} with cluster.form = \"init\", and join with a token"
            ));
        }
        self.check_no_agent(name).map_err(|denial| denial.why)
    }

    async fn decide_without_token(&self, from: &PeerIdentity, request: JoinRequest) -> JoinResponse {
        let consensus = &self.deps.consensus;
        if let Err(why) = self.check_needs_no_token(from) {
            return JoinResponse::Refused { why };
        }
        let cluster_version = match consensus.cluster_version() {
            Ok(version) => version,
            Err(error) => return JoinResponse::Refused { why: chain(&error) },
        };
        if let Some(why) = request.versions.incompatibility_reason(cluster_version) {
            return JoinResponse::Refused { why };
        }
        if let Some(why) = request.datacenter.describe_mismatch(&self.deps.datacenter) {
            return JoinResponse::Refused { why };
        }
        let info = NodeInfo { name: request.name, peer_address: request.rpc_address, http_url: request.http_url };
        match consensus.membership().admit(request.preferred_id, info, JoinRole::Voter).await {
            Ok(node_id) => self.static_peer_grant(node_id),
            Err(AdmitError::NotLeader) => JoinResponse::NotLeader {
                leader_address: consensus.leader().map(|leader| leader.info.peer_address).unwrap_or_default(),
            },
            Err(error) => JoinResponse::Refused { why: error.to_string() },
        }
    }

    fn static_peer_grant(&self, node_id: u64) -> JoinResponse {
        let identity = self.deps.consensus.identity();
        match self.deps.consensus.cluster_version() {
            Ok(version) => JoinResponse::Granted {
                cluster_id: identity.cluster_id,
                epoch: identity.epoch,
                node_id,
                cluster_version: version,
                datacenter: ReportedDatacenter(Some(self.deps.datacenter.clone())),
            },
            Err(error) => JoinResponse::Refused { why: chain(&error) },
        }
    }
}
