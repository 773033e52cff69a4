//! What the comparison knows about this host.

use crate::client::Client;
use std::{
    net::{IpAddr, SocketAddr},
    rc::Rc,
};

/// The address of one system.
pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    pub(crate) is_encrypted: bool,
    /// The address of the client. Both systems give clients on the loopback address a special treatment.
    pub(crate) source: Option<IpAddr>,
    /// Lets requests pass Konsul's standby.
    pub(crate) standby_bypass_secret: Option<String>,
    /// Returns whether the system owns an address, so that it may get tokens there.
    pub(crate) owns_address: Rc<dyn Fn(SocketAddr) -> bool>,
}

/// A listener of Consul, and the side port of Konsul that stands for it.
pub(crate) struct ListenerPair {
    pub(crate) consul: Endpoint,
    pub(crate) konsul: Endpoint,
}

pub(crate) struct DnsComparisonScope {
    pub(crate) listeners: Vec<ListenerPair>,
    pub(crate) domains: Vec<String>,
    pub(crate) has_recursors: bool,
    /// Whether an answer has only a random part of the addresses, also over TCP.
    pub(crate) limits_addresses: bool,
    /// Clients that may read the services and queries that DNS can.
    pub(crate) consul: Client,
    pub(crate) konsul: Client,
}

pub(crate) struct ComparisonScope<'s> {
    pub(crate) name: &'s str,
    pub(crate) is_server: bool,
    pub(crate) is_coordinator: bool,
    pub(crate) has_access_control: bool,
    /// Konsul has all that Consul has written up to this index.
    pub(crate) copied_index: u64,
    pub(crate) http_listeners: Vec<ListenerPair>,
    pub(crate) dns: DnsComparisonScope,
    /// These clients find names, and explain differences. Only those of a server may read everything.
    pub(crate) consul: Client,
    pub(crate) konsul: &'s Client,
}
