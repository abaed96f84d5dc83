//! Tests of the checker `sets`: unusual but valid answers, each kind of violation, and a correct store under
//! concurrency.

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::{Register, delete, done, read, unknown, upsert};
use crate::checker::sets;
use crate::history::{
    Freshness, History, Key, Operation, OperationKind, Outcome, Precondition, SetAnswer, SetResult,
};
use crate::seed::generator;

fn on_key(key: Key, operation: Operation) -> Operation {
    Operation { key, ..operation }
}

fn answer(invoked: u64, returned: u64, seen: SetResult) -> SetAnswer {
    SetAnswer { client: 1, invoked, returned, freshness: Freshness::Linearizable, seen }
}

fn check_answer(operations: &[Operation], answer: SetAnswer) -> Result<(), String> {
    let history = History { operations: operations.to_vec(), ..History::default() };
    sets::check(&[answer], &history.by_key())
}

/// Asserts that the answer and the corresponding count both pass, or that both fail, the former with an error
/// that contains `words`.
fn assert_result(operations: &[Operation], keys: &[Key], words: Option<&str>) {
    for seen in [SetResult::Scan, SetResult::Search, SetResult::Groups].map(|seen| seen(keys.to_vec())) {
        match (check_answer(operations, answer(100, 110, seen)), words) {
            (Ok(()), None) => {}
            (Err(error), Some(words)) => assert!(error.contains(words), "{error}"),
            (other, _) => panic!("{other:?}, expected {words:?}"),
        }
    }
    let counted = check_answer(operations, answer(100, 110, SetResult::Count(keys.len() as u64)));
    assert_eq!(counted.is_ok(), words.is_none(), "{counted:?}");
}

#[test]
fn missing_record_is_detected() {
    let missing = Some("an acknowledged record is missing: key 2");
    let two = [on_key(1, done(0, 1, upsert(1))), on_key(2, done(2, 3, upsert(2)))];
    assert_result(&two, &[1, 2], None);
    assert_result(&two, &[1], missing);
    let with = |more: Operation| [&two[..], &[on_key(2, more)]].concat();
    // A delete in progress, a delete of unknown outcome, and a delete after the answer.
    assert_result(&with(done(105, 120, delete())), &[1], None);
    assert_result(&with(unknown(50, delete())), &[1], None);
    assert_result(&with(done(111, 120, delete())), &[1], missing);
    assert_result(
        &[on_key(1, done(0, 1, upsert(1))), on_key(2, done(0, 1, delete())), two[1]],
        &[1],
        missing,
    );
    // An upsert that was not acknowledged, but read.
    let seen = [two[0], on_key(2, unknown(2, upsert(2))), on_key(2, done(50, 60, read(Some(2))))];
    assert_result(&seen, &[1], missing);
    assert_result(&seen[..2], &[1], None);
    assert_result(&seen[..2], &[1, 2], None);
}

#[test]
fn impossible_record_is_detected() {
    let impossible = Some("a record that cannot be there");
    let one = on_key(1, done(0, 1, upsert(1)));
    assert_result(&[one], &[1, 2], impossible);
    assert_result(&[one, on_key(2, done(111, 112, upsert(2)))], &[1, 2], impossible);
    assert_result(
        &[one, on_key(2, Operation { outcome: Outcome::Failed, ..done(2, 3, upsert(2)) })],
        &[1, 2],
        impossible,
    );
    let deleted = [one, on_key(2, done(2, 3, upsert(2))), on_key(2, done(4, 5, delete()))];
    assert_result(&deleted, &[1], None);
    assert_result(&deleted, &[1, 2], impossible);
    assert_result(&[&deleted[..], &[on_key(2, unknown(6, upsert(3)))]].concat(), &[1, 2], None);
    // A write of unknown outcome that was read has taken effect and cannot do so again.
    let late = [
        on_key(2, unknown(6, upsert(3))),
        on_key(2, done(7, 8, read(Some(3)))),
        on_key(2, done(9, 10, delete())),
    ];
    assert_result(&[&deleted[..], &late].concat(), &[1, 2], impossible);
    // A read that found no record proves as much as a delete.
    assert_result(
        &[
            one,
            on_key(2, done(2, 3, upsert(2))),
            on_key(2, unknown(2, delete())),
            on_key(2, done(50, 51, read(None))),
        ],
        &[1, 2],
        impossible,
    );
}

#[test]
fn patches_and_updates_do_not_create_records() {
    let impossible = Some("a record that cannot be there");
    let deleted =
        [on_key(1, done(0, 1, upsert(1))), on_key(2, done(2, 3, upsert(2))), on_key(2, done(4, 5, delete()))];
    let with = |kind| [&deleted[..], &[on_key(2, unknown(6, kind))]].concat();
    assert_result(&with(OperationKind::Patch(3, Precondition::Present)), &[1, 2], impossible);
    assert_result(&with(OperationKind::UpsertIf(3, Precondition::Present)), &[1, 2], impossible);
    assert_result(&with(OperationKind::UpsertIf(3, Precondition::Absent)), &[1, 2], None);
    assert_result(&with(OperationKind::Patch(3, Precondition::Present)), &[1], None);
    // A record that expires may exist until a read finds it absent.
    let expires = [
        on_key(1, done(0, 1, upsert(1))),
        on_key(2, done(2, 3, upsert(2))),
        on_key(2, unknown(4, OperationKind::Expire(2))),
    ];
    assert_result(&expires, &[1], None);
    assert_result(&expires, &[1, 2], None);
    assert_result(
        &[&expires[..2], &[on_key(2, unknown(111, OperationKind::Expire(2)))]].concat(),
        &[1],
        Some("is missing: key 2"),
    );
    assert_result(&[&expires[..], &[on_key(2, done(50, 51, read(None)))]].concat(), &[1, 2], impossible);
    // A refused write proves whether the record existed.
    let refused = |existed| {
        on_key(2, done(60, 70, OperationKind::ConditionFailed { expect: Precondition::Value(9), existed }))
    };
    let open = [deleted[0], on_key(2, unknown(2, upsert(2))), on_key(2, unknown(2, delete()))];
    assert_result(
        &[&open[..2], &[refused(true)]].concat(),
        &[1],
        Some("an acknowledged record is missing: key 2"),
    );
    assert_result(&[&open[..1], &[refused(false)]].concat(), &[1, 2], impossible);
}

#[test]
fn duplicate_keys_and_wrong_counts_are_detected() {
    let two = [on_key(1, done(0, 1, upsert(1))), on_key(2, done(2, 3, upsert(2)))];
    for keys in [vec![1, 1, 2], vec![1, 2, 1]] {
        let error = check_answer(&two, answer(9, 10, SetResult::Search(keys))).unwrap_err();
        assert!(error.contains("returned twice: key 1"), "{error}");
    }
    let open = [two[0], two[1], on_key(3, unknown(4, upsert(3)))];
    for (count, is_right) in [(1, false), (2, true), (3, true), (4, false)] {
        let result = check_answer(&open, answer(9, 10, SetResult::Count(count)));
        assert_eq!(result.is_ok(), is_right, "{count}: {result:?}");
        assert!(is_right || result.unwrap_err().contains("a wrong count: 2 to 3 records"));
    }
}

#[test]
fn stale_answer_may_lack_new_records() {
    let operations = [on_key(1, done(0, 1, upsert(1))), on_key(2, done(50, 51, upsert(2)))];
    let stale = |freshness, keys| SetAnswer { freshness, ..answer(100, 110, SetResult::Scan(keys)) };
    let micros = std::time::Duration::from_micros;
    check_answer(&operations, stale(Freshness::Any, vec![])).unwrap();
    check_answer(&operations, stale(Freshness::Bounded(micros(60)), vec![1])).unwrap();
    check_answer(&operations, stale(Freshness::Bounded(micros(40)), vec![1])).unwrap_err();
    check_answer(&operations, stale(Freshness::Any, vec![1, 2, 3])).unwrap_err();
}

const KEYS: Key = 12;
const CLIENTS: usize = 6;
const CALLS: u64 = 600;

/// Simulates a correct store. Each operation, and each key of a set answer, takes effect within its interval.
fn simulated(seed: u64) -> (Vec<Operation>, Vec<SetAnswer>) {
    let mut rng = generator(seed);
    let mut clients = [0; CLIENTS];
    let mut operations = Vec::new();
    let mut answers = Vec::new();
    // (moment, key, index of the operation or of the set answer)
    let mut moments: Vec<(u64, Key, Result<usize, usize>)> = Vec::new();
    for n in 1..=CALLS {
        let client = rng.random_range(0..CLIENTS);
        let begin = clients[client] + rng.random_range(1..10);
        let end = begin + rng.random_range(20..40);
        clients[client] = end;
        if rng.random_range(0..10) == 0 {
            let seen = match rng.random_range(0..4) {
                0 => SetResult::Scan(vec![]),
                1 => SetResult::Search(vec![]),
                2 => SetResult::Groups(vec![]),
                _ => SetResult::Count(0),
            };
            moments.extend((1..=KEYS).map(|key| (rng.random_range(begin..=end), key, Err(answers.len()))));
            answers.push(answer(begin, end, seen));
            continue;
        }
        let key = rng.random_range(1..=KEYS);
        let kind = match rng.random_range(0..20) {
            0..5 => upsert(n),
            5 => OperationKind::UpsertIf(n, Precondition::Absent),
            6 => OperationKind::UpsertIf(n, Precondition::Present),
            7 => OperationKind::Patch(n, Precondition::Present),
            8..14 => delete(),
            _ => read(None),
        };
        let is_unknown = !matches!(kind, OperationKind::Read(..)) && rng.random_range(0..15) == 0;
        let late = if is_unknown { *[0, 200, u64::MAX / 2].choose(&mut rng).unwrap() } else { 0 };
        moments.push((rng.random_range(begin..=end) + late, key, Ok(operations.len())));
        operations.push(on_key(key, if is_unknown { unknown(begin, kind) } else { done(begin, end, kind) }));
    }
    moments.sort_by_key(|(moment, ..)| *moment);
    let mut registers = [Register::default(); KEYS as usize + 1];
    for (_, key, target) in moments {
        let register = &mut registers[key as usize];
        let existed = *register != Register::default();
        match target {
            Ok(n) => {
                let operation = &mut operations[n];
                if let OperationKind::Read(seen, _) = &mut operation.kind {
                    (*seen, operation.base) = register.read_result();
                }
                match (operation.kind, register.after(operation)) {
                    (_, Some(after)) => *register = after,
                    (OperationKind::UpsertIf(_, expect) | OperationKind::Patch(_, expect), None)
                        if operation.outcome == Outcome::Done =>
                    {
                        operation.kind = OperationKind::ConditionFailed { expect, existed };
                    }
                    (_, None) => {}
                }
            }
            Err(n) if existed => match &mut answers[n].seen {
                SetResult::Scan(keys) | SetResult::Search(keys) | SetResult::Groups(keys) => keys.push(key),
                SetResult::Count(count) => *count += 1,
            },
            Err(_) => {}
        }
    }
    (operations, answers)
}

/// Removes, adds or repeats one key, or changes the count.
fn damaged_answer(answer: &SetAnswer, rng: &mut impl rand::Rng) -> SetAnswer {
    let mut damaged = answer.clone();
    match &mut damaged.seen {
        SetResult::Scan(keys) | SetResult::Search(keys) | SetResult::Groups(keys) => {
            let key = rng.random_range(1..=KEYS);
            match keys.iter().position(|seen| *seen == key) {
                Some(position) if rng.random() => drop(keys.remove(position)),
                _ => keys.push(key),
            }
        }
        SetResult::Count(count) if rng.random() => *count += 4,
        SetResult::Count(count) => *count = count.wrapping_sub(4),
    }
    damaged
}

#[test]
fn valid_answers_pass_and_most_damaged_ones_fail() {
    let mut tried = 0;
    let mut detected = 0;
    for seed in 0..30 {
        let (operations, answers) = simulated(seed);
        let keys = History { operations, ..History::default() }.by_key();
        sets::check(&answers, &keys).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let mut rng = generator(seed ^ 0x5e75);
        for answer in &answers {
            tried += 1;
            detected += usize::from(sets::check(&[damaged_answer(answer, &mut rng)], &keys).is_err());
        }
    }
    // Damage can be undetectable, because a write is nearly always in progress here.
    assert!(detected * 2 > tried, "{detected} of {tried} damaged answers are detected");
    println!("{detected} of {tried} damaged answers are detected");
}
