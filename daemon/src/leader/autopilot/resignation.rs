//! A voter that shuts down gives up its vote first, if enough others remain. Servers that stop together could otherwise take the quorum
//! with them, before the leader has noticed their silence.
//!
//! The voter only announces its shutdown to the leader, whose plan decides as for a silent voter.

use super::plan::{DEMOTION_DELAY, voters_min};
use crate::clock::{Clock, Timestamp};
use crate::raft::Consensus;
use bytes::Bytes;
use konsul_api::sync::lock;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The whole announcement, and its acknowledgement.
pub const MESSAGE_TAG: u8 = b'v';

const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The longest delay of a shutdown, which leaves time for a change of leader.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(10);

/// The shutdowns that servers have announced to this one, and the announcement of its own. Cheap to clone.
#[derive(Clone)]
pub struct Resignations {
    consensus: Consensus,
    clock: Clock,
    /// The number of voters that the configuration names; 0: none.
    configured_voters: usize,
    last_announcements: Arc<Mutex<BTreeMap<u64, Timestamp>>>,
}

impl Resignations {
    pub fn new(consensus: Consensus, clock: Clock, configured_voters: usize) -> Resignations {
        Resignations { consensus, clock, configured_voters, last_announcements: Arc::default() }
    }

    /// Records the announcement of a server, and returns the acknowledgement.
    pub fn record(&self, node_id: u64) -> Bytes {
        lock(&self.last_announcements).insert(node_id, self.clock.now());
        Bytes::from_static(&[MESSAGE_TAG])
    }

    /// Returns the servers that are shutting down. The last announcement of a server counts until its silence has made it unhealthy.
    pub(super) fn stopping_servers(&self) -> BTreeSet<u64> {
        let lifetime = self.silence_threshold() * 2;
        let mut announcements = lock(&self.last_announcements);
        announcements.retain(|_, at| self.clock.now().since(*at) < lifetime);
        announcements.keys().copied().collect()
    }

    fn silence_threshold(&self) -> Duration {
        self.consensus.membership().silence_threshold(DEMOTION_DELAY)
    }

    /// Returns whether this server votes in a working cluster that autopilot would let continue without its vote.
    pub fn is_surplus_voter(&self) -> bool {
        self.consensus.leader_contact().is_leader_known && self.has_surplus_vote()
    }

    fn has_surplus_vote(&self) -> bool {
        let Ok(stored) = self.consensus.membership().autopilot_config() else { return false };
        let status = self.consensus.status();
        let is_surplus_in = |voters: &BTreeSet<u64>| {
            voters.contains(&status.node.id)
                && voters.len() > voters_min(&stored.config, self.configured_voters, voters.len())
        };
        stored.config.cleanup_dead_servers && status.voter_sets.iter().any(is_surplus_in)
    }

    /// Announces the shutdown of this server again and again, so that no leader returns the vote while it completes its last requests.
    /// Returns only if the leader does not support that.
    pub async fn announce(&self) {
        let own_id = self.consensus.identity().node_id;
        loop {
            match self.consensus.leader() {
                Some(leader) if leader.id == own_id => drop(self.record(own_id)),
                Some(leader) => {
                    let response = self.consensus.call_member(&leader, &[MESSAGE_TAG], self.silence_threshold()).await;
                    if response.is_ok_and(|response| response[..] != [MESSAGE_TAG]) {
                        return;
                    }
                }
                None => {}
            }
            tokio::time::sleep(ANNOUNCE_INTERVAL).await;
        }
    }

    /// Announces the shutdown until this server has lost its vote, or the cluster needs it. The server keeps serving meanwhile.
    pub async fn give_up_vote(&self) {
        let until_settled = async {
            while self.has_surplus_vote() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = until_settled => {}
            () = self.announce() => {}
            () = tokio::time::sleep(RESIGN_TIMEOUT) => tracing::warn!("this node stops with its vote, because no leader has taken it"),
        }
    }
}
