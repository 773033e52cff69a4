//! Sends requests of clients to a server, and returns its responses: from an agent, or from a server to a linked datacenter.

use crate::http::protocol::administrator::{AdministratorMark, HOST_MARK};
use crate::http::protocol::body::Body;
use crate::http::protocol::headers::{self, name};
use crate::http::proxy::client_queues::{ClientQueues, IN_FLIGHT_PER_CLIENT_MAX};
use crate::http::proxy::client_shares::ClientShares;
use crate::http::proxy::coalesce::Coalescer;
use crate::http::proxy::forwarded_read::{ForwardedRead, ReadDigest};
use crate::http::proxy::rebuild::Rebuilder;
use crate::http::proxy::received_body::{ReceivedBody, ask_for_gzip};
use crate::http::proxy::response_cache::{FromOtherDatacenter, RESPONSE_BYTES_MAX, Refresher, ResponseCache};
use crate::http::validity::CacheValidity;
use crate::upstream::difference::{self, is_difference};
use crate::upstream::{self, LinkGrant, Upstream, UpstreamError, clone_if_buffered};
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{
    CONNECTION, CONTENT_LENGTH, DATE, EXPECT, HeaderMap, HeaderName, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TE,
    TRAILER, TRANSFER_ENCODING, UPGRADE,
};
use hyper::http::response::Parts;
use hyper::{Method, Request, Response, StatusCode};
use konsul_replication::tasks::TaskTracker;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Long responses that clients read at the same time. Each holds up to a stream's window, and together they leave half of the connection's
/// window to other responses.
const STREAMED_RESPONSES_MAX: usize = 2_048;
/// How long the query may take that keeps a response current. Servers answer it after a minute at the latest.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(70);
/// The usual length from which on a response is sent while it is received.
pub(crate) const BUFFERED_BYTES_MAX: usize = 64 << 10;
/// Headers that concern only one connection or this host, and those that the HTTP library writes itself.
const HOP_BY_HOP_HEADERS: [HeaderName; 18] = [
    CONNECTION,
    CONTENT_LENGTH,
    DATE,
    EXPECT,
    HeaderName::from_static("keep-alive"),
    PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION,
    HeaderName::from_static("proxy-connection"),
    TE,
    TRAILER,
    TRANSFER_ENCODING,
    UPGRADE,
    name::FOR_HOST,
    name::FROM_OTHER_DATACENTER,
    name::STATE_INDEX,
    name::REQUEST_UNPROCESSED,
    name::TOKEN_VALID_FOR_MS,
    difference::BYTES_MAX_HEADER,
];
/// How many servers may pass on a request that they did not begin, because they are stopping.
const SERVER_ATTEMPTS_MAX: usize = 3;

/// Sends requests to servers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Relay {
    pub(crate) upstream: Upstream,
    pub(crate) shared: Arc<RelayResources>,
    /// Whether responses are compressed on their way, whatever the client accepts.
    pub(crate) crosses_link: bool,
}

/// The caches and limits of a host. All links of a server share them, so its memory does not grow with their number.
pub(crate) struct RelayResources {
    rebuilder: Rebuilder,
    queues: ClientQueues,
    /// The blocking queries of each client on each link.
    pub(crate) link_shares: ClientShares,
    streaming_slots: Arc<Semaphore>,
    /// The last responses to reads that may be stale.
    pub(crate) cache: ResponseCache,
    /// The blocking queries of clients.
    pub(crate) coalescer: Coalescer<CoalescedResponse>,
    /// Owns the tasks that send long responses, and those that keep responses current.
    pub(crate) tasks: TaskTracker,
    /// Cancelled when the host stops.
    pub(crate) stop: CancellationToken,
}

/// The response for all clients that share a query. `None`: it is too long to be shared.
pub(crate) type CoalescedResponse = Result<Option<Response<Bytes>>, RelayError>;

impl RelayResources {
    /// `is_outage`: returns whether cached responses cannot be replaced at present, and so must not expire.
    pub(crate) fn start(
        rebuilder: Rebuilder,
        is_outage: impl Fn() -> bool + Send + 'static,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Arc<RelayResources> {
        let cache = ResponseCache::default();
        tasks.spawn(stop.clone().run_until_cancelled_owned(rebuilder.receiver.clone().evict_unused()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(cache.clone().evict_unused(is_outage)));
        Arc::new(RelayResources {
            rebuilder,
            queues: ClientQueues::default(),
            link_shares: ClientShares::default(),
            streaming_slots: Arc::new(Semaphore::new(STREAMED_RESPONSES_MAX)),
            cache,
            coalescer: Coalescer::new(tasks.clone(), stop.clone()),
            tasks,
            stop,
        })
    }
}

/// The reason why there is no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RelayError {
    /// This many requests of the same kind wait for a response.
    TooManyInFlight(usize),
    /// No server has processed the request.
    NoServer,
    /// The connection was lost, so a server may have processed the request.
    ConnectionLost,
}

impl Relay {
    /// Sends a read that waits for a change. If this host uses another server in the meantime, or if the connection is lost, the same
    /// read is sent without waiting. `cache_key`: identifies the read whose response is cached.
    pub(crate) async fn run_blocking_query(
        self,
        read: ForwardedRead,
        cache_key: Option<ReadDigest>,
    ) -> Result<Response<Body>, RelayError> {
        match self.send_until_server_switch(read.request(), cache_key).await {
            None | Some(Err(RelayError::ConnectionLost)) => self.read_without_blocking(&read, cache_key).await,
            Some(response) => response,
        }
    }

    /// Ends a blocking query with the current data. All of them may end at once, so they keep their own limit, and wait in no queue.
    pub(crate) async fn read_without_blocking(
        &self,
        read: &ForwardedRead,
        cache_key: Option<ReadDigest>,
    ) -> Result<Response<Body>, RelayError> {
        let relay = self.for_blocking_queries();
        // On the heap, so that a query stays small while it waits.
        Box::pin(relay.send_without_queueing(read.non_blocking().request(), RESPONSE_BYTES_MAX, cache_key)).await
    }

    fn for_blocking_queries(&self) -> Relay {
        Relay { upstream: self.upstream.for_blocking_queries(), ..self.clone() }
    }

    /// Sends a read that waits for a change. Returns `None` if this host uses another server before the response arrives.
    async fn send_until_server_switch(
        &self,
        waiting: Request<upstream::Body>,
        cache_key: Option<ReadDigest>,
    ) -> Option<Result<Response<Body>, RelayError>> {
        let watching = self.for_blocking_queries();
        let exchanged = Box::pin(watching.send_without_queueing(waiting, RESPONSE_BYTES_MAX, cache_key));
        self.upstream.server_switch_token().run_until_cancelled(exchanged).await
    }

    /// Keeps the response to a read current as long as clients repeat it.
    pub(crate) async fn keep_response_current(self, read: ForwardedRead, mut refresher: Refresher) {
        while let Some(waiting) = read.blocking_after_index(refresher.seen_index) {
            let response = tokio::select! {
                response = timeout(REFRESH_TIMEOUT, self.send_until_server_switch(waiting.request(), None)) => response.ok().flatten(),
                _ = &mut refresher.entry_removed => break,
            };
            let Some(Ok(response)) = response else { break };
            let Some(next) = refresher.update(&response, Instant::now()) else { break };
            refresher = next;
        }
    }

    /// Sends a request. Its body is sent while the client sends it, and a response that is longer than `whole_max` while it is received,
    /// unless that is a difference. `cache_key`: identifies the read whose response is cached.
    pub(crate) async fn send(
        &self,
        request: Request<upstream::Body>,
        whole_max: usize,
        cache_key: Option<ReadDigest>,
    ) -> Result<Response<Body>, RelayError> {
        let _turn =
            self.shared.queues.acquire(&request).await.ok_or(RelayError::TooManyInFlight(IN_FLIGHT_PER_CLIENT_MAX))?;
        Box::pin(self.send_without_queueing(request, whole_max, cache_key)).await
    }

    /// Sends the request to a server, and rebuilds the body if the response is a difference. With a `cache_key`, returns the newer of the
    /// server's response and the cached one.
    async fn send_without_queueing(
        &self,
        mut request: Request<upstream::Body>,
        whole_max: usize,
        cache_key: Option<ReadDigest>,
    ) -> Result<Response<Body>, RelayError> {
        let received = std::mem::take(request.headers_mut());
        let acts_for_host = !self.crosses_link && received.contains_key(name::FOR_HOST);
        *request.headers_mut() = strip_hop_by_hop(received);
        if let Some(AdministratorMark(mark)) = request.extensions_mut().remove() {
            request.headers_mut().insert(PROXY_AUTHORIZATION, mark);
        }
        if acts_for_host {
            request.headers_mut().append(PROXY_AUTHORIZATION, HOST_MARK);
        }
        let is_read = request.method() == Method::GET;
        let mut offered = self.shared.rebuilder.offer(&mut request);
        // Runs at most twice: if a difference cannot be rebuilt, the fallback request asks for the whole body.
        let (head, body) = loop {
            if self.crosses_link {
                ask_for_gzip(request.headers_mut());
            }
            let (mut head, body) = self.send_with_failover(request).await?.into_parts();
            self.record_contact(&head);
            // A fallback request has no offer.
            if let Some(read) = offered.take()
                && is_difference(&head.headers)
            {
                let RelayResources { rebuilder, tasks, .. } = &*self.shared;
                // On the heap, so that a query stays small while it waits.
                match Box::pin(rebuilder.rebuild(read, &mut head.headers, body, whole_max, tasks)).await {
                    Ok(body) => break (head, body),
                    Err(fallback) => {
                        request = *fallback;
                        continue;
                    }
                }
            }
            let body = if self.crosses_link {
                ReceivedBody::decompressed(body, &mut head.headers)
            } else {
                ReceivedBody::unchanged(body)
            };
            break (head, self.receive_body(body, whole_max, is_read).await?);
        };

        let response = response_for_client(head, body);
        let Some(key) = cache_key else { return Ok(response) };
        Ok(self.shared.cache.store_and_return_newer(key, response, self.upstream.revocation_index(), Instant::now()))
    }

    /// Records what a response shows about the server: that it has a leader, or only that it answers. A server error, `410 Gone` and a
    /// response from another datacenter show neither.
    fn record_contact(&self, head: &Parts) {
        if head.headers.contains_key(name::FROM_OTHER_DATACENTER) {
            return;
        }
        // Responses to clients count, because this host's own next request may be seconds away, and until then clients would get cached
        // responses. Only the header is proof: a server without a leader also answers some `POST` requests, such as a check of permissions.
        if has_leader(head) && head.headers.contains_key(name::KNOWN_LEADER) {
            self.upstream.record_leader_contact();
        } else if !head.status.is_server_error() && head.status != StatusCode::GONE {
            self.upstream.record_leaderless_contact();
        }
    }

    /// Returns the complete body, or a stream if it is longer than `whole_max`.
    async fn receive_body(&self, mut body: ReceivedBody, whole_max: usize, is_read: bool) -> Result<Body, RelayError> {
        let mut whole = Vec::new();
        let mut is_whole = receive_body_up_to(&mut body, &mut whole, BUFFERED_BYTES_MAX).await?;
        // More than `BUFFERED_BYTES_MAX` is buffered only if there is memory for it. Without that memory, the response is streamed.
        if !is_whole
            && whole_max > BUFFERED_BYTES_MAX
            && let Ok(_room) = self.shared.rebuilder.limits.reserve(whole_max)
        {
            is_whole = receive_body_up_to(&mut body, &mut whole, whole_max).await?;
        }
        if is_whole {
            // Such a response may be cached for long.
            whole.shrink_to_fit();
            return Ok(Body::from(whole));
        }
        let slot = Arc::clone(&self.shared.streaming_slots).try_acquire_owned().ok();
        // A write is streamed even without a slot: it was already made, and its client needs the result.
        if slot.is_none() && is_read {
            return Err(RelayError::TooManyInFlight(STREAMED_RESPONSES_MAX));
        }
        let (sender, receiver) = mpsc::channel(1);
        self.shared.tasks.spawn(stream_remaining_body(Bytes::from(whole), body, sender, slot));
        Ok(Body::Stream(receiver))
    }

    /// Sends a request, and repeats it on another server if the response says that it was not processed, as that of a stopping server does.
    /// Returns such a response if the body cannot be sent again, or after the last attempt.
    async fn send_with_failover(&self, mut request: Request<upstream::Body>) -> Result<Response<Incoming>, RelayError> {
        for _ in 1..SERVER_ATTEMPTS_MAX {
            let copy = clone_if_buffered(&request);
            let server = self.upstream.current_server();
            let response = self.upstream.send(request).await?;
            if !response.headers().contains_key(name::REQUEST_UNPROCESSED) {
                return Ok(response);
            }
            let Some(copy) = copy else { return Ok(response) };
            request = copy;
            // The server is named, because other requests may have switched away from it already.
            if let Some(server) = server {
                self.upstream.switch_away_from(&server);
            }
        }
        Ok(self.upstream.send(request).await?)
    }
}

impl From<UpstreamError> for RelayError {
    fn from(error: UpstreamError) -> RelayError {
        match error {
            UpstreamError::TooManyRequests { max } => RelayError::TooManyInFlight(max),
            UpstreamError::LostAfterSend => RelayError::ConnectionLost,
            UpstreamError::NoServer { .. } => RelayError::NoServer,
        }
    }
}

/// Builds the response for the client from that of a server. What the server's headers say to this host moves into extensions.
fn response_for_client(head: Parts, body: Body) -> Response<Body> {
    let mut response = headers::response(head.status, body);
    if let Some(grant) = LinkGrant::from_headers(&head.headers) {
        response.extensions_mut().insert(FromOtherDatacenter(grant));
    }
    if let Some(validity) = CacheValidity::from_headers(&head.headers) {
        response.extensions_mut().insert(validity);
    }
    *response.headers_mut() = strip_hop_by_hop(head.headers);
    response
}

/// Returns whether the server that sent this response seems to know a leader, and still knows this host.
pub(crate) fn has_leader(response: &Parts) -> bool {
    !response.status.is_server_error()
        && response.status != StatusCode::GONE
        && !headers::has_value(&response.headers, name::KNOWN_LEADER, "false")
}

/// Receives a body until it is longer than `bytes_max`. Returns whether it is complete.
async fn receive_body_up_to(
    body: &mut ReceivedBody,
    received: &mut Vec<u8>,
    bytes_max: usize,
) -> Result<bool, RelayError> {
    while received.len() <= bytes_max {
        match body.next_chunk().await {
            Some(piece) => received.extend_from_slice(&piece.map_err(|_lost| RelayError::ConnectionLost)?),
            None => return Ok(true),
        }
    }
    Ok(false)
}

/// Returns the headers that are not about the connection on which they were received.
fn strip_hop_by_hop(mut headers: HeaderMap) -> HeaderMap {
    let connection_values = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let listed_names = connection_values.flat_map(|value| value.split(','));
    let listed_headers: Vec<HeaderName> = listed_names.filter_map(|name| name.trim().parse().ok()).collect();
    for name in listed_headers.into_iter().chain(HOP_BY_HOP_HEADERS) {
        headers.remove(name);
    }
    headers
}

/// Sends the rest of a long response. `first`: the part that was already received.
async fn stream_remaining_body(
    first: Bytes,
    mut body: ReceivedBody,
    sender: mpsc::Sender<io::Result<Bytes>>,
    _slot: Option<OwnedSemaphorePermit>,
) {
    let mut piece = Ok(first);
    loop {
        let is_last = piece.is_err();
        if sender.send(piece).await.is_err() || is_last {
            break;
        }
        piece = tokio::select! {
            received = body.next_chunk() => match received {
                Some(received) => received,
                None => break,
            },
            // The client has disconnected.
            () = sender.closed() => break,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hop_by_hop_headers_are_not_forwarded() {
        let headers = |lines: &[(&'static str, &'static str)]| -> HeaderMap {
            lines.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
        };
        let received = headers(&[
            ("host", "localhost:8500"),
            ("x-consul-token", "secret"),
            ("connection", "Keep-Alive, X-Hop"),
            ("x-hop", "1"),
            ("keep-alive", "timeout=5"),
            ("transfer-encoding", "chunked"),
            ("expect", "100-continue"),
            ("accept-encoding", "gzip"),
        ]);
        let kept = headers(&[("host", "localhost:8500"), ("x-consul-token", "secret"), ("accept-encoding", "gzip")]);
        assert_eq!(strip_hop_by_hop(received), kept);
    }
}
