//! Derives everything that Konsul needs on this host from the running Consul. Changes nothing.

use super::{
    installation::{Installation, Service, client, http_port},
    konsul_toml::{Config, DEFAULT_TOKEN, Facts, of_tls},
    ports::{Port, Protocol},
    surroundings::{self, Variables},
    system::{self, Readers},
};
use crate::{
    checksum::Checksum,
    client::Client,
    cmd::{
        acl::import::default_token,
        migrate::consul::{
            configuration::{self, Document},
            definitions::Watch,
            effects,
            process::{self, Process},
            settings,
        },
        migrate::{
            loss::{LossKind, Losses},
            seam::Target,
        },
        transfer::{Datacenters, Item},
    },
    exit::unmet,
    file, hcl, json,
    server::{self, Server},
    tls::{self, Identity},
};
use anyhow::Context as _;
use hyper::header::HeaderValue;
use nix::unistd::User;
use serde_json::Value;
use std::{
    collections::BTreeSet,
    io::Write as _,
    net::{IpAddr, SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    process::Command,
};

pub(crate) const CONFIG: &str = "/etc/konsul/konsul.toml";
const SERVER_PORT: u16 = 8300;

/// A file for Konsul.
pub(crate) struct File {
    pub(crate) path: PathBuf,
    pub(crate) content: Vec<u8>,
    pub(crate) readers: Readers,
}

pub(crate) struct Setup {
    pub(crate) installation: Installation,
    pub(crate) files: Vec<File>,
}

/// The parts of a setup that its steps add to.
struct SetupDraft<'d> {
    documents: &'d [Document],
    working_dir: &'d Path,
    /// The ids of Consul's user and group.
    owner: (u32, u32),
    files: Vec<File>,
    losses: Vec<String>,
}

impl Setup {
    pub(crate) async fn derive() -> anyhow::Result<Self> {
        let process = only_agent()?;
        let service = service(&process).await?;
        let documents = service.configuration();
        if let Some(Document { origin, settings: Err(error) }) = documents.iter().find(|it| it.settings.is_err()) {
            return Err(unmet(format!("read {origin}: {error}")));
        }
        let text = |name| configuration::text(&documents, name).map(|(text, _)| text);
        let listeners = process.listeners()?;
        let mut ports = ports(&documents, &listeners);
        let api = api(&ports).context("Consul has no port for HTTP")?;
        let identity = identity(&documents, &service.working_dir);
        tls::only_to_own_host(identity.clone());
        let consul = client(api, Target::Owner, HeaderValue::from_static(""));
        let datacenters = Datacenters::read(&consul).await?;
        let items = effects::forecast(&documents, &datacenters).into_iter();
        let losses = items.chain(surroundings::forecast(&process, &documents).await?).filter_map(Item::loss).collect();
        let mut draft = SetupDraft {
            documents: &documents,
            working_dir: &service.working_dir,
            owner: process.owner()?,
            files: Vec::new(),
            losses,
        };
        draft.check_ports(&mut ports);
        let default = default_token(&consul).await?;
        let name = text("node_name").map_or_else(server::host_name, str::to_owned);
        let is_server = text("server") == Some("true");
        let peer = if is_server { Some(peer(&documents, &listeners, &consul).await?) } else { None };
        let datacenter = &datacenters.own;
        let facts = Facts { name: &name, datacenter, ports: &ports, peer, has_default_token: default.is_some() };
        let mut config = Config::of(&documents, &facts)?;
        pin_dns_defaults(&mut config, &documents);
        draft.certificates(&mut config, ports.iter().any(|port| port.protocol == Protocol::Https))?;
        draft.add(CONFIG, config.text(), Readers::All);
        if let Some(token) = &default {
            draft.add(DEFAULT_TOKEN, json::text(token, "SecretID"), Readers::Konsul);
        }
        let watches = draft.watches(http_port(&ports).at(Target::Owner), &surroundings::variables(&process)?);
        let of_dns = match text("acl.tokens.dns") {
            Some(secret) => Some(client(api, Target::Owner, secret.parse()?).get::<Value>("/v1/acl/token/self").await?),
            None => default,
        };
        let dns_token = of_dns.map(|token| json::text(&token, "AccessorID").to_owned());
        let SetupDraft { files, losses, .. } = draft;
        let losses = Losses::of(LossKind::Settings, losses);
        let mut checksum = Checksum::default();
        files.iter().try_for_each(|file| checksum.write_all(&file.content))?;
        let checksum = checksum.into_hex();
        let installation =
            Installation { name, is_server, service, ports, api, identity, watches, dns_token, losses, checksum };
        Ok(Self { installation, files })
    }
}

/// Without a value of its own, an agent of Consul uses the default, but one of Konsul uses the value of its server.
fn pin_dns_defaults(config: &mut Config, documents: &[Document]) {
    for (_, key, _) in settings::copied().filter(|(name, ..)| configuration::text(documents, name).is_none()) {
        let value: toml::Value = match key {
            "dns.domain" => "consul".into(),
            "dns.node_ttl" | "dns.service_ttl" | "dns.soa_minimum" | "dns.max_stale" => "0s".into(),
            "dns.only_passing" => false.into(),
            "dns.udp_answers_max" => 3.into(),
            _ => continue,
        };
        config.set(key, value, "Consul's default");
    }
}

fn only_agent() -> anyhow::Result<Process> {
    let mut agents = process::agents()?;
    match (agents.pop(), agents.is_empty()) {
        (Some(agent), true) => Ok(agent),
        (Some(_), false) => Err(unmet("several agents of Consul run on this host, and only one can be replaced")),
        (None, _) => Err(unmet("no agent of Consul runs on this host; start it first")),
    }
}

async fn service(process: &Process) -> anyhow::Result<Service> {
    let unit = process.unit().ok_or_else(|| {
        unmet("Consul does not run as a service of systemd on this host; /usr/share/doc/konsul/daemon/docs/from-consul.md describes this case")
    })?;
    if let Some(why) = surroundings::shared_unit(process).await? {
        return Err(unmet(format!("{unit}: {why}")));
    }
    let mut service = Service {
        is_enabled: system::systemctl(&["is-enabled", &unit]).await.is_ok(),
        unit,
        binary: process.link("exe")?.display().to_string(),
        arguments: process.arguments.clone(),
        working_dir: process.link("cwd")?,
        data_dir: PathBuf::new(),
    };
    let documents = service.configuration();
    let (data_dir, _) = configuration::text(&documents, "data_dir").ok_or_else(|| unmet("Consul has no data_dir"))?;
    service.data_dir = service.working_dir.join(data_dir);
    Ok(service)
}

fn configured_port(documents: &[Document], name: &str, default: Option<u16>) -> Option<u16> {
    configuration::text(documents, &format!("ports.{name}")).map_or(default, |(port, _)| port.parse().ok())
}

fn ports(documents: &[Document], listeners: &BTreeSet<SocketAddr>) -> Vec<Port> {
    let of = |protocol: Protocol| {
        let port = configured_port(documents, protocol.name(), protocol.default_port());
        listeners.iter().filter(move |it| Some(it.port()) == port).map(move |it| Port { protocol, address: *it })
    };
    Protocol::ALL.into_iter().flat_map(of).collect()
}

fn api(ports: &[Port]) -> Option<Port> {
    ports.iter().copied().find(|port| port.protocol != Protocol::Dns)
}

/// Returns the agent's own certificate, which it also accepts from a client.
fn identity(documents: &[Document], working_dir: &Path) -> Option<Identity> {
    let path = |name| of_tls(documents, name).map(|(path, _)| working_dir.join(path));
    Some(Identity { cert: path("cert_file")?, key: path("key_file")? })
}

/// Returns the address of this agent. Only root and its own user can find it.
pub(crate) fn find_api(process: &Process, documents: &[Document]) -> Option<Server> {
    let api = api(&ports(documents, &process.listeners().ok()?))?;
    tls::only_to_own_host(identity(documents, &process.dir.join("cwd")));
    Some(api.server(Target::Owner))
}

/// Returns the address on which a server listens for the others, and the one that they connect to.
async fn peer(
    documents: &[Document],
    listeners: &BTreeSet<SocketAddr>,
    consul: &Client,
) -> anyhow::Result<(IpAddr, IpAddr)> {
    let port = configured_port(documents, "server", Some(SERVER_PORT));
    let listen = listeners.iter().find(|it| Some(it.port()) == port).context("Consul has no port for servers")?;
    let configured = configuration::text(documents, "advertise_addr").and_then(|(text, _)| text.parse().ok());
    let peers: Vec<SocketAddr> = consul.get("/v1/status/peers").await?;
    let own = || peers.iter().map(SocketAddr::ip).find(|ip| UdpSocket::bind((*ip, 0)).is_ok());
    let advertised = configured.or_else(own).ok_or_else(|| unmet("this server is no member of Consul's cluster"))?;
    Ok((listen.ip(), advertised))
}

impl SetupDraft<'_> {
    fn add(&mut self, path: impl Into<PathBuf>, content: impl Into<Vec<u8>>, readers: Readers) {
        self.files.push(File { path: path.into(), content: content.into(), readers });
    }

    /// Names the ports that Konsul cannot have as Consul has them.
    fn check_ports(&mut self, ports: &mut Vec<Port>) {
        let has = |ports: &[Port], protocol| ports.iter().any(|port| port.protocol == protocol);
        if has(ports, Protocol::Https) && of_tls(self.documents, "cert_file").is_none() {
            ports.retain(|port| port.protocol != Protocol::Https);
            self.losses.push("HTTPS: its certificate is not in a file, so Konsul does not open the port".to_owned());
        }
        if !has(ports, Protocol::Http) {
            let address = Protocol::Http.konsul_aside();
            self.losses.push(format!("ports.http = -1: Konsul accepts plain HTTP at {address}"));
        }
    }

    fn certificates(&mut self, config: &mut Config, has_https: bool) -> anyhow::Result<()> {
        let documents = self.documents;
        let is_on = |found: Option<(&str, &str)>| found.is_some_and(|(value, _)| value == "true");
        let mut keys = Vec::new();
        if has_https {
            keys.extend([("cert_file", "https.cert_file"), ("key_file", "https.key_file")]);
            if is_on(of_tls(documents, "verify_incoming")) || is_on(of_tls(documents, "verify_incoming_https")) {
                // Without it, Konsul would accept clients that Consul refuses.
                of_tls(documents, "ca_file")
                    .ok_or_else(|| unmet("Konsul needs the CA of clients in one file: set ca_file"))?;
                keys.push(("ca_file", "https.client_ca_file"));
            }
        }
        if is_on(configuration::text(documents, "enable_agent_tls_for_checks")) {
            keys.extend([("cert_file", "agent.check_cert_file"), ("key_file", "agent.check_key_file")]);
            keys.push(("ca_file", "agent.check_ca_file"));
        }
        for (name, key) in keys {
            let Some((path, origin)) = of_tls(documents, name) else { continue };
            let path = self.readable(&self.working_dir.join(path), name)?;
            config.set(key, path.display().to_string(), &format!("{name} in {origin}"));
        }
        Ok(())
    }

    /// Returns the path if Konsul may read it, and otherwise that of a copy.
    fn readable(&mut self, path: &Path, name: &str) -> anyhow::Result<PathBuf> {
        let may_read = |(uid, gid): (u32, u32)| {
            let ids = [format!("--reuid={uid}"), format!("--regid={gid}")];
            let test = Command::new("setpriv").args(ids).args(["--init-groups", "test", "-r"]).arg(path).output();
            test.map(|test| test.status.success()).context("run setpriv")
        };
        let konsul = User::from_name("konsul").ok().flatten().context("the user konsul does not exist")?;
        // The sandbox of the service hides these directories.
        let is_hidden = ["/home", "/root", "/tmp", "/var/tmp"].iter().any(|dir| path.starts_with(dir));
        if !is_hidden && may_read((konsul.uid.as_raw(), konsul.gid.as_raw()))? {
            return Ok(path.to_owned());
        }
        // The user of Consul may be able to change its configuration, and must not gain a file by that.
        if !may_read(self.owner)? {
            return Err(unmet(format!("let the user konsul read {}, which {name} names", path.display())));
        }
        let copy = PathBuf::from(format!("/etc/konsul/tls/consul-{}.pem", name.trim_end_matches("_file")));
        self.add(&copy, file::read_regular(path).with_context(|| format!("read {}", path.display()))?, Readers::Konsul);
        let [path, shown] = [path, &copy].map(Path::display);
        self.losses.push(format!("renewals of {path}: the user konsul cannot read it, and uses the copy {shown}"));
        Ok(copy)
    }

    /// Adds the settings of a unit for each watch, whose handler runs as the user of Consul. Returns the names of the units.
    fn watches(&mut self, http: SocketAddr, variables: &Variables) -> Vec<String> {
        let (uid, gid) = self.owner;
        let mut units = Vec::new();
        for watch in configuration::values(self.documents, "watches").into_iter().flat_map(|(it, _)| it.objects()) {
            let Ok(Watch { mut arguments, request }) = Watch::of(watch) else { continue };
            let name = format!("consul-{}", units.len() + 1);
            if let Some(request) = request {
                let path = format!("/etc/konsul/watch-{name}.curl");
                self.add(&path, request, Readers::User(uid));
                arguments.push(path);
            }
            let token = hcl::scalar(watch, "token").unwrap_or_default();
            let own = format!("KONSUL_HTTP_ADDR=http://{http}\nKONSUL_HTTP_TOKEN={token}\n");
            let environment = surroundings::environment_file(variables) + &own;
            self.add(format!("/etc/konsul/watch-{name}.conf"), environment, Readers::Root);
            let words = ["/usr/bin/konsulctl", "watch"].into_iter().chain(arguments.iter().map(String::as_str));
            let line = system::command_line(words);
            let unit = format!("konsul-watch@{name}.service");
            let settings =
                format!("# A watch of Consul.\n[Service]\nUser={uid}\nGroup={gid}\nExecStart=\nExecStart={line}\n");
            self.add(format!("/etc/systemd/system/{unit}.d/50-konsul-migrate.conf"), settings, Readers::All);
            units.push(unit);
        }
        units
    }
}
