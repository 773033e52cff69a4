//! Runs the comparison on this host, and lets it pass Konsul's standby meanwhile.

use super::{
    installation::Installation,
    ports::{Port, Protocol},
    system::{self, Readers},
};
use crate::{
    client::Client,
    migration::{
        compare::{self, DnsScope, Endpoint, Listener, Scope},
        consul::{
            configuration,
            process::{self, Process},
        },
        loss::Losses,
        record::{Record, State},
        seam::Target,
    },
};
use anyhow::{anyhow, bail, ensure};
use hyper::header::HeaderValue;
use ring::rand::{SecureRandom as _, SystemRandom};
use std::{net::SocketAddr, path::PathBuf, rc::Rc, time::Duration};
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A secret that the daemon accepts for as long as this value exists.
struct Secret {
    path: PathBuf,
    value: String,
}

impl Secret {
    fn create(name: &str) -> anyhow::Result<Self> {
        let mut random = [0; 16];
        SystemRandom::new().fill(&mut random).map_err(|_| anyhow!("the operating system gives no random numbers"))?;
        let secret = Self { path: system::state_path(name), value: konsul_api::text::hex(&random) };
        system::save(&secret.path, &secret.value, Readers::Konsul)?;
        Ok(secret)
    }
}

impl Drop for Secret {
    fn drop(&mut self) {
        // A file that remains, as after a crash, is only readable for those who can also read Konsul's data.
        system::remove(&self.path).ok();
    }
}

pub(super) async fn run(host: &Installation, konsul: &Client, state: &State) -> anyhow::Result<Losses> {
    let of_http = Secret::create("comparison-http.secret")?;
    let of_dns = Secret::create("comparison-dns.secret")?;
    let id = system::run("systemctl", &["show", "--value", "--property=MainPID", "konsul.service"]).await?;
    let listeners = |is_dns: bool, secret: &Secret| -> anyhow::Result<Vec<Listener>> {
        let ports = host.ports.iter().filter(|port| (port.protocol == Protocol::Dns) == is_dns);
        ports.map(|port| listener(*port, host.service.unit.clone(), id.trim(), secret)).collect()
    };
    let documents = host.service.configuration();
    let domain =
        |name| configuration::text(&documents, name).map(|(it, _)| it.trim_matches('.')).filter(|it| !it.is_empty());
    let token = if host.is_server { state.token(konsul).await? } else { HeaderValue::from_static("") };
    let dns_token = host.dns_secret().filter(|_| !host.is_server).map(HeaderValue::try_from).transpose()?;
    let scope = Scope {
        name: &host.name,
        is_server: host.is_server,
        is_coordinator: state.coordinator == host.name,
        has_access_control: state.accessor.is_some(),
        copied_index: state.copied_index,
        http: listeners(false, &of_http)?,
        dns: DnsScope {
            listeners: listeners(true, &of_dns)?,
            domains: [domain("domain").or(Some("consul")), domain("alt_domain")]
                .into_iter()
                .flatten()
                .map(str::to_owned)
                .collect(),
            has_recursors: ["recursors", "recursor"]
                .iter()
                .any(|name| !configuration::values(&documents, name).is_empty()),
            consul: host.consul(Target::PortOwner, dns_token.clone().unwrap_or_else(|| token.clone())),
            konsul: konsul.recreate().with_token(dns_token),
        },
        consul: host.consul(Target::PortOwner, token),
        konsul,
    };
    tokio::select! {
        losses = Box::pin(compare::run(&scope)) => losses,
        () = Box::pin(step_ended(state, konsul)) => bail!("the attempt has ended during the comparison"),
    }
}

async fn step_ended(state: &State, konsul: &Client) {
    let is_later = |now: Record| now.state.attempt != state.attempt || now.state.step != state.step;
    while !Record::read(konsul).await.is_ok_and(is_later) {
        sleep(POLL_INTERVAL).await;
    }
}

fn listener(port: Port, consul_unit: String, konsul_pid: &str, secret: &Secret) -> anyhow::Result<Listener> {
    let is_encrypted = port.protocol == Protocol::Https;
    let address = port.address_of(Target::PortOwner);
    let owns_address = Rc::new(move |address| process::listens(&consul_unit, address).unwrap_or(false));
    let consul = Endpoint { address, is_encrypted, source: None, secret: None, owns_address };

    let source = Some(address.ip()).filter(|ip| ip.is_ipv4() && !ip.is_loopback());
    let address = port.address_of(Target::KonsulAside);
    // The daemon also has the sockets that systemd has opened for it.
    let daemon = Process { dir: format!("/proc/{konsul_pid}").into(), arguments: Vec::new() };
    let owns_address = Rc::new(move |address: SocketAddr| daemon.listeners().is_ok_and(|all| all.contains(&address)));
    ensure!(owns_address(address), "Konsul does not listen on {address}; `ss -lntup` shows the process that has it");
    Ok(Listener {
        consul,
        konsul: Endpoint { address, is_encrypted, source, secret: Some(secret.value.clone()), owns_address },
    })
}
