//! Creates and copies the requests that an agent sends to a server.

use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use http_body_util::{Either, Full};
use hyper::body::Body as _;
use hyper::header::{HOST, HeaderValue};
use hyper::http::uri::InvalidUri;
use hyper::{Method, Request};
use std::io;

/// The body of a request: bytes of this host, or the body that a client of this host sends.
pub type Body = Either<Full<Bytes>, BoxBody<Bytes, io::Error>>;

/// The only write that may be processed twice.
pub const RENEW_SESSION_PATH: &str = "/v1/session/renew/";
/// The route by which a host chooses its server.
pub const LEADER_PATH: &str = "/v1/status/leader";

/// Creates a request of this host itself. `path`: the encoded path, with its query. A client may have chosen a part of it, so it may be too
/// long.
pub fn build_request(method: Method, path: &str, body: impl Into<Bytes>) -> Result<Request<Body>, InvalidUri> {
    let mut request = Request::new(Either::Left(Full::new(body.into())));
    *request.method_mut() = method;
    *request.uri_mut() = path.parse()?;
    // HTTP requires this header. The name has no meaning, because TLS identifies the server.
    request.headers_mut().insert(HOST, HeaderValue::from_static("konsul"));
    Ok(request)
}

/// Asks for the address of the leader, which may be empty. It needs no token and does not wait.
pub(super) fn leader_address_request() -> Request<Body> {
    build_request(Method::GET, LEADER_PATH, Bytes::new()).expect("the path is valid")
}

/// Returns whether the request could replace newer data if it arrived late. Internal requests with `POST`, such as DNS queries, cannot.
pub(super) fn may_replace_data(request: &Request<Body>) -> bool {
    let is_internal_call = request.method() == Method::POST && request.uri().path().starts_with("/v1/internal/");
    !request.method().is_safe() && !is_internal_call
}

/// Returns a copy of a request that may be processed twice.
pub(super) fn clone_if_idempotent(request: &Request<Body>) -> Option<Request<Body>> {
    let is_read = request.method() == Method::GET && request.body().is_end_stream();
    if is_read || request.uri().path().starts_with(RENEW_SESSION_PATH) { clone_if_buffered(request) } else { None }
}

/// Returns a copy of a request whose body is there. A long body is sent while the client sends it, and only once.
pub fn clone_if_buffered(request: &Request<Body>) -> Option<Request<Body>> {
    let Either::Left(body) = request.body() else { return None };
    let mut copy = Request::new(Either::Left(body.clone()));
    copy.method_mut().clone_from(request.method());
    copy.uri_mut().clone_from(request.uri());
    copy.headers_mut().clone_from(request.headers());
    Some(copy)
}
