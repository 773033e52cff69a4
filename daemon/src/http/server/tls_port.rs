//! Accepts connections from clients that use TLS.

use super::admission::{ConnectionActivity, ConnectionLimiter, ConnectionSlot};
use super::direct::{self, ServeOutcome};
use super::direct_stream::TlsConnection;
use super::shared_stream::SharedStream;
use super::{AllowedRequests, ServedNode, Server, handle_accept_error, serve_connection};
use crate::http::protocol::client::{Client, PortKind};
use bytes::Bytes;
use konsul_api::sync::lock;
use konsul_replication::tasks::TaskTracker;
use konsul_replication::tls::ApiServerTls;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::server::TlsStream;

/// The least time between two warnings about handshakes, because every client can cause them.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The TLS settings of a port, and the routes that it serves.
#[derive(Clone)]
pub(super) struct PortSettings {
    pub(super) tls: ApiServerTls,
    pub(super) kind: PortKind,
}

pub(super) async fn accept(
    listener: TcpListener,
    port: PortSettings,
    server: Arc<Server>,
    admission: Arc<ConnectionLimiter>,
    connections: TaskTracker,
) {
    if port.tls.shows_node_certificate() {
        wait_for_cross_certs(&server).await;
    }
    loop {
        match listener.accept().await {
            Ok((stream, client)) => {
                let Some(slot) = server.admit(&admission, &stream, client) else { continue };
                let activity = slot.activity.clone();
                let serving = serve(port.clone(), server.clone(), stream, client, slot);
                activity.set_task(connections.spawn(serving).abort_handle());
            }
            Err(error) => handle_accept_error(&error).await,
        }
    }
}

/// Waits until a restarted member has read its state. Without the cross-certificates in it, a client with an earlier CA could not verify this
/// node. The wait is limited, because health checks and metrics also matter during a slow start.
async fn wait_for_cross_certs(server: &Server) {
    if let ServedNode::MemberOrWaiting { waiting, context } = &server.backend
        && let Some(wait_max) = waiting.membership_wait_max
    {
        drop(tokio::time::timeout(wait_max, context.wait()).await);
    }
}

/// Serves one connection until it ends, and then frees its slot.
async fn serve(port: PortSettings, server: Arc<Server>, stream: TcpStream, client: SocketAddr, slot: ConnectionSlot) {
    let timeout = server.host().limits.current().header_timeout;
    let stream = tokio::select! {
        done = tokio::time::timeout(timeout, port.tls.accept(stream)) => match done {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return log_handshake_failure(client, &error),
            Err(_) => {
                server.refusal_metrics().slow_head.inc();
                return tracing::debug!(%client, "TLS handshake did not complete in time");
            }
        },
        () = server.force_close.cancelled() => return,
    };
    serve_stream(server, stream, Client::Tls(client, port.kind), slot.activity.clone()).await;
    drop(slot);
}

/// Warns, at most once per interval, if this node has refused a client's certificate or algorithms: the client itself receives only the
/// number of an alert. Any other failure is logged at debug level.
fn log_handshake_failure(client: SocketAddr, error: &io::Error) {
    use rustls::Error::{InvalidCertificate, NoCertificatesPresented, PeerIncompatible};
    static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    let is_refusal = matches!(cause, Some(InvalidCertificate(_) | NoCertificatesPresented | PeerIncompatible(_)));
    let mut warned_at = lock(&LAST_WARNING);
    let is_warning_due = is_refusal && warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
    if !is_warning_due {
        return tracing::debug!(%client, %error, "TLS handshake failed");
    }
    *warned_at = Some(Instant::now());
    tracing::warn!(%client, %error, "the TLS handshake of a client was refused; see \"TLS for clients\" in operate.md");
}

/// Serves a connection after its handshake.
pub(super) async fn serve_stream(
    server: Arc<Server>,
    stream: TlsStream<TcpStream>,
    client: Client,
    activity: Arc<ConnectionActivity>,
) {
    let stream = TlsConnection::new(stream);
    match direct::serve(&server, stream, Bytes::new(), &client, &activity, AllowedRequests::All).await {
        ServeOutcome::Closed => {}
        ServeOutcome::HandOff(stream, before) => {
            let stream = SharedStream::new(stream.into_stream(), activity);
            // On the heap, so that a connection that only waits for changes stays small.
            Box::pin(serve_connection(server, stream, before, client, AllowedRequests::All)).await;
        }
    }
}
