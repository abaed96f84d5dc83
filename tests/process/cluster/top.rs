//! The running requests and their cost, across the processes of a cluster.

use std::time::Duration;

use flotilla_proto::v1;
use flotilla_proto::v1::records_client::RecordsClient;
use flotilla_tests::api::{self, Api};
use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::process::{command, run};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::wait::eventually;
use futures::{StreamExt as _, stream};
use tonic::Code;

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_cancels_a_request_of_another_router() {
    let cluster = Cluster::start(crate::binary(), ClusterOptions::with_members(1, 0, 2)).await.unwrap();
    let client = Api::connect(&cluster.router(0).url()).await.unwrap();
    client
        .create(v1::CreateCollectionRequest {
            spec: Some(api::collection("docs", 4, vec![])),
            exist_ok: false,
        })
        .await
        .unwrap();
    let records: Vec<_> =
        (0..9).map(|n| api::record(api::number_key(n), unit_vector(n, 4), vec![])).collect();
    client.upsert_records("docs", records.clone()).await.unwrap();
    let search = v1::SearchRequest { explain: true, ..api::search("docs", unit_vector(1, 4), 3) };
    let cost = client.search(search).await.unwrap().cost.unwrap();
    assert!(cost.bytes_read > 0, "only the node reads: {cost:?}");

    let batch = v1::UpsertRequest { collection: "docs".into(), records, ..Default::default() };
    let endless = stream::iter([batch]).chain(stream::pending());
    let call = tokio::spawn(async move { RecordsClient::new(client.channel()).upsert_stream(endless).await });
    let other = cluster.router(1).url();
    let listed = eventually("the other router lists the stream", TIMEOUT, async || {
        let table = run(command(crate::binary(), &["top", "--to", &other])).unwrap().stdout;
        let row = table.lines().find(|row| row.contains("upsert_stream"))?;
        row.split_whitespace().next().map(str::to_owned)
    });
    let id = listed.await.unwrap();
    let finished = run(command(crate::binary(), &["top", "--to", &other, "--cancel", &id])).unwrap();
    assert_eq!(finished.code, Some(0), "{finished:?}");
    let error = tokio::time::timeout(TIMEOUT, call).await.unwrap().unwrap().unwrap_err();
    assert!(error.code() == Code::Cancelled && error.message().contains("an operator"), "{error:?}");
}
