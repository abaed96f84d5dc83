//! Patches by filter that exceed the limits of one command.

use std::path::Path;

use flotilla_model::filter::text;
use flotilla_model::limits::{CONFLICTS_MAX, PATCH_MATCHES_MAX};
use flotilla_model::patch::Patch;
use flotilla_model::record::{Record, Value};

use crate::machine::RequestId;
use crate::partition::test_node::{ReplicaTestNode, TEST_TIMEOUT, all_keys};
use crate::partition::{Replica, WriteOperation, WriteResult};
use crate::worker;

/// Opens a node on which writes wait for slow seals instead of failing.
async fn open(dir: &Path) -> ReplicaTestNode {
    ReplicaTestNode::open_with(dir, 1, worker::Options { behind_max: TEST_TIMEOUT, ..Default::default() })
        .await
}

async fn patch(replica: &Replica, serial: u64, filter: &str, change: Patch) -> WriteResult {
    let write = WriteOperation::PatchMatching(text::parse(filter).unwrap(), change.edit);
    replica.write(Some(RequestId::new(9, serial)), write, &all_keys()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patch_changes_more_records_than_one_command() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(dir.path()).await;
    let replica = node.replica(1).await.unwrap();
    let count = PATCH_MATCHES_MAX as u64 + 2_000;
    for first in (0..count).step_by(1_000) {
        // The patch cannot set a field within a number.
        let records = (first..first + 1_000).map(|key| {
            let state = if key % 10 == 0 { 1.into() } else { Value::Map(Default::default()) };
            Record::new(key).field("n", key as i64).field("state", state)
        });
        let upsert = WriteOperation::Upsert(records.collect::<Vec<_>>().into(), None);
        replica.write(None, upsert, &all_keys()).await.unwrap();
    }
    let change = Patch::new(0).set("state.done", true);
    let result = patch(&replica, 1, "n >= 10", change.clone()).await;
    assert_eq!((result.affected, result.refused.len(), result.unlisted), (10_791, CONFLICTS_MAX, 199));

    let retry = patch(&replica, 1, "n >= 10", change).await;
    assert_eq!((retry.affected, retry.unlisted, retry.log_index), (10_791, 1_199, result.log_index));

    let done = WriteOperation::DeleteFilter(text::parse("state.done = true").unwrap());
    assert_eq!(replica.write(None, done, &all_keys()).await.unwrap().affected, 10_791);
    drop(replica);
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn steps_shrink_for_large_records() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(dir.path()).await;
    let replica = node.replica(1).await.unwrap();
    let records: Vec<Record> = (0..100).map(|key| Record::new(key).field("n", 1)).collect();
    replica.write(None, WriteOperation::Upsert(records.into(), None), &all_keys()).await.unwrap();
    let change = Patch::new(0).set("text", "x".repeat(700_000));
    assert_eq!(patch(&replica, 1, "n = 1", change).await.affected, 100);
    drop(replica);
    node.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expensive_patches_of_a_hot_key_all_finish() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(dir.path()).await;
    let replica = node.replica(1).await.unwrap();
    let ownership = all_keys();
    replica.write(None, WriteOperation::Upsert(vec![Record::new(1)].into(), None), &ownership).await.unwrap();
    // The leader evaluates repeated keys, and each write invalidates the results of all others.
    let writes = (0..20).map(|n| {
        let patches = vec![Patch::new(1).set(&format!("f{n}"), true); 3];
        replica.write(
            None,
            WriteOperation::Patch(patches, Default::default(), Default::default()),
            &ownership,
        )
    });
    assert!(futures::future::join_all(writes).await.into_iter().all(|result| result.unwrap().affected == 3));
    let row = replica.store.row_of(&Record::new(1).key.to_bytes()).unwrap().unwrap();
    assert_eq!(row.decode().unwrap().len(), 20);
    drop(replica);
    node.close().await;
}
