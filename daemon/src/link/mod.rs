//! Links to other datacenters. Each server uses a linked cluster as an agent does, through a connection of its own.
//!
//! The state says which links exist. `connection` keeps one of them open and judges its health, `delegation` describes the permissions
//! of a client to the other cluster, `failover` chooses datacenters for prepared queries,
//! `setup` creates links, and `report` collects what all servers observe. `cluster::enrol` admits the
//! links of other clusters. Knows nothing about: routes, DNS.
//!
//! A request of `dc1` for `dc2` takes these steps:
//!
//! 1. `http::pipeline::outgoing_link` takes it if its route is marked `crosses_links`. Unless it is a stale read, `dc1`
//!    needs a leader to check the token.
//! 2. `delegation` replaces the token by the rules that the request can need.
//! 3. In `dc2`, `http::pipeline::incoming_link` checks the route and the quota, and runs the handler with the
//!    intersection of those rules and the link's policy.
//! 4. `dc1` checks the token again when a read returns, and repeats the read if the permissions have changed.
//!
//! `X-Consul-Index` stays that of `dc2`, but agents validate their caches by the index of `dc1`, whose revocations they
//! follow. During an outage, an agent replaces the link's error only with a response that `dc2` gave under the newest
//! known policy.
//!
//! Invariants:
//!
//! - A request through a link has the consistency that it would have in the target datacenter.
//! - A link reaches only the routes that are marked `crosses_links`, and the internal routes for links. Links are never transitive, and the
//!   servers of one datacenter do not appear in the catalog of the other.
//! - A request for another datacenter either crosses a link or is refused, unless its route ignores `?dc=`, as `/v1/agent/*` does.
//! - A datacenter that does not answer is never reported as having no instances.
//!
//! A link reuses the code of agents: `upstream`, `http::proxy` and `dns::forwarding`. Agents send requests for other datacenters to their
//! own server, and never use links directly.

mod connection;
mod delegation;
mod failover;
pub mod report;
pub mod setup;

pub use connection::{DNS_PATH, HEARTBEAT_PATH, LinkDeps, LinkDown, all_links_topic};
pub use delegation::{Access, PERMISSIONS_HEADER, parse_permissions};
pub use failover::{FailoverOutcome, ONLY_DRAINED_HEADER, first_with_instances};

use crate::acl::{AccessError, AclResolver, Caller};
use crate::metrics::LinkMetrics;
use crate::upstream::Upstream;
use connection::{Connection, LinkId, LinkStatus};
use failover::{FailoverCandidate, failover_order};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hyper::header::{HOST, HeaderMap, HeaderValue};
use konsul_api::link::LinkState;
use konsul_api::prepared_query::Failover;
use konsul_api::sync::lock;
use konsul_replication::telemetry::chain;
use konsul_state::{Index, StateError, View};
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// The links of this server. Cheap to clone.
#[derive(Clone)]
pub struct Links {
    acl: AclResolver,
    metrics: LinkMetrics,
    /// An entry exists as soon as the connection or a request needs it, whichever reads the state first.
    statuses: Arc<Mutex<HashMap<LinkId, watch::Sender<LinkStatus>>>>,
}

/// The way of one client to another datacenter.
#[derive(Clone)]
pub struct LinkRoute {
    id: LinkId,
    /// The headers that each request needs. They contain no secret, and responses depend on no other headers.
    pub headers: HeaderMap,
    /// The time from which the client's token is invalid; 0: it does not expire.
    pub token_expires_ms: u64,
    status: watch::Receiver<LinkStatus>,
    metrics: LinkMetrics,
}

/// The reason why a client has no way to a datacenter.
#[derive(Debug, thiserror::Error)]
pub enum RouteError {
    /// Consul's clients know this text.
    #[error("No path to datacenter")]
    NotLinked,
    #[error(transparent)]
    Access(#[from] AccessError),
    #[error(
        "the token has more rules for this request than a link carries; replace rules for single names by prefixes"
    )]
    TooManyRules,
}

impl Links {
    pub fn new(acl: AclResolver, metrics: LinkMetrics) -> Links {
        Links { acl, metrics, statuses: Arc::default() }
    }

    /// Returns the way to the datacenter with exactly this name, for a request that needs this access.
    pub fn route(
        &self,
        view: &View,
        datacenter: &str,
        caller: &Caller,
        access: Access,
    ) -> Result<LinkRoute, RouteError> {
        let id = outgoing_id(view, datacenter).map_err(AccessError::from)?.ok_or(RouteError::NotLinked)?;
        let token = self.acl.token_in_datacenter(caller, datacenter, view)?;
        let permissions = delegation::encode_permissions(token.as_deref(), access).ok_or(RouteError::TooManyRules)?;
        // HTTP requires a host. This one keeps the cached responses of links apart.
        let host = HeaderValue::from_bytes(&id.token_id).expect("the id of a token has letters and digits");
        Ok(LinkRoute {
            headers: HeaderMap::from_iter([(HOST, host), (PERMISSIONS_HEADER, permissions)]),
            token_expires_ms: token.map_or(0, |token| token.expires_ms),
            status: self.status(&id).subscribe(),
            metrics: self.metrics.clone(),
            id,
        })
    }

    /// Returns the ways to the datacenters in which a prepared query looks for instances, in order.
    pub fn failover_routes(
        &self,
        view: &View,
        failover: &Failover,
        caller: &Caller,
    ) -> Result<Vec<LinkRoute>, RouteError> {
        let mut linked = Vec::new();
        for id in outgoing_ids(view).map_err(AccessError::from)? {
            let LinkStatus { state, round_trip, .. } = *self.status(&id).borrow();
            linked.push(FailoverCandidate { datacenter: id.datacenter, round_trip, state });
        }
        let order = failover_order(linked, failover);
        order.iter().map(|datacenter| self.route(view, datacenter, caller, Access::ReadCatalog)).collect()
    }

    /// Returns whether requests to any datacenter fail on this server.
    pub fn is_any_down(&self) -> bool {
        lock(&self.statuses).values().any(|status| status.borrow().state.is_down())
    }

    fn status(&self, id: &LinkId) -> watch::Sender<LinkStatus> {
        lock(&self.statuses).entry(id.clone()).or_default().clone()
    }

    /// Keeps a connection open for each link in the state. Never returns.
    pub async fn run(self, deps: LinkDeps) {
        let mut changes = deps.consensus.watches().subscribe(vec![all_links_topic()]);
        let mut open = BTreeSet::new();
        let mut connections = FuturesUnordered::new();
        loop {
            match deps.consensus.state().view().and_then(|view| outgoing_ids(&view)) {
                Ok(wanted) => {
                    for id in wanted.difference(&open) {
                        let status = self.status(id);
                        let connection = Connection { deps: &deps, id: id.clone(), status, metrics: &self.metrics };
                        connections.push(connection.run_until_removed());
                    }
                    open.extend(wanted);
                }
                Err(error) => tracing::error!(error = chain(&error), "cannot read the links to other datacenters"),
            }
            tokio::select! {
                () = changes.changed() => {}
                Some(id) = connections.next() => {
                    lock(&self.statuses).remove(&id);
                    open.remove(&id);
                }
            }
        }
    }
}

impl LinkRoute {
    pub fn datacenter(&self) -> &str {
        &self.id.datacenter
    }

    /// Returns the connection for a request, or at once the reason why the request would fail.
    pub fn upstream_for_request(&self, accepts_stale: bool) -> Result<Upstream, LinkDown> {
        let LinkStatus { state, upstream, .. } = &*self.status.borrow();
        let is_usable = !state.is_down() || (*state == LinkState::NoLeader && accepts_stale);
        if is_usable && let Some(upstream) = upstream {
            self.metrics.count_request(self.datacenter(), "sent");
            return Ok(upstream.clone());
        }
        self.metrics.count_request(self.datacenter(), "not_sent");
        Err(LinkDown { datacenter: self.datacenter().to_owned(), state: *state })
    }

    /// Returns the connection whose last responses clients may get. They may not if the other cluster has ended the link.
    pub fn upstream_of_last_responses(&self) -> Option<Upstream> {
        if self.has_ended() { None } else { self.status.borrow().upstream.clone() }
    }

    /// Returns whether the other cluster has ended the link, which is no outage.
    pub fn has_ended(&self) -> bool {
        matches!(self.status.borrow().state, LinkState::Removed | LinkState::Renamed)
    }

    /// Returns the index since which the other cluster has not changed its policy for the link.
    pub fn policy_index(&self) -> Index {
        self.status.borrow().policy_index
    }

    /// Returns when the link has gone down, has come back or has another policy, so that a waiting request has to end.
    pub async fn until_outdated(&mut self) {
        if self.status.changed().await.is_err() {
            // The link was removed, which the state reports.
            std::future::pending().await
        }
    }
}

fn outgoing_id(view: &View, datacenter: &str) -> Result<Option<LinkId>, StateError> {
    Ok(view.link(datacenter)?.and_then(|row| LinkId::of(row.value)).filter(|id| id.datacenter == datacenter))
}

fn outgoing_ids(view: &View) -> Result<BTreeSet<LinkId>, StateError> {
    Ok(view.links()?.into_iter().filter_map(|row| LinkId::of(row.value)).collect())
}
