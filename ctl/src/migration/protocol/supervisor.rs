//! Runs on each server. One of them coordinates an attempt, and the others end the attempt if that server falls silent.

use super::{
    attempts,
    coordinator::{Coordinator, update_attempt_state},
};
use crate::migration::{
    effect_traits::ClusterEffects,
    record::{MigrationState, Step},
};
use anyhow::anyhow;
use std::{convert::Infallible, time::Duration};
use tokio::time::{Instant, sleep};

/// The coordinator rewrites the state this often, and counts as lost if it has not for `HEARTBEAT_TIMEOUT`.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(15);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Follows the migration state. During an attempt, it coordinates the attempt, or ends it if its coordinator is silent. Between
/// attempts, it maintains access control: it mirrors that of Consul before the switch, and deletes tokens of removed hosts after it.
pub(super) async fn run(cluster: &impl ClusterEffects) -> Infallible {
    let mut seen_index = 0;
    let mut changed_at = Instant::now();
    let mut poll_interval = HEARTBEAT_INTERVAL;
    loop {
        let record = cluster.read_record(seen_index, poll_interval).await.ok();
        let Some(mut record) = record.filter(|record| record.index > 0) else {
            sleep(RETRY_DELAY).await;
            poll_interval = RETRY_DELAY;
            continue;
        };
        if record.index != seen_index {
            seen_index = record.index;
            changed_at = Instant::now();
        }
        let state = &mut record.state;
        let is_coordinator = state.coordinator == cluster.own_name();
        poll_interval = if state.step.is_transient() { HEARTBEAT_INTERVAL } else { IDLE_POLL_INTERVAL };
        if state.step.is_transient() && is_coordinator {
            if let Err(error) = Box::pin(coordinate_attempt(state, cluster)).await {
                cluster.warn(&format!("the attempt has failed: {error:#}"));
                // If this fails too, the next round ends the attempt.
                update_attempt_state(state.attempt, cluster, |state| mark_attempt_failed(state, format!("{error:#}")))
                    .await
                    .ok();
            }
        } else if state.step.is_transient() && changed_at.elapsed() > HEARTBEAT_TIMEOUT {
            mark_attempt_failed(
                state,
                format!("{}, which coordinated it, has not responded for {HEARTBEAT_TIMEOUT:?}", state.coordinator),
            );
            cluster.write_record(&record).await.ok();
        } else if state.step == Step::Switched && state.accessor.is_some() && !state.is_finished() {
            // Konsul may be restarting. The next round repeats this.
            Box::pin(cluster.delete_tokens_of_removed_hosts()).await.ok();
        } else if state.step == Step::Prepared && is_coordinator && state.accessor.is_some() {
            tokio::select! {
                biased;
                // The copy must not outlast this step.
                () = wait_for_change(seen_index, cluster) => poll_interval = RETRY_DELAY,
                // Consul may be restarting. The next round repeats this.
                _failed = Box::pin(cluster.mirror_acl_continuously(state)) => {}
            }
        }
    }
}

/// Returns when the state has another index, or cannot be read.
async fn wait_for_change(seen: u64, cluster: &impl ClusterEffects) {
    while cluster.read_record(seen, IDLE_POLL_INTERVAL).await.is_ok_and(|record| record.index == seen) {}
}

fn mark_attempt_failed(state: &mut MigrationState, why: String) {
    state.step = state.step.rollback_step();
    state.failure = Some(why);
}

/// Runs the switch or the rollback from its first step, and sends heartbeats meanwhile. A later step means that an earlier run was
/// interrupted. If a heartbeat finds that the attempt is over, the work is cancelled without an error.
async fn coordinate_attempt(state: &MigrationState, cluster: &impl ClusterEffects) -> anyhow::Result<()> {
    let work = async {
        match state.step {
            Step::Copying => Box::pin(attempts::switch_to_konsul(Coordinator::new(state, cluster).await?)).await,
            Step::StartingConsul => {
                Box::pin(attempts::switch_back_to_consul(Coordinator::new(state, cluster).await?)).await
            }
            _later => Err(anyhow!("konsul-migrate.service on {} was interrupted", cluster.own_name())),
        }
    };
    tokio::select! {
        biased;
        () = send_heartbeats(state.attempt, cluster) => Ok(()),
        done = work => done,
    }
}

/// Returns when the attempt is over.
async fn send_heartbeats(attempt: u64, cluster: &impl ClusterEffects) {
    loop {
        sleep(HEARTBEAT_INTERVAL).await;
        if let Ok(false) = update_attempt_state(attempt, cluster, |_| {}).await {
            return;
        }
    }
}
