//! Finds out whether the servers of an agent or a link run a release to which this one talks.
//!
//! Servers do not report their release to these clients. But the replies to DNS queries, in which a server that is too old differs, have a
//! content type of their own.

use super::{Upstream, build_request};
use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Method, Response, StatusCode};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

/// The content type of the reply to a forwarded DNS query: a frame, and then the message.
pub const FRAMED_DNS_REPLY_TYPE: HeaderValue = HeaderValue::from_static("application/vnd.konsul.dns-reply");
/// A DNS header without a question. A server refuses it without a lookup.
const EMPTY_QUERY: &[u8] = &[0; 12];
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

pub fn is_framed_dns_reply(response: &Response<Bytes>) -> bool {
    response.headers().get(CONTENT_TYPE).is_some_and(|content_type| *content_type == FRAMED_DNS_REPLY_TYPE)
}

/// Returns whether the server in use has just shown that it is too old. `dns_path`: its route for forwarded queries. After one supported
/// server, this asks no more, because a cluster does not go back that far.
pub async fn runs_unsupported_release(upstream: &Upstream, dns_path: &str) -> bool {
    if upstream.shared.is_release_supported.load(Ordering::Relaxed) {
        return false;
    }
    let request = build_request(Method::POST, &format!("{dns_path}?weights"), EMPTY_QUERY).expect("the path is valid");
    let Ok(Ok(response)) = timeout(RESPONSE_TIMEOUT, upstream.send_own_request(request)).await else { return false };
    if response.status() != StatusCode::OK {
        return false;
    }
    let is_supported = is_framed_dns_reply(&response);
    upstream.shared.is_release_supported.store(is_supported, Ordering::Relaxed);
    !is_supported
}
