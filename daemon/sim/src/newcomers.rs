//! Clients that read from a node that has just joined, without asking the leader first (`?stale`).

use crate::cluster::Cluster;
use crate::event::Event;
use crate::mutant::Mutant;
use crate::types::{now, sleep};
use std::time::Duration;

const PAUSE: Duration = Duration::from_millis(2);
/// Responses after these cannot violate the invariant.
const ANSWERS: usize = 3;
const LIMIT: Duration = Duration::from_secs(30);

/// Repeats reads from this node until it has answered.
pub(crate) async fn read(cluster: Cluster, node: u64) {
    let (until, mut answers) = (now() + LIMIT, 0);
    while answers < ANSWERS && now() < until && !cluster.oracle.is_violated() {
        sleep(PAUSE).await;
        let Some(running) = cluster.node(node) else { continue };
        if running.machine.has_joined() || cluster.mutant == Mutant::AnswersAtOnce {
            let Ok((applied, _)) = running.machine.digest() else { continue };
            cluster.oracle.see(Event::Answered { node, applied });
            answers += 1;
        }
    }
}
