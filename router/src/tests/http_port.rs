//! The router's port: gRPC, health, reflection, HTTP pages, and shutdown.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::*;

async fn page(address: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

/// Returns the number of services that this version of reflection lists.
macro_rules! reflected_services {
    ($version:ident, $channel:expr) => {{
        use tonic_reflection::pb::$version::ServerReflectionRequest;
        use tonic_reflection::pb::$version::server_reflection_client::ServerReflectionClient;
        use tonic_reflection::pb::$version::server_reflection_request::MessageRequest;
        use tonic_reflection::pb::$version::server_reflection_response::MessageResponse;
        let request = ServerReflectionRequest {
            host: String::new(),
            message_request: Some(MessageRequest::ListServices(String::new())),
        };
        let mut client = ServerReflectionClient::new($channel);
        let responses = client.server_reflection_info(tokio_stream::iter([request])).await.unwrap();
        match responses.into_inner().message().await.unwrap().unwrap().message_response {
            Some(MessageResponse::ListServicesResponse(list)) => {
                let public = |name: &str| name.starts_with("flotilla.v1.") || name.starts_with("grpc.");
                list.service.iter().filter(|service| public(&service.name)).count()
            }
            other => panic!("{other:?}"),
        }
    }};
}

#[tokio::test]
async fn port_serves_all_protocols_and_drains() {
    let harness = TestRouter::with_records(10).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = oneshot::channel::<()>();
    let shutdown = async move { drop(stopped.await) };
    let serving =
        tokio::spawn(server::listen(listener, harness.router.clone(), server::Options::default(), shutdown));

    let channel =
        tonic::transport::Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy();
    let mut search = SearchClient::new(channel.clone());
    assert_eq!(search.search(nearest(3.0, 2)).await.unwrap().into_inner().hits.len(), 2);

    let mut health = HealthClient::new(channel.clone());
    let check = |service: &str| HealthCheckRequest { service: service.into() };
    let mut watch = health.watch(check("flotilla.v1.Search")).await.unwrap().into_inner();
    while watch.message().await.unwrap().unwrap().status() != ServingStatus::Serving {}
    assert_eq!(health.check(check("")).await.unwrap().into_inner().status(), ServingStatus::Serving);
    assert_eq!(reflected_services!(v1, channel.clone()), 7);
    assert_eq!(reflected_services!(v1alpha, channel.clone()), 7);

    assert!(page(address, "/livez").await.ends_with("alive\n"));
    assert!(page(address, "/readyz").await.starts_with("HTTP/1.1 200"));
    let metrics = page(address, "/metrics").await;
    for name in [
        "flotilla_operation_duration_seconds_bucket{operation=\"search\",le=\"0.0005\"}",
        "flotilla_operations_total{code=\"Ok\",operation=\"search\"} 1",
        "flotilla_search_latency_seconds_bucket{le=\"0.025\"} 1",
        "flotilla_router_search_seconds_count 1",
        "flotilla_request_queue_depth{class=\"read\"} 0",
        "flotilla_requests_running{class=\"read\"} 0",
        "flotilla_router_retries_total 0",
        "flotilla_router_circuit_opens_total 0",
    ] {
        assert!(metrics.contains(name), "{name} is missing in {metrics}");
    }
    let index = page(address, "/").await;
    assert!(index.starts_with("HTTP/1.1 200") && index.contains("application/json"), "{index}");
    for path in ["/nothing", "/readyz/", "/healthz", "/flotilla.v1.Records/Count"] {
        let missing = page(address, path).await;
        assert!(missing.starts_with("HTTP/1.1 404") && !missing.contains("grpc-status"), "{path}: {missing}");
    }

    stop.send(()).unwrap();
    let mut last = ServingStatus::Serving;
    while let Ok(Some(response)) = watch.message().await {
        last = response.status();
    }
    assert_eq!(last, ServingStatus::NotServing);
    drop((search, health, channel, watch));
    tokio::time::timeout(SOON, serving).await.unwrap().unwrap().unwrap();
    assert!(TcpStream::connect(address).await.is_err());
}

#[tokio::test]
async fn router_without_node_is_live_but_not_ready() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let options = Options { nodes: vec!["127.0.0.1:1".into()], ..Options::default() };
    let router = Router::start(options, None, Registry::new()).unwrap();
    tokio::spawn(server::listen(listener, router, server::Options::default(), std::future::pending()));
    assert!(page(address, "/livez").await.starts_with("HTTP/1.1 200"));
    assert!(page(address, "/readyz").await.starts_with("HTTP/1.1 503"));
}

#[tokio::test]
async fn oversized_message_is_rejected() {
    let harness = TestRouter::with_collection().await;
    let big = Record::new(1).field("text", "x".repeat(MESSAGE_BYTES_MAX + 1));
    let mut records = harness.records.clone().max_encoding_message_size(usize::MAX);
    let error = records.upsert(upsert([big].into_iter())).await.unwrap_err();
    assert_eq!(error.code(), tonic::Code::OutOfRange, "{error:?}");
    assert!(error.message().contains("67108864"), "{}", error.message());
}
