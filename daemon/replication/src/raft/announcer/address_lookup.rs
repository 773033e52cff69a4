//! Two members that moved at the same time cannot announce themselves to each other. Each of them learns the address of the other from a
//! member that both have reached. That address is only a hint: the handshake proves which member answers there.

use super::super::messages::{PeerAddresses, Request};
use super::super::replica::{CallFailed, Peer, Replica};
use super::RESPONSE_TIMEOUT;
use futures_util::future::join_all;
use std::collections::BTreeSet;

/// Returns the addresses at which this node connects to the other members.
pub(in crate::raft) fn addresses_in_use(replica: &Replica) -> PeerAddresses {
    let others = replica.other_members().into_iter();
    PeerAddresses(others.map(|other| (other.id, replica.pool.address_of(other.id, &other.info))).collect())
}

/// Returns the members that do not answer this node, once for each other address that a member uses for them.
pub(super) async fn look_up_silent_members(replica: &Replica) -> Vec<(Peer, String)> {
    let others = replica.other_members();
    let requested =
        others.iter().map(|other| replica.call::<PeerAddresses>(other, &Request::PeerAddresses, RESPONSE_TIMEOUT));
    let mut silent = Vec::new();
    let mut hints = BTreeSet::new();
    for (other, response) in others.iter().zip(join_all(requested).await) {
        match response {
            Ok(PeerAddresses(addresses)) => hints.extend(addresses),
            Err(CallFailed::Transport(_)) => silent.push(other),
            Err(CallFailed::Decode(_) | CallFailed::Refused(_)) => {}
        }
    }
    let mut other_addresses = Vec::new();
    for (id, address) in hints {
        if let Some(member) = silent.iter().find(|member| member.id == id)
            && address != replica.pool.address_of(id, &member.info)
        {
            other_addresses.push((Peer::clone(member), address));
        }
    }
    other_addresses
}
