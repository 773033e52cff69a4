//! Makes the running units match the configuration, between the stop of the daemon and its next start (`konsul-configure.service`).
//!
//! At a reload, systemd closes the addresses that a socket unit has lost, and keeps the others. But it opens new ones only at a start of
//! the unit, so a unit with an address that is not open is restarted.

use super::units::{self, GeneratedUnits};
use crate::config::Args;
use konsul_replication::telemetry::{self, chain};
use socket2::{Domain, Socket, Type};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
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
    let loaded = sockets.iter().filter(|socket| socket.is_loaded);
    let (wanted, unwanted): (Vec<&SocketUnit>, Vec<_>) = loaded.partition(|socket| generated.opens_socket(socket.name));
    for socket in unwanted.into_iter().filter(|socket| socket.is_active) {
        systemctl(&["stop", &socket.unit()])?;
        has_changed = true;
    }
    let to_start: Vec<_> = wanted.into_iter().filter(|socket| !socket.is_active || socket.needs_restart()).collect();
    for socket in to_start.iter().filter(|socket| socket.is_active) {
        systemctl(&["stop", &socket.unit()])?;
        has_changed = true;
    }
    // Otherwise systemd has just tried to start the inactive sockets.
    if !has_changed {
        return Ok(());
    }
    let mut has_failed = false;
    for socket in to_start {
        if let Err(error) = systemctl(&["start", &socket.unit()]) {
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

    /// Returns whether the unit has to be started again, because an address is not open, or is a `[::]` with a former setting.
    ///
    /// A unit that cannot open all of its addresses opens none. It is then left running, and the daemon reports the missing address.
    fn needs_restart(&self) -> bool {
        let (taken, free): (Vec<Listen>, Vec<Listen>) = self.listens.iter().copied().partition(is_taken);
        // systemd opens UDP and TCP of an address together. If only one of them is taken, another program has it.
        let would_fail = taken.iter().any(|listen| free.iter().any(|other| other.address == listen.address));
        !would_fail && (!free.is_empty() || taken.iter().any(|listen| self.is_outdated_ipv6_wildcard(*listen)))
    }

    /// Returns whether this is an open `[::]` that accepts IPv4 although it should not, or the reverse. A reload does not change that.
    fn is_outdated_ipv6_wildcard(&self, listen: Listen) -> bool {
        let is_ipv6_wildcard = listen.address.is_ipv6() && listen.address.ip().is_unspecified();
        if !is_ipv6_wildcard {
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
    fn a_unit_is_restarted_only_if_one_of_its_addresses_is_not_open() {
        let open = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = open.local_addr().unwrap();
        let unchanged = format!(
            "BindIPv6Only=default\nListen={address} (Stream)\nListen=/run/a.sock (Stream)\nLoadState=loaded\nActiveState=active\n"
        );
        let unit = SocketUnit::parse("konsul-http", &unchanged, false);
        assert!(unit.is_loaded && unit.is_active && !unit.needs_restart());
        let extended = format!("{unchanged}Listen={UNUSED_IPV4}:{} (Stream)\n", address.port());
        assert!(SocketUnit::parse("konsul-http", &extended, false).needs_restart());
    }

    #[test]
    fn a_unit_is_not_restarted_for_an_address_of_which_another_program_has_one_protocol() {
        let needs_restart = |address: SocketAddr| {
            let properties = format!("Listen={address} (Datagram)\nListen={address} (Stream)\n");
            SocketUnit::parse("konsul-dns", &properties, false).needs_restart()
        };
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(!needs_restart(udp.local_addr().unwrap()));
        assert!(!needs_restart(tcp.local_addr().unwrap()));
        assert!(needs_restart((UNUSED_IPV4, tcp.local_addr().unwrap().port()).into()));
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
