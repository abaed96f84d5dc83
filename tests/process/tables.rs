//! Scans and writes with Arrow tables. The tests of `proto/table` cover the values, and those of the Python
//! package cover HTTP.

use bytes::Bytes;
use flotilla_model::record::{Key, Record};
use flotilla_model::schema::{CollectionSpec, Distance, IndexKind, VectorSpec};
use flotilla_proto::convert::{key_from_wire, record_from_wire, record_to_wire};
use flotilla_proto::v1;
use flotilla_proto::v1::records_client::RecordsClient;
use flotilla_table::{Decoder, PageBuilder, Selection, TableRows, TableShape, ipc};
use flotilla_tests::api::{self, Api};
use flotilla_tests::server::Server;
use futures::TryStreamExt as _;
use tonic::{Code, Status};

/// Returns a schema with the dense vectors of the records. It determines the names of their columns.
pub fn spec_of(records: &[v1::Record]) -> CollectionSpec {
    let vectors = records.iter().flat_map(|record| &record.vectors).map(|(name, vector)| {
        (name.clone(), VectorSpec::new(vector.values.len() as u32, Distance::Dot, IndexKind::Flat))
    });
    CollectionSpec { vectors: vectors.collect(), ..Default::default() }
}

/// Returns the messages of a stream, with a record batch for each `batch_rows` records.
pub fn encode(records: &[v1::Record], batch_rows: usize) -> Vec<Bytes> {
    let spec = spec_of(records);
    let page = |records: &[v1::Record], schema: &Bytes| {
        let mut page = PageBuilder::new(schema, &spec).unwrap();
        for record in records {
            page.add_record(record_from_wire("record", record.clone()).unwrap(), &spec).unwrap();
        }
        Bytes::from(page.finish().unwrap())
    };
    let selection = Selection { with_payload: true, with_vectors: true, ..Default::default() };
    let schema = TableShape::decode(&page(records, &Bytes::new())).unwrap().schema(&spec, selection);
    let schema = Bytes::from(ipc::encode_schema(&schema).unwrap());
    let batches = records.chunks(batch_rows).map(|records| page(records, &schema));
    [schema.clone()].into_iter().chain(batches).chain([Bytes::from_static(&ipc::END)]).collect()
}

/// Returns the rows of a scan as records without versions.
pub async fn scan(
    client: &Api,
    request: v1::ScanRequest,
    spec: &CollectionSpec,
) -> Result<Vec<v1::Record>, Status> {
    let request = v1::ScanRequest { table: Some(request.table.unwrap_or_default()), ..request };
    let mut responses = RecordsClient::new(client.channel()).scan_stream(request).await?.into_inner();
    let mut decoder = Decoder::default();
    let mut records = Vec::new();
    while let Some(mut response) = responses.try_next().await? {
        while let Some(batch) = decoder.next_batch(&mut response.table).unwrap() {
            let rows = TableRows::new(&batch, spec).unwrap();
            records.extend((0..batch.num_rows()).map(|row| record_to_wire(rows.record(row).unwrap())));
        }
    }
    decoder.check_end().unwrap();
    Ok(records)
}

pub fn whole(collection: &str) -> v1::ScanRequest {
    v1::ScanRequest {
        collection: collection.into(),
        with_payload: true,
        with_vectors: true,
        ..Default::default()
    }
}

pub fn without_versions(records: Vec<v1::Record>) -> Vec<v1::Record> {
    records.into_iter().map(|record| v1::Record { version: 0, ..record }).collect()
}

/// Each record has its own type of `mixed`, and the last ones have text keys.
fn records(count: u64) -> Vec<v1::Record> {
    let records = (0..count).map(|n| {
        let key = if n + 100 < count { Key::from(n) } else { format!("t{n}").into() };
        let record = Record::new(key).field("n", n as i64).field("third", n as i64 % 3);
        let record = if n + 1 == count { record.field("mixed", "last") } else { record.field("mixed", 1) };
        record_to_wire(record.vector("default", vec![n as f32, 1.0]))
    });
    records.collect()
}

async fn start(dir: &tempfile::TempDir, partitions: u32) -> (Server, Api) {
    let server = Server::start(crate::binary(), dir.path(), &[]).unwrap();
    let client = server.client().await.unwrap();
    let mut spec = v1::CollectionSpec { partitions, ..api::collection("c", 2, vec![]) };
    spec.vectors.values_mut().for_each(|vector| vector.distance = v1::Distance::Dot.into());
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    (server, client)
}

fn upserts(messages: Vec<Bytes>) -> Vec<v1::UpsertRequest> {
    let request = Some(v1::RequestId { client: 7, serial: 1 });
    messages
        .into_iter()
        .map(|table| v1::UpsertRequest { collection: "c".into(), table, request, ..Default::default() })
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn table_has_the_records_of_each_kind_of_scan() {
    let records = records(2_500);
    let spec = spec_of(&records);
    for partitions in [1, 3] {
        let dir = crate::folder();
        let (_server, client) = start(&dir, partitions).await;
        let response = client.upsert_stream(upserts(encode(&records, 1_500))).await.unwrap();
        assert_eq!((response.inserted, response.batches), (2_500, 2));
        // Small pages, so that each partition has several.
        let unsorted = v1::TableOptions { split_rows: 900, ..Default::default() };
        let mut found = scan(&client, v1::ScanRequest { table: Some(unsorted.clone()), ..whole("c") }, &spec)
            .await
            .unwrap();
        found.sort_by_key(|record| key_from_wire("key", record.key.clone()).unwrap());
        assert_eq!(found, records);
        let table = Some(v1::TableOptions { sorted: true, ..unsorted });
        let [from_key, before_key] = [api::number_key(2_000), api::key("t2450")].map(Some);
        for (request, count) in [
            (whole("c"), 2_500),
            (v1::ScanRequest { limit: 1_001, ..whole("c") }, 1_001),
            (v1::ScanRequest { order_by: "third".into(), descending: true, ..whole("c") }, 2_500),
            (v1::ScanRequest { filter: Some(api::equal("third", api::int(1))), ..whole("c") }, 833),
            (v1::ScanRequest { filter: Some(api::equal("n", api::int(-1))), ..whole("c") }, 0),
            (v1::ScanRequest { from_key, before_key, ..whole("c") }, 450),
            (v1::ScanRequest { key_prefix: Some("24".into()), ..whole("c") }, 11),
            (v1::ScanRequest { fields: vec!["mixed".into()], with_vectors: false, ..whole("c") }, 2_500),
        ] {
            let limit = if request.limit == 0 { 10_000 } else { request.limit };
            let expected = client.scan(v1::ScanRequest { limit, ..request.clone() }).await.unwrap().records;
            let found = scan(&client, v1::ScanRequest { table: table.clone(), ..request.clone() }, &spec)
                .await
                .unwrap();
            assert_eq!(found.len(), count, "{request:?}");
            assert!(found == without_versions(expected), "{request:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn splits_show_the_pinned_moment_during_writes() {
    let records = records(1_000);
    let spec = spec_of(&records);
    for partitions in [1, 3] {
        let dir = crate::folder();
        let (_server, client) = start(&dir, partitions).await;
        client.upsert_records("c", records.clone()).await.unwrap();
        let table = Some(v1::TableOptions { pin: true, split_rows: 200, sorted: true, ..Default::default() });
        let plan =
            RecordsClient::new(client.channel()).plan_scan(v1::ScanRequest { table, ..whole("c") }).await;
        let plan = plan.unwrap().into_inner();
        assert_eq!((plan.rows, plan.boundaries.len() >= 4), (1_000, true), "{plan:?}");
        let ends: Vec<_> =
            [None].into_iter().chain(plan.boundaries.into_iter().map(Some)).chain([None]).collect();
        let table = Some(v1::TableOptions { schema: plan.schema, sorted: true, ..Default::default() });
        let mut found = Vec::new();
        for (n, [from_key, before_key]) in ends.array_windows().cloned().enumerate() {
            let changed = Record::new(800 + n as u64).field("n", "text");
            client.upsert_records("c", vec![record_to_wire(changed)]).await.unwrap();
            let split = v1::ScanRequest {
                from_key,
                before_key,
                table: table.clone(),
                ..whole(&format!("c@{}", plan.moment))
            };
            found.extend(scan(&client, split, &spec).await.unwrap());
        }
        assert!(found == records);
        let error = scan(&client, v1::ScanRequest { table, ..whole("c") }, &spec).await.unwrap_err();
        assert!(error.message().contains("record `800`, column `n`: the value does not fit"), "{error:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_stream_reports_its_position_and_can_be_repeated() {
    let dir = crate::folder();
    let (_server, client) = start(&dir, 2).await;
    let mut records = records(2_600);
    let valid = encode(&records, 1_200);
    records[2_300].vectors.get_mut("default").unwrap().values[1] = f32::NAN;
    let send = async |messages| client.upsert_stream(upserts(messages)).await;
    let error = send(encode(&records, 1_200)).await.unwrap_err();
    let start = "1 batches with 2200 records were acknowledged before this error: table.batches[1].rows[1100].vectors[default]";
    assert!(
        error.message().starts_with(start) && error.message().ends_with("(column `vector`)"),
        "{error:?}"
    );
    let before = client.scan_all("c", None).await.unwrap();
    assert_eq!(before.len(), 2_200);

    let error = send(valid[..3].to_vec()).await.unwrap_err();
    assert!(
        error.message().ends_with("table.batches[2]: the stream ends without its end marker"),
        "{error:?}"
    );
    assert_eq!(send(valid.clone()).await.unwrap().inserted, 2_600);
    assert!(client.scan_all("c", None).await.unwrap()[..2_200] == before, "the versions must not rise");

    // A replacement that is cut off would delete the remaining records.
    let filter = Some(api::exists("n"));
    let cut_off = v1::ReplaceRequest {
        collection: "c".into(),
        filter,
        table: valid[..2].concat().into(),
        ..Default::default()
    };
    assert_eq!(
        client.replace(futures::stream::iter([cut_off])).await.unwrap_err().code(),
        Code::InvalidArgument
    );
    assert_eq!(client.count_matching("c", None).await.unwrap(), 2_600);
    let error = client.upsert(upserts(vec![valid.concat().into()]).remove(0)).await.unwrap_err();
    assert_eq!(error.message(), "table: has at least 1200 rows, the limit of a call is 1000");
}
