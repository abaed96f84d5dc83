//! The memory budget does not reject large requests of real applications.

use std::time::Duration;

use flotilla_model::limits::FILTER_NODES_MAX;
use flotilla_model::parse_memory::TOO_MANY_ELEMENTS;
use flotilla_proto::v1;
use flotilla_qdrant::messages::point_id::PointIdOptions;
use flotilla_qdrant::messages::{self, PointId, PointStruct, UpsertPoints};
use flotilla_tests::{api, rpc};
use prost::Message as _;
use serde_json::{Value, json};

use super::{COLLECTION, MeasuredServer, send_json};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_with_many_small_maps_are_decoded_one_at_a_time() {
    let dir = crate::folder();
    let (server, client) = MeasuredServer::with_collection(dir.path(), "").await;
    // All decoded payloads together would take 130 MB.
    let items = api::list((0..200).map(|n| api::map(vec![("n", api::int(n))])).collect());
    let record = |n| api::record(api::number_key(n), vec![1.0, 0.0], vec![("items", items.clone())]);
    let records = (0..1_000).map(record).collect();
    let request =
        v1::UpsertRequest { collection: COLLECTION.into(), records, ttl_ms: 3_600_000, ..Default::default() };
    let limit = 8 * request.encoded_len() + (32 << 20);
    let (response, growth) = server.peak_growth(client.upsert(request)).await;
    assert_eq!(response.unwrap().upserted, 1_000);
    assert!(growth <= limit, "{growth} of {limit} bytes");
    let keys = vec![api::number_key(0), api::number_key(999)];
    let get =
        v1::GetRequest { collection: COLLECTION.into(), keys, with_payload: true, ..Default::default() };
    let records = client.get(get).await.unwrap().records;
    assert_eq!(records.len(), 2);
    assert!(records.iter().all(|record| record.payload["items"] == items && record.expires_at_ms.is_some()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_points_large_payloads_and_long_lists_of_ids_are_accepted() {
    let dir = crate::folder();
    let (server, client) = MeasuredServer::with_collection(dir.path(), "memory:\n  max_heap_mb: 512\n").await;
    let value = messages::Value { kind: Some(messages::value::Kind::BoolValue(true)) };
    let point = |n| PointStruct {
        id: Some(PointId { point_id_options: Some(PointIdOptions::Num(n)) }),
        payload: [("a".to_owned(), value.clone())].into(),
        vectors: None,
    };
    let points = (0..50_000).map(point).collect();
    let upsert = UpsertPoints { collection_name: COLLECTION.into(), points, ..Default::default() };
    rpc::call(&client.channel(), "qdrant.Points/Upsert", upsert.encode_to_vec(), Duration::from_secs(120))
        .await
        .unwrap();
    assert_eq!(client.count_matching(COLLECTION, None).await.unwrap(), 50_000);
    let send = |request: &str, body: Value| {
        let response = send_json(server.address, request, "", body.to_string().as_bytes());
        assert!(response.starts_with("HTTP/1.0 200"), "{request}: {response:.500}");
        serde_json::from_str::<Value>(response.split_once("\r\n\r\n").unwrap().1).unwrap()["result"].take()
    };
    let ids: Vec<u64> = (49_990..150_000).collect();
    let found = send("POST /collections/c/points", json!({"ids": ids, "with_payload": false}));
    assert_eq!(found.as_array().unwrap().len(), 10);
    // The stored form has almost the maximum size.
    let payload = json!({"numbers": vec![1; 100_000]});
    send("PUT /collections/c/points", json!({"points": [{"id": 1, "vector": {}, "payload": payload}]}));
    send("PUT /collections/c/points/payload", json!({"points": [2], "payload": payload}));
    let found = send("POST /collections/c/points", json!({"ids": [1, 2]}));
    assert!(found[0]["payload"] == payload && found[1]["payload"] == payload);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_are_complete_if_a_node_returns_them_in_parts() {
    let dir = crate::folder();
    let (_server, client) =
        MeasuredServer::with_collection(dir.path(), "memory:\n  max_heap_mb: 512\n").await;
    let text = api::text("x".repeat(500_000));
    let record = |n: u64| {
        api::record(
            api::number_key(n),
            vec![1.0, 0.0],
            vec![("n", api::int(-(n as i64))), ("t", text.clone())],
        )
    };
    client.upsert_records(COLLECTION, (0..40).map(record).collect()).await.unwrap();
    for (order_by, expected) in [("", (0..40).collect::<Vec<i64>>()), ("n", (0..40).rev().collect())] {
        let scan = v1::ScanRequest {
            collection: COLLECTION.into(),
            with_payload: true,
            order_by: order_by.into(),
            ..Default::default()
        };
        let page = client.scan(scan).await.unwrap();
        let numbers: Vec<i64> =
            page.records.iter().map(|record| -api::int_of(record, "n").unwrap()).collect();
        assert_eq!((numbers, page.next.as_str()), (expected, ""));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_record_can_have_very_many_maps() {
    let dir = crate::folder();
    let (server, client) = MeasuredServer::with_collection(dir.path(), "").await;
    // The stored form has almost the maximum size, and the decoded one exceeds each limit on decoding.
    let payload = json!({"a": vec![json!({"b": true}); 209_000]});
    let body = json!({"points": [{"id": 1, "vector": {}, "payload": payload}]}).to_string();
    let response = send_json(server.address, "PUT /collections/c/points", "", body.as_bytes());
    assert!(response.starts_with("HTTP/1.0 200"), "{response}");
    let keys = vec![api::number_key(1)];
    let get =
        v1::GetRequest { collection: COLLECTION.into(), keys, with_payload: true, ..Default::default() };
    let exported = client.get(get).await.unwrap().records.remove(0);
    client.upsert_records(COLLECTION, vec![v1::Record { version: 0, ..exported }]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limit_on_decoding_admits_the_largest_filter() {
    let dir = crate::folder();
    let (server, _) = MeasuredServer::with_collection(dir.path(), "").await;
    for (request, body, condition) in [
        (
            "POST /v1/records/count",
            r#"{"collection":"c","filter":{"any":[@]}}"#,
            r#"{"equal":{"field":"a","value":1}}"#,
        ),
        (
            "POST /collections/c/points/scroll",
            r#"{"filter":{"should":[@]}}"#,
            r#"{"key":"a","match":{"value":1}}"#,
        ),
    ] {
        for (element, count, expected) in
            [(condition, FILTER_NODES_MAX - 1, "HTTP/1.0 200"), ("{}", 1 << 18, TOO_MANY_ELEMENTS)]
        {
            let body = body.replace('@', &vec![element; count].join(","));
            let response = send_json(server.address, request, "", body.as_bytes());
            assert!(response.contains(expected), "{request}: {response}");
        }
    }
}
