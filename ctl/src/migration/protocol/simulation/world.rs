//! A model of the hosts: their files, systemd, the relay, and both systems. A client on each host writes whenever it can.
//!
//! It leaves out how the data is copied, and elections take no time. The tests on real hosts cover both.

use crate::migration::{
    effect_traits::{Effect, Marker, PortTarget, RelayAction, UnitAction},
    record::{ReportsByHost, StoredMigrationState},
};
use anyhow::ensure;
use std::collections::BTreeSet;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum System {
    Consul,
    Konsul,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ProcessState {
    #[default]
    Stopped,
    OnOwnPorts,
    OnSidePorts,
}

/// What survives a power cut.
#[derive(Debug, Clone, Default)]
pub(super) struct Disk {
    pub(super) markers: BTreeSet<Marker>,
    pub(super) attempt_that_blocked_consul: Option<u64>,
    pub(super) is_consul_disabled: bool,
    pub(super) is_konsul_enabled: bool,
    pub(super) is_migration_enabled: bool,
    pub(super) are_watches_enabled: bool,
    pub(super) has_konsul_config: bool,
    pub(super) is_installation_recorded: bool,
    pub(super) is_member: bool,
    pub(super) has_queued_registration: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Host {
    pub(super) name: String,
    pub(super) is_server: bool,
    pub(super) is_powered_off: bool,
    pub(super) disk: Disk,
    /// The drop-ins that systemd has read.
    loaded_drop_ins: BTreeSet<Marker>,
    pub(super) consul: ProcessState,
    pub(super) konsul: ProcessState,
    pub(super) is_relay_open: bool,
    /// `None`: the relay lets requests wait.
    relay_target: Option<PortTarget>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct World {
    /// The servers come first.
    pub(super) hosts: Vec<Host>,
    pub(super) record: StoredMigrationState,
    pub(super) reports: ReportsByHost,
    /// The leader of Consul. It keeps that role without a majority.
    pub(super) consul_leader: usize,
    pub(super) term: u64,
    /// The number of acknowledged writes, and how many of them each system has.
    acked_writes: u64,
    pub(super) consul_writes: u64,
    pub(super) konsul_writes: u64,
    /// The first rule that was broken.
    pub(super) violation: Option<&'static str>,
}

impl Host {
    fn are_ports_free(&self) -> bool {
        !self.is_relay_open && self.consul != ProcessState::OnOwnPorts && self.konsul != ProcessState::OnOwnPorts
    }

    fn start_consul(&mut self) {
        let is_blocked =
            self.loaded_drop_ins.contains(&Marker::ConsulObeysBlock) && self.disk.attempt_that_blocked_consul.is_some();
        if self.consul == ProcessState::Stopped && self.loaded_drop_ins.contains(&Marker::ConsulOnSidePorts) {
            self.consul = ProcessState::OnSidePorts;
        } else if self.consul == ProcessState::Stopped && !is_blocked && self.are_ports_free() {
            self.consul = ProcessState::OnOwnPorts;
        }
    }

    /// A request to one of its sockets starts the service, so the two are one here.
    fn start_konsul(&mut self) -> anyhow::Result<()> {
        if self.konsul == ProcessState::Stopped && self.loaded_drop_ins.contains(&Marker::KonsulOnSidePorts) {
            self.konsul = ProcessState::OnSidePorts;
        } else if self.konsul == ProcessState::Stopped {
            ensure!(self.are_ports_free(), "the ports are in use");
            self.konsul = ProcessState::OnOwnPorts;
        }
        Ok(())
    }

    pub(super) fn end_relay(&mut self) {
        (self.is_relay_open, self.relay_target) = (false, None);
    }

    pub(super) fn cut_power(&mut self) {
        self.end_relay();
        (self.is_powered_off, self.consul, self.konsul) = (true, ProcessState::Stopped, ProcessState::Stopped);
        self.disk.markers.retain(|marker| !matches!(marker, Marker::ConsulOnSidePorts | Marker::ConsulAutoRestartOff));
    }

    pub(super) fn boot(&mut self) {
        self.is_powered_off = false;
        self.loaded_drop_ins = self.disk.markers.clone();
        if self.disk.is_konsul_enabled || self.disk.has_konsul_config {
            self.start_konsul().unwrap();
        }
        if !self.disk.is_consul_disabled {
            self.start_consul();
        }
    }

    pub(super) fn apply(&mut self, effect: Effect) -> anyhow::Result<()> {
        // A client registers at the last moment.
        if effect == Effect::Clear(Marker::KonsulServesOnSidePorts) && self.client_can_reach(System::Konsul) {
            self.disk.has_queued_registration = true;
        }
        match effect {
            Effect::Set(marker) => drop(self.disk.markers.insert(marker)),
            Effect::Clear(marker) => drop(self.disk.markers.remove(&marker)),
            Effect::BlockConsul { attempt } => self.disk.attempt_that_blocked_consul = Some(attempt),
            Effect::UnblockConsul => self.disk.attempt_that_blocked_consul = None,
            Effect::Systemd(action) => self.run_unit_action(action)?,
            Effect::Relay(RelayAction::BindPorts) => {
                ensure!(self.is_relay_open || self.are_ports_free(), "the ports are in use");
                self.is_relay_open = true;
            }
            Effect::Relay(RelayAction::Forward(target)) => self.relay_target = Some(target),
            Effect::Relay(RelayAction::Pause | RelayAction::PauseHttpAndDisconnect) => self.relay_target = None,
            Effect::Relay(RelayAction::CloseTcpListeners | RelayAction::Close) => self.is_relay_open = false,
            Effect::Relay(RelayAction::Drain) | Effect::StartDowntimeProbe => {}
        }
        Ok(())
    }

    fn run_unit_action(&mut self, action: UnitAction) -> anyhow::Result<()> {
        match action {
            UnitAction::DaemonReload => self.loaded_drop_ins = self.disk.markers.clone(),
            UnitAction::KillConsul | UnitAction::StopConsul => self.consul = ProcessState::Stopped,
            UnitAction::StartConsul => self.start_consul(),
            UnitAction::EnableConsul => self.disk.is_consul_disabled = false,
            UnitAction::DisableConsul => self.disk.is_consul_disabled = true,
            UnitAction::StopKonsul => self.konsul = ProcessState::Stopped,
            UnitAction::OpenKonsulSockets | UnitAction::StartKonsul => self.start_konsul()?,
            UnitAction::EnableKonsul => {
                self.disk.is_konsul_enabled = true;
                self.start_konsul()?;
            }
            UnitAction::StartWatches => self.disk.are_watches_enabled = true,
            UnitAction::StopWatches => self.disk.are_watches_enabled = false,
            UnitAction::EnableMigration => self.disk.is_migration_enabled = true,
            UnitAction::StopMigration => {}
        }
        Ok(())
    }

    /// Returns whether a client reaches this system. It also tries the side port of Konsul, but does not know that of Consul.
    fn client_can_reach(&self, system: System) -> bool {
        match (system, self.process(system)) {
            (_, ProcessState::Stopped) => false,
            (_, ProcessState::OnOwnPorts) => true,
            (System::Consul, ProcessState::OnSidePorts) => {
                self.is_relay_open && self.relay_target == Some(PortTarget::ConsulSidePort)
            }
            (System::Konsul, ProcessState::OnSidePorts) => self.disk.markers.contains(&Marker::KonsulServesOnSidePorts),
        }
    }

    fn process(&self, system: System) -> ProcessState {
        if system == System::Consul { self.consul } else { self.konsul }
    }
}

impl World {
    /// Returns a Consul with these servers and one client.
    pub(super) fn new(servers: usize) -> Self {
        let host = |n| Host {
            name: format!("n{n}"),
            is_server: n < servers,
            consul: ProcessState::OnOwnPorts,
            ..Host::default()
        };
        Self { hosts: (0..=servers).map(host).collect(), consul_leader: servers / 2, ..Self::default() }
    }

    pub(super) fn servers(&self, system: System) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(move |host| host.is_server && (system == System::Consul || host.disk.is_member))
    }

    pub(super) fn has_majority(&self, system: System) -> bool {
        2 * self.servers(system).filter(|host| host.process(system) != ProcessState::Stopped).count()
            > self.servers(system).count()
    }

    /// Returns whether this system serves all hosts on its own ports, and would after a reboot.
    pub(super) fn is_served_by(&self, system: System) -> bool {
        let is_konsul = system == System::Konsul;
        self.hosts.iter().all(|host| {
            let disk = &host.disk;
            let lasts = [disk.is_consul_disabled, disk.attempt_that_blocked_consul.is_some(), disk.are_watches_enabled]
                == [is_konsul; 3];
            let is_clean = !host.loaded_drop_ins.contains(&Marker::ConsulOnSidePorts)
                && !host.loaded_drop_ins.contains(&Marker::ConsulAutoRestartOff);
            host.process(system) == ProcessState::OnOwnPorts
                && lasts
                && is_clean
                && (!is_konsul || host.consul == ProcessState::Stopped)
        })
    }

    /// Lets Consul elect and the clients write, and checks the invariants. This follows each change.
    pub(super) fn step_and_check_invariants(&mut self) {
        if self.hosts[self.consul_leader].consul == ProcessState::Stopped && self.has_majority(System::Consul) {
            self.consul_leader = self.hosts.iter().position(|host| host.consul != ProcessState::Stopped).unwrap();
            self.term += 1;
        }
        let is_replaying = self.record.state.step.pauses_clients()
            && self.servers(System::Consul).all(|server| server.consul == ProcessState::OnSidePorts);
        if is_replaying && self.hosts.iter().any(|host| host.client_can_reach(System::Consul)) {
            return self.record_violation("a client reaches a server of Consul that may be replaying its log");
        }
        let accepts = |system| self.has_majority(system) && self.hosts.iter().any(|host| host.client_can_reach(system));
        let stored = match [System::Consul, System::Konsul].map(accepts) {
            [false, false] => return,
            [true, false] => &mut self.consul_writes,
            [false, true] => &mut self.konsul_writes,
            [true, true] => return self.record_violation("both systems accept writes"),
        };
        if *stored != self.acked_writes {
            return self.record_violation("an acknowledged write is lost");
        }
        *stored += 1;
        self.acked_writes += 1;
    }

    pub(super) fn record_violation(&mut self, rule: &'static str) {
        self.violation.get_or_insert(rule);
    }
}
