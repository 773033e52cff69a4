//! Makes the running units match the configuration, between the stop of the daemon and its next start (`konsul-configure.service`).
//!
//! At a reload, systemd closes the addresses that a socket unit has lost, and keeps the others. But it opens new ones only at a start of
//! the unit, which would refuse the clients of the kept ones for a moment. So a new address beside a kept one gets a unit of its own, which
//! ends with the main unit or with the boot.

use super::added_sockets::{self, NAME_INFIX, RUNTIME_UNIT_DIR};
use super::units::{self, GeneratedUnits};
use crate::config::Args;
use crate::telemetry::{self, chain};
use socket2::{Domain, Socket, Type};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

const GENERATOR_DIR: &str = "/run/systemd/generator";
const SOCKET_NAMES: [&str; 4] = ["konsul-http", "konsul-https", "konsul-rpc", "konsul-dns"];
/// Only a socket for all IPv4 addresses has this one.
const UNUSED_IPV4: Ipv4Addr = Ipv4Addr::new(127, 255, 255, 254);

/// An address of a socket unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Listen {
    address: SocketAddr,
    is_datagram: bool,
}

impl Listen {
    /// Parses a line of `systemctl show`, such as `Listen=127.0.0.1:8600 (Datagram)`.
    fn parse(line: &str) -> Option<Listen> {
        let (address, kind) = line.strip_prefix("Listen=")?.split_once(' ')?;
        Some(Listen { address: address.parse().ok()?, is_datagram: kind == "(Datagram)" })
    }

    fn with_ip(self, ip: Ipv4Addr) -> Listen {
        Listen { address: (ip, self.address.port()).into(), ..self }
    }
}

/// A socket unit of the package as systemd has loaded it, with the changes of an administrator.
#[derive(Debug)]
struct SocketUnit {
    /// Without `.socket`.
    name: &'static str,
    is_loaded: bool,
    is_active: bool,
    is_ipv6_only: bool,
    listens: Vec<Listen>,
}

pub(super) fn run(args: &Args) -> ExitCode {
    // An invalid configuration changes nothing, because a reload would reset the sockets to their defaults. The daemon reports the error.
    let Some(generated) = units::generate_if_valid(args) else { return ExitCode::SUCCESS };
    match apply(&generated) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            telemetry::print_before_logging(&chain(&error));
            ExitCode::FAILURE
        }
    }
}

/// Returns whether the generator has written this drop-in already.
fn is_generated(name: &str, text: &str) -> bool {
    std::fs::read_to_string(Path::new(GENERATOR_DIR).join(name)).is_ok_and(|present| present == text)
}

/// Reloads systemd if the drop-ins are outdated, closes the unwanted sockets, and opens the missing ones. Does nothing if the daemon runs.
fn apply(generated: &GeneratedUnits) -> io::Result<()> {
    // This also runs at a start of the service that finds it running, because systemd then starts the units that the service wants.
    let is_daemon_running = systemctl(&["show", "--property=MainPID", "--value", "konsul.service"])?.trim() != "0";
    if is_daemon_running {
        return Ok(());
    }
    let needs_reload = generated.drop_ins.iter().any(|(name, text)| !is_generated(name, text));
    if needs_reload {
        systemctl(&["daemon-reload"])?;
    }
    let sockets = SOCKET_NAMES.into_iter().map(SocketUnit::query).collect::<io::Result<Vec<_>>>()?;
    // All unwanted addresses are closed before any is opened, because an address may move to another unit.
    let mut has_changed = needs_reload;
    let mut to_open = Vec::new();
    for mut socket in sockets.into_iter().filter(|socket| socket.is_loaded) {
        let is_wanted = generated.opens_socket(socket.name);
        has_changed |= socket.close_unwanted(is_wanted)?;
        if is_wanted {
            to_open.push(socket);
        }
    }
    let mut has_failed = false;
    // Inactive sockets are skipped if nothing has changed, because systemd has just tried to start them.
    for socket in to_open.iter().filter(|socket| socket.is_active || has_changed) {
        if let Err(error) = socket.open_missing() {
            telemetry::print_before_logging(&chain(&error));
            has_failed = true;
        }
    }
    if has_failed {
        return Err(io::Error::other("not all configured addresses are open; `konsulctl doctor` shows which"));
    }
    Ok(())
}

impl SocketUnit {
    fn query(name: &'static str) -> io::Result<SocketUnit> {
        let properties =
            systemctl(&["show", "--property=LoadState,ActiveState,BindIPv6Only,Listen", &format!("{name}.socket")])?;
        let is_host_ipv6_only = std::fs::read("/proc/sys/net/ipv6/bindv6only").is_ok_and(|value| value == b"1\n");
        Ok(SocketUnit::parse(name, &properties, is_host_ipv6_only))
    }

    fn parse(name: &'static str, properties: &str, is_host_ipv6_only: bool) -> SocketUnit {
        let has_line = |wanted: &str| properties.lines().any(|line| line == wanted);
        SocketUnit {
            name,
            is_loaded: has_line("LoadState=loaded"),
            is_active: has_line("ActiveState=active"),
            is_ipv6_only: has_line("BindIPv6Only=ipv6-only") || (has_line("BindIPv6Only=default") && is_host_ipv6_only),
            listens: properties.lines().filter_map(Listen::parse).collect(),
        }
    }

    fn unit(&self) -> String {
        format!("{}.socket", self.name)
    }

    /// Returns the name of the unit that opens this address alone.
    fn extra_unit(&self, listen: Listen) -> String {
        let protocol = if listen.is_datagram { "udp" } else { "tcp" };
        format!("{}{NAME_INFIX}{protocol}-{}:{}.socket", self.name, listen.address.ip(), listen.address.port())
    }

    /// Removes the extra units that are no longer needed. Then stops the main unit if it is unwanted or needs a restart. Returns whether
    /// any unit was stopped.
    fn close_unwanted(&mut self, is_wanted: bool) -> io::Result<bool> {
        let mut has_closed = false;
        let prefix = format!("{}{NAME_INFIX}", self.name);
        let keeps_extras = is_wanted && self.is_active;
        for file in std::fs::read_dir(RUNTIME_UNIT_DIR)? {
            let name = file?.file_name().to_string_lossy().into_owned();
            let is_extra_unit = name.starts_with(&prefix) && name.ends_with(".socket");
            let is_kept = keeps_extras && self.listens.iter().any(|listen| self.extra_unit(*listen) == name);
            if is_extra_unit && !is_kept {
                systemctl(&["stop", &name])?;
                std::fs::remove_file(runtime_path(&name))?;
                has_closed = true;
            }
        }
        if self.is_active && (!is_wanted || self.needs_restart()) {
            systemctl(&["stop", &self.unit()])?;
            self.is_active = false;
            has_closed = true;
        }
        Ok(has_closed)
    }

    /// Returns whether the unit has to be started again, because it has kept no address, or a `[::]` with a former setting.
    fn needs_restart(&self) -> bool {
        !self.listens.iter().any(is_taken) || self.listens.iter().any(|listen| self.is_outdated_ipv6_wildcard(*listen))
    }

    /// Returns whether this is an open `[::]` that accepts IPv4 although it should not, or the reverse. A reload does not change that.
    fn is_outdated_ipv6_wildcard(&self, listen: Listen) -> bool {
        let is_ipv6_wildcard = listen.address.is_ipv6() && listen.address.ip().is_unspecified();
        if !is_ipv6_wildcard || !is_taken(&listen) {
            return false;
        }
        // A socket on `0.0.0.0` would hide whether `[::]` accepts IPv4.
        if self.listens.contains(&listen.with_ip(Ipv4Addr::UNSPECIFIED)) {
            return false;
        }
        let accepts_ipv4 = is_taken(&listen.with_ip(UNUSED_IPV4));
        let should_accept_ipv4 = !self.is_ipv6_only;
        accepts_ipv4 != should_accept_ipv4
    }

    /// Starts the main unit if it is inactive. If it is active, starts an extra unit for each of its addresses that is not open.
    fn open_missing(&self) -> io::Result<()> {
        if !self.is_active {
            return systemctl(&["start", &self.unit()]).map(drop);
        }
        for listen in self.listens.iter().filter(|listen| !is_taken(listen)) {
            let name = self.extra_unit(*listen);
            let kind = if listen.is_datagram { "ListenDatagram" } else { "ListenStream" };
            let text = added_sockets::unit_text(Path::new("/"), &self.unit(), &format!("{kind}={}", listen.address))?;
            units::write_drop_in(&runtime_path(&name), &text)?;
            systemctl(&["start", &name])?;
        }
        Ok(())
    }
}

fn runtime_path(unit: &str) -> PathBuf {
    Path::new(RUNTIME_UNIT_DIR).join(unit)
}

/// Returns whether a socket has this address. The daemon does not run, so that is one of systemd, or of another program.
fn is_taken(listen: &Listen) -> bool {
    try_bind(listen).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

fn try_bind(listen: &Listen) -> io::Result<()> {
    let kind = if listen.is_datagram { Type::DGRAM } else { Type::STREAM };
    let socket = Socket::new(Domain::for_address(listen.address), kind, None)?;
    // Closed connections keep a TCP port for a minute. For UDP, this option would share the port.
    socket.set_reuse_address(!listen.is_datagram)?;
    // As in the units, the host need not have the address yet.
    socket.set_freebind_v4(true)?;
    if listen.address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.bind(&listen.address.into())
}

fn systemctl(arguments: &[&str]) -> io::Result<String> {
    let output = Command::new("systemctl").args(arguments).output()?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("systemctl {}: {}", arguments.join(" "), reason.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_network_address_of_a_unit_has_a_name_for_a_unit_of_its_own() {
        let shown = "BindIPv6Only=default\nListen=127.0.0.1:53 (Datagram)\nListen=[::1]:53 (Stream)\n\
                     Listen=/run/a.sock (Stream)\nLoadState=loaded\nActiveState=active\n";
        let unit = SocketUnit::parse("konsul-dns", shown, false);
        assert!(unit.is_loaded && unit.is_active && !unit.is_ipv6_only);
        let names: Vec<String> = unit.listens.iter().map(|listen| unit.extra_unit(*listen)).collect();
        assert_eq!(names, ["konsul-dns-added-udp-127.0.0.1:53.socket", "konsul-dns-added-tcp-::1:53.socket"]);
    }

    #[test]
    fn an_address_is_taken_by_a_socket_of_its_protocol() {
        let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = tcp.local_addr().unwrap();
        assert!(is_taken(&Listen { address, is_datagram: false }));
        assert!(!is_taken(&Listen { address: (UNUSED_IPV4, address.port()).into(), is_datagram: false }));
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        assert!(is_taken(&Listen { address: udp.local_addr().unwrap(), is_datagram: true }));
    }
}
