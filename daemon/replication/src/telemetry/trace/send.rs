//! Sends spans to the collector with OTLP over HTTP, at most once a second unless there are many. Requests of clients do not wait
//! for it.
//!
//! Spans that cannot be delivered are dropped and counted. This is logged once, not for each span.

use super::{Collector, CollectorError, DROPPED, SENT};
use crate::telemetry::chain;
use bytes::Bytes;
use konsul_api::number::to_u64;
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use opentelemetry_proto::transform::common::tonic::ResourceAttributesWithSchema;
use opentelemetry_proto::transform::trace::tonic::group_spans_by_resource_and_scope;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SpanData;
use prost::Message as _;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{error::Elapsed, sleep, timeout};

/// Maximum number of spans in one request.
const BATCH_MAX: usize = 512;
/// How long the first span of a batch waits for others.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// Time limit of one request with its response.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Receives a message when all spans are sent.
type Flush = std::sync::mpsc::Sender<()>;

#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error("send the request")]
    Send(#[source] CollectorError),
    #[error("it answered {status}")]
    Status { status: u16 },
    #[error("it refused {spans} spans")]
    Refused { spans: u64 },
    #[error("no response within {} s", SEND_TIMEOUT.as_secs())]
    TimedOut(#[source] Elapsed),
}

/// The state of the sending task.
pub(super) struct Sender<C> {
    endpoint: String,
    collector: C,
    resource: ResourceAttributesWithSchema,
    /// Whether the last batch was not delivered, which has been logged.
    is_failing: bool,
}

impl<C: Collector> Sender<C> {
    pub(super) fn new(endpoint: String, collector: C, resource: &Resource) -> Sender<C> {
        Sender { endpoint, collector, resource: resource.into(), is_failing: false }
    }

    /// Sends spans as long as the process lives.
    pub(super) async fn run(
        mut self,
        mut spans: mpsc::Receiver<SpanData>,
        mut requested: mpsc::UnboundedReceiver<Flush>,
    ) {
        loop {
            let (mut batch, flush) = collect(&mut spans, &mut requested).await;
            if flush.is_some() {
                while let Ok(span) = spans.try_recv() {
                    batch.push(span);
                }
            }
            if !batch.is_empty() {
                self.deliver(batch).await;
            }
            if let Some(flush) = flush {
                // The caller may have given up.
                let _ = flush.send(());
            }
        }
    }

    /// Sends one batch, without a retry, and counts its spans as sent or dropped. Only the beginning and the end of a failure are logged.
    async fn deliver(&mut self, batch: Vec<SpanData>) {
        let count = to_u64(batch.len());
        let request =
            ExportTraceServiceRequest { resource_spans: group_spans_by_resource_and_scope(batch, &self.resource) };
        let body = Bytes::from(request.encode_to_vec());
        let sent = match timeout(SEND_TIMEOUT, self.collector.post(body)).await {
            Ok(response) => response.map_err(SendError::Send).and_then(check_response),
            Err(late) => Err(SendError::TimedOut(late)),
        };
        let lost = match &sent {
            Ok(()) => 0,
            Err(SendError::Refused { spans }) => (*spans).min(count),
            Err(_) => count,
        };
        DROPPED.fetch_add(lost, Ordering::Relaxed);
        SENT.fetch_add(count - lost, Ordering::Relaxed);
        let endpoint = &self.endpoint;
        match sent {
            Ok(()) if self.is_failing => tracing::info!(endpoint, "the collector accepts traces again"),
            Err(error) if !self.is_failing => {
                let error = chain(&error);
                tracing::warn!(endpoint, error, "the collector accepts no traces; they are dropped until it does");
            }
            Ok(()) | Err(_) => {}
        }
        self.is_failing = lost > 0;
    }
}

/// Collects the spans of one second, or a full batch. If a caller requests a flush, it returns the present spans at once, with that
/// request.
async fn collect(
    spans: &mut mpsc::Receiver<SpanData>,
    requested: &mut mpsc::UnboundedReceiver<Flush>,
) -> (Vec<SpanData>, Option<Flush>) {
    let mut batch = Vec::new();
    tokio::select! {
        flush = requested.recv() => return (batch, flush),
        _ = spans.recv_many(&mut batch, BATCH_MAX) => {}
    }
    let fill = async {
        while batch.len() < BATCH_MAX {
            let room = BATCH_MAX - batch.len();
            spans.recv_many(&mut batch, room).await;
        }
    };
    let flush = tokio::select! {
        flush = requested.recv() => flush,
        () = fill => None,
        () = sleep(BATCH_DELAY) => None,
    };
    (batch, flush)
}

/// Returns an error if the collector did not accept all spans of a request.
fn check_response((status, body): (u16, Bytes)) -> Result<(), SendError> {
    if !(200..300).contains(&status) {
        return Err(SendError::Status { status });
    }
    // Some collectors answer with text. All spans count as accepted then.
    let partly = ExportTraceServiceResponse::decode(body).ok().and_then(|response| response.partial_success);
    match partly.and_then(|partly| u64::try_from(partly.rejected_spans).ok()) {
        Some(spans) if spans > 0 => Err(SendError::Refused { spans }),
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use opentelemetry_proto::tonic::collector::trace::v1::ExportTracePartialSuccess;

    #[test]
    fn a_collector_response_with_rejected_spans_or_a_failure_status_is_an_error() {
        let response = |rejected_spans| {
            let partial_success = Some(ExportTracePartialSuccess { rejected_spans, error_message: String::new() });
            Bytes::from(ExportTraceServiceResponse { partial_success }.encode_to_vec())
        };
        assert!(
            check_response((200, response(0))).is_ok() && check_response((202, Bytes::from_static(b"thanks"))).is_ok()
        );
        assert!(matches!(check_response((200, response(3))), Err(SendError::Refused { spans: 3 })));
        assert!(matches!(check_response((503, Bytes::new())), Err(SendError::Status { status: 503 })));
    }
}
