//! Answers queries over TCP, where each message is preceded by its length.

use super::config::TcpLimits;
use super::message::with_length_prefix;
use super::resolver::Protocol;
use super::responder::{Client, QueryAdmission, Responder};
use crate::metrics::DnsMetrics;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use konsul_replication::clock::rate::client_ip_prefix;
use konsul_replication::clock::slots::ClientSlots;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// A connection is closed after this time without a query, or if its client reads no replies for this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a query. Valid queries with all usual options are smaller.
const QUERY_BYTES_MAX: usize = 4_096;
const LENGTH_PREFIX_BYTES: usize = 2;
/// Pause before the next attempt to accept, if the process has no file descriptor left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Answers the queries of connections.
pub(super) trait QueryHandler: 'static {
    fn admission(&self) -> &QueryAdmission;

    fn metrics(&self) -> &DnsMetrics {
        &self.admission().metrics
    }

    /// Appends the reply to `reply`. Returns false if there is none.
    async fn answer(&self, query: &[u8], reply: &mut Vec<u8>) -> bool;
}

impl QueryHandler for Responder {
    fn admission(&self) -> &QueryAdmission {
        &self.admission
    }

    async fn answer(&self, query: &[u8], reply: &mut Vec<u8>) -> bool {
        let before = reply.len();
        let permit = self.permit().await;
        if let Some(deferred) = self.respond(query, Client::Tcp, permit.as_ref(), reply) {
            reply.extend(self.complete(deferred, query, Client::Tcp).await);
        }
        reply.len() > before
    }
}

/// The open connections.
pub(super) struct Connections {
    slots: Arc<ClientSlots<IpAddr>>,
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl Connections {
    pub(super) fn new(limits: TcpLimits, stop: CancellationToken) -> Rc<Connections> {
        let slots = ClientSlots::new(limits.connections_max, limits.connections_per_client_max);
        Rc::new(Connections { slots, stop, tasks: TaskTracker::new() })
    }

    /// Waits until all pending replies have been sent. Called after the interface was stopped.
    pub(super) async fn until_drained(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }
}

/// Accepts connections until the interface stops.
pub(super) async fn serve<A: QueryHandler>(
    listener: std::net::TcpListener,
    responder: Rc<A>,
    connections: Rc<Connections>,
) {
    let address = listener.local_addr();
    let listener = match listener.set_nonblocking(true).and_then(|()| TcpListener::from_std(listener)) {
        Ok(listener) => listener,
        Err(error) => return tracing::error!(?address, %error, "the node no longer serves DNS over TCP; restart it"),
    };
    let stop = connections.stop.clone();
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        let (stream, client) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept DNS connections; the node tries again");
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        if crate::open_files::uses_reserved_fd(&stream) {
            responder.metrics().refused_connections.inc();
            tracing::debug!(%client, "too many DNS connections for the limit of open files");
            continue;
        }
        let Some(slot) = connections.slots.try_acquire(client_ip_prefix(client.ip().to_canonical())) else {
            responder.metrics().refused_connections.inc();
            tracing::debug!(%client, "too many DNS connections: see dns.tcp_connections_max");
            continue;
        };
        let responder = Rc::clone(&responder);
        let stop = stop.clone();
        connections.tasks.spawn_local(async move {
            responder.metrics().connections.inc();
            if let Err(error) = serve_connection(stream, client.ip(), &*responder, &stop).await {
                tracing::debug!(%client, %error, "a DNS connection was closed");
            }
            responder.metrics().connections.dec();
            drop(slot);
        });
    }
}

/// Answers the queries of a connection, one after the other. Only replies that wait for a recursor are overtaken (RFC 7766).
async fn serve_connection(
    mut stream: TcpStream,
    client: IpAddr,
    responder: &impl QueryHandler,
    stop: &CancellationToken,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let (mut reader, mut writer) = stream.split();
    let mut query = Vec::new();
    let mut recursions = FuturesUnordered::new();
    loop {
        // Reads the next query, and meanwhile sends the replies that arrive from recursors. The read is pinned outside the inner loop, so
        // that a partly read query is not lost.
        let received = {
            let mut reading =
                pin!(stop.run_until_cancelled(timeout(IDLE_TIMEOUT, read_query(&mut reader, &mut query))));
            loop {
                tokio::select! {
                    received = &mut reading => break received,
                    Some(reply) = recursions.next() => write_reply(&mut writer, reply).await?,
                }
            }
        };
        // This node is stopping, or the client was idle for too long.
        let Some(Ok(received)) = received else { break };
        let has_query = received?;
        let mut reply = Vec::new();
        let has_reply = has_query && responder.answer(&query, &mut reply).await;
        if !has_reply {
            break;
        }
        match responder.admission().pending_recursion(&query, &mut reply, client) {
            Some(unfinished) => recursions.push(async move { unfinished.finish(Protocol::Tcp).await }),
            None => write_reply(&mut writer, Some(reply)).await?,
        }
    }
    while let Some(reply) = recursions.next().await {
        write_reply(&mut writer, reply).await?;
    }
    Ok(())
}

async fn write_reply(stream: &mut WriteHalf<'_>, reply: Option<Vec<u8>>) -> io::Result<()> {
    let reply = reply.ok_or_else(|| io::Error::other("the answer of a recursor cannot be encoded"))?;
    timeout(IDLE_TIMEOUT, stream.write_all(&with_length_prefix(&reply))).await?
}

/// Reads a message. Returns false if the client has closed the connection instead.
async fn read_query(stream: &mut ReadHalf<'_>, query: &mut Vec<u8>) -> io::Result<bool> {
    let mut length = [0; LENGTH_PREFIX_BYTES];
    match stream.read_exact(&mut length).await {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
        Err(error) => return Err(error),
    }
    let length = usize::from(u16::from_be_bytes(length));
    if length > QUERY_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a query has {length} bytes")));
    }
    query.resize(length, 0);
    stream.read_exact(query).await?;
    Ok(true)
}
