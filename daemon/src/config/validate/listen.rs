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
        // `http.listen` and `peer.listen` are separate lists, so `[::]` in one accepts IPv4 connections for the port of the other
        // as well.
        let takes_ipv4 = |address: SocketAddr, listed: &[SocketAddr]| {
            address.is_ipv6() && address.ip().is_unspecified() && !is_ipv6_only(address, listed)
        };
        let clash = |address: &&SocketAddr| {
            let same_port = address.port() == peer.port() && peer.port() != 0;
            let by_ipv4 = takes_ipv4(**address, http) && peer.is_ipv4() || takes_ipv4(peer, &[]) && address.is_ipv4();
            have_bind_conflict(**address, peer) || same_port && by_ipv4
        };
        if let Some(address) = http.iter().find(clash) {
            let text = format!(
                "`peer.listen` is {peer}, which `http.listen` uses with {address}; choose another port for one of them"
            );
            self.report_problem(&keys::PEER_LISTEN, text);
        }
    }
}
