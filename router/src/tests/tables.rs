//! Tables that the router builds from the records of several partitions.

use flotilla_table::{Decoder, TableRows};

use super::*;

#[tokio::test]
async fn router_builds_a_sorted_table() {
    let mut harness = TestRouter::new().await;
    let request = v1::CreateCollectionRequest { spec: Some(spec_to_wire(&spec("vms"))), exist_ok: false };
    harness.collections.create(request).await.unwrap();
    harness.records.upsert(upsert((0..100).map(record))).await.unwrap();
    let table = Some(v1::TableOptions { sorted: true, ..Default::default() });
    let request = v1::ScanRequest {
        table,
        before_key: Some(key(60)),
        with_payload: true,
        with_vectors: true,
        ..scan(0)
    };
    let mut responses = harness.records.scan_stream(request).await.unwrap().into_inner();
    let mut decoder = Decoder::default();
    let mut found = Vec::new();
    while let Some(mut response) = responses.message().await.unwrap() {
        while let Some(batch) = decoder.next_batch(&mut response.table).unwrap() {
            let rows = TableRows::new(&batch, &spec("vms")).unwrap();
            found.extend((0..batch.num_rows()).map(|row| rows.record(row).unwrap()));
        }
    }
    decoder.check_end().unwrap();
    assert_eq!(found, (0..60).map(record).collect::<Vec<_>>());
}
