//! Lets a host notice and report that its channel fails at every server.

use super::{Body, RECONNECT_TIMEOUT, Upstream, read_full_response, time_since_boot};
use bytes::Bytes;
use hyper::{Request, Response};
use konsul_api::sync::lock;

/// Returns whether channels have fallen silent repeatedly and at every server.
pub fn concerns_all_servers(upstream: &Upstream) -> bool {
    upstream.state().silent_channels.have_all_failed(time_since_boot())
}

/// Returns a server that is too old for a channel, unless another one accepts it. Such a server still answers heartbeats.
pub async fn find_outdated_server(upstream: &Upstream) -> Option<String> {
    let is_suspected = lock(&upstream.shared.outdated_server).is_some();
    // The servers may have been upgraded since the last request.
    if !is_suspected || upstream.channel().await.is_ok() {
        return None;
    }
    let server = lock(&upstream.shared.outdated_server).clone()?;
    // A server of another cluster would refuse this connection, too.
    upstream.dialer(&server).connect(RECONNECT_TIMEOUT).await.is_ok().then_some(server)
}

/// Sends a request to the server in use over a new connection. Returns `None` if there is no response.
pub async fn send_without_channel(upstream: &Upstream, request: Request<Body>) -> Option<Response<Bytes>> {
    let mut connection = upstream.dialer(&upstream.current_server()?).connect(RECONNECT_TIMEOUT).await.ok()?;
    connection.requests.ready().await.ok()?;
    read_full_response(connection.requests.send_request(request).await.ok()?).await.ok()
}
