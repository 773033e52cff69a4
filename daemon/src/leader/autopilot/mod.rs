//! Autopilot keeps the membership in the intended state. Each round observes the members (`inputs`), decides with a pure function
//! (`plan`), makes at most one change (`apply`), and publishes its observations (`report`). A server that shuts down
//! announces that (`resignation`).
//!
//! A demoted voter keeps its id and data. A five-server cluster that has lost one host therefore survives a second failure, and a server
//! rejoins automatically after a long reboot.

mod apply;
mod inputs;
mod plan;
mod report;
pub(super) mod resignation;

pub use report::{Report, ServerReport};

use super::LeaderDeps;
use crate::cluster::replaced_servers::ReplacedServers;
use inputs::HealthTracker;
use konsul_replication::clock::leader::LeaderClock;
use konsul_replication::clock::ticks::next_tick;
use konsul_replication::raft::AutopilotConfig;
use konsul_state::StateError;
use plan::Plan;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const ROUND_INTERVAL: Duration = Duration::from_millis(100);

/// Runs until `stop`, the end of the term.
pub(super) async fn run(deps: LeaderDeps, term: u64, clock: LeaderClock, stop: CancellationToken) {
    let mut pause = tokio::time::sleep(Duration::ZERO);
    let mut duty =
        Autopilot { tracker: HealthTracker::new(clock.now()), deps, term, clock, last_plan: Plan::default() };
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            () = pause => {}
        }
        pause = next_tick(ROUND_INTERVAL);
        if let Err(error) = duty.run_round().await {
            tracing::warn!(%error, "autopilot cannot read the state; it tries again");
        }
    }
    duty.deps.metrics.autopilot.reset();
}

struct Autopilot {
    deps: LeaderDeps,
    term: u64,
    /// Time without a majority is neither silence nor stability of a member, because this node may have been the isolated one.
    clock: LeaderClock,
    tracker: HealthTracker,
    /// The plan of the last round. Repeated notes are not logged again.
    last_plan: Plan,
}

impl Autopilot {
    async fn run_round(&mut self) -> Result<(), StateError> {
        let consensus = self.deps.consensus.clone();
        // Held until the change is made, so that the observations remain true until then.
        let Some(_change_permit) = consensus.membership().acquire_change_permit().await else { return Ok(()) };
        let policy = consensus.membership().autopilot_config()?.config;
        let Some(seen) = consensus.membership().observe_as_leader()?.filter(|seen| seen.term == self.term) else {
            self.deps.metrics.autopilot.reset();
            return Ok(());
        };
        let now = self.clock.now();
        self.tracker.observe(&seen, &HealthLimits::from_config(&policy, &self.deps), now);
        let (replaced, _) = ReplacedServers::read(&consensus.state().view()?)?;
        let stopping = self.deps.resignations.stopping_servers();
        let inputs = self.tracker.inputs(&seen, self.deps.config.configured_voters, &replaced, &stopping);
        let plan = plan::plan(&policy, &inputs, now.as_millis());
        self.publish_report(&seen, &plan, &replaced);
        self.log_plan(&plan);
        match &plan.step {
            Some(step) => apply::apply(&self.deps, &seen, step).await,
            None if inputs.settled => self.deps.resignations.let_stop(&stopping),
            None => {}
        }
        self.last_plan = plan;
        Ok(())
    }

    fn publish_report(
        &self,
        seen: &konsul_replication::raft::ObservedMembership,
        plan: &Plan,
        replaced: &ReplacedServers,
    ) {
        let wall = self.deps.clock.wall().as_millis();
        let report = self.tracker.report(seen, self.clock.now(), wall, &plan.notes);
        let servers = report.expected_servers(replaced).map(|server| (server.id, server.healthy)).collect();
        self.deps.metrics.autopilot.publish(
            report.failure_tolerance(),
            report.intended_tolerance(self.deps.config.configured_voters),
            &servers,
        );
        self.deps.consensus.membership().publish_autopilot_report(self.term, report.encode().into());
    }

    /// Logs the notes of the plan. Its step is logged when it is applied.
    fn log_plan(&self, plan: &Plan) {
        // Notes may contain counters that change in each round. They are compared without them, and logged only if something else
        // has changed.
        let is_repeated = words_without_counters(&plan.notes).eq(words_without_counters(&self.last_plan.notes));
        if !is_repeated {
            for note in &plan.notes {
                tracing::info!(%note, "autopilot waits");
            }
        }
    }
}

/// Returns the words of notes without their counters.
fn words_without_counters(notes: &[String]) -> impl Iterator<Item = &str> {
    notes.iter().flat_map(|note| note.split(' ')).filter(|word| word.parse::<u64>().is_err())
}

/// The limits within which a member is healthy.
#[derive(Debug, Clone, Copy)]
struct HealthLimits {
    last_contact_max: Duration,
    trailing_logs_max: u64,
}

impl HealthLimits {
    fn from_config(policy: &AutopilotConfig, deps: &LeaderDeps) -> HealthLimits {
        let last_contact_max = deps.consensus.membership().silence_threshold(policy.last_contact_threshold);
        HealthLimits { last_contact_max, trailing_logs_max: policy.max_trailing_logs }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_that_differ_only_in_their_counters_are_equal() {
        let notes = |node, stable_ms| [format!("n4 (node {node}) has been stable for {stable_ms} of 10000 ms")];
        assert!(words_without_counters(&notes(44, 5800)).eq(words_without_counters(&notes(44, 5900))));
        assert!(words_without_counters(&notes(44, 5800)).ne(words_without_counters(&notes(45, 5800))));
    }
}
