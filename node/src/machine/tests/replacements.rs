//! Replacements: which records stay, which are removed, and the state after a restart.

use flotilla_model::ids::Epoch;
use flotilla_model::placement::ReplacementId;

use super::*;
use crate::machine::replacements::{AppliedReplacement, ReplaceRejection, ReplacementStep};

const A: ReplacementId = (1, 1);
const B: ReplacementId = (2, 1);

fn rows(keys: std::ops::Range<u64>, of: i64, n: i64) -> Vec<StoredRow> {
    let spec = CollectionSpec::default();
    let record = |key| Record::new(key).field("of", of).field("n", n);
    keys.map(|key| StoredRow::from_domain(&record(key), &spec).unwrap()).collect()
}

fn begin(id: ReplacementId, of: i64) -> Operation {
    let filter = Filter::Equal("of".into(), of.into());
    Operation::Replace(ReplacementStep::Begin { id, epoch: Epoch(1), filter, fields: BTreeMap::new() })
}

fn stage(id: ReplacementId, sequence: u64, rows: Vec<StoredRow>) -> Operation {
    Operation::Replace(ReplacementStep::Stage { id, sequence, rows })
}

fn settle(id: ReplacementId, generation: u64) -> Operation {
    Operation::Replace(ReplacementStep::Settle { id, generation })
}

fn rejected(rejection: ReplaceRejection) -> Reply {
    Reply::Rejected(Rejection::Replace(rejection))
}

/// Returns the stored records as (key, `of`, `n`).
fn stored_records(replica: &TestMachine) -> Vec<(u64, i64, i64)> {
    let view = replica.store.view();
    let mut found = Vec::new();
    for segment in view.segments() {
        for row in segment.live_rows() {
            let Key::Number(key) = segment.key(row).unwrap() else { panic!("unexpected text key") };
            let payload = segment.payload(row).unwrap();
            let number = |field: &str| match payload[field] {
                flotilla_model::record::Value::Int(number) => number,
                ref other => panic!("{other:?}"),
            };
            found.push((key, number("of"), number("n")));
        }
    }
    found.sort_unstable();
    found
}

fn written(replica: &mut TestMachine, index: LogIndex, body: Operation) -> u64 {
    match replica.apply(index, body) {
        Reply::Written { affected, log_index, .. } if log_index == index => affected,
        other => panic!("{other:?}"),
    }
}

#[test]
fn replacement_is_atomic_and_keeps_newer_records() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = open(dir.path());
    replica.apply(1, Operation::Upsert(rows(0..6, 7, 0).into()));
    replica.apply(2, Operation::Upsert(rows(10..12, 8, 0).into()));
    replica.publish(2);
    replica.seal();
    assert_eq!(written(&mut replica, 3, begin(A, 7)), 0);
    assert_eq!(written(&mut replica, 4, stage(A, 1, rows(4..7, 7, 1))), 3);
    // Key 10 moves from the other set to this one. Keys 3 and 5 are written after `Begin`, so they stay
    // unchanged.
    replica.apply(5, Operation::Upsert(rows(5..6, 7, 9).into()));
    replica.apply(6, Operation::Upsert(rows(3..4, 7, 9).into()));
    assert_eq!(written(&mut replica, 7, stage(A, 2, rows(10..11, 7, 1))), 1);
    replica.publish(7);
    let before = stored_records(&replica);
    assert_eq!(before.len(), 8, "staged records are not visible");
    assert_eq!(replica.store.view().presence().generation, 0);
    assert_eq!(written(&mut replica, 8, settle(A, 1)), 1);
    assert_eq!(stored_records(&replica), before, "not visible before the publish");
    replica.publish(8);
    assert_eq!(replica.store.view().presence().generation, 1);
    assert_eq!(
        stored_records(&replica),
        [(3, 7, 9), (4, 7, 1), (5, 7, 9), (6, 7, 1), (10, 7, 1), (11, 8, 0)]
    );
    let done = replica.machine.published_state().replaces.borrow().done.to_vec();
    assert_eq!(
        done,
        [AppliedReplacement { id: A, written: 3, inserted: 1, removed: 3, index: 8, unchanged: 0, kept: 2 }]
    );
    assert_eq!(replica.digest(9, false), recount(&replica.store.view()).unwrap());
    // Repeated steps change nothing.
    assert_eq!(written(&mut replica, 10, settle(A, 1)), 1);
    assert_eq!(written(&mut replica, 11, begin(A, 7)), 1);
    assert_eq!(replica.apply(12, stage(A, 1, rows(0..1, 7, 1))), rejected(ReplaceRejection::Unknown));
    replica.publish(12);
    assert_eq!(stored_records(&replica).len(), 6);
}

#[test]
fn later_replacement_wins() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = open(dir.path());
    replica.apply(1, Operation::Upsert(rows(0..3, 7, 0).into()));
    replica.apply(2, begin(A, 7));
    replica.apply(3, begin(B, 7));
    assert_eq!(replica.apply(4, stage(A, 2, rows(1..4, 7, 1))), rejected(ReplaceRejection::OutOfOrder));
    assert_eq!(written(&mut replica, 5, stage(A, 1, rows(1..4, 7, 1))), 3);
    assert_eq!(written(&mut replica, 6, stage(A, 1, rows(1..4, 7, 1))), 0);
    assert_eq!(written(&mut replica, 7, stage(B, 1, rows(2..6, 7, 2))), 4);
    // The partition has no staged records of this replacement, so only its generation changes.
    assert_eq!(written(&mut replica, 8, settle((9, 9), 1)), 1);
    assert_eq!(written(&mut replica, 9, settle(B, 2)), 2);
    replica.publish(9);
    assert_eq!(stored_records(&replica), [(2, 7, 2), (3, 7, 2), (4, 7, 2), (5, 7, 2)]);
    assert_eq!(written(&mut replica, 10, settle(A, 3)), 3);
    replica.publish(10);
    assert_eq!(stored_records(&replica), [(1, 7, 1), (2, 7, 1), (3, 7, 1)]);
    assert!(!replica.machine.published_state().replaces.borrow().staged.iter().any(|_| true));
}

#[test]
fn staged_records_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = open(dir.path());
    replica.apply(1, Operation::Upsert(rows(0..3, 7, 0).into()));
    replica.apply(2, begin(A, 7));
    replica.apply(3, stage(A, 1, rows(2..5, 7, 1)));
    replica.apply(4, begin(B, 7));
    replica.publish(4);
    replica.seal();
    drop(replica);
    let mut replica = open(dir.path());
    let staged: Vec<_> =
        replica.machine.published_state().replaces.borrow().staged.iter().map(|s| (s.0, s.2)).collect();
    assert_eq!(staged, [(A, 1), (B, 0)]);
    replica.apply(5, Operation::Replace(ReplacementStep::Forget { ids: vec![B] }));
    assert_eq!(replica.apply(6, stage(B, 1, Vec::new())), rejected(ReplaceRejection::Unknown));
    replica.apply(7, stage(A, 2, rows(8..9, 7, 1)));
    replica.apply(8, settle(A, 1));
    replica.publish(8);
    replica.seal();
    drop(replica);
    let replica = open(dir.path());
    assert_eq!(stored_records(&replica), [(2, 7, 1), (3, 7, 1), (4, 7, 1), (8, 7, 1)]);
    assert_eq!(replica.store.view().presence().generation, 1);
    assert_eq!(replica.machine.published_state().replaces.borrow().done.len(), 1);
}
