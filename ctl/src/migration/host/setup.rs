//! Derives everything that Konsul needs on this host from the running Consul. Changes nothing.

use super::{
    config::{
        konsul_toml::{DEFAULT_TOKEN_PATH, KonsulToml, ORIGIN_RUNNING_CONSUL, RunningAgentSettings},
        self_signed,
        unit_environment::{self, Variables},
        validation,
    },
    installation::{ConsulInstallation, ConsulUnit, client_pinned_to_unit},
    ports::{ClientPort, Protocol},
    system::{self, ReadableBy},
};
use crate::{
    client::{
        Client, ClientError,
        server::{self, ServerAddress},
        tls::{self, ClientCertFiles},
    },
    exit::precondition_error,
    file,
    format::{checksum::Checksum, hcl, json},
    import::{acl::read_default_token, transfer::Datacenters},
    migration::{
        consul::{
            behavior,
            configuration::{self, ConfigSource, is_setting_enabled, tls_setting},
            definitions::ConvertedWatch,
            finding::{self, Finding, MigrationImpact},
            process::{self, ConsulProcess},
            settings,
        },
        effect_traits::PortTarget,
        loss::LossKind,
    },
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

pub(crate) const KONSUL_CONFIG_PATH: &str = "/etc/konsul/konsul.toml";
const CONSUL_RPC_PORT: u16 = 8300;
const CLIENT_CA_SETTING_MAPPING: (&str, &str) = ("ca_file", "https.client_ca_file");
const SSL_VERIFY_VARIABLE: &str = "CONSUL_HTTP_SSL_VERIFY";

/// A file for Konsul.
pub(crate) struct PlannedFile {
    pub(crate) path: PathBuf,
    pub(crate) content: Vec<u8>,
    pub(crate) readers: ReadableBy,
}

pub(crate) struct HostSetupPlan {
    pub(crate) installation: ConsulInstallation,
    pub(crate) files: Vec<PlannedFile>,
    pub(crate) findings: Vec<Finding>,
    /// If not, as on a client that was left out of the switch, the datacenter and the default token are those of Consul's files.
    pub(crate) can_reach_consul_servers: bool,
}

/// The parts of a setup that its steps add to.
struct SetupPlanBuilder<'d> {
    config_sources: &'d [ConfigSource],
    consul_unit: &'d ConsulUnit,
    /// The ids of Consul's user and group.
    consul_uid_and_gid: (u32, u32),
    files: Vec<PlannedFile>,
    findings: Vec<Finding>,
}

/// The properties of an agent that only its servers can confirm.
struct DatacenterAndTokens {
    datacenter: String,
    default_token_secret: Option<String>,
    /// The accessor of the token for DNS.
    dns_token_accessor: Option<String>,
}

impl HostSetupPlan {
    /// Returns the setup for `prepare`, or all that stops it.
    pub(crate) async fn derive() -> anyhow::Result<Self> {
        let setup = Box::pin(Self::derive_despite_blockers()).await?;
        let stops: Vec<_> = setup
            .findings
            .iter()
            .filter(|finding| finding.impact == MigrationImpact::BlocksPrepare)
            .map(Finding::report_line)
            .collect();
        if stops.is_empty() { Ok(setup) } else { Err(precondition_error(stops.join("\n"))) }
    }

    /// Returns the setup even if one of its findings stops the move, so that `plan` can show all of them.
    pub(crate) async fn derive_despite_blockers() -> anyhow::Result<Self> {
        let process = find_single_agent()?;
        let service = read_consul_unit(&process).await?;
        let documents = service.read_config_sources();
        let listeners = process.listeners()?;
        let ports = client_ports(&documents, &listeners);
        let api = api_port(&ports).ok_or_else(|| precondition_error("Consul has no TCP port for HTTP or HTTPS"))?;
        let identity = agent_certificate_files(&documents, &service.working_dir);
        tls::assume_local_connections(identity.clone());
        let consul =
            client_pinned_to_unit(service.unit.clone(), api, PortTarget::PortOwner, HeaderValue::from_static(""));
        let confirmed = DatacenterAndTokens::read(&consul, &documents).await?;
        let can_reach_consul_servers = confirmed.is_some();
        let DatacenterAndTokens { datacenter, default_token_secret, dns_token_accessor } =
            confirmed.unwrap_or_else(|| DatacenterAndTokens::from_config(&documents));

        let mut builder = SetupPlanBuilder {
            config_sources: &documents,
            consul_unit: &service,
            consul_uid_and_gid: process.uid_and_gid()?,
            files: Vec::new(),
            findings: settings::config_findings(&documents),
        };
        builder.findings.extend(unit_environment::unit_findings(&process, &service.unit, &documents).await?);
        let name = match configuration::effective_setting(&documents, "node_name") {
            Some((name, _)) => name.to_owned(),
            None => server::host_name(),
        };
        let is_server = behavior::is_server(&documents);
        let peer_bind_and_advertise =
            if is_server { Some(peer_addresses(&documents, &listeners, &consul).await?) } else { None };
        let mut config = KonsulToml::derive(&documents)?;
        config.apply_agent_settings(&RunningAgentSettings {
            name: &name,
            datacenter: &datacenter,
            ports: &ports,
            peer_bind_and_advertise,
        });
        let certificates = certificate_setting_mappings(&documents, &ports).await?;
        builder.add_konsul_toml(config, &certificates, default_token_secret).await?;
        let watch_identity = if certificates.contains(&CLIENT_CA_SETTING_MAPPING) { identity.as_ref() } else { None };
        let watches = builder.add_watches(api, watch_identity, &unit_environment::read_custom_variables(&process)?);

        let SetupPlanBuilder { mut files, findings, .. } = builder;
        let losses = finding::collect_losses(&findings);
        let checksum = checksum_of(&files)?;
        // The generated certificate files are random, so they are added after the checksum.
        if behavior::lacks_certificate(&documents) {
            for (path, content, readers) in self_signed::generate_missing_files(&name, &datacenter, &ports)? {
                files.push(PlannedFile { path: path.into(), content: content.into(), readers });
            }
        }
        let installation = ConsulInstallation {
            name,
            is_server,
            service,
            ports,
            api,
            identity,
            watches,
            dns_token: dns_token_accessor,
            losses,
            checksum,
        };
        Ok(Self { installation, files, findings, can_reach_consul_servers })
    }
}

fn checksum_of(files: &[PlannedFile]) -> anyhow::Result<String> {
    let mut checksum = Checksum::default();
    for file in files {
        checksum.write_all(&file.content)?;
    }
    Ok(checksum.into_hex())
}

impl DatacenterAndTokens {
    /// Asks the running Consul for its datacenter, its default token and its token for DNS, which falls back to the default token. Returns
    /// `None` for a client that reaches no server.
    async fn read(consul: &Client, documents: &[ConfigSource]) -> anyhow::Result<Option<Self>> {
        let is_server_error = |error: &anyhow::Error| error.downcast_ref().and_then(ClientError::status) == Some(500);
        let datacenter = match Datacenters::read(consul).await {
            Err(error) if is_server_error(&error) && !behavior::is_server(documents) => return Ok(None),
            datacenters => datacenters?.local,
        };
        let default_token = read_default_token(consul).await?;
        let default_token_secret = default_token.as_ref().map(|token| json::str_field(token, "SecretID").to_owned());
        let dns_token = match configuration::effective_setting(documents, "acl.tokens.dns") {
            Some((secret, origin)) if behavior::has_access_control(documents) => {
                let lookup =
                    consul.recreate().with_token(Some(secret.parse()?)).get::<Value>("/v1/acl/token/self").await;
                let failed = |error| precondition_error(format!("look up the token for DNS in {origin}: {error}"));
                Some(lookup.map_err(failed)?)
            }
            Some(_) | None => default_token,
        };
        let dns_token_accessor = dns_token.map(|token| json::str_field(&token, "AccessorID").to_owned());
        Ok(Some(Self { datacenter, default_token_secret, dns_token_accessor }))
    }

    fn from_config(documents: &[ConfigSource]) -> Self {
        let text = |name| configuration::effective_setting(documents, name).map(|(text, _)| text);
        let secret = if behavior::has_access_control(documents) {
            text("acl.tokens.default").or_else(|| text("acl_token"))
        } else {
            None
        };
        Self {
            datacenter: text("datacenter").unwrap_or("dc1").to_lowercase(),
            default_token_secret: secret.map(str::to_owned),
            dns_token_accessor: None,
        }
    }
}

/// Returns Consul's settings for the certificates that Konsul needs, each with its key of konsul.toml. A private key comes before
/// its certificate, which is copied if the key is.
async fn certificate_setting_mappings(
    documents: &[ConfigSource],
    ports: &[ClientPort],
) -> anyhow::Result<Vec<(&'static str, &'static str)>> {
    let mut keys = Vec::new();
    if let Some(https) = ports.iter().find(|port| port.protocol == Protocol::Https) {
        keys.extend([("key_file", "https.key_file"), ("cert_file", "https.cert_file")]);
        let verifies = match behavior::verifies_clients(documents) {
            Some(verifies) => verifies,
            None => tls::needs_client_certificate(https.address_of(PortTarget::PortOwner))
                .await
                .context("connect to Consul by HTTPS")?,
        };
        if verifies {
            keys.push(CLIENT_CA_SETTING_MAPPING);
        }
    }
    if is_setting_enabled(documents, "enable_agent_tls_for_checks") {
        keys.extend([("key_file", "agent.check_key_file"), ("cert_file", "agent.check_cert_file")]);
        keys.push(("ca_file", "agent.check_ca_file"));
    }
    Ok(keys)
}

/// Returns the path for a copy of the file that this setting of Consul names.
fn path_of_copied_file(setting: &str) -> PathBuf {
    format!("/etc/konsul/tls/consul-{}.pem", setting.trim_end_matches("_file")).into()
}

fn find_single_agent() -> anyhow::Result<ConsulProcess> {
    let mut agents = process::find_running_agents()?;
    if agents.len() > 1 {
        return Err(precondition_error("several agents of Consul run on this host, and only one can be replaced"));
    }
    agents.pop().ok_or_else(|| precondition_error("no agent of Consul runs on this host; start it first"))
}

async fn read_consul_unit(process: &ConsulProcess) -> anyhow::Result<ConsulUnit> {
    let unit = process.unit().ok_or_else(|| {
        precondition_error("Consul does not run as a service of systemd on this host; /usr/share/doc/konsul/daemon/docs/from-consul.md describes this case")
    })?;
    let mut service = ConsulUnit {
        is_enabled: system::systemctl(&["is-enabled", &unit]).await.is_ok(),
        unit,
        binary: process.read_link("exe")?.display().to_string(),
        arguments: process.arguments.clone(),
        working_dir: process.read_link("cwd")?,
        data_dir: PathBuf::new(),
    };
    let documents = service.read_config_sources();
    for ConfigSource { origin, settings } in &documents {
        if let Err(error) = settings {
            return Err(precondition_error(format!("read {origin}: {error}")));
        }
    }
    let (data_dir, _) = configuration::effective_setting(&documents, "data_dir")
        .ok_or_else(|| precondition_error("Consul has no data_dir"))?;
    service.data_dir = service.working_dir.join(data_dir);
    Ok(service)
}

fn configured_port(documents: &[ConfigSource], name: &str, default: Option<u16>) -> Option<u16> {
    match configuration::effective_setting(documents, &format!("ports.{name}")) {
        Some((port, _)) => port.parse().ok(),
        None => default,
    }
}

fn client_ports(documents: &[ConfigSource], listeners: &BTreeSet<SocketAddr>) -> Vec<ClientPort> {
    let mut ports = Vec::new();
    for protocol in Protocol::ALL {
        let Some(port) = configured_port(documents, protocol.name(), protocol.port_open_by_default()) else { continue };
        for &address in listeners.iter().filter(|address| address.port() == port) {
            ports.push(ClientPort { protocol, address });
        }
    }
    ports
}

fn api_port(ports: &[ClientPort]) -> Option<ClientPort> {
    ports.iter().copied().find(|port| port.protocol != Protocol::Dns)
}

/// Returns the agent's own certificate, which it also accepts from a client.
fn agent_certificate_files(documents: &[ConfigSource], working_dir: &Path) -> Option<ClientCertFiles> {
    let path = |name| tls_setting(documents, name).map(|(path, _)| working_dir.join(path));
    Some(ClientCertFiles { cert: path("cert_file")?, key: path("key_file")? })
}

/// Returns the address of this agent. Only root and its own user can find it.
pub(crate) fn find_api_address(
    process: &ConsulProcess,
    documents: &[ConfigSource],
) -> Option<(ServerAddress, SocketAddr)> {
    let api = api_port(&client_ports(documents, &process.listeners().ok()?))?;
    tls::assume_local_connections(agent_certificate_files(documents, &process.proc_dir.join("cwd")));
    Some((api.server_for(PortTarget::PortOwner), api.address_of(PortTarget::PortOwner)))
}

/// Returns the address on which a server listens for the others, and the one that they connect to.
async fn peer_addresses(
    documents: &[ConfigSource],
    listeners: &BTreeSet<SocketAddr>,
    consul: &Client,
) -> anyhow::Result<(IpAddr, IpAddr)> {
    let port = configured_port(documents, "server", Some(CONSUL_RPC_PORT));
    let listen =
        listeners.iter().find(|address| Some(address.port()) == port).context("Consul has no port for servers")?;
    let configured =
        configuration::effective_setting(documents, "advertise_addr").and_then(|(text, _)| text.parse().ok());
    let peers: Vec<SocketAddr> = consul.get("/v1/status/peers").await?;
    // Only an address of this host can be bound.
    let local_peer = || peers.iter().map(SocketAddr::ip).find(|ip| UdpSocket::bind((*ip, 0)).is_ok());
    let advertised = configured
        .or_else(local_peer)
        .ok_or_else(|| precondition_error("this server is not a member of Consul's cluster"))?;
    Ok((listen.ip(), advertised))
}

impl SetupPlanBuilder<'_> {
    fn add_file(&mut self, path: impl Into<PathBuf>, content: impl Into<Vec<u8>>, readers: ReadableBy) {
        self.files.push(PlannedFile { path: path.into(), content: content.into(), readers });
    }

    /// Adds konsul.toml and the files that it names. konsuld checks it with the original files, because no copy exists yet.
    async fn add_konsul_toml(
        &mut self,
        mut config: KonsulToml,
        certificates: &[(&str, &str)],
        default_secret: Option<String>,
    ) -> anyhow::Result<()> {
        let mut with_original_paths = config.clone();
        for (name, key) in certificates {
            let Some((path, origin)) = tls_setting(self.config_sources, name) else { continue };
            let path = self.consul_unit.working_dir.join(path);
            with_original_paths.set(key, path.display().to_string(), origin);
            let readable_path = self.ensure_readable(&path, name)?;
            config.set(key, readable_path.display().to_string(), &format!("{name} in {origin}"));
        }
        self.findings.extend(validation::invalid_config_finding(with_original_paths, self.config_sources).await?);
        if behavior::lacks_certificate(self.config_sources) {
            for (key, path) in self_signed::CERT_PATH_SETTINGS {
                config.set(key, path, "`migrate prepare`, because Consul has it in no file");
            }
        }
        if let Some(secret) = default_secret {
            config.set("http.default_token_file", DEFAULT_TOKEN_PATH, ORIGIN_RUNNING_CONSUL);
            self.add_file(DEFAULT_TOKEN_PATH, secret, ReadableBy::Konsul);
        }
        self.add_file(KONSUL_CONFIG_PATH, config.to_toml(), ReadableBy::All);
        Ok(())
    }

    /// Returns the path if Konsul may read it. Otherwise adds a copy to the setup, and returns its path. `name` is the setting of Consul.
    fn ensure_readable(&mut self, path: &Path, name: &str) -> anyhow::Result<PathBuf> {
        let Some(konsul) = User::from_name("konsul").context("look up the user konsul")? else {
            let why = "the user konsul, who has to read it, does not exist; install the package";
            self.findings.push(MigrationImpact::NotExamined.into_finding(path.display().to_string(), why));
            return Ok(path.to_owned());
        };
        // The sandbox of the service hides these directories.
        let is_hidden = ["/home", "/root", "/tmp", "/var/tmp"].iter().any(|dir| path.starts_with(dir));
        // A renewed certificate would not match the copy of its key, and Konsul would no longer start.
        let is_key_copied =
            name == "cert_file" && self.files.iter().any(|file| file.path == path_of_copied_file("key_file"));
        let needs_copy = is_hidden || is_key_copied || !may_read(path, konsul.uid.as_raw(), konsul.gid.as_raw())?;
        if !needs_copy {
            if self.consul_unit.owns_path(path) {
                self.findings.push(
                    MigrationImpact::NeedsConsulUntilFinish
                        .into_finding(path.display().to_string(), "Konsul reads it in Consul's directory"),
                );
            }
            return Ok(path.to_owned());
        }
        // The user of Consul may be able to change its configuration, and must not gain a file by that.
        let (consul_uid, consul_gid) = self.consul_uid_and_gid;
        if !may_read(path, consul_uid, consul_gid)? {
            return Err(precondition_error(format!("let the user konsul read {}, which {name} names", path.display())));
        }
        let copy = path_of_copied_file(name);
        self.add_file(
            &copy,
            file::read_regular(path).with_context(|| format!("read {}", path.display()))?,
            ReadableBy::Konsul,
        );
        let unreadable = if is_key_copied { "its key" } else { "it" };
        let why = format!("the user konsul cannot read {unreadable}, and uses the copy {}", copy.display());
        self.findings.push(
            MigrationImpact::Lost(LossKind::Renewals).into_finding(format!("renewals of {}", path.display()), why),
        );
        Ok(copy)
    }

    /// Adds the settings of a unit for each watch, whose handler runs as the user of Consul. Returns the names of the units.
    fn add_watches(
        &mut self,
        api: ClientPort,
        identity: Option<&ClientCertFiles>,
        variables: &Variables,
    ) -> Vec<String> {
        let (uid, gid) = self.consul_uid_and_gid;
        let mut units = Vec::new();
        let watches = configuration::setting_values(self.config_sources, "watches");
        for watch in watches.into_iter().flat_map(|(value, _)| value.objects()) {
            let Ok(ConvertedWatch { mut arguments, curl_config }) = ConvertedWatch::convert(watch) else { continue };
            let name = format!("consul-{}", units.len() + 1);
            if let Some(curl_config) = curl_config {
                let path = format!("/etc/konsul/watch-{name}.curl");
                self.add_file(&path, curl_config, ReadableBy::User(uid));
                arguments.push(path);
            }
            let token = hcl::field_text(watch, "token").unwrap_or_default();
            let mut variables = variables.clone();
            variables.insert("KONSUL_HTTP_ADDR".to_owned(), api.server_for(PortTarget::PortOwner).to_string());
            variables.insert("KONSUL_HTTP_TOKEN".to_owned(), token.to_owned());
            if api.protocol == Protocol::Https {
                configure_watch_https(&mut variables, &mut arguments, identity);
            }
            let environment = unit_environment::environment_file(&variables);
            self.add_file(format!("/etc/konsul/watch-{name}.conf"), environment, ReadableBy::Root);
            let words = ["/usr/bin/konsulctl", "watch"].into_iter().chain(arguments.iter().map(String::as_str));
            let line = system::exec_start_value(words);
            let unit = format!("konsul-watch@{name}.service");
            let settings =
                format!("# A watch of Consul.\n[Service]\nUser={uid}\nGroup={gid}\nExecStart=\nExecStart={line}\n");
            self.add_file(format!("/etc/systemd/system/{unit}.d/50-konsul-migrate.conf"), settings, ReadableBy::All);
            units.push(unit);
        }
        units
    }
}

fn may_read(path: &Path, uid: u32, gid: u32) -> anyhow::Result<bool> {
    let ids = [format!("--reuid={uid}"), format!("--regid={gid}")];
    let test = Command::new("setpriv").args(ids).args(["--init-groups", "test", "-r"]).arg(path).output();
    Ok(test.context("run setpriv")?.status.success())
}

/// Lets a watch use HTTPS on its own host. Verification is turned off for the watch, because the certificate need not have the local
/// address. The handler gets the original setting back.
fn configure_watch_https(variables: &mut Variables, arguments: &mut Vec<String>, identity: Option<&ClientCertFiles>) {
    if let Some(ClientCertFiles { cert, key }) = identity {
        variables.insert("KONSUL_CLIENT_CERT".to_owned(), cert.display().to_string());
        variables.insert("KONSUL_CLIENT_KEY".to_owned(), key.display().to_string());
    }
    let original_setting = variables.insert(SSL_VERIFY_VARIABLE.to_owned(), "false".to_owned());
    let restore_argument = match original_setting {
        Some(before) => format!("{SSL_VERIFY_VARIABLE}={before}"),
        None => format!("--unset={SSL_VERIFY_VARIABLE}"),
    };
    // The handler's command follows `--`. It is wrapped in `env`, which restores the variable.
    let handler_at = arguments.iter().take_while(|word| *word != "--").count() + 1;
    arguments.splice(handler_at..handler_at, ["/usr/bin/env".to_owned(), restore_argument]);
}
