//! The steps that both directions share: changing the state, waiting for the hosts, and refusing losses.

use crate::migration::{
    effect_traits::ClusterEffects,
    loss::Losses,
    record::{HostReport, MigrationState, ReportsByHost, Step, StepProgress},
};
use anyhow::{Context as _, bail, ensure};
use konsul_api::time::millis;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep};

/// The pauses between two reads of the reports: while clients wait, and otherwise.
const DOWNTIME_POLL_INTERVAL: Duration = Duration::from_millis(25);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A change of the state is repeated for this long, for example during an election.
const STATE_UPDATE_TIMEOUT: Duration = Duration::from_secs(15);

/// Changes the state of a running attempt. Returns `false` if the attempt is over.
pub(super) async fn update_attempt_state(
    attempt: u64,
    cluster: &impl ClusterEffects,
    change: impl Fn(&mut MigrationState),
) -> anyhow::Result<bool> {
    let end = Instant::now() + STATE_UPDATE_TIMEOUT;
    loop {
        match try_update_attempt_state(attempt, cluster, &change).await {
            Ok(UpdateOutcome::Written) => return Ok(true),
            Ok(UpdateOutcome::AttemptOver) => return Ok(false),
            Err(error) if Instant::now() > end => return Err(error),
            Ok(UpdateOutcome::Conflict) | Err(_) => sleep(DOWNTIME_POLL_INTERVAL).await,
        }
    }
}

enum UpdateOutcome {
    Written,
    AttemptOver,
    /// The state has changed between the read and the write.
    Conflict,
}

async fn try_update_attempt_state(
    attempt: u64,
    cluster: &impl ClusterEffects,
    change: &impl Fn(&mut MigrationState),
) -> anyhow::Result<UpdateOutcome> {
    let mut record = cluster.read_record(0, Duration::ZERO).await?;
    if record.state.attempt != attempt || !record.state.step.is_transient() {
        return Ok(UpdateOutcome::AttemptOver);
    }
    change(&mut record.state);
    Ok(if cluster.write_record(&record).await? { UpdateOutcome::Written } else { UpdateOutcome::Conflict })
}

pub(super) struct Coordinator<'c, C> {
    pub(super) state: MigrationState,
    pub(super) cluster: &'c C,
    /// The hosts that take part.
    pub(super) participants: BTreeSet<String>,
    /// Everything that stays behind, as far as it is known.
    pub(super) losses: Losses,
}

impl<'c, C: ClusterEffects> Coordinator<'c, C> {
    pub(super) async fn new(state: &MigrationState, cluster: &'c C) -> anyhow::Result<Self> {
        let hosts = cluster.reports_of_current_hosts().await?.into_keys().filter(|name| !state.without.contains(name));
        Ok(Self { state: state.clone(), cluster, participants: hosts.collect(), losses: Losses::default() })
    }

    pub(super) async fn update_state(&self, change: impl Fn(&mut MigrationState)) -> anyhow::Result<()> {
        ensure!(
            update_attempt_state(self.state.attempt, self.cluster, change).await?,
            "another server has ended the attempt"
        );
        Ok(())
    }

    /// Begins the next step, and waits until all hosts have taken it.
    pub(super) async fn run_step(&mut self, step: Step, timeout: Duration) -> anyhow::Result<ReportsByHost> {
        self.update_state(|state| state.step = step).await?;
        self.state.step = step;
        self.wait_for_hosts(timeout).await
    }

    /// Waits until all hosts have taken the current step.
    pub(super) async fn wait_for_hosts(&self, timeout: Duration) -> anyhow::Result<ReportsByHost> {
        self.wait_for(|_| true, timeout).await
    }

    pub(super) async fn wait_for_servers(&self, timeout: Duration) -> anyhow::Result<()> {
        self.wait_for(|report| report.is_server, timeout).await.map(drop)
    }

    /// Polls until each awaited participant has completed the current step, and returns the reports. A host without a report is awaited.
    async fn wait_for(&self, is_awaited: fn(&HostReport) -> bool, timeout: Duration) -> anyhow::Result<ReportsByHost> {
        let end = Instant::now() + timeout;
        loop {
            match self.cluster.reports().await {
                Ok(mut reports) => {
                    reports.retain(|name, _| self.participants.contains(name));
                    let mut missing = self.pending_hosts(&reports)?;
                    missing.retain(|name| reports.get(*name).is_none_or(is_awaited));
                    if missing.is_empty() {
                        return Ok(reports);
                    }
                    ensure!(
                        Instant::now() < end,
                        "{} did not complete this step within {timeout:?}: {}. See `systemctl status konsul-migrate` there",
                        missing.join(", "),
                        self.state.step.describe()
                    );
                }
                // The server of this host may be restarting.
                Err(_) if Instant::now() < end => {}
                failed => return failed.context("read the reports of the hosts"),
            }
            sleep(if self.state.step.pauses_clients() { DOWNTIME_POLL_INTERVAL } else { POLL_INTERVAL }).await;
        }
    }

    /// Returns the hosts that still work on the current step. Fails if the step has failed on a host.
    fn pending_hosts(&self, reports: &ReportsByHost) -> anyhow::Result<Vec<&str>> {
        let mut missing = Vec::new();
        for name in &self.participants {
            match reports.get(name).map(|report| report.progress_in(&self.state)) {
                Some(StepProgress::Done) => {}
                Some(StepProgress::Failed(why)) => bail!("on {name}: {why}"),
                Some(StepProgress::Working) | None => missing.push(name.as_str()),
            }
        }
        Ok(missing)
    }

    pub(super) fn record_losses(&mut self, reports: &ReportsByHost) {
        for (name, report) in reports {
            self.losses.merge_host(name, &report.losses);
        }
    }

    /// Fails if something stays behind, unless the operator has accepted its kind.
    pub(super) async fn refuse_unaccepted_losses(&self) -> anyhow::Result<()> {
        let refused = self.losses.kinds().filter(|kind| !self.state.accepts_loss(*kind));
        let refused: Vec<String> = refused.map(|kind| kind.to_string()).collect();
        if refused.is_empty() {
            return Ok(());
        }
        self.update_state(|state| state.losses = self.losses.truncated_for_storage()).await?;
        bail!(
            "the items under {} would be lost or differ. Correct them; if no client needs them, repeat the command with {}",
            refused.join(", "),
            self.losses.accept_losses_argument()
        )
    }

    /// Writes the one change that decides the attempt.
    pub(super) async fn commit(&self, step: Step, pause: Duration) -> anyhow::Result<()> {
        let decide = |state: &mut MigrationState| {
            state.step = step;
            state.pause_ms = Some(millis(pause));
            state.losses = self.losses.truncated_for_storage();
        };
        // If the attempt is over, an earlier try has decided it, or another server has.
        update_attempt_state(self.state.attempt, self.cluster, decide).await.map(drop)
    }
}
