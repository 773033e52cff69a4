//! A voter that shuts down first gives up its vote, if that is surplus or a learner can take it. Servers that stop together could otherwise
//! take the quorum with them, before the leader has noticed their silence.
//!
//! The voter only announces its shutdown. The leader's plan decides, and the leader answers when it has nothing left to change.

use super::plan::{DEMOTION_DELAY, FAULT_TOLERANT_VOTERS_MIN};
use bytes::Bytes;
use konsul_api::sync::lock;
use konsul_replication::clock::{Clock, Timestamp};
use konsul_replication::raft::Consensus;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The whole announcement.
pub const MESSAGE_TAG: u8 = b'v';
/// The response that keeps a server waiting. After any other one it stops, so a leader that does not know the announcement delays nothing.
const WAIT_RESPONSE: &[u8] = b"wait";

const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(100);
/// The longest delay of a shutdown, which leaves time for a change of leader.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(10);

/// The shutdowns that servers have announced to this one, and the announcement of its own. Cheap to clone.
#[derive(Clone)]
pub struct Resignations {
    consensus: Consensus,
    clock: Clock,
    announcements: Arc<Mutex<BTreeMap<u64, Announcement>>>,
}

struct Announcement {
    repeated_at: Timestamp,
    /// Whether autopilot has made every change that this shutdown calls for.
    may_stop: bool,
}

impl Resignations {
    pub fn new(consensus: Consensus, clock: Clock) -> Resignations {
        Resignations { consensus, clock, announcements: Arc::default() }
    }

    /// Records the announcement of a server, and returns the response.
    pub fn record(&self, node_id: u64) -> Bytes {
        let repeated_at = self.clock.now();
        let mut announcements = lock(&self.announcements);
        let announcement = announcements.entry(node_id).or_insert(Announcement { repeated_at, may_stop: false });
        announcement.repeated_at = repeated_at;
        if announcement.may_stop { Bytes::new() } else { Bytes::from_static(WAIT_RESPONSE) }
    }

    /// Returns the servers that are shutting down. The last announcement of a server counts until its silence has made it unhealthy.
    pub(super) fn stopping_servers(&self) -> BTreeSet<u64> {
        let lifetime = self.silence_threshold() * 2;
        let mut announcements = lock(&self.announcements);
        announcements.retain(|_, announcement| self.clock.now().since(announcement.repeated_at) < lifetime);
        announcements.keys().copied().collect()
    }

    pub(super) fn let_stop(&self, node_ids: &BTreeSet<u64>) {
        for (id, announcement) in lock(&self.announcements).iter_mut() {
            announcement.may_stop |= node_ids.contains(id);
        }
    }

    fn silence_threshold(&self) -> Duration {
        self.consensus.membership().silence_threshold(DEMOTION_DELAY)
    }

    /// Returns whether this server belongs to a working cluster that might do without its vote.
    pub fn may_be_surplus(&self) -> bool {
        let status = self.consensus.status();
        let count = status.members.len();
        let may_change = count.is_multiple_of(2) || status.members.iter().any(|member| !member.is_voter);
        status.contact.is_leader_known && count > FAULT_TOLERANT_VOTERS_MIN && may_change
    }

    /// Announces the shutdown until the leader lets this server stop, or no leader answers any more. The server keeps serving meanwhile.
    pub async fn give_up_vote(&self) {
        let announcing = async {
            let mut answered_at = Instant::now();
            while answered_at.elapsed() < self.silence_threshold() * 2 {
                match self.announce().await {
                    Some(response) if response == WAIT_RESPONSE => answered_at = Instant::now(),
                    Some(_) => return,
                    None => {}
                }
                sleep(ANNOUNCE_INTERVAL).await;
            }
        };
        if timeout(RESIGN_TIMEOUT, announcing).await.is_err() {
            tracing::warn!("this node stops although the leader is still changing the voters");
        }
    }

    /// Repeats the announcement, so that no leader returns the vote while this server completes its last requests. Never returns.
    pub async fn keep_announcing(self) {
        loop {
            self.announce().await;
            sleep(ANNOUNCE_INTERVAL).await;
        }
    }

    /// Returns the response of the leader, if one answers.
    async fn announce(&self) -> Option<Bytes> {
        let leader = self.consensus.leader()?;
        if leader.id == self.consensus.identity().node_id {
            return Some(self.record(leader.id));
        }
        self.consensus.call_member(&leader, &[MESSAGE_TAG], self.silence_threshold()).await.ok()
    }
}
