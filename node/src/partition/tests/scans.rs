//! Pages of a scan, and replacements between them.

use std::sync::Arc;
use std::time::Duration;

use flotilla_model::filter::Filter;
use flotilla_model::ids::{Epoch, LogIndex};
use flotilla_model::placement::{CommittedReplacement, Replacements};
use flotilla_model::record::{Key, Record};
use flotilla_query::KeyRange;

use crate::partition::test_node::{FRESH, ReplicaTestNode, all_keys, upsert};
use crate::partition::{Ownership, ReadTerms, RecordParts, ScanQuery, ScanStart};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scan_continues_in_the_state_before_a_replacement() {
    let dir = tempfile::tempdir().unwrap();
    let node = ReplicaTestNode::open(dir.path(), 1).await;
    let replica = node.replica(1).await.unwrap();
    upsert(&replica, 0..10).await.unwrap();
    let scan = async |after: Option<u64>, at: LogIndex, ownership: &Ownership| {
        let start = ScanStart::Key(KeyRange::after(after.map(Key::Number)));
        let parts = RecordParts::default();
        let query = ScanQuery { filter: None, start, limit: 6, parts, keep_view: true, table_schema: None };
        replica.scan(query, ReadTerms { at, fresh: FRESH, ownership }).await.unwrap()
    };
    let first = scan(None, 0, &all_keys()).await;
    assert_eq!((first.records.len(), first.has_more), (6, true));

    let id = (7, 1);
    replica.replace_begin(id, Epoch(1), Filter::Exists("n".into()), &all_keys()).await.unwrap();
    let record = Record::new(20).field("n", 20).vector("default", vec![1.0, 1.0]);
    replica.replace_stage(id, 1, &vec![record].into(), &all_keys()).await.unwrap();
    let committed = vec![CommittedReplacement { generation: 1, id, request: id, content_hash: 0 }];
    let replaces = Arc::new(Replacements { generation: 1, committed, open: Vec::new() });
    let ownership = Ownership { epoch: Epoch(2), replaces, ..all_keys() };
    let applied = replica.replace_settle(id, &ownership).await.unwrap().unwrap();
    assert_eq!((applied.written, applied.removed), (1, 10));

    let last = scan(Some(5), first.at, &ownership).await;
    assert_eq!((last.records.len(), last.has_more, last.at), (4, false, first.at));
    let again = scan(Some(8), first.at, &ownership).await;
    assert_eq!((again.records.len(), again.at), (1, first.at), "the router returned a part of the page");
    assert_eq!(scan(None, 0, &ownership).await.records.len(), 1, "a new scan shows the new set");

    replica.views.evict(Duration::ZERO, true);
    let newer = scan(Some(5), first.at, &ownership).await;
    assert!(newer.at > first.at, "the log index reports the newer state");
    assert_eq!(newer.records.len(), 1);
    drop(replica);
    node.close().await;
}
