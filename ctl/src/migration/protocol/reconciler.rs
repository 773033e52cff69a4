//! Brings this host into the state that the step of the move demands, and reports when it is.
//!
//! The host never decides by itself. If it cannot read the step, it stays as it is, so both systems never serve at the same time.

use super::units::HostEffectsExt as _;
use crate::migration::{
    effect_traits::{
        ClusterEffects,
        Effect::{self, Clear, Relay, Set, Systemd},
        HostEffects, HostTask, Marker, PortTarget, RelayAction, UnitAction,
    },
    loss::Losses,
    record::{FinishPhase, HostReport, MigrationState, Step, StepProgress, StoredMigrationState},
};
use anyhow::ensure;
use konsul_api::time::millis;
use std::{convert::Infallible, time::Duration};
use tokio::time::{Instant, sleep};

/// Pauses between two rounds: while the host works, while it copies registrations, and when only the step can change.
const WORKING_POLL_INTERVAL: Duration = Duration::from_millis(250);
const COPYING_POLL_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// After the switch, the requests that have waited are answered before Konsul restarts on agents, and later on servers.
const KONSUL_RESTART_DELAY: Duration = Duration::from_secs(2);
/// A server of Consul waits this long for each one before it, which may be off.
const PREDECESSOR_RESTART_TIMEOUT: Duration = Duration::from_secs(15);
/// A single server waits this long for all clients. The relay serves them meanwhile.
const WAIT_FOR_CLIENTS_TIMEOUT: Duration = Duration::from_secs(60);
/// Consul refuses all tokens for a moment after its start. One that it still refuses after this time is gone for good.
const TOKEN_ACCEPTANCE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DesiredState {
    /// Consul has the ports.
    ConsulServes,
    /// Consul has ended. The relay lets HTTP requests wait.
    PausedConsulStopped,
    /// The same, but Consul runs on side ports. This freezes a single server, which has no majority to lose.
    PausedConsulOnSidePorts,
    /// Konsul has the ports, or gets the requests from the relay.
    KonsulServes,
    /// Both run on side ports, and the relay passes requests to Konsul.
    RelayingToKonsul,
    /// Both run on side ports, and the relay lets HTTP requests wait.
    PausedBothOnSidePorts,
}

/// Returns what the host `name` has to run in the current step. While Consul ends, a host keeps serving until it is its turn. With a single
/// server, the order is clients, then the server. With several, it is the other servers, the clients, then the coordinator.
fn desired_state(state: &MigrationState, name: &str, is_server: bool) -> DesiredState {
    match state.step_of(name) {
        Step::Prepared | Step::Copying | Step::Comparing => DesiredState::ConsulServes,
        // A single server comes after its clients, because it responds with old data while it replays its log.
        Step::EndingClients if state.has_one_server && is_server => DesiredState::ConsulServes,
        Step::EndingClients | Step::EndingServers if state.has_one_server => DesiredState::PausedConsulOnSidePorts,
        // Several servers come first. With a majority, they would notice the end of their clients, and release their locks.
        Step::EndingServers if !is_server => DesiredState::ConsulServes,
        Step::EndingServers | Step::EndingClients if state.coordinator == name => DesiredState::ConsulServes,
        Step::EndingServers | Step::EndingClients | Step::EndingLeader => DesiredState::PausedConsulStopped,
        Step::Switched => DesiredState::KonsulServes,
        Step::StartingConsul => DesiredState::RelayingToKonsul,
        Step::Holding => DesiredState::PausedBothOnSidePorts,
    }
}

struct Reconciler<'c, H, C> {
    host: H,
    cluster: &'c C,
    /// The state that this process has entered last, in which attempt, and when.
    entered_state: Option<(DesiredState, u64)>,
    entered_at: Instant,
    report: HostReport,
}

/// Follows the migration state in rounds: reads it, brings this host in line with it, and reports the progress.
pub(super) async fn run(
    host: impl HostEffects,
    cluster: &impl ClusterEffects,
    report: HostReport,
) -> anyhow::Result<Infallible> {
    let mut reconciler = Reconciler { host, cluster, entered_state: None, entered_at: Instant::now(), report };
    let mut seen_index = 0;
    let mut poll_interval = WORKING_POLL_INTERVAL;
    let mut last_written = None;
    loop {
        reconciler.host.complete_restart_of_konsul().await?;
        let record = cluster.read_record(seen_index, poll_interval).await.ok();
        let Some(StoredMigrationState { state, index }) = record.filter(|record| record.index > 0) else {
            // Konsul restarts, or has no leader. Its own log says so.
            sleep(WORKING_POLL_INTERVAL).await;
            seen_index = 0;
            continue;
        };
        seen_index = index;
        reconciler.report.progress = match Box::pin(reconciler.reconcile(&state)).await {
            Ok(true) => StepProgress::Done,
            Ok(false) => StepProgress::Working,
            Err(error) => StepProgress::Failed(format!("{error:#}")),
        };
        let report = &reconciler.report;
        if last_written.as_ref() != Some(report) && cluster.write_report(report).await.is_ok() {
            last_written = Some(report.clone());
        }
        // Only after the report, because nothing can send it later.
        if matches!(last_written, Some(HostReport { ending: Some((FinishPhase::Decided, _)), .. })) {
            reconciler.host.run(HostTask::RemoveMigrationService, &state).await?;
            return std::future::pending().await;
        }
        let is_reported = last_written.as_ref() == Some(report);
        poll_interval = match &report.progress {
            _ if !is_reported => WORKING_POLL_INTERVAL,
            StepProgress::Working => WORKING_POLL_INTERVAL,
            StepProgress::Done if state.step == Step::Switched => IDLE_POLL_INTERVAL,
            StepProgress::Done | StepProgress::Failed(_) => COPYING_POLL_INTERVAL,
        };
    }
}

impl<H: HostEffects, C: ClusterEffects> Reconciler<'_, H, C> {
    /// Takes the step, and then fulfils the request of `finish`. Returns whether both are complete.
    async fn reconcile(&mut self, state: &MigrationState) -> anyhow::Result<bool> {
        let is_done = self.converge_to_step(state).await?;
        let fulfilled = self.report.ending.as_ref().map(|(ending, _)| *ending);
        if is_done
            && let Some(ending) = state.ending
            && fulfilled != Some(ending)
        {
            let dependents = self.host.run_finish_phase(ending).await?;
            self.report.ending = Some((ending, dependents.truncated_for_storage()));
        }
        Ok(is_done)
    }

    /// Enters the state that the step requires of this host, and advances toward it. Returns whether the step is complete on this host.
    async fn converge_to_step(&mut self, state: &MigrationState) -> anyhow::Result<bool> {
        let desired = desired_state(state, self.cluster.own_name(), self.report.is_server);
        let was_done = *self.report.progress_in(state) == StepProgress::Done;
        // While Consul serves, its registrations are copied in every round. Other states need no work once they are reached.
        if was_done && desired != DesiredState::ConsulServes {
            return Ok(true);
        }
        let is_new_attempt = self.report.attempt != state.attempt && state.step.is_transient();
        if is_new_attempt {
            self.report.pause_ms = None;
            self.host.apply(Effect::StartDowntimeProbe).await?;
        }
        self.report.attempt = state.attempt;
        self.report.step = state.step;
        if self.entered_state != Some((desired, state.attempt)) {
            self.run_state_entry_actions(desired, state).await?;
            self.entered_state = Some((desired, state.attempt));
            self.entered_at = Instant::now();
        }
        let is_done = self.advance_to_desired_state(desired, state, was_done).await?;
        if is_done && desired == DesiredState::KonsulServes && !state.is_finished() {
            self.run_or_warn(HostTask::StartConsulPlaceholder, state, "the unit of Consul passes no reloads to Konsul")
                .await;
        }
        let has_attempt_just_ended = is_done && !was_done && !state.step.is_transient();
        if has_attempt_just_ended && let Some(pause) = self.host.end_downtime_probe().await {
            self.report.pause_ms = Some(millis(pause));
        }
        Ok(is_done)
    }

    /// Takes the steps that a state needs once, and at once.
    async fn run_state_entry_actions(&mut self, desired: DesiredState, state: &MigrationState) -> anyhow::Result<()> {
        ensure!(
            self.host.attempt_that_blocked_consul()?.is_none_or(|attempt| attempt <= state.attempt),
            "the cluster was restored to a state before the switch; Consul stays off, because its data may be outdated"
        );
        // Cleared, so that no state counts as entered if one of the actions fails.
        let previous = self.entered_state.take();
        let was_frozen = previous == Some((DesiredState::PausedConsulStopped, state.attempt));
        if desired == DesiredState::PausedBothOnSidePorts {
            // First, so that clients wait and are not refused.
            self.host.apply(Relay(RelayAction::PauseHttpAndDisconnect)).await?;
        }
        if desired != DesiredState::KonsulServes {
            self.host.run(HostTask::StopConsulPlaceholder, state).await?;
        }
        let is_konsul_serving = matches!(desired, DesiredState::KonsulServes | DesiredState::RelayingToKonsul);
        if is_konsul_serving && !self.host.has_marker(Marker::RegistrationsHandedOver) {
            if !was_frozen {
                // This host has missed the steps that stop Consul, or has restarted since, so it takes them now.
                self.run_or_warn(HostTask::CopyServiceFiles, state, "the services in Consul's files need a reload")
                    .await;
                self.host.add_drop_in(Marker::ConsulAutoRestartOff).await?;
                self.stop_consul_and_hold_ports(state).await?;
            }
            self.host.apply(Set(Marker::RegistrationsHandedOver)).await?;
        }
        self.host.set_marker(Marker::KonsulServesOnSidePorts, is_konsul_serving).await?;
        match desired {
            DesiredState::ConsulServes if self.host.has_marker(Marker::ConsulOnSidePorts) => {
                self.host.relay_to(PortTarget::ConsulSidePort).await?;
            }
            DesiredState::ConsulServes => {}
            DesiredState::PausedConsulStopped | DesiredState::PausedConsulOnSidePorts => {
                if state.step == Step::EndingServers && self.report.is_server {
                    self.report.term = Some(self.cluster.consul_raft_status(PortTarget::PortOwner, state).await?.term);
                }
                self.stop_consul_and_hold_ports(state).await?;
                if desired == DesiredState::PausedConsulOnSidePorts {
                    self.start_consul_on_side_ports(state).await?;
                }
            }
            DesiredState::KonsulServes => self.hand_over_to_konsul(state).await?,
            DesiredState::RelayingToKonsul => {
                self.report_losses(&[HostTask::CheckConfiguredTokens, HostTask::PredictWriteBackLosses], state).await?;
                self.start_consul_on_side_ports(state).await?;
            }
            DesiredState::PausedBothOnSidePorts => self.host.apply(Relay(RelayAction::BindPorts)).await?,
        }
        Ok(())
    }

    /// Takes the steps that may have to wait. Returns whether the state is reached.
    async fn advance_to_desired_state(
        &mut self,
        desired: DesiredState,
        state: &MigrationState,
        was_done: bool,
    ) -> anyhow::Result<bool> {
        let is_konsul_on_side_ports = self.host.has_marker(Marker::KonsulOnSidePorts);
        Ok(match desired {
            DesiredState::ConsulServes => {
                self.restore_consul(state).await? && self.sync_from_consul(state, was_done).await?
            }
            DesiredState::PausedConsulStopped => true,
            DesiredState::PausedConsulOnSidePorts => self.host.has_consul_started(PortTarget::ConsulSidePort).await?,
            DesiredState::KonsulServes if !is_konsul_on_side_ports => true,
            DesiredState::KonsulServes => {
                let delay = if self.report.is_server { 2 * KONSUL_RESTART_DELAY } else { KONSUL_RESTART_DELAY };
                self.entered_at.elapsed() > delay && self.try_move_konsul_to_client_ports().await?
            }
            DesiredState::RelayingToKonsul => {
                if !is_konsul_on_side_ports && !self.try_move_konsul_to_side_ports(state).await? {
                    return Ok(false);
                }
                self.host.relay_to(PortTarget::KonsulSidePort).await?;
                // A restarted agent queues registrations for some seconds. Clients should not have to wait for those.
                self.host.has_consul_started(PortTarget::ConsulSidePort).await?
                    && self.host.are_registrations_synced().await
            }
            DesiredState::PausedBothOnSidePorts => {
                let is_complete = self.host.are_registrations_synced().await;
                if is_complete {
                    self.report_losses(&[HostTask::CopyRegistrationsToConsul], state).await?;
                }
                is_complete
            }
        })
    }

    /// Runs a task whose failure must not keep Consul from starting.
    async fn run_or_warn(&mut self, task: HostTask, state: &MigrationState, otherwise: &str) {
        if let Err(error) = self.host.run(task, state).await {
            self.cluster.warn(&format!("{otherwise}: {error:#}"));
        }
    }

    async fn preserve_check_status(&mut self, state: &MigrationState) {
        self.run_or_warn(HostTask::WriteInitialCheckStatus, state, "the checks of Consul begin as critical").await;
    }

    async fn report_losses(&mut self, tasks: &[HostTask], state: &MigrationState) -> anyhow::Result<()> {
        let mut losses = Losses::default();
        for task in tasks {
            losses.merge(&self.host.run(*task, state).await?);
        }
        self.report.losses = losses.truncated_for_storage();
        Ok(())
    }

    /// Starts the ended Consul on ports that clients do not know.
    async fn start_consul_on_side_ports(&mut self, state: &MigrationState) -> anyhow::Result<()> {
        if !self.host.has_marker(Marker::ConsulOnSidePorts) {
            self.host.run(HostTask::CheckSidePortStart(PortTarget::ConsulSidePort), state).await?;
            self.preserve_check_status(state).await;
        }
        self.host.add_drop_in(Marker::ConsulOnSidePorts).await?;
        self.host.apply(Systemd(UnitAction::StartConsul)).await
    }

    /// Restarts Konsul on its side ports, if the cluster can spare this node now. Returns whether it has.
    async fn try_move_konsul_to_side_ports(&mut self, state: &MigrationState) -> anyhow::Result<bool> {
        self.host.run(HostTask::CheckSidePortStart(PortTarget::KonsulSidePort), state).await?;
        let is_on_side_ports = true;
        self.try_restart_konsul(is_on_side_ports).await
    }

    /// Restarts Konsul on the ports of the clients, if the cluster can spare this node now. Returns whether it has.
    async fn try_move_konsul_to_client_ports(&mut self) -> anyhow::Result<bool> {
        let is_on_side_ports = false;
        self.try_restart_konsul(is_on_side_ports).await
    }

    async fn try_restart_konsul(&mut self, is_on_side_ports: bool) -> anyhow::Result<bool> {
        let may_restart = self.host.try_reserve_konsul_restart().await;
        if may_restart {
            self.host.restart_konsul(is_on_side_ports).await?;
        }
        Ok(may_restart)
    }

    /// Ends Consul, takes its ports, and copies the last registrations that it has acknowledged.
    async fn stop_consul_and_hold_ports(&mut self, state: &MigrationState) -> anyhow::Result<()> {
        self.host.apply(Relay(RelayAction::PauseHttpAndDisconnect)).await?;
        self.host.block_and_stop_consul(state.attempt).await?;
        self.host.apply(Relay(RelayAction::BindPorts)).await?;
        self.report_losses(&[HostTask::CopyRegistrationsToKonsul], state).await
    }

    async fn hand_over_to_konsul(&mut self, state: &MigrationState) -> anyhow::Result<()> {
        if self.host.has_marker(Marker::KonsulOnSidePorts) {
            self.host.relay_to(PortTarget::KonsulSidePort).await?;
        }
        // Consul runs on side ports after a failed attempt to go back.
        if self.host.has_marker(Marker::ConsulOnSidePorts) {
            self.host.block_and_stop_consul(state.attempt).await?;
        }
        self.host.run(HostTask::RemoveInitialCheckStatus, state).await?;
        self.host.apply_all(&[Systemd(UnitAction::DisableConsul), Systemd(UnitAction::StartWatches)]).await?;
        self.host.remove_drop_in(Marker::ConsulAutoRestartOff).await
    }

    /// Gives Consul its ports again. Returns whether it has them.
    async fn restore_consul(&mut self, state: &MigrationState) -> anyhow::Result<bool> {
        if self.host.attempt_that_blocked_consul()?.is_some() {
            if !self.may_restart_consul(state).await? {
                return Ok(false);
            }
            if self.host.has_marker(Marker::ConsulOnSidePorts) {
                self.run_or_warn(HostTask::SnapshotConsul, state, "Consul restarts without a new snapshot").await;
            }
            self.host
                .apply_all(&[Systemd(UnitAction::StopWatches), Relay(RelayAction::PauseHttpAndDisconnect)])
                .await?;
            self.host.block_and_stop_consul(state.attempt).await?;
            self.preserve_check_status(state).await;
            if self.host.has_marker(Marker::RegistrationsHandedOver) {
                self.host.apply_all(&[Set(Marker::ConsulLacksTags), Clear(Marker::RegistrationsHandedOver)]).await?;
            }
            self.host.apply_all(&[Set(Marker::ConsulLacksTtlReports), Set(Marker::ConsulStarting)]).await?;
            let release_ports = [
                Relay(RelayAction::Close),
                Relay(RelayAction::Drain),
                Relay(RelayAction::Forward(PortTarget::PortOwner)),
            ];
            self.host.apply_all(&release_ports).await?;
            self.host.apply(Effect::UnblockConsul).await?;
            self.report.term = None;
        }
        self.host.complete_start_of_consul().await?;
        Ok(true)
    }

    /// Returns whether Consul may restart on this host. A server that runs on side ports waits for its predecessors, until a timeout.
    ///
    /// Servers restart in the order of their names, so that they keep their majority. A single server waits for its clients: after its
    /// restart it knows only the members that run, and deregisters the rest with their services and sessions.
    async fn may_restart_consul(&self, state: &MigrationState) -> anyhow::Result<bool> {
        if !self.report.is_server || !self.host.has_marker(Marker::ConsulOnSidePorts) {
            return Ok(true);
        }
        let reports = self.cluster.reports_of_current_hosts().await?;
        let mut predecessors = Vec::new();
        for (name, report) in &reports {
            let restarts_earlier =
                if report.is_server { name.as_str() < self.cluster.own_name() } else { state.has_one_server };
            if restarts_earlier {
                predecessors.push(report);
            }
        }
        let timeout = if state.has_one_server {
            WAIT_FOR_CLIENTS_TIMEOUT
        } else {
            PREDECESSOR_RESTART_TIMEOUT * u32::try_from(predecessors.len())?
        };
        let have_restarted = predecessors.iter().all(|report| *report.progress_in(state) == StepProgress::Done);
        Ok(have_restarted || self.entered_at.elapsed() > timeout)
    }

    /// Copies what has changed in the running Consul. Returns whether Consul works.
    async fn sync_from_consul(&mut self, state: &MigrationState, was_done: bool) -> anyhow::Result<bool> {
        let step = state.step_of(self.cluster.own_name());
        if step.pauses_clients() {
            return Ok(true);
        }
        if step == Step::Comparing && was_done {
            // Other hosts may compare for minutes, in which TTL checks would expire. The report keeps the result of the comparison.
            self.host.run(HostTask::CopyRegistrationsToKonsul, state).await?;
            return Ok(true);
        }
        self.host.set_drop_in(Marker::ConsulAutoRestartOff, step == Step::Comparing).await?;
        if !was_done && !self.host.has_consul_started(PortTarget::PortOwner).await? {
            return Ok(false);
        }
        for (marker, task) in [
            (Marker::ConsulLacksTtlReports, HostTask::ResendTtlReports),
            (Marker::ConsulLacksTags, HostTask::RestoreTags),
        ] {
            if self.host.has_marker(marker) {
                // If the task fails, the marker stays and the next round retries it, until the timeout.
                if self.entered_at.elapsed() < TOKEN_ACCEPTANCE_TIMEOUT {
                    self.host.run(task, state).await?;
                }
                self.host.apply(Clear(marker)).await?;
            }
        }
        // The comparison may take long, so the registrations are copied again after it.
        let mut tasks = vec![HostTask::CopyServiceFiles, HostTask::CopyRegistrationsToKonsul];
        if step == Step::Comparing {
            tasks.extend([HostTask::CompareResponses, HostTask::CopyRegistrationsToKonsul]);
        } else if step == Step::Copying && !was_done {
            tasks.push(HostTask::CheckSetupUnchanged);
        }
        self.report_losses(&tasks, state).await?;
        if step == Step::Prepared {
            self.report.is_outdated = self.host.is_setup_outdated().await?;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use DesiredState::{ConsulServes, KonsulServes, PausedConsulOnSidePorts, PausedConsulStopped};

    #[test]
    fn consul_stops_on_followers_before_clients_and_on_a_single_server_after_them() {
        for (step, has_one_server, expected) in [
            (Step::Copying, false, [ConsulServes, ConsulServes, ConsulServes, ConsulServes]),
            (Step::EndingServers, false, [ConsulServes, PausedConsulStopped, ConsulServes, ConsulServes]),
            (Step::EndingClients, false, [ConsulServes, PausedConsulStopped, PausedConsulStopped, ConsulServes]),
            (Step::EndingLeader, false, [PausedConsulStopped, PausedConsulStopped, PausedConsulStopped, ConsulServes]),
            (Step::Switched, false, [KonsulServes, KonsulServes, KonsulServes, KonsulServes]),
            (Step::EndingClients, true, [ConsulServes, ConsulServes, PausedConsulOnSidePorts, ConsulServes]),
            (
                Step::EndingServers,
                true,
                [PausedConsulOnSidePorts, PausedConsulOnSidePorts, PausedConsulOnSidePorts, ConsulServes],
            ),
        ] {
            let without = ["absent".to_owned()].into();
            let state = MigrationState {
                step,
                has_one_server,
                coordinator: "leader".to_owned(),
                without,
                ..MigrationState::default()
            };
            let hosts = [("leader", true), ("follower", true), ("client", false), ("absent", false)];
            assert_eq!(hosts.map(|(name, is_server)| desired_state(&state, name, is_server)), expected, "{step:?}");
        }
    }
}
