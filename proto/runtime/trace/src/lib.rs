//! Distributed tracing: propagates W3C trace contexts between processes and creates a span for each hop.
//!
//! The header `traceparent` carries the trace. An incoming call ([`Hop::incoming`]) continues the trace of
//! its caller. An outgoing call ([`Hop::outgoing`]) passes on the current trace, which is OpenTelemetry's
//! `Context::current()`. Applications with their own tracing are thus included automatically, and a process
//! that exports no spans still forwards the trace.
//!
//! The spans belong to `tracing` and have the target [`TARGET`]. To export them, install a layer that
//! converts this target to OpenTelemetry spans, as the binary does if configured; other layers should ignore
//! the target. Without such a layer and without the header, a hop only looks for the header and the current
//! context and allocates nothing. A test checks this.
//!
//! Metrics link to traces: [`LatencyHistograms`] store the last exported trace for each histogram bucket, and
//! [`MetricsPage`] returns them as exemplars to scrapers that accept OpenMetrics.
//!
//! Invariants: an invalid header is ignored as a whole and never makes a call fail. New traces start only at
//! ports for clients. Internal background work of the cluster therefore creates no spans.

mod header;
mod latency;
mod page;
#[cfg(test)]
mod tests;

use std::pin::Pin;
use std::task::{Context as Poller, Poll};

pub use latency::{Exemplar, LatencyHistograms};
use opentelemetry::Context;
use opentelemetry::trace::TraceContextExt as _;
pub use page::MetricsPage;
use pin_project_lite::pin_project;
use tonic::Code;
use tonic::codegen::http::{Request, Response};
use tracing::Span;
use tracing::field::Empty;

/// The target of all spans of this crate.
pub const TARGET: &str = "flotilla::hop";
/// Path prefixes of the public services, with gRPC and with JSON. Only their calls can start a new trace.
const PUBLIC_PREFIXES: [&str; 2] = ["/flotilla.v1.", "/v1/"];

/// Returns whether the current context belongs to a trace.
pub fn is_traced() -> bool {
    Context::map_current(|context| context.has_active_span() && context.span().span_context().is_valid())
}

/// Returns the id of the current trace if it is exported.
pub fn exported_trace_id() -> Option<String> {
    Context::map_current(|context| {
        let span = context.span();
        let span_context = span.span_context();
        (span_context.is_valid() && span_context.is_sampled()).then(|| span_context.trace_id().to_string())
    })
}

/// Creates a span for a step within a hop, for example `step!("propose", partition = 7)`. Outside of a trace,
/// the span is disabled.
#[macro_export]
macro_rules! step {
    ($name:literal $(, $($fields:tt)*)?) => {
        if $crate::is_traced() {
            ::tracing::info_span!(target: $crate::TARGET, $name $(, $($fields)*)?)
        } else {
            ::tracing::Span::none()
        }
    };
}

/// A hop of a trace, or nothing if there is no trace.
#[derive(Clone, Debug)]
pub struct Hop {
    span: Span,
    /// The trace context of the caller.
    context: Option<Context>,
}

impl Hop {
    fn none() -> Hop {
        Hop { span: Span::none(), context: None }
    }

    /// Creates the hop for an incoming call at `port`. If the caller sent no trace and `may_start` is set,
    /// starts a new one.
    pub fn incoming<B>(request: &Request<B>, port: &'static str, may_start: bool) -> Hop {
        let path = request.uri().path();
        let parent = header::extract(request.headers());
        if parent.is_none() && !(may_start && PUBLIC_PREFIXES.iter().any(|prefix| path.starts_with(prefix))) {
            return Hop::none();
        }
        let context = parent.map(|parent| Context::new().with_remote_span_context(parent));
        let _caller_context = context.clone().map(Context::attach);
        let span = tracing::info_span!(
            target: TARGET, "serve", otel.name = span_name(path), otel.kind = "server", rpc.system = "grpc", port,
            partition = Empty, collection = Empty, rpc.grpc.status_code = Empty, otel.status_code = Empty,
        );
        Hop { span, context }
    }

    /// Creates the hop for an outgoing call and adds the current trace, if any, to its headers.
    pub fn outgoing<B>(request: &mut Request<B>) -> Hop {
        if !is_traced() {
            return Hop::none();
        }
        let span = tracing::info_span!(
            target: TARGET, "call", otel.name = span_name(request.uri().path()), otel.kind = "client", rpc.system = "grpc",
            rpc.grpc.status_code = Empty, otel.status_code = Empty,
        );
        span.in_scope(|| header::inject(request.headers_mut()));
        Hop { span, context: None }
    }

    /// Creates a hop within the trace of a `traceparent` header, for later calls. Returns `None` if the
    /// header is invalid.
    pub fn from_traceparent(traceparent: &str) -> Option<Hop> {
        let context = Context::new().with_remote_span_context(header::parse(traceparent)?);
        Some(Hop { span: Span::none(), context: Some(context) })
    }

    /// Runs `work` within the hop.
    pub fn instrument<F: Future>(self, work: F) -> InHop<F> {
        InHop { work, hop: self, ended: |_, _| {} }
    }

    /// Runs `work` within the hop and records the status code in the span, unless the response is a stream
    /// that continues.
    pub fn instrument_response<F, B, E>(self, work: F) -> InHop<F>
    where
        F: Future<Output = Result<Response<B>, E>>,
    {
        InHop { work, hop: self, ended: record_status }
    }
}

/// Returns the name that OpenTelemetry uses for a call: `package.Service/Method`.
fn span_name(path: &str) -> &str {
    path.trim_prefix('/')
}

/// Records the status code in the span.
fn record_status<B, E>(span: &Span, outcome: &Result<Response<B>, E>) {
    let code = match outcome {
        Ok(response) => match response.headers().get("grpc-status") {
            Some(status) => Code::from_bytes(status.as_bytes()),
            // An error in JSON has its code in an extension.
            None => response.extensions().get().copied().unwrap_or(Code::Ok),
        },
        Err(_) => Code::Unavailable,
    };
    span.record("rpc.grpc.status_code", i64::from(code as i32));
    if is_failure(code) {
        span.record("otel.status_code", "ERROR");
    }
}

/// Returns whether the code means a failure of the server. Other codes are caused by the request.
fn is_failure(code: Code) -> bool {
    use Code::{DataLoss, DeadlineExceeded, Internal, Unavailable, Unimplemented, Unknown};
    matches!(code, Unknown | DeadlineExceeded | Unimplemented | Internal | Unavailable | DataLoss)
}

/// Records the partition and the collection in the span of the current hop.
pub fn record_target(partition: u64, collection: &dyn std::fmt::Display) {
    if is_traced() {
        let span = Span::current();
        span.record("partition", i64::try_from(partition).unwrap_or(i64::MAX));
        span.record("collection", tracing::field::display(collection));
    }
}

pin_project! {
    /// A future that runs within a hop.
    #[derive(Debug)]
    pub struct InHop<F: Future> {
        #[pin]
        work: F,
        hop: Hop,
        ended: fn(&Span, &F::Output),
    }
}

impl<F: Future> Future for InHop<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, poller: &mut Poller<'_>) -> Poll<F::Output> {
        let this = self.project();
        let Hop { span, context } = this.hop;
        // Dropped in reverse order: the context of the span ends before the context of the caller.
        let _caller_context = context.clone().map(Context::attach);
        let _entered = span.enter();
        let outcome = std::task::ready!(this.work.poll(poller));
        if !span.is_disabled() {
            (this.ended)(span, &outcome);
        }
        Poll::Ready(outcome)
    }
}
