//! Compares the wall clocks of members. Clients cannot do that, because a member usually serves HTTP only to its own host.

use crate::clock::Clock;
use crate::raft::Consensus;
use bytes::Bytes;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;

/// The request for the time. It differs from the first byte of all other requests between members.
pub const MESSAGE_TAG: u8 = b'w';
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Answers the request of another member with the milliseconds since 1970, in decimal.
pub fn respond_with_time(clock: Clock) -> Bytes {
    clock.wall().as_millis().to_string().into()
}

/// Returns by how many milliseconds the clocks differ from that of this node, by node id. Silent members are missing, and so are those with
/// a version up to 0.4.
pub async fn measure_skew_ms_by_node(consensus: &Consensus, clock: Clock) -> BTreeMap<u64, u64> {
    let requests = consensus.status().members.into_iter().map(|member| member.peer).map(|peer| async move {
        if peer.id == consensus.identity().node_id {
            return Some((peer.id, 0));
        }
        let sent_ms = clock.wall().as_millis();
        let response = consensus.call_member(&peer, &[MESSAGE_TAG], RESPONSE_TIMEOUT).await.ok()?;
        let there_ms = std::str::from_utf8(&response).ok()?.parse().ok()?;
        Some((peer.id, skew_ms(sent_ms, there_ms, clock.wall().as_millis())))
    });
    join_all(requests).await.into_iter().flatten().collect()
}

/// Returns the difference that the duration of the request cannot explain.
fn skew_ms(sent_ms: u64, there_ms: u64, received_ms: u64) -> u64 {
    sent_ms.saturating_sub(there_ms).max(there_ms.saturating_sub(received_ms))
}

#[cfg(test)]
mod tests {
    use super::skew_ms;

    #[test]
    fn a_slow_response_does_not_count_as_clock_skew() {
        assert_eq!([400, 1_000, 2_500, 3_700].map(|there_ms| skew_ms(1_000, there_ms, 3_000)), [600, 0, 0, 700]);
    }
}
