//! The addresses at which clients reach Consul, and the side ports on which either system runs while it does not have them.

use crate::{client::server::ServerAddress, migration::effect_traits::PortTarget};
use serde::{Deserialize, Serialize};
use std::net::{Ipv4Addr, SocketAddr};

/// The port on which hosts reach the servers of Konsul. It stays, so that no later step has to change it.
pub(crate) const PEER_PORT: u16 = 18300;

/// A protocol for clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Protocol {
    Http,
    Https,
    Dns,
}

impl Protocol {
    pub(super) const ALL: [Self; 3] = [Self::Http, Self::Https, Self::Dns];

    /// Returns its name in the settings of both systems.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::Dns => "dns",
        }
    }

    fn standard_port(self) -> u16 {
        match self {
            Self::Http => 8500,
            Self::Https => 8501,
            Self::Dns => 8600,
        }
    }

    /// Returns the port that Consul opens unless it is configured otherwise.
    pub(super) fn port_open_by_default(self) -> Option<u16> {
        match self {
            Self::Http | Self::Dns => Some(self.standard_port()),
            Self::Https => None,
        }
    }

    pub(super) fn konsul_side_address(self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, 10_000 + self.standard_port()).into()
    }

    pub(super) fn consul_side_port(self) -> u16 {
        20_000 + self.standard_port()
    }
}

/// An address for clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClientPort {
    pub(super) protocol: Protocol,
    pub(super) address: SocketAddr,
}

impl ClientPort {
    /// Returns the address to connect to.
    pub(super) fn address_of(self, target: PortTarget) -> SocketAddr {
        let ip = if self.address.ip().is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { self.address.ip() };
        match target {
            PortTarget::KonsulSidePort => self.protocol.konsul_side_address(),
            PortTarget::ConsulSidePort => SocketAddr::new(ip, self.protocol.consul_side_port()),
            PortTarget::PortOwner => SocketAddr::new(ip, self.address.port()),
        }
    }

    pub(super) fn server_for(self, target: PortTarget) -> ServerAddress {
        let address = self.address_of(target);
        ServerAddress::Tcp {
            host: address.ip().to_string(),
            port: address.port(),
            tls: self.protocol == Protocol::Https,
        }
    }
}
