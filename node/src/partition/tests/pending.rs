//! Lookups of the records that wait for a derived vector.

use std::sync::Arc;

use flotilla_model::record::Record;
use flotilla_model::schema::Embedding;

use crate::partition::WriteOperation;
use crate::partition::test_node::{ReplicaTestNode, all_keys, upsert};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_records_with_text_and_without_the_vector_are_pending() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::open(dir.path(), 1).await;
    let replica = node.replica(1).await.unwrap();
    let records =
        (0..120_u64).map(|key| Record::new(key).field("text", if key % 2 == 0 { "word" } else { " " }));
    replica
        .write(None, WriteOperation::Upsert(records.collect::<Vec<_>>().into(), None), &all_keys())
        .await
        .unwrap();
    upsert(&replica, 0..20).await.unwrap();
    let mut spec = (*replica.spec()).clone();
    spec.embeddings.insert("default".into(), Embedding { fields: vec!["text".into()], ..Default::default() });
    replica.set_spec(Arc::new(spec));

    let first = replica.pending_records("default", 30, Arc::default()).await.unwrap();
    assert_eq!((first.texts.len(), first.has_more), (30, true));
    let skipped = Arc::new(first.texts.into_iter().map(|(version, key, _)| (version, key)).collect());
    let rest = replica.pending_records("default", 30, skipped).await.unwrap();
    assert_eq!((rest.texts.len(), rest.has_more, rest.pending, rest.embedded), (20, false, 50, 20));

    replica.set_fill_error("default", "down".into());
    assert_eq!(replica.fill_backlog(), Some((50, true)));
    upsert(&replica, 0..120).await.unwrap();
    assert_eq!(replica.embedding_status().await.unwrap()["default"].error, "");
    drop(replica);
    node.close().await;
}
