//! The leader compares the states of all members regularly, and at once if a member is waiting for it. It writes the result to the
//! audit.

use super::LeaderDeps;
use crate::audit::{Event, Outcome, event};
use konsul_replication::clock::ticks::next_tick;
use konsul_replication::raft::{CompareError, ComparisonResult};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Pause between two checks whether a member is waiting for a comparison.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The first comparison of a term comes earlier than the others. A cluster with frequent elections is therefore compared as well.
const INITIAL_DELAY: Duration = Duration::from_secs(60);
/// Minimum pause before a member that got no result is compared again.
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// Runs until `stop`, the end of the term.
pub(super) async fn run(deps: LeaderDeps, stop: CancellationToken) {
    let mut duty = StateComparisonTask {
        latest_comparison: deps.consensus.state_comparer().watch_comparisons(),
        deps,
        last_error: None,
    };
    duty.latest_comparison.mark_unchanged();
    stop.run_until_cancelled(duty.run_loop()).await;
}

struct StateComparisonTask {
    deps: LeaderDeps,
    latest_comparison: tokio::sync::watch::Receiver<Option<ComparisonResult>>,
    /// The error of the last comparison. A repeated error is not logged again.
    last_error: Option<String>,
}

impl StateComparisonTask {
    /// Compares the states at the configured interval, if there is one, and whenever a fenced member waits for a comparison. Between
    /// comparisons, writes each new mismatch to the audit.
    async fn run_loop(&mut self) {
        let interval = self.deps.config.comparison_interval;
        let began = Instant::now();
        let mut next_regular_at = interval.map(|interval| began + interval.min(INITIAL_DELAY));
        let mut accepts_requests_at = began;
        loop {
            let is_requested = self.deps.consensus.state_comparer().any_member_needs_fence_recheck().await
                && Instant::now() >= accepts_requests_at;
            if is_requested || next_regular_at.is_some_and(|at| Instant::now() >= at) {
                self.compare().await;
                next_regular_at = interval.map(|interval| Instant::now() + interval);
                accepts_requests_at = Instant::now() + RETRY_DELAY;
            }
            tokio::select! {
                // The sender lives as long as this node's consensus.
                _ = self.latest_comparison.changed() => self.record_mismatch_in_audit(),
                () = next_tick(POLL_INTERVAL) => {}
            }
        }
    }

    async fn compare(&mut self) {
        let failed = match self.deps.consensus.state_comparer().compare().await {
            // The loss of leadership is not an error.
            Ok(_) | Err(CompareError::NoLeader) => None,
            Err(error) => Some(error.to_string()),
        };
        if failed != self.last_error
            && let Some(error) = &failed
        {
            tracing::warn!(error, "the states of the members were not compared");
        }
        self.last_error = failed;
    }

    fn record_mismatch_in_audit(&mut self) {
        let Some(comparison) = self.latest_comparison.borrow_and_update().clone() else { return };
        if !comparison.states_differ() {
            return;
        }
        for member in comparison.deviating_members() {
            let target = format!("{} (node {}), at log index {}", member.name, member.id, comparison.index);
            self.audit_difference(target, Outcome::Done);
        }
        if comparison.majority_digest.is_none() {
            let why = "no majority holds the same state".to_owned();
            let target = format!("all members, at log index {}", comparison.index);
            self.audit_difference(target, Outcome::Refused(why));
        }
    }

    fn audit_difference(&self, target: String, outcome: Outcome) {
        let actor = self.deps.consensus.status().node.info.name;
        self.deps.audit.record(Event {
            kind: event::STATE_DIFFERS,
            actor,
            client_address: String::new(),
            target,
            outcome,
        });
    }
}
