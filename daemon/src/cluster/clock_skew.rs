//! Compares the wall clocks of members. Clients cannot do that, because a member usually serves HTTP only to its own host.

use bytes::Bytes;
use futures_util::future::join_all;
use konsul_api::number::majority;
use konsul_replication::clock::Clock;
use konsul_replication::raft::{Consensus, Peer};
use std::collections::BTreeMap;
use std::time::Duration;

/// The request for the time. It differs from the first byte of all other requests between members.
pub const MESSAGE_TAG: u8 = b'w';
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Answers the request of another member with the milliseconds since 1970, in decimal.
pub fn respond_with_time(clock: Clock) -> Bytes {
    clock.wall().as_millis().to_string().into()
}

/// Returns by how many milliseconds the clocks differ from that of this node, by node id. Silent members are missing.
pub async fn measure_skew_ms_by_node(consensus: &Consensus, clock: Clock) -> BTreeMap<u64, u64> {
    let members = consensus.status().members;
    let requests = members.iter().map(|member| async {
        let sent_ms = clock.wall().as_millis();
        let member_ms = fetch_time_ms(consensus, &member.peer, clock).await?;
        Some((member.peer.id, skew_ms(sent_ms, member_ms, clock.wall().as_millis())))
    });
    join_all(requests).await.into_iter().flatten().collect()
}

/// Returns a time that the clocks of a majority of the voters have reached, so that a minority of wrong clocks cannot make data expire.
/// `None`: too few voters answer.
pub async fn majority_time_ms(consensus: &Consensus, clock: Clock) -> Option<u64> {
    let mut voters = consensus.status().members;
    voters.retain(|member| member.is_voter);
    let times = join_all(voters.iter().map(|voter| fetch_time_ms(consensus, &voter.peer, clock))).await;
    reached_by_majority(times.into_iter().flatten().collect(), voters.len())
}

fn reached_by_majority(mut times_ms: Vec<u64>, voter_count: usize) -> Option<u64> {
    times_ms.sort_unstable();
    times_ms.into_iter().rev().nth(majority(voter_count) - 1)
}

async fn fetch_time_ms(consensus: &Consensus, member: &Peer, clock: Clock) -> Option<u64> {
    if member.id == consensus.identity().node_id {
        return Some(clock.wall().as_millis());
    }
    let response = consensus.call_member(member, &[MESSAGE_TAG], RESPONSE_TIMEOUT).await.ok()?;
    std::str::from_utf8(&response).ok()?.parse().ok()
}

/// Returns the difference that the duration of the request cannot explain.
fn skew_ms(sent_ms: u64, member_ms: u64, received_ms: u64) -> u64 {
    sent_ms.saturating_sub(member_ms).max(member_ms.saturating_sub(received_ms))
}

#[cfg(test)]
mod tests {
    use super::{reached_by_majority, skew_ms};

    #[test]
    fn one_clock_that_is_ahead_does_not_decide_the_time() {
        assert_eq!(reached_by_majority(vec![9_000, 1_000, 1_001], 3), Some(1_001));
        assert_eq!(reached_by_majority(vec![9_000, 1_000], 3), Some(1_000), "the third voter is silent");
        assert_eq!(reached_by_majority(vec![9_000], 3), None);
        assert_eq!(reached_by_majority(vec![9_000], 1), Some(9_000));
    }

    #[test]
    fn a_slow_response_does_not_count_as_clock_skew() {
        assert_eq!([400, 1_000, 2_500, 3_700].map(|there_ms| skew_ms(1_000, there_ms, 3_000)), [600, 0, 0, 700]);
    }
}
