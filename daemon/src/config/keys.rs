//! Declares every configuration key with its kind, its default and its manual text. The file, the environment, the flags, the
//! default configuration and the checks of single values are all derived from this table.

use super::hint::did_you_mean;
use super::value::{Kind, SettingType};
use super::{FounderPolicy, StaticPeer, Timing, TlsMode};
use crate::checks::ScriptChecks;
use crate::cluster::catalog_address::AddressSelector;
use crate::http::NonLeaderWrites;
use ipnet::IpNet;
use konsul_replication::raft::Consistency;
use konsul_replication::telemetry::{LogFilter, LogFormat};
use konsul_replication::tls::TlsVersion;
use std::fmt::Write;
use std::marker::PhantomData;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Deref;
use std::path::PathBuf;
use std::time::Duration;

/// A configuration key.
#[derive(Debug)]
pub(crate) struct Key {
    /// The name as `section.key`.
    pub(super) path: &'static str,
    pub(crate) kind: Kind,
    /// The default, or an example for a key without one, written as in the file.
    pub(crate) default_or_example: &'static str,
    /// A key without a default has no value, or one that is derived from other keys, as the manual text describes.
    pub(crate) has_default: bool,
    /// The manual text, one string for each line.
    pub(crate) doc: &'static [&'static str],
    /// Whether the key can change while the node runs.
    pub(super) is_reloadable: bool,
}

/// A key whose value has the type `T`, which is an `Option` if the key has no default.
pub(super) struct TypedKey<T> {
    pub(super) key: Key,
    value_type: PhantomData<fn() -> T>,
}

impl<T> Deref for TypedKey<T> {
    type Target = Key;

    fn deref(&self) -> &Key {
        &self.key
    }
}

impl Key {
    pub(crate) fn section(&self) -> &'static str {
        self.path.split_once('.').expect("each path in the table has two parts").0
    }

    pub(crate) fn name(&self) -> &'static str {
        self.path.split_once('.').expect("each path in the table has two parts").1
    }

    /// Returns the environment variable `KONSUL_<SECTION>_<KEY>`.
    pub(crate) fn env_variable(&self) -> String {
        env_variable(self.path)
    }
}

/// Returns the environment variable for the key with this path.
pub(super) fn env_variable(path: &str) -> String {
    format!("KONSUL_{}", path.replace('.', "_").to_ascii_uppercase())
}

/// Sections in the order of the default configuration, each with a description.
pub(crate) const SECTIONS: [(&str, &str); 14] = [
    ("node", "Identity of the node."),
    ("storage", "Data on the disk."),
    ("raft", "Replication."),
    ("peer", "Connections from other nodes."),
    ("tls", "Encryption between nodes. Required with peers."),
    ("cluster", "The other nodes."),
    ("discovery", "How to find other nodes. Their addresses prove nothing: certificates and tokens do."),
    ("http", "Connections from clients, and limits."),
    ("https", "Connections from clients by TLS."),
    ("agent", "Services of this host and their health checks."),
    ("dns", "Names of hosts and services, for resolvers."),
    (
        "proxy",
        "Applies only until `konsulctl upgrade finalize` imports it. From then on, `konsulctl settings` sets the web proxy.",
    ),
    ("log", "Log."),
    ("telemetry", "Traces of requests across all nodes."),
];

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;
const GIB: u64 = 1024 * MIB;
const TIB: u64 = 1024 * GIB;

const fn key<T: SettingType>(
    path: &'static str,
    kind: Kind,
    default_or_example: &'static str,
    doc: &'static [&'static str],
) -> TypedKey<T> {
    let key = Key { path, kind, default_or_example, has_default: T::HAS_DEFAULT, doc, is_reloadable: false };
    TypedKey { key, value_type: PhantomData }
}

const fn choice_key<T: SettingType>(
    path: &'static str,
    value: &'static str,
    doc: &'static [&'static str],
) -> TypedKey<T> {
    key(path, Kind::Choice(T::WORDS), value, doc)
}

/// Marks a key that can change while the node runs.
const fn reloadable<T>(key: TypedKey<T>) -> TypedKey<T> {
    TypedKey { key: Key { is_reloadable: true, ..key.key }, ..key }
}

const fn count_range(min: u64, max: u64) -> Kind {
    Kind::Count { min, max }
}

const fn byte_range(min: u64, max: u64) -> Kind {
    Kind::Bytes { min, max }
}

const fn millis_range(min: u64, max: u64) -> Kind {
    Kind::Duration { min_ms: min, max_ms: max }
}

/// Defaults for the missing part of an address that has only a port or only an IP address.
const DEFAULT_PEER_ADDR: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 8300);
const DEFAULT_HTTPS_ADDR: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8501);
const DEFAULT_ISSUER_ADDR: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8443);
pub(crate) const DEFAULT_HTTP_ADDR: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8500);
pub(super) const DEFAULT_DNS_ADDR: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8600);

/// Declares a constant for each key, and the list of all.
macro_rules! keys {
    ($($name:ident: $type:ty = $key:expr,)*) => {
        $(pub(super) const $name: TypedKey<$type> = $key;)*

        /// All keys, by section.
        pub(crate) const KEYS: &[Key] = &[$($name.key),*];
    };
}

#[rustfmt::skip]
keys! {
    NODE_NAME: Option<String> = key("node.name", Kind::NODE_NAME, "\"n1\"",
        &["Name of the node, unique in the cluster. Default: the host name at the last start before the node joins; it",
          "keeps that name."]),
    NODE_ADDRESS: Option<AddressSelector> = key("node.address", Kind::HOST_ADDRESS, "\"10.0.0.7\"",
        &["IP address of this host in the catalog and in DNS, also for its services without an address. The name of an",
          "interface or a network, such as `eth1` or `10.0.0.0/8`, selects the first such address of the host, IPv4 before",
          "IPv6. Default: on a server that of `peer.advertise`, whose name is resolved; on an agent the one from which it",
          "connects to the servers."]),
    NODE_META: Option<Vec<String>> = key("node.meta", Kind::NameValuePairs, "[\"rack=r1\", \"zone=eu-1\"]",
        &["Metadata of this host in the catalog, for `?node-meta=` and filters. Clients may register more. A name that is removed",
          "here stays in the catalog until a client registers the host without it."]),
    NODE_ID: Option<u64> = key("node.id", count_range(1, u64::MAX >> 1), "1",
        &["Node id that the node requests when it joins. Of static peers, the one with the lowest id forms the cluster. An",
          "id is never reused: a node that lost its data gets another one."]),

    STORAGE_DATA_DIR: PathBuf = key("storage.data_dir", Kind::Path, "\"/var/lib/konsul\"",
        &["Directory of the log, the snapshots, the state and the identity of the node. It must survive a power failure."]),
    STORAGE_MAP_SIZE: u64 = key("storage.map_size", byte_range(64 * MIB, 16 * TIB), "\"64GiB\"",
        &["Largest size of the state. This is address space, not memory or disk. Shortly before it, the cluster refuses new",
          "data."]),
    STORAGE_FREE_RESERVE: u64 = key("storage.free_reserve", byte_range(16 * MIB, TIB), "\"256MiB\"",
        &["With less free space than this on the disk, the node refuses writes that add data. Deletes still work."]),
    STORAGE_BALLAST: u64 = key("storage.ballast", byte_range(0, 16 * GIB), "\"64MiB\"",
        &["Size of a file that is deleted when the disk is full, so that the log can still be purged."]),
    STORAGE_LOG_KEEP: u64 = key("storage.log_keep", byte_range(MIB, 64 * GIB), "\"256MiB\"",
        &["Log retained after a snapshot, so that lagging nodes can catch up; at least the size of the state.",
          "A snapshot is built after this much new log, or after a quarter of the size of the state, if that is more."]),
    STORAGE_LOG_PREALLOC: u64 = key("storage.log_prealloc", byte_range(0, 16 * GIB), "\"64MiB\"",
        &["Log space that is written before it is used, in two files: overwriting flushes faster than appending."]),

    RAFT_TIMING: Timing = key("raft.timing", Kind::RaftTiming, "\"lan\"",
        &["\"lan\": heartbeat every 75 ms, election after 250 to 350 ms. \"wan\": five times that.",
          "Or { heartbeat_ms = 75, election_ms_min = 250, election_ms_max = 350 }. Use the same on all nodes:",
          "a leader with longer times than the others can return old values to default reads after they have replaced it."]),
    RAFT_SNAPSHOT_ENTRIES: u64 = key("raft.snapshot_entries", count_range(10, 100_000_000), "50_000",
        &["A snapshot is built after this many log entries, or earlier if they are large."]),
    RAFT_KEEP_ENTRIES: u64 = key("raft.keep_entries", count_range(0, 1_000_000_000), "100_000",
        &["Log entries retained after a snapshot, so that a node that was briefly down can catch up without the",
          "snapshot."]),
    RAFT_PAYLOAD_ENTRIES: u64 = key("raft.payload_entries", count_range(1, 65_536), "512",
        &["Maximum number of log entries in one message to another node."]),
    RAFT_PAYLOAD_BYTES: u64 = key("raft.payload_bytes", byte_range(64 * KIB, 64 * MIB), "\"1MiB\"",
        &["Maximum bytes of log entries in one message to another node. A single larger entry is sent alone."]),
    RAFT_INFLIGHT_BYTES_MAX: u64 = key("raft.inflight_bytes_max", byte_range(MIB, 16 * GIB), "\"64MiB\"",
        &["Maximum bytes of writes that are not answered yet. Beyond this, clients get 429 with Retry-After."]),
    RAFT_PROPOSE_TIMEOUT: Duration = key("raft.propose_timeout", millis_range(100, 600_000), "\"10s\"",
        &["A write without a response after this time is reported as \"outcome unknown\"."]),
    RAFT_HOLD: Duration = key("raft.hold", millis_range(0, 60_000), "\"7s\"",
        &["Requests wait this long for a leader, or for a restarted node to be a member again. At most `propose_timeout`."]),
    RAFT_COMPARE_INTERVAL: Duration = key("raft.compare_interval", millis_range(0, 30 * 24 * 3_600_000), "\"10m\"",
        &["How often the leader compares the data of all nodes. This takes each node a third of a second per million keys,",
          "in the background. A node that differs from the majority is fenced: it answers no clients until its data is",
          "correct again. \"0s\": only on `konsulctl cluster compare`."]),

    PEER_LISTEN: SocketAddr = key("peer.listen", Kind::Address(DEFAULT_PEER_ADDR), "\"0.0.0.0:8300\"",
        &["Address for other nodes. A node that forms a cluster of one by itself opens it with its first join token."]),
    PEER_ADVERTISE: Option<String> = key("peer.advertise", Kind::HOST_PORT, "\"n1.example.net:8300\"",
        &["Address that other nodes connect to. Default: `rpc` of this node in `cluster.peers`."]),

    TLS_MODE: TlsMode = choice_key("tls.mode", "\"required\"",
        &["\"required\": nodes use TLS and identify each other by certificates. \"permissive\": nodes accept both TLS and plain",
          "connections, while a cluster moves from \"off\" to \"required\" by one restart after the other. \"off\": no",
          "encryption; everyone who reaches the peer port can read and change all data."]),
    TLS_CERT_FILE: Option<PathBuf> = reloadable(key("tls.cert_file", Kind::Path, "\"/etc/konsul/tls/node.pem\"",
        &["PEM: the certificate of this node, then intermediate ones. It is used as a server and as a client."])),
    TLS_KEY_FILE: Option<PathBuf> = reloadable(key("tls.key_file", Kind::Path, "\"/etc/konsul/tls/node.key\"",
        &["PEM: the private key of that certificate."])),
    TLS_CA_FILE: Option<PathBuf> = reloadable(key("tls.ca_file", Kind::Path, "\"/etc/konsul/tls/ca.pem\"",
        &["PEM: the CAs that sign the certificates of the nodes."])),
    TLS_MIN_VERSION: TlsVersion = choice_key("tls.min_version", "\"1.3\"",
        &["Oldest TLS version that is accepted between nodes."]),

    CLUSTER_PEERS: Vec<StaticPeer> = key("cluster.peers", Kind::Peers, "[]",
        &["All nodes of the cluster, this one included; the same list on all of them. Empty: a cluster of one.",
          "peers = [{ id = 1, name = \"n1\", rpc = \"10.0.0.1:8300\" }, { id = 2, name = \"n2\", rpc = \"10.0.0.2:8300\" }]"]),
    CLUSTER_FORM: FounderPolicy = choice_key("cluster.form", "\"auto\"",
        &["\"auto\": of the peers, the one with the lowest id forms the cluster once, and the others join. \"never\": this node",
          "only joins. \"preferred\": this node forms the cluster although its id is not the lowest; use it on one node only,",
          "with \"never\" on the others. Without peers, \"auto\" forms a cluster of one at once, \"init\" waits for `konsulctl",
          "cluster init` or `konsulctl cluster join`, and \"never\" waits for `join` only."]),
    CLUSTER_OPEN: bool = key("cluster.open", Kind::Flag, "false",
        &["A cluster that this node forms lets every client read and write keys and services without a token. For tests and",
          "laptops. Administration still needs the admin socket. An existing cluster keeps its mode; see `konsulctl acl`."]),
    CLUSTER_JOIN_TOKEN_FILE: Option<PathBuf> = key("cluster.join_token_file", Kind::Path, "\"/etc/konsul/join.token\"",
        &["File with a token. A node that starts without a cluster uses it to join, through the addresses in the token and",
          "those that discovery finds. Default: the systemd credential `join-token`, if it exists."]),

    CLUSTER_JOIN_RATE: u32 = key("cluster.join_rate", count_range(0, 1_000_000), "60",
        &["Attempts to join per minute from one address. Further ones are rejected before they are read. 0 = no limit."]),
    CLUSTER_JOIN_RATE_EXEMPT: Vec<IpNet> = key("cluster.join_rate_exempt", Kind::Networks, "[]",
        &["Networks without that limit, as [\"10.0.0.0/8\"]."]),

    CLUSTER_CRITICAL_AFTER: Duration = key("cluster.critical_after", millis_range(1_000, 600_000), "\"8s\"",
        &["A member without contact to the leader for this time is critical in the catalog: its check `serfHealth` fails, its",
          "services are no longer found, and its sessions end."]),
    CLUSTER_LEAVE_ON_SHUTDOWN: bool = key("cluster.leave_on_shutdown", Kind::Flag, "false",
        &["An agent under systemd leaves the cluster when its host is powered off, but not at a reboot, restart or upgrade.",
          "It needs a valid join token to return. Servers never leave by themselves."]),
    CLUSTER_SESSION_TTL_MIN: Duration = key("cluster.session_ttl_min", millis_range(1_000, 10_000), "\"10s\"",
        &["Shortest TTL of a new session. With a short TTL, a pause of the client or the failure of a server can end the",
          "session. Use the same time on all servers; agents use that of their server."]),
    CLUSTER_AUDIT_KEEP: Duration = key("cluster.audit_keep", millis_range(0, 10 * 365 * 24 * 3_600_000), "\"0s\"",
        &["The leader deletes rows of the audit that are older than this. They name people and addresses. \"0s\": only the",
          "number of rows is limited, to the newest 10,000. Use the same time on all nodes."]),
    CLUSTER_CERTIFICATE_LIFE: Duration = key("cluster.certificate_life", millis_range(10_000, 366 * 24 * 3_600_000), "\"72h\"",
        &["How long a certificate from the cluster's own CA is valid. It is renewed when a third of that time is left."]),
    CLUSTER_SEALING_KEY_FILE: Option<PathBuf> = key("cluster.sealing_key_file", Kind::Path, "\"/run/credentials/konsul.service/sealing.key\"",
        &["File with the key that encrypts the cluster's CA key, the same on all servers. Each key is one line:",
          "`konsul-sealing-key-v1`, a space, and 64 hex digits. Default: the cluster creates it, as `secrets/sealing.key` in",
          "the data directory."]),

    DISCOVERY_METHODS: Option<Vec<String>> = key("discovery.methods", Kind::Choices(&["dns", "static", "aws"]), "[\"dns\"]",
        &["Methods to use: \"dns\", \"static\", \"aws\". Default: all that are configured below."]),
    DISCOVERY_DNS_DOMAIN: Option<String> = key("discovery.dns_domain", Kind::DOMAIN, "\"example.net\"",
        &["dns: domain whose SRV records are used, by priority and weight. They are read again when their TTL ends."]),
    DISCOVERY_DNS_SERVICE: String = key("discovery.dns_service", Kind::DOMAIN, "\"_konsul._tcp\"",
        &["dns: prefix of the domain in the SRV query."]),
    DISCOVERY_DNS_PORT: Option<u16> = key("discovery.dns_port", count_range(1, 65_535), "8300",
        &["dns: port for a domain that has only addresses (A, AAAA) and no SRV records."]),
    DISCOVERY_DNS_SERVER: Option<SocketAddr> = key("discovery.dns_server", Kind::DnsServer, "\"10.0.0.2:53\"",
        &["DNS server for these records and for the names in `seeds`. Default: those of /etc/resolv.conf."]),
    DISCOVERY_SEEDS: Vec<String> = key("discovery.seeds", Kind::HOST_PORTS, "[]",
        &["static: nodes to contact, as [\"n1.example.net:8300\"]. Names are resolved for each attempt."]),
    DISCOVERY_AWS_REGION: Option<String> = key("discovery.aws_region", Kind::PRINTABLE_TEXT, "\"eu-west-1\"",
        &["aws: region of the instances. Default: AWS_REGION, else the region of the instance that this node runs on. Keys",
          "come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, else from the role of the instance."]),
    DISCOVERY_AWS_TAG_KEY: Option<String> = key("discovery.aws_tag_key", Kind::PRINTABLE_TEXT, "\"konsul\"",
        &["aws: running EC2 instances with this tag are contacted. Needs the permission ec2:DescribeInstances."]),
    DISCOVERY_AWS_TAG_VALUE: Option<String> = key("discovery.aws_tag_value", Kind::PRINTABLE_TEXT, "\"production\"",
        &["aws: required value of the tag. Default: any value."]),
    DISCOVERY_AWS_PORT: u16 = key("discovery.aws_port", count_range(1, 65_535), "8300",
        &["aws: port for other nodes on these instances."]),
    DISCOVERY_AWS_ENDPOINT: Option<String> = key("discovery.aws_endpoint", Kind::URL, "\"https://ec2.eu-west-1.amazonaws.com\"",
        &["aws: URL of the EC2 API, for a private endpoint. Default: the endpoint of the region."]),

    HTTP_LISTEN: Vec<SocketAddr> = key("http.listen", Kind::AddressesOrNone(DEFAULT_HTTP_ADDR), "[\"127.0.0.1:8500\"]",
        &["Addresses for clients. Without a token, clients on this host may only look up services, unless the cluster is open.",
          "[]: no plain HTTP, which needs `https.listen`."]),
    HTTP_ADMIN_SOCKET: Option<PathBuf> = key("http.admin_socket", Kind::Path, "\"/run/konsul/admin.sock\"",
        &["Socket for the administrators of this host: root and the group konsul. konsulctl uses it by default. The node",
          "does not create it if systemd passes one. Default: /run/konsul/admin.sock, if that directory exists and is",
          "writable and no other node has it; else admin.sock in the data directory."]),
    HTTP_ADVERTISE: Option<String> = key("http.advertise", Kind::URL, "\"http://n1.example.net:8500\"",
        &["URL in redirects to this node. Its host is also a name in the node's certificate from the cluster. Default: the",
          "first address of `listen`, else of `https.listen`; for a wildcard, the name of the node with that port."]),
    HTTP_DATACENTER: String = key("http.datacenter", Kind::NODE_NAME, "\"dc1\"",
        &["Name of the datacenter in responses, in `?dc=`, in DNS names and in policies. Without this key, a host uses the",
          "name of its cluster, which `konsulctl cluster init --datacenter` sets."]),
    HTTP_VALUE_BYTES_MAX: u64 = reloadable(key("http.value_bytes_max", byte_range(KIB, 64 * MIB), "\"512KiB\"",
        &["Largest value of a key."])),
    HTTP_TXN_BYTES_MAX: u64 = reloadable(key("http.txn_bytes_max", byte_range(KIB, 64 * MIB), "\"512KiB\"",
        &["Largest body of a transaction."])),
    HTTP_TXN_OPS_MAX: usize = reloadable(key("http.txn_ops_max", count_range(1, 4_096), "128",
        &["Maximum number of operations in a transaction."])),
    HTTP_BATCH_BYTES_MAX: u64 = reloadable(key("http.batch_bytes_max", byte_range(KIB, 64 * MIB), "\"1MiB\"",
        &["Largest body of a batch."])),
    HTTP_BATCH_OPS_MAX: usize = reloadable(key("http.batch_ops_max", count_range(1, 1_000_000), "4_096",
        &["Maximum number of operations in a batch."])),
    HTTP_RESTORE_BYTES_MAX: u64 = reloadable(key("http.restore_bytes_max", byte_range(MIB, 16 * TIB), "\"4GiB\"",
        &["Largest archive that may be restored, and its largest unpacked size."])),
    HTTP_BUFFER_BYTES_MAX: Option<usize> = reloadable(key("http.buffer_bytes_max", byte_range(MIB, TIB), "\"256MiB\"",
        &["Memory for long headers, bodies and responses of all clients together. Beyond this, clients get 429 with Retry-After.",
          "Large lists are sent in pieces and need little of it. Default: a quarter of the memory that the process may use",
          "(MemoryHigh= and MemoryMax= of its unit, or the memory of the host), but at most 1GiB."])),
    HTTP_WATCHES_MAX: usize = reloadable(key("http.watches_max", count_range(1, 10_000_000), "100_000",
        &["Maximum number of simultaneous blocking queries. Beyond this, clients get 429."])),
    HTTP_CONNECTIONS_MAX: usize = reloadable(key("http.connections_max", count_range(1, 1_000_000), "20_000",
        &["Maximum number of simultaneous client connections. To accept a further one, the node closes connections \
           without a",
          "request, beginning with the address that has the most."])),
    HTTP_CONNECTIONS_PER_CLIENT_MAX: usize = reloadable(key("http.connections_per_client_max", count_range(0, 1_000_000), "15_000",
        &["Most connections from one address (for IPv6, from one /64), including this host, and never more than three",
          "quarters of `connections_max`. 0 = no limit, for a proxy in front of all clients."])),
    HTTP_ALLOWED_HOSTS: Vec<String> = reloadable(key("http.allowed_hosts", Kind::HOST_NAMES, "[]",
        &["Other host names of this node for browsers and for proxies on this host, as [\"konsul.example.net\"]. \
           Addresses,",
          "localhost, names without a dot or under .internal or .consul, `node.name`, `advertise` and the names in /etc/hosts",
          "are always allowed. Other names are refused,",
          "because a web page could use them to read everything. Only web pages from allowed hosts may \
           write.",
          "\"*\" accepts every name, as Consul does, but no writes from pages of other origins."])),
    HTTP_NON_LEADER_WRITES: NonLeaderWrites = choice_key("http.non_leader_writes", "\"forward\"",
        &["How followers handle a write: \"forward\" it to the leader, \"redirect\" the client with 307, or",
          "\"reject\" it with 409."]),
    HTTP_DEFAULT_CONSISTENCY: Consistency = choice_key("http.default_consistency", "\"strong\"",
        &["Consistency of reads that do not ask for one: \"strong\" is linearizable, \"leader\" saves a round trip by",
          "trusting the leader's clock, and \"stale\" reads the local state."]),
    HTTP_RATE_PER_CLIENT: u32 = reloadable(key("http.rate_per_client", count_range(0, 100_000_000), "10_000",
        &["Average requests per second from one address (for IPv6, from one /64), or from one agent. Beyond",
          "this, it gets 429 with Retry-After. 0 = no limit."])),
    HTTP_RATE_BURST: u32 = reloadable(key("http.rate_burst", count_range(1, 100_000_000), "20_000",
        &["Requests that one address may send at once before that limit applies."])),
    HTTP_RATE_EXEMPT: Vec<IpNet> = reloadable(key("http.rate_exempt", Kind::Networks, "[\"127.0.0.0/8\", \"::1\"]",
        &["Networks without that limit: this host, and proxies in front of many clients."])),
    HTTP_HEADER_TIMEOUT: Duration = reloadable(key("http.header_timeout", millis_range(100, 600_000), "\"30s\"",
        &["Time for the header of a request, from its first byte."])),
    HTTP_TRANSFER_TIMEOUT: Duration = reloadable(key("http.transfer_timeout", millis_range(100, 600_000), "\"30s\"",
        &["Time for sending a body, and for reading a response, plus one second for each KiB."])),
    HTTP_SHUTDOWN_GRACE: Duration = key("http.shutdown_grace", millis_range(0, 600_000), "\"10s\"",
        &["Time for requests in flight to finish when the node stops."]),
    HTTP_STRICT_PATHS: bool = key("http.strict_paths", Kind::Flag, "true",
        &["Refuse paths with characters that cannot be printed, as Consul does. With `?literal` every key can be named."]),
    HTTP_DEFAULT_TOKEN_FILE: Option<PathBuf> = reloadable(key("http.default_token_file", Kind::Path, "\"/etc/konsul/default.token\"",
        &["File with the token for requests to this host that have none, as Consul's acl.tokens.default. Every client that",
          "reaches the host gets its permissions. DNS does not use it. Default: such requests have the anonymous token."])),
    HTTP_UI: bool = key("http.ui", Kind::Flag, "true",
        &["Serve the web UI at /ui/. It needs no token, and shows and changes what the visitor's token allows."]),

    HTTPS_LISTEN: Option<Vec<SocketAddr>> = key("https.listen", Kind::Addresses(DEFAULT_HTTPS_ADDR), "[\"0.0.0.0:8501\"]",
        &["Addresses for clients that use TLS. Until access control is on, everyone who reaches them can read and write, unless",
          "`client_ca_file` is set. Default: none."]),
    HTTPS_ISSUER_LISTEN: Option<Vec<SocketAddr>> = key("https.issuer_listen", Kind::Addresses(DEFAULT_ISSUER_ADDR), "[\"0.0.0.0:8443\"]",
        &["Addresses that serve only the signed tokens of tenants and their public keys, for networks that must not reach the",
          "rest of the API. Clients need no certificate there. Default: none; `listen` serves them, too."]),
    HTTPS_CERT_FILE: Option<PathBuf> = key("https.cert_file", Kind::Path, "\"/etc/konsul/tls/api.pem\"",
        &["PEM: the certificate that clients see, then intermediate ones. A changed file is used without a restart. Default:",
          "the certificate that this node has of the cluster; `konsulctl ca export` prints its CA for clients."]),
    HTTPS_KEY_FILE: Option<PathBuf> = key("https.key_file", Kind::Path, "\"/etc/konsul/tls/api.key\"",
        &["PEM: the private key of that certificate."]),
    HTTPS_CLIENT_CA_FILE: Option<PathBuf> = key("https.client_ca_file", Kind::Path, "\"/etc/konsul/tls/clients.pem\"",
        &["PEM: the CAs that sign the certificates of clients. Then a client without such a certificate is refused."]),

    AGENT_SERVICES_DIR: PathBuf = key("agent.services_dir", Kind::Path, "\"/etc/konsul/services.d\"",
        &["Directory with definitions of services and checks, as *.json, *.hcl or *.toml with the names of Consul. SIGHUP reads",
          "them again. The services and checks of a deleted file are deregistered."]),
    AGENT_SCRIPT_CHECKS: ScriptChecks = choice_key("agent.script_checks", "\"off\"",
        &["Checks that run scripts, as the user of the daemon. \"files\": only those in `services_dir`, as Consul's",
          "enable_local_script_checks. \"all\": also those that clients register, as Consul's enable_script_checks; then everyone",
          "who can write to the API can run commands on this host."]),
    AGENT_CHECK_CERT_FILE: Option<PathBuf> = key("agent.check_cert_file", Kind::Path, "\"/etc/konsul/tls/checks.pem\"",
        &["PEM: the client certificate that checks with TLS present, then intermediate ones, as with Consul's",
          "enable_agent_tls_for_checks. A changed file is used without a restart. Default: none."]),
    AGENT_CHECK_KEY_FILE: Option<PathBuf> = key("agent.check_key_file", Kind::Path, "\"/etc/konsul/tls/checks.key\"",
        &["PEM: the private key of that certificate."]),
    AGENT_CHECK_CA_FILE: Option<PathBuf> = key("agent.check_ca_file", Kind::Path, "\"/etc/konsul/tls/checks-ca.pem\"",
        &["PEM: the CAs by which checks with TLS verify servers. Default: the trust store of the host."]),

    DNS_LISTEN: Vec<SocketAddr> = key("dns.listen", Kind::AddressesOrNone(DEFAULT_DNS_ADDR), "[\"127.0.0.1:8600\"]",
        &["Addresses for resolvers, over UDP and TCP. []: no DNS. If only the default address is set and another process uses",
          "it, the node starts without DNS."]),
    DNS_DOMAIN: String = key("dns.domain", Kind::DOMAIN, "\"consul\"",
        &["Domain of the names, as in web.service.consul."]),
    DNS_ALT_DOMAIN: Option<String> = key("dns.alt_domain", Kind::DOMAIN, "\"konsul\"",
        &["Another domain with the same names."]),
    DNS_REVERSE: bool = key("dns.reverse", Kind::Flag, "false",
        &["Answer reverse lookups with the names of hosts and services. A resolver that sends all of them here would then get",
          "other names for addresses of the network than before."]),
    DNS_RECURSORS: Vec<SocketAddr> = key("dns.recursors", Kind::DnsServers, "[]",
        &["DNS servers that this host asks for all other names, in this order, as [\"10.0.0.2\", \"10.0.0.3:53\"]. []: other",
          "names are refused. An agent with recursors does not inherit `domain`, `alt_domain` and `reverse` from its server."]),
    DNS_RECURSOR_CLIENTS: Vec<IpNet> = key("dns.recursor_clients", Kind::Networks,
        "[\"127.0.0.0/8\", \"10.0.0.0/8\", \"172.16.0.0/12\", \"192.168.0.0/16\", \"169.254.0.0/16\", \"::1\", \"fc00::/7\", \"fe80::/10\"]",
        &["Networks whose clients may use the recursors."]),
    DNS_NODE_TTL: Duration = key("dns.node_ttl", millis_range(0, 24 * 3_600_000), "\"0s\"",
        &["How long resolvers may keep the records of hosts."]),
    DNS_SERVICE_TTL: Duration = key("dns.service_ttl", millis_range(0, 24 * 3_600_000), "\"0s\"",
        &["How long resolvers may keep the records of services. Until then they also return instances that have failed."]),
    DNS_SOA_MINIMUM: Duration = key("dns.soa_minimum", millis_range(0, 24 * 3_600_000), "\"0s\"",
        &["How long resolvers may remember that a name does not exist."]),
    DNS_ONLY_PASSING: bool = key("dns.only_passing", Kind::Flag, "false",
        &["Leave out instances with a check that warns. Those with a critical check are always left out."]),
    DNS_MAX_STALE: Duration = key("dns.max_stale", millis_range(0, 10 * 365 * 24 * 3_600_000), "\"0s\"",
        &["A node whose state may be outdated by more than this answers with SERVFAIL. \"0s\": it always answers with what",
          "it knows."]),
    DNS_ADDRESSES_MAX: usize = key("dns.addresses_max", count_range(0, 4_096), "0",
        &["Maximum number of A and AAAA records in an answer, over UDP and TCP. They are chosen at random, and the answer is",
          "not marked as truncated. 0 = no limit."]),
    DNS_UDP_ANSWERS_MAX: usize = key("dns.udp_answers_max", count_range(0, 4_096), "3",
        &["Maximum number of answers over UDP to a client without EDNS. 0 = as many as fit into 512 bytes."]),
    DNS_UDP_BYTES_MAX: usize = key("dns.udp_bytes_max", byte_range(512, 65_000), "\"8KiB\"",
        &["Largest reply over UDP to a client with EDNS, if it accepts that much."]),
    DNS_MARK_TRUNCATED: bool = key("dns.mark_truncated", Kind::Flag, "true",
        &["Mark replies over UDP that lack answers (TC), so that resolvers ask again over TCP. HAProxy ignores marked replies",
          "as a whole: raise its accepted_payload_size, or set this to false."]),
    DNS_RATE_PER_NETWORK: u32 = key("dns.rate_per_network", count_range(0, 100_000_000), "2_000",
        &["Average replies per second over UDP to one network (IPv4: /24, IPv6: /56). Beyond this, clients have to ask \
           over TCP.",
          "This protects hosts whose addresses an attacker forges. 0 = no limit."]),
    DNS_RATE_BURST: u32 = key("dns.rate_burst", count_range(1, 100_000_000), "10_000",
        &["Replies that one network may get at once before that limit applies."]),
    DNS_RATE_EXEMPT: Vec<IpNet> = key("dns.rate_exempt", Kind::Networks, "[\"127.0.0.0/8\", \"::1\"]",
        &["Networks without that limit."]),
    DNS_TCP_CONNECTIONS_MAX: usize = key("dns.tcp_connections_max", count_range(1, 100_000), "1_000",
        &["Maximum number of simultaneous TCP connections. They are closed after 10 seconds without a query."]),
    DNS_TCP_CONNECTIONS_PER_CLIENT_MAX: usize = key("dns.tcp_connections_per_client_max", count_range(1, 100_000), "100",
        &["Maximum number of TCP connections from one address (for IPv6, from one /64)."]),

    PROXY_URL: Option<String> = key("proxy.url", Kind::PROXY_URL, "\"http://proxy.example.net:3128\"",
        &["Proxy through which a server fetches the keys for logins, only until `konsulctl upgrade finalize` has run.",
          "Afterwards this key has no effect: use `konsulctl settings set proxy.url=…`. Default: none."]),
    PROXY_NO_PROXY: Vec<String> = key("proxy.no_proxy", Kind::PROXY_EXCEPTIONS, "[]",
        &["Domains, addresses and networks that are reached without that proxy, as [\"example.net\", \"10.0.0.0/8\"]."]),

    LOG_LEVEL: LogFilter = reloadable(key("log.level", Kind::LogFilter, "\"info\"",
        &["off, error, warn, info, debug or trace; also by part: \"info,konsuld::raft=debug\"."])),
    LOG_FORMAT: LogFormat = choice_key("log.format", "\"auto\"",
        &["\"journal\": to systemd's journal, with fields. \"json\", \"text\": lines on stderr. \"auto\": to the journal if",
          "stderr is the journal, text on a terminal, else JSON."]),

    TELEMETRY_OTLP_ENDPOINT: Option<String> = key("telemetry.otlp_endpoint", Kind::URL, "\"https://collector.example.net:4318\"",
        &["An OpenTelemetry collector that accepts OTLP over HTTP. Spans of sampled requests are sent to /v1/traces there,",
          "once a second. They contain routes, nodes and times, never a key, a value or a token. Spans that cannot be",
          "delivered are dropped. Not set: no traces."]),
    TELEMETRY_OTLP_SAMPLE_RATIO: f64 = key("telemetry.otlp_sample_ratio", Kind::Ratio, "0.01",
        &["Share of requests that are traced. A header `traceparent` (W3C) of a request overrides it in both directions."]),
    TELEMETRY_OTLP_CA_FILE: Option<PathBuf> = key("telemetry.otlp_ca_file", Kind::Path, "\"/etc/konsul/tls/collector-ca.pem\"",
        &["PEM: the CAs that sign the certificate of the collector, if its URL has https. Default: those that this",
          "system trusts."]),
}

/// Returns the key with this path.
pub(super) fn find(path: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.path == path)
}

/// Returns the error message for a `section.key` that does not exist.
pub(super) fn unknown_key_error(path: &str) -> String {
    let (section, name) = path.split_once('.').unwrap_or((path, ""));
    if !SECTIONS.iter().any(|(known, _)| *known == section) {
        let known: Vec<&str> = SECTIONS.iter().map(|(known, _)| *known).collect();
        return format!("unknown section `{section}`; {}", did_you_mean(section, &known));
    }
    let known: Vec<&str> = KEYS.iter().filter(|key| key.section() == section).map(Key::name).collect();
    format!("unknown key `{path}`; {}", did_you_mean(name, &known))
}

/// Returns a configuration file with every key, its default and its manual text.
pub(super) fn render_default_config() -> String {
    let mut text = String::from(
        "# Konsul configuration. Every key with its default; a key that is commented out has none of its own.\n\
         # Each key is also an environment variable, KONSUL_<SECTION>_<KEY>, and a flag, --set section.key=value:\n\
         # flags win over the environment, the environment wins over this file. Unknown keys are refused, unknown variables ignored.\n",
    );
    for (section, about) in SECTIONS {
        write!(text, "\n# {about}\n[{section}]\n").expect("a String takes everything");
        for key in KEYS.iter().filter(|key| key.section() == section) {
            for line in key.doc {
                writeln!(text, "# {line}").expect("a String takes everything");
            }
            if key.is_reloadable {
                text.push_str("# May change while the node runs: SIGHUP puts it into force.\n");
            }
            let comment = if key.has_default { "" } else { "# " };
            writeln!(text, "{comment}{} = {}", key.name(), key.default_or_example).expect("a String takes everything");
        }
    }
    text
}
