//! The sequences of effects that start and end Consul and Konsul on one host. Markers let an interrupted sequence be completed.

use crate::migration::seam::{
    Effect::{self, Clear, Relay, Set, Systemd},
    HostEffects, Marker, RelayAction, Target, UnitAction,
};

pub(super) trait Units: HostEffects {
    async fn apply_all(&mut self, effects: &[Effect]) -> anyhow::Result<()> {
        for effect in effects {
            self.apply(*effect).await?;
        }
        Ok(())
    }

    async fn set(&mut self, marker: Marker, is_set: bool) -> anyhow::Result<()> {
        self.apply(if is_set { Set(marker) } else { Clear(marker) }).await
    }

    /// Adds or removes a drop-in of Consul, and puts that into force.
    async fn set_drop_in(&mut self, marker: Marker, is_set: bool) -> anyhow::Result<()> {
        if self.has(marker) != is_set {
            self.apply(Set(Marker::UnitsChanged)).await?;
            self.set(marker, is_set).await?;
        }
        if self.has(Marker::UnitsChanged) {
            self.apply_all(&[Systemd(UnitAction::Reload), Clear(Marker::UnitsChanged)]).await?;
        }
        Ok(())
    }

    /// Gives the relay the ports, and lets it pass requests on.
    async fn relay_to(&mut self, target: Target) -> anyhow::Result<()> {
        self.apply_all(&[Relay(RelayAction::Forward(target)), Relay(RelayAction::Open)]).await
    }

    /// Restarts Konsul on its side ports or on its own. Requests wait meanwhile.
    async fn restart_konsul(&mut self, is_aside: bool) -> anyhow::Result<()> {
        use RelayAction::{Close, CloseStreams, Forward, Open, Pause};
        self.apply(Set(Marker::KonsulRestarting { is_aside })).await?;
        self.set(Marker::KonsulAside, is_aside).await?;
        self.apply_all(&[Systemd(UnitAction::Reload), Relay(Pause), Systemd(UnitAction::StopKonsul)]).await?;
        let open_sockets = Systemd(UnitAction::OpenKonsulSockets);
        if is_aside {
            self.apply_all(&[Relay(Open), open_sockets, Relay(Forward(Target::KonsulAside))]).await?;
        } else {
            self.apply_all(&[Relay(CloseStreams), open_sockets, Relay(Close), Relay(Forward(Target::PortOwner))])
                .await?;
        }
        self.apply_all(&[Systemd(UnitAction::StartKonsul), Clear(Marker::KonsulRestarting { is_aside })]).await
    }

    /// Completes a restart of Konsul that was interrupted. Without Konsul, this host cannot read the state of the move.
    async fn complete_restart_of_konsul(&mut self) -> anyhow::Result<()> {
        match [true, false].into_iter().find(|&is_aside| self.has(Marker::KonsulRestarting { is_aside })) {
            Some(is_aside) => self.restart_konsul(is_aside).await,
            None => Ok(()),
        }
    }

    /// Keeps Consul from starting, and ends it. Its data stays as it is.
    async fn end_consul(&mut self, attempt: u64) -> anyhow::Result<()> {
        self.apply(Effect::BlockConsul { attempt }).await?;
        self.apply_all(&[Systemd(UnitAction::KillConsul), Systemd(UnitAction::StopConsul)]).await?;
        self.set_drop_in(Marker::ConsulAside, false).await
    }

    /// Starts the unblocked Consul, if that is still due.
    async fn complete_start_of_consul(&mut self) -> anyhow::Result<()> {
        if self.has(Marker::ConsulStarting) {
            self.apply_all(&[Systemd(UnitAction::StartConsul), Systemd(UnitAction::EnableConsul)]).await?;
            self.apply(Clear(Marker::ConsulStarting)).await?;
        }
        Ok(())
    }
}

impl<H: HostEffects> Units for H {}
