//! Endpoints for monitoring: metrics, liveness, readiness, health and reflection.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::http;
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1::{ListServiceResponse, ServerReflectionRequest};

const TIMEOUT: Duration = Duration::from_secs(60);
const SERVICES: [&str; 4] =
    ["flotilla.v1.Collections", "flotilla.v1.Records", "flotilla.v1.Search", "flotilla.v1.Cluster"];

/// Calls the server in every way, so that every metric has a value.
async fn call_everything(client: &Api) {
    let spec = api::collection("c", 4, vec![]);
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    let row = |n: u64| api::record(api::number_key(n), unit_vector(n, 4), vec![("n", api::int(n as i64))]);
    client.upsert_records("c", (0..50).map(row).collect()).await.unwrap();
    client.search(api::search("c", unit_vector(1, 4), 5)).await.unwrap();
    client.search(api::search("nope", unit_vector(1, 4), 5)).await.unwrap_err();
    client.scan_all("c", None).await.unwrap();
    client.count_matching("c", None).await.unwrap();
    client.delete_keys("c", vec![api::number_key(1)]).await.unwrap();
}

/// Parses metrics in the Prometheus text format. Returns the samples by name and a list of format errors.
fn parse_metrics(text: &str) -> (BTreeMap<String, Vec<f64>>, Vec<String>) {
    let mut samples: BTreeMap<String, Vec<f64>> = BTreeMap::new();
    let mut errors = Vec::new();
    let mut with_help = BTreeSet::new();
    let mut with_type = BTreeMap::new();
    for line in text.lines().filter(|line| !line.is_empty()) {
        let mut words = line.splitn(4, ' ');
        match (words.next(), words.next(), words.next(), words.next()) {
            (Some("#"), Some("HELP"), Some(name), Some(help)) if !help.is_empty() => {
                with_help.insert(name.to_owned());
            }
            (Some("#"), Some("TYPE"), Some(name), Some("counter" | "gauge" | "histogram")) => {
                with_type.insert(name.to_owned(), ());
            }
            _ => match parse_sample(line) {
                Some((name, value)) => samples.entry(name).or_default().push(value),
                None => errors.push(format!("invalid sample: {line}")),
            },
        }
    }
    for name in samples.keys() {
        let parts = ["_bucket", "_sum", "_count"];
        let family =
            parts.iter().find_map(|part| name.strip_suffix(part).filter(|f| with_type.contains_key(*f)));
        let family = family.unwrap_or(name);
        if !with_type.contains_key(family) || !with_help.contains(family) {
            errors.push(format!("{name} has no HELP or TYPE line"));
        }
    }
    (samples, errors)
}

/// Parses a line like `name{label="value",...} 1.5`.
fn parse_sample(line: &str) -> Option<(String, f64)> {
    let (series, value) = line.rsplit_once(' ')?;
    let (name, labels) = match series.split_once('{') {
        Some((name, labels)) => (name, labels.strip_suffix('}')?),
        None => (series, ""),
    };
    let is_name = |text: &str| {
        !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == ':')
    };
    let is_label = |label: &str| {
        label.split_once('=').is_some_and(|(name, value)| {
            is_name(name) && value.len() >= 2 && value.starts_with('"') && value.ends_with('"')
        })
    };
    let is_valid = is_name(name) && (labels.is_empty() || labels.split(',').all(is_label));
    is_valid.then_some((name.to_owned(), value.parse().ok()?))
}

/// The reference of all metrics. The meaning and the type of a metric come from the server.
const REFERENCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/src/metrics.md");

/// Returns the metrics without labels that the reference contains, except those that require `backup.to`.
fn documented_metrics() -> BTreeSet<String> {
    let text = std::fs::read_to_string(REFERENCE).unwrap();
    let rows = text.lines().filter_map(|line| line.strip_prefix("| `flotilla_")?.split_once('`'));
    rows.filter(|(name, _)| !name.contains('{') && !name.starts_with("backup_"))
        .map(|(name, _)| format!("flotilla_{name}"))
        .collect()
}

/// Compares the types and meanings in the reference with a metrics page. `UPDATE_GENERATED=1` updates the
/// reference.
fn check_reference(page: &str) {
    let descriptions_of = |kind: &str| -> BTreeMap<String, String> {
        let lines = page.lines().filter_map(|line| line.strip_prefix(kind)?.split_once(' '));
        lines.map(|(name, text)| (name.to_owned(), text.to_owned())).collect()
    };
    let types = descriptions_of("# TYPE ");
    let meanings = descriptions_of("# HELP ");
    let text = std::fs::read_to_string(REFERENCE).unwrap();
    let current = |line: &str| {
        let name = line.strip_prefix("| `")?.split('`').next()?;
        let family = name.split('{').next()?;
        let kind = types.get(family)?;
        let meaning = meanings.get(family)?;
        Some(format!("| `{name}` | {kind} | {}. |", meaning.trim_end_matches('.').replace('|', "\\|")))
    };
    let updated: Vec<String> =
        text.lines().map(|line| current(line).unwrap_or_else(|| line.to_owned())).collect();
    let updated = updated.join("\n") + "\n";
    if std::env::var_os("UPDATE_GENERATED").is_some() {
        std::fs::write(REFERENCE, updated).unwrap();
    } else {
        let stale: Vec<_> = updated.lines().zip(text.lines()).filter(|(new, old)| new != old).collect();
        assert!(stale.is_empty(), "UPDATE_GENERATED=1 updates docs/src/metrics.md: {stale:#?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_and_probes_have_the_expected_format() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let client = server.client().await.unwrap();
    call_everything(&client).await;
    for page in ["/livez", "/readyz"] {
        let response = http::get(server.address(), page).unwrap();
        assert_eq!(response.status, 200, "{page}: {response:?}");
    }
    let not_found = http::get(server.address(), "/nothing").unwrap();
    assert_eq!(not_found.status, 404, "{not_found:?}");
    // The server measures recall in the background, shortly after a search.
    let measured = eventually("the server has measured recall", TIMEOUT, async || {
        let page = http::get(server.address(), "/metrics").unwrap();
        page.body.contains("flotilla_recall_at_k{").then_some(page)
    });
    let page = measured.await.unwrap();
    assert_eq!(page.status, 200);
    assert!(page.head.contains("content-type: text/plain"), "{}", page.head);
    let (samples, errors) = parse_metrics(&page.body);
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(samples.len() >= 10, "only {:?}", samples.keys());
    assert!(samples.keys().all(|name| name.starts_with("flotilla_")), "{:?}", samples.keys());
    let records: f64 = samples["flotilla_partition_records"].iter().sum();
    assert_eq!(records, 49.0, "value of flotilla_partition_records");
    let exists = |name: &String| samples.contains_key(name) || samples.contains_key(&format!("{name}_count"));
    let missing: Vec<String> = documented_metrics().into_iter().filter(|name| !exists(name)).collect();
    assert!(missing.is_empty(), "the reference contains metrics that do not exist: {missing:?}");
    check_reference(&page.body);
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_can_be_checked_and_watched() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let client = server.client().await.unwrap();
    let mut health = HealthClient::new(client.channel());
    for service in SERVICES.into_iter().chain([""]) {
        let request = HealthCheckRequest { service: service.to_owned() };
        // The server prints the ready line first and then sets the health of each service.
        let mut updates = health.watch(request.clone()).await.unwrap().into_inner();
        while updates.message().await.unwrap().unwrap().status() != ServingStatus::Serving {}
        let response = health.check(request).await.unwrap().into_inner();
        assert_eq!(response.status(), ServingStatus::Serving, "{service:?}");
    }
    let unknown = health.check(HealthCheckRequest { service: "nope".to_owned() }).await.unwrap_err();
    assert_eq!(unknown.code(), tonic::Code::NotFound);

    let request = HealthCheckRequest { service: String::new() };
    let mut watch = health.watch(request).await.unwrap().into_inner();
    let first = watch.message().await.unwrap().unwrap();
    assert_eq!(first.status(), ServingStatus::Serving);
    server.signal_terminate().unwrap();
    let result = tokio::time::timeout(Duration::from_secs(30), watch.message())
        .await
        .expect("the watch reports the drain");
    if let Ok(Some(next)) = result {
        assert_ne!(next.status(), ServingStatus::Serving, "reported as Serving during the drain");
    }
    drop((watch, health, client));
    server.wait_for_drain().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reflection_lists_the_public_services() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let client = server.client().await.unwrap();
    let mut reflection = ServerReflectionClient::new(client.channel());
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let responses = reflection.server_reflection_info(tokio_stream::once(request)).await.unwrap();
    let response = responses.into_inner().message().await.unwrap().unwrap();
    let Some(MessageResponse::ListServicesResponse(ListServiceResponse { service })) =
        response.message_response
    else {
        panic!("no list of services")
    };
    let names: BTreeSet<String> = service.into_iter().map(|service| service.name).collect();
    for expected in SERVICES.into_iter().chain(["grpc.health.v1.Health"]) {
        assert!(names.contains(expected), "{expected} is not among {names:?}");
    }
    drop((reflection, client));
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn placement_map_can_be_watched() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let client = server.client().await.unwrap();
    let mut cluster = v1::cluster_client::ClusterClient::new(client.channel());
    let mut maps = cluster.watch(v1::WatchRequest::default()).await.unwrap().into_inner();
    let mut epoch = maps.message().await.unwrap().unwrap().epoch;
    call_everything(&client).await;
    while let Some(map) = maps.message().await.unwrap() {
        assert!(map.epoch > epoch, "the epoch changed from {epoch} to {}", map.epoch);
        epoch = map.epoch;
        if map.collections.len() == 1 {
            break;
        }
    }
    let placement = || async { client.describe(v1::DescribeRequest::default()).await.unwrap().placement };
    let map = eventually("the map contains the collection", Duration::from_secs(10), || async {
        placement().await.filter(|map| map.collections.len() == 1)
    });
    let map = map.await.unwrap();
    let collection = &map.collections[0];
    assert_eq!(collection.slots.len(), 1_024);
    assert!(collection.slots.iter().all(|owner| (*owner as usize) < collection.partitions.len()));
    assert_eq!(collection.partitions.len(), 1, "a single node creates one partition");
    drop((maps, cluster, client));
    server.terminate().unwrap();
}
