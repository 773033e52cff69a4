//! Brings this host into the state that the step of the move demands, and reports when it is.
//!
//! The host never decides by itself. If it cannot read the step, it stays as it is, so both systems never serve at the same time.

use super::units::Units as _;
use crate::migration::{
    loss::Losses,
    record::{FinishPhase, Progress, Record, Report, State, Step},
    seam::{
        ClusterEffects,
        Effect::{self, Clear, Relay, Set, Systemd},
        HostEffects, Marker, RelayAction, Target, Task, UnitAction,
    },
};
use anyhow::ensure;
use konsul_api::time::millis;
use std::{convert::Infallible, time::Duration};
use tokio::time::{Instant, sleep};

/// Pauses between two rounds: while the host works, while it copies registrations, and when only the step can change.
const WORKING_INTERVAL: Duration = Duration::from_millis(250);
const COPYING_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// After the switch, the requests that have waited are answered before Konsul restarts on agents, and later on servers.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// A server of Consul waits this long for each one before it, which may be off.
const RESTART_TURN_TIMEOUT: Duration = Duration::from_secs(15);
/// A single server waits this long for all clients. The relay serves them meanwhile.
const CLIENTS_TIMEOUT: Duration = Duration::from_secs(60);
/// Consul refuses all tokens for a moment after its start. One that it still refuses after this time is gone for good.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DesiredState {
    /// Consul has the ports.
    Consul,
    /// Consul has ended. The relay lets HTTP requests wait.
    Frozen,
    /// The same, but Consul runs aside. This freezes a single server, which has no majority to lose.
    FrozenAside,
    /// Konsul has the ports, or gets the requests from the relay.
    Konsul,
    /// Both run aside, and the relay passes requests to Konsul.
    Returning,
    /// Both run aside, and the relay lets HTTP requests wait.
    Holding,
}

fn desired_state(state: &State, name: &str, is_server: bool) -> DesiredState {
    let frozen = match (state.has_one_server, state.coordinator == name) {
        (true, _) => DesiredState::FrozenAside,
        (false, true) => DesiredState::Consul,
        (false, false) => DesiredState::Frozen,
    };
    match state.step_of(name) {
        Step::Prepared | Step::Copying | Step::Comparing => DesiredState::Consul,
        // With a majority, Consul would notice the end of its clients, and release their locks.
        Step::EndingServers if !is_server => DesiredState::Consul,
        Step::EndingServers | Step::EndingClients => frozen,
        Step::EndingLeader => DesiredState::Frozen,
        Step::Switched => DesiredState::Konsul,
        Step::StartingConsul => DesiredState::Returning,
        Step::Holding => DesiredState::Holding,
    }
}

struct Reconciler<'c, H, C> {
    host: H,
    cluster: &'c C,
    /// The state that this process has entered last, in which attempt, and when.
    entered_state: Option<(DesiredState, u64)>,
    entered_at: Instant,
    report: Report,
}

pub(super) async fn run(
    host: impl HostEffects,
    cluster: &impl ClusterEffects,
    report: Report,
) -> anyhow::Result<Infallible> {
    let mut reconciler = Reconciler { host, cluster, entered_state: None, entered_at: Instant::now(), report };
    let mut seen = 0;
    let mut wait = WORKING_INTERVAL;
    let mut reported = None;
    loop {
        reconciler.host.complete_restart_of_konsul().await?;
        let Some(Record { state, index }) = cluster.read_record(seen, wait).await.ok().filter(|it| it.index > 0) else {
            // Konsul restarts, or has no leader. Its own log says so.
            sleep(WORKING_INTERVAL).await;
            seen = 0;
            continue;
        };
        seen = index;
        reconciler.report.progress = match Box::pin(reconciler.reconcile(&state)).await {
            Ok(true) => Progress::Done,
            Ok(false) => Progress::Working,
            Err(error) => Progress::Failed(format!("{error:#}")),
        };
        let report = &reconciler.report;
        if reported.as_ref() != Some(report) && cluster.write_report(report).await.is_ok() {
            reported = Some(report.clone());
        }
        // Only after the report, because nothing can send it later.
        if matches!(reported, Some(Report { ending: Some((FinishPhase::Decided, _)), .. })) {
            reconciler.host.run(Task::RemoveMigration, &state).await?;
            return std::future::pending().await;
        }
        wait = match (&report.progress, state.step) {
            _ if reported.as_ref() != Some(report) => WORKING_INTERVAL,
            (Progress::Working, _) => WORKING_INTERVAL,
            (Progress::Done, Step::Switched) => IDLE_INTERVAL,
            (Progress::Done | Progress::Failed(_), _) => COPYING_INTERVAL,
        };
    }
}

impl<H: HostEffects, C: ClusterEffects> Reconciler<'_, H, C> {
    /// Takes the step, and then fulfils the request of `finish`. Returns whether both are complete.
    async fn reconcile(&mut self, state: &State) -> anyhow::Result<bool> {
        let is_done = self.converge(state).await?;
        let fulfilled = self.report.ending.as_ref().map(|(ending, _)| *ending);
        if let Some(ending) = state.ending.filter(|_| is_done && fulfilled != state.ending) {
            self.report.ending = Some((ending, self.host.finish(ending).await?.shortened()));
        }
        Ok(is_done)
    }

    /// Returns whether the step is complete on this host.
    async fn converge(&mut self, state: &State) -> anyhow::Result<bool> {
        let desired = desired_state(state, self.cluster.own_name(), self.report.is_server);
        let was_done = *self.report.progress_in(state) == Progress::Done;
        if was_done && desired != DesiredState::Consul {
            return Ok(true);
        }
        if self.report.attempt != state.attempt && state.step.is_transient() {
            self.report.pause_ms = None;
            self.host.apply(Effect::StartProbe).await?;
        }
        (self.report.attempt, self.report.step) = (state.attempt, state.step);
        if self.entered_state != Some((desired, state.attempt)) {
            self.enter(desired, state).await?;
            (self.entered_state, self.entered_at) = (Some((desired, state.attempt)), Instant::now());
        }
        let is_done = self.advance(desired, state, was_done).await?;
        if is_done && desired == DesiredState::Konsul && !state.is_finished() {
            self.run_or_warn(Task::StartSubstitute, state, "the unit of Consul passes no reloads to Konsul").await;
        }
        if is_done && !was_done && !state.step.is_transient() {
            self.report.pause_ms = self.host.end_probe().await.map(millis).or(self.report.pause_ms);
        }
        Ok(is_done)
    }

    /// Takes the steps that a state needs once, and at once.
    async fn enter(&mut self, desired: DesiredState, state: &State) -> anyhow::Result<()> {
        ensure!(
            self.host.blocked_by()?.is_none_or(|attempt| attempt <= state.attempt),
            "the cluster was restored to a state before the switch; Consul stays off, because its data may be outdated"
        );
        let was_frozen = self.entered_state.take() == Some((DesiredState::Frozen, state.attempt));
        if desired == DesiredState::Holding {
            // First, so that clients wait and are not refused.
            self.host.apply(Relay(RelayAction::Freeze)).await?;
        }
        if desired != DesiredState::Konsul {
            self.host.run(Task::StopSubstitute, state).await?;
        }
        let is_serving = matches!(desired, DesiredState::Konsul | DesiredState::Returning);
        if is_serving && !self.host.has(Marker::HandedOver) {
            // This host has missed the steps before, or has restarted since.
            if !was_frozen {
                self.run_or_warn(Task::CopyServiceFiles, state, "the services in Consul's files need a reload").await;
                self.host.set_drop_in(Marker::ConsulStaysKilled, true).await?;
                self.freeze(state).await?;
            }
            self.host.apply(Set(Marker::HandedOver)).await?;
        }
        self.host.set(Marker::KonsulServes, is_serving).await?;
        match desired {
            DesiredState::Consul if self.host.has(Marker::ConsulAside) => {
                self.host.relay_to(Target::ConsulAside).await?;
                self.run_or_warn(Task::SnapshotConsul, state, "Consul restarts without a new snapshot").await;
            }
            DesiredState::Consul => {}
            DesiredState::Frozen | DesiredState::FrozenAside => {
                if state.step == Step::EndingServers {
                    self.report.term = Some(self.cluster.raft_status(Target::PortOwner, state).await?.term);
                }
                self.freeze(state).await?;
                if desired == DesiredState::FrozenAside {
                    self.start_consul_aside(state).await?;
                }
            }
            DesiredState::Konsul => self.take_over(state).await?,
            DesiredState::Returning => {
                self.report_losses(&[Task::ForecastWriteBack], state).await?;
                self.start_consul_aside(state).await?;
            }
            DesiredState::Holding => self.host.apply(Relay(RelayAction::Open)).await?,
        }
        Ok(())
    }

    /// Takes the steps that may have to wait. Returns whether the state is reached.
    async fn advance(&mut self, desired: DesiredState, state: &State, was_done: bool) -> anyhow::Result<bool> {
        let is_konsul_aside = self.host.has(Marker::KonsulAside);
        Ok(match desired {
            DesiredState::Consul => self.restore_consul(state).await? && self.sync_from_consul(state, was_done).await?,
            DesiredState::Frozen => true,
            DesiredState::FrozenAside => self.host.has_consul_started(Target::ConsulAside).await?,
            DesiredState::Konsul => {
                let delay = if self.report.is_server { 2 * RESTART_DELAY } else { RESTART_DELAY };
                !is_konsul_aside || (self.entered_at.elapsed() > delay && self.move_konsul(false, state).await?)
            }
            DesiredState::Returning => {
                if !is_konsul_aside && !self.move_konsul(true, state).await? {
                    return Ok(false);
                }
                self.host.relay_to(Target::KonsulAside).await?;
                // A restarted agent queues registrations for some seconds. Clients should not have to wait for those.
                self.host.has_consul_started(Target::ConsulAside).await? && self.host.is_queue_empty().await
            }
            DesiredState::Holding => {
                let is_complete = self.host.is_queue_empty().await;
                if is_complete {
                    self.report_losses(&[Task::CopyRegistrationsToConsul], state).await?;
                }
                is_complete
            }
        })
    }

    /// Runs a task whose failure must not keep Consul from starting.
    async fn run_or_warn(&mut self, task: Task, state: &State, otherwise: &str) {
        if let Err(error) = self.host.run(task, state).await {
            self.cluster.warn(&format!("{otherwise}: {error:#}"));
        }
    }

    async fn preserve_check_status(&mut self, state: &State) {
        self.run_or_warn(Task::WriteInitialStatus, state, "the checks of Consul begin as critical").await;
    }

    async fn report_losses(&mut self, tasks: &[Task], state: &State) -> anyhow::Result<()> {
        let mut losses = Losses::default();
        for task in tasks {
            losses.merge(&self.host.run(*task, state).await?);
        }
        self.report.losses = losses.shortened();
        Ok(())
    }

    /// Starts the ended Consul on ports that clients do not know.
    async fn start_consul_aside(&mut self, state: &State) -> anyhow::Result<()> {
        if !self.host.has(Marker::ConsulAside) {
            self.host.run(Task::CheckStartAside(Target::ConsulAside), state).await?;
            self.preserve_check_status(state).await;
        }
        self.host.set_drop_in(Marker::ConsulAside, true).await?;
        self.host.apply(Systemd(UnitAction::StartConsul)).await
    }

    /// Restarts Konsul on other ports, if the cluster can spare this node now.
    async fn move_konsul(&mut self, is_aside: bool, state: &State) -> anyhow::Result<bool> {
        if is_aside {
            self.host.run(Task::CheckStartAside(Target::KonsulAside), state).await?;
        }
        let may_restart = self.host.may_restart_konsul().await;
        if may_restart {
            self.host.restart_konsul(is_aside).await?;
        }
        Ok(may_restart)
    }

    /// Ends Consul, takes its ports, and copies the last registrations that it has acknowledged.
    async fn freeze(&mut self, state: &State) -> anyhow::Result<()> {
        self.host.apply(Relay(RelayAction::Freeze)).await?;
        self.host.end_consul(state.attempt).await?;
        self.host.apply(Relay(RelayAction::Open)).await?;
        self.report_losses(&[Task::CopyRegistrationsToKonsul], state).await
    }

    async fn take_over(&mut self, state: &State) -> anyhow::Result<()> {
        if self.host.has(Marker::KonsulAside) {
            self.host.relay_to(Target::KonsulAside).await?;
        }
        // It runs after a failed attempt to go back.
        if self.host.has(Marker::ConsulAside) {
            self.host.end_consul(state.attempt).await?;
        }
        self.host.run(Task::RemoveInitialStatus, state).await?;
        self.host.apply_all(&[Systemd(UnitAction::DisableConsul), Systemd(UnitAction::StartWatches)]).await?;
        self.host.set_drop_in(Marker::ConsulStaysKilled, false).await
    }

    /// Gives Consul its ports again. Returns whether it has them.
    async fn restore_consul(&mut self, state: &State) -> anyhow::Result<bool> {
        if self.host.blocked_by()?.is_some() {
            if !self.may_restart_consul(state).await? {
                return Ok(false);
            }
            self.host.apply_all(&[Systemd(UnitAction::StopWatches), Relay(RelayAction::Freeze)]).await?;
            self.host.end_consul(state.attempt).await?;
            self.preserve_check_status(state).await;
            if self.host.has(Marker::HandedOver) {
                self.host.apply_all(&[Set(Marker::ConsulLacksTags), Clear(Marker::HandedOver)]).await?;
            }
            self.host.apply_all(&[Set(Marker::ConsulLacksReports), Set(Marker::ConsulStarting)]).await?;
            self.host
                .apply_all(
                    &[RelayAction::Close, RelayAction::Drain, RelayAction::Forward(Target::PortOwner)].map(Relay),
                )
                .await?;
            self.host.apply(Effect::UnblockConsul).await?;
            self.report.term = None;
        }
        self.host.complete_start_of_consul().await?;
        Ok(true)
    }

    /// Returns whether Consul may restart. Its running servers do so in the order of their names, and keep their majority.
    ///
    /// A single server waits for its clients. After its restart it knows only the members that run, and deregisters the others with their
    /// services and sessions.
    async fn may_restart_consul(&self, state: &State) -> anyhow::Result<bool> {
        if !self.report.is_server || !self.host.has(Marker::ConsulAside) {
            return Ok(true);
        }
        let reports = self.cluster.prepared_hosts().await?;
        let own = self.cluster.own_name();
        let before =
            reports.iter().filter(|(name, it)| if it.is_server { name.as_str() < own } else { state.has_one_server });
        let before: Vec<&Progress> = before.map(|(_, report)| report.progress_in(state)).collect();
        let timeout =
            if state.has_one_server { CLIENTS_TIMEOUT } else { RESTART_TURN_TIMEOUT * u32::try_from(before.len())? };
        Ok(before.iter().all(|progress| **progress == Progress::Done) || self.entered_at.elapsed() > timeout)
    }

    /// Copies what has changed in the running Consul. Returns whether Consul works.
    async fn sync_from_consul(&mut self, state: &State, was_done: bool) -> anyhow::Result<bool> {
        let step = state.step_of(self.cluster.own_name());
        if step.pauses_clients() {
            return Ok(true);
        }
        if step == Step::Comparing && was_done {
            // Other hosts may compare for minutes, in which TTL checks would expire. The report keeps the result of the comparison.
            return self.host.run(Task::CopyRegistrationsToKonsul, state).await.map(|_losses| true);
        }
        self.host.set_drop_in(Marker::ConsulStaysKilled, step == Step::Comparing).await?;
        if !was_done && !self.host.has_consul_started(Target::PortOwner).await? {
            return Ok(false);
        }
        for (marker, task) in
            [(Marker::ConsulLacksReports, Task::ResendTtlReports), (Marker::ConsulLacksTags, Task::RestoreTags)]
        {
            if self.host.has(marker) {
                if self.entered_at.elapsed() < TOKEN_TIMEOUT {
                    self.host.run(task, state).await?;
                }
                self.host.apply(Clear(marker)).await?;
            }
        }
        let mut tasks = vec![Task::CopyServiceFiles, Task::CopyRegistrationsToKonsul];
        if step == Step::Comparing {
            tasks.extend([Task::Compare, Task::CopyRegistrationsToKonsul]);
        } else if step == Step::Copying && !was_done {
            tasks.push(Task::CheckSetup);
        }
        self.report_losses(&tasks, state).await?;
        if step == Step::Prepared {
            self.report.is_outdated = self.host.is_outdated().await?;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use DesiredState::{Consul, Frozen, FrozenAside, Konsul};

    #[test]
    fn consul_stops_on_followers_then_on_clients_then_on_the_leader() {
        for (step, has_one_server, expected) in [
            (Step::Copying, false, [Consul, Consul, Consul, Consul]),
            (Step::EndingServers, false, [Consul, Frozen, Consul, Consul]),
            (Step::EndingClients, false, [Consul, Frozen, Frozen, Consul]),
            (Step::EndingLeader, false, [Frozen, Frozen, Frozen, Consul]),
            (Step::Switched, false, [Konsul, Konsul, Konsul, Konsul]),
            (Step::EndingServers, true, [FrozenAside, FrozenAside, Consul, Consul]),
            (Step::EndingClients, true, [FrozenAside, FrozenAside, FrozenAside, Consul]),
        ] {
            let without = ["absent".to_owned()].into();
            let state = State { step, has_one_server, coordinator: "leader".to_owned(), without, ..State::default() };
            let hosts = [("leader", true), ("follower", true), ("client", false), ("absent", false)];
            assert_eq!(hosts.map(|(name, is_server)| desired_state(&state, name, is_server)), expected, "{step:?}");
        }
    }
}
