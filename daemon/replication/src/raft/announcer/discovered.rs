//! Members that all moved find each other again at addresses from service discovery. Discovery names the addresses at which a member may
//! listen; the handshake proves which member answers there.

use super::super::messages::MembershipStatus;
use super::{Announcer, RESPONSE_TIMEOUT, decode_reported_status, is_refused_as_removed};
use futures_util::future::join_all;

impl Announcer {
    /// Whether there was no contact to a leader for longer than an election takes.
    pub fn is_leaderless(&self) -> bool {
        self.replica.is_leaderless()
    }

    /// Announces this node to the nodes that answer at these addresses. Afterwards this node knows the address of each member among them,
    /// and they know the address of this node.
    pub async fn announce_at_addresses(&self, addresses: &[String]) {
        join_all(addresses.iter().map(|address| self.announce_to_unknown_node(address))).await;
    }

    async fn announce_to_unknown_node(&self, address: &str) {
        let (peer, response) =
            match self.replica.pool.call_address(address, self.encode_announcement(), RESPONSE_TIMEOUT).await {
                Ok(answered) => answered,
                Err(error) => {
                    if is_refused_as_removed(&error) {
                        self.handle_own_membership_status(address, MembershipStatus::Removed);
                    }
                    tracing::debug!(address, %error, "no member there");
                    return;
                }
            };
        if self.replica.pool.record_announced_address(peer.node_id, address) {
            tracing::info!(node = peer.node_id, name = %peer.name, address, "found a member at an address from \
                                                                             discovery");
        }
        if let Some(status) = decode_reported_status(&response) {
            self.handle_own_membership_status(&peer.name, status);
        }
    }
}
