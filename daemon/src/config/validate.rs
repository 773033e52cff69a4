//! Builds a [`Config`] from settings, and checks rules that involve several keys. Validation continues after a problem, to find
//! them all.

mod discovery;
mod dns;
mod listen;

use super::keys::{self, Key, TypedKey};
use super::settings::{Origin, Problem, Settings};
use super::value::{SettingType, format_size};
use super::{
    ClusterSection, Config, FounderPolicy, HttpConfig, NodeSection, PeerSection, RaftSection, StaticPeer,
    StorageSection, Timing, TlsConfig, TlsMode, TlsSection,
};
use crate::checks::AgentConfig;
use crate::http::{HttpLimits, HttpsConfig};
use ipnet::IpNet;
use konsul_replication::clock::rate::RateConfig;
use konsul_replication::telemetry::LogConfig;
use konsul_replication::telemetry::trace::TraceConfig;
use konsul_replication::tls::{CertAndKeyFiles, CheckTls, ClientTlsConfig, is_node_name};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

/// More voters slow down every write without making the cluster safer.
const PEERS_MAX: usize = 15;

/// Returns the configuration, or all problems with it.
pub(super) fn build(settings: &Settings, tls_off: Option<&Origin>, default_name: &str) -> Result<Config, Vec<Problem>> {
    let mut check = Validator { settings, problems: Vec::new() };
    let peers = check.static_peers();
    let tls = check.tls_section(&peers, tls_off);
    let node = check.node_section(&peers, default_name);
    let form = check.cluster_founder(&peers);
    let discovery = check.discovery_section();
    let join_token_file = check.get(&keys::CLUSTER_JOIN_TOKEN_FILE);
    let peer = check.peer_section(&peers, &node, form, join_token_file.is_some());
    check.check_join_mode(&peers, &tls, form, join_token_file.is_some());
    let storage = check.storage_section();
    let raft = check.raft_section();
    let http = check.http_section(&node, raft.inflight_bytes_max);
    check.check_listen_conflicts(&http.listen, peer.listen);
    let agent = check.agent_section();
    let dns = check.dns_section(&http, peer.listen, &node.name);
    let log = check.log_section(&node);
    let traces = check.trace_config(&node);
    if !check.problems.is_empty() {
        return Err(check.problems);
    }
    let cluster = ClusterSection {
        peers,
        form,
        forms_open: check.get(&keys::CLUSTER_OPEN),
        critical_after: check.get(&keys::CLUSTER_CRITICAL_AFTER),
        leaves_on_shutdown: check.get(&keys::CLUSTER_LEAVE_ON_SHUTDOWN),
        session_ttl_min: check.get(&keys::CLUSTER_SESSION_TTL_MIN),
        audit_keep: check.get(&keys::CLUSTER_AUDIT_KEEP),
        certificate_life: check.get(&keys::CLUSTER_CERTIFICATE_LIFE),
        sealing_key_file: check.get(&keys::CLUSTER_SEALING_KEY_FILE),
        join_token_file,
        join_rate: check.join_rate(),
        datacenter: check.explicit_value(&keys::HTTP_DATACENTER),
    };
    Ok(Config { node, storage, raft, peer, tls, cluster, discovery, http, agent, dns, log, traces })
}

struct Validator<'s> {
    settings: &'s Settings,
    problems: Vec<Problem>,
}

impl Validator<'_> {
    fn get<T: SettingType>(&self, key: &TypedKey<T>) -> T {
        self.settings.get(key)
    }

    /// Returns the value of a key, unless it is the default because nothing sets it.
    fn explicit_value<T: SettingType>(&self, key: &TypedKey<T>) -> Option<T> {
        (self.settings.origin(key) != Origin::Default).then(|| self.get(key))
    }

    /// Reports a problem at the location where this key was set.
    fn report_problem(&mut self, key: &Key, text: impl Into<String>) {
        self.problems.push(Problem::for_key(key, &self.settings.origin(key), text));
    }

    fn agent_section(&mut self) -> AgentConfig {
        let pairs = self.get(&keys::NODE_META).unwrap_or_default();
        let names_and_values = pairs.iter().filter_map(|pair| pair.split_once('='));
        let host_meta = names_and_values.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let client = self.certificate_files(&keys::AGENT_CHECK_CERT_FILE, &keys::AGENT_CHECK_KEY_FILE);
        AgentConfig {
            services_dir: self.get(&keys::AGENT_SERVICES_DIR),
            scripts: self.get(&keys::AGENT_SCRIPT_CHECKS),
            host_meta,
            tls: CheckTls { client, ca_file: self.get(&keys::AGENT_CHECK_CA_FILE) },
        }
    }

    fn static_peers(&mut self) -> Vec<StaticPeer> {
        let mut peers = self.get(&keys::CLUSTER_PEERS);
        peers.sort_by_key(|peer| peer.id);
        if peers.len() > PEERS_MAX {
            let text =
                format!("`cluster.peers` names {} nodes, the limit is {PEERS_MAX}; three or five is best", peers.len());
            self.report_problem(&keys::CLUSTER_PEERS, text);
        }
        let mut seen = BTreeSet::new();
        for peer in &peers {
            for (field, value) in [("id", peer.id.to_string()), ("name", peer.name.clone()), ("rpc", peer.rpc.clone())]
            {
                let is_duplicate = !seen.insert((field, value.clone()));
                if is_duplicate {
                    self.report_problem(
                        &keys::CLUSTER_PEERS,
                        format!("`cluster.peers` contains {field} {value} twice; give each node its own"),
                    );
                }
            }
        }
        peers
    }

    /// Requires all three TLS files or none, and requires them for static peers unless `tls.mode` is off. `tls_off`: the legacy variable
    /// that disables TLS, if it is set.
    fn tls_section(&mut self, peers: &[StaticPeer], tls_off: Option<&Origin>) -> TlsSection {
        let mode = self.get(&keys::TLS_MODE);
        let needs_files = !peers.is_empty() && mode != TlsMode::Off;
        if let Some(origin) = tls_off
            && needs_files
        {
            let text = "every client that reaches the peer port could change all data; remove the variable and set \
                        tls.cert_file, tls.key_file and tls.ca_file, or set tls.mode = \"off\" to confirm this";
            self.problems.push(Problem::at(origin, text));
        }
        let min_version = self.get(&keys::TLS_MIN_VERSION);
        let files = [&keys::TLS_CERT_FILE, &keys::TLS_KEY_FILE, &keys::TLS_CA_FILE];
        let (missing, set): (Vec<_>, Vec<_>) = files.into_iter().partition(|key| self.get(key).is_none());
        match files.map(|key| self.get(key)) {
            [Some(cert_file), Some(key_file), Some(ca_file)] => {
                let files = Some(TlsConfig { cert_file, key_file, ca_file, min_version });
                return TlsSection { mode, min_version, files };
            }
            [None, None, None] if !needs_files => {}
            [None, None, None] => {
                let text = "`cluster.peers` is set, and connections between nodes use TLS; set tls.cert_file, \
                            tls.key_file and tls.ca_file (`konsulctl tls ca` and `konsulctl tls node` create them)";
                self.report_problem(&keys::CLUSTER_PEERS, text);
            }
            _some_of_them => {
                let missing: Vec<&str> = missing.into_iter().map(|key| key.path).collect();
                let missing = missing.join(" and ");
                let text = format!("`{}` is set without {missing}; TLS needs all three files", set[0].path);
                self.report_problem(set[0], text);
            }
        }
        TlsSection { mode, min_version, files: None }
    }

    /// Determines the name and the id of this node, and reports where they contradict `cluster.peers`.
    fn node_section(&mut self, peers: &[StaticPeer], default_name: &str) -> NodeSection {
        let name = self.get(&keys::NODE_NAME).unwrap_or_else(|| default_name.to_owned());
        if !is_node_name(&name) {
            self.report_problem(
                &keys::NODE_NAME,
                format!("host name {name:?} is not a valid node name; set node.name"),
            );
        }
        let requested_id = self.get(&keys::NODE_ID);
        let by_name = peers.iter().find(|peer| peer.name == name);
        let by_id = requested_id.and_then(|id| peers.iter().find(|peer| peer.id == id));
        match (by_name, by_id) {
            (Some(named), _) if requested_id.is_some_and(|id| id != named.id) => {
                let text = format!(
                    "`node.id` is {}, but \"{name}\" has the id {} in `cluster.peers`; use the same id in both",
                    requested_id.unwrap_or_default(),
                    named.id
                );
                self.report_problem(&keys::NODE_ID, text);
            }
            (None, Some(other)) => {
                let text = format!(
                    "node {} is called \"{}\" in `cluster.peers`, but this node's name is \"{name}\"; use the same \
                     name in both",
                    other.id, other.name
                );
                self.report_problem(&keys::CLUSTER_PEERS, text);
            }
            (None, None) if !peers.is_empty() && self.get(&keys::CLUSTER_FORM) != FounderPolicy::Never => {
                let text = format!(
                    "`cluster.peers` does not contain this node, \"{name}\"; add it, set node.name to a name in the \
                     list, or set cluster.form = \"never\" if the node only joins"
                );
                self.report_problem(&keys::CLUSTER_PEERS, text);
            }
            (Some(_) | None, _) => {}
        }
        NodeSection {
            name,
            id: requested_id.or_else(|| by_name.map(|peer| peer.id)),
            address: self.get(&keys::NODE_ADDRESS),
        }
    }

    fn cluster_founder(&mut self, peers: &[StaticPeer]) -> FounderPolicy {
        let form = self.get(&keys::CLUSTER_FORM);
        if form == FounderPolicy::Init && !peers.is_empty() {
            let text = "`cluster.form` is \"init\", but the nodes in `cluster.peers` form a cluster by themselves; \
                        remove one of the two settings";
            self.report_problem(&keys::CLUSTER_FORM, text);
        }
        form
    }

    /// Decides whether the peer port is open, and which address is advertised: `peer.advertise`, or else the address of this node in
    /// `cluster.peers`, or else the listen address if it is a specific one.
    fn peer_section(
        &mut self,
        peers: &[StaticPeer],
        node: &NodeSection,
        form: FounderPolicy,
        has_token: bool,
    ) -> PeerSection {
        let has_static_peers = !peers.is_empty();
        let uses_init_or_join = !has_static_peers && (form.waits_for_operator() || has_token);
        let opens_peer_port = has_static_peers || uses_init_or_join;
        let listen = self.get(&keys::PEER_LISTEN);
        if !opens_peer_port {
            let advertise = self.get(&keys::PEER_ADVERTISE);
            return PeerSection { listen: None, address: listen, advertise };
        }
        let listed_address = peers.iter().find(|peer| peer.name == node.name).map(|peer| peer.rpc.clone());
        let listen_address = (!listen.ip().is_unspecified()).then(|| listen.to_string());
        let advertise = self.get(&keys::PEER_ADVERTISE).or(listed_address).or(listen_address);
        // Only a node that joins static peers needs its address now. With `init` or `join`, a node determines it when it enters its
        // cluster.
        if advertise.is_none() && form == FounderPolicy::Never && has_static_peers {
            let text = format!("other nodes cannot connect to {listen}; set peer.advertise to this node's host:port");
            self.report_problem(&keys::PEER_LISTEN, text);
        }
        PeerSection { listen: Some(listen), address: listen, advertise }
    }

    /// Checks that a cluster that is entered by `init` or a token uses TLS.
    fn check_join_mode(&mut self, peers: &[StaticPeer], tls: &TlsSection, form: FounderPolicy, has_token: bool) {
        let uses_init_or_join = peers.is_empty() && (form.waits_for_operator() || has_token);
        if uses_init_or_join && tls.mode == TlsMode::Off {
            let text = "`tls.mode` is \"off\", but clusters with join tokens always use TLS; list the nodes in \
                        cluster.peers, or remove tls.mode";
            self.report_problem(&keys::TLS_MODE, text);
        }
    }

    fn storage_section(&self) -> StorageSection {
        StorageSection {
            data_dir: self.get(&keys::STORAGE_DATA_DIR),
            map_bytes: self.get(&keys::STORAGE_MAP_SIZE),
            free_reserve_bytes: self.get(&keys::STORAGE_FREE_RESERVE),
            ballast_bytes: self.get(&keys::STORAGE_BALLAST),
            log_keep_bytes: self.get(&keys::STORAGE_LOG_KEEP),
            log_prealloc_bytes: self.get(&keys::STORAGE_LOG_PREALLOC),
        }
    }

    fn raft_timing(&mut self) -> Timing {
        let timing = self.get(&keys::RAFT_TIMING);
        let Timing { heartbeat, election_min, election_max } = timing;
        if election_min > election_max {
            let text = format!(
                "`raft.timing`: election_ms_min is {}, more than election_ms_max, {}; swap them",
                election_min.as_millis(),
                election_max.as_millis()
            );
            self.report_problem(&keys::RAFT_TIMING, text);
        }
        if heartbeat * 2 > election_min {
            let text = format!(
                "`raft.timing`: election_ms_min is {}, less than two heartbeats of {} ms: the leader would lose its \
                 leadership after one late heartbeat; raise it to {} or more",
                election_min.as_millis(),
                heartbeat.as_millis(),
                (heartbeat * 2).as_millis()
            );
            self.report_problem(&keys::RAFT_TIMING, text);
        }
        timing
    }

    fn raft_section(&mut self) -> RaftSection {
        let raft = RaftSection {
            timing: self.raft_timing(),
            snapshot_entries: self.get(&keys::RAFT_SNAPSHOT_ENTRIES),
            keep_entries: self.get(&keys::RAFT_KEEP_ENTRIES),
            payload_entries: self.get(&keys::RAFT_PAYLOAD_ENTRIES),
            payload_bytes: self.get(&keys::RAFT_PAYLOAD_BYTES),
            inflight_bytes_max: self.get(&keys::RAFT_INFLIGHT_BYTES_MAX),
            propose_timeout: self.get(&keys::RAFT_PROPOSE_TIMEOUT),
            hold: self.get(&keys::RAFT_HOLD),
            compare_interval: self.get(&keys::RAFT_COMPARE_INTERVAL),
        };
        if raft.hold > raft.propose_timeout {
            let text = format!(
                "`raft.hold` is {:?}, longer than `raft.propose_timeout`, {:?}; lower the first or raise the second",
                raft.hold, raft.propose_timeout
            );
            self.report_problem(&keys::RAFT_HOLD, text);
        }
        raft
    }

    fn http_section(&mut self, node: &NodeSection, inflight_bytes_max: u64) -> HttpConfig {
        for key in [&keys::HTTP_VALUE_BYTES_MAX, &keys::HTTP_TXN_BYTES_MAX, &keys::HTTP_BATCH_BYTES_MAX] {
            let bytes = self.get(key);
            if bytes > inflight_bytes_max {
                let bytes = format_size(bytes);
                let limit = format_size(inflight_bytes_max);
                let text = format!(
                    "`{}` is {bytes}, more than `raft.inflight_bytes_max`, {limit}, so the largest requests would \
                     always be refused; lower the first or raise the second",
                    key.path
                );
                self.report_problem(key, text);
            }
        }
        let listen = self.get(&keys::HTTP_LISTEN);
        let https = self.https_config();
        let url = match (listen.first(), https.listen.first()) {
            (Some(address), _) => Some(listener_url("http", *address, &node.name)),
            (None, Some(address)) => Some(listener_url("https", *address, &node.name)),
            (None, None) => None,
        };
        if url.is_none() {
            self.report_problem(&keys::HTTP_LISTEN, "`http.listen` is empty; add an address, or set `https.listen`");
        }
        HttpConfig {
            advertise: self.get(&keys::HTTP_ADVERTISE).or(url).unwrap_or_default(),
            listen,
            https,
            admin_socket: self.get(&keys::HTTP_ADMIN_SOCKET),
            datacenter: self.get(&keys::HTTP_DATACENTER),
            non_leader_writes: self.get(&keys::HTTP_NON_LEADER_WRITES),
            default_consistency: self.get(&keys::HTTP_DEFAULT_CONSISTENCY),
            shutdown_grace: self.get(&keys::HTTP_SHUTDOWN_GRACE),
            strict_paths: self.get(&keys::HTTP_STRICT_PATHS),
            ui: self.get(&keys::HTTP_UI),
            default_token_file: self.get(&keys::HTTP_DEFAULT_TOKEN_FILE),
            limits: self.http_limits(),
        }
    }

    /// Returns the files of a certificate and its key, which need each other.
    fn certificate_files(
        &mut self,
        cert: &TypedKey<Option<PathBuf>>,
        key: &TypedKey<Option<PathBuf>>,
    ) -> Option<CertAndKeyFiles> {
        match (self.get(cert), self.get(key)) {
            (Some(cert_file), Some(key_file)) => return Some(CertAndKeyFiles { cert_file, key_file }),
            (None, None) => {}
            (Some(_), None) => {
                self.report_problem(cert, format!("`{}` needs `{}`, the key of that certificate", cert.path, key.path))
            }
            (None, Some(_)) => {
                self.report_problem(key, format!("`{}` needs `{}`, the certificate of that key", key.path, cert.path))
            }
        }
        None
    }

    fn https_config(&mut self) -> HttpsConfig {
        let files = self.certificate_files(&keys::HTTPS_CERT_FILE, &keys::HTTPS_KEY_FILE);
        let tls = ClientTlsConfig { files, client_ca_file: self.get(&keys::HTTPS_CLIENT_CA_FILE) };
        let listen = self.get(&keys::HTTPS_LISTEN).unwrap_or_default();
        let issuer_listen = self.get(&keys::HTTPS_ISSUER_LISTEN).unwrap_or_default();
        if listen.is_empty() && issuer_listen.is_empty() && tls != ClientTlsConfig::default() {
            let text = "certificates for clients are configured, but `https.listen` is missing; add it, for example \
                        [\"0.0.0.0:8501\"]";
            self.report_problem(&keys::HTTPS_LISTEN, text);
        }
        HttpsConfig { listen, issuer_listen, tls }
    }

    fn http_limits(&self) -> HttpLimits {
        HttpLimits {
            value_bytes_max: self.get(&keys::HTTP_VALUE_BYTES_MAX),
            txn_bytes_max: self.get(&keys::HTTP_TXN_BYTES_MAX),
            txn_ops_max: self.get(&keys::HTTP_TXN_OPS_MAX),
            batch_bytes_max: self.get(&keys::HTTP_BATCH_BYTES_MAX),
            batch_ops_max: self.get(&keys::HTTP_BATCH_OPS_MAX),
            restore_bytes_max: self.get(&keys::HTTP_RESTORE_BYTES_MAX),
            buffer_bytes_max: self.get(&keys::HTTP_BUFFER_BYTES_MAX),
            watches_max: self.get(&keys::HTTP_WATCHES_MAX),
            connections_max: self.get(&keys::HTTP_CONNECTIONS_MAX),
            connections_per_client_max: self.get(&keys::HTTP_CONNECTIONS_PER_CLIENT_MAX),
            allowed_hosts: self.get(&keys::HTTP_ALLOWED_HOSTS),
            rate: self.rate_per_second(&keys::HTTP_RATE_PER_CLIENT, &keys::HTTP_RATE_BURST, &keys::HTTP_RATE_EXEMPT),
            header_timeout: self.get(&keys::HTTP_HEADER_TIMEOUT),
            transfer_timeout: self.get(&keys::HTTP_TRANSFER_TIMEOUT),
        }
    }

    /// Returns a limit per second.
    fn rate_per_second(
        &self,
        times: &TypedKey<u32>,
        burst: &TypedKey<u32>,
        exempt: &TypedKey<Vec<IpNet>>,
    ) -> RateConfig {
        RateConfig {
            times: self.get(times),
            per: Duration::from_secs(1),
            burst: NonZeroU32::new(self.get(burst)).expect("the table says 1 at least"),
            exempt: self.get(exempt),
        }
    }

    fn join_rate(&self) -> RateConfig {
        let times = self.get(&keys::CLUSTER_JOIN_RATE);
        RateConfig {
            times,
            per: Duration::from_secs(60),
            burst: NonZeroU32::new(times).unwrap_or(NonZeroU32::MIN),
            exempt: self.get(&keys::CLUSTER_JOIN_RATE_EXEMPT),
        }
    }

    /// Returns `None` if no endpoint is set. Conflicting settings are reported in either case.
    fn trace_config(&mut self, node: &NodeSection) -> Option<TraceConfig> {
        let ca_file = self.get(&keys::TELEMETRY_OTLP_CA_FILE);
        let endpoint = self.get(&keys::TELEMETRY_OTLP_ENDPOINT);
        let uses_https = endpoint.as_ref().is_some_and(|endpoint| endpoint.starts_with("https://"));
        if ca_file.is_some() && !uses_https {
            let text =
                "`telemetry.otlp_ca_file` is set without an https:// `telemetry.otlp_endpoint`; set both or neither";
            self.report_problem(&keys::TELEMETRY_OTLP_CA_FILE, text);
        }
        if endpoint.is_some() && !cfg!(feature = "otlp") {
            let text = "this konsuld was built without support for traces (cargo feature `otlp`); use another build, \
                        or remove `telemetry.otlp_endpoint`";
            self.report_problem(&keys::TELEMETRY_OTLP_ENDPOINT, text);
        }
        Some(TraceConfig {
            endpoint: endpoint?,
            sample_ratio: self.get(&keys::TELEMETRY_OTLP_SAMPLE_RATIO),
            ca_file,
            node: node.name.clone(),
        })
    }

    fn log_section(&self, node: &NodeSection) -> LogConfig {
        LogConfig { filter: self.get(&keys::LOG_LEVEL), format: self.get(&keys::LOG_FORMAT), node: node.name.clone() }
    }
}

fn listener_url(scheme: &str, listen: SocketAddr, name: &str) -> String {
    if listen.ip().is_unspecified() {
        format!("{scheme}://{name}:{}", listen.port())
    } else {
        format!("{scheme}://{listen}")
    }
}
