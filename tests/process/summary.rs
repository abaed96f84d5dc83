//! The summary of a single server, its segments and its list of collections, in the API and in commands.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use flotilla_proto::traffic::STEP_MS;
use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::process::{command, run};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;
use serde_json::Value;
use tonic::Code;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the first summary that meets a condition. No call may fail.
pub(crate) async fn wait_for_summary(
    client: &Api,
    condition: &str,
    holds: impl Fn(&v1::SummaryResponse) -> bool,
) -> v1::SummaryResponse {
    let met = eventually(condition, TIMEOUT, async || {
        Some(client.summary(v1::SummaryRequest {}).await.unwrap()).filter(&holds)
    });
    met.await.unwrap()
}

/// Returns the numbers of reads, failed reads and writes in the whole history.
pub(crate) fn request_counts(summary: &v1::SummaryResponse) -> [u64; 3] {
    let mut rates = [0.0; 3];
    for sample in &summary.traffic {
        rates[0] += sample.reads.unwrap().per_second;
        rates[1] += sample.reads.unwrap().errors_per_second;
        rates[2] += sample.writes.unwrap().per_second;
    }
    rates.map(|rate| (rate * STEP_MS as f64 / 1e3) as u64)
}

pub(crate) fn has_notice(summary: &v1::SummaryResponse, code: &str) -> bool {
    summary.notices.iter().any(|notice| notice.code == code)
}

/// Starts a server with 1,000 records in `docs`, and two empty collections.
async fn start(dir: &Path) -> (Server, Api) {
    let settings = crate::small_settings(dir);
    let server = Server::start(crate::binary(), &dir.join("data"), &["--config", &settings]).unwrap();
    let client = server.client().await.unwrap();
    for name in ["docs", "notes", "old-Docs"] {
        client
            .create(v1::CreateCollectionRequest {
                spec: Some(api::collection(name, 8, vec![])),
                exist_ok: false,
            })
            .await
            .unwrap();
    }
    let records =
        (0..1_000).map(|n| api::record(api::number_key(n), unit_vector(n, 8), vec![("n", api::int(1))]));
    client.upsert_records("docs", records.collect()).await.unwrap();
    (server, client)
}

fn output(server: &Server, args: &[&str]) -> String {
    let finished = run(command(crate::binary(), &[args, &["--to", &server.url()]].concat())).unwrap();
    assert_eq!(finished.code, Some(0), "{finished:?}");
    finished.stdout
}

fn du_kib(folder: &Path) -> Option<u64> {
    let output = Command::new("du").arg("-sk").arg(folder).output().unwrap();
    String::from_utf8(output.stdout).ok()?.split_whitespace().next()?.parse().ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_explains_the_folder_and_counts_only_requests_for_records() {
    let dir = crate::folder();
    let (server, client) = start(dir.path()).await;
    client.count_matching("docs", None).await.unwrap();
    client.count_matching("absent", None).await.unwrap_err();
    wait_for_summary(&client, "the purposes add up to the size of the folder", |summary| {
        let shares: Vec<_> = summary.nodes[0].resources.iter().flat_map(|node| &node.disk).collect();
        let bytes: u64 = shares.iter().map(|share| share.bytes).sum();
        let has_purposes = ["vectors", "records", "field indexes", "write-ahead log"]
            .iter()
            .all(|purpose| shares.iter().any(|share| share.purpose == *purpose && share.bytes > 0));
        has_purposes && du_kib(server.data()) == Some(bytes.div_ceil(1_024))
    })
    .await;
    wait_for_summary(&client, "the requests are counted", |summary| request_counts(summary) == [2, 1, 1])
        .await;

    output(&server, &["ctl", "pause"]);
    let text = output(&server, &["status"]);
    assert!(text.starts_with("warning: "), "{text}");
    for part in
        ["Run `flotilla ctl resume`.", "3, with 3 partitions", "1,000", "write-ahead log", "last minute"]
    {
        assert!(text.contains(part), "{part}: {text}");
    }
    let document: Value = serde_json::from_str(&output(&server, &["status", "--output", "json"])).unwrap();
    assert_eq!(document["totals"]["size"]["records"], 1_000);
    assert_eq!(document["nodes"][0]["status"]["leaders"], 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_has_pages_and_sizes_and_opens_no_partition() {
    let dir = crate::folder();
    let (server, client) = start(dir.path()).await;
    let request = v1::ListCollectionsRequest {
        name_contains: "DOC".into(),
        limit: 1,
        with_sizes: true,
        ..Default::default()
    };
    for (offset, name, records) in [(0, "docs", 1_000), (1, "old-Docs", 0)] {
        let page = client.list(v1::ListCollectionsRequest { offset, ..request.clone() }).await.unwrap();
        assert_eq!((page.total, page.collections.len(), page.sizes.len()), (2, 1, 1));
        assert_eq!((page.sizes[name].records, page.sizes[name].partitions_missing), (records, 0));
    }
    let beyond =
        client.list(v1::ListCollectionsRequest { offset: u32::MAX, ..request.clone() }).await.unwrap();
    assert_eq!((beyond.total, beyond.collections.len()), (2, 0));
    let too_long = v1::ListCollectionsRequest { name_contains: "a".repeat(256), ..request };
    assert!(client.list(too_long).await.unwrap_err().message().contains("name_contains"));

    let text = output(&server, &["collections", "list"]);
    assert!(text.contains("1,000") && text.contains(" kB"), "{text}");
    client.summary(v1::SummaryRequest {}).await.unwrap();
    assert_eq!(std::fs::read_dir(server.data().join("partitions")).unwrap().count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn segments_add_up_to_the_records_of_their_replica() {
    let dir = crate::folder();
    let (_server, client) = start(dir.path()).await;
    client.delete_keys("docs", vec![api::number_key(7)]).await.unwrap();
    let all =
        client.partitions(v1::PartitionsRequest { collection: "docs".into(), partition: 0 }).await.unwrap();
    assert_eq!(all.placement.unwrap().slots.len(), 1_024);
    assert!(all.partitions[0].replicas[0].segments.is_empty());
    let request = v1::PartitionsRequest { partition: all.partitions[0].id, ..Default::default() };
    let sealed = eventually("a segment is sealed", TIMEOUT, async || {
        let replica = client.partitions(request.clone()).await.unwrap().partitions.pop()?.replicas.pop()?;
        replica.segments.iter().any(|segment| segment.is_sealed && segment.bytes > 0).then_some(replica)
    });
    let replica = sealed.await.unwrap();
    assert_eq!((replica.role(), replica.records), (v1::ReplicaRole::Leader, 999));
    assert_eq!(replica.segments.iter().map(|segment| segment.rows - segment.deleted).sum::<u64>(), 999);

    for (collection, partition, code) in [
        ("", 0, Code::InvalidArgument),
        ("docs", 1, Code::InvalidArgument),
        ("absent", 0, Code::NotFound),
        ("", u64::MAX, Code::NotFound),
    ] {
        let request = v1::PartitionsRequest { collection: collection.into(), partition };
        assert_eq!(client.partitions(request).await.unwrap_err().code(), code);
    }
}
