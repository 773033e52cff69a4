//! Serves agents and linked datacenters. Their connections come from the port for other nodes, which has verified that the client holds its key.

use super::tls_port::serve_stream;
use super::{ServedNode, Server, agent_streams};
use crate::checks::subscribe;
use crate::cluster::agent_release;
use crate::http::cluster_info::CONNECTIONS_PER_HOST_MAX;
use crate::http::context::MemberContext;
use crate::http::limits::LinkQuota;
use crate::http::protocol::client::{AgentClient, Client, LinkClient};
use crate::http::protocol::error::ApiError;
use crate::upstream::limit_unsent_bytes;
use futures_util::FutureExt as _;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use konsul_api::sync::lock;
use konsul_replication::clock::slots::ClientSlots;
use konsul_replication::peer::AgentConnection;
use konsul_replication::raft::{Consistency, ReadError};
use konsul_replication::tasks::TaskTracker;
use konsul_replication::tls::{AgentProtocol, DATACENTER_ALPN};
use konsul_state::{HostTokenId, StateError, View};
use std::collections::HashMap;
use std::convert::Infallible;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::fd::AsFd as _;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_rustls::server::TlsStream;

/// The most connections of all agents, for each protocol.
const CONNECTIONS_MAX: usize = 16_384;
/// The most HTTP/2 connections of one host. It uses one, but former ones may still complete their requests.
const HTTP2_CONNECTIONS_PER_HOST_MAX: usize = 16;
/// How long a host that the cluster does not know may take for its request, which is refused.
const UNKNOWN_AGENT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time between the removal of a host and the end of its connections. The response to the request that removed it is sent before.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_millis(500);

pub(super) async fn accept(mut agents: mpsc::Receiver<AgentConnection>, server: Arc<Server>, connections: TaskTracker) {
    // Counted by the key and the name of their host, because all servers of a linked datacenter have one key.
    let http1_slots = ClientSlots::new(CONNECTIONS_MAX, CONNECTIONS_PER_HOST_MAX);
    let http2_slots = ClientSlots::new(CONNECTIONS_MAX, HTTP2_CONNECTIONS_PER_HOST_MAX);
    let hasher = RandomState::new();
    let quotas = Arc::new(LinkQuotas::default());
    while let Some(connection) = agents.recv().await {
        let uses_reserved_fd = crate::open_files::uses_reserved_fd(connection.stream.get_ref().0);
        let slots = if is_http2(&connection.stream) { &http2_slots } else { &http1_slots };
        let host_hash = hasher.hash_one((connection.spki_sha256, &connection.name));
        let slot = if uses_reserved_fd { None } else { slots.try_acquire(host_hash) };
        let Some(slot) = slot else {
            server.refusal_metrics().connection_limit.inc();
            tracing::debug!(host = connection.name, "too many connections from agents");
            continue;
        };
        let serving = serve(server.clone(), connection, Arc::clone(&quotas), connections.clone());
        connections.spawn(async move {
            serving.await;
            drop(slot);
        });
    }
}

fn is_http2(stream: &TlsStream<TcpStream>) -> bool {
    let names = [AgentProtocol::Http2.name(), AgentProtocol::Http2.name_between_datacenters()];
    negotiated_protocol(stream).is_some_and(|name| names.contains(&name))
}

fn negotiated_protocol(stream: &TlsStream<TcpStream>) -> Option<&[u8]> {
    let (_, session) = stream.get_ref();
    session.alpn_protocol()
}

/// The quotas of the links that have a connection, by their key.
#[derive(Default)]
struct LinkQuotas(Mutex<HashMap<[u8; 32], Weak<LinkQuota>>>);

impl LinkQuotas {
    fn get_or_create(&self, spki: [u8; 32]) -> Arc<LinkQuota> {
        let mut quotas = lock(&self.0);
        quotas.retain(|_, quota| quota.strong_count() > 0);
        let quota = quotas.get(&spki).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(LinkQuota::new()));
        quotas.insert(spki, Arc::downgrade(&quota));
        quota
    }
}

/// What a client says about itself. It has proved only the key.
#[derive(Clone, Copy)]
struct Claim<'c> {
    name: &'c str,
    spki: &'c [u8; 32],
    is_link: bool,
}

/// The owner of the key that a connection has proved.
enum KeyOwner {
    /// An agent, with its name as the cluster spells it.
    Agent { name: Arc<str>, is_too_old: bool },
    /// A linked datacenter, with its name.
    Datacenter(String),
}

/// Serves one connection until it ends, or its host or link is removed.
async fn serve(server: Arc<Server>, connection: AgentConnection, quotas: Arc<LinkQuotas>, tasks: TaskTracker) {
    let AgentConnection { mut stream, address, name, spki_sha256 } = connection;
    if let Err(error) = move_to_current_runtime(&mut stream) {
        return tracing::warn!(host = name, %error, "the connection of a host cannot be served");
    }
    let ServedNode::MemberOrWaiting { waiting, context } = &server.backend else { return };
    // After a restart, this node is a member again shortly.
    let Some(context) = waiting.wait_for_membership(context).await else { return };
    let is_link = negotiated_protocol(&stream).is_some_and(|name| DATACENTER_ALPN.contains(&name));
    let claim = Claim { name: &name, spki: &spki_sha256, is_link };
    // The key of the connection identifies an agent or a linked datacenter. A link holds its slot until the connection ends.
    let (client, _link_slot) = match find_owner(context, claim).await {
        Ok(Some(KeyOwner::Agent { name, is_too_old })) => {
            let has_new_heartbeat = AtomicBool::new(false);
            let token_id = HostTokenId::of(&name, &spki_sha256);
            (
                Client::Agent(
                    AgentClient { address, name, token_id, has_new_heartbeat, was_too_old: is_too_old }.into(),
                ),
                None,
            )
        }
        Ok(Some(KeyOwner::Datacenter(datacenter))) => {
            let label = format!("the link from {datacenter}").into();
            let quota = quotas.get_or_create(spki_sha256);
            let Some(slot) = quota.connection_slot() else {
                server.refusal_metrics().connection_limit.inc();
                return tracing::debug!(datacenter, "too many connections from a linked datacenter");
            };
            (Client::Link(LinkClient { address, label, spki_hash: spki_sha256, quota }.into()), Some(slot))
        }
        Ok(None) if is_http2(&stream) => {
            // Without a client, every request is refused.
            let refusing = Box::pin(agent_streams::serve(&server, stream, None, &tasks));
            let _timed_out = timeout(UNKNOWN_AGENT_TIMEOUT, refusing).await;
            return;
        }
        Ok(None) => return refuse_unknown_agent(&server, stream).await,
        // The connection is closed, so that the host tries another server.
        Err(error) => return tracing::debug!(host = name, %error, "cannot tell whether the host is in the cluster"),
    };
    let serving = if is_http2(&stream) {
        agent_streams::serve(&server, stream, Some(client), &tasks).boxed()
    } else {
        serve_stream(server.clone(), stream, client, Arc::default()).boxed()
    };
    tokio::select! {
        () = serving => {}
        () = until_removed(context, claim) => tracing::debug!(host = name, "the host was removed, so its connection ends"),
    }
}

/// Moves the socket to this runtime. Otherwise, each request would first wake the thread of consensus, which accepted the connection.
fn move_to_current_runtime(stream: &mut TlsStream<TcpStream>) -> io::Result<()> {
    let (socket, _) = stream.get_mut();
    let same = socket.as_fd().try_clone_to_owned()?;
    *socket = TcpStream::from_std(same.into())?;
    limit_unsent_bytes(socket)
}

/// Returns the owner of this key, or `None` if the cluster does not know it.
async fn find_owner(context: &MemberContext, claim: Claim<'_>) -> Result<Option<KeyOwner>, ReadError> {
    let consensus = &context.cluster.consensus;
    // This node may not know yet that the host has joined.
    for consistency in [Consistency::Stale, Consistency::Strong] {
        let permit = consensus.permit(consistency).await?;
        let owner = owner_in_view(&consensus.view(&permit)?, claim);
        if let Some(owner) = owner.map_err(|source| ReadError::StateUnreadable { source })? {
            return Ok(Some(owner));
        }
    }
    Ok(None)
}

fn owner_in_view(view: &View, claim: Claim<'_>) -> Result<Option<KeyOwner>, StateError> {
    if claim.is_link {
        return Ok(view.link_from_key(claim.spki)?.map(|link| KeyOwner::Datacenter(link.value.datacenter)));
    }
    let host = view.agent_host(claim.name)?.filter(|host| host.value.spki_hash == *claim.spki);
    let is_too_old = agent_release::is_too_old(view, claim.name)?;
    Ok(host.map(|host| KeyOwner::Agent { name: host.value.name.into(), is_too_old }))
}

/// Returns shortly after the host was removed. The removal of a link wakes all watchers.
async fn until_removed(context: &MemberContext, claim: Claim<'_>) {
    let consensus = &context.cluster.consensus;
    let mut changes = subscribe(consensus.watches(), claim.name);
    while let Ok(Some(_)) = consensus.state().view().and_then(|view| owner_in_view(&view, claim)) {
        changes.next().await;
    }
    sleep(REMOVAL_GRACE_PERIOD).await;
}

/// Answers the next request with an error, and closes the connection.
async fn refuse_unknown_agent(server: &Server, stream: TlsStream<TcpStream>) {
    let service = service_fn(|_request: Request<Incoming>| async {
        let mut response = ApiError::UnknownAgent.to_response(false);
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        Ok::<_, Infallible>(response)
    });
    let refusing = server.http1.serve_connection(TokioIo::new(stream), service);
    if timeout(UNKNOWN_AGENT_TIMEOUT, refusing).await.is_err() {
        tracing::debug!("a host that the cluster does not know sent no request");
    }
}
