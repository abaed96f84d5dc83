//! Hand-written histories: unusual but valid ones, and one for each kind of violation.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::{Register, at_index, delete, done, read, unknown, upsert};
use crate::checker::{check, durable, indexes, linear, sessions};
use crate::history::{Call, Freshness, History, Operation, OperationKind, Outcome, Position, Precondition};
use crate::seed::generator;

fn history(operations: Vec<Operation>) -> History {
    History { operations, ..History::default() }
}

fn passes(operations: Vec<Operation>) {
    check(&history(operations)).unwrap();
}

/// Asserts that the checkers reject the history with an error that contains `words`, and that no valid order
/// exists.
fn fails(operations: Vec<Operation>, words: &str) {
    let error = check(&history(operations.clone())).unwrap_err();
    assert!(error.contains(words), "{error}");
    assert!(linear::check(&operations).is_err(), "the search finds a valid order despite the error: {error}");
}

#[test]
fn concurrent_operations_take_effect_in_any_order() {
    passes(vec![done(0, 10, upsert(1)), done(0, 10, upsert(2)), done(11, 12, read(Some(1)))]);
    passes(vec![done(0, 10, upsert(1)), done(0, 10, upsert(2)), done(11, 12, read(Some(2)))]);
    passes(vec![done(0, 10, upsert(1)), done(2, 3, read(None)), done(4, 5, read(Some(1)))]);
    passes(vec![done(0, 10, upsert(1)), done(5, 10, delete()), done(10, 11, read(None))]);
    // Operations with touching intervals count as concurrent.
    passes(vec![done(0, 10, upsert(1)), done(10, 20, read(None))]);
}

#[test]
fn write_of_unknown_outcome_may_take_effect_later() {
    passes(vec![unknown(0, upsert(1)), done(5, 6, read(None))]);
    passes(vec![unknown(0, upsert(1)), done(5, 6, read(None)), done(7, 8, read(Some(1)))]);
    passes(vec![unknown(0, upsert(1)), done(5, 6, upsert(2)), done(7, 8, read(Some(1)))]);
    passes(vec![
        done(0, 1, upsert(1)),
        unknown(2, delete()),
        done(5, 6, read(Some(1))),
        done(7, 8, read(None)),
    ]);
    // It takes effect only once.
    fails(
        vec![
            unknown(0, upsert(1)),
            done(5, 6, read(Some(1))),
            done(7, 8, upsert(2)),
            done(9, 10, read(Some(2))),
            done(11, 12, read(Some(1))),
        ],
        "not linearizable",
    );
}

#[test]
fn search_handles_many_unknown_outcomes() {
    let mut operations: Vec<Operation> = (0..200).map(|n| unknown(n, upsert(1_000 + n))).collect();
    operations.extend((0..200).map(|n| unknown(n, delete())));
    for n in 0..200 {
        operations.push(done(1_000 + n * 10, 1_001 + n * 10, upsert(n)));
        operations.push(done(1_003 + n * 10, 1_004 + n * 10, read(Some(n))));
        operations.push(done(1_006 + n * 10, 1_007 + n * 10, read(None)));
    }
    passes(operations);
}

#[test]
fn lost_write_is_detected() {
    let words = "acknowledged write is lost";
    fails(vec![done(0, 1, upsert(1)), done(2, 3, read(None))], words);
    fails(vec![done(0, 1, upsert(1)), done(2, 3, upsert(2)), done(4, 5, read(Some(1)))], words);
    // An earlier delete does not explain the lost write.
    fails(vec![done(0, 1, delete()), done(2, 3, upsert(1)), done(4, 5, read(None))], words);
}

#[test]
fn restored_deleted_record_is_detected() {
    let words = "a deleted record came back";
    fails(vec![done(0, 1, upsert(1)), done(2, 3, delete()), done(4, 5, read(Some(1)))], words);
    let mut deleted = vec![done(0, 1, upsert(1)), done(2, 3, delete()), done(4, 5, read(None))];
    passes(deleted.clone());
    deleted.push(done(6, 7, read(Some(1))));
    fails(deleted, words);
}

#[test]
fn values_never_written_are_detected() {
    fails(vec![done(0, 1, upsert(1)), done(2, 3, read(Some(9)))], "never written");
    fails(vec![done(0, 1, read(Some(1))), done(2, 3, upsert(1))], "before it was written");
    let refused = Operation { outcome: Outcome::Failed, ..done(0, 1, upsert(1)) };
    passes(vec![refused, done(2, 3, read(None))]);
    fails(vec![refused, done(2, 3, read(Some(1)))], "never written");
}

#[test]
fn conflicting_read_orders_are_detected() {
    // Readers see two concurrent writes in different orders.
    let split = vec![
        done(0, 100, upsert(1)),
        done(0, 100, upsert(2)),
        done(10, 20, read(Some(1))),
        done(30, 40, read(Some(2))),
        done(50, 60, read(Some(1))),
    ];
    assert!(durable::check(&split).is_ok());
    fails(split, "not linearizable");
    // Two deletes of one record both report that the record existed.
    let existed = OperationKind::Delete { existed: Some(true) };
    fails(vec![done(0, 1, upsert(1)), done(2, 3, existed), done(2, 3, existed)], "not linearizable");
    let absent = OperationKind::Delete { existed: Some(false) };
    passes(vec![done(0, 1, upsert(1)), done(2, 3, existed), done(2, 3, absent)]);
    // A write of unknown outcome explains the second delete.
    passes(vec![done(0, 1, upsert(1)), unknown(0, upsert(2)), done(2, 3, existed), done(4, 5, existed)]);
}

fn refused(expect: Precondition, existed: bool) -> OperationKind {
    OperationKind::ConditionFailed { expect, existed }
}

#[test]
fn conditional_writes_match_the_record() {
    let upsert_if = |value, expect| OperationKind::UpsertIf(value, expect);
    let first = done(0, 1, upsert(1));
    // One write is applied, and the opposite one is refused.
    passes(vec![
        done(0, 1, upsert_if(1, Precondition::Absent)),
        done(2, 3, refused(Precondition::Absent, true)),
    ]);
    passes(vec![done(0, 1, refused(Precondition::Present, false)), done(2, 3, upsert(1))]);
    passes(vec![first, done(2, 3, upsert_if(2, Precondition::Present)), done(4, 5, read(Some(2)))]);
    passes(vec![
        first,
        done(2, 3, upsert_if(2, Precondition::Value(1))),
        done(4, 5, refused(Precondition::Value(1), true)),
    ]);
    // Writes that were applied although their condition did not hold.
    fails(vec![first, done(2, 3, upsert_if(2, Precondition::Absent))], "not linearizable");
    fails(vec![done(0, 1, upsert_if(1, Precondition::Present))], "not linearizable");
    fails(
        vec![first, done(2, 3, upsert(2)), done(4, 5, upsert_if(3, Precondition::Value(1)))],
        "not linearizable",
    );
    // Writes that were refused although their condition held, for example because of a first attempt of the
    // same write.
    fails(vec![first, done(2, 3, refused(Precondition::Value(1), true))], "not linearizable");
    fails(vec![first, done(2, 3, refused(Precondition::Present, false))], "not linearizable");
    fails(vec![first, done(2, 3, refused(Precondition::Value(9), false))], "not linearizable");
    // A refused write changes nothing. If two writes require the same version, one of them is refused.
    fails(
        vec![first, done(2, 3, refused(Precondition::Absent, true)), done(4, 5, read(Some(2)))],
        "never written",
    );
    let both = |second| vec![first, done(2, 9, upsert_if(2, Precondition::Value(1))), done(2, 9, second)];
    passes(both(refused(Precondition::Value(1), true)));
    fails(both(upsert_if(3, Precondition::Value(1))), "not linearizable");
    // A write of unknown outcome may have been applied if its condition held.
    let open = |expect| vec![first, unknown(2, upsert_if(2, expect)), done(4, 5, read(Some(2)))];
    passes(open(Precondition::Value(1)));
    passes(open(Precondition::Present));
    fails(open(Precondition::Absent), "not linearizable");
    passes(
        [&open(Precondition::Absent)[..1], &[unknown(2, delete())], &open(Precondition::Absent)[1..]]
            .concat(),
    );
    // Two writes of unknown outcome. The second one requires the first.
    let chain =
        |expect| vec![unknown(0, upsert(1)), unknown(0, upsert_if(2, expect)), done(4, 5, read(Some(2)))];
    passes(chain(Precondition::Value(1)));
    fails(chain(Precondition::Value(7)), "not linearizable");
}

#[test]
fn versions_of_moved_keys_are_ignored() {
    let write = |expect| done(4, 5, OperationKind::UpsertIf(3, expect));
    let moved =
        |last| vec![at_index(done(0, 1, upsert(1)), 3, 10), at_index(done(2, 3, upsert(2)), 4, 10), last];
    passes(moved(write(Precondition::Value(1))));
    passes(moved(done(4, 5, refused(Precondition::Value(2), true))));
    fails(moved(write(Precondition::Absent)), "not linearizable");
    let stayed = vec![
        at_index(done(0, 1, upsert(1)), 3, 10),
        at_index(done(2, 3, upsert(2)), 3, 11),
        write(Precondition::Value(1)),
    ];
    fails(stayed, "not linearizable");
}

/// Partition 3 receives half of a batch with the keys 7 and 12 at index 50. Then key 7 moves there, and its
/// half gets index 84.
#[test]
fn log_index_of_split_call_is_ignored() {
    let with_version = |version, operation| Operation { version: Some(version), ..operation };
    let batch = at_index(done(0, 9, upsert(1)), 3, 84);
    let on_other_key = |operation| Operation { key: 12, ..operation };
    let operations = vec![
        batch,
        at_index(with_version(84, done(10, 11, read(Some(1)))), 3, 90),
        on_other_key(batch),
        on_other_key(at_index(done(4, 5, upsert(2)), 3, 61)),
        on_other_key(at_index(with_version(61, done(10, 11, read(Some(2)))), 3, 90)),
    ];
    let error = check(&history(operations.clone())).unwrap_err();
    assert!(error.contains("returns the record of index 61 and misses 84: key 12"), "{error}");
    check(&History { moved_keys: [7].into(), ..history(operations.clone()) }).unwrap();
    check(&History { moved_keys: [8].into(), ..history(operations) }).unwrap_err();
}

#[test]
fn patch_changes_only_existing_records() {
    let patch = |value| OperationKind::Patch(value, Precondition::Present);
    let with_base = |base, operation| Operation { base: Some(base), ..operation };
    let first = [done(0, 1, upsert(1)), done(2, 3, patch(2))];
    let with = |more: &[Operation]| [&first[..], more].concat();
    passes(with(&[with_base(1, done(4, 5, read(Some(2))))]));
    passes(with(&[with_base(3, done(6, 7, read(Some(3)))), done(4, 5, upsert(3))]));
    fails(with(&[done(4, 5, read(Some(1)))]), "acknowledged write is lost");
    fails(with(&[done(4, 5, read(None))]), "acknowledged write is lost");
    // Records that mix two writes.
    fails(with(&[with_base(2, done(4, 5, read(Some(2))))]), "a record mixes two writes");
    fails(with(&[with_base(7, done(4, 5, read(Some(2))))]), "a record mixes two writes");
    let replaced = [done(0, 1, upsert(1)), done(2, 3, upsert(2)), done(4, 5, patch(3))];
    passes([&replaced[..], &[with_base(2, done(6, 7, read(Some(3))))]].concat());
    let words = "a patch restored data that an upsert had replaced";
    fails([&replaced[..], &[with_base(1, done(6, 7, read(Some(3))))]].concat(), words);
    // A patch without a record.
    fails(vec![done(0, 1, patch(1))], "not linearizable");
    let deleted = [first[0], done(2, 3, delete())];
    fails([&deleted[..], &[unknown(4, patch(2)), done(6, 7, read(Some(2)))]].concat(), "not linearizable");
    let restored = [unknown(4, patch(2)), with_base(1, done(6, 7, read(Some(2))))];
    fails([&deleted[..], &restored].concat(), "a patch restored a deleted record");
    // An upsert of unknown outcome that is visible only as the base of a patch.
    let below =
        |base| vec![unknown(0, upsert(1)), done(2, 3, patch(2)), with_base(base, done(4, 5, read(Some(2))))];
    passes(below(1));
    fails([&below(1)[..], &[with_base(2, done(6, 7, read(Some(2))))]].concat(), "a record mixes two writes");
    let both = [unknown(0, upsert(1)), unknown(0, upsert(4)), done(2, 3, patch(2))];
    let seen = [with_base(1, done(4, 5, read(Some(2)))), with_base(4, done(6, 7, read(Some(2))))];
    fails([&both[..], &seen].concat(), "not linearizable");
}

#[test]
fn record_expires_once_and_not_early() {
    let expires = |from, value| unknown(from, OperationKind::Expire(value));
    let first = [done(0, 1, upsert(1)), expires(50, 1)];
    let with = |more: &[Operation]| [&first[..], more].concat();
    passes(with(&[done(40, 45, read(Some(1))), done(60, 61, read(Some(1))), done(62, 63, read(None))]));
    passes(with(&[done(45, 50, read(None))]));
    fails(with(&[done(40, 45, read(None))]), "acknowledged write is lost");
    fails(with(&[done(60, 61, read(None)), done(62, 63, read(Some(1)))]), "not linearizable");
    // A new upsert sets another expiry time or none. A patch keeps the expiry time.
    fails(with(&[done(10, 11, upsert(2)), done(60, 61, read(None))]), "acknowledged write is lost");
    passes(with(&[done(10, 11, upsert(2)), expires(55, 2), done(60, 61, read(None))]));
    passes(with(&[
        done(10, 11, upsert(2)),
        done(12, 13, upsert(3)),
        expires(55, 3),
        done(60, 61, read(None)),
    ]));
    let patched = done(10, 11, OperationKind::Patch(2, Precondition::Present));
    passes(with(&[patched, done(60, 61, read(None))]));
    fails(with(&[patched, done(40, 41, read(None))]), "acknowledged write is lost");
    passes(with(&[
        done(60, 61, OperationKind::UpsertIf(2, Precondition::Absent)),
        done(62, 63, read(Some(2))),
    ]));
    fails(with(&[done(40, 41, OperationKind::UpsertIf(2, Precondition::Absent))]), "not linearizable");
}

#[test]
fn refused_write_matches_record_at_its_index() {
    let refused = |index, version, existed| Operation {
        version,
        ..at_index(done(9, 10, refused(Precondition::Value(9), existed)), 3, index)
    };
    let with = |last| {
        let writes = [
            at_index(done(0, 1, upsert(1)), 3, 10),
            at_index(done(2, 3, OperationKind::Patch(2, Precondition::Present)), 3, 20),
        ];
        indexes::check_key(&[&writes[..], &[at_index(done(4, 5, delete()), 3, 30), last]].concat())
    };
    with(refused(19, Some(10), true)).unwrap();
    with(refused(20, Some(20), true)).unwrap();
    with(refused(31, None, false)).unwrap();
    for (last, words) in [
        (refused(9, Some(10), true), "beyond"),
        (refused(21, Some(10), true), "misses 20"),
        (refused(31, Some(20), true), "misses 30"),
        (refused(21, None, false), "misses a record"),
    ] {
        let error = with(last).unwrap_err();
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn stale_reads_are_legal_within_requested_freshness() {
    let stale = |freshness| {
        vec![
            done(0, 1, upsert(1)),
            done(2, 3, upsert(2)),
            done(14, 15, OperationKind::Read(Some(1), freshness)),
        ]
    };
    passes(stale(Freshness::Any));
    passes(stale(Freshness::Bounded(Duration::from_micros(12))));
    fails(stale(Freshness::Bounded(Duration::from_micros(10))), "acknowledged write is lost");
    fails(stale(Freshness::Linearizable), "acknowledged write is lost");
    let unwritten = vec![done(0, 1, upsert(1)), done(2, 3, OperationKind::Read(Some(5), Freshness::Any))];
    fails(unwritten, "never written");
}

#[test]
fn read_matches_its_log_index() {
    let any = |value| OperationKind::Read(value, Freshness::Any);
    let versioned = |index, operation| Operation { version: Some(index), ..operation };
    let writes = || {
        vec![
            at_index(done(0, 1, upsert(1)), 3, 10),
            at_index(done(2, 3, upsert(2)), 3, 20),
            at_index(done(4, 5, delete()), 3, 30),
        ]
    };
    let with = |operation| {
        let mut operations = writes();
        operations.push(operation);
        indexes::check_key(&operations)
    };
    for (value, index) in [(None, 9), (Some(1), 10), (Some(1), 19), (Some(2), 29), (None, 30), (None, 99)] {
        with(at_index(done(9, 10, any(value)), 3, index)).unwrap();
    }
    for (value, index, words) in [
        (Some(1), 9, "beyond"),
        (Some(1), 20, "misses 20"),
        (Some(2), 30, "misses 30"),
        (None, 10, "misses a record"),
    ] {
        let error = with(at_index(done(9, 10, any(value)), 3, index)).unwrap_err();
        assert!(error.contains(words), "{error}");
    }
    // Indexes of another partition are not comparable.
    with(at_index(done(9, 10, any(Some(1))), 4, 99)).unwrap();
    let twice = with(at_index(versioned(11, done(9, 10, any(Some(1)))), 3, 12)).unwrap_err();
    assert!(twice.contains("applied at two log indexes"), "{twice}");
}

fn call(invoked: u64, returned: u64, freshness: Option<Freshness>, token: u64, index: u64) -> Call {
    let position = |index| Position { partition: 3, index };
    Call {
        client: 1,
        verb: "call",
        invoked,
        returned,
        outcome: Outcome::Done,
        freshness,
        tokens: vec![position(token)],
        coverage: vec![position(index)],
        error: None,
    }
}

#[test]
fn reads_respect_tokens_and_acknowledged_indexes() {
    let write = call(0, 5, None, 0, 50);
    let check_calls =
        |read| indexes::check_calls(&History { calls: vec![write.clone(), read], ..History::default() });
    check_calls(call(6, 7, Some(Freshness::Linearizable), 0, 50)).unwrap();
    check_calls(call(5, 7, Some(Freshness::Linearizable), 0, 49)).unwrap();
    check_calls(call(6, 7, Some(Freshness::Any), 0, 49)).unwrap();
    check_calls(call(6, 7, Some(Freshness::Any), 49, 49)).unwrap();
    let stale = check_calls(call(6, 7, Some(Freshness::Linearizable), 0, 49)).unwrap_err();
    assert!(stale.contains("not linearizable: index 50"), "{stale}");
    let backward = check_calls(call(6, 7, Some(Freshness::Any), 50, 49)).unwrap_err();
    assert!(backward.contains("below its token 50"), "{backward}");
}

#[test]
fn log_only_grows() {
    let check_calls =
        |calls: [Call; 2]| indexes::check_calls(&History { calls: calls.to_vec(), ..History::default() });
    let linearizable = Some(Freshness::Linearizable);
    // An index that a stale read returned is committed. A later linearizable read is not below it, and a
    // later write is above it.
    let stale = call(0, 5, Some(Freshness::Any), 0, 50);
    check_calls([stale.clone(), call(6, 7, linearizable, 0, 50)]).unwrap();
    check_calls([stale.clone(), call(6, 7, None, 0, 51)]).unwrap();
    check_calls([stale.clone(), call(5, 7, None, 0, 50)]).unwrap();
    let below = check_calls([stale.clone(), call(6, 7, linearizable, 0, 49)]).unwrap_err();
    assert!(below.contains("not linearizable: index 50"), "{below}");
    let same_index = check_calls([stale, call(6, 7, None, 0, 50)]).unwrap_err();
    assert!(same_index.contains("the log does not grow: index 50"), "{same_index}");
    let lost = check_calls([call(0, 5, None, 0, 50), call(6, 7, None, 0, 49)]).unwrap_err();
    assert!(lost.contains("the log does not grow"), "{lost}");
}

#[test]
fn session_reads_do_not_go_back() {
    let by_client = |client, operation: Operation| Operation { client, ..operation };
    let session = |value| OperationKind::Read(value, Freshness::Session);
    let check_sessions = |operations: &[Operation]| sessions::check(operations);
    let written = [by_client(1, done(0, 1, upsert(1))), by_client(1, done(2, 3, upsert(2)))];
    let with = |more: &[Operation]| check_sessions(&[&written[..], more].concat());
    with(&[by_client(1, done(4, 5, session(Some(2))))]).unwrap();
    // Another client has observed no write.
    with(&[by_client(2, done(4, 5, session(Some(1)))), by_client(2, done(6, 7, session(None)))]).unwrap_err();
    with(&[by_client(2, done(4, 5, session(None))), by_client(2, done(6, 7, session(Some(1))))]).unwrap();
    // The client's own write, and a value that it has read.
    assert!(with(&[by_client(1, done(4, 5, session(Some(1))))]).unwrap_err().contains("goes back"));
    assert!(with(&[by_client(1, done(4, 5, session(None)))]).unwrap_err().contains("goes back"));
    let seen = by_client(2, done(4, 5, read(Some(2))));
    assert!(with(&[seen, by_client(2, done(6, 7, session(Some(1))))]).unwrap_err().contains("goes back"));
    // Another client may have deleted the record.
    with(&[by_client(3, unknown(4, delete())), by_client(1, done(5, 6, session(None)))]).unwrap();
    let deleted = by_client(1, done(4, 5, delete()));
    assert!(with(&[deleted, by_client(1, done(6, 7, session(Some(2))))]).unwrap_err().contains("goes back"));
    // Concurrent writes may be in either order.
    let concurrent = [by_client(1, done(0, 9, upsert(1))), by_client(2, done(0, 9, upsert(2)))];
    check_sessions(&[&concurrent[..], &[by_client(1, done(10, 11, session(Some(2))))]].concat()).unwrap();
    check_sessions(&[&concurrent[..], &[by_client(2, done(10, 11, session(Some(1))))]].concat()).unwrap();
}

#[test]
fn invalid_answer_is_detected() {
    let invalid = History { invalid_answers: vec!["a record mixes two writes".into()], ..History::default() };
    assert!(check(&invalid).unwrap_err().contains("two writes"));
}

/// Simulates a correct store. Each operation takes effect within its interval, and some answers never arrive.
pub(super) fn simulated(seed: u64) -> Vec<Operation> {
    let mut rng = generator(seed);
    let mut clients = [0; 8];
    let mut moments: Vec<(u64, Operation)> = Vec::new();
    for n in 0..400 {
        let client = rng.random_range(0..clients.len());
        let begin = clients[client] + rng.random_range(1..20);
        let moment = begin + rng.random_range(0..30);
        let end = begin + 30 + rng.random_range(0..10);
        clients[client] = end;
        let kind = match rng.random_range(0..21) {
            0..6 => upsert(n),
            20 => OperationKind::Expire(rng.random_range(0..=n)),
            6 => OperationKind::UpsertIf(
                n,
                [Precondition::Absent, Precondition::Present][rng.random_range(0..2)],
            ),
            7 => OperationKind::UpsertIf(n, Precondition::Value(rng.random_range(0..=n))),
            8 | 9 => OperationKind::Patch(n, Precondition::Present),
            10 | 11 => delete(),
            _ => read(None),
        };
        let is_expiry = matches!(kind, OperationKind::Expire(_));
        let is_answered =
            !is_expiry && (matches!(kind, OperationKind::Read(..)) || rng.random_range(0..12) != 0);
        let operation = if is_answered { done(begin, end, kind) } else { unknown(begin, kind) };
        // An unanswered operation may take effect much later, or never.
        let late = if is_answered { 0 } else { [0, 500, u64::MAX / 2][rng.random_range(0..3)] };
        moments.push((moment + late, operation));
    }
    moments.sort_by_key(|(moment, _)| *moment);
    let mut register = Register::default();
    let apply = |(_, mut operation): (u64, Operation)| {
        let existed = register != Register::default();
        match &mut operation.kind {
            OperationKind::Delete { existed: reported } => {
                *reported = (operation.outcome == Outcome::Done).then_some(existed);
            }
            OperationKind::Read(value, _) => (*value, operation.base) = register.read_result(),
            _ => {}
        }
        match (operation.kind, register.after(&operation)) {
            (_, Some(after)) => register = after,
            (OperationKind::UpsertIf(_, expect) | OperationKind::Patch(_, expect), None)
                if operation.outcome == Outcome::Done =>
            {
                operation.kind = OperationKind::ConditionFailed { expect, existed };
            }
            (_, None) => {}
        }
        operation
    };
    moments.into_iter().map(apply).collect()
}

/// Makes one read return a value that an acknowledged write had replaced. Returns `None` if no read is
/// suitable.
pub(super) fn with_lost_write(mut operations: Vec<Operation>, rng: &mut SmallRng) -> Option<Vec<Operation>> {
    let from = rng.random_range(0..operations.len());
    let (n, older) =
        (from..operations.len()).find_map(|n| Some((n, older_value(&operations, &operations[n])?)))?;
    operations[n].kind = read(Some(older));
    operations[n].base = None;
    Some(operations)
}

/// Returns a value that is certainly older than the value of this read.
fn older_value(operations: &[Operation], read: &Operation) -> Option<u64> {
    let OperationKind::Read(Some(current), _) = read.kind else { return None };
    let is_before = |o: &&Operation, time| o.outcome == Outcome::Done && o.returned < time;
    let write = operations
        .iter()
        .find(|o| o.kind.written_value() == Some(current))
        .filter(|o| is_before(o, read.invoked))?;
    operations.iter().rev().filter(|o| is_before(o, write.invoked)).find_map(|o| o.kind.written_value())
}

#[test]
fn long_valid_histories_pass_and_damaged_ones_fail() {
    let mut damaged = 0;
    for seed in 0..16 {
        let operations = simulated(seed);
        passes(operations.clone());
        let mut rng = generator(seed ^ 0xbad);
        if let Some(operations) = with_lost_write(operations, &mut rng) {
            fails(operations, ": key 7");
            damaged += 1;
        }
    }
    assert!(damaged >= 10, "only {damaged} histories were damaged");
}
