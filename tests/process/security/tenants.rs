//! Tenants of a real server: separate names, limits and folders, and isolation from the load of other
//! tenants.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use flotilla_proto::api_error::{is_fixed_limit, tenant_limit};
use flotilla_proto::v1;
use flotilla_proto::v1::cluster_client::ClusterClient;
use flotilla_proto::v1::collections_client::CollectionsClient;
use flotilla_proto::v1::records_client::RecordsClient;
use flotilla_tests::api;
use flotilla_tests::seed::unit_vector;
use flotilla_tests::wait::eventually;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use super::*;

const DIMS: usize = 4;
/// Number of calls per latency measurement.
const CALLS: usize = 1_000;

/// A client that authenticates with an API key.
#[derive(Clone)]
struct Caller {
    channel: Channel,
    key: String,
}

impl Caller {
    fn new(server: &Process, key: &str) -> Caller {
        let channel = Endpoint::from_shared(server.url()).unwrap().timeout(CALL_TIMEOUT).connect_lazy();
        Caller { channel, key: key.to_owned() }
    }

    fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("api-key", self.key.parse().unwrap());
        request
    }

    async fn create(&self, name: &str) -> Result<(), Status> {
        let spec = Some(api::collection(name, DIMS as u32, vec![]));
        let request = self.request(v1::CreateCollectionRequest { spec, exist_ok: false });
        CollectionsClient::new(self.channel.clone()).create(request).await.map(drop)
    }

    /// Creates a collection with `exist_ok`, and returns its name and its id.
    async fn ensure(&self, name: &str, dims: u32) -> Result<(String, String), Status> {
        let spec = Some(api::collection(name, dims, vec![]));
        let request = self.request(v1::CreateCollectionRequest { spec, exist_ok: true });
        let response = CollectionsClient::new(self.channel.clone()).create(request).await?;
        let collection = response.into_inner().collection.unwrap();
        Ok((collection.spec.unwrap().name, collection.id))
    }

    async fn names(&self) -> Vec<String> {
        let request = self.request(v1::ListCollectionsRequest::default());
        let response = CollectionsClient::new(self.channel.clone()).list(request).await.unwrap().into_inner();
        response.collections.into_iter().map(|c| c.spec.unwrap().name).collect()
    }

    async fn upsert(&self, name: &str, keys: std::ops::Range<u64>) -> Result<(), Status> {
        let record = |n| api::record(api::number_key(n), unit_vector(n, DIMS), vec![]);
        let records = keys.map(record).collect();
        let request = v1::UpsertRequest { collection: name.into(), records, ..Default::default() };
        RecordsClient::new(self.channel.clone()).upsert(self.request(request)).await.map(drop)
    }

    async fn delete(&self, name: &str, key: u64) {
        let keys = v1::KeyList { keys: vec![api::number_key(key)] };
        let target = Some(v1::delete_request::Target::Keys(keys));
        let request = v1::DeleteRequest { collection: name.into(), target, ..Default::default() };
        RecordsClient::new(self.channel.clone()).delete(self.request(request)).await.unwrap();
    }

    async fn count(&self, name: &str) -> Result<u64, Status> {
        let request = v1::CountRequest { collection: name.into(), ..Default::default() };
        let response = RecordsClient::new(self.channel.clone()).count(self.request(request)).await?;
        Ok(response.into_inner().count)
    }

    async fn usage(&self) -> Vec<v1::TenantUsage> {
        let request = self.request(v1::UsageRequest::default());
        ClusterClient::new(self.channel.clone()).usage(request).await.unwrap().into_inner().tenants
    }
}

fn settings(keys: &Path, isolation: &str, requests: u64) -> String {
    format!(
        "security:\n  api_keys_file: {}\ncluster:\n  partitions: 2\nhub:\n  enabled: true\n  \
         tenant_isolation: {isolation}\n  tenant_limits:\n    default:\n      max_collections: 2\n      \
         max_vectors_per_collection: 40\n      max_requests_per_minute: {requests}\n    \
         enterprise:\n      max_storage_bytes: 100000\n      max_requests_per_minute: 100000000\n",
        path_str(keys)
    )
}

/// Returns the names of the partition folders in `folder`.
fn partition_folders(folder: &Path) -> BTreeSet<String> {
    let entries = std::fs::read_dir(folder).map(Iterator::collect::<Vec<_>>).unwrap_or_default();
    entries.into_iter().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

fn refused_limit(result: Result<(), Status>) -> String {
    let status = result.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
    assert!(status.message().contains("tenant `acme`"), "{status:?}");
    let limit = tenant_limit(&status).expect("the status names the limit");
    let is_rate_limit = limit == "max_requests_per_minute";
    assert_eq!(is_fixed_limit(&status), !is_rate_limit, "{status:?}");
    assert_eq!(status.message().contains("try again"), is_rate_limit, "{status:?}");
    limit
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn tenants_have_separate_names_limits_and_folders() {
    let dir = crate::folder();
    let keys = dir.path().join("keys.json");
    let create_tenant_key =
        |name: &str, tenant: &str| create_key(&keys, name, &["admin"], &["--tenant", tenant]);
    let acme = create_tenant_key("a", "acme");
    let beta = create_tenant_key("b", "beta");
    let ops = create_key(&keys, "ops", &["admin"], &[]);
    let large = create_key(&keys, "c", &["admin"], &["--tenant", "large", "--class", "enterprise"]);
    let without_tenant = create_key(&keys, "stray", &["read"], &[]);
    let server = Process::up(dir.path(), &settings(&keys, "storage", 100_000));
    let [a, b, o, l, s] = [&acme, &beta, &ops, &large, &without_tenant].map(|key| Caller::new(&server, key));

    // The cluster receives the limits of the file soon after the start.
    let limits_are_active = async || {
        let usage = a.usage().await;
        (usage[0].limits.unwrap().max_collections == 2).then_some(())
    };
    eventually("the limits are active", RELOAD_TIMEOUT, limits_are_active).await.unwrap();
    for caller in [&a, &b, &l] {
        caller.create("docs").await.unwrap();
    }
    a.upsert("docs", 0..20).await.unwrap();
    assert_eq!((a.count("docs").await.unwrap(), b.count("docs").await.unwrap()), (20, 0));
    let alias = v1::AliasChange {
        alias: "live".into(),
        action: Some(v1::alias_change::Action::Collection("docs".into())),
    };
    let request = a.request(v1::UpdateAliasesRequest { changes: vec![alias] });
    CollectionsClient::new(a.channel.clone()).update_aliases(request).await.unwrap();
    assert_eq!(
        (a.count("live").await.unwrap(), b.count("live").await.unwrap_err().code()),
        (20, Code::NotFound)
    );
    assert_eq!(b.names().await, ["docs"]);
    assert_eq!(o.names().await, ["acme/docs", "beta/docs", "large/docs"]);
    assert_eq!(s.count("docs").await.unwrap_err().code(), Code::PermissionDenied);
    let absent = b.count("none").await.unwrap_err();
    assert_eq!(absent.message(), "collection `none` does not exist");

    let created = futures::future::try_join_all([(); 8].map(|()| a.ensure("more", 3))).await.unwrap();
    assert_eq!(BTreeSet::from_iter(created).len(), 1);
    assert_eq!(refused_limit(a.create("third").await), "max_collections");
    assert_eq!(a.ensure("live", DIMS as u32).await.unwrap().0, "docs");
    let other = a.ensure("more", 5).await.unwrap_err();
    assert_eq!(other.message(), "collection `more` has another schema: vectors.default.dims is 3, not 5");
    l.create("more").await.unwrap();
    l.create("third").await.unwrap();
    // Writes single records until every partition refuses them. The total must equal the limit exactly.
    let mut refused = 0;
    for n in 20..120 {
        match a.upsert("docs", n..n + 1).await {
            Ok(()) => {}
            Err(status) => {
                assert_eq!(refused_limit(Err(status)), "max_vectors_per_collection");
                refused += 1;
            }
        }
    }
    assert_eq!((a.count("docs").await.unwrap(), refused), (40, 80));
    // Existing records can be overwritten, and a delete makes room for a new record.
    a.upsert("docs", 0..5).await.unwrap();
    a.delete("docs", 0).await;
    a.upsert("docs", 0..1).await.unwrap();
    assert_eq!(a.count("docs").await.unwrap(), 40);
    l.upsert("docs", 0..100).await.unwrap();
    // The server updates the storage usage periodically. Once the limit is reached, it refuses writes but
    // accepts deletes.
    let mut next = 100;
    let fill_storage = async || {
        let result = l.upsert("docs", next..next + 100).await;
        next += 100;
        result.err()
    };
    let refused = eventually("the storage limit is reached", RELOAD_TIMEOUT, fill_storage).await.unwrap();
    assert_eq!(tenant_limit(&refused).as_deref(), Some("max_storage_bytes"), "{refused:?}");
    l.delete("docs", 0).await;
    assert!(l.count("docs").await.unwrap() >= 99);

    // An import into a full collection fails at once. So does a batch that exceeds the whole storage limit.
    let row = |n: u32| format!("{{\"id\": \"new-{n}\", \"text\": \"{}\"}}\n", "x".repeat(1_000));
    let records = write_file(dir.path(), "new.jsonl", (0..500).map(row).collect::<String>());
    let import = |key: &str| {
        let key_file = write_file(dir.path(), "import-key", key);
        let target = ["--to", &server.url(), "--api-key-file", path_str(&key_file)];
        let args = ["import", "--collection", "docs", "--records", path_str(&records), "--key", "id"];
        command(crate::binary(), &[&args[..], &["--without-vectors"], &target].concat())
    };
    let began = Instant::now();
    let finished = run(import(&acme)).unwrap();
    assert!(
        finished.code == Some(1) && finished.stderr.contains("max_vectors_per_collection"),
        "{finished:?}"
    );
    assert!(began.elapsed() < Duration::from_secs(30), "{:?}", began.elapsed());
    let finished = run(import(&large)).unwrap();
    assert!(
        finished.code == Some(1) && finished.stderr.contains("max_storage_bytes = 100000"),
        "{finished:?}"
    );
    assert!(!finished.stderr.contains("try again"), "{finished:?}");

    // The first request to a partition creates its folder.
    for (caller, name) in [(&a, "more"), (&l, "more"), (&l, "third")] {
        assert_eq!(caller.count(name).await.unwrap(), 0, "{name}");
    }
    let tenants = dir.path().join("data/tenants");
    let folders = |tenant: &str| partition_folders(&tenants.join(tenant));
    assert_eq!((folders("acme").len(), folders("beta").len(), folders("large").len()), (4, 2, 6));
    assert_eq!(partition_folders(&dir.path().join("data/partitions")).len(), 0);
    let before = (folders("acme"), folders("beta"));
    let usage = a.usage().await;
    assert_eq!((usage[0].collections, usage[0].records, usage[0].vectors), (2, 40, 40));
    assert_eq!(o.usage().await.len(), 3);
    write_file(dir.path(), "ops", &ops);
    let output = run_ok(&[
        "tenants",
        "usage",
        "--to",
        &server.url(),
        "--api-key-file",
        path_str(&dir.path().join("ops")),
    ]);
    assert!(output.contains("acme") && output.contains("2/2"), "{output}");
    let page = flotilla_tests::http::get_with_key(server.address(), "/metrics", &ops).unwrap().body;
    assert!(
        page.contains("flotilla_tenant_rejected_total{limit=\"max_collections\",tenant=\"acme\"} 1"),
        "{page}"
    );
    assert!(page.contains("flotilla_tenant_storage_bytes{tenant=\"acme\"}"), "{page}");
    server.terminate();
    server.wait_for_drain();

    // After a restart with another isolation mode, existing partitions stay in their folders, and new ones
    // use the new location.
    let server = Process::up(dir.path(), &settings(&keys, "collection", 100_000));
    let [a, b] = [&acme, &beta].map(|key| Caller::new(&server, key));
    assert_eq!((a.count("docs").await.unwrap(), b.count("docs").await.unwrap()), (40, 0));
    assert_eq!(refused_limit(a.upsert("docs", 500..501).await), "max_vectors_per_collection");
    assert_eq!((folders("acme"), folders("beta")), before);
    b.create("plain").await.unwrap();
    assert_eq!(b.count("plain").await.unwrap(), 0);
    assert_eq!(
        (folders("beta"), partition_folders(&dir.path().join("data/partitions")).len()),
        (before.1, 2)
    );
    server.terminate();
    server.wait_for_drain();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn overloading_tenant_does_not_block_others() {
    let dir = crate::folder();
    let keys = dir.path().join("keys.json");
    let acme = create_key(&keys, "a", &["admin"], &["--tenant", "acme"]);
    // The class `enterprise` has a limit that this tenant does not reach.
    let canary = create_key(&keys, "b", &["admin"], &["--tenant", "canary", "--class", "enterprise"]);
    let server = Process::up(dir.path(), &settings(&keys, "collection", 600));
    let [flooder, canary] = [&acme, &canary].map(|key| Caller::new(&server, key));
    let limits_are_active = async || {
        let usage = flooder.usage().await;
        (usage[0].limits.unwrap().max_requests_per_minute == 600).then_some(())
    };
    eventually("the limits are active", RELOAD_TIMEOUT, limits_are_active).await.unwrap();
    flooder.create("docs").await.unwrap();
    canary.create("docs").await.unwrap();
    canary.upsert("docs", 0..10).await.unwrap();
    let measure_latency = async |label: &str| {
        let mut times = Vec::new();
        for _ in 0..CALLS {
            let start = Instant::now();
            assert_eq!(canary.count("docs").await.unwrap(), 10);
            times.push(start.elapsed());
        }
        times.sort_unstable();
        println!("{label}: p50 {:?}, p99 {:?}", times[CALLS / 2], times[CALLS * 99 / 100]);
    };
    measure_latency("alone").await;

    let is_stopped = Arc::new(AtomicBool::new(false));
    let answered = Arc::new(AtomicU64::new(0));
    let refused = Arc::new(AtomicU64::new(0));
    let flood = |_| {
        let caller = flooder.clone();
        let is_stopped = is_stopped.clone();
        let answered = answered.clone();
        let refused = refused.clone();
        tokio::spawn(async move {
            while !is_stopped.load(Ordering::Relaxed) {
                match caller.count("docs").await {
                    Ok(_) => answered.fetch_add(1, Ordering::Relaxed),
                    Err(status) => {
                        assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
                        refused.fetch_add(1, Ordering::Relaxed)
                    }
                };
            }
        })
    };
    let floods: Vec<_> = (0..16).map(flood).collect();
    let is_throttled = async || (refused.load(Ordering::Relaxed) > 200).then_some(());
    eventually("calls of the flooding tenant are refused", RELOAD_TIMEOUT, is_throttled).await.unwrap();
    // The other tenant stays below its own limit, so none of its calls may be refused.
    measure_latency("beside the flood").await;
    is_stopped.store(true, Ordering::Relaxed);
    for flood in floods {
        flood.await.unwrap();
    }
    assert!(answered.load(Ordering::Relaxed) > 0 && refused.load(Ordering::Relaxed) > 200);
    server.terminate();
    server.wait_for_drain();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn request_is_admitted_once_and_charged_in_full() {
    let dir = crate::folder();
    let keys = dir.path().join("keys.json");
    let names = ["searches", "operations", "stream"];
    let secrets = names.map(|tenant| create_key(&keys, tenant, &["admin"], &["--tenant", tenant]));
    // The allowance is 4 requests, and grows by 2 per second.
    let server = Process::up(dir.path(), &settings(&keys, "collection", 120));
    let [searches, operations, stream] = secrets.each_ref().map(|key| Caller::new(&server, key));
    for caller in [&searches, &operations, &stream] {
        let limits_are_active = async || {
            let request = caller.request(v1::UsageRequest::default());
            let usage = ClusterClient::new(caller.channel.clone()).usage(request).await.ok()?.into_inner();
            (usage.tenants[0].limits?.max_requests_per_minute == 120).then_some(())
        };
        eventually("the limits are active", RELOAD_TIMEOUT, limits_are_active).await.unwrap();
        eventually("the collection exists", RELOAD_TIMEOUT, async || caller.create("docs").await.ok())
            .await
            .unwrap();
    }

    let batch = v1::SearchBatchRequest { searches: vec![api::search("docs", unit_vector(1, DIMS), 1); 400] };
    let mut client = v1::search_client::SearchClient::new(searches.channel.clone());
    let send_batch = async || client.search_batch(searches.request(batch.clone())).await.ok();
    let responses = eventually("the batch is admitted", RELOAD_TIMEOUT, send_batch).await.unwrap();
    assert_eq!(responses.into_inner().responses.len(), 400);

    let list = serde_json::json!({"operations": vec![serde_json::json!({"delete": {"points": [1]}}); 300]})
        .to_string();
    let header = format!("api-key: {}\r\n", operations.key);
    let send_list = async || {
        let page = flotilla_tests::http::send_json(
            server.address(),
            "POST",
            "/collections/docs/points/batch",
            &header,
            &list,
        );
        page.ok().filter(|page| page.status == 200)
    };
    eventually("the list is admitted", RELOAD_TIMEOUT, send_list).await.unwrap();

    // Both tenants regain their overdraft only after minutes.
    for caller in [&searches, &operations] {
        let status = caller.count("docs").await.unwrap_err();
        assert_eq!(tenant_limit(&status).as_deref(), Some("max_requests_per_minute"), "{status:?}");
    }

    // A stream waits for the allowance instead.
    let batches = vec![v1::UpsertRequest { collection: "docs".into(), ..Default::default() }; 8];
    let mut client = RecordsClient::new(stream.channel.clone());
    let send_stream =
        async || client.upsert_stream(stream.request(futures::stream::iter(batches.clone()))).await.ok();
    let response = eventually("the stream is admitted", RELOAD_TIMEOUT, send_stream).await.unwrap();
    assert_eq!(response.into_inner().batches, 8);
    server.terminate();
    server.wait_for_drain();
}

/// Duration of the overload on both routers.
const FLOOD_DURATION: Duration = Duration::from_secs(12);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn two_routers_enforce_one_request_limit() {
    /// Requests per minute. Large enough for several requests per second.
    const PER_MINUTE: u64 = 3_000;
    /// Callers per router. Enough to use the whole limit through one router, although refused calls are
    /// delayed.
    const CALLERS: usize = 16;
    let dir = crate::folder();
    let keys = dir.path().join("keys.json");
    let acme = create_key(&keys, "a", &["admin"], &["--tenant", "acme"]);
    let config = write_file(dir.path(), "flotilla.yaml", settings(&keys, "collection", PER_MINUTE));
    let data = dir.path().join("data");
    let ports = ["--port", "0", "--peer-port", "0"];
    let node = Process::start(
        &[&["node", "--bootstrap", "--data", path_str(&data), "--config", path_str(&config)][..], &ports]
            .concat(),
    );
    let address = node.address().to_string();
    let router =
        || Process::start(&["router", "--port", "0", "--config", path_str(&config), "--node", &address]);
    let routers = [router(), router()];
    let callers = routers.each_ref().map(|router| Caller::new(router, &acme));
    let limits_are_active = async || {
        let usage = callers[0].usage().await;
        (usage[0].limits.unwrap().max_requests_per_minute == PER_MINUTE).then_some(())
    };
    eventually("the limits are active", RELOAD_TIMEOUT, limits_are_active).await.unwrap();
    callers[0].create("docs").await.unwrap();

    let start = Instant::now();
    let flood = |caller: &Caller| {
        let caller = caller.clone();
        tokio::spawn(async move {
            let mut admitted = 0_u64;
            while start.elapsed() < FLOOD_DURATION {
                match caller.count("docs").await {
                    Ok(_) => admitted += 1,
                    Err(status) => assert_eq!(refused_limit(Err(status)), "max_requests_per_minute"),
                }
            }
            admitted
        })
    };
    let floods: Vec<_> =
        callers.iter().flat_map(|caller| (0..CALLERS).map(|_| flood(caller)).collect::<Vec<_>>()).collect();
    let mut admitted = 0.0;
    for flood in floods {
        admitted += flood.await.unwrap() as f64;
    }
    let limit = start.elapsed().as_secs_f64() * PER_MINUTE as f64 / 60.0;
    let burst = PER_MINUTE as f64 / 30.0;
    println!("{admitted} requests admitted, the limit is {limit:.0} and a burst of {burst}");
    assert!(
        admitted >= 0.95 * limit && admitted <= 1.05 * (limit + burst),
        "{admitted} admitted, limit {limit}"
    );
    for process in routers.into_iter().chain([node]) {
        process.terminate();
        process.wait_for_drain();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn storage_limit_holds_for_concurrent_writes() {
    const BYTES_MAX: u64 = 4_000_000;
    // With 128 records, an idle partition would seal and compress them, which frees the quota.
    const TEXT_BYTES: usize = 25_000;
    let dir = crate::folder();
    let keys = dir.path().join("keys.json");
    let large = create_key(&keys, "c", &["admin"], &["--tenant", "large", "--class", "enterprise"]);
    let limit_of = |bytes: u64| format!("max_storage_bytes: {bytes}\n");
    let text = settings(&keys, "storage", 100_000).replace(&limit_of(100_000), &limit_of(BYTES_MAX));
    let server = Process::up(dir.path(), &text);
    let caller = Caller::new(&server, &large);
    let limits_are_active = async || {
        let usage = caller.usage().await;
        (usage[0].limits.unwrap().max_storage_bytes == BYTES_MAX).then_some(())
    };
    eventually("the limits are active", RELOAD_TIMEOUT, limits_are_active).await.unwrap();
    caller.create("docs").await.unwrap();
    let upsert = async |caller: &Caller, from: u64| {
        let text = "x".repeat(TEXT_BYTES);
        let record = |n| {
            api::record(api::number_key(n), unit_vector(n, DIMS), vec![("text", api::text(text.as_str()))])
        };
        let records = (from..from + 10).map(record).collect();
        let request = v1::UpsertRequest { collection: "docs".into(), records, ..Default::default() };
        RecordsClient::new(caller.channel.clone()).upsert(caller.request(request)).await.map(drop)
    };
    // Writes concurrently, faster than the server updates the usage. Each writer stops after 3 refusals.
    let writers = (0..8_u64).map(|writer| {
        let caller = caller.clone();
        async move {
            let mut next = writer << 32;
            let mut refused = 0;
            while refused < 3 {
                match upsert(&caller, next).await {
                    Ok(()) => next += 10,
                    Err(status) => {
                        assert_eq!(tenant_limit(&status).as_deref(), Some("max_storage_bytes"), "{status:?}");
                        refused += 1;
                    }
                }
            }
        }
    });
    futures::future::join_all(writers).await;
    let stored = caller.count("docs").await.unwrap() * TEXT_BYTES as u64;
    println!("{stored} bytes stored, limit {BYTES_MAX}");
    assert!((BYTES_MAX * 8 / 10..=BYTES_MAX).contains(&stored), "{stored} of {BYTES_MAX}");
    // The server keeps refusing writes until records are deleted.
    assert!(upsert(&caller, 9 << 32).await.is_err());
    // The next measurement can still grant a few writes.
    let mut next = 10 << 32;
    let is_final = async || loop {
        next += 10;
        if let Err(status) = upsert(&caller, next).await {
            return is_fixed_limit(&status).then_some(());
        }
    };
    eventually("the error advises no retry", RELOAD_TIMEOUT, is_final).await.unwrap();
    assert!(caller.usage().await[0].storage_bytes > 0, "the usage contains records in memory");
    let filter = api::exists("text");
    let target = Some(v1::delete_request::Target::Filter(filter));
    let request = v1::DeleteRequest { collection: "docs".into(), target, ..Default::default() };
    RecordsClient::new(caller.channel.clone()).delete(caller.request(request)).await.unwrap();
    assert!(caller.usage().await[0].storage_bytes < BYTES_MAX / 10);
    let accepted = async || upsert(&caller, 9 << 32).await.ok();
    eventually("deleted records free the quota", RELOAD_TIMEOUT, accepted).await.unwrap();
    server.terminate();
    server.wait_for_drain();
}
