//! The effects of the protocol on the real host.

use super::{
    comparison,
    dependencies::Takeover,
    installation::Installation,
    markers,
    probe::Probe,
    relay::Relay,
    removal,
    services::{
        initial_status,
        registrations::Copier,
        reregistration,
        service_files::{self, ServiceFiles},
        write_back,
    },
    setup::Setup,
    substitute, units,
};
use crate::{
    client::{ApiRequest, Client},
    migration::{
        consul::raft::RaftStatus,
        loss::{LossKind, Losses},
        record::{Dependencies, FinishPhase, State, Step},
        seam::{Effect, HostEffects, Marker, RelayAction, Target, Task},
    },
};
use anyhow::ensure;
use hyper::header::HeaderValue;
use konsul_api::{acl::Token, health::Health};
use std::time::Duration;

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct LiveHost<'h> {
    host: &'h Installation,
    konsul: &'h Client,
    relay: Relay,
    copier: Copier,
    files: ServiceFiles,
    probe: Option<Probe>,
    /// The configuration of Consul from which the setup was last derived, and whether that differed from the installed one.
    last_setup_check: Option<(String, bool)>,
}

impl<'h> LiveHost<'h> {
    pub(crate) fn new(host: &'h Installation, konsul: &'h Client) -> anyhow::Result<Self> {
        Ok(Self {
            host,
            konsul,
            relay: Relay::new()?,
            copier: Copier::default(),
            files: ServiceFiles::default(),
            probe: None,
            last_setup_check: None,
        })
    }

    /// Returns a client with the token that `back` has created for the services of this host.
    async fn consul(&self, target: Target, state: &State) -> anyhow::Result<Client> {
        let secret = match state.accessor {
            Some(_) => self.konsul.get::<Token>("/v1/internal/migration/token").await?.secret_id,
            None => String::new(),
        };
        Ok(self.host.consul(target, HeaderValue::from_str(&secret)?))
    }

    /// A restarted server of Consul responds while it replays its log. Without a new snapshot, it would show the state before the switch,
    /// and agents would write the tags of that time back.
    async fn snapshot_consul(&self, state: &State) -> anyhow::Result<()> {
        if self.host.is_server {
            let consul = self.host.consul(Target::ConsulAside, state.token(self.konsul).await?).stale();
            RaftStatus::wait_until_applied(async || RaftStatus::read(&consul).await).await?;
            // The server has stored it when the response begins.
            consul.send_ok(&ApiRequest::get("/v1/snapshot").extend_timeout(SNAPSHOT_TIMEOUT)).await?;
        }
        Ok(())
    }

    /// Describes Consul's current settings, to notice a change.
    fn fingerprint(&self) -> String {
        format!("{:?}", self.host.service.configuration())
    }

    /// Returns whether `prepare` would now give another result.
    async fn has_setup_changed(&mut self) -> anyhow::Result<bool> {
        let fingerprint = self.fingerprint();
        let setup = Box::pin(Setup::derive()).await?;
        ensure!(setup.reaches_servers, "Consul reaches none of its servers");
        let has_changed = setup.installation != *self.host;
        self.last_setup_check = Some((fingerprint, has_changed));
        Ok(has_changed)
    }
}

impl HostEffects for LiveHost<'_> {
    fn has(&self, marker: Marker) -> bool {
        self.host.has_marker(marker)
    }

    fn blocked_by(&self) -> anyhow::Result<Option<u64>> {
        markers::blocked_by()
    }

    async fn apply(&mut self, effect: Effect) -> anyhow::Result<()> {
        match effect {
            Effect::Set(marker) => self.host.set_marker(marker)?,
            Effect::Clear(marker) => self.host.clear_marker(marker)?,
            Effect::BlockConsul { attempt } => markers::block_consul(attempt)?,
            Effect::UnblockConsul => {
                // Clients may have changed the registrations of Konsul since the last copy.
                self.copier = Copier::default();
                self.files = ServiceFiles::default();
                markers::unblock_consul()?;
            }
            Effect::Systemd(action) => self.host.systemd(action).await?,
            Effect::Relay(RelayAction::Open) => self.relay.open(&self.host.ports)?,
            Effect::Relay(RelayAction::Forward(target)) => self.relay.forward_to(target),
            Effect::Relay(RelayAction::Pause) => self.relay.pause(),
            Effect::Relay(RelayAction::Freeze) => self.relay.freeze(),
            Effect::Relay(RelayAction::CloseStreams) => self.relay.close_streams().await,
            Effect::Relay(RelayAction::Close) => self.relay.close().await,
            Effect::Relay(RelayAction::Drain) => self.relay.drained().await,
            Effect::StartProbe => self.probe = Probe::start(&self.host.ports, &self.relay.runtime),
        }
        Ok(())
    }

    async fn run(&mut self, task: Task, state: &State) -> anyhow::Result<Losses> {
        let Self { host, konsul, .. } = *self;
        let mut losses = Losses::default();
        match task {
            Task::Compare => losses = Box::pin(comparison::run(host, konsul, state)).await?,
            Task::CheckSetup => ensure!(
                !self.has_setup_changed().await?,
                "the configuration of Consul has changed, or Konsul was upgraded; run `sudo konsulctl migrate prepare` there again"
            ),
            Task::CheckStartAside(target) => host.check_start_aside(target)?,
            Task::CopyServiceFiles => self.files.copy(host, konsul).await?,
            Task::CopyRegistrationsToKonsul => {
                losses.merge(&host.losses);
                losses.add(LossKind::Catalog, self.files.refusals.clone());
                losses.add(LossKind::Catalog, self.copier.copy_to_konsul(host, konsul).await?);
            }
            Task::CopyRegistrationsToConsul => {
                let consul = self.consul(Target::ConsulAside, state).await?;
                losses.add(LossKind::Catalog, write_back::copy_to_consul(host, konsul, &consul).await?);
            }
            Task::WriteInitialStatus => {
                let is_aside = state.step.pauses_clients() || state.step == Step::StartingConsul;
                initial_status::write(host, konsul, is_aside).await?;
            }
            Task::ForecastWriteBack => {
                losses.add(LossKind::Catalog, write_back::forecast(host, konsul).await?);
                losses.add(LossKind::Catalog, initial_status::forecast(host, konsul).await?);
            }
            Task::RemoveInitialStatus => initial_status::remove(host).await?,
            Task::StartSubstitute => {
                service_files::adopt_legacy_file(host)?;
                substitute::start(host).await?;
            }
            Task::StopSubstitute => substitute::stop(host).await?,
            Task::RemoveMigration => removal::remove_service(host).await?,
            Task::SnapshotConsul => self.snapshot_consul(state).await?,
            Task::ResendTtlReports => reregistration::resend_ttl_reports(host).await?,
            Task::RestoreTags => {
                reregistration::restore_tags(host, konsul, &self.consul(Target::PortOwner, state).await?).await?
            }
        }
        Ok(losses)
    }

    async fn finish(&mut self, ending: FinishPhase) -> anyhow::Result<Dependencies> {
        let takeover = Takeover::plan(self.host, self.konsul).await?;
        if ending == FinishPhase::Decided {
            if self.host.is_server {
                removal::revoke_join_tokens(self.konsul).await?;
                removal::delete_tokens(self.konsul).await?;
            }
            takeover.apply().await?;
        }
        Ok(takeover.dependencies)
    }

    async fn has_consul_started(&mut self, target: Target) -> anyhow::Result<bool> {
        let has_started = self.host.has_started(target).await;
        if has_started {
            initial_status::complete_start(self.host, target).await?;
        } else {
            initial_status::fall_back_if_late(self.host).await?;
        }
        Ok(has_started)
    }

    async fn may_restart_konsul(&mut self) -> bool {
        units::may_restart_konsul().await
    }

    async fn is_queue_empty(&mut self) -> bool {
        // Konsul may be restarting.
        let Ok(response) = self.konsul.send(&ApiRequest::get("/health/ready")).await else { return false };
        response.json::<Health>().await.is_ok_and(|health| health.queued_changes.is_none())
    }

    async fn is_outdated(&mut self) -> anyhow::Result<bool> {
        match &self.last_setup_check {
            Some((fingerprint, has_changed)) if *fingerprint == self.fingerprint() => Ok(*has_changed),
            Some(_) | None => self.has_setup_changed().await,
        }
    }

    async fn end_probe(&mut self) -> Option<Duration> {
        self.probe.take()?.end().await
    }
}
