//! Samples client calls and exports their traces to an OpenTelemetry collector by OTLP over gRPC.
//!
//! Export never delays a call: spans are dropped if the collector falls behind. Without a configured collector no span
//! is created and no connection is opened.

use std::{
    borrow::Cow,
    cell::Cell,
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use opentelemetry::{
    Context, KeyValue,
    trace::{
        Span as _, SpanBuilder, SpanContext, SpanId, SpanKind, Status, TraceContextExt as _, TraceId, Tracer as _,
        TracerProvider as _,
    },
};
use opentelemetry_otlp::WithExportConfig as _;
use opentelemetry_sdk::{
    Resource,
    trace::{IdGenerator, RandomIdGenerator, Sampler, SdkTracer, SdkTracerProvider},
};

/// The trace export settings.
#[derive(Clone, Debug, PartialEq)]
pub struct TraceConfig {
    /// The collector's URL, such as `http://127.0.0.1:4317`.
    pub to: String,
    /// The fraction of calls to trace, from 0 to 1.
    pub ratio: f64,
}

/// Timeout for flushing the remaining spans at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static EXPORT: OnceLock<Export> = OnceLock::new();

thread_local! {
    /// Passes the ID of the call whose trace is starting to the ID generator.
    static STARTING_CALL: Cell<u64> = const { Cell::new(0) };
}

#[derive(Debug)]
struct Export {
    tracer: SdkTracer,
    /// Calls with IDs up to this value are sampled.
    up_to: u64,
}

/// The running trace exporter.
#[derive(Debug)]
pub struct Exporter(SdkTracerProvider);

impl Exporter {
    /// Starts tracing calls. Requires a Tokio runtime, and may be called once per process.
    ///
    /// # Errors
    /// The collector's URL is invalid, or the exporter has already been started.
    pub fn start(config: &TraceConfig, cluster: &str, node: u64) -> anyhow::Result<Self> {
        let exporter = opentelemetry_otlp::SpanExporter::builder().with_tonic().with_endpoint(&config.to).build();
        let exporter = exporter.with_context(|| format!("cannot export traces to {}", config.to))?;
        let resource = Resource::builder().with_service_name("forebay").with_attributes([
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
            KeyValue::new("service.namespace", cluster.to_owned()),
            KeyValue::new("service.instance.id", node.to_string()),
        ]);
        // Sampling happens in `sampled`, before any span is built, so the SDK keeps every span.
        let provider = SdkTracerProvider::builder()
            .with_sampler(Sampler::AlwaysOn)
            .with_id_generator(Ids::default())
            .with_resource(resource.build())
            .with_batch_exporter(exporter)
            .build();
        let export = Export { tracer: provider.tracer("forebay"), up_to: (config.ratio * u64::MAX as f64) as u64 };
        anyhow::ensure!(EXPORT.set(export).is_ok(), "trace export has already been started");
        tracing::info!(to = config.to, ratio = config.ratio, "trace export started");
        Ok(Self(provider))
    }

    /// Flushes the remaining spans and stops the exporter.
    pub async fn shutdown(self) {
        let result = tokio::task::spawn_blocking(move || self.0.shutdown_with_timeout(FLUSH_TIMEOUT)).await;
        if let Ok(Err(error)) = result {
            tracing::info!(%error, "cannot flush the remaining traces");
        }
    }
}

/// Generates trace IDs whose low 64 bits are the call ID, which links a trace to its log lines.
#[derive(Debug, Default)]
struct Ids(RandomIdGenerator);

impl IdGenerator for Ids {
    fn new_trace_id(&self) -> TraceId {
        let random = u128::from_be_bytes(self.0.new_trace_id().to_bytes());
        TraceId::from(random & !u128::from(u64::MAX) | u128::from(STARTING_CALL.get()))
    }

    fn new_span_id(&self) -> SpanId {
        self.0.new_span_id()
    }
}

/// A trace span, which ends on drop.
#[derive(Debug)]
pub struct Span(Box<opentelemetry_sdk::trace::Span>);

impl Span {
    /// The context that child spans use as their parent.
    pub fn context(&self) -> Arc<SpanContext> {
        Arc::new(self.0.span_context().clone())
    }
}

/// Whether trace export is enabled.
pub fn is_on() -> bool {
    EXPORT.get().is_some()
}

/// Starts the root span of a call if it is sampled. `attributes` supplies the span's attributes.
pub fn sampled(call: u64, attributes: impl FnOnce() -> Vec<KeyValue>) -> Option<Span> {
    let export = EXPORT.get().filter(|export| call <= export.up_to)?;
    STARTING_CALL.set(call);
    let builder = SpanBuilder::from_name("COMPOUND").with_kind(SpanKind::Server).with_attributes(attributes());
    Some(Span(Box::new(export.tracer.build_with_context(builder, &Context::new()))))
}

/// Starts a child span of `parent`, which may belong to this node or another.
pub(crate) fn child_span(
    parent: &SpanContext,
    kind: SpanKind,
    name: Cow<'static, str>,
    attributes: impl FnOnce() -> Vec<KeyValue>,
) -> Option<Span> {
    let export = EXPORT.get()?;
    let builder = SpanBuilder::from_name(name).with_kind(kind).with_attributes(attributes());
    Some(Span(Box::new(export.tracer.build_with_context(builder, &context(parent)))))
}

/// Records a child span of `parent` that has just ended and lasted `elapsed`.
pub(crate) fn record_child_span(
    parent: &SpanContext,
    name: String,
    elapsed: Duration,
    failed: bool,
    attributes: Vec<KeyValue>,
) {
    let Some(export) = EXPORT.get() else { return };
    let now = SystemTime::now();
    let started = now.checked_sub(elapsed).unwrap_or(now);
    let builder = SpanBuilder::from_name(name).with_start_time(started).with_attributes(attributes);
    let mut span = export.tracer.build_with_context(builder, &context(parent));
    if failed {
        span.set_status(Status::error(""));
    }
    span.end_with_timestamp(now);
}

fn context(parent: &SpanContext) -> Context {
    Context::new().with_remote_span_context(parent.clone())
}
