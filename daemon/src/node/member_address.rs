//! Keeps the address of a member current, if the configuration names none. The host may get its address after the start, or another one.
//!
//! The member publishes the address that it had at its start whenever the host has it, else its current one while the
//! host has that, else the one from which it reaches another member. Bridges for containers do not count. The
//! membership gets a new address only after another member has reached the node there, unless it is the only voter.

use crate::cluster::local_address;
use konsul_replication::durable;
use konsul_replication::raft::Consensus;
use konsul_replication::telemetry::chain;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// Pause between two reads of the addresses of this host.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Pause while the raft core has not published the members yet.
const MEMBERS_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The address that this member publishes.
pub(super) struct MemberAddressUpdater {
    pub(super) consensus: Consensus,
    pub(super) listen: SocketAddr,
    /// The file from which the next start reads the address.
    pub(super) address_file: PathBuf,
    pub(super) current: SocketAddr,
}

impl MemberAddressUpdater {
    /// Announces each new address of this host. Never returns.
    pub(super) async fn announce_changes(mut self) {
        // The node returns to these addresses whenever the host has them, even if an interface gets one only after the node has switched.
        let usual: Vec<SocketAddr> = self.address_in_membership().await.into_iter().chain([self.current]).collect();
        loop {
            if let Some(selected) = self.select_address(&usual).await
                && selected != self.current
            {
                self.switch_address(selected).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the address that the membership has for this node, if other hosts could use it.
    async fn address_in_membership(&self) -> Option<SocketAddr> {
        loop {
            if let Some(myself) = self.consensus.member(self.consensus.identity().node_id) {
                let address: SocketAddr = myself.info.peer_address.parse().ok()?;
                return if address.ip().is_loopback() { None } else { Some(address) };
            }
            sleep(MEMBERS_POLL_INTERVAL).await;
        }
    }

    /// Returns a known address that the host has, or else the one from which it reaches a member. `None`: it has no usable address yet.
    async fn select_address(&self, usual: &[SocketAddr]) -> Option<SocketAddr> {
        let listen = self.listen;
        let known = [usual, &[self.current]].concat();
        // Listing the interfaces blocks, and a host with many containers has hundreds of them.
        if let Some(kept) = spawn_blocking(move || local_address::first_local_address(&known, listen)).await.ok()? {
            return Some(kept);
        }
        let reached = self.consensus.announcer().reachable_member_addresses().await;
        let is_cut_off = reached.is_empty() && self.consensus.status().members.len() > 1;
        if is_cut_off {
            return None;
        }
        let toward = reached.iter().find_map(|address| address.parse().ok());
        let detected = spawn_blocking(move || local_address::advertised_address(None, listen, toward)).await;
        let Ok(Ok(address)) = detected else { return None };
        address.parse().ok()
    }

    async fn switch_address(&mut self, now: SocketAddr) {
        tracing::info!(before = %self.current, %now, "the address of this host has changed");
        self.current = now;
        let file = self.address_file.clone();
        if let Ok(Err(error)) = spawn_blocking(move || durable::write(&file, now.to_string().as_bytes())).await {
            tracing::warn!(error = chain(&error), "cannot store the new address; the next start determines it again");
        }
        self.consensus.announcer().announce_new_address(&now.to_string()).await;
    }
}
