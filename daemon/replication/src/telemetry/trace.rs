//! Traces show where requests spend their time on several nodes. They consist of spans, which are sent to a collector by OTLP.
//! Tracing is off by default.
//!
//! A span contains the type of an operation, its duration and its parent, but never a key, a value or a token. Only sampled
//! requests have spans; all others cause no work. This module does not depend on the traced operations.

#[cfg(not(feature = "otlp"))]
#[path = "trace/absent.rs"]
mod collect;
#[cfg(feature = "otlp")]
mod collect;
#[cfg(feature = "otlp")]
mod send;

pub use collect::{Span, flush, is_on, start};

use bytes::Bytes;
use konsul_api::sync::lock;
use konsul_api::text::from_hex;
use std::error::Error;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

/// The number of spans that were not delivered.
static DROPPED: AtomicU64 = AtomicU64::new(0);
/// The number of spans that the collector accepted.
static SENT: AtomicU64 = AtomicU64::new(0);

/// The collector, and the share of requests to trace.
#[derive(Debug, Clone, PartialEq)]
pub struct TraceConfig {
    /// The URL of the collector: `http://host:port` or `https://host:port`.
    pub endpoint: String,
    /// The share of requests, from 0 to 1, that are traced although the client does not ask for it.
    pub sample_ratio: f64,
    /// A PEM file with the CA for the collector's certificate; `None`: the CAs that this system trusts.
    pub ca_file: Option<PathBuf>,
    /// The name of this node in its spans.
    pub node: String,
}

/// The reason why a request did not reach the collector.
pub type CollectorError = Box<dyn Error + Send + Sync>;

/// Sends requests to the collector.
pub trait Collector: Send + Sync + 'static {
    /// Sends an OTLP request with this body. Returns the status and the body of the response.
    fn post(&self, body: Bytes) -> impl Future<Output = Result<(u16, Bytes), CollectorError>> + Send;
}

/// The parent of a span. Only sampled spans have one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parent {
    trace: [u8; 16],
    span: [u8; 8],
    /// Whether another process created the span.
    is_remote: bool,
}

/// The role of this process in a span.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpanKind {
    /// An operation within this process.
    Internal,
    /// A request to another process.
    Client,
    /// A request from another process.
    Server,
}

/// The trace context in the request of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SamplingRequest {
    /// No valid context.
    Nothing,
    Unsampled,
    Sampled(Parent),
}

impl Parent {
    /// The size of the encoded form.
    pub const BYTES: usize = 24;

    /// Encodes the parent for another node.
    pub fn to_bytes(self) -> [u8; Parent::BYTES] {
        let mut bytes = [0; Parent::BYTES];
        bytes[..16].copy_from_slice(&self.trace);
        bytes[16..].copy_from_slice(&self.span);
        bytes
    }

    /// Decodes a parent from another node. Returns `None` if its ids are not valid.
    pub fn from_bytes(bytes: &[u8; Parent::BYTES]) -> Option<Parent> {
        let (trace, span) = bytes.split_first_chunk::<16>()?;
        Parent::remote(*trace, span.try_into().ok()?)
    }

    fn remote(trace: [u8; 16], span: [u8; 8]) -> Option<Parent> {
        (trace != [0; 16] && span != [0; 8]).then_some(Parent { trace, span, is_remote: true })
    }
}

tokio::task_local! {
    static CURRENT: Arc<Mutex<Span>>;
}

/// The span of a request that is being answered.
pub struct RequestSpan(Arc<Mutex<Span>>);

impl RequestSpan {
    /// Runs `work` as a part of this request.
    pub async fn scope<F: Future>(&self, work: F) -> F::Output {
        CURRENT.scope(Arc::clone(&self.0), work).await
    }

    /// Completes the span. `route` is the pattern in the table of routes, never the requested path.
    pub fn finish(self, method: &'static str, route: &'static str, status: u16) {
        let mut span = lock(&self.0);
        span.name(format!("{method} {route}"));
        span.text("http.request.method", method);
        span.text("http.route", route);
        span.number("http.response.status_code", u64::from(status));
        if status >= 500 {
            span.fail("the answer is an error of this side");
        }
    }
}

/// Starts the span of a new request. Returns `None` if it is not sampled. `traceparent` is called only if tracing is on.
pub fn request<'h>(traceparent: impl FnOnce() -> Option<&'h [u8]>) -> Option<RequestSpan> {
    if !is_on() {
        return None;
    }
    let span = match parse_traceparent(traceparent()) {
        SamplingRequest::Unsampled => None,
        SamplingRequest::Sampled(parent) => collect::child(parent, SpanKind::Server, "request"),
        SamplingRequest::Nothing => collect::root("request"),
    };
    span.map(|span| RequestSpan(Arc::new(Mutex::new(span))))
}

/// Returns the parent of this task's spans, if it is sampled.
pub fn current() -> Option<Parent> {
    if !is_on() {
        return None;
    }
    CURRENT.try_with(|span| lock(span).as_parent()).ok()
}

/// Adds an attribute to the request that this task answers, if the request is sampled.
pub fn set_attribute(key: &'static str, text: &'static str) {
    if is_on() {
        // An error means that this request is not sampled.
        let _ = CURRENT.try_with(|span| lock(span).text(key, text));
    }
}

/// Starts a span for each of these parents. The spans end when they are dropped.
pub fn children(parents: &[Parent], kind: SpanKind, name: &'static str) -> Vec<Span> {
    parents.iter().filter_map(|parent| collect::child(*parent, kind, name)).collect()
}

/// Records a span that has already ended.
pub fn past(parent: Parent, name: &'static str, (began, ended): (SystemTime, SystemTime)) {
    collect::past(parent, name, began, ended);
}

/// Returns the number of spans that were not delivered.
pub fn dropped_spans() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

/// Returns the number of spans that the collector accepted.
pub fn sent_spans() -> u64 {
    SENT.load(Ordering::Relaxed)
}

/// Parses the header `version-trace-span-flags` with lower-case hexadecimal digits, see
/// <https://www.w3.org/TR/trace-context/#traceparent-header>.
fn parse_traceparent(traceparent: Option<&[u8]>) -> SamplingRequest {
    traceparent.and_then(parse_valid_traceparent).unwrap_or(SamplingRequest::Nothing)
}

fn parse_valid_traceparent(text: &[u8]) -> Option<SamplingRequest> {
    let version = from_hex::<1>(text.get(..2)?)?[0];
    let rest = text.get(2..)?;
    // `rest` begins with 53 bytes: `-`, 32 digits of the trace id, `-`, 16 digits of the span id, `-`, and 2 digits of flags.
    let has_dashes = [rest.first(), rest.get(33), rest.get(50)] == [Some(&b'-'); 3];
    // Later versions may have more fields after the flags. Version 0 does not.
    let has_valid_end = rest.len() == 53 || (version > 0 && rest.get(53) == Some(&b'-'));
    let is_well_formed = version != u8::MAX && has_dashes && has_valid_end;
    if !is_well_formed {
        return None;
    }
    let parent = Parent::remote(from_hex(&rest[1..33])?, from_hex(&rest[34..50])?)?;
    let is_sampled = from_hex::<1>(&rest[51..53])?[0] & 1 == 1;
    Some(if is_sampled { SamplingRequest::Sampled(parent) } else { SamplingRequest::Unsampled })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
    const SPAN: &str = "00f067aa0ba902b7";

    #[test]
    fn a_traceparent_is_read_according_to_w3c() {
        let parent = Parent {
            trace: from_hex(TRACE.as_bytes()).unwrap(),
            span: from_hex(SPAN.as_bytes()).unwrap(),
            is_remote: true,
        };
        let table = [
            (format!("00-{TRACE}-{SPAN}-01"), SamplingRequest::Sampled(parent)),
            (format!("00-{TRACE}-{SPAN}-03"), SamplingRequest::Sampled(parent)),
            (format!("00-{TRACE}-{SPAN}-00"), SamplingRequest::Unsampled),
            (format!("cc-{TRACE}-{SPAN}-01"), SamplingRequest::Sampled(parent)),
            (format!("cc-{TRACE}-{SPAN}-01-more"), SamplingRequest::Sampled(parent)),
            (format!("cc-{TRACE}-{SPAN}-01more"), SamplingRequest::Nothing),
            (format!("00-{TRACE}-{SPAN}-01-more"), SamplingRequest::Nothing),
            (format!("ff-{TRACE}-{SPAN}-01"), SamplingRequest::Nothing),
            (format!("00-{}-{SPAN}-01", TRACE.to_ascii_uppercase()), SamplingRequest::Nothing),
            (format!("00-{}-{SPAN}-01", "0".repeat(32)), SamplingRequest::Nothing),
            (format!("00-{TRACE}-{}-01", "0".repeat(16)), SamplingRequest::Nothing),
            (format!("00-{TRACE}{SPAN}-01"), SamplingRequest::Nothing),
            (String::new(), SamplingRequest::Nothing),
        ];
        for (text, expected) in table {
            assert_eq!(parse_traceparent(Some(text.as_bytes())), expected, "{text}");
        }
        assert_eq!(parse_traceparent(None), SamplingRequest::Nothing);
    }

    #[test]
    fn a_parent_span_round_trips_and_zero_ids_decode_as_none() {
        let parent = Parent::remote([7; 16], [8; 8]).unwrap();
        assert_eq!(Parent::from_bytes(&parent.to_bytes()), Some(parent));
        assert_eq!(Parent::from_bytes(&[0; Parent::BYTES]), None);
    }

    #[test]
    fn no_spans_are_created_while_tracing_is_off() {
        assert!(request(|| panic!("nobody asks for the header")).is_none());
        assert_eq!(current(), None);
    }

    proptest! {
        #[test]
        fn any_header_is_read_without_a_panic(bytes: Vec<u8>, at in 0_usize..60, byte: u8) {
            let mut valid = format!("00-{TRACE}-{SPAN}-01").into_bytes();
            if let Some(place) = valid.get_mut(at) {
                *place = byte;
            }
            let (_, _) = (parse_traceparent(Some(&bytes)), parse_traceparent(Some(&valid)));
        }
    }
}
