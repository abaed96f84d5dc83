//! Replies to repeated requests that were decided record by record.

use flotilla_model::patch::Patch;

use super::*;
use crate::machine::RequestId;
use crate::machine::command::{FilterPatch, PatchRow, PatchStep, PayloadRules, WriteCondition};

fn row(key: u64, n: i64) -> StoredRow {
    StoredRow::from_domain(&Record::new(key).field("n", n), &CollectionSpec::default()).unwrap()
}

fn inserts(keys: &[u64]) -> Operation {
    upsert_if(keys.iter().map(|key| (WriteCondition::Absent, row(*key, 1))).collect())
}

impl TestMachine {
    fn request(&mut self, index: LogIndex, serial: u64, body: Operation) -> Reply {
        let request = Some(RequestId::new(5, serial));
        let command = Command::new(COLLECTION, request, body);
        self.machine.apply(index, &command.encode().unwrap()).unwrap()
    }
}

/// Returns (records written, log index, positions of the rejected records).
fn decided_parts(reply: &Reply) -> (u64, LogIndex, Vec<u32>) {
    let Reply::PerRecord { affected, log_index, rejected, .. } = reply else { panic!("{reply:?}") };
    (*affected, *log_index, rejected.iter().map(|(position, _)| *position).collect())
}

#[test]
fn decided_reply_survives_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = open(dir.path());
    replica.apply(1, upsert(3..4));
    let first = replica.request(2, 1, inserts(&[3, 8, 8, 9]));
    assert_eq!(decided_parts(&first), (2, 2, vec![0, 2]));
    let Reply::PerRecord { rejected, .. } = &first else { panic!() };
    assert_eq!((rejected[0].1.version, rejected[1].1.version), (1, 2));
    replica.apply(3, Operation::Delete(DeleteTarget::Keys(vec![3.into(), 8.into()])));
    replica.publish(3);
    replica.seal();
    drop(replica);
    let mut replica = open(dir.path());
    assert_eq!(replica.request(4, 1, inserts(&[3, 8, 8, 9])), first, "restored from the manifest");
    // If the repeated request contains fewer records, the reply covers only those.
    assert_eq!(decided_parts(&replica.request(5, 1, inserts(&[9, 8]))), (2, 2, vec![]));
    assert_eq!(decided_parts(&replica.request(6, 1, inserts(&[3]))), (0, 2, vec![0]));
    assert_eq!(decided_parts(&replica.request(7, 2, inserts(&[3, 9]))), (1, 7, vec![1]), "another request");
}

#[test]
fn evicted_rejections_are_reported_as_lost() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = open(dir.path());
    let key = |n: u64| Key::Text(format!("{n:01000}"));
    let row = |n: u64| StoredRow::from_domain(&Record::new(key(n)), &CollectionSpec::default()).unwrap();
    let batch = || upsert_if((0..1_000).map(|n| (WriteCondition::Absent, row(n))).collect());
    assert_eq!(decided_parts(&replica.request(1, 1, batch())).0, 1_000);
    for serial in 2..=5 {
        assert_eq!(decided_parts(&replica.request(serial, serial, batch())).2.len(), 1_000);
    }
    assert_eq!(decided_parts(&replica.request(6, 1, batch())).0, 1_000, "it had no rejected records");
    assert_eq!(replica.request(7, 2, batch()), Reply::Rejected(Rejection::ResultForgotten { serial: 2 }));
    assert_eq!(decided_parts(&replica.request(8, 5, batch())).2.len(), 1_000);
    replica.publish(8);
    replica.seal();
    drop(replica);
    let mut replica = open(dir.path());
    assert_eq!(replica.request(9, 2, batch()), Reply::Rejected(Rejection::ResultForgotten { serial: 2 }));
    assert_eq!(decided_parts(&replica.request(10, 5, batch())).2.len(), 1_000);
}

#[test]
fn patch_by_filter_is_bounded_and_deduplicated() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = open(dir.path());
    let rules = || PayloadRules::default();
    let all = |edit: &Patch| {
        Operation::Patch(
            PatchTarget::Matching(
                FilterPatch { filter: Filter::Exists("n".into()), edit: edit.edit.clone(), layout: 0 },
                None,
            ),
            rules(),
        )
    };
    replica.apply(1, upsert(0..50));
    let deep = Patch::new(0).set("n.below", 1);
    let reply = replica.request(2, 1, all(&deep));
    let Reply::PerRecord { affected: 0, rejected, unlisted: 0, .. } = &reply else { panic!("{reply:?}") };
    assert_eq!(rejected.len(), 50);
    assert!(rejected[0].1.reason.contains("which is not a map"), "{rejected:?}");
    assert_eq!(decided_parts(&replica.request(3, 2, all(&Patch::new(0).set("m", 1)))), (50, 3, vec![]));
    assert_eq!(replica.request(4, 1, all(&deep)), reply);
    for first in (50..10_050).step_by(1_000) {
        replica.apply(5 + first / 1_000, upsert(first..first + 1_000));
    }
    let Reply::Rejected(Rejection::LimitExceeded { field, reason }) = replica.request(20, 3, all(&deep))
    else {
        panic!()
    };
    assert_eq!((field.as_str(), reason.contains("10050 records")), ("matching.filter", true), "{reason}");
    assert_eq!(decided_parts(&replica.request(21, 2, all(&Patch::new(0).set("m", 1)))), (50, 3, vec![]));
    let patches = vec![PatchRow {
        key: vec![9, 9],
        edit: deep.edit.clone(),
        vectors: vec![],
        unset_vectors: vec![],
        if_version: None,
    }];
    let reply = replica.request(22, 4, patch_keys(patches, rules()));
    assert_eq!(decided_parts(&reply), (0, 22, vec![0]), "an invalid key has no record");
}

fn patch_step(layout: u64, step: PatchStep) -> Operation {
    let edit = Patch::new(0).set("m", 1).edit;
    let patch = FilterPatch { filter: Filter::Exists("n".into()), edit, layout };
    Operation::Patch(PatchTarget::Matching(patch, Some(step)), PayloadRules::default())
}

#[test]
fn patch_steps_test_the_filter_and_stop_after_the_last_step() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = open(dir.path());
    replica.apply(1, upsert(0..4));
    let without_field = StoredRow::from_domain(&Record::new(1), &CollectionSpec::default()).unwrap();
    replica.apply(2, Operation::Upsert(vec![without_field].into()));
    let first = PatchStep::Change(vec![0.into(), 1.into(), 9.into()]);
    assert_eq!(decided_parts(&replica.request(3, 1, patch_step(0, first))), (1, 3, vec![]));
    let after_move = patch_step(1, PatchStep::Change(vec![2.into()]));
    assert_eq!(replica.request(4, 1, after_move), Reply::Rejected(Rejection::Moved));
    let finish = patch_step(0, PatchStep::Finish { affected: 1, rejected: 0 });
    assert_eq!(decided_parts(&replica.request(5, 1, finish)), (1, 5, vec![]));

    // The steps of a duplicate call.
    let late = patch_step(0, PatchStep::Change(vec![3.into()]));
    assert_eq!(decided_parts(&replica.request(6, 1, late)).0, 0);
    let finish = patch_step(0, PatchStep::Finish { affected: 7, rejected: 0 });
    assert_eq!(decided_parts(&replica.request(7, 1, finish)), (1, 5, vec![]));
}
