//! Expired records are deleted through the log, and stay deleted after a restart.

use flotilla_model::limits::EXPIRES_AT_MS_MAX;
use flotilla_model::record::Record;
use flotilla_proto::convert::{decode_record, key_from_wire};
use flotilla_tests::wait::eventually;

use super::super::test_node::*;
use super::super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_records_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::open(dir.path(), 1).await;
    let replica = node.replica(1).await.unwrap();
    // Some of the records are sealed, the others are in the growing segment.
    let record = |key: u64| {
        let expires_at = if key.is_multiple_of(2) { 1 } else { EXPIRES_AT_MS_MAX };
        Record::new(key).vector("default", vec![key as f32, 1.0]).expires_at(expires_at)
    };
    for first in [0, 60, 120] {
        let records: Vec<Record> = (first..first + 60).map(record).collect();
        replica.write(None, WriteOperation::Upsert(records.into(), None), &all_keys()).await.unwrap();
    }
    let deleted = eventually("expired records are deleted", TEST_TIMEOUT, async || {
        let (count, _) = replica.count(None, linearizable_terms()).await.ok()?;
        (count == 90).then_some(())
    });
    deleted.await.unwrap();
    drop(replica);
    node.close().await;

    let node = ReplicaTestNode::open(dir.path(), 1).await;
    let replica = node.replica(1).await.unwrap();
    let parts = RecordParts::default();
    let keys = (0..180).map(Key::Number).collect();
    let (records, _) = replica.get(keys, parts, linearizable_terms()).await.unwrap();
    let key_and_expiry = |record: &Bytes| {
        let record = decode_record("record", record).unwrap();
        (key_from_wire("key", record.key).unwrap(), record.expires_at_ms)
    };
    let odd = (1..180).step_by(2).map(|key| (Key::Number(key), Some(EXPIRES_AT_MS_MAX)));
    assert_eq!(records.iter().map(key_and_expiry).collect::<Vec<_>>(), odd.collect::<Vec<_>>());
    drop(replica);
    node.close().await;
}
