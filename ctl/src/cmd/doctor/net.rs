//! Checks for ports that another program uses, for names that do not resolve, and whether the resolver of this host finds services.

use super::{
    finding::{Finding, SUDO_REMEDY, ok, problem, unknown, warning},
    settings::DaemonSettings,
};
use crate::{
    host::{
        ports::{listening_addresses, listening_sockets, open_sockets},
        program,
    },
    migration,
};
use std::{
    collections::BTreeSet,
    fs,
    io::ErrorKind,
    net::{SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    time::Duration,
};

/// Timeout of a lookup. The resolver of the system waits 5 s for a silent name server before it asks the next one.
const DNS_TIMEOUT: Duration = Duration::from_secs(7);
/// The link that configures systemd-resolved to ask Konsul.
const SYSTEMD_RESOLVED_DROP_IN: &str = "/etc/systemd/resolved.conf.d/konsul.conf";
const SYSTEMD_RESOLVED_ADDRESS: &str = "127.0.0.53";
/// The service that every cluster has. Its instances are the members.
const SERVER_SERVICE_NAME: &str = "consul";
/// The files and directories in which the recipes for other resolvers name Konsul.
const RESOLVER_CONFIG_PATHS: [&str; 6] = [
    "/etc/NetworkManager/dnsmasq.d",
    "/etc/dnsmasq.d",
    "/etc/dnsmasq.conf",
    "/etc/unbound/unbound.conf.d",
    "/etc/unbound/conf.d",
    "/etc/systemd/dns-delegate.d",
];
const RESTART_REMEDY: &str = "apply the configuration: sudo systemctl daemon-reload && sudo systemctl restart konsul. If that does not help, \
                              a drop-in overrides the file: systemctl cat konsul 'konsul-*.socket'";
const PORT_CHECK_NAME: &str = "port";
/// Programs that may use the configured ports. systemd holds them for the daemon.
const ALLOWED_PORT_OWNERS: [&str; 2] = ["konsuld", "systemd"];

/// Checks each configured address, and then the addresses on which the running node listens although they are not configured.
/// `is_agent`: this host does not use the port for peers. `running_pid`: the process of the node, if it answers.
pub(super) fn check_ports(settings: &DaemonSettings, is_agent: bool, running_pid: Option<u32>) -> Vec<Finding> {
    let is_running = running_pid.is_some();
    let listening = listening_sockets(Path::new("/proc/self"));
    let is_on_side_ports = migration::is_konsul_on_side_ports();
    let mut findings = Vec::new();
    for (key, address) in settings.listen_addresses() {
        let is_for_peers = key == "peer.listen";
        if is_for_peers && is_agent {
            continue;
        }
        findings.push(if is_missing_on_host(address) {
            missing_address_finding(key, address)
        } else if is_on_side_ports && !is_for_peers {
            ok(PORT_CHECK_NAME, format!("{key} {address} is not used until `konsulctl migrate switch` has finished"))
        } else {
            // A cluster of one keeps the port for peers closed.
            let should_be_open = is_running && !is_for_peers;
            check_port(key, address, &listening, should_be_open)
        });
    }
    if !is_on_side_ports && let Some(pid) = running_pid {
        let configured: Vec<SocketAddr> = settings.listen_addresses().into_iter().map(|(_, address)| address).collect();
        let open = listening_addresses(Path::new(&format!("/proc/{pid}")));
        let others = open.into_iter().filter(|open| !configured.iter().any(|wanted| is_socket_for(*wanted, *open)));
        findings.extend(others.map(check_unconfigured_address));
    }
    findings
}

fn missing_address_finding(key: &str, address: SocketAddr) -> Finding {
    warning(
        PORT_CHECK_NAME,
        format!("{key} {address} cannot be reached, because this host does not have that address"),
        format!("unless it is a floating address, correct {key}, and run: sudo systemctl restart konsul"),
    )
}

/// systemd also opens such an address, because the network may come up later.
fn is_missing_on_host(mut address: SocketAddr) -> bool {
    address.set_port(0);
    UdpSocket::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

/// Returns the addresses of the API with their keys: the configured ones, and those that are open because a socket unit has them.
pub(super) fn api_addresses(settings: &DaemonSettings) -> Vec<(&'static str, SocketAddr)> {
    let listening = listening_sockets(Path::new("/proc/self"));
    let mut addresses = settings.listen_addresses();
    for (key, unit) in [("http.listen", "konsul-http.socket"), ("https.listen", "konsul-https.socket")] {
        let listens = program::unit_property(unit, "Listen").unwrap_or_default();
        let of_unit = listens.split_whitespace().filter_map(|word| word.parse::<SocketAddr>().ok());
        let open = of_unit.filter(|address| listening.iter().any(|(bound, _)| bound == address));
        addresses.extend(open.map(|address| (key, address)));
    }
    addresses
}

/// Returns whether the node opens this socket for the configured address. It may choose the port, or need both families for a wildcard.
fn is_socket_for(wanted: SocketAddr, open: SocketAddr) -> bool {
    let is_same_ip = wanted.ip() == open.ip() || (wanted.ip().is_unspecified() && open.ip().is_unspecified());
    is_same_ip && [0, open.port()].contains(&wanted.port())
}

fn check_unconfigured_address(open: SocketAddr) -> Finding {
    let units = program::run(
        "systemctl",
        &["cat", "konsul-http.socket", "konsul-https.socket", "konsul-rpc.socket", "konsul-dns.socket"],
    );
    match unit_file_that_adds(&units.unwrap_or_default(), open) {
        Some(file) => ok(PORT_CHECK_NAME, format!("{open} is open too, because of {file}")),
        None => warning(PORT_CHECK_NAME, format!("{open} is open, but is not in the configuration"), RESTART_REMEDY),
    }
}

/// Returns the file of an administrator that names this address, from the output of `systemctl cat`.
fn unit_file_that_adds(units: &str, open: SocketAddr) -> Option<&str> {
    let mut file = "";
    for line in units.lines() {
        // A comment with its path precedes each file.
        if let Some(path) = line.strip_prefix("# ")
            && path.starts_with('/')
            && !path.contains(' ')
        {
            file = path;
        }
        let Some(value) = line.strip_prefix("ListenStream=").map(str::trim) else { continue };
        // A port without an address means all addresses.
        let is_named = value.parse() == Ok(open) || (value.parse() == Ok(open.port()) && open.ip().is_unspecified());
        let is_administrator_file = file.starts_with("/etc/") || file.starts_with("/run/systemd/system/");
        if is_named && is_administrator_file {
            return Some(file);
        }
    }
    None
}

/// Checks which process holds the address `wanted`, or one that clashes with it. `listening`: the sockets of this host, with their inodes.
fn check_port(
    key: &'static str,
    wanted: SocketAddr,
    listening: &[(SocketAddr, String)],
    should_be_open: bool,
) -> Finding {
    let exact = listening.iter().find(|(address, _)| *address == wanted);
    let clashing = listening.iter().find(|(address, _)| addresses_clash(*address, wanted));
    let Some((open, inode)) = exact.or(clashing) else {
        if should_be_open && wanted.port() != 0 {
            return warning(
                PORT_CHECK_NAME,
                format!("{key} {wanted} is configured, but the node does not listen there"),
                RESTART_REMEDY,
            );
        }
        return ok(PORT_CHECK_NAME, format!("{key} {wanted} is free"));
    };
    match socket_owner(inode) {
        Some((_, name)) if ALLOWED_PORT_OWNERS.contains(&name.as_str()) && !is_socket_for(wanted, *open) => {
            warning(PORT_CHECK_NAME, format!("{key} {wanted} is configured, but {name} holds {open}"), RESTART_REMEDY)
        }
        Some((_, name)) if ALLOWED_PORT_OWNERS.contains(&name.as_str()) => {
            ok(PORT_CHECK_NAME, format!("{key} {wanted} is held by {name}"))
        }
        Some((pid, name)) => problem(
            PORT_CHECK_NAME,
            format!("{key} {wanted} is in use by {name} (process {pid})"),
            format!("stop that process, or give {key} another port"),
        ),
        None => unknown(
            PORT_CHECK_NAME,
            format!("{key} {wanted} is in use; only root can see by which process"),
            SUDO_REMEDY,
        ),
    }
}

fn addresses_clash(a: SocketAddr, b: SocketAddr) -> bool {
    let ips_overlap = a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() == b.port() && ips_overlap
}

/// Returns the process that listens on this address.
pub(super) fn port_owner(address: SocketAddr) -> Option<(u32, String)> {
    let listening = listening_sockets(Path::new("/proc/self"));
    let (_, inode) = listening.iter().find(|(found, _)| *found == address)?;
    socket_owner(inode)
}

/// Returns the id and the name of every process.
fn list_processes() -> Vec<(u32, String)> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let mut processes = Vec::new();
    for pid in pids {
        if let Ok(name) = fs::read_to_string(format!("/proc/{pid}/comm")) {
            processes.push((pid, name.trim_end().to_owned()));
        }
    }
    processes
}

/// Returns the process that has this socket open. If there are several, prefers konsuld or systemd.
fn socket_owner(inode: &str) -> Option<(u32, String)> {
    let has = |pid: u32| open_sockets(Path::new(&format!("/proc/{pid}"))).any(|open| open == inode);
    let mut holders: Vec<_> = list_processes().into_iter().filter(|(pid, _)| has(*pid)).collect();
    holders.sort_by_key(|(_, name)| !ALLOWED_PORT_OWNERS.contains(&name.as_str()));
    holders.into_iter().next()
}

/// Checks the names in the configuration and those of the cluster's members.
pub(super) async fn check_name_resolution(settings: &DaemonSettings, members: Vec<String>) -> Finding {
    const CHECK_NAME: &str = "names";
    let of_members = members.into_iter().map(|address| ("a member", address));
    let names: BTreeSet<(&str, String)> = settings.host_names().into_iter().chain(of_members).collect();
    let mut bad = Vec::new();
    for (key, name) in &names {
        let response = tokio::time::timeout(DNS_TIMEOUT, tokio::net::lookup_host(name.as_str())).await;
        match response {
            Ok(Ok(addresses)) => {
                if addresses.count() == 0 {
                    bad.push(format!("{name} ({key}): no address"));
                }
            }
            Ok(Err(error)) => bad.push(format!("{name} ({key}): {error}")),
            Err(_) => bad.push(format!("{name} ({key}): the resolver does not answer")),
        }
    }
    if !bad.is_empty() {
        let remedy = "correct the name, /etc/hosts or /etc/resolv.conf; every node has to resolve it";
        return problem(CHECK_NAME, bad.join("; "), remedy);
    }
    match names.len() {
        0 => ok(CHECK_NAME, "the configuration contains no names"),
        count => ok(CHECK_NAME, format!("{count} of {count} resolve")),
    }
}

/// Reports that Konsul and systemd-resolved ask each other for unknown names.
pub(super) fn check_recursor_loop(settings: &DaemonSettings) -> Option<Finding> {
    let recursor = settings.recursors().into_iter().find(|recursor| recursor.starts_with(SYSTEMD_RESOLVED_ADDRESS))?;
    if !has_resolved_drop_in() {
        return None;
    }
    let found = format!("{recursor} sends queries back to Konsul, so each name that does not exist takes 4 s");
    Some(warning("recursors", found, "set dns.recursors to the servers that `resolvectl dns` shows, or remove the key"))
}

fn has_resolved_drop_in() -> bool {
    Path::new(SYSTEMD_RESOLVED_DROP_IN).symlink_metadata().is_ok()
}

/// Returns a file of a resolver that names a port of Konsul's DNS interface.
fn resolver_file_for_konsul(settings: &DaemonSettings) -> Option<PathBuf> {
    let addresses = settings.listen_addresses().into_iter().filter(|(key, _)| *key == "dns.listen");
    let ports: Vec<String> =
        addresses.flat_map(|(_, at)| ['#', '@', ':'].map(|mark| format!("{mark}{}", at.port()))).collect();
    let names_port = |line: &str| !line.trim_start().starts_with('#') && ports.iter().any(|port| line.contains(port));
    let mut files = RESOLVER_CONFIG_PATHS.into_iter().flat_map(files_at);
    files.find(|file| fs::read_to_string(file).is_ok_and(|text| text.lines().any(names_port)))
}

/// Returns the entries of this path if it is a directory, and then the path itself.
fn files_at(path: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    if let Ok(entries) = fs::read_dir(path) {
        files.extend(entries.flatten().map(|entry| entry.path()));
    }
    files.push(PathBuf::from(path));
    files
}

/// Checks whether applications on this host find services by name.
pub(super) async fn check_service_dns(settings: &DaemonSettings) -> Finding {
    const CHECK_NAME: &str = "dns";
    let name = format!("{SERVER_SERVICE_NAME}.service.{}", settings.domain());
    let response = tokio::time::timeout(DNS_TIMEOUT, tokio::net::lookup_host((name.as_str(), 0))).await;
    if let Ok(Ok(mut addresses)) = response
        && addresses.next().is_some()
    {
        return ok(CHECK_NAME, format!("applications on this host resolve {name}"));
    }
    if has_resolved_drop_in() {
        let remedy =
            "systemctl restart systemd-resolved; if that does not help: resolvectl query, and konsulctl health";
        return problem(CHECK_NAME, format!("{SYSTEMD_RESOLVED_DROP_IN} exists, but {name} is not found"), remedy);
    }
    if let Some(file) = resolver_file_for_konsul(settings) {
        let found = format!("{} sends queries to Konsul, but {name} is not found", file.display());
        let remedy = "check that this resolver runs and is the first one in /etc/resolv.conf, which NetworkManager rewrites; see \
                      /usr/share/doc/konsul/daemon/docs/dns.md";
        return problem(CHECK_NAME, found, remedy);
    }
    let how = "/usr/share/doc/konsul/daemon/docs/dns.md describes how to configure it";
    ok(CHECK_NAME, format!("the resolver of this host does not query Konsul; {how}"))
}
