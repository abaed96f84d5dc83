//! Compares the search with the definition: every subset of the operations of unknown outcome, in every
//! order.

use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::{Register, done, unknown};
use crate::checker::{interval, linear};
use crate::history::{Freshness, Operation, OperationKind, Outcome, Precondition};
use crate::seed::generator;

/// Number of histories per run. Most have 5 or 6 operations.
const HISTORIES: u64 = 6_000;
const OPERATIONS_MAX: usize = 6;
const TIMES: u64 = 12;
const VALUES: u64 = 3;

/// Returns whether some order of the operations explains all answers, where operations of unknown outcome are
/// optional. Implements the definition directly.
fn is_linearizable(operations: &[Operation], register: Register) -> bool {
    if operations.iter().all(|o| o.outcome != Outcome::Done) {
        return true;
    }
    (0..operations.len()).any(|n| {
        let (begin, _) = interval(&operations[n]);
        let is_preceded = operations.iter().any(|other| interval(other).1 < begin);
        let Some(next) = register.after(&operations[n]).filter(|_| !is_preceded) else { return false };
        let mut rest = operations.to_vec();
        rest.remove(n);
        is_linearizable(&rest, next)
    })
}

/// Creates a random history, valid or not. Each value is written once, and reads return any value.
fn random_history(rng: &mut SmallRng) -> Vec<Operation> {
    let count = rng.random_range(2..=OPERATIONS_MAX);
    let mut next = 0;
    let mut operations = Vec::new();
    for _ in 0..count {
        let begin = rng.random_range(0..TIMES);
        let end = rng.random_range(begin..=TIMES);
        let seen = Some(rng.random_range(0..=VALUES)).filter(|value| *value > 0);
        let freshness = match rng.random_range(0..8) {
            0 => Freshness::Any,
            1 => Freshness::Bounded(std::time::Duration::from_micros(4)),
            _ => Freshness::Linearizable,
        };
        let mut write = || {
            next += 1;
            next
        };
        let random_value = rng.random_range(1..=VALUES);
        let expect = [Precondition::Absent, Precondition::Present, Precondition::Value(random_value)]
            [rng.random_range(0..3)];
        let kind = match rng.random_range(0..15) {
            0..4 => OperationKind::Upsert(write()),
            4 | 5 => {
                OperationKind::Delete { existed: [None, Some(true), Some(false)][rng.random_range(0..3)] }
            }
            6 => OperationKind::UpsertIf(write(), expect),
            7 => OperationKind::Patch(
                write(),
                if expect == Precondition::Absent { Precondition::Present } else { expect },
            ),
            8 => OperationKind::ConditionFailed { expect, existed: rng.random() },
            9 => OperationKind::Expire(random_value),
            _ => OperationKind::Read(seen, freshness),
        };
        let unknown_kind = match kind {
            OperationKind::Delete { .. } => OperationKind::Delete { existed: None },
            other => other,
        };
        let is_unknown = rng.random_range(0..4) == 0 || matches!(kind, OperationKind::Expire(_));
        let base = seen.map(|seen| if rng.random() { seen } else { rng.random_range(1..=VALUES) });
        let operation =
            Operation { base: base.filter(|_| kind.read_value().is_some()), ..done(begin, end, kind) };
        operations.push(if is_unknown { unknown(begin, unknown_kind) } else { operation });
    }
    operations
}

#[test]
fn search_agrees_with_every_order() {
    let mut good = 0;
    let mut bad = 0;
    for seed in 0..HISTORIES {
        let operations = random_history(&mut generator(seed));
        let relevant: Vec<Operation> =
            operations.iter().filter(|o| o.outcome == Outcome::Done || o.kind.is_write()).copied().collect();
        let expected = is_linearizable(&relevant, Register::default());
        let result = linear::check(&operations);
        assert_eq!(result.is_ok(), expected, "seed {seed}: {result:?}\n{operations:#?}");
        if expected { good += 1 } else { bad += 1 }
    }
    assert!(good > HISTORIES / 10 && bad > HISTORIES / 10, "unbalanced test: {good} valid, {bad} invalid");
}

/// The necessary conditions never reject a history that is linearizable by definition.
#[test]
fn necessary_conditions_accept_valid_histories() {
    let mut rejected = 0;
    for seed in 0..HISTORIES {
        let operations = random_history(&mut generator(seed ^ 0xd00d));
        let relevant: Vec<Operation> =
            operations.iter().filter(|o| o.outcome == Outcome::Done || o.kind.is_write()).copied().collect();
        if let Err(error) = crate::checker::durable::check(&operations) {
            assert!(
                !is_linearizable(&relevant, Register::default()),
                "seed {seed}: {error}\n{operations:#?}"
            );
            rejected += 1;
        }
    }
    assert!(rejected > HISTORIES / 20, "only {rejected} histories were rejected");
}
