//! Sends requests of clients from a host without a server to a server, and returns its responses.

use crate::http::limits::LiveLimits;
use crate::http::protocol::body::Body;
use crate::http::protocol::headers::{self, name};
use crate::http::proxy::forwarded_read::{Digest, ForwardedRead};
use crate::http::proxy::kept_answers::{ANSWER_BYTES_MAX, Follower, KeptAnswers};
use crate::http::validity::Validity;
use crate::upstream::{self, Upstream, UpstreamError};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Either};
use hyper::body::Incoming;
use hyper::header::{
    CONNECTION, CONTENT_LENGTH, DATE, EXPECT, HeaderMap, HeaderName, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TE,
    TRAILER, TRANSFER_ENCODING, UPGRADE,
};
use hyper::http::response::Parts;
use hyper::{Method, Request, Response, StatusCode};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

/// Requests that a host without a server forwards at the same time, except those that wait for a change. Further ones wait for a place.
pub(crate) const FORWARDED_MAX: usize = 120;
/// How long a request waits for a place.
const PLACE_MAX: Duration = Duration::from_secs(7);
/// How long a read that waits for a change waits for a place first. Then the client gets the present data, and asks again.
const WATCH_PLACE_MAX: Duration = Duration::from_secs(10);
/// How long the query may take that keeps an answer current. Servers answer it after a minute at the latest, but a proxy may have dropped it
/// without closing the connection.
const FOLLOWED_MAX: Duration = Duration::from_secs(70);
/// The usual length from which on a response is sent while it is received.
pub(crate) const WHOLE_BYTES_MAX: usize = 64 << 10;
/// Headers that concern only one connection or this host, and those that the HTTP library writes itself.
const OF_CONNECTION: [HeaderName; 15] = [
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
    name::STATE,
    name::UNPROCESSED,
    name::VALID_FOR,
];
/// How many servers may pass on a request that they did not begin, because they are stopping.
const SERVERS_MAX: usize = 3;

/// Sends requests to servers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Relay {
    upstream: Upstream,
    limits: LiveLimits,
    /// The places for requests.
    places: Arc<Semaphore>,
    /// Owns the tasks that send long responses, and those that keep answers current.
    pub(crate) tasks: TaskTracker,
    /// The last answers to reads that may be stale.
    pub(crate) kept: KeptAnswers,
}

/// The reason why there is no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoResponse {
    /// Too many requests of this host wait for a response, and none has ended in time.
    Full,
    /// No server has processed the request.
    NoServer,
    /// The connection was lost, so a server may have processed the request.
    Lost,
}

impl Relay {
    pub(crate) fn new(upstream: Upstream, limits: LiveLimits, tasks: TaskTracker) -> Relay {
        let places = Arc::new(Semaphore::new(FORWARDED_MAX));
        Relay { upstream, limits, places, tasks, kept: KeptAnswers::default() }
    }

    /// Sends a read that waits for a change. If this host uses another server in the meantime, or if too many reads already wait, the same
    /// read is sent without waiting. `kept_as`: identifies the read whose answer is kept.
    pub(crate) async fn watch(
        self,
        read: ForwardedRead,
        kept_as: Option<Digest>,
    ) -> Result<Response<Body>, NoResponse> {
        match self.next(read.request(), WATCH_PLACE_MAX, kept_as).await {
            Some(answer) => answer,
            None => self.send(read.at_once().request(), ANSWER_BYTES_MAX, kept_as).await,
        }
    }

    /// Sends a read that waits for a change. Returns `None` if too many other reads wait during all of this time, or if this host uses another
    /// server before the answer arrives.
    async fn next(
        &self,
        waiting: Request<upstream::Body>,
        place_within: Duration,
        kept_as: Option<Digest>,
    ) -> Option<Result<Response<Body>, NoResponse>> {
        let watching = Relay { upstream: self.upstream.watching(), ..self.clone() };
        let exchanged = Box::pin(watching.exchange(waiting, ANSWER_BYTES_MAX, kept_as, None));
        self.upstream.watch(place_within, exchanged).await
    }

    /// Keeps the answer to a read current as long as clients repeat it. The queries of clients have the first right to the places.
    pub(crate) async fn follow(self, read: ForwardedRead, mut follower: Follower) {
        while let Some(waiting) = read.next(follower.seen) {
            let answer = tokio::select! {
                answer = timeout(FOLLOWED_MAX, self.next(waiting.request(), Duration::ZERO, None)) => answer.ok().flatten(),
                _ = &mut follower.removed => break,
            };
            let Some(Ok(answer)) = answer else { break };
            let Some(next) = follower.learn(&answer, Instant::now()) else { break };
            follower = next;
        }
    }

    /// Sends a request. Its body is sent while the client sends it, and a response that is longer than `whole_max` while it is received.
    /// `kept_as`: identifies the read whose answer is kept.
    pub(crate) async fn send(
        &self,
        request: Request<upstream::Body>,
        whole_max: usize,
        kept_as: Option<Digest>,
    ) -> Result<Response<Body>, NoResponse> {
        let place = timeout(PLACE_MAX, Arc::clone(&self.places).acquire_owned()).await;
        let place = place.map_err(|_elapsed| NoResponse::Full)?.expect("the semaphore is never closed");
        self.exchange(request, whole_max, kept_as, Some(place)).await
    }

    /// `place`: becomes free when the whole response was sent.
    async fn exchange(
        &self,
        mut request: Request<upstream::Body>,
        whole_max: usize,
        kept_as: Option<Digest>,
        place: Option<OwnedSemaphorePermit>,
    ) -> Result<Response<Body>, NoResponse> {
        let received = std::mem::take(request.headers_mut());
        *request.headers_mut() = end_to_end(received);
        let is_read = request.method() == Method::GET;
        let (head, mut body) = self.processed(request).await?.into_parts();
        // The next request of this host itself may take seconds, and until then clients would get kept answers. A server may answer a read
        // without a leader, and not say so.
        if has_leader(&head) && (head.headers.contains_key(name::KNOWN_LEADER) || !is_read && head.status.is_success())
        {
            self.upstream.confirm();
        } else if !head.status.is_server_error() && head.status != StatusCode::GONE {
            self.upstream.answered();
        }
        let mut whole = Vec::new();
        let mut is_whole = receive(&mut body, &mut whole, WHOLE_BYTES_MAX).await?;
        // Without memory for it, a long response is not held back.
        if !is_whole
            && whole_max > WHOLE_BYTES_MAX
            && let Ok(_room) = self.limits.reserve(whole_max)
        {
            is_whole = receive(&mut body, &mut whole, whole_max).await?;
        }
        let body = if is_whole {
            // Such a response may be kept for long.
            whole.shrink_to_fit();
            Body::from(whole)
        } else {
            let (sender, receiver) = mpsc::channel(1);
            self.tasks.spawn(transfer(Bytes::from(whole), body, sender, place));
            Body::Stream(receiver)
        };
        let validity = Validity::of(&head.headers);
        let mut response = headers::response(head.status, body);
        *response.headers_mut() = end_to_end(head.headers);
        if let Some(validity) = validity {
            response.extensions_mut().insert(validity);
        }
        Ok(match kept_as {
            Some(read) => self.kept.newest(read, response, self.upstream.revoked(), Instant::now()),
            None => response,
        })
    }

    /// Returns the response of a server that processed the request. One that is stopping passes on what it has not begun.
    async fn processed(&self, mut request: Request<upstream::Body>) -> Result<Response<Incoming>, NoResponse> {
        for _ in 1..SERVERS_MAX {
            let copy = copied(&request);
            let server = self.upstream.server();
            let response = self.sent(request).await?;
            match copy.filter(|_| response.headers().contains_key(name::UNPROCESSED)) {
                Some(again) => request = again,
                None => return Ok(response),
            }
            // Other requests may have left it already.
            if let Some(server) = server {
                self.upstream.pass_over(&server);
            }
        }
        self.sent(request).await
    }

    async fn sent(&self, request: Request<upstream::Body>) -> Result<Response<Incoming>, NoResponse> {
        self.upstream.send(request).await.map_err(|error| match error {
            UpstreamError::Lost => NoResponse::Lost,
            UpstreamError::NoServer { .. } => NoResponse::NoServer,
        })
    }
}

/// Returns a copy of a request whose body is there. A long body is sent while the client sends it, and only once.
fn copied(request: &Request<upstream::Body>) -> Option<Request<upstream::Body>> {
    let Either::Left(body) = request.body() else { return None };
    let mut copy = Request::new(Either::Left(body.clone()));
    copy.method_mut().clone_from(request.method());
    copy.uri_mut().clone_from(request.uri());
    copy.headers_mut().clone_from(request.headers());
    Some(copy)
}

/// Returns whether the server that sent this response seems to know a leader, and still knows this host.
pub(crate) fn has_leader(response: &Parts) -> bool {
    !response.status.is_server_error()
        && response.status != StatusCode::GONE
        && !headers::says(&response.headers, name::KNOWN_LEADER, "false")
}

/// Receives a body until it is longer than `bytes_max`. Returns whether it is complete.
async fn receive(body: &mut Incoming, received: &mut Vec<u8>, bytes_max: usize) -> Result<bool, NoResponse> {
    while received.len() <= bytes_max {
        match next(body).await {
            Some(piece) => received.extend_from_slice(&piece.map_err(|_lost| NoResponse::Lost)?),
            None => return Ok(true),
        }
    }
    Ok(false)
}

/// Returns the headers that are not about the connection on which they were received.
fn end_to_end(mut headers: HeaderMap) -> HeaderMap {
    let named = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let named = named.flat_map(|value| value.split(',')).filter_map(|name| name.trim().parse::<HeaderName>().ok());
    let named: Vec<HeaderName> = named.collect();
    named.into_iter().chain(OF_CONNECTION).for_each(|name| drop(headers.remove(name)));
    headers
}

/// Returns the next piece of the body. Trailers are skipped.
async fn next(body: &mut Incoming) -> Option<io::Result<Bytes>> {
    loop {
        match body.frame().await?.map(|frame| frame.into_data()) {
            Ok(Ok(piece)) => return Some(Ok(piece)),
            Ok(Err(_trailers)) => {}
            Err(error) => return Some(Err(io::Error::other(error))),
        }
    }
}

/// Sends the rest of a long response. `first`: the part that was already received. `place`: the place of the request.
async fn transfer(
    first: Bytes,
    mut body: Incoming,
    sender: mpsc::Sender<io::Result<Bytes>>,
    place: Option<OwnedSemaphorePermit>,
) {
    let mut piece = Ok(first);
    loop {
        let is_last = piece.is_err();
        if sender.send(piece).await.is_err() || is_last {
            break;
        }
        piece = tokio::select! {
            received = next(&mut body) => match received {
                Some(received) => received,
                None => break,
            },
            // The client has disconnected.
            () = sender.closed() => break,
        };
    }
    drop(place);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_of_one_connection_are_not_forwarded() {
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
        assert_eq!(end_to_end(received), kept);
    }
}
