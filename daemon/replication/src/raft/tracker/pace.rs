//! Compares the progress of this node with that of the other members. The leader asks them all the time, and another node only while
//! one of its entries waits.

use super::super::messages::{MemberReport, PeerResponse as _, PeerResult, Request};
use super::super::replica::{LEADER_PATH, MemberProgress, Peer, Replica};
use crate::clock::Timestamp;
use crate::clock::ticks::next_tick;
use crate::peer::HealthProbeConnection;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The interval between two requests to a member, and the time limit for each unless the members are distant.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// Collects the reports of the other members until the node stops.
pub(super) async fn collect_progress_reports(replica: Arc<Replica>) {
    let mut probes: BTreeMap<u64, HealthProbeConnection> = BTreeMap::new();
    let rounds = async {
        loop {
            let pause = next_tick(PROBE_INTERVAL);
            let is_needed = replica.claims_leadership()
                || replica.progress_meter().oldest_entry_wait(replica.clock.now()) >= PROBE_INTERVAL;
            let peers = if is_needed { replica.other_members() } else { Vec::new() };
            let requests =
                peers.into_iter().map(|peer| fetch_report(&replica, probes.remove(&peer.id).unwrap_or_default(), peer));
            // Only the connections of this round are kept.
            probes = join_all(requests).await.into_iter().collect();
            pause.await;
        }
    };
    replica.tasks.stop.run_until_cancelled(rounds).await;
}

/// Fetches and records the report of one member. For a silent or fenced member nothing is recorded, so its last report expires. Returns the
/// member's id and the connection for the next round.
async fn fetch_report(replica: &Replica, mut probe: HealthProbeConnection, peer: Peer) -> (u64, HealthProbeConnection) {
    // A longer round would let the reports of the other members expire.
    let limit = replica.leadership.contact_grace().clamp(PROBE_INTERVAL, PROBE_INTERVAL * 2);
    let response = probe.call(&replica.pool, (peer.id, &peer.info), &Request::MemberReport.encode(), limit).await;
    if let Some(Ok(Ok(member_report))) = response.map(|response| PeerResult::<MemberReport>::decode(&response))
        && !member_report.fence.is_fenced()
    {
        let MemberReport { progress, disk_speed, has_space, local_faults, .. } = member_report;
        let longest_wait = progress.oldest_entry_wait.max(disk_speed.slowest_write_last_2s);
        let report = MemberProgress {
            progress,
            has_space,
            misses_leader: local_faults.contains_key(LEADER_PATH),
            longest_wait,
            received_at: replica.clock.now(),
        };
        replica.progress_meter().record_report(peer.id, report);
    }
    (peer.id, probe)
}

/// Whether this node is stalled, and another one is clearly faster.
fn is_behind(replica: &Replica, waited: Duration, now: Timestamp) -> bool {
    if waited < replica.progress().stall_threshold {
        return false;
    }
    let members = replica.progress_meter().member_reports(now);
    // Whatever keeps entries away may keep reports away, too. Then it suffices that a leader has committed the entries.
    let is_left_out = members.is_empty() && !replica.claims_leadership() && replica.leader_contact().is_leader_known;
    is_left_out || members.values().any(|member| member.is_faster(waited))
}

/// Whether a local fault prevents this node from serving, and another one can serve instead.
fn is_blocked(replica: &Replica, now: Timestamp) -> bool {
    if !replica.progress().is_blocked_locally {
        return false;
    }
    // The agents of a follower can use the leader, and those of the leader need a member that works.
    let members = replica.progress_meter().member_reports(now);
    !replica.claims_leadership() || members.values().any(|member| member.progress.unhealthy_reason().is_none())
}

/// Decides whether the agents of this node are better served by another one.
pub(super) fn update_outpaced(replica: &Replica) {
    let now = replica.clock.now();
    let waited = replica.progress_meter().apply_wait(now);
    let is_outpaced = is_behind(replica, waited, now) || is_blocked(replica, now);
    let has_changed = replica.progress_meter().set_outpaced(is_outpaced);
    if !has_changed {
        return;
    }
    if is_outpaced {
        tracing::warn!(?waited, "other servers work better than this node, so its agents use another one");
    } else {
        tracing::info!("this node serves agents again");
    }
}
