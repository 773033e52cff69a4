//! The connection of this server to one linked cluster, and its health.
//!
//! The heartbeat is a request on the connection that clients use. So it proves what matters to them, measures their round-trip time, and
//! keeps the connection open for their next request.
//!
//! It is sent every 2 s, with a time limit of 8 s. The response has the name of the datacenter (another one takes the
//! link down), whether it has a leader, the addresses of its members and its CA pin (so the link survives replaced
//! servers and rotations), and the index of the link's row (a change invalidates cached responses). Without a leader,
//! only stale reads and DNS queries are sent.

use crate::cluster::identity::{ClusterCa, SecretSealer};
use crate::cluster::link_row;
use crate::cluster::token::{CONTACTS_MAX, is_contact_address};
use crate::metrics::LinkMetrics;
use crate::upstream::{self, Connectivity, Upstream, UpstreamError};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use konsul_api::link::{LinkHeartbeat, LinkState};
use konsul_api::text::from_hex;
use konsul_api::upgrade::TOO_OLD_TEXT;
use konsul_replication::clock::Clock;
use konsul_replication::raft::Consensus;
use konsul_replication::tasks::TaskTracker;
use konsul_replication::telemetry::chain;
use konsul_replication::tls::AgentTls;
use konsul_replication::watch::Topic;
use konsul_state::{Index, Link, OutgoingLink, WatchKind};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

pub const HEARTBEAT_PATH: &str = "/v1/internal/link/heartbeat";
pub const DNS_PATH: &str = "/v1/internal/link/dns";
/// The pause between two heartbeats. With the next limit, a cut is known after 10 s at most.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The time limit of a heartbeat. It is enough to notice a silent server, and to connect to another one.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a request waits for a server of a link that is not known to be down.
const SERVER_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
/// The round-trip time rises by at most this fraction for each heartbeat, because a slow one has usually waited behind other work.
const ROUND_TRIP_RISE_DIVISOR: u32 = 8;
/// Binds the sealed key of a link to its use.
pub(super) const KEY_PURPOSE: &[u8] = b"konsul link key v1";

/// The parts of a member that links use.
#[derive(Clone)]
pub struct LinkDeps {
    pub consensus: Consensus,
    /// Has the key with which secrets are sealed; `None`: static peers that do not require TLS.
    pub ca: Option<ClusterCa>,
    pub clock: Clock,
    /// The name of this datacenter.
    pub datacenter: String,
    /// Owns the tasks of the connections.
    pub tasks: TaskTracker,
}

/// Identifies a link. One that replaces it under the same name may lead to another cluster, or have another policy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct LinkId {
    pub(super) datacenter: String,
    pub(super) token_id: [u8; 8],
}

impl LinkId {
    /// Returns the id of the outgoing link in a row.
    pub(super) fn of(link: Link) -> Option<LinkId> {
        Some(LinkId { token_id: link.outgoing?.token_id, datacenter: link.datacenter })
    }
}

/// The status of a link on this server. Its receivers are notified when the link goes down, comes back, or has another policy.
pub(super) struct LinkStatus {
    pub(super) state: LinkState,
    pub(super) cause: String,
    pub(super) since_ms: Option<u64>,
    pub(super) round_trip: Option<Duration>,
    pub(super) policy_index: Index,
    /// `None`: the key of the link is not unsealed yet.
    pub(super) upstream: Option<Upstream>,
}

impl Default for LinkStatus {
    fn default() -> LinkStatus {
        LinkStatus {
            state: LinkState::Connecting,
            cause: String::new(),
            since_ms: None,
            round_trip: None,
            policy_index: Index::ZERO,
            upstream: None,
        }
    }
}

/// A request to another datacenter fails. Every client sees this text, so it names no address.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{}", self.describe())]
pub struct LinkDown {
    pub datacenter: String,
    pub state: LinkState,
}

impl LinkDown {
    fn describe(&self) -> String {
        let name = &self.datacenter;
        match self.state {
            LinkState::Removed => format!("Permission denied: {name} has removed the link from this datacenter"),
            LinkState::Renamed => format!("No path to datacenter: {name} has changed its name"),
            LinkState::NoLeader => format!("Remote DC has no leader: {name} answers only stale reads"),
            // Consul's words come first.
            LinkState::Up | LinkState::Connecting | LinkState::Unreachable | LinkState::Unknown => {
                format!("Remote DC has no server currently reachable: the link to {name} is down")
            }
        }
    }
}

/// A heartbeat without a valid response.
enum HeartbeatError {
    /// The other cluster does not know the key of the link.
    UnknownKey,
    Failed(String),
}

pub(super) struct Connection<'l> {
    pub(super) deps: &'l LinkDeps,
    pub(super) id: LinkId,
    pub(super) status: watch::Sender<LinkStatus>,
    pub(super) metrics: &'l LinkMetrics,
}

/// Closes the connections of a link when it is removed, or when the node stops.
struct DisconnectGuard(Upstream);

impl Drop for DisconnectGuard {
    fn drop(&mut self) {
        self.0.disconnect();
    }
}

impl Connection<'_> {
    /// Keeps the connection open as long as the state has this link.
    pub(super) async fn run_until_removed(self) -> LinkId {
        let mut changes = self.deps.consensus.watches().subscribe(vec![all_links_topic()]);
        let removed = async {
            while self.stored().is_some() {
                changes.changed().await;
            }
        };
        tokio::select! {
            () = removed => {}
            () = Box::pin(self.keep_open()) => {}
        }
        self.metrics.forget(&self.id.datacenter);
        self.id
    }

    fn stored(&self) -> Option<OutgoingLink> {
        let row = self.deps.consensus.state().view().and_then(|view| view.link(&self.id.datacenter)).ok()??;
        row.value.outgoing.filter(|link| link.token_id == self.id.token_id)
    }

    /// Connects to the other cluster, then sends heartbeats and keeps choosing the best of its servers. Never returns.
    async fn keep_open(&self) {
        let guard = DisconnectGuard(self.create_upstream_with_retries().await);
        let DisconnectGuard(upstream) = &guard;
        self.status.send_if_modified(|status| {
            status.upstream = Some(upstream.clone());
            false
        });
        let heartbeats = async {
            loop {
                self.send_heartbeat(upstream).await;
                sleep(HEARTBEAT_INTERVAL).await;
            }
        };
        let near = upstream.clone().prefer_near_servers();
        let with_leader = upstream.clone().seek_server_with_leader();
        let behind_gateway = async {
            if self.stored().is_some_and(|link| link.has_fixed_addresses) {
                upstream::seek_channel_with_leader(upstream).await;
            }
        };
        tokio::join!(heartbeats, near, with_leader, behind_gateway, self.follow_addresses(upstream));
    }

    async fn create_upstream_with_retries(&self) -> Upstream {
        loop {
            match self.create_upstream() {
                Ok(upstream) => return upstream,
                // A server that has just joined may not have the sealing key yet.
                Err(cause) => self.set_state(
                    LinkState::Unreachable,
                    format!("cannot use the key of the link: {cause}; if that lasts, link again"),
                ),
            }
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    fn create_upstream(&self) -> Result<Upstream, String> {
        let LinkDeps { consensus, ca, tasks, .. } = self.deps;
        let stored = self.stored().ok_or("the link was removed")?;
        let ca = ca.as_ref().ok_or("tls.mode is not \"required\" on this server")?;
        let key = SecretSealer::of(ca).unseal(&stored.sealed_key, KEY_PURPOSE).map_err(|error| chain(&error))?;
        let tls = AgentTls::new(&String::from_utf8_lossy(&key), &consensus.identity().name);
        let tls = tls.map_err(|error| chain(&error))?.between_datacenters();
        let upstream = Upstream::new(tls, stored.ca_pin, stored.addresses, tasks.clone(), Handle::current());
        Ok(upstream.with_server_wait_timeout(SERVER_WAIT_TIMEOUT))
    }

    /// Passes the stored addresses of the link to `upstream` whenever a server of this cluster changes the link. Never returns.
    async fn follow_addresses(&self, upstream: &Upstream) {
        let mut changes = self.deps.consensus.watches().subscribe(vec![all_links_topic()]);
        let mut known = None;
        loop {
            // A change of another link is ignored. It must not undo addresses from a heartbeat that this cluster could not store.
            if let Some(stored) = self.stored()
                && known.as_ref() != Some(&stored)
            {
                upstream.set_servers(stored.ca_pin, stored.addresses.clone());
                known = Some(stored);
            }
            changes.changed().await;
        }
    }

    /// Sends one heartbeat, and sets the state of the link from its result.
    async fn send_heartbeat(&self, upstream: &Upstream) {
        if self.id.datacenter.eq_ignore_ascii_case(&self.deps.datacenter) {
            let cause = "this cluster has taken the same name; change its http.datacenter";
            return self.set_state(LinkState::Renamed, cause.to_owned());
        }
        match request_heartbeat(upstream).await {
            Err(HeartbeatError::UnknownKey) => {
                self.set_state(LinkState::Removed, format!("{} has removed the link", self.id.datacenter));
            }
            Err(HeartbeatError::Failed(cause)) => self.record_failure(upstream, cause),
            Ok((LinkHeartbeat { datacenter, .. }, _)) if datacenter != self.id.datacenter => {
                self.set_state(LinkState::Renamed, format!("the datacenter is now called {datacenter:.63}"));
            }
            Ok(_) if upstream::runs_unsupported_release(upstream, DNS_PATH).await => {
                self.set_state(LinkState::Unreachable, format!("{} {TOO_OLD_TEXT}", self.id.datacenter));
            }
            Ok((heartbeat, took)) => {
                self.record_response(upstream, &heartbeat, took);
                if heartbeat.has_leader {
                    upstream.record_leader_contact();
                    self.set_state(LinkState::Up, String::new());
                    self.learn_addresses(upstream, heartbeat);
                } else {
                    upstream::report_missing_leader(upstream);
                    self.record_failure(upstream, "its servers have no leader".to_owned());
                }
            }
        }
    }

    /// Marks the link as down after a failed heartbeat, unless the failure may be brief.
    fn record_failure(&self, upstream: &Upstream, cause: String) {
        // A removed link stays removed. If it became unreachable when the other cluster closes its port, clients would get the last
        // responses again.
        if self.status.borrow().state == LinkState::Removed {
            return;
        }
        match upstream.connectivity() {
            // An election, or a restart of one server, is no outage.
            Connectivity::ServerWithLeader => {}
            Connectivity::NoLeader => self.set_state(LinkState::NoLeader, cause),
            Connectivity::Starting | Connectivity::NoServer => self.set_state(LinkState::Unreachable, cause),
        }
    }

    /// Records the round-trip time and the policy index of a heartbeat. Notifies the receivers of the status only if the policy has
    /// changed.
    fn record_response(&self, upstream: &Upstream, heartbeat: &LinkHeartbeat, took: Duration) {
        upstream.record_revocation_index(Index::new(heartbeat.policy_index));
        self.status.send_if_modified(|status| {
            let round_trip = match status.round_trip {
                Some(previous) => took.min(previous + previous / ROUND_TRIP_RISE_DIVISOR),
                None => took,
            };
            status.round_trip = Some(round_trip);
            self.metrics.set_round_trip(&self.id.datacenter, round_trip);
            let before = std::mem::replace(&mut status.policy_index, upstream.revocation_index());
            let is_first_policy = before == Index::ZERO;
            !is_first_policy && before != status.policy_index
        });
    }

    /// Sets the state and its cause, and logs a change of the state. Notifies the receivers of the status only of a change from or to a
    /// state in which the link is down.
    fn set_state(&self, state: LinkState, cause: String) {
        let datacenter = self.id.datacenter.as_str();
        self.metrics.set_up(datacenter, state == LinkState::Up);
        self.status.send_if_modified(|status| {
            status.cause = cause;
            let before = std::mem::replace(&mut status.state, state);
            if before == state {
                return false;
            }
            status.since_ms = Some(self.deps.clock.wall().as_millis());
            if state.is_down() {
                tracing::warn!(datacenter, cause = status.cause, "the link to this datacenter is down");
            } else {
                tracing::info!(datacenter, "the link to this datacenter is up");
            }
            before.is_down() || state.is_down()
        });
    }

    /// Follows the members and the CA of the other cluster, and stores them for the next start and for new servers.
    fn learn_addresses(&self, upstream: &Upstream, heartbeat: LinkHeartbeat) {
        let Some(stored) = self.stored() else { return };
        let Some(ca_pin) = from_hex(heartbeat.ca_pin.as_bytes()) else { return };
        let reported = heartbeat.addresses.into_iter().filter(|address| is_contact_address(address));
        let mut addresses: Vec<String> = reported.take(CONTACTS_MAX).collect();
        addresses.sort();
        if stored.has_fixed_addresses || addresses.is_empty() {
            addresses.clone_from(&stored.addresses);
        }
        upstream.set_servers(ca_pin, addresses.clone());
        let learned = OutgoingLink { ca_pin, addresses, ..stored.clone() };
        let consensus = self.deps.consensus.clone();
        if learned == stored || !consensus.leader_contact().is_leader_known {
            return;
        }
        let datacenter = self.id.datacenter.clone();
        // In a task, because heartbeats must not wait for this cluster. The next one repeats a write that has failed.
        self.deps.tasks.spawn(timeout(HEARTBEAT_INTERVAL, async move {
            let edit = |link: &mut Link| {
                if let Some(outgoing) = &mut link.outgoing
                    && *outgoing == stored
                {
                    outgoing.clone_from(&learned);
                }
                Ok(())
            };
            if let Err(error) = link_row::change(&consensus, &datacenter, None, edit).await {
                tracing::debug!(datacenter, error = chain(&error), "the addresses of a link were not stored");
            }
        }));
    }
}

/// Returns the response and its round-trip time, which does not include a handshake.
async fn request_heartbeat(upstream: &Upstream) -> Result<(LinkHeartbeat, Duration), HeartbeatError> {
    let request = upstream::build_request(Method::GET, HEARTBEAT_PATH, Bytes::new());
    let server = upstream.current_server().unwrap_or_default();
    let exchange = async {
        upstream::connect(upstream).await?;
        let began = Instant::now();
        Ok((upstream.send_own_request(request.expect("the path is valid")).await?, began.elapsed()))
    };
    let Ok(sent) = timeout(HEARTBEAT_TIMEOUT, exchange).await else {
        // The server may still answer pings, and would hold the requests of clients.
        upstream.disconnect();
        return Err(HeartbeatError::Failed(format!("{server}: no response within {} s", HEARTBEAT_TIMEOUT.as_secs())));
    };
    let (response, took) = sent.map_err(|error| match error {
        UpstreamError::NoServer { why } => HeartbeatError::Failed(format!("none of its servers answers: {why}")),
        error => HeartbeatError::Failed(error.to_string()),
    })?;
    if response.status() == StatusCode::OK
        && let Ok(heartbeat) = serde_json::from_slice(response.body())
    {
        return Ok((heartbeat, took));
    }
    upstream.switch_to_next_server();
    match response.status() {
        StatusCode::GONE => Err(HeartbeatError::UnknownKey),
        status => Err(HeartbeatError::Failed(format!("{server} has answered {status}"))),
    }
}

/// Returns the topic of all changes of links. A loss of permissions wakes its watchers, too.
pub fn all_links_topic() -> Topic {
    Topic::prefix(WatchKind::Links, b"")
}
