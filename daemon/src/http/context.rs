//! The context of every handler: the parts of the node, and the parsed request.

use crate::acl::Caller;
use crate::checks::{Catalog, HostChecks};
use crate::cluster::failure_rate_limit::FailureRateLimiter;
use crate::cluster::init_or_join_requests::InitOrJoinHandle;
use crate::http::cluster_info::ClusterInfoCache;
use crate::http::config::{AgentResources, ClusterHandles, HostContext, NonLeaderWrites, WaitingNode};
use crate::http::protocol::body::Body;
use crate::http::protocol::client::Client;
use crate::http::protocol::error::{ApiError, ApiResult, status};
use crate::http::protocol::headers::{self, name, value};
use crate::http::protocol::json;
use crate::http::protocol::query::{QueryString, ReadOptions};
use crate::http::protocol::upload::BodyLimit;
use crate::http::proxy::pending::PendingChanges;
use crate::http::proxy::permission_cache::{PermissionCache, report_refusals};
use crate::http::proxy::rebuild::Rebuilder;
use crate::http::proxy::relay::{Relay, RelayResources};
use crate::http::read::blocking::BlockingQueries;
use crate::http::read::large::LargeResponseSender;
use crate::http::read::reader::LargeQueryReader;
use crate::http::waiter::WaiterGaugeGuard;
use crate::http::workers::Workers;
use crate::upstream::Upstream;
use crate::upstream::difference::{DifferenceReceiver, DifferenceSender};
use hyper::header::{HeaderMap, LOCATION};
use hyper::{Response, Uri};
use konsul_replication::raft::{Consistency, LeaderContact, ReadPermit};
use konsul_replication::tasks::TaskTracker;
use konsul_state::View;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use tokio::sync::{SetOnce, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The state of the node that answers a request.
#[derive(Clone, Copy)]
pub(crate) enum NodeState<'c> {
    NotYetMember(&'c WaitingNode, &'c SetOnce<MemberContext>),
    Member(&'c MemberContext),
    Agent(&'c AgentNode),
}

impl<'c> NodeState<'c> {
    pub(crate) fn host(&self) -> &'c HostContext {
        match self {
            NodeState::NotYetMember(waiting, _) => &waiting.host,
            NodeState::Member(context) => &context.host,
            NodeState::Agent(agent) => &agent.host,
        }
    }
}

impl WaitingNode {
    /// Returns this node as a member. Waits for that if it is expected soon.
    pub(crate) async fn wait_for_membership<'c>(
        &self,
        context: &'c SetOnce<MemberContext>,
    ) -> Option<&'c MemberContext> {
        let _counted = WaiterGaugeGuard::register(&self.host.metrics.http.requests_awaiting_join);
        timeout(self.membership_wait_max.unwrap_or_default(), context.wait()).await.ok()
    }
}

/// The parts of a member that handlers use.
pub(crate) struct MemberContext {
    pub(crate) host: HostContext,
    /// The services and checks of this host.
    pub(crate) host_checks: HostChecks,
    pub(crate) cluster: ClusterHandles,
    /// Performs reads that are too large for the threads that serve requests.
    pub(crate) large_reader: LargeQueryReader,
    pub(crate) blocking_queries: BlockingQueries,
    /// Encodes large responses for agents.
    pub(crate) differences: DifferenceSender,
    /// Sends the requests of clients to linked datacenters.
    pub(crate) link_relays: Arc<RelayResources>,
    /// Counts how often each signed token was exchanged for an access token, by the token's hash.
    pub(crate) login_rate_limiter: Mutex<FailureRateLimiter<[u8; 32]>>,
    /// The agents that use this node.
    pub(crate) cluster_info: ClusterInfoCache,
    /// Each restore on this node subscribes to it. A message asks them to abort.
    pub(crate) restore_abort: watch::Sender<()>,
    /// Owns tasks that outlive their request.
    pub(crate) tasks: TaskTracker,
    /// Cancelled when the node stops.
    pub(crate) stop: CancellationToken,
}

/// An agent. It answers requests about itself, and forwards all others.
pub(crate) struct AgentNode {
    pub(crate) host: HostContext,
    /// The services and checks of this host.
    pub(crate) host_checks: HostChecks,
    pub(crate) catalog: Arc<dyn Catalog>,
    pub(crate) upstream: Upstream,
    /// Changes that wait for a server.
    pub(crate) pending_changes: PendingChanges,
    /// Set while a client lets this host leave the cluster, and afterwards.
    pub(crate) is_leaving: Arc<AtomicBool>,
    /// Accepts the request to join with another token.
    pub(crate) init_or_join: InitOrJoinHandle,
    /// The permissions of clients, as servers have returned them.
    pub(crate) permissions: PermissionCache,
    /// Sends the requests of clients to a server.
    pub(crate) relay: Relay,
    /// The threads that write large responses.
    pub(crate) workers: Workers,
    /// Cancelled when the host stops.
    pub(crate) stop: CancellationToken,
}

impl AgentNode {
    pub(crate) fn new(parts: AgentResources, stop: CancellationToken) -> AgentNode {
        let AgentResources { host, host_checks, catalog, upstream, pending_changes, is_leaving, init_or_join, tasks } =
            parts;
        let workers = Workers::start();
        let is_cut_off = {
            let upstream = upstream.clone();
            move || upstream.is_leader_unreachable()
        };
        let shared = RelayResources::start(rebuilder(&host, &workers), is_cut_off, tasks.clone(), stop.clone());
        let relay = Relay { upstream: upstream.clone(), shared, crosses_link: false };
        let permissions = PermissionCache::default();
        let reporting = report_refusals(permissions.unreported_refusals.clone(), upstream.clone(), host.clock);
        tasks.spawn(stop.clone().run_until_cancelled_owned(reporting));
        AgentNode {
            host,
            host_checks,
            catalog,
            upstream,
            pending_changes,
            is_leaving,
            init_or_join,
            permissions,
            relay,
            workers,
            stop,
        }
    }
}

fn rebuilder(host: &HostContext, workers: &Workers) -> Rebuilder {
    let receiver = DifferenceReceiver::new(host.metrics.http.differences.clone());
    Rebuilder::new(receiver, workers.clone(), host.limits.clone())
}

/// One request, without its body.
pub(crate) struct ApiRequest<'r> {
    /// The client that sent the request.
    pub(crate) client: &'r Client,
    /// The client's identity for access control.
    pub(crate) caller: Caller,
    pub(crate) uri: &'r Uri,
    pub(crate) headers: &'r HeaderMap,
    /// The decoded path behind the route's prefix.
    pub(crate) path_suffix: &'r [u8],
    pub(crate) query: QueryString<'r>,
    /// The name of the datacenter that this node belongs to.
    pub(crate) datacenter: &'r str,
    /// The name of this node.
    pub(crate) node_name: &'r str,
    /// Consistency and waiting, as far as the route supports them.
    pub(crate) options: ReadOptions,
}

impl ApiRequest<'_> {
    /// Returns the variable part of the path. `missing`: the error text if it is empty.
    pub(crate) fn path_param(&self, missing: &'static str) -> Result<&[u8], ApiError> {
        if self.path_suffix.is_empty() { Err(ApiError::bad_request(missing)) } else { Ok(self.path_suffix) }
    }

    /// Returns the same as text. Invalid UTF-8 becomes the replacement character.
    pub(crate) fn name_in_path(&self, missing: &'static str) -> Result<String, ApiError> {
        Ok(String::from_utf8_lossy(self.path_param(missing)?).into_owned())
    }

    pub(crate) fn wants_pretty(&self) -> bool {
        self.query.has("pretty")
    }

    /// Returns 200 with this compact JSON, or indents it if the client asked for that. The pipeline counts it in the memory for responses.
    pub(crate) fn respond_encoded_json(&self, compact: Vec<u8>) -> Response<Body> {
        let body = if self.wants_pretty() { json::pretty_print(&compact) } else { compact };
        headers::ok_response(value::MIME_JSON, Body::from(body))
    }

    /// Returns 200 with this value as JSON.
    pub(crate) fn respond_json(&self, response: &impl serde::Serialize) -> Response<Body> {
        self.respond_encoded_json(
            serde_json::to_vec(response).expect("wire types have string keys only and no failing serializer"),
        )
    }

    /// Returns 200 with JSON that may be long. `write` runs on the threads for large responses.
    pub(crate) async fn respond_large_json(
        &self,
        workers: &Workers,
        write: impl FnOnce() -> Result<Vec<u8>, ApiError> + Send + 'static,
    ) -> ApiResult {
        let is_pretty = self.wants_pretty();
        let write_body = move || -> Result<Vec<u8>, ApiError> {
            let compact = write()?;
            Ok(if is_pretty { json::pretty_print(&compact) } else { compact })
        };
        let body = workers.run_step(&mut workers.begin_job(), write_body).await.ok_or_else(ApiError::stopping)??;
        Ok(headers::ok_response(value::MIME_JSON, Body::from(body)))
    }
}

impl MemberContext {
    pub(crate) fn new(
        host: HostContext,
        host_checks: HostChecks,
        cluster: ClusterHandles,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> MemberContext {
        let truncations = host.refusal_metrics().slow_reader.clone();
        let large_reader = LargeQueryReader {
            consensus: cluster.consensus.clone(),
            limits: host.limits.clone(),
            large_responses: LargeResponseSender::new(host.limits.clone(), &host.work_dir, tasks.clone(), truncations),
            cached: Arc::default(),
        };
        let blocking_queries =
            BlockingQueries::new(large_reader.clone(), host.metrics.http.clone(), tasks.clone(), stop.clone());
        let differences = DifferenceSender::new(host.metrics.http.differences.clone());
        tasks.spawn(stop.clone().run_until_cancelled_owned(differences.clone().evict_unused()));
        let rebuilder = rebuilder(&host, &large_reader.large_responses.workers);
        let links = cluster.links.clone();
        let link_relays = RelayResources::start(rebuilder, move || links.is_any_down(), tasks.clone(), stop.clone());
        MemberContext {
            host,
            host_checks,
            cluster,
            large_reader,
            blocking_queries,
            differences,
            link_relays,
            login_rate_limiter: Mutex::default(),
            cluster_info: ClusterInfoCache::default(),
            restore_abort: watch::Sender::new(()),
            tasks,
            stop,
        }
    }

    pub(crate) fn leader_contact(&self) -> LeaderContact {
        self.cluster.consensus.leader_contact()
    }

    /// Returns 200 with a list that may be long.
    pub(crate) async fn list_response<T: serde::Serialize>(
        &self,
        request: &ApiRequest<'_>,
        list: impl FnOnce() -> Result<Vec<T>, ApiError> + Send + 'static,
    ) -> ApiResult {
        let write = move || list().map(|list| serde_json::to_vec(&list).expect("wire types have string keys only"));
        request.respond_large_json(&self.large_reader.large_responses.workers, write).await
    }

    /// Returns permission to read with the consistency that the request asks for.
    pub(crate) async fn permit(&self, options: ReadOptions) -> Result<ReadPermit, ApiError> {
        let consistency = options.consistency(self.host.config.default_consistency, || self.leader_contact());
        Ok(self.cluster.consensus.permit(consistency).await?)
    }

    /// Returns a view with the consistency that the request asks for.
    pub(crate) async fn requested_view(&self, options: ReadOptions) -> Result<View, ApiError> {
        let permit = self.permit(options).await?;
        Ok(self.cluster.consensus.view(&permit)?)
    }

    pub(crate) async fn view(&self, consistency: Consistency) -> Result<View, ApiError> {
        let permit = self.cluster.consensus.permit(consistency).await?;
        Ok(self.cluster.consensus.view(&permit)?)
    }

    /// Returns the redirect if the client has to send a write to the leader itself, or `None` if this node may propose or forward it.
    pub(crate) fn leader_redirect(&self, request: &ApiRequest<'_>) -> Result<Option<Response<Body>>, ApiError> {
        let wants_redirect =
            headers::has_value(request.headers, name::LEADER_REDIRECT, "1") || request.query.has("leader_redirect");
        let handling = if wants_redirect { NonLeaderWrites::Redirect } else { self.host.config.non_leader_writes };
        if handling == NonLeaderWrites::Forward || request.client.is_proxy() || self.leader_contact().is_leader {
            return Ok(None);
        }
        let Some(leader) = self.cluster.consensus.leader() else {
            // Without a leader, proposing the write waits for an election, as on every node.
            return Ok(None);
        };
        let info = leader.info;
        // A client that uses TLS may send a secret token, so it is not redirected to an address without TLS.
        let would_lose_tls = matches!(request.client, Client::Tls(..)) && !info.http_url.starts_with("https://");
        match handling {
            NonLeaderWrites::Forward => Ok(None),
            NonLeaderWrites::Reject => Err(ApiError::NotLeader { leader: info.name, url: info.http_url }),
            NonLeaderWrites::Redirect if would_lose_tls => Ok(None),
            NonLeaderWrites::Redirect => {
                let path = request.uri.path_and_query().map_or("/", |path| path.as_str());
                let location = format!("{}{path}", info.http_url.trim_end_matches('/'));
                let mut response = headers::response(status::REDIRECT_TO_LEADER, Body::EMPTY);
                response.headers_mut().insert(LOCATION, headers::text_value(&location));
                headers::add_leader(response.headers_mut(), &info.name, &info.http_url);
                Ok(Some(response))
            }
        }
    }

    pub(crate) fn value_limit(&self) -> BodyLimit {
        BodyLimit {
            bytes_max: self.host.limits.current().value_bytes_max,
            error_advice: "Raise `http.value_bytes_max` to accept it.",
        }
    }

    pub(crate) fn txn_limit(&self) -> BodyLimit {
        BodyLimit {
            bytes_max: self.host.limits.current().txn_bytes_max,
            error_advice: "Raise `http.txn_bytes_max` to accept it.",
        }
    }
}
