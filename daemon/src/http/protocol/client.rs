//! The client of a request: on the network, or a process on this host that may use the admin socket.

use crate::http::limits::LinkQuota;
use konsul_state::HostTokenId;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::net::unix::UCred;

/// The origin of a connection.
#[derive(Debug, Clone)]
pub(crate) enum Client {
    PlainTcp(SocketAddr),
    /// A client on the network that uses TLS, and the kind of the port that it connects to.
    Tls(SocketAddr, PortKind),
    /// An agent. It forwards the requests of its clients, and sends its own.
    Agent(Arc<AgentClient>),
    /// A server of a linked datacenter. It forwards the requests of its clients without their tokens.
    Link(Arc<LinkClient>),
    AdminSocket(ProcessCredentials),
}

/// A connection of a server in another datacenter.
#[derive(Debug)]
pub(crate) struct LinkClient {
    pub(crate) address: SocketAddr,
    /// Names the link for operators: `the link from dc2`.
    pub(crate) label: Arc<str>,
    /// SHA-256 of the link's public key.
    pub(crate) spki_hash: [u8; 32],
    pub(crate) quota: Arc<LinkQuota>,
}

/// A connection of an agent.
#[derive(Debug)]
pub(crate) struct AgentClient {
    pub(crate) address: SocketAddr,
    pub(crate) name: Arc<str>,
    /// Follows from the key that the connection has proved, so a host that takes the name gets none of these grants.
    pub(crate) token_id: HostTokenId,
    /// Whether the host has shown that it is alive since the response to its request was polled last.
    pub(crate) has_new_heartbeat: AtomicBool,
    /// Whether the catalog had an unsupported release for the host when it connected. It may have been upgraded since.
    pub(crate) was_too_old: bool,
}

/// The routes that a port serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortKind {
    Api,
    /// The routes of tenants, which programs use to get signed tokens.
    TokenIssuers,
}

/// A process, identified by the kernel when it connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProcessCredentials {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// `None` if the process is in another PID namespace.
    pub(crate) pid: Option<i32>,
}

impl From<UCred> for ProcessCredentials {
    fn from(found: UCred) -> ProcessCredentials {
        ProcessCredentials { uid: found.uid(), gid: found.gid(), pid: found.pid().filter(|pid| *pid > 0) }
    }
}

impl Client {
    /// Returns the address of a client on the network. Limits apply to it.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        match self {
            Client::PlainTcp(address) | Client::Tls(address, _) => Some(address.ip()),
            Client::Agent(host) => Some(host.address.ip()),
            Client::Link(link) => Some(link.address.ip()),
            Client::AdminSocket(_) => None,
        }
    }

    /// Returns the name under which the requests of this client are counted against the rate limit.
    pub(crate) fn rate_limit_key(&self) -> String {
        match self {
            Client::PlainTcp(address) | Client::Tls(address, _) => address.ip().to_string(),
            Client::Agent(host) => format!("host {}", host.name),
            Client::Link(link) => link.label.to_string(),
            Client::AdminSocket(_) => self.to_string(),
        }
    }

    /// Returns whether others on the network can read what the client sends.
    pub(crate) fn sends_clear_text(&self) -> bool {
        matches!(self, Client::PlainTcp(address) if !address.ip().to_canonical().is_loopback())
    }

    /// Returns whether the client is a process of this host, or reaches it through one.
    pub(crate) fn is_on_this_host(&self) -> bool {
        match self {
            Client::PlainTcp(address) | Client::Tls(address, _) => address.ip().to_canonical().is_loopback(),
            Client::AdminSocket(_) => true,
            Client::Agent(_) | Client::Link(_) => false,
        }
    }

    /// Returns the agent that sent the request.
    pub(crate) fn agent(&self) -> Option<&AgentClient> {
        match self {
            Client::Agent(host) => Some(host),
            Client::PlainTcp(_) | Client::Tls(..) | Client::Link(_) | Client::AdminSocket(_) => None,
        }
    }

    /// Returns whether this is an agent or a linked server. Such a client caches responses, accepts differences, and can use another
    /// server, but cannot follow a redirect.
    pub(crate) fn is_proxy(&self) -> bool {
        matches!(self, Client::Agent(_) | Client::Link(_))
    }

    /// Describes the client for the audit if it has no token. Only the address is known of a client on the network.
    pub(crate) fn audit_name(&self) -> String {
        match self {
            Client::PlainTcp(_) | Client::Tls(..) => "http client".to_owned(),
            Client::Agent(host) => format!("agent {}", host.name),
            Client::Link(link) => link.label.to_string(),
            Client::AdminSocket(ProcessCredentials { uid, gid, pid: Some(pid) }) => {
                format!("uid {uid} gid {gid} pid {pid}")
            }
            Client::AdminSocket(ProcessCredentials { uid, gid, pid: None }) => format!("uid {uid} gid {gid}"),
        }
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Client::PlainTcp(address) | Client::Tls(address, _) => address.fmt(f),
            Client::Agent(host) => host.address.fmt(f),
            Client::Link(link) => link.address.fmt(f),
            Client::AdminSocket(_) => f.write_str("admin socket"),
        }
    }
}
