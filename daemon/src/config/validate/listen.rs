//! Checks whether a node can listen on all of its addresses at the same time.

use super::super::listen::{have_bind_conflict, is_ipv6_only};
use super::{Validator, keys};
use std::net::SocketAddr;

impl Validator<'_> {
    /// Checks the addresses. `peer` is `None` if the node opens no port for other nodes.
    pub(super) fn check_listen_conflicts(&mut self, http: &[SocketAddr], peer: Option<SocketAddr>) {
        for (at, address) in http.iter().enumerate() {
            if let Some(other) = http[..at].iter().find(|other| have_bind_conflict(**other, *address)) {
                let why = if other == address { "they are the same" } else { "the one includes the other" };
                let text = format!("`http.listen` contains {other} and {address}: {why}; remove one of them");
                self.report_problem(&keys::HTTP_LISTEN, text);
            }
        }
        let Some(peer) = peer else { return };
        if let Some(address) = http.iter().find(|address| conflicts_with_peer_port(**address, http, peer)) {
            let text = format!(
                "`peer.listen` is {peer}, which `http.listen` uses with {address}; choose another port for one of them"
            );
            self.report_problem(&keys::PEER_LISTEN, text);
        }
    }
}

/// Returns whether `address`, which is one of `http`, and `peer` cannot both be bound.
fn conflicts_with_peer_port(address: SocketAddr, http: &[SocketAddr], peer: SocketAddr) -> bool {
    if have_bind_conflict(address, peer) {
        return true;
    }
    // `http.listen` and `peer.listen` are separate lists, so `[::]` in one accepts IPv4 connections for the port of the other
    // as well.
    let is_same_port = address.port() == peer.port() && peer.port() != 0;
    let http_covers_peer = is_dual_stack(address, http) && peer.is_ipv4();
    let peer_covers_http = is_dual_stack(peer, &[]) && address.is_ipv4();
    is_same_port && (http_covers_peer || peer_covers_http)
}

/// Returns whether this is a `[::]` that also accepts IPv4 connections.
fn is_dual_stack(address: SocketAddr, listed: &[SocketAddr]) -> bool {
    address.is_ipv6() && address.ip().is_unspecified() && !is_ipv6_only(address, listed)
}
