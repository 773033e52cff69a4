//! A leader with a full disk refuses writes for the whole cluster, and one without progress answers none. It therefore transfers
//! leadership to a voter that does better.

use crate::raft::{Consensus, LeaderFault};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Pause between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Pause after a failed transfer, because each attempt costs this leader its lease.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Runs until `stop`, the end of the term.
pub(super) async fn run(consensus: Consensus, stop: CancellationToken) {
    let mut pause = POLL_INTERVAL;
    while stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
        pause = POLL_INTERVAL;
        // This leader works, or no other one is better.
        let Some((fault, moved)) = consensus.membership().step_down_if_faulty().await else { continue };
        let (fault, better) = match fault {
            LeaderFault::DiskFull => ("the disk is full", "free space"),
            LeaderFault::DiskStalled => ("the disk is stalled", "a faster disk"),
            LeaderFault::NoProgress => ("this node makes no progress", "a shorter wait"),
        };
        match moved {
            Ok(to) => {
                let to = to.info.name;
                tracing::warn!(to, "{fault}: leadership was transferred to a member with {better}");
            }
            Err(error) => {
                tracing::warn!(%error, "{fault}, but leadership was not transferred to a member with \
                                        {better}; the leader tries again");
                pause = RETRY_DELAY;
            }
        }
    }
}
