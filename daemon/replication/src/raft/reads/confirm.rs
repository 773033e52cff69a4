//! Confirms by the votes of a majority that this leader still leads.
//!
//! A node that was elected later has the vote of at least one node of any majority. So if a majority, including this node, answers that it
//! last voted for this leader, no other node had been elected when it was asked. This does not rely on clocks, and each node reads its vote
//! from the log store, which saves a vote before it is sent. A heartbeat to all voters would prove the same, but this request needs no work
//! of the raft core.
//!
//! A follower that asks for an index sends its own vote with the request. With three voters, it and the leader are a majority, and no
//! further node is asked.

use super::super::messages::{LastVote, Request};
use super::super::replica::{Peer, Replica};
use crate::raft_types::LeaderId;
use futures_util::stream::{FuturesUnordered, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

/// After this time without a response, all other nodes are asked as well.
const FAN_OUT_DELAY: Duration = Duration::from_millis(5);

/// Whether `agree` has a majority of every set of voters. While the voters change, there are an old and a new set.
fn is_quorum(voters: &[BTreeSet<u64>], agree: &BTreeSet<u64>) -> bool {
    debug_assert!(!voters.is_empty(), "a strong read is confirmed by a majority of known voters");
    voters.iter().all(|set| set.intersection(agree).count() > set.len() / 2)
}

/// Returns whether this node was certainly still the leader when this was called: the last vote of a quorum is still for it. `asker` is the
/// node that sent the request, with its last vote, which counts without a round trip.
pub(super) async fn confirm_leadership(replica: &Replica, asker: Option<(u64, LeaderId)>) -> bool {
    let leader = replica.identity.node_id;
    let Some(own_vote) = replica.last_vote() else { return false };
    if own_vote.node_id != leader || !replica.leadership.is_term_confirmed(own_vote.term) {
        return false;
    }
    let mut supporters = BTreeSet::from([leader]);
    if let Some((asker_id, voted)) = asker
        && voted == own_vote
    {
        supporters.insert(asker_id);
    }
    let (voters, mut others) = {
        let metrics = replica.raft.metrics();
        let now = metrics.borrow_watched();
        let membership = now.membership_config.membership();
        if is_quorum(membership.get_joint_config(), &supporters) {
            return true;
        }
        let others = membership.voter_ids().filter(|id| !supporters.contains(id));
        let others = others.filter_map(|id| Some(Peer { id, info: membership.get_node(&id)?.clone() }));
        let mut others: Vec<Peer> = others.collect();
        others.sort_by_key(|peer| Reverse(now.heartbeat.as_ref().and_then(|heard| heard.get(&peer.id).copied())));
        (membership.get_joint_config().clone(), others)
    };
    // The nodes that answered last are asked first, and only as many as are needed.
    debug_assert!(others.iter().all(|peer| peer.id != leader), "the vote of the leader counts once");
    let mut unasked = others.split_off(votes_needed(&voters, &supporters, &others));
    let mut requested: FuturesUnordered<_> = others.into_iter().map(|peer| fetch_last_vote(replica, peer)).collect();
    let mut fan_out_timer = std::pin::pin!(tokio::time::sleep(FAN_OUT_DELAY));
    loop {
        let response = tokio::select! {
            biased;
            Some(response) = requested.next() => Some(response),
            () = &mut fan_out_timer, if !unasked.is_empty() => None,
            // All voters were asked, and too few support this leader.
            else => return false,
        };
        match response {
            Some((id, Some(voted))) if voted == own_vote => {
                supporters.insert(id);
                if is_quorum(&voters, &supporters) {
                    return true;
                }
            }
            // A voter has failed, has another vote, or is late, so all remaining voters are asked.
            Some(_) | None => requested.extend(unasked.drain(..).map(|peer| fetch_last_vote(replica, peer))),
        }
    }
}

/// Returns how many of `others`, taken in order, must join `agree` to form a quorum. Returns their total if even that is too few.
fn votes_needed(voters: &[BTreeSet<u64>], agree: &BTreeSet<u64>, others: &[Peer]) -> usize {
    let mut agree = agree.clone();
    for (position, peer) in others.iter().enumerate() {
        agree.insert(peer.id);
        if is_quorum(voters, &agree) {
            return position + 1;
        }
    }
    others.len()
}

/// Asks a node for the leader that it last voted for.
async fn fetch_last_vote(replica: &Replica, peer: Peer) -> (u64, Option<LeaderId>) {
    let response = replica.call::<LastVote>(&peer, &Request::LastVote, replica.settings.lease).await;
    (peer.id, response.ok().and_then(|LastVote(voted)| voted))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::NodeInfo;

    #[test]
    fn a_quorum_is_a_majority_of_the_voters_and_of_both_voter_sets_in_joint_consensus() {
        let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
        assert!(is_quorum(&[set(&[1, 2, 3])], &set(&[1, 3])));
        assert!(!is_quorum(&[set(&[1, 2, 3])], &set(&[1, 9])), "a learner has no vote");
        assert!(!is_quorum(&[set(&[1, 2, 3, 4])], &set(&[1, 2])));
        assert!(!is_quorum(&[set(&[1, 2, 3]), set(&[1, 4, 5])], &set(&[1, 2])));
        let others = [2, 3, 4, 5].map(|id| Peer { id, info: NodeInfo::default() });
        let needed = |voters: &[BTreeSet<u64>]| votes_needed(voters, &set(&[1]), &others);
        assert_eq!(needed(&[set(&[1, 2, 3])]), 1);
        assert_eq!(needed(&[set(&[1, 2, 3, 4, 5])]), 2);
        assert_eq!(needed(&[set(&[1, 2, 3]), set(&[1, 4, 5])]), 3);
        assert_eq!(needed(&[set(&[1, 7, 8])]), 4, "these are never enough");
        assert!(is_quorum(&[set(&[1, 2, 3]), set(&[1, 3, 4])], &set(&[1, 3])));
    }
}
