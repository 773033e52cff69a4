//! The leader ends the turn of a host that has rebooted, and works as it did before.

use super::LeaderDeps;
use crate::audit::{Event, Outcome, event};
use crate::restart::reboot::{self, RebootProgress};
use crate::restart::restart_lock::{RebootTurn, RestartLockError};
use konsul_replication::clock::Timestamp;
use konsul_replication::clock::ticks::next_tick;
use konsul_replication::telemetry::chain;
use konsul_state::{StateError, View};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the host has to work before the next one may go, so that load balancers use its instances again. A new leader waits in full.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Runs until `stop`, the end of the term.
pub(super) async fn run(deps: LeaderDeps, stop: CancellationToken) {
    let watch = async {
        let mut recovered_since = None;
        loop {
            if let Err(error) = end_turn_if_settled(&deps, &mut recovered_since).await {
                tracing::warn!(error = chain(&error), "the reboot lock was not checked; the leader tries again");
            }
            next_tick(POLL_INTERVAL).await;
        }
    };
    stop.run_until_cancelled(watch).await;
    deps.metrics.cluster.planned_reboots.set(0);
}

fn has_recovered(view: &View, turn: &RebootTurn) -> Result<bool, StateError> {
    Ok(reboot::progress(view, turn)? == RebootProgress::Recovered)
}

/// Ends the current turn once its host has worked for `SETTLE_TIME`. `recovered_since` keeps the start of that time between calls.
async fn end_turn_if_settled(
    deps: &LeaderDeps,
    recovered_since: &mut Option<Timestamp>,
) -> Result<(), RestartLockError> {
    let now_ms = deps.clock.wall().as_millis();
    // Set again only if the host still works, so that any failure restarts the time to settle.
    let previous_since = recovered_since.take();
    let turn = {
        let view = deps.consensus.state().view()?;
        let turn = reboot::current_turn(&view)?;
        let is_planned = turn.as_ref().is_some_and(|turn| !turn.is_overdue(now_ms));
        deps.metrics.cluster.planned_reboots.set(u64::from(is_planned));
        match turn {
            Some(turn) if has_recovered(&view, &turn)? => turn,
            Some(_) | None => return Ok(()),
        }
    };
    let since = previous_since.unwrap_or_else(|| deps.clock.now());
    if deps.clock.now().since(since) < SETTLE_TIME {
        *recovered_since = Some(since);
    } else if reboot::end_turn(&deps.consensus, &turn.host.name, has_recovered).await? {
        deps.audit.record(Event {
            kind: event::REBOOT_END,
            actor: "leader".to_owned(),
            client_address: deps.consensus.identity().name.clone(),
            target: format!("{}: back after {} s", turn.host.name, now_ms.saturating_sub(turn.began_ms) / 1_000),
            outcome: Outcome::Done,
        });
    }
    Ok(())
}
