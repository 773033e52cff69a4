//! Lets a host notice and report that its channel fails at every server.

use super::{Body, RECONNECT_TIMEOUT, Upstream, read_full_response, time_since_boot};
use bytes::Bytes;
use hyper::{Request, Response};

/// Returns whether channels have fallen silent repeatedly and at every server.
pub fn concerns_all_servers(upstream: &Upstream) -> bool {
    upstream.state().silent_channels.have_all_failed(time_since_boot())
}

/// Sends a request to the server in use over a new connection. Returns `None` if there is no response.
pub async fn send_without_channel(upstream: &Upstream, request: Request<Body>) -> Option<Response<Bytes>> {
    let mut connection = upstream.dialer(&upstream.current_server()?).connect(RECONNECT_TIMEOUT).await.ok()?;
    connection.requests.ready().await.ok()?;
    read_full_response(connection.requests.send_request(request).await.ok()?).await.ok()
}
