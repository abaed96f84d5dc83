//! Traces of the real binary, received by a collector: one trace covers the client, the router, the leader
//! and the replication of the log. Servers also work without a reachable collector.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flotilla_client::{Client, CollectionSpec, Distance, IndexKind, Record, Search, VectorSpec};
use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::http;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use tonic::{Request, Response, Status};

const COLLECTION: &str = "docs";
const TIMEOUT: Duration = Duration::from_secs(20);
const NODE: &str = "flotilla-node";
const ROUTER: &str = "flotilla-router";
const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const SPAN: &str = "b7ad6b7169203331";

/// A span and the name of its service.
#[derive(Clone, Debug)]
struct ReceivedSpan {
    service: String,
    span: Span,
}

impl ReceivedSpan {
    fn id(&self) -> String {
        hex(&self.span.span_id)
    }

    fn parent(&self) -> String {
        hex(&self.span.parent_span_id)
    }

    fn number(&self, name: &str) -> Option<i64> {
        let value = self.span.attributes.iter().find(|attribute| attribute.key == name)?.value.as_ref()?;
        match value.value {
            Some(Value::IntValue(number)) => Some(number),
            _ => None,
        }
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A trace collector in this process that stores all received spans.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<ReceivedSpan>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for resource_spans in request.into_inner().resource_spans {
            let attributes = resource_spans.resource.map(|resource| resource.attributes).unwrap_or_default();
            let name = attributes.into_iter().find(|attribute| attribute.key == "service.name");
            let service = match name.and_then(|name| name.value?.value) {
                Some(Value::StringValue(name)) => name,
                other => panic!("the service name is missing: {other:?}"),
            };
            let spans = resource_spans.scope_spans.into_iter().flat_map(|scope| scope.spans);
            let spans = spans.map(|span| ReceivedSpan { service: service.clone(), span });
            self.0.lock().unwrap().extend(spans);
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    /// Serves on a free port until the runtime ends.
    async fn serve(&self) -> SocketAddr {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let server = tonic::transport::Server::builder().add_service(TraceServiceServer::new(self.clone()));
        tokio::spawn(server.serve_with_incoming(incoming));
        address
    }

    fn spans(&self) -> Vec<ReceivedSpan> {
        self.0.lock().unwrap().clone()
    }

    fn clear(&self) {
        self.0.lock().unwrap().clear();
    }

    /// Waits until the given span of the node and all of its ancestors up to the client's span have arrived.
    /// Returns all spans.
    async fn wait_for_trace(&self, last: &str) -> Vec<ReceivedSpan> {
        let condition = format!("the collector has the span {last} and its ancestors");
        let trace = eventually(&condition, TIMEOUT, async || {
            let spans = self.spans();
            let is_complete =
                span_with_ancestors(&spans, last).last().is_some_and(|root| root.parent() == SPAN);
            is_complete.then_some(spans)
        });
        trace.await.unwrap_or_else(|error| panic!("{error}: {:?}", self.spans()))
    }
}

/// Returns the node's span with this name and its ancestors, innermost first.
fn span_with_ancestors(spans: &[ReceivedSpan], name: &str) -> Vec<ReceivedSpan> {
    let by_id: BTreeMap<String, &ReceivedSpan> =
        spans.iter().map(|received| (received.id(), received)).collect();
    let first = spans.iter().find(|received| received.service == NODE && received.span.name == name);
    std::iter::successors(first, |received| by_id.get(&received.parent()).copied()).cloned().collect()
}

fn names(spans: &[ReceivedSpan]) -> Vec<(&str, &str)> {
    spans.iter().map(|received| (received.service.as_str(), received.span.name.as_str())).collect()
}

fn spec() -> CollectionSpec {
    let vector = VectorSpec::new(2, Distance::Cosine, IndexKind::default());
    CollectionSpec {
        name: COLLECTION.into(),
        vectors: [("default".into(), vector)].into(),
        partitions: 1,
        ..Default::default()
    }
}

fn record() -> Record {
    Record::new("a").vector("default", vec![1.0, 0.5])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trace_covers_client_router_and_log() {
    let collector = Collector::default();
    let address = collector.serve().await;
    let mut options = ClusterOptions::with_members(3, 0, 1);
    // With ratio 0 the servers trace only requests that carry a sampled trace context.
    options.environment = vec![
        ("FLOTILLA_TELEMETRY_OTLP_ENDPOINT", format!("http://{address}")),
        ("FLOTILLA_TELEMETRY_SAMPLE_RATIO", "0".to_owned()),
    ];
    let cluster = Cluster::start(crate::binary(), options).await.unwrap();
    let untraced = Client::connect(&cluster.urls()[0]).await.unwrap();
    untraced.create_collection(&spec()).await.unwrap();
    cluster.wait_until_caught_up(COLLECTION).await.unwrap();
    untraced.upsert(COLLECTION, vec![record()]).await.unwrap();

    let client = untraced.clone().with_traceparent(&format!("00-{TRACE}-{SPAN}-01")).unwrap();
    client.upsert(COLLECTION, vec![record()]).await.unwrap();
    let spans = collector.wait_for_trace("replicate").await;
    let written = span_with_ancestors(&spans, "replicate");
    let expected = [
        (NODE, "replicate"),
        (NODE, "propose"),
        (NODE, "flotilla.shard.v2.Shard/Write"),
        (ROUTER, "flotilla.shard.v2.Shard/Write"),
        (ROUTER, "flotilla.v1.Records/Upsert"),
    ];
    assert_eq!(names(&written), expected, "{written:#?}");
    let partition = cluster.placement(COLLECTION).await.unwrap().partitions[0].id as i64;
    assert_eq!(written[0].number("partition"), Some(partition));
    assert_eq!(written[2].number("partition"), Some(partition), "{:?}", written[2]);
    assert!(written[0].number("log_index") > Some(0), "{:?}", written[0]);
    assert!(
        spans.iter().all(|received| hex(&received.span.trace_id) == TRACE),
        "calls that are not sampled are not exported"
    );

    collector.clear();
    client.search(COLLECTION, Search::new(vec![1.0, 0.5]).limit(1)).await.unwrap();
    let spans = collector.wait_for_trace("flotilla.shard.v2.Shard/Search").await;
    let found = span_with_ancestors(&spans, "flotilla.shard.v2.Shard/Search");
    let expected = [
        (NODE, "flotilla.shard.v2.Shard/Search"),
        (ROUTER, "flotilla.shard.v2.Shard/Search"),
        (ROUTER, "flotilla.v1.Search/Search"),
    ];
    assert_eq!(names(&found), expected, "{found:#?}");
    assert_eq!(found[0].number("partition"), Some(partition), "{:?}", found[0]);
    assert!(spans.iter().all(|received| hex(&received.span.trace_id) == TRACE));
}

/// Returns the value of a series on `/metrics`.
fn metric(address: SocketAddr, series: &str) -> Option<f64> {
    let page = http::get(address, "/metrics").unwrap();
    let value = page.body.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '))?;
    value.parse().ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_collector_is_logged_once_and_harmless() {
    let unused_address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let dir = crate::folder();
    let config = dir.path().join("flotilla.yaml");
    let settings = format!("telemetry:\n  otlp_endpoint: http://{unused_address}\n  sample_ratio: 1\n");
    std::fs::write(&config, settings).unwrap();
    let config = ["--config", config.to_str().unwrap()];
    let server = Server::start(crate::binary(), &dir.path().join("data"), &config).unwrap();
    let client = Client::connect(&server.url()).await.unwrap();
    let address = server.address();
    client.create_collection(&spec()).await.unwrap();
    client.upsert(COLLECTION, vec![record()]).await.unwrap();
    let dropped = "flotilla_trace_spans_dropped_total{reason=\"export\"}";
    eventually("spans are dropped and counted", TIMEOUT, async || {
        metric(address, dropped).filter(|n| *n > 0.0)
    })
    .await
    .unwrap();
    client.upsert(COLLECTION, vec![record()]).await.unwrap();
    assert_eq!(metric(address, "flotilla_trace_spans_exported_total"), Some(0.0));
    let warnings = |log: &str| log.matches("spans are dropped").count();
    assert_eq!(warnings(&server.log()), 1, "{}", server.log());
    server.terminate().unwrap();
}
