//! The configuration of the HTTP API, and the parts of the node that it uses.

use crate::acl::AclResolver;
use crate::audit::Audit;
use crate::checks::{Catalog, HostChecks};
use crate::cluster::datacenter::Datacenter;
use crate::cluster::failure_rate_limit::FailureRateLimiter;
use crate::cluster::identity::CertificateStatus;
use crate::cluster::init_or_join_requests::InitOrJoinHandle;
use crate::cluster::liveness::AgentLiveness;
use crate::dns::DnsForAgents;
use crate::http::limits::{HttpLimits, LiveLimits};
use crate::http::proxy::pending::PendingChanges;
use crate::issuer::Issuer;
use crate::link::Links;
use crate::metrics::{Metrics, RefusalCounters};
use crate::upstream::Upstream;
use arc_swap::ArcSwapOption;
use hyper::header::HeaderValue;
use konsul_replication::clock::Clock;
use konsul_replication::raft::{Consensus, Consistency, LocalFaults};
use konsul_replication::storage::SpaceMonitor;
use konsul_replication::tasks::TaskTracker;
use konsul_replication::text_file;
use konsul_replication::tls::ClientTlsConfig;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Section `http` of the configuration. Defaults and bounds are in the configuration's table of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpConfig {
    /// Addresses to listen on; if empty, there is no port for plain HTTP.
    pub listen: Vec<SocketAddr>,
    /// The port for clients that use TLS.
    pub https: HttpsConfig,
    /// The admin socket, for administrators on this host. `None`: the standard path if its directory is writable, else a file in the data
    /// directory.
    pub admin_socket: Option<PathBuf>,
    /// The URL at which clients of other nodes reach this node.
    pub advertise: String,
    /// The name of the datacenter at the start. Requests use [`HostContext::datacenter`], because an agent may learn another one.
    pub datacenter: String,
    /// How a node that is not the leader handles writes.
    pub non_leader_writes: NonLeaderWrites,
    /// Consistency of a read that does not ask for one.
    pub default_consistency: Consistency,
    /// How long requests in flight may take to complete when the node stops.
    pub shutdown_grace: Duration,
    /// Reject paths with non-printable characters, as Consul does.
    pub strict_paths: bool,
    /// Serve the web page at `/ui/`.
    pub ui: bool,
    /// The file with the token for requests that have none.
    pub default_token_file: Option<PathBuf>,
    /// The settings that can change while the node runs.
    pub limits: HttpLimits,
}

/// The file that `http.default_token_file` names cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("read the default token in {}", path.display())]
pub struct DefaultTokenError {
    pub path: PathBuf,
    pub source: io::Error,
}

impl HttpConfig {
    /// Reads the token for requests that have none.
    pub fn default_token(&self) -> Result<Option<HeaderValue>, DefaultTokenError> {
        let Some(path) = &self.default_token_file else { return Ok(None) };
        let failed = |source| DefaultTokenError { path: path.clone(), source };
        let text = text_file::read(path).map_err(failed)?;
        let mut token = match HeaderValue::from_str(text.trim()) {
            Ok(token) if !token.is_empty() => token,
            Ok(_) | Err(_) => return Err(failed(io::Error::other("the file does not consist of one token"))),
        };
        token.set_sensitive(true);
        Ok(Some(token))
    }
}

/// The port for clients that use TLS.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HttpsConfig {
    /// Addresses to listen on; if empty, there is no such port.
    pub listen: Vec<SocketAddr>,
    /// Addresses that serve only the routes of tenants.
    pub issuer_listen: Vec<SocketAddr>,
    /// The server certificate, and whether clients need one as well.
    pub tls: ClientTlsConfig,
}

/// How a node handles a write when another node is the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NonLeaderWrites {
    /// Forwards it to the leader, invisibly to the client.
    Forward,
    /// Redirects the client to the leader: 307.
    Redirect,
    /// Rejects it: 409.
    Reject,
}

/// The path of the admin socket in packages, where konsulctl finds it by itself.
pub(crate) const DEFAULT_ADMIN_SOCKET: &str = "/run/konsul/admin.sock";

/// A socket this node listens on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenSocket {
    /// The purpose of the socket.
    pub name: &'static str,
    /// `host:port`, or a path.
    pub address: String,
    /// Whether the service manager holds the socket open while the node restarts.
    pub is_from_systemd: bool,
}

/// This host, whether or not it belongs to a cluster.
#[derive(Clone)]
pub struct HostContext {
    /// The metrics that count requests.
    pub metrics: Metrics,
    /// Section `http` of the configuration, as it was at the start.
    pub config: HttpConfig,
    /// The name of the datacenter, which clients may send as `?dc=`.
    pub datacenter: Datacenter,
    /// The settings that can change while the node runs.
    pub limits: LiveLimits,
    /// The token for requests that have none. A reload replaces it.
    pub default_token: Arc<ArcSwapOption<HeaderValue>>,
    /// The name of this node.
    pub node_name: String,
    /// The domain of the names of services; `None`: this node answers no DNS queries.
    pub dns_domain: Option<String>,
    /// The sockets on which this node listens.
    pub sockets: Arc<[ListenSocket]>,
    /// Set when the node stops, unless its ports stay open for the next process.
    pub are_ports_closing: Arc<AtomicBool>,
    /// The faults that only this host can observe.
    pub faults: LocalFaults,
    /// A directory for files that exist only during a request.
    pub work_dir: PathBuf,
    /// Limits the lines about refused registrations in the log.
    pub refused_registrations: Arc<Mutex<FailureRateLimiter<()>>>,
    pub clock: Clock,
}

/// A host that is in no cluster yet, or that was restarted and is not a member again yet.
pub struct WaitingNode {
    pub host: HostContext,
    /// Accepts the requests `init` and `join`.
    pub init_or_join: InitOrJoinHandle,
    /// How long a request that only a member can answer waits on a node that is about to become a member again. `None`: the node is in
    /// no cluster.
    pub membership_wait_max: Option<Duration>,
}

/// The cluster of a member.
pub struct ClusterHandles {
    /// The replicated state.
    pub consensus: Consensus,
    /// The free space of this node.
    pub space: Arc<SpaceMonitor>,
    /// Access control.
    pub acl: AclResolver,
    /// The links to other datacenters.
    pub links: Links,
    /// The audit, which records events.
    pub audit: Audit,
    /// Issues signed tokens to programs.
    pub issuer: Issuer,
    /// The certificates of this node.
    pub certificates: CertificateStatus,
    /// When each agent was heard last.
    pub liveness: AgentLiveness,
    /// Answers DNS queries of agents.
    pub agent_dns: DnsForAgents,
    /// The shortest TTL of a new session.
    pub session_ttl_min: Duration,
    /// Changes of the services and checks of this host that wait for a leader.
    pub pending_changes: PendingChanges,
    /// Accepts the request to join another cluster.
    pub init_or_join: InitOrJoinHandle,
}

/// A host that belongs to a cluster without being a member.
pub struct AgentResources {
    pub host: HostContext,
    /// The services and checks of this host.
    pub host_checks: HostChecks,
    /// The catalog of that agent.
    pub catalog: Arc<dyn Catalog>,
    /// The servers. Requests of clients wait for one as long as this handle says.
    pub upstream: Upstream,
    /// Changes that wait for a server.
    pub pending_changes: PendingChanges,
    /// Set while a client lets this host leave the cluster, and afterwards.
    pub is_leaving: Arc<AtomicBool>,
    /// Accepts the request to join with another token.
    pub init_or_join: InitOrJoinHandle,
    /// Owns the tasks that send long responses.
    pub tasks: TaskTracker,
}

impl HostContext {
    /// Returns the counters of refused requests.
    pub(crate) fn refusal_metrics(&self) -> &RefusalCounters {
        &self.metrics.http.refusals
    }

    /// Returns the sockets for administrators of this host.
    pub(crate) fn admin_sockets(&self) -> impl Iterator<Item = &ListenSocket> {
        self.sockets.iter().filter(|listening| listening.name == "admin")
    }
}

impl WaitingNode {
    /// Explains why this node cannot answer a request that only a cluster member can answer.
    pub(crate) fn non_member_reason(&self) -> String {
        let activity = self.init_or_join.activity();
        if activity.has_joined {
            return format!(
                "this node does not answer yet: {}; retry later, or use another node",
                activity.description
            );
        }
        let activity = activity.description;
        match self.membership_wait_max {
            Some(_) => format!("this node is not a member again yet: {activity}; retry later, or use another node"),
            None => format!("this node is not in a cluster yet: {activity}"),
        }
    }
}
