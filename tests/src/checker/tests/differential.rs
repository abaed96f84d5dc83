//! Compares the search with an independent implementation, the checker of the crate `todc-utils`, on
//! histories that are too long to try every order.
//!
//! That checker does not support unknown outcomes. A write of unknown outcome is therefore passed as one that
//! ends after all other operations, where it cannot change any answer. A conditional write of unknown outcome
//! takes effect there if its condition holds. Reads that may be stale are passed with their extended
//! interval.

use std::collections::BTreeMap;

use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

use super::planted::{simulated, with_lost_write};
use super::{Register, delete, done, unknown, upsert};
use crate::checker::{interval, linear};
use crate::history::{Freshness, NEVER, Operation, OperationKind, Outcome, Precondition, Value};
use crate::seed::generator;

/// Number of histories of a few clients. Each is tested in a valid and in a damaged version.
const HISTORIES: u64 = 400;
/// Number of operations per history.
const OPERATIONS: u64 = 40;
const CLIENTS: usize = 5;
/// Number of long histories from [`simulated`].
const LONG_HISTORIES: u64 = 6;

/// The register specification for the other checker.
struct RegisterSpecification;

impl Specification for RegisterSpecification {
    type State = Register;
    type Operation = Operation;

    fn init() -> Register {
        Register::default()
    }

    fn apply(operation: &Operation, register: &Register) -> (bool, Register) {
        // A write of unknown outcome that does not match at the end had no effect.
        let is_unknown = operation.outcome == Outcome::Unknown;
        register.after(operation).map_or((is_unknown, *register), |after| (true, after))
    }
}

/// Returns the result of the other checker.
fn is_linearizable(operations: &[Operation]) -> bool {
    let is_relevant = |o: &&Operation| match o.outcome {
        Outcome::Done => true,
        Outcome::Failed => false,
        Outcome::Unknown => o.kind.is_write(),
    };
    // Each operation gets its own process id. If times are equal, calls come before responses.
    let mut events: BTreeMap<(u64, bool, usize), Action<Operation>> = BTreeMap::new();
    for (n, operation) in operations.iter().filter(is_relevant).enumerate() {
        let (begin, end) = interval(operation);
        events.insert((begin, false, n), Action::Call(*operation));
        events.insert((end, true, n), Action::Response(*operation));
    }
    let actions: Vec<_> = events.into_iter().map(|((_, _, n), action)| (n, action)).collect();
    actions.is_empty() || WGLChecker::<RegisterSpecification>::is_linearizable(History::from_actions(actions))
}

/// Simulates clients of a correct register. Each operation takes effect within its interval. Writes of
/// unknown outcome may never take effect.
fn valid_history(rng: &mut SmallRng) -> Vec<Operation> {
    let mut clients = [0; CLIENTS];
    let mut moments: Vec<(u64, Operation)> = Vec::new();
    for n in 1..=OPERATIONS {
        let client = rng.random_range(0..CLIENTS);
        let begin = clients[client] + rng.random_range(0..6);
        let moment = begin + rng.random_range(0..15);
        let end = moment + rng.random_range(0..15);
        clients[client] = end;
        let other_value = rng.random_range(1..=n);
        let expect = *[Precondition::Absent, Precondition::Present, Precondition::Value(other_value)]
            .choose(rng)
            .unwrap();
        let (kind, is_unknown) = match rng.random_range(0..24) {
            0..7 => (upsert(n), false),
            7 => (upsert(n), true),
            8..10 => (delete(), false),
            10 => (delete(), true),
            11 => (OperationKind::UpsertIf(n, expect), false),
            12 => (OperationKind::UpsertIf(n, expect), true),
            13 | 14 => (OperationKind::Patch(n, Precondition::Present), false),
            15 => (OperationKind::Patch(n, Precondition::Present), true),
            _ => (OperationKind::Read(None, Freshness::Linearizable), false),
        };
        let late = if is_unknown { *[0, 20, NEVER / 2].choose(rng).unwrap() } else { 0 };
        let operation = if is_unknown { unknown(begin, kind) } else { done(begin, end, kind) };
        moments.push((moment + late, operation));
    }
    moments.sort_by_key(|(moment, _)| *moment);
    let mut register = Register::default();
    let mut operations: Vec<Operation> = moments.into_iter().map(|(_, operation)| operation).collect();
    for operation in &mut operations {
        let existed = register != Register::default();
        match &mut operation.kind {
            OperationKind::Delete { existed: reported } => {
                let is_reported = operation.outcome == Outcome::Done && rng.random();
                *reported = is_reported.then_some(existed);
            }
            OperationKind::Read(value, _) => (*value, operation.base) = register.read_result(),
            _ => {}
        }
        match (operation.kind, register.after(operation)) {
            (_, Some(after)) => register = after,
            (OperationKind::UpsertIf(_, expect) | OperationKind::Patch(_, expect), None)
                if operation.outcome == Outcome::Done =>
            {
                operation.kind = OperationKind::ConditionFailed { expect, existed };
            }
            (_, None) => {}
        }
    }
    operations
}

/// Changes one answer or shortens one interval, so that the history may become invalid.
fn damaged_history(mut operations: Vec<Operation>, rng: &mut SmallRng) -> Vec<Operation> {
    let values: Vec<Value> = operations.iter().map(|o| o.kind.written_value()).collect();
    let other = *values.choose(rng).unwrap();
    let done: Vec<usize> =
        (0..operations.len()).filter(|n| operations[*n].outcome == Outcome::Done).collect();
    let operation = &mut operations[*done.choose(rng).unwrap()];
    match &mut operation.kind {
        OperationKind::Read(value, _) => *value = other,
        OperationKind::Delete { existed } => *existed = existed.map_or(Some(true), |existed| Some(!existed)),
        OperationKind::ConditionFailed { existed, .. } if rng.random() => *existed = !*existed,
        OperationKind::ConditionFailed { expect, .. } => {
            *expect = other.map_or(Precondition::Present, Precondition::Value)
        }
        OperationKind::Patch(..) if rng.random() => operation.kind = delete(),
        _ if rng.random() => operation.outcome = Outcome::Failed,
        _ => operation.invoked = operation.returned,
    }
    operations
}

/// Asserts that both checkers agree, and returns their result.
fn assert_same_result(description: &str, operations: &[Operation]) -> bool {
    let ours = linear::check(operations);
    let theirs = is_linearizable(operations);
    assert_eq!(ours.is_ok(), theirs, "{description}: {ours:?}\n{operations:#?}");
    theirs
}

#[test]
fn search_agrees_with_todc_utils() {
    let mut bad = 0;
    for seed in 0..HISTORIES {
        let mut rng = generator(seed ^ 0x70dc);
        let operations = valid_history(&mut rng);
        assert!(
            assert_same_result(&format!("seed {seed}"), &operations),
            "a valid history is rejected: seed {seed}"
        );
        let damaged = damaged_history(operations, &mut rng);
        bad += u64::from(!assert_same_result(&format!("seed {seed}, damaged"), &damaged));
    }
    assert!(
        (HISTORIES / 4..HISTORIES).contains(&bad),
        "unbalanced test: {bad} of {HISTORIES} damaged histories are invalid"
    );
}

#[test]
fn search_agrees_with_todc_utils_on_long_histories() {
    for seed in 0..LONG_HISTORIES {
        // The other checker is too slow for many unknown outcomes at once.
        let mut operations = simulated(seed);
        operations.retain(|o| o.outcome == Outcome::Done || is_read(o, &simulated(seed)));
        assert_same_result(&format!("seed {seed}"), &operations);
        if let Some(damaged) = with_lost_write(operations, &mut generator(seed ^ 0xbad)) {
            assert!(
                !assert_same_result(&format!("seed {seed}, damaged"), &damaged),
                "a lost write is not detected: seed {seed}"
            );
        }
    }
}

/// Returns whether a read returned the value of this write.
fn is_read(write: &Operation, operations: &[Operation]) -> bool {
    operations
        .iter()
        .any(|o| o.kind.read_value().is_some() && o.kind.read_value() == write.kind.written_value())
}
