//! Reads return the requested parts of the written records, from sealed and growing segments.

use flotilla_model::record::{Payload, Record, Value};
use flotilla_proto::convert::{decode_record, record_to_wire};
use flotilla_query::PartitionSearch;

use super::super::record_encoder::encode_rows;
use super::super::test_node::*;
use super::super::*;

/// Number of records that [`fill`] writes.
const RECORDS: u64 = 150;

fn record(key: u64) -> Record {
    let map =
        |fields: [(&str, Value); 2]| Payload::from(fields.map(|(name, value)| (name.to_owned(), value)));
    let disks = (0..key % 4)
        .map(|n| Value::Map(map([("size", (n as i64).into()), ("name", "é".repeat(90).as_str().into())])));
    let record = Record::new(key).vector("default", vec![0.6, 0.8]).field("name", format!("vm-{key}"));
    let record = record.field("disks", Value::List(disks.collect())).field("on", key.is_multiple_of(2));
    match key % 3 {
        0 => record.field("note", Value::Null).expires_at(flotilla_model::limits::EXPIRES_AT_MS_MAX),
        1 => record.field("load", -0.5),
        _ => record,
    }
}

async fn write(replica: &Replica, keys: std::ops::Range<u64>) {
    let records = keys.map(record).collect::<Vec<_>>();
    replica.write(None, WriteOperation::Upsert(records.into(), None), &all_keys()).await.unwrap();
}

/// Writes the records 0 to [`RECORDS`] - 1. Most of them are then in sealed segments, the others in the
/// growing segment.
async fn fill(replica: &Replica) {
    write(replica, 0..65).await;
    write(replica, 65..130).await;
    let sealed = flotilla_tests::wait::eventually("rows are sealed", TEST_TIMEOUT, async || {
        let segments = replica.store.view();
        segments.segments().any(|segment| segment.identity().is_some()).then_some(())
    });
    sealed.await.unwrap();
    write(replica, 130..RECORDS).await;
}

/// Returns different selections of parts. The first one selects nothing.
fn selections() -> [RecordParts; 4] {
    let fields = |paths: &[&str]| {
        let paths: Vec<String> = paths.iter().map(|path| (*path).to_owned()).collect();
        Projection::new(&paths).unwrap()
    };
    [
        RecordParts::default(),
        RecordParts { scored: None, bytes_max: None, payload: true, vectors: true, fields: None },
        RecordParts {
            scored: None,
            bytes_max: None,
            payload: true,
            vectors: false,
            fields: fields(&["name", "note", "none"]),
        },
        RecordParts {
            scored: None,
            bytes_max: None,
            payload: true,
            vectors: false,
            fields: fields(&["disks.size", "on"]),
        },
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn get_returns_requested_parts() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::open(dir.path(), 1).await;
    let replica = node.replica(1).await.unwrap();
    fill(&replica).await;
    for parts in selections() {
        let keys: Vec<u64> = (0..RECORDS).rev().collect();
        let requested = keys.iter().map(|key| Key::Number(*key)).collect();
        let (records, _) = replica.get(requested, parts.clone(), linearizable_terms()).await.unwrap();
        assert_eq!(records.len(), keys.len());
        for (key, bytes) in keys.into_iter().zip(records) {
            let actual = decode_record("record", &bytes).unwrap();
            assert!(actual.version > 0);
            let mut expected = Record { version: actual.version, ..record(key) };
            if !parts.vectors {
                expected.vectors.clear();
            }
            expected.payload = match (&parts.fields, parts.payload) {
                (_, false) => Payload::new(),
                (None, true) => expected.payload,
                (Some(fields), true) => fields.apply(expected.payload),
            };
            assert_eq!(actual, record_to_wire(expected), "{parts:?}");
        }
    }
    drop(replica);
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hits_have_the_records_of_the_searched_state() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::open(dir.path(), 1).await;
    let replica = node.replica(1).await.unwrap();
    fill(&replica).await;
    let vector = "default".to_owned();
    let query = vec![0.6, 0.8];
    let limit = RECORDS as usize;
    let search = PartitionSearch { vector, query, limit, exact: true, ..PartitionSearch::default() };
    let found = replica.search(Arc::new(search), None, linearizable_terms()).await.unwrap();
    let keys: Vec<Key> = found.answer.hits.iter().map(|hit| hit.key.clone()).collect();
    assert_eq!(keys.len(), limit);
    let read_terms = ReadTerms { at: found.view.at, ..linearizable_terms() };
    let mut expected = Vec::new();
    for parts in selections().into_iter().skip(1) {
        let (records, _) = replica.get(keys.clone(), parts.clone(), read_terms).await.unwrap();
        expected.push((parts, records));
    }

    // Later writes do not change the records of these hits.
    write(&replica, 0..RECORDS / 2).await;
    let deleted = (RECORDS / 2..RECORDS).map(Key::Number).collect();
    replica.write(None, WriteOperation::Delete(deleted), &all_keys()).await.unwrap();
    for (parts, records) in &expected {
        for offset in [0, limit - 10, limit, limit + 10] {
            let hit_records = replica.hit_records(&found, offset, parts.clone()).await.unwrap();
            assert_eq!(hit_records, records[offset.min(limit)..], "{parts:?} from {offset}");
        }
    }
    assert!(replica.hit_records(&found, 0, RecordParts::default()).await.unwrap().is_empty());

    let (parts, records) = &expected[0];
    let rows = found.answer.hits.iter().map(|hit| (&hit.key, hit.segment, hit.row));
    for (bytes_max, count) in [(0, 1), (records[0].len(), 1), (records[0].len() + 1, 2), (usize::MAX, limit)]
    {
        let first =
            encode_rows(&found.view, &replica.spec(), parts, rows.clone(), bytes_max, Default::default());
        let first = first.unwrap().unwrap();
        assert_eq!(first, records[..count], "{bytes_max} bytes");
    }
    drop((found, replica));
    node.close().await;
}
