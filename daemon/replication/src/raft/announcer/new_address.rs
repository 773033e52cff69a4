//! Checks the new address of a member: each other member connects to it there before it uses that address.

use super::super::messages::Request;
use super::super::reachability::reachability;
use super::super::replica::Peer;
use super::Announcer;
use crate::raft_types::NodeInfo;
use bytes::Bytes;
use konsul_api::error::root_cause_text;
use konsul_api::sync::lock;
use std::time::Duration;

/// Time limit for reaching a member at its new address. It is shorter than the time limit of the announcement.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);

impl Announcer {
    /// Returns the addresses at which other members answer this node now.
    pub async fn reachable_member_addresses(&self) -> Vec<String> {
        let reached = reachability(&self.replica).await.into_iter().filter(|(_, response)| response.is_ok());
        let members = reached.filter_map(|(id, _)| self.replica.peer(id));
        members.map(|member| self.replica.pool.address_of(member.id, &member.info)).collect()
    }

    /// Checks that a member answers at the address that it announces, unless this node already uses that address.
    pub(super) async fn verify_address(&self, member: &Peer, announced: &NodeInfo) -> Result<(), String> {
        let pool = &self.replica.pool;
        if pool.address_of(member.id, &member.info) == announced.peer_address {
            return Ok(());
        }
        // The handshake proves which node answers, so any response suffices.
        // Boxed because this future is large, and would become part of that of every request of a member.
        let response = Box::pin(pool.call_on_new_connection(
            member.id,
            announced,
            Bytes::from(Request::ProcessRunId.encode()),
            PROBE_TIMEOUT,
        ))
        .await;
        response.map(drop).map_err(|error| {
            format!("cannot reach this node at {}: {}", announced.peer_address, root_cause_text(&error))
        })
    }

    /// Logs that a member has refused the announcement of this node, once for each address.
    pub(super) fn log_address_refusal(&self, by: &str, why: &str) {
        let rpc = self.replica.info().peer_address;
        let last_refused = std::mem::replace(&mut *lock(&self.last_refused_address), rpc.clone());
        if last_refused != rpc {
            tracing::warn!(
                peer = by,
                why,
                "a member does not accept the address of this node; if this lasts, check the firewall and peer.advertise"
            );
        }
    }
}
