//! Addresses of servers: `http://host:port`, `https://host:port`, `host:port`, `host`, or `unix:///path` of a socket on this host.

use crate::{
    client::{connection::Stream, profile, tls},
    exit::usage_error,
};
use rustix::fs::{Access, access};
use std::{
    fmt,
    fs::File,
    io,
    net::Ipv6Addr,
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};
use tokio::{net::UnixStream, time::timeout};

/// The port of Consul's HTTP API, unless the configuration names another one.
pub(crate) const DEFAULT_HTTP_PORT: u16 = 8500;
/// The port of Consul's HTTPS API.
const DEFAULT_HTTPS_PORT: u16 = 8501;
/// The socket on which konsuld listens for administrators of its host.
pub(crate) const ADMIN_SOCKET: &str = "/run/konsul/admin.sock";
/// The admin socket on a host without the packages, in the default data directory.
const DATA_DIR_ADMIN_SOCKET: &str = "/var/lib/konsul/admin.sock";

/// The default port for connections between nodes.
const PEER_PORT: u16 = 8300;

/// The source of the servers' addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AddressOrigin {
    /// The command line.
    Flag,
    /// An environment variable.
    Variable(&'static str),
    /// The user's profile.
    Profile,
    /// The default address, because nothing names another one.
    Default,
}

impl fmt::Display for AddressOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag => f.write_str("address from --server"),
            Self::Variable(name) => write!(f, "address from {name}"),
            Self::Profile => write!(f, "address from {}", profile::USUAL_PATH),
            Self::Default => f.write_str("the default address"),
        }
    }
}

/// The address of one HTTP API.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum ServerAddress {
    Tcp {
        /// A name or an IP address, without brackets.
        host: String,
        port: u16,
        /// Whether the connection uses TLS.
        tls: bool,
    },
    Unix(PathBuf),
}

impl ServerAddress {
    /// Returns the default server: the admin socket if this user may use it, otherwise the HTTP port of this host.
    pub(crate) fn of_this_host() -> Self {
        let may_use = |path: &&str| access(*path, Access::WRITE_OK).is_ok();
        match [ADMIN_SOCKET, DATA_DIR_ADMIN_SOCKET].into_iter().find(may_use) {
            Some(path) => Self::Unix(path.into()),
            None => Self::Tcp { host: "127.0.0.1".to_owned(), port: DEFAULT_HTTP_PORT, tls: false },
        }
    }

    /// Returns whether this process uses a profile that names this server.
    pub(super) fn is_in_profile(&self) -> bool {
        let is_this_server = |text: &String| text.parse::<Self>().is_ok_and(|named| named == *self);
        profile::active().is_some_and(|profile| profile.content.servers.iter().any(is_this_server))
    }

    /// Suggests a correction of this address, if no HTTP API answers there.
    pub(crate) fn correction_hint(&self) -> Option<String> {
        let Self::Tcp { host, port, .. } = self else { return None };
        if *port == PEER_PORT {
            return Some(format!("port {PEER_PORT} is for connections between nodes; clients use {DEFAULT_HTTP_PORT}"));
        }
        // `::1:8500` is a valid address without a port, but probably one with a port is meant.
        let (address, last) = host.rsplit_once(':')?;
        let is_port = last.len() >= 4 && last.parse::<u16>().is_ok();
        (is_port && address.parse::<Ipv6Addr>().is_ok()).then(|| format!("did you mean http://[{address}]:{last}?"))
    }

    /// Returns the value of the `Host` header.
    pub(crate) fn authority(&self) -> String {
        match self {
            Self::Tcp { host, port, .. } if host.contains(':') => format!("[{host}]:{port}"),
            Self::Tcp { host, port, .. } => format!("{host}:{port}"),
            Self::Unix(_) => "localhost".to_owned(),
        }
    }

    /// Opens a stream to the server. The time limit begins after the lookup of the name, and again for TLS.
    pub(crate) async fn connect(&self, within: Duration) -> io::Result<Stream> {
        let late = |_elapsed| io::Error::new(io::ErrorKind::TimedOut, format!("no connection within {within:?}"));
        match self {
            Self::Tcp { host, tls, .. } => {
                let (stream, _) = konsul_net::connect(&self.authority(), within).await?;
                stream.set_nodelay(true)?;
                if *tls {
                    return Ok(Box::new(timeout(within, tls::connect(host, stream)).await.map_err(late)??));
                }
                Ok(Box::new(stream))
            }
            Self::Unix(path) => Ok(Box::new(timeout(within, connect_unix(path)).await.map_err(late)??)),
        }
    }
}

/// Connects to a socket whose path may be longer than the 107 bytes for which its address has space.
async fn connect_unix(path: &Path) -> io::Result<UnixStream> {
    match (path.parent(), path.file_name()) {
        (Some(dir), Some(name)) if path.as_os_str().len() > 107 => {
            let dir = File::open(dir)?;
            UnixStream::connect(Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string()).join(name)).await
        }
        _ => UnixStream::connect(path).await,
    }
}

/// Returns the prefix of commands for administrators: `sudo ` if the packages have created the admin socket and this user is not root.
pub(crate) fn sudo_prefix() -> &'static str {
    let is_root = rustix::process::geteuid().is_root() && std::env::var_os("SUDO_USER").is_none();
    if is_root || !Path::new(ADMIN_SOCKET).exists() { "" } else { "sudo " }
}

/// Returns the name of this host, or an empty text if it is unknown.
pub(crate) fn host_name() -> String {
    // `ProcSubset=pid` hides the first file from a unit.
    let name =
        std::fs::read_to_string("/proc/sys/kernel/hostname").or_else(|_| std::fs::read_to_string("/etc/hostname"));
    name.unwrap_or_default().trim().to_owned()
}

/// Returns the servers that the environment names, otherwise those of the user's profile, otherwise that of this host.
pub(crate) fn default_servers() -> anyhow::Result<(Vec<ServerAddress>, AddressOrigin)> {
    // Consul's own variable is read second. A host that is set up for Consul's clients needs no other setting.
    if let Some((variable, addresses)) = tls::first_set_variable(&["KONSUL_HTTP_ADDR", "CONSUL_HTTP_ADDR"]) {
        // Consul's clients use `https://` for such an address if another variable enables TLS.
        let is_tls = variable == "CONSUL_HTTP_ADDR" && tls::is_https_default();
        let server = |address: &str| {
            if is_tls && !address.contains("://") { format!("https://{address}").parse() } else { address.parse() }
        };
        let servers: Result<Vec<ServerAddress>, String> = addresses.split(',').map(server).collect();
        let servers = servers.map_err(|e| usage_error(format!("{variable}: {e}")))?;
        return Ok((servers, AddressOrigin::Variable(variable)));
    }
    let this_host = ServerAddress::of_this_host();
    // The commands and units of a host's administrators are about that host, whatever their home directory contains.
    if !matches!(this_host, ServerAddress::Unix(_))
        && let Some(profile) = profile::activate()?
    {
        let servers: Result<Vec<ServerAddress>, String> =
            profile.content.servers.iter().map(|text| text.parse()).collect();
        let servers = servers.map_err(|why| usage_error(format!("{}: {why}", profile.path.display())))?;
        return Ok((servers, AddressOrigin::Profile));
    }
    Ok((vec![this_host], AddressOrigin::Default))
}

impl fmt::Display for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { tls, .. } => write!(f, "{}://{}", if *tls { "https" } else { "http" }, self.authority()),
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
        }
    }
}

impl FromStr for ServerAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || {
            format!(
                "'{text}' is not the address of a server; write it like http://127.0.0.1:8500, or like unix:///run/konsul/admin.sock"
            )
        };
        let (tls, rest) = match text.split_once("://") {
            None => (false, text),
            Some(("http", rest)) => (false, rest),
            Some(("https", rest)) => (true, rest),
            Some(("unix", path)) if Path::new(path).is_absolute() => return Ok(Self::Unix(path.into())),
            Some(_) => return Err(wrong()),
        };
        let rest = rest.trim_end_matches('/');
        let (host, port) = split_host_port(rest).ok_or_else(wrong)?;
        let port = match port {
            Some(port) => port.parse().map_err(|_| wrong())?,
            None if tls => DEFAULT_HTTPS_PORT,
            None => DEFAULT_HTTP_PORT,
        };
        if host.is_empty() || host.contains(['/', '?', '#', '@', ' ']) {
            return Err(wrong());
        }
        Ok(Self::Tcp { host: host.to_owned(), port, tls })
    }
}

/// Splits an authority into the host and an optional port. Returns `None` if a bracket is not closed, or is followed by anything but a
/// colon.
fn split_host_port(authority: &str) -> Option<(&str, Option<&str>)> {
    if let Some(rest) = authority.strip_prefix('[') {
        let (host, after) = rest.split_once(']')?;
        return match after.strip_prefix(':') {
            Some(port) => Some((host, Some(port))),
            None if after.is_empty() => Some((host, None)),
            None => None,
        };
    }
    match authority.split_once(':') {
        None => Some((authority, None)),
        Some((host, port)) if !port.contains(':') => Some((host, Some(port))),
        // This is an IPv6 address without brackets, so no colon separates a port.
        Some(_) => Some((authority, None)),
    }
}

#[cfg(test)]
mod tests {
    use super::{ServerAddress, connect_unix};

    #[tokio::test]
    async fn the_path_of_a_socket_may_be_long() {
        let dir = tempfile::tempdir().expect("a directory");
        let long = dir.path().join("d".repeat(120));
        std::fs::create_dir(&long).expect("a directory");
        let _listener = std::os::unix::net::UnixListener::bind(dir.path().join("s")).expect("listen");
        std::fs::rename(dir.path().join("s"), long.join("s")).expect("move the socket");
        connect_unix(&long.join("s")).await.expect("connect");
    }

    #[test]
    fn server_addresses_are_parsed_in_every_common_notation() {
        for (text, expected) in [
            ("http://10.0.0.1:8501", "http://10.0.0.1:8501"),
            ("http://10.0.0.1:8501/", "http://10.0.0.1:8501"),
            ("10.0.0.1:8501", "http://10.0.0.1:8501"),
            ("node1", "http://node1:8500"),
            ("http://[::1]:8501", "http://[::1]:8501"),
            ("[::1]", "http://[::1]:8500"),
            ("::1", "http://[::1]:8500"),
            ("https://n1.example.net", "https://n1.example.net:8501"),
            ("https://[::1]:443/", "https://[::1]:443"),
            ("unix:///run/konsul/admin.sock", "unix:///run/konsul/admin.sock"),
        ] {
            let server: Result<ServerAddress, String> = text.parse();
            assert_eq!(server.map(|s| s.to_string()), Ok(expected.to_owned()), "{text}");
        }
        let hint = |text: &str| text.parse::<ServerAddress>().expect("a server").correction_hint();
        assert_eq!(hint("http://::1:8500").as_deref(), Some("did you mean http://[::1]:8500?"));
        assert_eq!(hint("n1:8300").as_deref(), Some("port 8300 is for connections between nodes; clients use 8500"));
        for fine in ["n1", "[::1]:8500", "http://[2001:db8::5]:8501", "2001:db8::5", "unix:///run/konsul/admin.sock"] {
            assert_eq!(hint(fine), None, "{fine}");
        }
        let wrong = ["", "http://", "ftp://x", "http://x:port", "http://x:70000", "http://x/v1", "[::1"];
        for text in wrong.into_iter().chain(["unix://", "unix://run/konsul/admin.sock"]) {
            assert!(text.parse::<ServerAddress>().is_err(), "{text} was accepted");
        }
    }
}
