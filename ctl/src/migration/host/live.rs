//! The effects of the protocol on the real host.

use super::{
    comparison, configured_tokens, consul_placeholder,
    dependencies::DependencyTakeover,
    installation::ConsulInstallation,
    markers,
    probe::DowntimeProbe,
    relay::Relay,
    removal,
    services::{
        initial_status,
        registrations::RegistrationCopier,
        reregistration,
        service_files::{self, ServiceFileSync},
        write_back,
    },
    setup::HostSetupPlan,
    units,
};
use crate::{
    client::{ApiRequest, Client},
    migration::{
        consul::raft::RaftStatus,
        effect_traits::{Effect, HostEffects, HostTask, Marker, PortTarget, RelayAction},
        loss::{LossKind, Losses},
        record::{ConsulDependents, FinishPhase, MigrationState, Step},
    },
};
use anyhow::ensure;
use hyper::header::HeaderValue;
use konsul_api::{acl::Token, health::Health};
use std::time::Duration;

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct LiveHostEffects<'h> {
    installation: &'h ConsulInstallation,
    konsul: &'h Client,
    relay: Relay,
    registration_copier: RegistrationCopier,
    service_file_sync: ServiceFileSync,
    downtime_probe: Option<DowntimeProbe>,
    /// The configuration of Consul from which the setup was last derived, and whether that differed from the installed one.
    last_setup_check: Option<(String, bool)>,
}

impl<'h> LiveHostEffects<'h> {
    pub(crate) fn new(installation: &'h ConsulInstallation, konsul: &'h Client) -> anyhow::Result<Self> {
        Ok(Self {
            installation,
            konsul,
            relay: Relay::new()?,
            registration_copier: RegistrationCopier::default(),
            service_file_sync: ServiceFileSync::default(),
            downtime_probe: None,
            last_setup_check: None,
        })
    }

    /// Returns a client with the token that `back` has created for the services of this host.
    async fn consul_client(&self, target: PortTarget, state: &MigrationState) -> anyhow::Result<Client> {
        let secret = match state.accessor {
            Some(_) => self.konsul.get::<Token>("/v1/internal/migration/token").await?.secret_id,
            None => String::new(),
        };
        Ok(self.installation.consul_client(target, HeaderValue::from_str(&secret)?))
    }

    /// Makes Consul store a snapshot, if this host is a server.
    ///
    /// A restarted server of Consul responds while it replays its log. Without a new snapshot, it would show the state before the switch,
    /// and agents would write the tags of that time back. The later the snapshot, the less there is to replay.
    async fn snapshot_consul(&self, state: &MigrationState) -> anyhow::Result<()> {
        if self.installation.is_server {
            let consul = self
                .installation
                .consul_client(PortTarget::ConsulSidePort, state.read_management_token(self.konsul).await?)
                .with_stale_reads();
            RaftStatus::wait_until_applied(async || RaftStatus::read(&consul).await).await?;
            // The body is not read, because the server has stored the snapshot when the response begins.
            consul.send_expecting_success(&ApiRequest::get("/v1/snapshot").extend_timeout(SNAPSHOT_TIMEOUT)).await?;
        }
        Ok(())
    }

    /// Describes Consul's current settings, to notice a change.
    fn config_fingerprint(&self) -> String {
        format!("{:?}", self.installation.service.read_config_sources())
    }

    /// Returns whether `prepare` would now give another result.
    async fn has_setup_changed(&mut self) -> anyhow::Result<bool> {
        let fingerprint = self.config_fingerprint();
        let setup = Box::pin(HostSetupPlan::derive()).await?;
        ensure!(setup.can_reach_consul_servers, "Consul reaches none of its servers");
        let has_changed = setup.installation != *self.installation;
        self.last_setup_check = Some((fingerprint, has_changed));
        Ok(has_changed)
    }
}

impl HostEffects for LiveHostEffects<'_> {
    fn has_marker(&self, marker: Marker) -> bool {
        self.installation.has_marker(marker)
    }

    fn attempt_that_blocked_consul(&self) -> anyhow::Result<Option<u64>> {
        markers::attempt_that_blocked_consul()
    }

    async fn apply(&mut self, effect: Effect) -> anyhow::Result<()> {
        match effect {
            Effect::Set(marker) => self.installation.set_marker(marker)?,
            Effect::Clear(marker) => self.installation.clear_marker(marker)?,
            Effect::BlockConsul { attempt } => markers::block_consul(attempt)?,
            Effect::UnblockConsul => {
                // Clients may have changed the registrations of Konsul since the last copy.
                self.registration_copier = RegistrationCopier::default();
                self.service_file_sync = ServiceFileSync::default();
                markers::unblock_consul()?;
            }
            Effect::Systemd(action) => self.installation.run_unit_action(action).await?,
            Effect::Relay(RelayAction::BindPorts) => self.relay.bind_ports(&self.installation.ports)?,
            Effect::Relay(RelayAction::Forward(target)) => self.relay.forward_to(target),
            Effect::Relay(RelayAction::Pause) => self.relay.pause(),
            Effect::Relay(RelayAction::PauseHttpAndDisconnect) => self.relay.pause_http_and_disconnect(),
            Effect::Relay(RelayAction::CloseTcpListeners) => self.relay.close_tcp_listeners().await,
            Effect::Relay(RelayAction::Close) => self.relay.close().await,
            Effect::Relay(RelayAction::Drain) => self.relay.wait_until_drained().await,
            Effect::StartDowntimeProbe => {
                self.downtime_probe = DowntimeProbe::start(&self.installation.ports, &self.relay.runtime)
            }
        }
        Ok(())
    }

    async fn run(&mut self, task: HostTask, state: &MigrationState) -> anyhow::Result<Losses> {
        let Self { installation, konsul, .. } = *self;
        let mut losses = Losses::default();
        match task {
            HostTask::CompareResponses => losses = Box::pin(comparison::run(installation, konsul, state)).await?,
            HostTask::CheckSetupUnchanged => ensure!(
                !self.has_setup_changed().await?,
                "the configuration of Consul has changed, or Konsul was upgraded; run `sudo konsulctl migrate prepare` there again"
            ),
            HostTask::CheckSidePortStart(target) => installation.check_can_start_on_side_ports(target)?,
            HostTask::CheckConfiguredTokens => configured_tokens::check(installation).await?,
            HostTask::CopyServiceFiles => self.service_file_sync.copy(installation, konsul).await?,
            HostTask::CopyRegistrationsToKonsul => {
                losses.merge(&installation.losses);
                losses.add(LossKind::Catalog, self.service_file_sync.rejected_definitions.clone());
                losses.add(LossKind::Catalog, self.registration_copier.copy_to_konsul(installation, konsul).await?);
            }
            HostTask::CopyRegistrationsToConsul => {
                let consul = self.consul_client(PortTarget::ConsulSidePort, state).await?;
                losses.add(LossKind::Catalog, write_back::copy_to_consul(installation, konsul, &consul).await?);
            }
            HostTask::WriteInitialCheckStatus => {
                let is_on_side_ports = state.step.pauses_clients() || state.step == Step::StartingConsul;
                initial_status::write_temporary_config(installation, konsul, is_on_side_ports).await?;
            }
            HostTask::PredictWriteBackLosses => {
                losses.add(LossKind::Catalog, write_back::predict_losses(installation, konsul).await?);
                losses.add(LossKind::Catalog, initial_status::predict_lost_statuses(installation, konsul).await?);
            }
            HostTask::RemoveInitialCheckStatus => initial_status::undo_start_preparation(installation).await?,
            HostTask::StartConsulPlaceholder => {
                service_files::adopt_legacy_file(installation)?;
                consul_placeholder::start_consul_placeholder(installation).await?;
            }
            HostTask::StopConsulPlaceholder => consul_placeholder::stop_consul_placeholder(installation).await?,
            HostTask::RemoveMigrationService => removal::remove_migration_service(installation).await?,
            HostTask::SnapshotConsul => self.snapshot_consul(state).await?,
            HostTask::ResendTtlReports => reregistration::resend_ttl_reports(installation).await?,
            HostTask::RestoreTags => {
                let consul = self.consul_client(PortTarget::PortOwner, state).await?;
                reregistration::restore_tags(installation, konsul, &consul).await?;
            }
        }
        Ok(losses)
    }

    async fn run_finish_phase(&mut self, ending: FinishPhase) -> anyhow::Result<ConsulDependents> {
        let takeover = DependencyTakeover::plan(self.installation, self.konsul).await?;
        if ending == FinishPhase::Decided {
            if self.installation.is_server {
                removal::revoke_join_tokens(self.konsul).await?;
                removal::delete_rollback_tokens(self.konsul).await?;
            }
            takeover.apply().await?;
        }
        Ok(takeover.dependencies)
    }

    async fn has_consul_started(&mut self, target: PortTarget) -> anyhow::Result<bool> {
        let has_started = self.installation.has_consul_started(target).await;
        if has_started {
            initial_status::clean_up_after_start(self.installation, target).await?;
        } else {
            initial_status::fall_back_to_plain_start(self.installation).await?;
        }
        Ok(has_started)
    }

    async fn try_reserve_konsul_restart(&mut self) -> bool {
        units::try_reserve_konsul_restart().await
    }

    async fn are_registrations_synced(&mut self) -> bool {
        // Konsul may be restarting.
        let Ok(response) = self.konsul.send(&ApiRequest::get("/health/ready")).await else { return false };
        response.json::<Health>().await.is_ok_and(|health| health.queued_changes.is_none())
    }

    async fn is_setup_outdated(&mut self) -> anyhow::Result<bool> {
        match &self.last_setup_check {
            Some((fingerprint, has_changed)) if *fingerprint == self.config_fingerprint() => Ok(*has_changed),
            Some(_) | None => self.has_setup_changed().await,
        }
    }

    async fn end_downtime_probe(&mut self) -> Option<Duration> {
        self.downtime_probe.take()?.finish_measurement().await
    }
}
