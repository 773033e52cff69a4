//! Creates spans with the SDK of OpenTelemetry, and queues them for the sender. These functions never block, except `flush`.

use super::send::Sender;
use super::{Collector, DROPPED, Parent, SpanKind, TraceConfig};
use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanContext, SpanId, SpanKind as OtelKind, Status, TraceContextExt, TraceFlags, TraceId,
    TraceState, TracerProvider,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider, SpanData, SpanProcessor};
use std::sync::OnceLock;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Capacity of the queue of the sender. A span takes about a kilobyte.
const QUEUE_MAX: usize = 4096;
/// Time limit for sending the remaining spans when the process ends.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The collector of this process, which has only one, as it has one log.
static PIPELINE: OnceLock<Pipeline> = OnceLock::new();

struct Pipeline {
    tracer: SdkTracer,
    /// The tracer works only as long as its provider exists.
    _provider: SdkTracerProvider,
    flushes: mpsc::UnboundedSender<std::sync::mpsc::Sender<()>>,
    _sender: JoinHandle<()>,
}

/// An operation that is traced. It ends when this value is dropped.
pub struct Span(opentelemetry_sdk::trace::Span);

impl Span {
    /// Returns this span as the parent of others.
    pub fn as_parent(&self) -> Parent {
        let context = self.0.span_context();
        Parent { trace: context.trace_id().to_bytes(), span: context.span_id().to_bytes(), is_remote: false }
    }

    /// Adds an attribute. It must not contain text from a client.
    pub fn text(&mut self, key: &'static str, text: &'static str) {
        self.0.set_attribute(KeyValue::new(key, text));
    }

    pub fn number(&mut self, key: &'static str, number: u64) {
        self.0.set_attribute(KeyValue::new(key, i64::try_from(number).unwrap_or(i64::MAX)));
    }

    /// Marks the operation as failed.
    pub fn fail(&mut self, why: &'static str) {
        self.0.set_status(Status::error(why));
    }

    pub(super) fn name(&mut self, name: String) {
        self.0.update_name(name);
    }
}

/// Passes completed spans to the sender. Spans that do not fit into the queue are dropped and counted.
#[derive(Debug)]
struct Queue(mpsc::Sender<SpanData>);

impl SpanProcessor for Queue {
    fn on_start(&self, _span: &mut opentelemetry_sdk::trace::Span, _context: &Context) {}

    fn on_end(&self, span: SpanData) {
        if self.0.try_send(span).is_err() {
            DROPPED.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _timeout: Duration) -> OTelSdkResult {
        Ok(())
    }
}

/// Starts tracing. A task on `runtime` sends the spans to `collector`. Must be called only once in a process.
pub fn start(config: &TraceConfig, collector: impl Collector, runtime: &Handle) {
    let resource = Resource::builder_empty()
        .with_service_name("konsul")
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_attribute(KeyValue::new("service.instance.id", config.node.clone()))
        .build();
    let (queue, spans) = mpsc::channel(QUEUE_MAX);
    let (flushes, requested) = mpsc::unbounded_channel();
    let sampler = Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(config.sample_ratio)));
    let sender = runtime.spawn(Sender::new(config.endpoint.clone(), collector, &resource).run(spans, requested));
    let provider = SdkTracerProvider::builder()
        .with_sampler(sampler)
        .with_resource(resource)
        .with_span_processor(Queue(queue))
        .build();
    let tracer = provider.tracer("konsuld");
    PIPELINE.get_or_init(|| Pipeline { tracer, _provider: provider, flushes, _sender: sender });
}

pub fn is_on() -> bool {
    PIPELINE.get().is_some()
}

/// Waits until all spans are sent, but not longer than `FLUSH_TIMEOUT`. Called before the process ends.
pub fn flush() {
    let Some(collecting) = PIPELINE.get() else { return };
    let (done, reported) = std::sync::mpsc::channel();
    if collecting.flushes.send(done).is_ok() {
        // The process ends in any case, even if this times out.
        let _ = reported.recv_timeout(FLUSH_TIMEOUT);
    }
}

/// Starts the span of a request without a trace context. Returns `None` if it is not sampled.
pub(super) fn root(name: &'static str) -> Option<Span> {
    start_span(&Context::new(), SpanBuilder::from_name(name).with_kind(OtelKind::Server))
}

pub(super) fn child(parent: Parent, kind: SpanKind, name: &'static str) -> Option<Span> {
    let kind = match kind {
        SpanKind::Internal => OtelKind::Internal,
        SpanKind::Client => OtelKind::Client,
        SpanKind::Server => OtelKind::Server,
    };
    start_span(&context_of(parent), SpanBuilder::from_name(name).with_kind(kind))
}

pub(super) fn past(parent: Parent, name: &'static str, began: SystemTime, ended: SystemTime) {
    let builder = SpanBuilder::from_name(name).with_kind(OtelKind::Internal).with_start_time(began);
    if let Some(mut span) = start_span(&context_of(parent), builder) {
        span.0.end_with_timestamp(ended);
    }
}

fn start_span(context: &Context, builder: SpanBuilder) -> Option<Span> {
    let span = builder.start_with_context(&PIPELINE.get()?.tracer, context);
    span.is_recording().then_some(Span(span))
}

fn context_of(parent: Parent) -> Context {
    let trace = TraceId::from_bytes(parent.trace);
    let span = SpanId::from_bytes(parent.span);
    let parent = SpanContext::new(trace, span, TraceFlags::SAMPLED, parent.is_remote, TraceState::NONE);
    Context::new().with_remote_span_context(parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_beyond_the_queue_are_dropped_and_counted_without_waiting() {
        let (queue, mut spans) = mpsc::channel(2);
        let provider = SdkTracerProvider::builder().with_span_processor(Queue(queue)).build();
        let tracer = provider.tracer("test");
        let before = DROPPED.load(Ordering::Relaxed);
        for _ in 0..5 {
            SpanBuilder::from_name("a").start_with_context(&tracer, &Context::new()).end();
        }
        assert_eq!(DROPPED.load(Ordering::Relaxed) - before, 3);
        assert!(spans.try_recv().is_ok() && spans.try_recv().is_ok() && spans.try_recv().is_err());
    }
}
