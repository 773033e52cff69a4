//! What `prepare` has learned about Consul on this host. It is stored, because Consul does not run after the switch.

use super::{config::konsul_toml::DEFAULT_TOKEN_PATH, ports::ClientPort, system};
use crate::{
    client::{
        Client,
        server::{ADMIN_SOCKET, ServerAddress},
        tls::{self, ClientCertFiles},
    },
    exit::precondition_error,
    file,
    migration::{
        consul::{
            configuration::{self, ConfigSource},
            process,
        },
        effect_traits::PortTarget,
        loss::Losses,
        record::{HostReport, PROTOCOL_VERSION, proof_of_dns_token},
    },
};
use anyhow::Context as _;
use hyper::header::HeaderValue;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The service of Consul.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ConsulUnit {
    pub(super) unit: String,
    pub(super) is_enabled: bool,
    pub(super) binary: String,
    /// The words after `agent`.
    pub(super) arguments: Vec<String>,
    pub(super) working_dir: PathBuf,
    pub(super) data_dir: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConsulInstallation {
    pub(crate) name: String,
    pub(crate) is_server: bool,
    pub(super) service: ConsulUnit,
    /// The addresses for clients that Konsul takes over.
    pub(super) ports: Vec<ClientPort>,
    /// The address at which konsulctl reaches Consul.
    pub(super) api: ClientPort,
    /// The certificate that konsulctl shows there, if it is asked for one.
    pub(super) identity: Option<ClientCertFiles>,
    /// The units that replace Consul's watches.
    pub(super) watches: Vec<String>,
    /// The accessor of the token with which the agent answers DNS queries.
    pub(super) dns_token: Option<String>,
    /// The settings that stay behind.
    #[serde(flatten)]
    pub(crate) losses: Losses,
    /// The checksum of the files that were derived from Consul's configuration.
    pub(super) checksum: String,
}

/// Returns a client for the admin socket of Konsul, which is the same before and after the switch.
pub(crate) fn konsul_admin_client() -> Client {
    Client::new(vec![ServerAddress::Unix(ADMIN_SOCKET.into())], REQUEST_TIMEOUT)
}

/// Returns a client that sends this token, and not that of the environment.
pub(super) fn client_with_token(port: ClientPort, target: PortTarget, token: HeaderValue) -> Client {
    Client::new(vec![port.server_for(target)], REQUEST_TIMEOUT).with_token(Some(token))
}

/// Returns a client that only talks to the agent in this unit. While Consul is down, any user can open its port to collect tokens.
pub(super) fn client_pinned_to_unit(unit: String, port: ClientPort, target: PortTarget, token: HeaderValue) -> Client {
    client_with_token(port, target, token).with_port_owner_check(Arc::new(move || {
        match process::unit_listens_on(&unit, port.address_of(target)) {
            Ok(true) => Ok(()),
            Ok(false) => Err(format!("{unit} does not listen there")),
            Err(error) => Err(format!("{error:#}")),
        }
    }))
}

impl ConsulUnit {
    /// Returns whether this path is in a directory that is removed with Consul.
    pub(super) fn owns_path(&self, path: &Path) -> bool {
        path.starts_with(&self.data_dir)
            || configuration::config_dirs(&self.arguments)
                .iter()
                .any(|dir| path.starts_with(self.working_dir.join(dir)))
            || file::parent_dir(path).iter().any(|name| name == "consul" || name == "consul.d")
    }

    pub(super) fn read_config_sources(&self) -> Vec<ConfigSource> {
        configuration::read_agent_config(&self.arguments, Path::new("/"), &self.working_dir)
    }
}

impl ConsulInstallation {
    pub(crate) fn path() -> PathBuf {
        system::state_path("installation.json")
    }

    pub(crate) fn load() -> anyhow::Result<Self> {
        let path = Self::path();
        match fs::read(&path) {
            Ok(bytes) => {
                let host: Self = serde_json::from_slice(&bytes).with_context(|| format!("read {}", path.display()))?;
                tls::assume_local_connections(host.identity.clone());
                Ok(host)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(precondition_error("this host is not prepared; run `sudo konsulctl migrate prepare` here first"))
            }
            Err(error) => Err(precondition_error(format!("read {}: {error}; use sudo", path.display()))),
        }
    }

    /// Returns the secret of the token with which the agent answers DNS queries.
    pub(super) fn dns_token_secret(&self) -> Option<String> {
        self.dns_token.as_ref()?;
        match configuration::effective_setting(&self.service.read_config_sources(), "acl.tokens.dns") {
            Some((secret, _)) if !secret.is_empty() => Some(secret.to_owned()),
            Some(_) | None => Some(fs::read_to_string(DEFAULT_TOKEN_PATH).ok()?.trim().to_owned()),
        }
    }

    /// Returns the part of this host's report that does not depend on the step.
    pub(crate) fn base_report(&self) -> HostReport {
        HostReport {
            version: PROTOCOL_VERSION,
            is_server: self.is_server,
            dns_token: self.dns_token.clone(),
            dns_token_proof: self.dns_token_secret().map(|secret| proof_of_dns_token(&self.name, &secret)),
            ..HostReport::default()
        }
    }

    /// Returns a client for Consul, which has its own ports or runs on side ports.
    pub(crate) fn consul_client(&self, target: PortTarget, token: HeaderValue) -> Client {
        client_pinned_to_unit(self.service.unit.clone(), self.api, target, token)
    }

    /// Returns whether Consul on this host knows a leader, and its access control works. The leader is known first, so both are checked.
    pub(crate) async fn has_consul_started(&self, target: PortTarget) -> bool {
        let consul = self.consul_client(target, HeaderValue::from_static(""));
        let consul = consul.with_servers(consul.servers().to_vec(), Duration::from_secs(1));
        let has_leader = consul.get::<String>("/v1/status/leader").await.is_ok_and(|leader| !leader.is_empty());
        if !has_leader {
            return false;
        }
        match consul.get::<Value>("/v1/acl/token/self").await {
            Ok(_) => true,
            // A refusal also shows that Consul has started: access control is off (401), or rejects the request (403).
            Err(error) => matches!(error.status(), Some(401 | 403)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::ports::Protocol, *};

    #[tokio::test]
    async fn the_client_does_not_connect_if_another_process_owns_consuls_port() {
        let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        other.set_nonblocking(true).unwrap();
        let port = ClientPort { protocol: Protocol::Http, address: other.local_addr().unwrap() };
        let client = client_pinned_to_unit(
            "consul.service".to_owned(),
            port,
            PortTarget::PortOwner,
            HeaderValue::from_static("s"),
        );
        for client in [client.recreate(), client] {
            let error = client.get::<Value>("/v1/status/leader").await.unwrap_err();
            assert!(error.to_string().contains("does not listen there"), "{error}");
        }
        assert_eq!(other.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}
