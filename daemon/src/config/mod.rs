//! Reads the configuration and returns either a valid [`Config`], or every problem with its location. This module does not depend on
//! how the other parts use their settings.
//!
//! One table (`keys`) declares every key. The file, the environment and the flags are layers of settings over its defaults.
//! `validate` checks rules that involve several keys, and builds the [`Config`].
//!
//! An unknown key is an error, both in the file and on the command line. An unknown environment variable is only a warning, because other
//! applications use names that begin with `KONSUL_`. On SIGHUP, keys marked as live take effect, and changes of other keys are only logged.
//!
//! The default file, the man page, the environment variables and the validation of individual values are derived from `keys`.

mod args;
mod env;
mod file;
mod hint;
mod keys;
mod listen;
mod print;
mod raw;
mod reload;
mod removed;
mod settings;
mod shared;
mod systemd_units;
mod validate;
mod value;

pub use args::{Args, OfflineArchiveCommand, OfflineCommand, OfflineDataCommand, StartCheck};
pub(crate) use keys::{DEFAULT_HTTP_ADDR, KEYS, Key, SECTIONS};
pub use listen::is_ipv6_only;
pub use reload::{LoadedConfig, ReloadPlan};
pub use settings::Problem;

use crate::checks::AgentConfig;
use crate::cluster::catalog_address::AddressSelector;
use crate::cluster::datacenter;
use crate::cluster::discovery::{AwsEnvironment, DiscoveryConfig};
use crate::dns::DnsConfig;
use crate::http::HttpConfig;
use konsul_replication::clock::rate::RateConfig;
use konsul_replication::raft::Timing;
use konsul_replication::storage::{self, StorageConfig};
use konsul_replication::telemetry::LogConfig;
use konsul_replication::telemetry::trace::TraceConfig;
use konsul_replication::text_file;
use konsul_replication::tls::{CertUsage, TlsConfig, TlsVersion};
use raw::RawValue;
use settings::{Assignment, Layer, Origin, Settings};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// This file is read if it exists and the command line names no other.
pub const DEFAULT_CONFIG_PATH: &str = "/etc/konsul/konsul.toml";

/// The complete, valid configuration.
#[derive(Debug, Clone, PartialEq)]
pub struct Config {
    pub node: NodeSection,
    pub storage: StorageSection,
    pub raft: RaftSection,
    pub peer: PeerSection,
    pub tls: TlsSection,
    pub cluster: ClusterSection,
    pub discovery: DiscoveryConfig,
    pub http: HttpConfig,
    pub agent: AgentConfig,
    pub dns: DnsConfig,
    pub log: LogConfig,
    /// `None`: traces are not exported.
    pub traces: Option<TraceConfig>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSection {
    pub name: String,
    /// The requested node id. With static peers it is the id of this node's entry.
    pub id: Option<u64>,
    /// The address in the catalog; `None`: the one that this host uses within its cluster.
    pub address: Option<AddressSelector>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageSection {
    pub data_dir: PathBuf,
    pub map_bytes: u64,
    pub free_reserve_bytes: u64,
    pub ballast_bytes: u64,
    pub log_keep_bytes: u64,
    pub log_prealloc_bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftSection {
    pub timing: Timing,
    pub snapshot_entries: u64,
    pub keep_entries: u64,
    pub payload_entries: u64,
    pub payload_bytes: u64,
    pub inflight_bytes_max: u64,
    pub propose_timeout: Duration,
    pub hold: Duration,
    /// Zero: states are not compared automatically.
    pub compare_interval: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerSection {
    /// `None`: a cluster of one binds no peer port.
    pub listen: Option<SocketAddr>,
    /// The address that `listen` has, or would have if the port were open.
    pub address: SocketAddr,
    /// The address for other nodes, as `host:port`. `None`: neither the settings nor an open port with a specific IP address provide one.
    pub advertise: Option<String>,
}

/// TLS between nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsSection {
    pub mode: TlsMode,
    /// The oldest TLS version that is accepted.
    pub min_version: TlsVersion,
    /// Certificates that the operator provides, if all three files are configured. Without them, TLS uses the certificates of
    /// the cluster's own CA.
    pub files: Option<TlsConfig>,
}

/// Whether connections between nodes are encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsMode {
    Required,
    /// Encrypted with peers that support it.
    Permissive,
    Off,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSection {
    /// All static peers, sorted by id. This node is included, unless it only joins.
    pub peers: Vec<StaticPeer>,
    pub form: FounderPolicy,
    /// Whether a cluster that this node forms has no access control.
    pub forms_open: bool,
    /// A member that has been unreachable for this long is critical in the catalog.
    pub critical_after: Duration,
    /// Whether an agent leaves when its host is powered off.
    pub leaves_on_shutdown: bool,
    /// The shortest TTL of a new session.
    pub session_ttl_min: Duration,
    /// Retention of audit rows; zero: until the maximum number is reached.
    pub audit_keep: Duration,
    /// Lifetime of the certificates that the cluster's own CA issues.
    pub certificate_life: Duration,
    /// The file with the sealing key, if it is kept outside the node; `None`: the key is in the data directory.
    pub sealing_key_file: Option<PathBuf>,
    /// The token with which the node joins a cluster at its first start.
    pub join_token_file: Option<PathBuf>,
    /// Limits the attempts to join from one address.
    pub join_rate: RateConfig,
    /// The value of `http.datacenter`; `None`: it is not set, so the name of the cluster applies.
    pub datacenter: Option<String>,
}

impl ClusterSection {
    /// Returns whether the node enters its cluster by `init`, `join` or a token. Such a node has a peer listener for this.
    pub fn uses_init_or_join(&self) -> bool {
        self.peers.is_empty() && (self.form.waits_for_operator() || self.join_token_file.is_some())
    }
}

impl Config {
    /// Returns what the certificate in `tls.cert_file` is needed for.
    pub fn cert_usage(&self) -> CertUsage {
        let is_alone = !self.cluster.uses_init_or_join() && self.cluster.peers.len() <= 1;
        if is_alone { CertUsage::Server } else { CertUsage::ServerAndClient }
    }

    /// Returns whether the cluster may have its own CA. It always has if the node entered it, even with `tls.mode` off. Static peers need
    /// TLS on every connection for it, because they exchange the sealing key.
    pub fn has_own_ca(&self) -> bool {
        match self.tls.mode {
            TlsMode::Required => true,
            TlsMode::Permissive if self.tls.files.is_none() => self.cluster.peers.is_empty(),
            TlsMode::Permissive | TlsMode::Off => self.cluster.uses_init_or_join(),
        }
    }

    /// Uses the name of the datacenter that this host has learned from its cluster, unless one is configured.
    pub fn learn_datacenter(&mut self, learned: Option<String>) {
        if self.cluster.datacenter.is_none()
            && let Some(name) = learned
        {
            self.dns.datacenter.clone_from(&name);
            self.http.datacenter = name;
        }
    }

    /// Returns the configuration of a node that has already entered a cluster. Such a node remains a member even if the token of
    /// its first start was removed from the configuration.
    pub fn for_joined_node(mut self) -> Config {
        if !self.cluster.uses_init_or_join() {
            self.cluster.peers.clear();
            self.cluster.form = FounderPolicy::Init;
            let address = self.peer.address;
            self.peer.listen = Some(address);
            if self.peer.advertise.is_none() && !address.ip().is_unspecified() {
                self.peer.advertise = Some(address.to_string());
            }
        }
        self
    }
}

/// A node that the configuration names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaticPeer {
    pub id: u64,
    pub name: String,
    /// The address of its peer listener, as `host:port`.
    pub rpc: String,
}

/// The node that forms the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FounderPolicy {
    /// The static peer with the lowest id.
    Auto,
    /// The node on which an operator runs `konsulctl cluster init`.
    Init,
    /// Another node: this one only joins.
    Never,
    /// This node, even if its id is not the lowest.
    Preferred,
}

impl FounderPolicy {
    /// Returns whether a node without peers waits for an operator to form or join a cluster.
    fn waits_for_operator(self) -> bool {
        match self {
            FounderPolicy::Init | FounderPolicy::Never => true,
            FounderPolicy::Auto | FounderPolicy::Preferred => false,
        }
    }
}

/// The configuration is invalid. The error has every reason, and at least one.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("read configuration file {path}")]
    ReadFile { path: PathBuf, source: io::Error },
    #[error("read the host name; set node.name")]
    ReadHostName { source: io::Error },
    #[error("{}", format_problems(problems))]
    Invalid { problems: Vec<Problem> },
}

/// Text that the command line has requested.
#[derive(Debug)]
pub struct RequestedOutput {
    pub text: String,
    pub warnings: Vec<Problem>,
}

/// The layers above the defaults, before they are parsed.
struct UnparsedLayers<'a> {
    file: Option<(&'a Path, &'a str)>,
    env_variables: Vec<(String, String)>,
    /// Files that the service manager provides, each with the key for which it is the default.
    credentials: Vec<(&'static Key, PathBuf)>,
    args: &'a Args,
    host_name: String,
}

fn format_problems(problems: &[Problem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

impl Args {
    /// Returns the text that these flags print instead of running a node. The environment of the process is read as well.
    /// `check_files` returns the warnings about the files that a configuration names, or their mistakes.
    pub fn render_requested_output(
        &self,
        check_files: fn(&Config) -> Result<Vec<Problem>, Vec<Problem>>,
    ) -> Result<RequestedOutput, ConfigError> {
        if self.print_default_config {
            return Ok(RequestedOutput { text: keys::render_default_config(), warnings: Vec::new() });
        }
        let loaded = LoadedConfig::load(self)?;
        let mut warnings = loaded.warnings().to_vec();
        if self.checks_files() {
            warnings.extend(check_files(loaded.config()).map_err(|problems| ConfigError::Invalid { problems })?);
        }
        let text = if self.print_config { loaded.render() } else { "configuration is valid\n".to_owned() };
        Ok(RequestedOutput { text, warnings })
    }
}

/// Size of the newest log entries that stay in memory, where replication and apply read them.
const LOG_CACHE_BYTES_MAX: usize = 16 << 20;

impl Config {
    /// Returns the configuration of the storage.
    pub fn storage(&self) -> StorageConfig {
        let size = |bytes: u64| usize::try_from(bytes).expect("addresses have 64 bits");
        let storage = &self.storage;
        StorageConfig {
            data_dir: storage.data_dir.clone(),
            map_bytes_max: size(storage.map_bytes),
            prezero_bytes: storage.log_prealloc_bytes,
            tail_bytes_max: LOG_CACHE_BYTES_MAX,
            payload_bytes_max: size(self.raft.payload_bytes),
            held_state_dir_fds: Vec::new(),
        }
    }
}

/// Reads the file, the environment of the process and the flags.
fn read_layers(args: &Args) -> Result<MergedLayers, ConfigError> {
    let path = args.config.as_deref().unwrap_or_else(|| Path::new(DEFAULT_CONFIG_PATH));
    let text = match text_file::read(path) {
        Ok(text) => Some(text),
        // A missing file is an error only if the command line names it.
        Err(e) if e.kind() == io::ErrorKind::NotFound && args.config.is_none() => None,
        Err(source) => return Err(ConfigError::ReadFile { path: path.into(), source }),
    };
    // Values that are not UTF-8 appear with replacement characters in the error message.
    let env_variables = std::env::vars_os()
        .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned()));
    let credentials_dir = std::env::var_os("CREDENTIALS_DIRECTORY");
    let host_name = std::fs::read_to_string("/proc/sys/kernel/hostname");
    Ok(merge_layers(UnparsedLayers {
        file: text.as_deref().map(|text| (path, text)),
        env_variables: env_variables.collect(),
        credentials: find_systemd_credentials(credentials_dir.as_deref().map(Path::new)),
        args,
        host_name: host_name.map_err(|source| ConfigError::ReadHostName { source })?.trim().to_owned(),
    }))
}

/// Returns the credentials of Konsul that systemd has put into this directory.
fn find_systemd_credentials(dir: Option<&Path>) -> Vec<(&'static Key, PathBuf)> {
    let Some(dir) = dir else { return Vec::new() };
    let mut credentials = vec![
        (&keys::CLUSTER_JOIN_TOKEN_FILE.key, dir.join("join-token")),
        (&keys::CLUSTER_SEALING_KEY_FILE.key, dir.join("sealing-key")),
    ];
    credentials.retain(|(_, path)| path.exists());
    credentials
}

/// The combined layers, before the rules that involve several keys are checked.
struct MergedLayers {
    settings: Settings,
    problems: Vec<Problem>,
    /// Ignored settings, and settings that may have an unexpected effect.
    warnings: Vec<Problem>,
    /// The variable `KONSUL_RAFT_TLS_ENABLED`, if it switches TLS off.
    tls_off_origin: Option<Origin>,
    /// The node's name if `node.name` is not set.
    default_node_name: String,
    aws: AwsEnvironment,
}

/// Applies the layers from the lowest precedence to the highest: defaults, credentials, the file, the environment, and the command line.
fn merge_layers(sources: UnparsedLayers<'_>) -> MergedLayers {
    let variables = &sources.env_variables;
    let aws = AwsEnvironment::read(|wanted| {
        variables.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.clone())
    });
    let environment = env::read(sources.env_variables);
    let mut merged = MergedLayers {
        settings: Settings::defaults(),
        problems: Vec::new(),
        warnings: Vec::new(),
        tls_off_origin: environment.tls_off_origin,
        default_node_name: sources.host_name,
        aws,
    };
    merged.settings.put_credentials(&sources.credentials);
    if let Some((path, text)) = sources.file {
        merged.add_layer(file::read(path, text));
        merged.problems.sort_by_key(|problem| problem.line);
    }
    merged.add_layer(environment.layer);
    if let Some(origin) = environment.tls_on_origin {
        merged.switch_tls_on(origin);
    }
    merged.add_layer(sources.args.settings());
    merged.warn_about_effects();
    merged
}

impl MergedLayers {
    fn add_layer(&mut self, layer: Layer) {
        let Layer { assignments, problems, warnings } = layer;
        self.warnings.extend(warnings);
        self.problems.extend(problems);
        self.problems.extend(self.settings.apply_layer(assignments));
    }

    /// Lets `KONSUL_RAFT_TLS_ENABLED` switch TLS on, if the node has a certificate for it.
    fn switch_tls_on(&mut self, origin: Origin) {
        if self.settings.get(&keys::TLS_MODE) != TlsMode::Off {
            return;
        }
        if self.settings.get(&keys::TLS_CERT_FILE).is_none() {
            let text = "this has no effect: tls.mode is \"off\", and tls.cert_file is not set";
            self.warnings.push(Problem::at(&origin, text));
            return;
        }
        let text = "this overrides tls.mode = \"off\", so this node cannot connect to peers that run without TLS; \
                    remove the variable, or the mode to confirm this";
        self.warnings.push(Problem::at(&origin, text));
        let required = Assignment { key: &keys::TLS_MODE.key, raw: RawValue::Text("required".into()), origin };
        self.problems.extend(self.settings.apply_layer(vec![required]));
    }

    /// Warns about valid settings that have no effect, or an unexpected one.
    fn warn_about_effects(&mut self) {
        if let Some(origin) = &self.tls_off_origin
            && self.settings.get(&keys::CLUSTER_PEERS).is_empty()
        {
            let text = "this has no effect: without cluster.peers, nodes always use TLS as soon as others may join, \
                        because they know each other by their certificates; remove the variable";
            self.warnings.push(Problem::at(origin, text));
        }
        if let Err(why) = datacenter::check_name(&self.settings.get(&keys::HTTP_DATACENTER)) {
            let text = format!("DNS names cannot contain this name, and other clusters cannot link to it: {why}");
            let origin = self.settings.origin(&keys::HTTP_DATACENTER);
            self.warnings.push(Problem::for_key(&keys::HTTP_DATACENTER, &origin, text));
        }
    }

    /// Keeps the name under which the cluster knows this member, even if its host was renamed. `running_name`: the name of the running
    /// node. Without it, the name is read from the data directory, and a renamed host causes a warning.
    fn preserve_member_name(&mut self, running_name: Option<&str>) {
        if self.settings.get(&keys::NODE_NAME).is_some() {
            return;
        }
        let kept = running_name
            .map(str::to_owned)
            .or_else(|| storage::member_name(&self.settings.get(&keys::STORAGE_DATA_DIR)));
        let Some(kept) = kept.filter(|kept| *kept != self.default_node_name) else { return };
        let host = std::mem::replace(&mut self.default_node_name, kept.clone());
        if running_name.is_none() {
            let text = format!(
                "the host is now called {host:?}, but the node keeps its name {kept:?}, under which its cluster knows \
                 it; set node.name = {kept:?} to confirm this, or stop the node and run `konsuld data rename {host}`"
            );
            self.warnings.push(Problem::for_key(&keys::NODE_NAME, &Origin::Default, text));
        }
    }

    /// Returns the configuration, or all problems with it.
    fn build(&self) -> Result<Config, Vec<Problem>> {
        self.build_with_default_name(&self.default_node_name)
    }

    /// Like [`MergedLayers::build`], with another default for `node.name`.
    fn build_with_default_name(&self, default_name: &str) -> Result<Config, Vec<Problem>> {
        let mut problems = self.problems.clone();
        match validate::build(&self.settings, self.tls_off_origin.as_ref(), default_name) {
            Ok(mut config) if problems.is_empty() => {
                if let Some(aws) = &mut config.discovery.aws {
                    aws.environment = self.aws.clone();
                }
                Ok(config)
            }
            Ok(_) => Err(problems),
            Err(more) => {
                problems.extend(more);
                Err(problems)
            }
        }
    }
}

#[cfg(test)]
mod tests;
