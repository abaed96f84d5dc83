//! Many equal vectors do not hide the other records from a search, also after deletes.

use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;

const ROWS: u64 = 2_000;
const DIMS: usize = 8;
/// Number of records that are searched by their own vector.
const QUERIES: usize = 200;
/// An approximate search may miss a few of them.
const MISSED_MAX: usize = 2;

/// Returns whether the row is one of the 300 records with the same vector.
fn is_copy(row: u64) -> bool {
    row % 20 < 3
}

fn vector(row: u64) -> Vec<f32> {
    if is_copy(row) {
        return vec![0.5; DIMS];
    }
    let length = 0.5 + (row % 10) as f32 * 0.3;
    unit_vector(row, DIMS).into_iter().map(|x| x * length).collect()
}

async fn nearest(client: &Api, collection: &str, vector: Vec<f32>, limit: u32) -> Vec<v1::Key> {
    let hits = client.search(api::search(collection, vector, limit)).await.unwrap().hits;
    hits.into_iter().map(|hit| hit.record.unwrap().key.unwrap()).collect()
}

/// Searches for records by their own vector, and for the equal vectors.
async fn check(client: &Api, collection: &str, is_live: impl Fn(u64) -> bool) {
    let mut missed = Vec::new();
    for row in (0..ROWS).filter(|row| !is_copy(*row) && is_live(*row)).take(QUERIES) {
        if nearest(client, collection, vector(row), 1).await != [api::number_key(row)] {
            missed.push(row);
        }
    }
    assert!(missed.len() <= MISSED_MAX, "{collection}: not found by their own vectors: {missed:?}");
    let copies: Vec<v1::Key> =
        (0..ROWS).filter(|row| is_copy(*row) && is_live(*row)).map(api::number_key).collect();
    let found = nearest(client, collection, vec![0.5; DIMS], 10).await;
    assert!(found.len() == 10 && found.iter().all(|key| copies.contains(key)), "{collection}: {found:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn equal_vectors_do_not_hide_other_records() {
    let dir = crate::folder();
    let settings = dir.path().join("flotilla.yaml");
    std::fs::write(&settings, format!("storage:\n  seal_rows: {ROWS}\n")).unwrap();
    let args = ["--config", settings.to_str().unwrap()];
    let server = Server::start(crate::binary(), &dir.path().join("data"), &args).unwrap();
    let client = server.client().await.unwrap();
    for (name, quantization) in [("full", v1::Quantization::None), ("scalar", v1::Quantization::Scalar)] {
        let mut spec = api::collection(name, DIMS as u32, vec![]);
        spec.partitions = 1;
        let params = v1::VectorParams {
            dims: DIMS as u32,
            distance: v1::Distance::Euclidean.into(),
            index: v1::IndexKind::Hnsw.into(),
            quantization: quantization.into(),
            ..Default::default()
        };
        spec.vectors.insert("default".to_owned(), params);
        client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
        let record = |row| api::record(api::number_key(row), vector(row), vec![]);
        for start in (0..ROWS).step_by(1_000) {
            client.upsert_records(name, (start..start + 1_000).map(record).collect()).await.unwrap();
        }
        eventually("all vectors are in a graph", Duration::from_secs(60), async || {
            let request = v1::GetCollectionRequest { name: name.to_owned() };
            let status = client.collection(request).await.unwrap().status.unwrap();
            (status.growing_records == 0 && status.unindexed_vectors == 0).then_some(())
        })
        .await
        .unwrap();
        check(&client, name, |_| true).await;
        let deleted = (0..ROWS).step_by(3).map(api::number_key).collect::<Vec<v1::Key>>();
        client.delete_keys(name, deleted).await.unwrap();
        check(&client, name, |row| !row.is_multiple_of(3)).await;
    }
    drop(client);
    server.terminate().unwrap();
}
