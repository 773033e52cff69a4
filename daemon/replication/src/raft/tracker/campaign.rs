//! Decides when a node may vote and campaign after its start.

use super::super::announcer::Announcer;
use super::super::messages::Request;
use super::super::reachability::responds_on_new_connection;
use super::super::replica::{ElectionRole, Peer, Replica};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use konsul_api::number::majority;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The maximum time to wait for the responses of all members before the first vote or campaign.
const ANNOUNCE_ALL_TIMEOUT: Duration = Duration::from_millis(1_500);
/// For this many leases, a node that has started supports only the newest log. The limit matters if the voter with that log cannot win.
const NEWEST_LOG_LEASE_PERIODS: u32 = 10;
/// The pause before a voter that did not answer is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Interval at which the node checks whether it has heard a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Allows this node to campaign, unless it has to stop. `form`: it forms a cluster, which starts an election by itself.
pub(super) async fn allow_campaign_when_safe(replica: Arc<Replica>, announcer: Announcer, form: bool) {
    let is_due = replica.tasks.stop.run_until_cancelled(until_campaign_is_safe(&replica, &announcer)).await.is_some();
    // Another task lets a node depart that was left behind, possibly a moment later.
    if !is_due || replica.participation.has_departed() || replica.pool.is_epoch_outdated() {
        return;
    }
    replica.participation.set_election_role(ElectionRole::Candidate);
    replica.update_campaigning();
    if !form
        && replica.is_only_voter()
        && let Err(error) = replica.raft.trigger().elect(false).await
    {
        tracing::error!(%error, "cannot campaign");
    }
}

/// Waits until the other members have had the chance to reject this node.
async fn until_campaign_is_safe(replica: &Replica, announcer: &Announcer) {
    // The members are known when the raft core answers its first request. If it has failed, the node stops.
    drop(replica.raft.with_raft_state(|_| ()).await);
    // Another member may know of a recovery, of a newer state of this node's disk, or of another process with its identity.
    let announced = timeout(ANNOUNCE_ALL_TIMEOUT, announcer.announce_to_all_once());
    let is_current = async {
        tokio::select! {
            () = until_leader_is_heard(replica) => {}
            () = prepare_first_election(replica) => {}
        }
    };
    let _ = tokio::join!(announced, is_current);
}

/// Consults the other members as soon as this node could decide an election.
///
/// An earlier attempt proves nothing: after a power cut the network may be up later than this node, or its certificate may have expired.
async fn prepare_first_election(replica: &Replica) {
    // A node that reaches no majority may still be part of a candidate's.
    let allow_votes = async {
        replica.participation.until_vote_is_requested().await;
        consult_members(replica).await;
        std::future::pending::<Infallible>().await
    };
    tokio::select! {
        () = until_majority_responds(replica) => consult_members(replica).await,
        never = allow_votes => match never {},
    }
}

/// Exchanges greetings with every member, and then allows votes. A member that has taken over refuses the connection, and this node stops.
async fn consult_members(replica: &Replica) {
    let greetings = replica.other_members().into_iter().map(|peer| until_peer_is_greeted(replica, peer));
    // A member that stays silent must not prevent an election.
    drop(timeout(ANNOUNCE_ALL_TIMEOUT, join_all(greetings)).await);
    favor_newest_log(replica).await;
    replica.participation.set_election_role(ElectionRole::Voter { log_end_min: None });
}

/// Tries again after a refusal, because servers that start together do not open their ports at the same moment.
async fn until_peer_is_greeted(replica: &Replica, peer: Peer) {
    // The shared connection may still wait for an attempt that began before.
    while !responds_on_new_connection(replica, peer.clone(), probe_request(), ANNOUNCE_ALL_TIMEOUT).await {
        sleep(RETRY_DELAY).await;
    }
}

/// Gives the voter with the newest log the time to win an election, if that is not this node.
///
/// This node may have acknowledged those entries before its disk was restored. No member can tell if that was in the last second, or if the
/// members have restarted since.
async fn favor_newest_log(replica: &Replica) {
    let log_end_min = replica.pool.disk_states().newer_log_end(replica.status().voter_sets.iter().flatten().copied());
    if log_end_min.is_some() {
        replica.participation.set_election_role(ElectionRole::Voter { log_end_min });
        let waited = replica.settings.lease * NEWEST_LOG_LEASE_PERIODS;
        sleep(waited).await;
        tracing::warn!(
            ?waited,
            "the voter with the newest log has not become the leader; this node now supports others too"
        );
    }
}

async fn until_leader_is_heard(replica: &Replica) {
    while replica.leadership.since_leader_heard().is_none() {
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until a majority of the voters has answered. Returns at once if this node has no vote.
async fn until_majority_responds(replica: &Replica) {
    let (myself, sets) = (replica.identity.node_id, replica.status().voter_sets);
    let votes = |id: u64| sets.iter().any(|set| set.contains(&id));
    if !votes(myself) {
        return;
    }
    let voters = replica.other_members().into_iter().filter(|peer| votes(peer.id));
    let mut responses: FuturesUnordered<_> = voters.map(|peer| until_peer_responds(replica, peer)).collect();
    let mut heard = BTreeSet::from([myself]);
    while sets.iter().any(|set| set.intersection(&heard).count() < majority(set.len()))
        && let Some(id) = responses.next().await
    {
        heard.insert(id);
    }
}

/// Returns the id of the member when it has answered.
async fn until_peer_responds(replica: &Replica, peer: Peer) -> u64 {
    while replica.pool.call(peer.id, &peer.info, probe_request(), ANNOUNCE_ALL_TIMEOUT).await.is_err() {
        sleep(RETRY_DELAY).await;
    }
    peer.id
}

/// Returns a cheap request that every released version answers.
fn probe_request() -> Bytes {
    Bytes::from(Request::AutopilotReport.encode())
}
