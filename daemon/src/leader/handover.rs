//! A leader that cannot serve transfers leadership to a voter that does better.
//!
//! This is no duty of a term, because a leader without a vote never begins one.

use konsul_replication::clock::ticks::next_tick;
use konsul_replication::raft::{Consensus, LeaderFault, Role};
use std::time::Duration;
use tokio::time::{Sleep, sleep};
use tokio_util::sync::CancellationToken;

/// Pause between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Pause after a failed transfer, because each attempt costs this leader its lease.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Checks this node for faults while it leads, until `stop`. Each check returns the pause before the next one, and a change of leadership
/// resets that pause.
pub(super) async fn run(consensus: &Consensus, stop: &CancellationToken) {
    let mut changes = consensus.leadership_changes();
    let mut pause = next_tick(POLL_INTERVAL);
    loop {
        let is_leader = consensus.status().role == Role::Leader;
        pause = tokio::select! {
            () = stop.cancelled() => return,
            _ = changes.changed() => sleep(POLL_INTERVAL),
            () = pause, if is_leader => hand_over_if_faulty(consensus).await,
        };
    }
}

/// Transfers leadership if this leader has a fault, and logs the result. Returns the pause before the next check.
async fn hand_over_if_faulty(consensus: &Consensus) -> Sleep {
    // This leader works, or no other one is better.
    let Some((fault, transferred)) = Box::pin(consensus.membership().step_down_if_faulty()).await else {
        return next_tick(POLL_INTERVAL);
    };
    let (fault, better) = match fault {
        LeaderFault::NoVote => ("this node is a learner", "a vote"),
        LeaderFault::DiskFull => ("the disk is full", "free space"),
        LeaderFault::DiskStalled => ("the disk is stalled", "a faster disk"),
        LeaderFault::NoProgress => ("this node makes no progress", "a shorter wait"),
        LeaderFault::Unreachable => ("the other voters cannot reach this node", "working connections"),
    };
    match transferred {
        Ok(to) => {
            let to = to.info.name;
            tracing::warn!(to, "{fault}: leadership was transferred to a member with {better}");
            sleep(POLL_INTERVAL)
        }
        Err(error) => {
            tracing::warn!(%error, "{fault}, but leadership was not transferred to a member with {better}; the leader \
                                    tries again");
            sleep(RETRY_DELAY)
        }
    }
}
