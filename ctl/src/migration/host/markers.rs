//! The files and drop-ins that record the state of the move on this host.

use super::{
    installation::Installation,
    ports::Protocol,
    services::initial_status,
    system::{Readers, command_line, remove, save, state_path},
};
use crate::migration::seam::Marker;
use anyhow::Context as _;
use std::{fs, path::PathBuf};

/// While this file exists, systemd does not start Consul. It contains the number of the attempt that created it.
const BLOCK_FILE: &str = "consul-is-replaced";
const FILE_HEADER: &str = "# By `konsulctl migrate`.\n";

fn drop_in(root: &str, unit: &str, order: u8) -> PathBuf {
    PathBuf::from(format!("{root}/systemd/system/{unit}.d/{order}-konsul-migrate.conf"))
}

fn socket_drop_in(protocol: Protocol) -> PathBuf {
    drop_in("/etc", &format!("konsul-{}.socket", protocol.name()), 60)
}

fn konsul_drop_in() -> PathBuf {
    drop_in("/etc", "konsul.service", 60)
}

fn restart_content(is_aside: bool) -> &'static str {
    if is_aside { "aside" } else { "own" }
}

/// Returns the attempt that has blocked Consul; `None`: it may run.
pub(crate) fn blocked_by() -> anyhow::Result<Option<u64>> {
    let path = state_path(BLOCK_FILE);
    let attempt = path.exists().then(|| anyhow::Ok(fs::read_to_string(&path)?.trim().parse()?));
    attempt.transpose().with_context(|| format!("read {}", path.display()))
}

pub(super) fn block_consul(attempt: u64) -> anyhow::Result<()> {
    save(&state_path(BLOCK_FILE), format!("{attempt}\n"), Readers::Root)
}

pub(super) fn unblock_consul() -> anyhow::Result<()> {
    remove(&state_path(BLOCK_FILE))
}

pub(crate) fn is_konsul_aside() -> bool {
    konsul_drop_in().exists()
}

impl Installation {
    fn marker_path(&self, marker: Marker) -> PathBuf {
        match marker {
            Marker::ConsulGuarded => drop_in("/etc", &self.service.unit, 50),
            Marker::ConsulStaysKilled => drop_in("/run", &self.service.unit, 55),
            Marker::ConsulAside => drop_in("/run", &self.service.unit, 60),
            Marker::KonsulAside => konsul_drop_in(),
            Marker::UnitsChanged => state_path("units-changed"),
            Marker::KonsulServes => state_path("konsul-serves"),
            Marker::ConsulStarting => state_path("consul-starts"),
            Marker::KonsulRestarting { .. } => state_path("konsul-restarts"),
            Marker::HandedOver => state_path("registrations-are-in-konsul"),
            Marker::ConsulLacksReports => state_path("consul-lacks-reports"),
            Marker::ConsulLacksTags => state_path("consul-lacks-tags"),
        }
    }

    pub(super) fn has_marker(&self, marker: Marker) -> bool {
        let path = self.marker_path(marker);
        let Marker::KonsulRestarting { is_aside } = marker else { return path.exists() };
        fs::read_to_string(path).is_ok_and(|content| content == restart_content(is_aside))
    }

    pub(super) fn set_marker(&self, marker: Marker) -> anyhow::Result<()> {
        let content = match marker {
            Marker::ConsulGuarded => {
                format!("{FILE_HEADER}[Unit]\nConditionPathExists=!{}\n", state_path(BLOCK_FILE).display())
            }
            Marker::ConsulStaysKilled => format!("{FILE_HEADER}[Service]\nRestartPreventExitStatus=SIGKILL\n"),
            Marker::ConsulAside => {
                // A newer server refuses to start if this file is older than `server_rejoin_age_max`. That guards against a single
                // outdated server, but here all have paused together. Consul creates the file again.
                remove(&self.service.data_dir.join("server_metadata.json"))?;
                self.consul_aside_settings(&self.service.arguments_aside()?)
            }
            Marker::KonsulAside => {
                self.move_sockets_aside()?;
                self.konsul_aside_settings()
            }
            Marker::KonsulRestarting { is_aside } => restart_content(is_aside).to_owned(),
            _without_content => String::new(),
        };
        save(&self.marker_path(marker), content, Readers::All)
    }

    pub(super) fn clear_marker(&self, marker: Marker) -> anyhow::Result<()> {
        if marker == Marker::KonsulAside {
            Protocol::ALL.into_iter().try_for_each(|protocol| remove(&socket_drop_in(protocol)))?;
        }
        remove(&self.marker_path(marker))?;
        if marker == Marker::ConsulAside { initial_status::remove_copies() } else { Ok(()) }
    }

    fn protocols(&self) -> impl Iterator<Item = Protocol> {
        Protocol::ALL.into_iter().filter(|protocol| self.ports.iter().any(|port| port.protocol == *protocol))
    }

    fn move_sockets_aside(&self) -> anyhow::Result<()> {
        for protocol in Protocol::ALL {
            let path = socket_drop_in(protocol);
            if !self.protocols().any(|used| used == protocol) {
                remove(&path)?;
                continue;
            }
            let address = protocol.konsul_aside();
            let datagram =
                if protocol == Protocol::Dns { format!("ListenDatagram={address}\n") } else { String::new() };
            save(
                &path,
                format!("{FILE_HEADER}[Socket]\nListenStream=\nListenStream={address}\n{datagram}"),
                Readers::All,
            )?;
        }
        Ok(())
    }

    /// Overrides the addresses in konsul.toml, which therefore never changes.
    fn konsul_aside_settings(&self) -> String {
        let serves = self.marker_path(Marker::KonsulServes);
        let mut settings = format!("{FILE_HEADER}[Service]\nEnvironment=KONSULD_STANDBY_UNLESS={}\n", serves.display());
        for protocol in self.protocols() {
            let name = protocol.name().to_uppercase();
            settings.push_str(&format!("Environment=KONSUL_{name}_LISTEN={}\n", protocol.konsul_aside()));
        }
        settings
    }

    fn consul_aside_settings(&self, arguments: &[String]) -> String {
        let mut protocols: Vec<Protocol> = self.protocols().collect();
        protocols.extend(Some(self.api.protocol).filter(|it| !protocols.contains(it)));
        let flags: Vec<String> =
            protocols.iter().map(|it| format!("-{}-port={}", it.name(), it.consul_aside())).collect();
        let words = arguments.iter().chain(&flags).map(String::as_str);
        // By default, an election takes five times as long.
        let words = words.chain(["-hcl=performance { raft_multiplier = 1 }"]);
        let line = command_line([self.service.binary.as_str(), "agent"].into_iter().chain(words));
        format!(
            "{FILE_HEADER}[Unit]\nConditionPathExists=\n[Service]\nType=exec\nRestart=no\nExecStart=\nExecStart={line}\n"
        )
    }
}
