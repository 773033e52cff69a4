//! The steps that both directions share: changing the state, waiting for the hosts, and refusing losses.

use crate::{
    client::Client,
    cmd::migrate::{
        host::Installation,
        record::{self, Progress, Record, Reports, State, Step},
    },
    context::Context,
    json::text,
};
use anyhow::{bail, ensure};
use hyper::header::HeaderValue;
use konsul_api::time::millis;
use serde_json::Value;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep};

/// The time that a host may take for a step during which clients wait.
pub(super) const STEP: Duration = Duration::from_secs(15);
/// The status of a member of Consul that runs.
const ALIVE: u64 = 1;
const LOOK: Duration = Duration::from_millis(25);
/// A change of the state is repeated for this long, for example during an election.
const UPDATE: Duration = Duration::from_secs(15);

/// Changes the state of a running attempt. Returns `false` if the attempt is over.
pub(super) async fn update(attempt: u64, konsul: &Client, change: impl Fn(&mut State)) -> anyhow::Result<bool> {
    let end = Instant::now() + UPDATE;
    loop {
        let tried = async {
            let mut record = Record::read(konsul).await?;
            if record.state.attempt != attempt || !record.state.step.is_of_attempt() {
                return Ok(Some(false));
            }
            change(&mut record.state);
            anyhow::Ok(record.write(konsul).await?.then_some(true))
        };
        match tried.await {
            Ok(Some(is_running)) => return Ok(is_running),
            Err(error) if Instant::now() > end => return Err(error),
            Ok(None) | Err(_) => sleep(LOOK).await,
        }
    }
}

pub(super) struct Conductor<'c> {
    pub(super) state: State,
    pub(super) host: &'c Installation,
    pub(super) konsul: &'c Context,
    /// The management token of both systems.
    pub(super) token: HeaderValue,
    /// The hosts that take part.
    pub(super) hosts: BTreeSet<String>,
    /// Everything that stays behind, as far as it is known.
    pub(super) losses: BTreeSet<String>,
}

impl<'c> Conductor<'c> {
    pub(super) async fn new(state: &State, host: &'c Installation, konsul: &'c Context) -> anyhow::Result<Self> {
        let token = state.token(&konsul.client).await?;
        let hosts = record::prepared(&konsul.client).await?.into_keys().filter(|name| !state.without.contains(name));
        Ok(Self { state: state.clone(), host, konsul, token, hosts: hosts.collect(), losses: BTreeSet::new() })
    }

    async fn update(&self, change: impl Fn(&mut State)) -> anyhow::Result<()> {
        ensure!(update(self.state.attempt, &self.konsul.client, change).await?, "another server has ended the attempt");
        Ok(())
    }

    /// Begins the next step, and waits until all hosts have taken it.
    pub(super) async fn take(&mut self, step: Step, patience: Duration) -> anyhow::Result<Reports> {
        self.update(|state| state.step = step).await?;
        self.state.step = step;
        self.confirmed(patience).await
    }

    /// Waits until all hosts have taken the current step.
    pub(super) async fn confirmed(&self, patience: Duration) -> anyhow::Result<Reports> {
        let end = Instant::now() + patience;
        loop {
            // The server of this host may be restarting.
            let mut reports = record::reports(&self.konsul.client).await.unwrap_or_default();
            reports.retain(|name, _| self.hosts.contains(name));
            let mut missing = Vec::new();
            for name in &self.hosts {
                match reports.get(name).map(|report| report.progress_in(&self.state)) {
                    Some(Progress::Done) => {}
                    Some(Progress::Failed(why)) => bail!("on {name}: {why}"),
                    Some(Progress::Working) | None => missing.push(name.as_str()),
                }
            }
            if missing.is_empty() {
                return Ok(reports);
            }
            ensure!(
                Instant::now() < end,
                "{} did not complete this step within {patience:?}: {}. See `systemctl status konsul-migrate` there",
                missing.join(", "),
                self.state.step.in_words()
            );
            sleep(LOOK).await;
        }
    }

    /// Fails if an agent of Consul runs on a host that does not take part. If Consul `accepts_writes`, the operator cannot allow that.
    pub(super) async fn refuse_strangers(&self, consul: &Client, accepts_writes: bool) -> anyhow::Result<()> {
        let members: Vec<Value> = consul.get("/v1/agent/members").await?;
        for name in members.iter().filter(|member| member["Status"] == ALIVE).map(|member| text(member, "Name")) {
            let is_known = self.hosts.contains(name) || (!accepts_writes && self.state.without.contains(name));
            ensure!(
                is_known,
                "Consul runs on {name}, which is not prepared; prepare it before a switch, or stop Consul there"
            );
        }
        Ok(())
    }

    pub(super) fn note_losses_of(&mut self, reports: &Reports) {
        for (name, report) in reports {
            self.losses.extend(report.losses.iter().map(|loss| format!("on {name}, {loss}")));
        }
    }

    /// Fails if something stays behind, unless the operator has accepted that.
    pub(super) async fn refuse_losses(&self) -> anyhow::Result<()> {
        if self.losses.is_empty() || self.state.accepts_losses {
            return Ok(());
        }
        let losses = record::shortened(self.losses.iter().cloned());
        self.update(|state| state.losses.clone_from(&losses)).await?;
        bail!("the items above would stay behind or differ; correct them, or repeat the command with --accept-losses")
    }

    /// Writes the one change that decides the attempt.
    pub(super) async fn commit(&self, step: Step, pause: Duration) -> anyhow::Result<()> {
        let losses = record::shortened(self.losses.iter().cloned());
        let decide = |state: &mut State| {
            (state.step, state.pause_ms) = (step, Some(millis(pause)));
            state.losses.clone_from(&losses);
        };
        // If the attempt is over, an earlier try has decided it, or another server has.
        update(self.state.attempt, &self.konsul.client, decide).await.map(drop)
    }
}

/// Returns the time that the last copy may take, during which clients wait.
pub(super) fn copy_limit(first_copy: Duration) -> Duration {
    2 * (STEP + first_copy)
}
