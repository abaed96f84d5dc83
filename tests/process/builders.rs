//! A builder builds the indexes of a server, which builds them itself when the builder hangs or is gone.

use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::process::{InFlight, Service, command};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;
use flotilla_tests::{api, http};

const ROWS: u64 = 3_000;
const DIMS: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Loads a new collection, and waits for its index. Returns the total seconds of the builds on builders,
/// and on the server.
async fn load(server: &Server, name: &str) -> [f64; 2] {
    let client = server.client().await.unwrap();
    let spec = v1::CollectionSpec { partitions: 1, ..api::collection(name, DIMS as u32, vec![]) };
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    let record = |row| api::record(api::number_key(row), unit_vector(row, DIMS), vec![]);
    for start in (0..ROWS).step_by(1_000) {
        client.upsert_records(name, (start..start + 1_000).map(record).collect()).await.unwrap();
    }
    let is_indexed = async || {
        let collection = client.collection(v1::GetCollectionRequest { name: name.into() }).await.unwrap();
        (collection.status?.unindexed_vectors == 0).then_some(())
    };
    eventually("all vectors are indexed", TIMEOUT, is_indexed).await.unwrap();
    let hits = client.search(api::search(name, unit_vector(7, DIMS), 1)).await.unwrap().hits;
    assert_eq!(hits[0].record.as_ref().unwrap().key, Some(api::number_key(7)));
    let page = http::get(server.address(), "/metrics").unwrap().body;
    ["builder", "node"].map(|place| {
        let series = format!("flotilla_index_build_seconds_total{{place=\"{place}\"}} ");
        page.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok()).unwrap()
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn server_builds_only_without_its_builder() {
    let mut builder = Service::spawn(command(crate::binary(), &["builder", "--port", "0"])).unwrap();
    let ready = builder.ready_line().unwrap();
    let dir = crate::folder();
    let settings = dir.path().join("flotilla.yaml");
    let address = ready.rsplit(' ').next().unwrap();
    std::fs::write(&settings, format!("index: {{builders: '{address}'}}\nstorage: {{seal_rows: 1000}}\n"))
        .unwrap();
    let args = ["--config", settings.to_str().unwrap()];
    let server = Server::start(crate::binary(), &dir.path().join("data"), &args).unwrap();
    let [on_builder, on_server] = load(&server, "first").await;
    assert!(on_builder > 0.0 && on_server == 0.0, "{}", server.log());
    builder.freeze(InFlight::Nothing).unwrap();
    let [_, while_frozen] = load(&server, "second").await;
    builder.kill9();
    let [_, after_kill] = load(&server, "third").await;
    assert!(0.0 < while_frozen && while_frozen < after_kill);
}
