//! Handles clients that close their side of the connection before they have received the response.
//!
//! `nc -N` closes its side after the request and still reads the response. A client that has exited looks the same. So every request is
//! answered. Only a query that waits for a change is not continued for minutes, because queries of exited clients would occupy slots.

use crate::http::protocol::body::Body;
use crate::http::protocol::error::ApiError;
use crate::http::protocol::query::QueryString;
use hyper::{Response, Uri};
use std::pin::pin;
use std::time::Duration;

/// How long a query that may wait for a change is continued. This is enough for a response that does not have to wait.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns whether the request may wait for minutes.
pub(crate) fn is_blocking_query(uri: &Uri) -> bool {
    QueryString::parse(uri.query()).is_ok_and(|query| query.has("index"))
}

/// Returns the response of a query that may wait. `closed` completes when the client closes its side; then the query gets little more time.
pub(crate) async fn respond_while_connected(
    reply: impl Future<Output = Response<Body>>,
    closed: impl Future<Output = ()>,
) -> Response<Body> {
    let mut reply = pin!(reply);
    tokio::select! {
        // The response is polled first, because most are ready at once.
        biased;
        response = &mut reply => response,
        () = closed => respond_after_close(reply).await,
    }
}

/// Returns the response of a query that may wait, after its client has closed its side.
pub(crate) async fn respond_after_close(response: impl Future<Output = Response<Body>>) -> Response<Body> {
    tokio::time::timeout(HALF_CLOSE_TIMEOUT, response).await.unwrap_or_else(|_| {
        let text = "the client closed its side of the connection during a blocking query; keep it open, or send the \
                    request without `index`";
        ApiError::bad_request(text).to_response(false)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::protocol::headers;
    use std::future::{pending, ready};

    fn ok_response() -> Response<Body> {
        headers::response(hyper::StatusCode::OK, Body::EMPTY)
    }

    #[test]
    fn only_a_request_with_an_index_parameter_is_a_blocking_query() {
        for (uri, expected) in [("/v1/kv/a?index=7", true), ("/v1/kv/a?stale&index", true), ("/v1/kv/index", false)] {
            assert_eq!(is_blocking_query(&uri.parse().unwrap()), expected, "{uri}");
        }
    }

    #[tokio::test]
    async fn a_half_closed_connection_gets_a_ready_response_but_cannot_block() {
        assert_eq!(respond_while_connected(ready(ok_response()), ready(())).await.status(), 200);
        let soon = async {
            tokio::task::yield_now().await;
            ok_response()
        };
        assert_eq!(respond_while_connected(soon, ready(())).await.status(), 200);
        assert_eq!(respond_while_connected(pending(), ready(())).await.status(), 400);
    }
}
