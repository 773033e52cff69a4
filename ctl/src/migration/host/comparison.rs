//! Runs the comparison on this host, and lets it pass Konsul's standby meanwhile.
//!
//! On its side ports, Konsul refuses clients until it has replaced Consul. The comparison passes with random secrets,
//! in the header `X-Konsul-Comparison` and in the EDNS option 65001. They grant no permission. Tokens go only to ports
//! that Consul's or Konsul's process owns.

use super::{
    installation::ConsulInstallation,
    ports::{ClientPort, Protocol},
    system::{self, ReadableBy},
};
use crate::{
    client::Client,
    host::program,
    migration::{
        compare::{self, ComparisonScope, DnsComparisonScope, Endpoint, ListenerPair},
        consul::{
            configuration::{self, ConfigSource},
            process::{self, ConsulProcess},
        },
        effect_traits::PortTarget,
        loss::Losses,
        record::{MigrationState, StoredMigrationState},
    },
};
use anyhow::{anyhow, bail, ensure};
use hyper::header::HeaderValue;
use ring::rand::{SecureRandom as _, SystemRandom};
use std::{net::SocketAddr, path::PathBuf, rc::Rc, time::Duration};
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A secret that the daemon accepts for as long as this value exists.
struct StandbyBypassSecret {
    path: PathBuf,
    value: String,
}

impl StandbyBypassSecret {
    fn create(name: &str) -> anyhow::Result<Self> {
        let mut random = [0; 16];
        SystemRandom::new().fill(&mut random).map_err(|_| anyhow!("the operating system gives no random numbers"))?;
        let secret = Self { path: system::state_path(name), value: konsul_api::text::hex(&random) };
        system::write_file_durably(&secret.path, &secret.value, ReadableBy::Konsul)?;
        Ok(secret)
    }
}

impl Drop for StandbyBypassSecret {
    fn drop(&mut self) {
        // A file that remains, as after a crash, is only readable for those who can also read Konsul's data.
        system::remove_file_durably(&self.path).ok();
    }
}

/// Compares the responses of Consul and Konsul on this host, and returns the differences. Fails if the step ends meanwhile.
pub(super) async fn run(host: &ConsulInstallation, konsul: &Client, state: &MigrationState) -> anyhow::Result<Losses> {
    let http_secret = StandbyBypassSecret::create("comparison-http.secret")?;
    let dns_secret = StandbyBypassSecret::create("comparison-dns.secret")?;
    let konsul_pid =
        program::run_async("systemctl", &["show", "--value", "--property=MainPID", "konsul.service"]).await?;
    let documents = host.service.read_config_sources();
    let token = if host.is_server { state.read_management_token(konsul).await? } else { HeaderValue::from_static("") };
    let dns_token = match host.dns_token_secret() {
        Some(secret) if !host.is_server => Some(HeaderValue::try_from(secret)?),
        Some(_) | None => None,
    };
    let pair =
        |port: &ClientPort, secret| listeners_to_compare(*port, host.service.unit.clone(), konsul_pid.trim(), secret);
    let http_ports = host.ports.iter().filter(|port| port.protocol != Protocol::Dns);
    let dns_ports = host.ports.iter().filter(|port| port.protocol == Protocol::Dns);
    let scope = ComparisonScope {
        name: &host.name,
        is_server: host.is_server,
        is_coordinator: state.coordinator == host.name,
        has_access_control: state.accessor.is_some(),
        copied_index: state.copied_index,
        http_listeners: http_ports.map(|port| pair(port, &http_secret)).collect::<anyhow::Result<_>>()?,
        dns: DnsComparisonScope {
            listeners: dns_ports.map(|port| pair(port, &dns_secret)).collect::<anyhow::Result<_>>()?,
            domains: dns_domains(&documents),
            has_recursors: ["recursors", "recursor"]
                .iter()
                .any(|name| !configuration::setting_values(&documents, name).is_empty()),
            limits_addresses: configuration::effective_setting(&documents, "dns_config.a_record_limit")
                .is_some_and(|(limit, _)| limit != "0"),
            consul: host.consul_client(PortTarget::PortOwner, dns_token.clone().unwrap_or_else(|| token.clone())),
            konsul: konsul.recreate().with_token(dns_token),
        },
        consul: host.consul_client(PortTarget::PortOwner, token),
        konsul,
    };
    tokio::select! {
        losses = Box::pin(compare::run(&scope)) => losses,
        () = Box::pin(wait_for_step_end(state, konsul)) => bail!("the attempt has ended during the comparison"),
    }
}

fn dns_domains(documents: &[ConfigSource]) -> Vec<String> {
    let mut domains = vec![domain_setting(documents, "domain").unwrap_or("consul").to_owned()];
    domains.extend(domain_setting(documents, "alt_domain").map(str::to_owned));
    domains
}

fn domain_setting<'d>(documents: &'d [ConfigSource], name: &str) -> Option<&'d str> {
    let (value, _) = configuration::effective_setting(documents, name)?;
    let domain = value.trim_matches('.');
    if domain.is_empty() { None } else { Some(domain) }
}

async fn wait_for_step_end(state: &MigrationState, konsul: &Client) {
    let is_later = |now: StoredMigrationState| now.state.attempt != state.attempt || now.state.step != state.step;
    while !StoredMigrationState::read(konsul).await.is_ok_and(is_later) {
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns Consul's listener on this port, and Konsul's on its side port. Fails if Konsul does not listen there.
fn listeners_to_compare(
    port: ClientPort,
    consul_unit: String,
    konsul_pid: &str,
    secret: &StandbyBypassSecret,
) -> anyhow::Result<ListenerPair> {
    let is_encrypted = port.protocol == Protocol::Https;
    let consul_address = port.address_of(PortTarget::PortOwner);
    let consul_owns = Rc::new(move |address| process::unit_listens_on(&consul_unit, address).unwrap_or(false));
    let consul = Endpoint {
        address: consul_address,
        is_encrypted,
        source: None,
        standby_bypass_secret: None,
        owns_address: consul_owns,
    };

    let source = Some(consul_address.ip()).filter(|ip| ip.is_ipv4() && !ip.is_loopback());
    let konsul_address = port.address_of(PortTarget::KonsulSidePort);
    // The daemon also has the sockets that systemd has opened for it.
    let daemon = ConsulProcess { proc_dir: format!("/proc/{konsul_pid}").into(), arguments: Vec::new() };
    let konsul_owns = Rc::new(move |address: SocketAddr| daemon.listeners().is_ok_and(|all| all.contains(&address)));
    ensure!(
        konsul_owns(konsul_address),
        "Konsul does not listen on {konsul_address}; `ss -lntup` shows the process that has it"
    );
    let konsul = Endpoint {
        address: konsul_address,
        is_encrypted,
        source,
        standby_bypass_secret: Some(secret.value.clone()),
        owns_address: konsul_owns,
    };
    Ok(ListenerPair { consul, konsul })
}
