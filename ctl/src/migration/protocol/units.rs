//! The sequences of effects that start and end Consul and Konsul on one host. Markers let an interrupted sequence be completed.
//!
//! A restarted server of Consul responds while it replays its log, so each takes a snapshot just before its last
//! restart. A single server deregisters the members that do not run at its restart, so it waits up to 60 s for its
//! clients. `server_metadata.json` is removed, because all servers have paused together, and `server_rejoin_age_max`
//! guards against a single outdated one.

use crate::migration::effect_traits::{
    Effect::{self, Clear, Relay, Set, Systemd},
    HostEffects, Marker, PortTarget, RelayAction, UnitAction,
};

pub(super) trait HostEffectsExt: HostEffects {
    async fn apply_all(&mut self, effects: &[Effect]) -> anyhow::Result<()> {
        for effect in effects {
            self.apply(*effect).await?;
        }
        Ok(())
    }

    async fn set_marker(&mut self, marker: Marker, is_set: bool) -> anyhow::Result<()> {
        self.apply(if is_set { Set(marker) } else { Clear(marker) }).await
    }

    async fn add_drop_in(&mut self, marker: Marker) -> anyhow::Result<()> {
        self.set_drop_in(marker, true).await
    }

    async fn remove_drop_in(&mut self, marker: Marker) -> anyhow::Result<()> {
        self.set_drop_in(marker, false).await
    }

    /// Adds or removes a drop-in of Consul, and puts that into force.
    async fn set_drop_in(&mut self, marker: Marker, is_set: bool) -> anyhow::Result<()> {
        if self.has_marker(marker) != is_set {
            self.apply(Set(Marker::DaemonReloadPending)).await?;
            self.set_marker(marker, is_set).await?;
        }
        if self.has_marker(Marker::DaemonReloadPending) {
            self.apply_all(&[Systemd(UnitAction::DaemonReload), Clear(Marker::DaemonReloadPending)]).await?;
        }
        Ok(())
    }

    /// Gives the relay the ports, and lets it pass requests on.
    async fn relay_to(&mut self, target: PortTarget) -> anyhow::Result<()> {
        self.apply_all(&[Relay(RelayAction::Forward(target)), Relay(RelayAction::BindPorts)]).await
    }

    /// Restarts Konsul on its side ports or on its own. Requests wait meanwhile.
    async fn restart_konsul(&mut self, is_on_side_ports: bool) -> anyhow::Result<()> {
        use RelayAction::{BindPorts, Close, CloseTcpListeners, Forward, Pause};
        self.apply(Set(Marker::KonsulRestarting { is_on_side_ports })).await?;
        self.set_marker(Marker::KonsulOnSidePorts, is_on_side_ports).await?;
        self.apply_all(&[Systemd(UnitAction::DaemonReload), Relay(Pause), Systemd(UnitAction::StopKonsul)]).await?;
        let open_sockets = Systemd(UnitAction::OpenKonsulSockets);
        if is_on_side_ports {
            self.apply_all(&[Relay(BindPorts), open_sockets, Relay(Forward(PortTarget::KonsulSidePort))]).await?;
        } else {
            self.apply_all(&[
                Relay(CloseTcpListeners),
                open_sockets,
                Relay(Close),
                Relay(Forward(PortTarget::PortOwner)),
            ])
            .await?;
        }
        self.apply_all(&[Systemd(UnitAction::StartKonsul), Clear(Marker::KonsulRestarting { is_on_side_ports })]).await
    }

    /// Completes a restart of Konsul that was interrupted. Without Konsul, this host cannot read the state of the move.
    async fn complete_restart_of_konsul(&mut self) -> anyhow::Result<()> {
        for is_on_side_ports in [true, false] {
            if self.has_marker(Marker::KonsulRestarting { is_on_side_ports }) {
                return self.restart_konsul(is_on_side_ports).await;
            }
        }
        Ok(())
    }

    /// Keeps Consul from starting, and ends it. Its data stays as it is.
    async fn block_and_stop_consul(&mut self, attempt: u64) -> anyhow::Result<()> {
        self.apply(Effect::BlockConsul { attempt }).await?;
        self.apply_all(&[Systemd(UnitAction::KillConsul), Systemd(UnitAction::StopConsul)]).await?;
        self.remove_drop_in(Marker::ConsulOnSidePorts).await
    }

    /// Starts the unblocked Consul, if that is still due.
    async fn complete_start_of_consul(&mut self) -> anyhow::Result<()> {
        if self.has_marker(Marker::ConsulStarting) {
            self.apply_all(&[Systemd(UnitAction::StartConsul), Systemd(UnitAction::EnableConsul)]).await?;
            self.apply(Clear(Marker::ConsulStarting)).await?;
        }
        Ok(())
    }
}

impl<H: HostEffects> HostEffectsExt for H {}
