//! The command line of konsuld.

use super::keys;
use super::settings::{Assignment, Layer, Origin, Problem};
use clap::error::{ContextKind, ContextValue};
use clap::{Parser, Subcommand};
use std::path::PathBuf;

/// The Konsul daemon: a server or an agent for shared configuration, service discovery and locks.
///
/// Flags override environment variables (KONSUL_<SECTION>_<KEY>), which override the configuration file.
/// `--print-default-config` documents every key.
#[allow(rustdoc::invalid_html_tags, reason = "the comments are help texts")]
#[derive(Debug, Clone, Parser)]
#[command(name = "konsuld", version, max_term_width = 100)]
pub struct Args {
    /// Configuration file [default: /etc/konsul/konsul.toml, if it exists]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Directory of the log, the snapshots and the node's identity (storage.data_dir)
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Name of this node (node.name)
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// Node id to request when this node joins (node.id)
    #[arg(long, value_name = "ID")]
    node_id: Option<String>,
    /// Address for clients; may be repeated. `:8500` is every IPv4 address, `8500` only this host (http.listen)
    #[arg(long, value_name = "IP:PORT")]
    http: Vec<String>,
    /// Address for other nodes (peer.listen)
    #[arg(long, value_name = "IP:PORT")]
    rpc: Option<String>,
    /// Address that other nodes connect to (peer.advertise)
    #[arg(long, value_name = "HOST:PORT")]
    rpc_advertise: Option<String>,
    /// URL in redirects to this node (http.advertise)
    #[arg(long, value_name = "URL")]
    http_advertise: Option<String>,
    /// A node of the cluster, this one included; repeated for each (cluster.peers)
    #[arg(long, value_name = "ID=NAME@HOST:PORT")]
    peer: Vec<String>,
    /// Only join an existing cluster, never create one (cluster.form = "never")
    #[arg(long)]
    join_only: bool,
    /// Log level: off, error, warn, info, debug, trace (log.level)
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// Set any configuration key; may be repeated
    #[arg(long, value_name = "KEY.PATH=VALUE")]
    set: Vec<String>,
    /// Work on files instead of running a node
    #[command(subcommand)]
    pub offline: Option<OfflineCommand>,
    /// Check the configuration and the service, certificate and token files that it names, and exit: 0 valid, 2 not
    #[arg(long)]
    pub check_config: bool,
    /// Print the effective configuration with the source of each value, and exit
    #[arg(long)]
    pub print_config: bool,
    /// Print a configuration file with every key, its default and its description, and exit
    #[arg(long)]
    pub print_default_config: bool,
}

/// What konsulctl asks when it runs this binary as the service would, with its user and its command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartCheck {
    /// Whether a node would start.
    Start,
    /// Whether the running node would start again.
    Restart,
}

impl StartCheck {
    /// Returns the check that was requested, which implies `--check-config`.
    pub fn from_environment() -> Option<StartCheck> {
        let kind = std::env::var_os("KONSULD_START_CHECK")?;
        Some(if kind == "restart" { StartCheck::Restart } else { StartCheck::Start })
    }
}

/// Work on files instead of running a node.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub enum OfflineCommand {
    /// Read an archive of the state. The result is JSON on standard output
    #[command(subcommand)]
    Archive(OfflineArchiveCommand),
    /// Read or change the data of a stopped node. The result is JSON on standard output
    #[command(subcommand)]
    Data(OfflineDataCommand),
    /// Write drop-ins for the systemd units, derived from the configuration. systemd runs this
    Units {
        /// The directory for generated units
        dir: PathBuf,
    },
    /// Make the systemd units and their sockets match the configuration. konsul-configure.service runs this
    #[command(hide = true)]
    ApplyUnits,
    /// Write the manual pages of konsuld and its configuration, for the packages
    #[command(hide = true)]
    Manual {
        /// An existing directory
        dir: PathBuf,
    },
}

/// Commands that `konsulctl recover` runs.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub enum OfflineDataCommand {
    /// Describe the data of a node: 0 done, 3 not possible now
    Inspect {
        /// Its data directory [default: that of the configuration]
        dir: Option<PathBuf>,
    },
    /// Restore an archive into the data directory of the configuration, which must not exist or be empty, as the only node
    /// of the archive's cluster, in a new recovery epoch: 0 done, 3 not possible now, 4 damaged
    Restore {
        /// The archive
        file: PathBuf,
    },
    /// Rename the configured node. The cluster learns the name when the node starts; its sessions end, and only the services
    /// in its files stay registered. Every member must run this version or a newer one, and certificates must come from the
    /// cluster's own CA: 0 done, 3 not possible now
    Rename {
        /// The new name
        name: String,
    },
    /// Ask the members on standard input, a list as `inspect` prints it, in the name of the configured node. The node may run: 0 done,
    /// 3 not possible now
    Survey,
    /// Ask the cluster to admit the configured node with the token on standard input. If it does, the node sets its data aside at its
    /// next start, and joins: 0 done, 3 not possible now
    Rejoin {
        /// Continue although the node is the only voter of its cluster
        #[arg(long)]
        allow_lost_writes: bool,
    },
    /// Make the configured node the only voter of its cluster, after the quorum is permanently lost. Use `konsulctl recover`,
    /// which checks the conditions
    Recover {
        /// The node's id
        #[arg(long, value_name = "ID")]
        node_id: u64,
        /// Term of its last entry
        #[arg(long, value_name = "TERM")]
        term: u64,
        /// Index of its last entry
        #[arg(long, value_name = "INDEX")]
        index: u64,
    },
}

/// Commands that `konsulctl snapshot` runs, because only the daemon can read a state.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub enum OfflineArchiveCommand {
    /// Check every byte of an archive and describe it: 0 good, 4 damaged, 5 made by a newer version
    Inspect {
        /// The archive
        file: PathBuf,
    },
    /// Restore an archive into a temporary state and compare the digest: 0 good, 4 damaged, 5 made by a newer version
    Verify {
        /// The archive
        file: PathBuf,
        /// Directory with space for the whole state [default: the directory for temporary files]
        #[arg(long, value_name = "DIR")]
        scratch: Option<PathBuf>,
    },
    /// Create an archive of a point in time from an older archive and the log after it: 0 done, 3 they do not cover it, 4 damaged
    Replay {
        /// The older archive
        file: PathBuf,
        /// Directory with the log segments, *.kls
        #[arg(long, value_name = "DIR")]
        segments: PathBuf,
        /// The last log entry
        #[arg(long, value_name = "INDEX", conflicts_with = "to_time_ms")]
        to_index: Option<u64>,
        /// The point in time, in milliseconds since 1970 [default: all there is]
        #[arg(long, value_name = "MS")]
        to_time_ms: Option<u64>,
        /// The last log entry that the cluster has applied by now: if the log reaches it, no later one is missing
        #[arg(long, value_name = "INDEX")]
        present: Option<u64>,
        /// Directory with the remaining log segments. Tokens that the log revokes after the point in time are left out
        #[arg(long, value_name = "DIR")]
        later_segments: Option<PathBuf>,
        /// The new archive
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
    /// Print the keys of an archive under a prefix, in the format of `consul kv export`: 0 done, 4 damaged
    Keys {
        /// The archive
        file: PathBuf,
        /// The prefix
        prefix: String,
    },
}

impl Args {
    /// Parses the command line, or ends the process with the usage. Consul's `agent -dev` gets a hint.
    pub fn parse_or_exit() -> Args {
        Args::try_parse().unwrap_or_else(|mut error| {
            if std::env::args_os().any(|arg| arg == "--dev" || arg == "-dev") {
                let hint = "for a single-node test cluster, run `konsuld --config /dev/null --data-dir DIR`";
                error.remove(ContextKind::SuggestedArg);
                error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![hint.into()]));
            }
            error.exit()
        })
    }

    /// Returns whether to run a node, instead of only printing something or working on files.
    pub fn runs_node(&self) -> bool {
        let only_prints = self.checks_files() || self.print_config || self.print_default_config;
        self.offline.is_none() && !only_prints
    }

    pub(super) fn checks_files(&self) -> bool {
        self.check_config || StartCheck::from_environment().is_some()
    }

    /// Returns the settings that flags give, and the problems with them.
    pub(super) fn settings(&self) -> Layer {
        let mut layer = Layer::default();
        let set_flags = self.set.iter().map(|pair| parse_set_flag(pair));
        for FlagSetting { flag, path, text } in self.settings_from_dedicated_flags().into_iter().chain(set_flags) {
            let origin = Origin::Flag { name: flag };
            let Some(key) = keys::find(&path) else {
                layer.report_unknown_key(&path, &origin);
                continue;
            };
            match key.kind.parse_env_or_flag_text(&text) {
                Ok(raw) => layer.assignments.push(Assignment { key, raw, origin }),
                Err(bad) => layer.problems.push(Problem::at(&origin, format!("`{path}` {}", bad.message))),
            }
        }
        layer
    }

    /// Returns the settings that have a flag of their own.
    fn settings_from_dedicated_flags(&self) -> Vec<FlagSetting> {
        let comma_list = |texts: &[String]| (!texts.is_empty()).then(|| texts.join(","));
        let flags = [
            ("--data-dir", keys::STORAGE_DATA_DIR.path, self.data_dir.clone()),
            ("--node-name", keys::NODE_NAME.path, self.node_name.clone()),
            ("--node-id", keys::NODE_ID.path, self.node_id.clone()),
            ("--http", keys::HTTP_LISTEN.path, comma_list(&self.http)),
            ("--rpc", keys::PEER_LISTEN.path, self.rpc.clone()),
            ("--rpc-advertise", keys::PEER_ADVERTISE.path, self.rpc_advertise.clone()),
            ("--http-advertise", keys::HTTP_ADVERTISE.path, self.http_advertise.clone()),
            ("--peer", keys::CLUSTER_PEERS.path, comma_list(&self.peer)),
            ("--join-only", keys::CLUSTER_FORM.path, self.join_only.then(|| "never".to_owned())),
            ("--log-level", keys::LOG_LEVEL.path, self.log_level.clone()),
        ];
        let mut settings = Vec::new();
        for (flag, path, text) in flags {
            if let Some(text) = text {
                settings.push(FlagSetting { flag: flag.to_owned(), path: path.to_owned(), text });
            }
        }
        settings
    }
}

/// A setting on the command line, before its key is looked up.
struct FlagSetting {
    /// The flag, as messages name it.
    flag: String,
    /// The path of the key, such as `node.name`.
    path: String,
    text: String,
}

/// Parses the `KEY.PATH=VALUE` of `--set`.
fn parse_set_flag(pair: &str) -> FlagSetting {
    let Some((path, text)) = pair.split_once('=') else {
        return FlagSetting { flag: format!("--set {pair}"), path: pair.to_owned(), text: String::new() };
    };
    // The quotes are those of the configuration file.
    let text = text.trim();
    let unquoted = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(text);
    FlagSetting { flag: format!("--set {path}"), path: path.trim().to_owned(), text: unquoted.to_owned() }
}
