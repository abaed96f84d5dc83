//! Logs on standard error, and export of traces to a collector.
//!
//! [`log`] initializes both once, at the start of the process. Until then spans of hops
//! ([`flotilla_trace::TARGET`]) are disabled and cost nothing. [`Telemetry::open`] enables them if the
//! configuration contains a collector. Finished spans enter a bounded queue, and a task sends them in batches
//! by OTLP over gRPC. Requests never wait for it: if the queue is full, the span is dropped and counted, and
//! so is a batch that the collector does not accept. The first failed export is logged, and the next one only
//! after a success. [`Telemetry::close`] sends the remaining spans within a time limit.
//!
//! A trace is exported if the caller exports it. Without a decision of the caller, `telemetry.sample_ratio`
//! determines the probability. The connection to the collector is not encrypted: if the collector is not on
//! this machine or in a trusted network, use a local collector that forwards the traces.

mod log_lines;

use std::io::IsTerminal as _;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use flotilla_node::raft::log_filter::is_stopped_heartbeat;
use flotilla_trace::TARGET;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    Sampler, SdkTracer, SdkTracerProvider, Span, SpanData, SpanExporter as _, SpanProcessor,
};
use prometheus::{IntCounter, IntCounterVec, Opts, Registry};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Metadata, Subscriber};
use tracing_opentelemetry::OpenTelemetryLayer;
use tracing_subscriber::filter::{FilterExt as _, filter_fn};
use tracing_subscriber::layer::{self, Filter, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _, fmt, reload};

use self::log_lines::LogLineFormatter;
pub use self::log_lines::{LogFormat, set_log_format};

/// Maximum number of spans in the queue.
const QUEUE_MAX: usize = 8_192;
/// Maximum number of spans in one message to the collector.
const BATCH_MAX: usize = 512;
/// How long an incomplete batch waits for more spans.
const LINGER: Duration = Duration::from_millis(200);
/// Timeout for one batch.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the remaining spans at shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// `telemetry.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Options {
    /// Collector for traces (OTLP over gRPC), such as `http://127.0.0.1:4317`. If it is not set, no traces
    /// are exported.
    pub otlp_endpoint: Option<String>,
    /// Fraction of calls that start an exported trace. A sampling decision of the caller overrides it.
    #[default(0.01)]
    pub sample_ratio: f64,
    /// Service name in traces. Default: flotilla, flotilla-node, flotilla-replica or flotilla-router.
    pub service_name: Option<String>,
}

/// The layer that converts spans of hops for OpenTelemetry. Empty until a collector is configured.
type HopLayer = Option<OpenTelemetryLayer<tracing_subscriber::Registry, SdkTracer>>;

static HOPS: OnceLock<reload::Handle<HopLayer, tracing_subscriber::Registry>> = OnceLock::new();
static IS_EXPORTING: AtomicBool = AtomicBool::new(false);

/// Selects the spans of hops while the export is enabled.
struct HopFilter;

impl<S: Subscriber> Filter<S> for HopFilter {
    fn enabled(&self, metadata: &Metadata<'_>, _: &layer::Context<'_, S>) -> bool {
        metadata.target() == TARGET && IS_EXPORTING.load(Ordering::Relaxed)
    }

    /// Cached by `tracing`: called again only when the export is enabled, and not for each span.
    fn callsite_enabled(&self, metadata: &'static Metadata<'static>) -> Interest {
        let is_wanted = metadata.target() == TARGET && IS_EXPORTING.load(Ordering::Relaxed);
        if is_wanted { Interest::always() } else { Interest::never() }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }
}

/// Initializes logging to standard error with this filter, and prepares tracing. Call it once per process.
/// Only lines for a terminal have colors, and `NO_COLOR` disables them.
pub fn log(filter: EnvFilter) {
    let (hops, handle) = reload::Layer::new(None);
    let _is_first = HOPS.set(handle);
    let filter = match format!("{TARGET}=off").parse() {
        Ok(no_hops) => filter.add_directive(no_hops),
        Err(_) => filter,
    };
    let has_colors = log_lines::has_colors(std::io::stderr().is_terminal(), std::env::var_os("NO_COLOR"));
    let lines = fmt::layer()
        .fmt_fields(log_lines::EscapedFields)
        .event_format(LogLineFormatter::default())
        .with_ansi(has_colors);
    // The hint keeps the level of `filter`.
    let needed = filter_fn(|line| !is_stopped_heartbeat(line)).with_max_level_hint(LevelFilter::TRACE);
    let lines = lines.with_writer(std::io::stderr).with_filter(filter.and(needed));
    #[cfg(feature = "tokio-console")]
    let lines = lines.and_then(console_subscriber::spawn());
    tracing_subscriber::registry().with(hops.with_filter(HopFilter)).with(lines).init();
}

/// The trace export of a server.
#[derive(Debug)]
pub struct Telemetry {
    metrics: ExportMetrics,
    exporting: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

#[derive(Clone, Debug)]
struct ExportMetrics {
    exported: IntCounter,
    dropped: IntCounterVec,
}

impl ExportMetrics {
    fn new() -> Result<ExportMetrics, prometheus::Error> {
        let help = "Spans that were not exported because the queue was full or the collector failed";
        let dropped = IntCounterVec::new(Opts::new("flotilla_trace_spans_dropped_total", help), &["reason"])?;
        ["queue", "export"].iter().for_each(|reason| drop(dropped.with_label_values(&[reason])));
        let help = "Spans that were exported to the collector";
        Ok(ExportMetrics { exported: IntCounter::new("flotilla_trace_spans_exported_total", help)?, dropped })
    }

    fn dropped(&self, reason: &str, spans: usize) {
        self.dropped.with_label_values(&[reason]).inc_by(spans as u64);
    }
}

impl Telemetry {
    /// Starts the export if the options contain a collector. The collector need not be reachable yet. Must be
    /// called within a tokio runtime.
    ///
    /// # Errors
    /// If the address of the collector is invalid.
    pub fn open(options: &Options, role: &'static str) -> anyhow::Result<Telemetry> {
        let metrics = ExportMetrics::new()?;
        let (Some(endpoint), Some(hops)) = (&options.otlp_endpoint, HOPS.get()) else {
            return Ok(Telemetry { metrics, exporting: None });
        };
        let exporter = exporter(endpoint, options, role)?;
        let (queue, spans) = mpsc::channel(QUEUE_MAX);
        let sampler = Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(options.sample_ratio)));
        let provider = SdkTracerProvider::builder()
            .with_sampler(sampler)
            .with_span_processor(SpanQueue { queue, metrics: metrics.clone() })
            .build();
        let layer = tracing_opentelemetry::layer()
            .with_location(false)
            .with_threads(false)
            .with_target(false)
            .with_tracked_inactivity(false)
            .with_tracer(provider.tracer("flotilla"));
        IS_EXPORTING.store(true, Ordering::Relaxed);
        hops.reload(Some(layer)).context("telemetry.otlp_endpoint")?;
        let (close, closed) = oneshot::channel();
        let export =
            ExportTask { endpoint: endpoint.clone(), exporter, metrics: metrics.clone(), has_failed: false };
        Ok(Telemetry { metrics, exporting: Some((close, tokio::spawn(export.run(spans, closed)))) })
    }

    /// Registers the metrics.
    ///
    /// # Errors
    /// If the registry already contains them.
    pub fn register(&self, registry: &Registry) -> Result<(), prometheus::Error> {
        registry.register(Box::new(self.metrics.exported.clone()))?;
        registry.register(Box::new(self.metrics.dropped.clone()))
    }

    /// Sends the remaining spans and stops the export.
    pub async fn close(self) {
        let Some((close, task)) = self.exporting else { return };
        drop(close);
        if tokio::time::timeout(CLOSE_TIMEOUT, task).await.is_err() {
            tracing::warn!("the last spans were not exported: the collector timed out");
        }
    }
}

fn exporter(endpoint: &str, options: &Options, role: &'static str) -> anyhow::Result<SpanExporter> {
    let url = match endpoint.split_once("://") {
        None => format!("http://{endpoint}"),
        Some(("http", _)) => endpoint.to_owned(),
        Some(_) => anyhow::bail!(
            "telemetry.otlp_endpoint: must be HOST:PORT or begin with http://, got `{endpoint}`"
        ),
    };
    let exporter =
        SpanExporter::builder().with_tonic().with_endpoint(url).with_timeout(EXPORT_TIMEOUT).build();
    let mut exporter = exporter.with_context(|| format!("telemetry.otlp_endpoint: `{endpoint}`"))?;
    let name = options.service_name.clone().unwrap_or_else(|| role.to_owned());
    let version = KeyValue::new("service.version", env!("CARGO_PKG_VERSION"));
    exporter.set_resource(&Resource::builder().with_service_name(name).with_attribute(version).build());
    Ok(exporter)
}

/// Receives finished spans and puts them into the queue.
#[derive(Debug)]
struct SpanQueue {
    queue: mpsc::Sender<SpanData>,
    metrics: ExportMetrics,
}

impl SpanProcessor for SpanQueue {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        if span.span_context.is_sampled() && self.queue.try_send(span).is_err() {
            self.metrics.dropped("queue", 1);
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        Ok(())
    }
}

/// Sends the spans of the queue to the collector.
struct ExportTask {
    endpoint: String,
    exporter: SpanExporter,
    metrics: ExportMetrics,
    has_failed: bool,
}

impl ExportTask {
    /// Runs until `closed`, then until the queue is empty.
    async fn run(mut self, mut spans: mpsc::Receiver<SpanData>, mut closed: oneshot::Receiver<()>) {
        let mut is_closed = false;
        loop {
            let mut batch = Vec::new();
            tokio::select! {
                _ = spans.recv_many(&mut batch, BATCH_MAX) => {}
                _ = &mut closed, if !is_closed => is_closed = true,
            }
            if batch.len() < BATCH_MAX && !is_closed {
                tokio::select! {
                    () = tokio::time::sleep(LINGER) => {}
                    _ = &mut closed => is_closed = true,
                }
            }
            if is_closed {
                // No new spans can enter from here on, so an empty queue means that all were sent.
                spans.close();
            }
            while let Some(span) = (batch.len() < BATCH_MAX).then(|| spans.try_recv().ok()).flatten() {
                batch.push(span);
            }
            if batch.is_empty() && is_closed {
                return;
            }
            self.send(batch).await;
        }
    }

    async fn send(&mut self, batch: Vec<SpanData>) {
        let count = batch.len();
        match self.exporter.export(batch).await {
            Ok(()) => {
                self.has_failed = false;
                self.metrics.exported.inc_by(count as u64);
            }
            Err(error) => {
                self.metrics.dropped("export", count);
                if !std::mem::replace(&mut self.has_failed, true) {
                    let endpoint = &self.endpoint;
                    tracing::warn!(%error, endpoint, "trace export failed: spans are dropped until the collector responds");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
