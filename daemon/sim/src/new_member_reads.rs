//! Clients that read from a node that has just joined, without asking the leader first (`?stale`).

use crate::cluster::Cluster;
use crate::event::Event;
use crate::mutant::Mutant;
use crate::types::{now, sleep};
use std::time::Duration;

const READ_INTERVAL: Duration = Duration::from_millis(2);
/// Responses after these cannot violate the invariant.
const RESPONSES_MAX: usize = 3;
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Repeats reads from this node until it has answered.
pub(crate) async fn read_until_served(cluster: Cluster, node: u64) {
    let (until, mut responses) = (now() + READ_TIMEOUT, 0);
    while responses < RESPONSES_MAX && now() < until && !cluster.oracle.is_violated() {
        sleep(READ_INTERVAL).await;
        let Some(running) = cluster.node(node) else { continue };
        if running.state_machine.has_joined() || cluster.mutant == Mutant::AnswersAtOnce {
            let Ok((applied, _)) = running.state_machine.digest() else { continue };
            cluster.oracle.record(Event::Answered { node, applied });
            responses += 1;
        }
    }
}
