//! The files and drop-ins that record the state of the move on this host.
//!
//! Each change of a host can be repeated. A sequence of changes writes a marker in `/var/lib/konsul-migrate` first and
//! removes it last, so the service completes it after a crash. Records and files only gain optional fields, so that a
//! host can go back to the previous release. Drop-ins in `/run` end with a reboot.

use super::{
    installation::ConsulInstallation,
    ports::Protocol,
    services::initial_status,
    system::{ReadableBy, exec_start_value, remove_file_durably, state_path, write_file_durably},
};
use crate::migration::effect_traits::Marker;
use anyhow::Context as _;
use std::{fs, path::PathBuf};

/// While this file exists, systemd does not start Consul. It contains the number of the attempt that created it.
const CONSUL_BLOCKED_FILE: &str = "consul-is-replaced";
const FILE_HEADER: &str = "# By `konsulctl migrate`.\n";

fn drop_in_path(root: &str, unit: &str, order: u8) -> PathBuf {
    PathBuf::from(format!("{root}/systemd/system/{unit}.d/{order}-konsul-migrate.conf"))
}

fn socket_drop_in_path(protocol: Protocol) -> PathBuf {
    drop_in_path("/etc", &format!("konsul-{}.socket", protocol.name()), 60)
}

fn konsul_drop_in_path() -> PathBuf {
    drop_in_path("/etc", "konsul.service", 60)
}

fn restart_marker_content(is_on_side_ports: bool) -> &'static str {
    if is_on_side_ports { "aside" } else { "own" }
}

/// Returns the attempt that has blocked Consul; `None`: it may run.
pub(crate) fn attempt_that_blocked_consul() -> anyhow::Result<Option<u64>> {
    let path = state_path(CONSUL_BLOCKED_FILE);
    if !path.exists() {
        return Ok(None);
    }
    let read = || format!("read {}", path.display());
    let content = fs::read_to_string(&path).with_context(read)?;
    Ok(Some(content.trim().parse().with_context(read)?))
}

pub(super) fn block_consul(attempt: u64) -> anyhow::Result<()> {
    write_file_durably(&state_path(CONSUL_BLOCKED_FILE), format!("{attempt}\n"), ReadableBy::Root)
}

pub(super) fn unblock_consul() -> anyhow::Result<()> {
    remove_file_durably(&state_path(CONSUL_BLOCKED_FILE))
}

pub(crate) fn is_konsul_on_side_ports() -> bool {
    konsul_drop_in_path().exists()
}

impl ConsulInstallation {
    fn marker_path(&self, marker: Marker) -> PathBuf {
        match marker {
            Marker::ConsulObeysBlock => drop_in_path("/etc", &self.service.unit, 50),
            Marker::ConsulAutoRestartOff => drop_in_path("/run", &self.service.unit, 55),
            Marker::ConsulOnSidePorts => drop_in_path("/run", &self.service.unit, 60),
            Marker::KonsulOnSidePorts => konsul_drop_in_path(),
            Marker::DaemonReloadPending => state_path("units-changed"),
            Marker::KonsulServesOnSidePorts => state_path("konsul-serves"),
            Marker::ConsulStarting => state_path("consul-starts"),
            Marker::KonsulRestarting { .. } => state_path("konsul-restarts"),
            Marker::RegistrationsHandedOver => state_path("registrations-are-in-konsul"),
            Marker::ConsulLacksTtlReports => state_path("consul-lacks-reports"),
            Marker::ConsulLacksTags => state_path("consul-lacks-tags"),
        }
    }

    pub(super) fn has_marker(&self, marker: Marker) -> bool {
        let path = self.marker_path(marker);
        let Marker::KonsulRestarting { is_on_side_ports } = marker else { return path.exists() };
        fs::read_to_string(path).is_ok_and(|content| content == restart_marker_content(is_on_side_ports))
    }

    /// Writes the file of the marker. The two markers for side ports first change other files that the move to these ports needs.
    pub(super) fn set_marker(&self, marker: Marker) -> anyhow::Result<()> {
        let content = match marker {
            Marker::ConsulObeysBlock => {
                format!("{FILE_HEADER}[Unit]\nConditionPathExists=!{}\n", state_path(CONSUL_BLOCKED_FILE).display())
            }
            Marker::ConsulAutoRestartOff => format!("{FILE_HEADER}[Service]\nRestartPreventExitStatus=SIGKILL\n"),
            Marker::ConsulOnSidePorts => {
                // A newer server refuses to start if this file is older than `server_rejoin_age_max`. That guards against a single
                // outdated server, but here all have paused together. Consul creates the file again.
                remove_file_durably(&self.service.data_dir.join("server_metadata.json"))?;
                self.consul_side_port_settings(&self.service.side_port_arguments()?)
            }
            Marker::KonsulOnSidePorts => {
                self.move_sockets_to_side_ports()?;
                self.konsul_side_port_settings()
            }
            Marker::KonsulRestarting { is_on_side_ports } => restart_marker_content(is_on_side_ports).to_owned(),
            _without_content => String::new(),
        };
        write_file_durably(&self.marker_path(marker), content, ReadableBy::All)
    }

    pub(super) fn clear_marker(&self, marker: Marker) -> anyhow::Result<()> {
        if marker == Marker::KonsulOnSidePorts {
            for protocol in Protocol::ALL {
                remove_file_durably(&socket_drop_in_path(protocol))?;
            }
        }
        remove_file_durably(&self.marker_path(marker))?;
        if marker == Marker::ConsulOnSidePorts { initial_status::remove_config_copies() } else { Ok(()) }
    }

    fn protocols(&self) -> impl Iterator<Item = Protocol> {
        Protocol::ALL.into_iter().filter(|protocol| self.ports.iter().any(|port| port.protocol == *protocol))
    }

    fn move_sockets_to_side_ports(&self) -> anyhow::Result<()> {
        for protocol in Protocol::ALL {
            let path = socket_drop_in_path(protocol);
            if !self.protocols().any(|used| used == protocol) {
                remove_file_durably(&path)?;
                continue;
            }
            let address = protocol.konsul_side_address();
            let datagram =
                if protocol == Protocol::Dns { format!("ListenDatagram={address}\n") } else { String::new() };
            write_file_durably(
                &path,
                format!("{FILE_HEADER}[Socket]\nListenStream=\nListenStream={address}\n{datagram}"),
                ReadableBy::All,
            )?;
        }
        Ok(())
    }

    /// Overrides the addresses in konsul.toml, which therefore never changes.
    fn konsul_side_port_settings(&self) -> String {
        let serves = self.marker_path(Marker::KonsulServesOnSidePorts);
        let mut settings = format!("{FILE_HEADER}[Service]\nEnvironment=KONSULD_STANDBY_UNLESS={}\n", serves.display());
        for protocol in self.protocols() {
            let name = protocol.name().to_uppercase();
            settings.push_str(&format!("Environment=KONSUL_{name}_LISTEN={}\n", protocol.konsul_side_address()));
        }
        settings
    }

    /// Returns the drop-in that starts Consul with these arguments on its side ports.
    fn consul_side_port_settings(&self, arguments: &[String]) -> String {
        let mut protocols: Vec<Protocol> = self.protocols().collect();
        if !protocols.contains(&self.api.protocol) {
            protocols.push(self.api.protocol);
        }
        let flags: Vec<String> = protocols
            .iter()
            .map(|protocol| format!("-{}-port={}", protocol.name(), protocol.consul_side_port()))
            .collect();
        let words = arguments.iter().chain(&flags).map(String::as_str);
        // By default, an election takes five times as long.
        let words = words.chain(["-hcl=performance { raft_multiplier = 1 }"]);
        let line = exec_start_value([self.service.binary.as_str(), "agent"].into_iter().chain(words));
        format!(
            "{FILE_HEADER}[Unit]\nConditionPathExists=\n[Service]\nType=exec\nRestart=no\nExecStart=\nExecStart={line}\n"
        )
    }
}
