#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::pin::pin;
use std::task::Waker;

use opentelemetry::trace::{SpanKind, TracerProvider as _};
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use tonic::codegen::http::{HeaderMap, HeaderValue, Uri};
use tracing_subscriber::layer::SubscriberExt as _;

use super::*;

const UPSERT: &str = "/flotilla.v1.Records/Upsert";
const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

/// `tracing` caches for all threads whether a span is enabled, so a test without a subscriber could disable
/// the spans of a concurrent one.
static CALLSITES: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Returns the headers that the next hop would receive.
async fn next_hop() -> Result<Response<HeaderMap>, !> {
    let mut request = request("/flotilla.shard.v2.Shard/Write");
    let hop = Hop::outgoing(&mut request);
    hop.instrument_response(async { Ok(Response::new(request.headers().clone())) }).await
}

fn request(path: &'static str) -> Request<()> {
    let mut request = Request::new(());
    *request.uri_mut() = Uri::from_static(path);
    request
}

fn traced() -> Request<()> {
    let mut request = request(UPSERT);
    request.headers_mut().insert("traceparent", HeaderValue::from_static(PARENT));
    request
}

async fn served(hop: Hop) -> HeaderMap {
    hop.instrument_response(next_hop()).await.unwrap().into_body()
}

#[test]
fn invalid_headers_are_ignored() {
    let parent = header::parse(PARENT).unwrap();
    assert_eq!(parent.trace_id().to_string(), "0af7651916cd43dd8448eb211c80319c");
    assert!(parent.is_sampled() && parent.is_remote());
    assert!(header::parse(&format!("01{}-later", &PARENT[2..])).is_some(), "a later version");
    let zeros = |from: usize, digits: usize| {
        let mut text = PARENT.to_owned();
        text.replace_range(from..from + digits, &"0".repeat(digits));
        text
    };
    let hostile = [
        "",
        "-",
        "---",
        "00",
        &PARENT[..54],
        &format!("{PARENT}-more"),
        &format!("ff{}", &PARENT[2..]),
        &PARENT.to_uppercase(),
        &PARENT.replace("0af", "0ä"),
        &PARENT.replace("0af", "+af"),
        &zeros(3, 32),
        &zeros(36, 16),
        &"0".repeat(1 << 16),
    ];
    for text in hostile {
        assert!(header::parse(text).is_none(), "{text}");
    }
}

#[tokio::test]
async fn traces_are_forwarded_without_an_exporter() {
    let _guard = CALLSITES.lock().await;
    let mut incoming = traced();
    incoming.headers_mut().insert("tracestate", HeaderValue::from_static("vendor=1"));
    let headers = served(Hop::incoming(&incoming, "api", true)).await;
    assert_eq!(headers, *incoming.headers());
    let none = served(Hop::incoming(&request(UPSERT), "api", true)).await;
    assert!(none.is_empty(), "{none:?}");
    let headers = Hop::from_traceparent(PARENT).unwrap().instrument(next_hop()).await.unwrap().into_body();
    assert_eq!(headers["traceparent"], PARENT);
    assert!(!is_traced(), "the trace ends with the work");
}

/// Passes a request through a process.
fn pass(arrives: &Request<()>, leaves: &mut Request<()>) {
    let arriving = Hop::incoming(arrives, "api", true);
    let work = async {
        record_target(7, &"collection");
        let _step = step!("propose", partition = 7);
        let hop = Hop::outgoing(leaves);
        hop.instrument_response(async { Ok::<_, !>(Response::new(())) }).await
    };
    let ended = pin!(arriving.instrument_response(work)).poll(&mut Poller::from_waker(Waker::noop()));
    assert!(ended.is_ready());
}

#[test]
fn hops_without_a_trace_do_not_allocate() {
    let _guard = CALLSITES.blocking_lock();
    let arrives = request(UPSERT);
    let mut leaves = request(UPSERT);
    // The first request initializes the thread and the callsite.
    pass(&arrives, &mut leaves);
    assert_eq!(allocation_counter::measure(|| pass(&arrives, &mut leaves)).count_total, 0);
    assert!(leaves.headers().is_empty());
}

#[derive(Clone, Debug, Default)]
struct ExportedSpans(std::sync::Arc<parking_lot::Mutex<Vec<SpanData>>>);

impl SpanExporter for ExportedSpans {
    async fn export(&self, batch: Vec<SpanData>) -> opentelemetry_sdk::error::OTelSdkResult {
        self.0.lock().extend(batch);
        Ok(())
    }
}

/// Runs `work` and returns its spans.
async fn spans(work: impl Future<Output = ()>) -> Vec<SpanData> {
    use tracing::instrument::WithSubscriber as _;
    let _guard = CALLSITES.lock().await;
    let exporter = ExportedSpans::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone()).build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    work.with_subscriber(tracing_subscriber::registry().with(layer)).await;
    exporter.0.lock().clone()
}

#[tokio::test]
async fn hops_are_nested_spans() {
    let mut headers = HeaderMap::new();
    let spans = spans(async {
        let hop = Hop::incoming(&traced(), "api", true);
        let work = async {
            record_target(7, &"docs");
            next_hop().await
        };
        headers = hop.instrument_response(work).await.unwrap().into_body();
    })
    .await;
    let one = |kind: SpanKind| spans.iter().find(|span| span.span_kind == kind).unwrap();
    let served = one(SpanKind::Server);
    let called = one(SpanKind::Client);
    let parent = header::parse(PARENT).unwrap();
    assert_eq!(served.name, "flotilla.v1.Records/Upsert");
    assert_eq!(
        (served.parent_span_id, called.parent_span_id),
        (parent.span_id(), served.span_context.span_id())
    );
    assert!(spans.iter().all(|span| span.span_context.trace_id() == parent.trace_id()));
    assert_eq!(header::extract(&headers).unwrap().span_id(), called.span_context.span_id());
    let has = |key: &str| served.attributes.iter().any(|attribute| attribute.key.as_str() == key);
    assert!(
        ["partition", "collection", "rpc.grpc.status_code"].into_iter().all(has),
        "{:?}",
        served.attributes
    );
}

#[tokio::test]
async fn only_public_calls_start_a_trace() {
    let span_count = async |path: &'static str, may_start| {
        spans(async { drop(served(Hop::incoming(&request(path), "api", may_start)).await) }).await.len()
    };
    assert_eq!(span_count("/flotilla.v1.Search/Search", true).await, 2);
    assert_eq!(span_count("/flotilla.v1.Search/Search", false).await, 0);
    assert_eq!(span_count("/grpc.health.v1.Health/Check", true).await, 0);
}
