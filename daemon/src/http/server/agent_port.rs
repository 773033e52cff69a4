//! Serves agents. Their connections come from the port for other nodes, which has verified that the client holds its key.

use super::tls_port::serve_stream;
use super::{ServedNode, Server, agent_streams};
use crate::checks::subscribe;
use crate::clock::slots::ClientSlots;
use crate::http::cluster_info::CONNECTIONS_PER_HOST_MAX;
use crate::http::context::MemberContext;
use crate::http::protocol::client::{AgentClient, Client};
use crate::http::protocol::error::ApiError;
use crate::peer::AgentConnection;
use crate::raft::{Consistency, ReadError};
use crate::tasks::TaskTracker;
use crate::tls::AgentProtocol;
use crate::upstream::limit_unsent_bytes;
use futures_util::FutureExt as _;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use konsul_state::View;
use std::convert::Infallible;
use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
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
    // Counted by the key of their host.
    let places = ClientSlots::new(CONNECTIONS_MAX, CONNECTIONS_PER_HOST_MAX);
    let http2_places = ClientSlots::new(CONNECTIONS_MAX, HTTP2_CONNECTIONS_PER_HOST_MAX);
    while let Some(connection) = agents.recv().await {
        let is_reserved = crate::open_files::uses_reserved_fd(connection.stream.get_ref().0);
        let places = if is_http2(&connection.stream) { &http2_places } else { &places };
        let Some(place) = places.try_acquire(connection.spki_sha256).filter(|_| !is_reserved) else {
            server.refusal_metrics().connection_limit.inc();
            tracing::debug!(host = connection.name, "too many connections from agents");
            continue;
        };
        let serving = serve(server.clone(), connection, connections.clone());
        connections.spawn(async move {
            serving.await;
            drop(place);
        });
    }
}

fn is_http2(stream: &TlsStream<TcpStream>) -> bool {
    stream.get_ref().1.alpn_protocol() == Some(AgentProtocol::Http2.name())
}

/// Serves one connection until it ends or its host is removed.
async fn serve(server: Arc<Server>, connection: AgentConnection, tasks: TaskTracker) {
    let AgentConnection { mut stream, address, name, spki_sha256 } = connection;
    if let Err(error) = move_to_current_runtime(&mut stream) {
        return tracing::warn!(host = name, %error, "the connection of a host cannot be served");
    }
    let ServedNode::MemberOrWaiting { waiting, context } = &server.backend else { return };
    // After a restart, this node is a member again shortly.
    let Some(context) = waiting.wait_for_membership(context).await else { return };
    let host = match find_host(context, &name, &spki_sha256).await {
        Ok(Some(host)) => host,
        Ok(None) if is_http2(&stream) => {
            return drop(
                timeout(UNKNOWN_AGENT_TIMEOUT, Box::pin(agent_streams::serve(&server, stream, None, &tasks))).await,
            );
        }
        Ok(None) => return refuse_unknown_agent(&server, stream).await,
        // The host uses another server.
        Err(error) => return tracing::debug!(host = name, %error, "cannot tell whether the host is in the cluster"),
    };
    let client = AgentClient { address, name: host.clone(), has_new_heartbeat: AtomicBool::new(false) };
    let client = Client::Agent(client.into());
    let serving = if is_http2(&stream) {
        agent_streams::serve(&server, stream, Some(client), &tasks).boxed()
    } else {
        serve_stream(server.clone(), stream, client, Arc::default()).boxed()
    };
    tokio::select! {
        () = serving => {}
        () = until_removed(context, &host, &spki_sha256) => tracing::debug!(%host, "the host was removed, so its connection ends"),
    }
}

/// Moves the socket to this runtime. Otherwise, each request would first wake the thread of consensus, which accepted the connection.
fn move_to_current_runtime(stream: &mut TlsStream<TcpStream>) -> io::Result<()> {
    let (socket, _) = stream.get_mut();
    let same = socket.as_fd().try_clone_to_owned()?;
    *socket = TcpStream::from_std(same.into())?;
    limit_unsent_bytes(socket)
}

/// Returns the name of the host with this key, as the cluster spells it. Returns `None` if the cluster does not know the host.
async fn find_host(context: &MemberContext, name: &str, spki: &[u8; 32]) -> Result<Option<Arc<str>>, ReadError> {
    let consensus = &context.cluster.consensus;
    // This node may not know yet that the host has joined.
    for consistency in [Consistency::Stale, Consistency::Leader] {
        let permit = consensus.permit(consistency).await?;
        if let Some(host) = host_in_view(&consensus.view(&permit)?, name, spki)? {
            return Ok(Some(host));
        }
    }
    Ok(None)
}

fn host_in_view(view: &View, name: &str, spki: &[u8; 32]) -> Result<Option<Arc<str>>, ReadError> {
    let host = view.agent_host(name).map_err(|source| ReadError::StateUnreadable { source })?;
    Ok(host.filter(|host| host.value.spki_hash == *spki).map(|host| host.value.name.into()))
}

/// Returns shortly after the host was removed.
async fn until_removed(context: &MemberContext, host: &str, spki: &[u8; 32]) {
    let consensus = &context.cluster.consensus;
    let mut changes = subscribe(consensus.watches(), host);
    let is_known = || {
        let view = consensus.state().view().map_err(|source| ReadError::StateUnreadable { source })?;
        host_in_view(&view, host, spki)
    };
    while is_known().is_ok_and(|host| host.is_some()) {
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
