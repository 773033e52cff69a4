//! HTTP and HTTPS checks: 2xx passes, or else the expected status. 429 warns, and every other status is critical. Each probe opens a
//! new connection.

use super::connect::Dialer;
use super::output::OutputTail;
use super::socket::open;
use super::{CheckResult, ProbeResult, critical_or_exhausted};
use crate::checks::definition::{HttpProbe, TlsVerification};
use crate::checks::target::Url;
use crate::fetch;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{
    ACCEPT, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, COOKIE, HOST, HeaderMap, HeaderName, HeaderValue, LOCATION,
    TRAILER, TRANSFER_ENCODING, USER_AGENT,
};
use hyper::{Method, Request, Response, StatusCode};
use konsul_api::catalog::mask_password;
use konsul_replication::telemetry::chain;
use konsul_state::CheckStatus;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Go's client follows the same number of redirects.
const REDIRECTS_MAX: usize = 10;
/// The user agent of Consul. Some servers are configured to exclude its requests from their logs.
const CHECK_USER_AGENT: HeaderValue = HeaderValue::from_static("Consul Health Check");
/// Maximum number of response headers, and their size. Go's client does not limit the number, and reads up to 10 MiB.
const HEADERS_MAX: usize = 2_000;
const HEAD_BYTES_MAX: usize = 2 << 20;
/// Headers that the HTTP client sets itself.
const CLIENT_MANAGED_HEADERS: [HeaderName; 3] = [CONTENT_LENGTH, TRANSFER_ENCODING, TRAILER];
const DEFAULT_ACCEPT: HeaderValue = HeaderValue::from_static("text/plain, text/*, */*");

/// The request got no response.
#[derive(Debug, thiserror::Error)]
enum HttpError {
    #[error("{why}")]
    InvalidUrl { why: String },
    #[error("make a request: {what}")]
    BuildRequest { what: String },
    #[error("connect to {host}: {source}")]
    Connect { host: String, source: io::Error },
    #[error("read a response from {host}")]
    NoResponse { host: String, source: hyper::Error },
    #[error("stopped after {REDIRECTS_MAX} redirects")]
    TooManyRedirects,
}

/// One request. A redirect turns it into the next one.
#[derive(Debug, Clone)]
struct ProbeRequest {
    url: Url,
    method: Method,
    headers: HeaderMap,
    body: String,
}

struct ProbeResponse {
    status: StatusCode,
    location: Option<String>,
    output: OutputTail,
    /// Whether the body has arrived.
    is_complete: bool,
}

/// Requests the URL and follows redirects. A response whose body does not arrive within `timeout` is critical, because many servers send
/// their status before they do the work.
pub(super) async fn run(
    probe: &HttpProbe,
    dialer: &Dialer<'_>,
    timeout: Duration,
    output_bytes_max: usize,
) -> ProbeResult {
    let end = Instant::now() + timeout;
    match timeout_at(end, follow_redirects(probe, dialer, end, output_bytes_max)).await {
        // The request itself ends slightly earlier, see `follow_redirects`.
        Err(_elapsed) => Ok(CheckResult::timed_out(timeout)),
        Ok(Err(HttpError::Connect { host, source })) => {
            critical_or_exhausted(&source, format!("connect to {host}: {source}"))
        }
        Ok(Err(error)) => Ok(CheckResult::critical(chain(&error))),
        Ok(Ok(ProbeResponse { status, output, is_complete, .. })) => {
            let is_expected = probe.expected_status.map_or_else(|| status.is_success(), |expected| status == expected);
            let check_status = if !is_complete {
                CheckStatus::Critical
            } else if is_expected {
                CheckStatus::Passing
            } else if status == StatusCode::TOO_MANY_REQUESTS {
                CheckStatus::Warning
            } else {
                CheckStatus::Critical
            };
            let mut text =
                format!("HTTP {} {}: {status} Output: {}", probe.method, mask_password(&probe.url), output.text());
            if !is_complete {
                text.push_str("\nthe body of the response has not arrived completely");
            } else if !is_expected && let Some(expected) = probe.expected_status {
                text.push_str(&format!("\nthe status is {} instead of {expected}", status.as_u16()));
            }
            Ok(CheckResult { status: check_status, output: text })
        }
    }
}

async fn follow_redirects(
    probe: &HttpProbe,
    dialer: &Dialer<'_>,
    end: Instant,
    output_bytes_max: usize,
) -> Result<ProbeResponse, HttpError> {
    // The last 5 % of the time is reserved for processing the response.
    let reserved_time = (end - Instant::now()) / 20;
    let limits = BodyLimits { deadline: end - reserved_time, output_bytes_max };
    let mut request = ProbeRequest::of(probe)?;
    for _ in 0..=REDIRECTS_MAX {
        let response = request.send(probe, dialer, limits).await?;
        let is_expected = probe.expected_status == Some(response.status.as_u16());
        if probe.disable_redirects || is_expected || !is_redirect(response.status) {
            return Ok(response);
        }
        let Some(location) = &response.location else { return Ok(response) };
        request = request.redirected(response.status, location)?;
    }
    Err(HttpError::TooManyRedirects)
}

/// Limits for reading a body: a time and a size.
#[derive(Debug, Clone, Copy)]
struct BodyLimits {
    deadline: Instant,
    output_bytes_max: usize,
}

/// Returns whether this is a redirect that Go's client follows.
fn is_redirect(status: StatusCode) -> bool {
    matches!(status.as_u16(), 301 | 302 | 303 | 307 | 308)
}

impl ProbeRequest {
    fn of(probe: &HttpProbe) -> Result<ProbeRequest, HttpError> {
        let build_error = |what: String| HttpError::BuildRequest { what };
        let mut headers = HeaderMap::new();
        for (name, values) in &probe.header {
            let header_name = HeaderName::try_from(name.as_str())
                .map_err(|error| build_error(format!("header {name:?}: {error}")))?;
            if CLIENT_MANAGED_HEADERS.contains(&header_name) {
                continue;
            }
            for value in values {
                let value = HeaderValue::from_bytes(value.trim().as_bytes());
                headers.append(
                    header_name.clone(),
                    value.map_err(|error| build_error(format!("header {name:?}: {error}")))?,
                );
            }
        }
        headers.entry(USER_AGENT).or_insert(CHECK_USER_AGENT);
        headers.entry(ACCEPT).or_insert(DEFAULT_ACCEPT);
        // The server is asked to close the connection, because a response without a length would last until the timeout.
        headers.entry(CONNECTION).or_insert(HeaderValue::from_static("close"));
        let method = Method::try_from(probe.method.to_ascii_uppercase().as_str());
        let method = method.map_err(|_| build_error(format!("method {:?}", probe.method)))?;
        let url = Url::parse(&probe.url).map_err(|why| HttpError::InvalidUrl { why })?;
        if let Some(basic) = basic_authorization(&url)? {
            headers.entry(AUTHORIZATION).or_insert(basic);
        }
        // Only the first `Host` header is sent.
        let host = match headers.remove(HOST) {
            Some(host) if !host.is_empty() => host,
            Some(_) | None => host_header(&url)?,
        };
        headers.insert(HOST, host);
        Ok(ProbeRequest { url, method, headers, body: probe.body.clone() })
    }

    /// Returns the request that follows a redirect, as Go's client does: most redirects become a `GET`, and credentials are not
    /// sent to another host.
    fn redirected(&self, status: StatusCode, location: &str) -> Result<ProbeRequest, HttpError> {
        let url = self.url.join(location).map_err(|why| HttpError::InvalidUrl { why })?;
        let mut next = ProbeRequest { url, ..self.clone() };
        if !matches!(status, StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT) {
            next.body.clear();
            if next.method != Method::HEAD {
                next.method = Method::GET;
            }
        }
        if next.url.address.host != self.url.address.host {
            for secret in [AUTHORIZATION, COOKIE] {
                next.headers.remove(secret);
            }
        }
        if let Some(basic) = basic_authorization(&next.url)? {
            next.headers.insert(AUTHORIZATION, basic);
        }
        if next.url.host_header() != self.url.host_header() {
            next.headers.insert(HOST, host_header(&next.url)?);
        }
        Ok(next)
    }

    async fn send(
        &self,
        probe: &HttpProbe,
        dialer: &Dialer<'_>,
        limits: BodyLimits,
    ) -> Result<ProbeResponse, HttpError> {
        let address = &self.url.address;
        let tls = TlsVerification { skip_verify: probe.tls_skip_verify, server_name: probe.tls_server_name.clone() };
        let stream = open(address, self.url.is_tls.then_some(&tls), dialer, b"http/1.1").await;
        let stream = stream.map_err(|source| HttpError::Connect { host: address.to_string(), source })?;
        let request = self.to_http_request()?;
        // Go's client tolerates the same deviations.
        let mut client = http1::Builder::new();
        client.max_headers(HEADERS_MAX).max_buf_size(HEAD_BYTES_MAX).ignore_invalid_headers_in_responses(true);
        client.allow_spaces_after_header_name_in_responses(true).allow_obsolete_multiline_headers_in_responses(true);
        let response = fetch::exchange(&client, stream, request, |reply| read_response(reply, limits)).await;
        response.map_err(|source| HttpError::NoResponse { host: address.to_string(), source })
    }

    fn to_http_request(&self) -> Result<Request<Full<Bytes>>, HttpError> {
        let body = Full::new(Bytes::from(self.body.clone()));
        let request = Request::builder().method(self.method.clone()).uri(&self.url.path).body(body);
        let mut request = request.map_err(|error| HttpError::BuildRequest { what: error.to_string() })?;
        *request.headers_mut() = self.headers.clone();
        Ok(request)
    }
}

/// Reads the body until its end or the time limit. A response without a length or chunks announces no end, and simple responders do not
/// close their connections properly. So its body counts as missing only if the time is over without any of it.
async fn read_response(reply: Response<Incoming>, limits: BodyLimits) -> ProbeResponse {
    let status = reply.status();
    let location = reply.headers().get(LOCATION).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let announces_end = [CONTENT_LENGTH, TRANSFER_ENCODING].iter().any(|name| reply.headers().contains_key(name));
    let mut body = reply.into_body();
    let mut output = OutputTail::new(limits.output_bytes_max);
    let mut has_data = false;
    let is_complete = loop {
        match timeout_at(limits.deadline, body.frame()).await {
            Ok(Some(Ok(frame))) => {
                if let Some(data) = frame.data_ref() {
                    output.push(data);
                    has_data = true;
                }
            }
            Ok(None) => break true,
            Ok(Some(Err(_connection_broken))) => break !announces_end,
            Err(_elapsed) => break !announces_end && has_data,
        }
    };
    ProbeResponse { status, location, output, is_complete }
}

/// Returns the `Authorization` header for the credentials in a URL, if it has any.
fn basic_authorization(url: &Url) -> Result<Option<HeaderValue>, HttpError> {
    let Some(credentials) = &url.credentials else { return Ok(None) };
    let header = HeaderValue::try_from(format!("Basic {}", BASE64_STANDARD.encode(credentials)));
    header.map(Some).map_err(|error| HttpError::BuildRequest { what: error.to_string() })
}

/// Returns the `Host` header for a URL.
fn host_header(url: &Url) -> Result<HeaderValue, HttpError> {
    HeaderValue::try_from(url.host_header()).map_err(|error| HttpError::BuildRequest { what: error.to_string() })
}
