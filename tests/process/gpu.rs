//! Compares a server on Mesa's software device with a server without a GPU.

use std::time::Duration;

use flotilla::{Client, CollectionSpec, Distance, IndexKind, Key, Record, Search, VectorSpec, filter};
use flotilla_tests::http;
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;

const ROWS: u64 = 1_000;
const DIMS: usize = 131;
/// The first records have the same vector.
const COPIES: u64 = 70;
/// A code is padded to 64 values, and has 16 bytes of terms.
const CODE_BYTES: u64 = 192 + 16;
const TIMEOUT: Duration = Duration::from_secs(180);
const SCANS: &str = r#"gpu_operations_total{kind="scan"}"#;

struct Database {
    server: Server,
    client: Client,
    _folder: tempfile::TempDir,
}

impl Database {
    /// Starts a server with one indexed segment. Only half of the records have the vector `some`.
    async fn start(gpu: &str) -> Database {
        let folder = crate::folder();
        let file = folder.path().join("flotilla.yaml");
        let settings = format!("gpu: {{{gpu}}}\nstorage: {{seal_rows: {ROWS}}}\ncache: {{enabled: false}}\n");
        std::fs::write(&file, settings).unwrap();
        let args = ["--config", file.to_str().unwrap()];
        let server = Server::start(crate::binary(), &folder.path().join("data"), &args).unwrap();
        let client = flotilla::connect(&server.url()).await.unwrap();
        let vectors = [
            ("default".into(), VectorSpec::new(DIMS as u32, Distance::Cosine, IndexKind::default())),
            ("some".into(), VectorSpec::new(DIMS as u32, Distance::Euclidean, IndexKind::Flat)),
        ];
        let spec =
            CollectionSpec { name: "c".into(), vectors: vectors.into(), partitions: 1, ..Default::default() };
        client.create_collection(&spec).await.unwrap();
        let records = (0..ROWS).map(|n| {
            let record =
                Record::new(n).field("n", n as i64).vector("default", unit_vector(n.max(COPIES), DIMS));
            if n % 2 == 1 { record.vector("some", unit_vector(n, DIMS)) } else { record }
        });
        client.upsert("c", records.collect::<Vec<_>>()).await.unwrap();
        let database = Database { server, client, _folder: folder };
        let indexed = eventually("the segment has an index", TIMEOUT, async || {
            (database.metric("partition_unindexed_vectors") == 0).then_some(())
        });
        indexed.await.unwrap();
        database
    }

    /// Returns the value of the first series with this prefix.
    fn metric(&self, series: &str) -> u64 {
        let page = http::get(self.server.address(), "/metrics").unwrap().body;
        let line = page.lines().find(|line| line.starts_with(&format!("flotilla_{series}"))).expect(series);
        line.rsplit(' ').next().unwrap().parse().unwrap()
    }

    fn transferred(&self) -> [u64; 3] {
        ["segments", "queries", "finalists"]
            .map(|content| self.metric(&format!(r#"gpu_transfer_bytes_total{{content="{content}"}}"#)))
    }

    /// Returns the hits of searches that must all have this plan.
    async fn hits(&self, searches: &[Search], method: &str) -> Vec<(Key, f32)> {
        let mut hits = Vec::new();
        for result in self.client.search_batch("c", searches.to_vec()).await.unwrap() {
            let plan = &result.plans[0];
            assert_eq!(plan.plan, method, "{}", self.server.log());
            assert_eq!(plan.device.contains("llvmpipe"), method == "gpu", "{plan:?}");
            hits.extend(result.hits.into_iter().map(|hit| (hit.record.key, hit.score)));
        }
        hits
    }
}

/// Returns a search that is far from the copies.
fn search(seed: u64) -> Search {
    let pairs = unit_vector(ROWS + seed, DIMS).into_iter().zip(unit_vector(COPIES, DIMS));
    Search::new(pairs.map(|(value, copied)| value - copied).collect::<Vec<f32>>())
        .vector_name("default")
        .limit(10)
        .explain()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_equal_those_without_a_gpu() {
    let gpu = Database::start("device: llvmpipe, force: true").await;
    let plain = Database::start("device: none").await;
    assert_eq!(gpu.metric("gpu_active"), 1, "the test needs mesa-vulkan-drivers: {}", gpu.server.log());
    let segment_bytes = (1_024 + 512) * CODE_BYTES;
    let loaded = eventually("both vectors are on the device before any search", TIMEOUT, async || {
        (gpu.transferred() == [segment_bytes, 0, 0]).then_some(())
    });
    loaded.await.unwrap();

    let batch: Vec<Search> = (0..20).map(|seed| search(seed).exact()).collect();
    for queries in [20, 40] {
        assert_eq!(gpu.hits(&batch, "gpu").await, plain.hits(&batch, "exact").await);
        assert_eq!(gpu.transferred(), [segment_bytes, queries * CODE_BYTES, queries * (8 + 64 * 12)]);
    }
    assert!(gpu.metric(r#"gpu_operations_total{kind="submission"}"#) < 20, "searches share submissions");
    assert_eq!(gpu.metric(r#"vector_tier_bytes{tier="hot"}"#), segment_bytes);
    let warm = |database: &Database| database.metric(r#"vector_tier_bytes{tier="warm"}"#);
    assert_eq!(warm(&plain), warm(&gpu) + 1_024 * CODE_BYTES, "the processor has its own codes");

    // A search without options is exact on the device. Its reference for the recall uses the device too.
    assert_eq!(gpu.hits(&[search(0)], "gpu").await, plain.hits(&batch[..1], "exact").await);
    let measured = eventually("the recall is measured", TIMEOUT, async || {
        (gpu.metric("recall_samples") == 1).then_some(())
    });
    measured.await.unwrap();
    assert_eq!(gpu.metric(SCANS), 42);

    let deleted = plain.hits(&batch[..2], "exact").await;
    for database in [&gpu, &plain] {
        database.client.delete_keys("c", deleted[5..15].iter().map(|(key, _)| key.clone())).await.unwrap();
    }
    let mixed = [
        search(0),
        search(1).filter(filter::gte("n", 500)),
        search(2).filter(filter::lt("n", 0)),
        search(3).limit(300),
        search(0).vector_name("some"),
        search(1).vector_name("some").filter(filter::lt("n", 400)),
    ]
    .map(Search::exact);
    assert_eq!(gpu.hits(&mixed, "gpu").await, plain.hits(&mixed, "exact").await);
    assert_eq!(gpu.hits(&mixed[..1], "gpu").await, plain.hits(&mixed[..1], "exact").await);

    // These have more ties than the first attempt has finalists.
    let tied =
        [unit_vector(COPIES, DIMS), vec![0.0; DIMS]].map(|vector| Search::new(vector).exact().explain());
    let tied = tied.into_iter().zip(["default", "some"]).map(|(search, name)| search.vector_name(name));
    let tied: Vec<Search> = tied.collect();
    assert_eq!(gpu.hits(&tied, "gpu").await, plain.hits(&tied, "exact").await);

    gpu.client.clone().with_permanent_deletes(true).delete_collection("c").await.unwrap();
    let freed = eventually("the segment has left the device", TIMEOUT, async || {
        (gpu.metric(r#"vector_tier_bytes{tier="hot"}"#) == 0).then_some(())
    });
    freed.await.unwrap();
    gpu.server.terminate().unwrap();
    plain.server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_works_without_its_device() {
    let database = Database::start("device: absent").await;
    assert_eq!(database.hits(&[search(0).exact()], "exact").await.len(), 10);
    assert_eq!(database.metric("gpu_active"), 0);
    assert_eq!(database.metric(r#"gpu_fallbacks_total{reason="no_device"}"#), 1);
    let log = database.server.terminate().unwrap();
    assert_eq!(log.matches("using the processor").count(), 1, "{log}");
}
