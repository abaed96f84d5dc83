//! Expired records are deleted through the log, and stay deleted after a restart.

use flotilla_model::limits::EXPIRES_AT_MS_MAX;
use flotilla_model::record::Record;
use flotilla_proto::convert::{decode_record, key_from_wire};

use super::super::test_node::*;
use super::super::*;
use crate::machine::moves::MoveStep;
use crate::worker::slot_moves::MoveSource as _;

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
    assert_eq!(replica.count(None, linearizable_terms()).await.unwrap().0, 90);
    // The first of these writes has expired when the second one looks for it.
    replica.write(None, WriteOperation::Upsert(vec![record(0)].into(), None), &all_keys()).await.unwrap();
    let deleted = replica.write(None, WriteOperation::Delete(vec![Key::Number(0)]), &all_keys()).await;
    assert_eq!(deleted.unwrap().affected, 0);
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_records_of_frozen_slots_are_hidden() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::open(dir.path(), 1).await;
    let replica = node.replica(1).await.unwrap();
    let soon_ms = flotilla_env::clock::unix_millis() + 1_000;
    let records = [(0, soon_ms), (1, EXPIRES_AT_MS_MAX)];
    let records = records.map(|(key, time): (u64, u64)| Record::new(key).expires_at(time)).to_vec();
    replica.write(None, WriteOperation::Upsert(records.into(), None), &all_keys()).await.unwrap();
    let Ownership { area, epoch, .. } = all_keys();
    let begin = MoveStep::Begin { id: 1, to: PartitionId(2), area, epoch, touched_max: 10 };
    for step in [begin, MoveStep::Freeze { id: 1 }] {
        assert!(replica.step(step).await.is_ok());
    }
    while flotilla_env::clock::unix_millis() <= soon_ms {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    assert_eq!(replica.count(None, linearizable_terms()).await.unwrap().0, 1);
    let found = replica.get(vec![Key::Number(0)], RecordParts::default(), linearizable_terms()).await;
    assert!(found.unwrap().0.is_empty());
    drop(replica);
    node.close().await;
}
