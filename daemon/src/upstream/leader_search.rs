//! Looks for a server with a leader while the one in use has none.
//!
//! This host stays with its server until another one has shown that it has a leader. Each change of the server repeats all
//! blocking queries, which would delay the election.

use super::channel::ServerChannel;
use super::{Http1Connection, RECONNECT_TIMEOUT, Upstream, leader_address_request, open_channel, read_full_response};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hyper::{Response, StatusCode};
use konsul_api::error_reason::ErrorReason;
use konsul_api::headers::REASON;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Pause between two requests to a server. They use the same connection. The pause doubles while the server does not answer.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1_500);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(8);

/// Returns why a server has refused a request.
pub fn error_reason(response: &Response<Bytes>) -> Option<ErrorReason> {
    ErrorReason::from_header(response.headers().get(REASON)?.to_str().ok()?)
}

/// Returns whether a server has refused a request because it has no leader.
pub fn is_no_leader_error(response: &Response<Bytes>) -> bool {
    response.status() == StatusCode::INTERNAL_SERVER_ERROR && error_reason(response) == Some(ErrorReason::NoLeader)
}

/// Records that the server in use answers, but has no leader, and begins to look for one that has.
pub fn report_missing_leader(upstream: &Upstream) {
    upstream.record_leaderless_contact();
    upstream.shared.leader_lost.notify_waiters();
}

/// Whenever the server in use reports that it has no leader, opens another channel to the same address, and changes to it if that one
/// has a leader. A gateway may lead to any server, so only the channel that has shown a leader will do.
pub async fn seek_channel_with_leader(upstream: &Upstream) {
    loop {
        upstream.shared.leader_lost.notified().await;
        // The delay is random, because a round-robin gateway could give each of several clients the same server every time.
        sleep(POLL_INTERVAL_MIN.mul_f64(rand::random())).await;
        let Some(channel) = Box::pin(open_channel_with_leader(upstream)).await else { continue };
        // After an election, the channel in use has a leader again too, and is kept.
        if Box::pin(upstream.current_has_leader()).await {
            continue;
        }
        let mut state = upstream.state();
        if state.servers.current() == Some(&channel.server) {
            tracing::info!(server = channel.server, "using another connection, whose server has a leader");
            state.switch_server();
            state.channel = Some(Arc::new(channel));
        }
    }
}

async fn open_channel_with_leader(upstream: &Upstream) -> Option<ServerChannel> {
    let channel = open_channel(upstream, &upstream.current_server()?, RECONNECT_TIMEOUT).await.ok()?;
    let ask = async { read_full_response(channel.send(leader_address_request()).await.ok()?).await.ok() };
    let response = timeout(RECONNECT_TIMEOUT, ask).await.ok()??;
    has_leader_address(&response).then_some(channel)
}

fn has_leader_address(response: &Response<Bytes>) -> bool {
    response.status() == StatusCode::OK && response.body().trim_ascii() != b"\"\""
}

/// What a search for another server starts from. When it changes, the search is outdated.
#[derive(PartialEq, Eq)]
struct SearchPremise {
    last_leader_contact: Option<Duration>,
    servers: BTreeSet<String>,
}

impl SearchPremise {
    fn of(upstream: &Upstream) -> SearchPremise {
        let state = upstream.state();
        SearchPremise {
            last_leader_contact: state.last_contact.with_leader,
            servers: BTreeSet::from_iter(state.servers.all()),
        }
    }
}

impl Upstream {
    /// Whenever the server in use reports that it has no leader, changes to the first other one that has a leader.
    pub async fn seek_server_with_leader(self) {
        loop {
            self.shared.leader_lost.notified().await;
            let before = SearchPremise::of(&self);
            let mut searches: FuturesUnordered<_> =
                before.servers.iter().map(|server| self.wait_for_leader_at(server)).collect();
            let outdated = async {
                while SearchPremise::of(&self) == before {
                    sleep(POLL_INTERVAL_MIN).await;
                }
            };
            tokio::select! {
                () = outdated => {}
                Some(server) = searches.next() => {
                    tracing::info!(server, "using a server that has a leader");
                    self.state().prefer_servers(&BTreeSet::from([server.to_owned()]));
                    self.shared.leader_found.notify_waiters();
                }
            }
        }
    }

    /// Polls this server, and returns it as soon as it has a leader while the server in use has none. Backs off while it does not answer.
    async fn wait_for_leader_at<'s>(&self, server: &'s str) -> &'s str {
        let mut pause = POLL_INTERVAL_MIN;
        let mut connection = None;
        loop {
            if self.current_server().as_deref() != Some(server) {
                let has_leader =
                    timeout(RECONNECT_TIMEOUT, Box::pin(self.probe_has_leader(server, &mut connection))).await;
                match has_leader.ok().flatten() {
                    // After an election, the server in use has a leader again too, and is kept.
                    Some(true) if !Box::pin(self.current_has_leader()).await => return server,
                    Some(_) => pause = POLL_INTERVAL_MIN,
                    None => pause = (pause * 2).min(POLL_INTERVAL_MAX),
                }
            }
            sleep(pause.mul_f64(rand::random_range(0.75..1.25))).await;
        }
    }

    /// Asks a server that is not in use. Returns `None` if it does not answer. `kept`: the connection of the last request.
    pub(super) async fn probe_has_leader(&self, server: &str, kept: &mut Option<Http1Connection>) -> Option<bool> {
        let mut connection = match kept.take() {
            Some(connection) => connection,
            None => self.dialer(server).connect(RECONNECT_TIMEOUT).await.ok()?,
        };
        connection.requests.ready().await.ok()?;
        let response = connection.requests.send_request(leader_address_request()).await;
        let response = read_full_response(response.ok()?).await.ok()?;
        *kept = Some(connection);
        Some(has_leader_address(&response))
    }

    /// Returns whether the server in use has a leader.
    async fn current_has_leader(&self) -> bool {
        let reply = timeout(POLL_INTERVAL_MIN, async {
            let response = self.for_blocking_queries().send(leader_address_request()).await;
            read_full_response(response.ok()?).await.ok()
        });
        reply.await.ok().flatten().is_some_and(|response| has_leader_address(&response))
    }
}
