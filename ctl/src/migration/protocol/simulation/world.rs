//! A model of the hosts: their files, systemd, the relay, and both systems. A client on each host writes whenever it can.
//!
//! It leaves out how the data is copied, and elections take no time. The tests on real hosts cover both.

use crate::migration::{
    record::{Record, Reports},
    seam::{Effect, Marker, RelayAction, Target, UnitAction},
};
use anyhow::ensure;
use std::collections::BTreeSet;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum System {
    Consul,
    Konsul,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Process {
    #[default]
    Stopped,
    OnOwnPorts,
    Aside,
}

/// What survives a power cut.
#[derive(Debug, Clone, Default)]
pub(super) struct Disk {
    pub(super) markers: BTreeSet<Marker>,
    pub(super) blocked_by: Option<u64>,
    pub(super) is_consul_disabled: bool,
    pub(super) is_konsul_enabled: bool,
    pub(super) is_migration_enabled: bool,
    pub(super) are_watches_enabled: bool,
    pub(super) is_configured: bool,
    pub(super) is_installed: bool,
    pub(super) is_member: bool,
    pub(super) has_queued_registration: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Host {
    pub(super) name: String,
    pub(super) is_server: bool,
    pub(super) is_off: bool,
    pub(super) disk: Disk,
    /// The drop-ins that systemd has read.
    loaded_drop_ins: BTreeSet<Marker>,
    pub(super) consul: Process,
    pub(super) konsul: Process,
    pub(super) is_relay_open: bool,
    /// `None`: the relay lets requests wait.
    relay_target: Option<Target>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct World {
    /// The servers come first.
    pub(super) hosts: Vec<Host>,
    pub(super) record: Record,
    pub(super) reports: Reports,
    /// The leader of Consul. It keeps that role without a majority.
    pub(super) leader: usize,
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
        !self.is_relay_open && self.consul != Process::OnOwnPorts && self.konsul != Process::OnOwnPorts
    }

    fn start_consul(&mut self) {
        let is_blocked = self.loaded_drop_ins.contains(&Marker::ConsulGuarded) && self.disk.blocked_by.is_some();
        if self.consul == Process::Stopped && self.loaded_drop_ins.contains(&Marker::ConsulAside) {
            self.consul = Process::Aside;
        } else if self.consul == Process::Stopped && !is_blocked && self.are_ports_free() {
            self.consul = Process::OnOwnPorts;
        }
    }

    /// A request to one of its sockets starts the service, so the two are one here.
    fn start_konsul(&mut self) -> anyhow::Result<()> {
        if self.konsul == Process::Stopped && self.loaded_drop_ins.contains(&Marker::KonsulAside) {
            self.konsul = Process::Aside;
        } else if self.konsul == Process::Stopped {
            ensure!(self.are_ports_free(), "the ports are in use");
            self.konsul = Process::OnOwnPorts;
        }
        Ok(())
    }

    pub(super) fn end_relay(&mut self) {
        (self.is_relay_open, self.relay_target) = (false, None);
    }

    pub(super) fn cut_power(&mut self) {
        self.end_relay();
        (self.is_off, self.consul, self.konsul) = (true, Process::Stopped, Process::Stopped);
        self.disk.markers.retain(|marker| !matches!(marker, Marker::ConsulAside | Marker::ConsulStaysKilled));
    }

    pub(super) fn boot(&mut self) {
        self.is_off = false;
        self.loaded_drop_ins = self.disk.markers.clone();
        if self.disk.is_konsul_enabled || self.disk.is_configured {
            self.start_konsul().unwrap();
        }
        if !self.disk.is_consul_disabled {
            self.start_consul();
        }
    }

    pub(super) fn apply(&mut self, effect: Effect) -> anyhow::Result<()> {
        // A client registers at the last moment.
        if effect == Effect::Clear(Marker::KonsulServes) && self.reaches(System::Konsul) {
            self.disk.has_queued_registration = true;
        }
        match effect {
            Effect::Set(marker) => drop(self.disk.markers.insert(marker)),
            Effect::Clear(marker) => drop(self.disk.markers.remove(&marker)),
            Effect::BlockConsul { attempt } => self.disk.blocked_by = Some(attempt),
            Effect::UnblockConsul => self.disk.blocked_by = None,
            Effect::Systemd(action) => self.systemd(action)?,
            Effect::Relay(RelayAction::Open) => {
                ensure!(self.is_relay_open || self.are_ports_free(), "the ports are in use");
                self.is_relay_open = true;
            }
            Effect::Relay(RelayAction::Forward(target)) => self.relay_target = Some(target),
            Effect::Relay(RelayAction::Pause | RelayAction::Freeze) => self.relay_target = None,
            Effect::Relay(RelayAction::CloseStreams | RelayAction::Close) => self.is_relay_open = false,
            Effect::Relay(RelayAction::Drain) | Effect::StartProbe => {}
        }
        Ok(())
    }

    fn systemd(&mut self, action: UnitAction) -> anyhow::Result<()> {
        match action {
            UnitAction::Reload => self.loaded_drop_ins = self.disk.markers.clone(),
            UnitAction::KillConsul | UnitAction::StopConsul => self.consul = Process::Stopped,
            UnitAction::StartConsul => self.start_consul(),
            UnitAction::EnableConsul => self.disk.is_consul_disabled = false,
            UnitAction::DisableConsul => self.disk.is_consul_disabled = true,
            UnitAction::StopKonsul => self.konsul = Process::Stopped,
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
    fn reaches(&self, system: System) -> bool {
        match (system, self.process(system)) {
            (_, Process::Stopped) => false,
            (_, Process::OnOwnPorts) => true,
            (System::Consul, Process::Aside) => self.is_relay_open && self.relay_target == Some(Target::ConsulAside),
            (System::Konsul, Process::Aside) => self.disk.markers.contains(&Marker::KonsulServes),
        }
    }

    fn process(&self, system: System) -> Process {
        if system == System::Consul { self.consul } else { self.konsul }
    }
}

impl World {
    /// Returns a Consul with these servers and one client.
    pub(super) fn new(servers: usize) -> Self {
        let host =
            |n| Host { name: format!("n{n}"), is_server: n < servers, consul: Process::OnOwnPorts, ..Host::default() };
        Self { hosts: (0..=servers).map(host).collect(), leader: servers / 2, ..Self::default() }
    }

    pub(super) fn servers(&self, system: System) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(move |host| host.is_server && (system == System::Consul || host.disk.is_member))
    }

    pub(super) fn has_majority(&self, system: System) -> bool {
        2 * self.servers(system).filter(|host| host.process(system) != Process::Stopped).count()
            > self.servers(system).count()
    }

    /// Returns whether this system serves all hosts on its own ports, and would after a reboot.
    pub(super) fn is_served_by(&self, system: System) -> bool {
        let is_konsul = system == System::Konsul;
        self.hosts.iter().all(|host| {
            let disk = &host.disk;
            let lasts =
                [disk.is_consul_disabled, disk.blocked_by.is_some(), disk.are_watches_enabled] == [is_konsul; 3];
            let is_clean = !host.loaded_drop_ins.contains(&Marker::ConsulAside)
                && !host.loaded_drop_ins.contains(&Marker::ConsulStaysKilled);
            host.process(system) == Process::OnOwnPorts
                && lasts
                && is_clean
                && (!is_konsul || host.consul == Process::Stopped)
        })
    }

    /// Lets Consul elect and the clients write, and checks the invariants. This follows each change.
    pub(super) fn advance(&mut self) {
        if self.hosts[self.leader].consul == Process::Stopped && self.has_majority(System::Consul) {
            self.leader = self.hosts.iter().position(|host| host.consul != Process::Stopped).unwrap();
            self.term += 1;
        }
        let accepts = |system| self.has_majority(system) && self.hosts.iter().any(|host| host.reaches(system));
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
