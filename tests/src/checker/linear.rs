//! Checks linearizability: whether some order of a key's operations explains every answer, with each
//! operation taking effect within its interval.
//!
//! The search follows J. M. Wing and C. Gong ("Testing and verifying concurrent objects", 1993), with the
//! cache of configurations of G. Lowe ("Testing for linearizability", Concurrency and Computation 29(4),
//! 2017). It chooses an operation that no other one must precede, applies it to the register and continues. A
//! configuration (the set of applied operations and the state of the register) that has failed is not tried
//! again. Each key is checked separately, because a history is linearizable if and only if its restriction to
//! each object is (Herlihy and Wing).
//!
//! The register contains the value of the last write and the base below it. A patch changes the value and
//! keeps the base. An acknowledged conditional write is applied only if its condition holds, and a refused
//! one acts as a read that proves the opposite. A record can expire only while its upsert is the last one.
//!
//! Four rules keep the search small:
//! - An operation that only reads and matches the register is applied immediately, because it changes
//!   nothing.
//! - A write of unknown outcome may stay out of the order. The search applies it only if another possible
//!   next operation requires it. Applied earlier, it would be overwritten or observed before. If no operation
//!   refers to the values of several such writes, the search tries only one write of each kind.
//! - Values are unique, so a value that a pending read must return must not be overwritten.
//! - The search ends when all operations of known outcome are applied.

use std::collections::{HashMap, HashSet};

use crate::checker::{format_operations, interval};
use crate::history::{NEVER, Operation, OperationKind, Outcome, Precondition, Value};

/// Maximum number of configurations before the search gives up.
const CONFIGURATIONS_MAX: usize = 2_000_000;
/// Number of operations that the message lists on each side of the position where the search failed.
const CONTEXT_OPERATIONS: usize = 8;

/// Searches for an order of the operations of one key.
///
/// # Errors
/// Returns the operation that no order can include if the history is not linearizable.
pub fn check(operations: &[Operation]) -> Result<(), String> {
    let mut search = LinearizationSearch::over(operations);
    match search.run() {
        Verdict::Linearizable => Ok(()),
        Verdict::NotLinearizable => Err(search.failure_message()),
        Verdict::Undecided => Err(format!(
            "undecided after {CONFIGURATIONS_MAX} configurations: key {} has too many unknown outcomes",
            operations.first().map_or(0, |o| o.key)
        )),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Linearizable,
    NotLinearizable,
    Undecided,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct RegisterState {
    /// The value of the last write.
    value: Value,
    /// The value of the last upsert, patched or not.
    base: Value,
}

/// The applied operations and the resulting state of the register.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Configuration {
    applied: Vec<u64>,
    state: RegisterState,
}

impl Configuration {
    fn contains(&self, n: usize) -> bool {
        self.applied[n / 64] & (1 << (n % 64)) != 0
    }

    /// Returns the numbers below `count` of the operations that are not applied, in ascending order.
    fn remaining(&self, count: usize) -> impl Iterator<Item = usize> {
        let words = self.applied.iter().enumerate().filter(|(_, word)| **word != u64::MAX);
        let numbers = words.flat_map(|(w, word)| {
            let word = *word;
            (0..64).filter(move |bit| word & (1 << bit) == 0).map(move |bit| w * 64 + bit)
        });
        numbers.take_while(move |n| *n < count)
    }

    fn with(&self, n: usize, state: RegisterState) -> Configuration {
        let mut next = Configuration { applied: self.applied.clone(), state };
        next.applied[n / 64] |= 1 << (n % 64);
        next
    }
}

/// An operation and the interval in which it takes effect.
struct Entry {
    begin: u64,
    end: u64,
    operation: Operation,
}

impl Entry {
    fn has_unknown_outcome(&self) -> bool {
        self.end == NEVER
    }
}

fn without_value(kind: OperationKind) -> OperationKind {
    match kind {
        OperationKind::Upsert(_) => OperationKind::Upsert(0),
        OperationKind::UpsertIf(_, expect) => OperationKind::UpsertIf(0, expect),
        OperationKind::Patch(_, expect) => OperationKind::Patch(0, expect),
        other => other,
    }
}

struct LinearizationSearch {
    /// Sorted by begin.
    entries: Vec<Entry>,
    /// For each value: the entries that read it.
    reads: HashMap<u64, Vec<usize>>,
    /// For each patch value: the base that a read returned with it.
    bases: HashMap<u64, u64>,
    /// Values that other operations refer to: read values, bases of patches, and values in conditions.
    referenced_values: HashSet<u64>,
    /// The largest number of applied operations, and the first operation to return among the others.
    deepest: (usize, Option<usize>),
}

impl LinearizationSearch {
    fn over(operations: &[Operation]) -> LinearizationSearch {
        let is_relevant = |o: &&Operation| match (o.outcome, o.kind) {
            (Outcome::Failed, _) | (Outcome::Unknown, OperationKind::Read(..)) => false,
            (Outcome::Done | Outcome::Unknown, _) => true,
        };
        let mut entries: Vec<Entry> = operations
            .iter()
            .filter(is_relevant)
            .map(|operation| {
                let (begin, end) = interval(operation);
                Entry { begin, end, operation: *operation }
            })
            .collect();
        entries.sort_by_key(|entry| (entry.begin, entry.end));
        let mut reads: HashMap<u64, Vec<usize>> = HashMap::new();
        let mut bases = HashMap::new();
        let mut referenced_values = HashSet::new();
        for (n, entry) in entries.iter().enumerate() {
            let Operation { kind, base, .. } = entry.operation;
            match kind {
                OperationKind::Read(Some(value), _) => {
                    reads.entry(value).or_default().push(n);
                    referenced_values.extend([value].into_iter().chain(base));
                    bases.extend(base.filter(|base| *base != value).map(|base| (value, base)));
                }
                OperationKind::UpsertIf(_, Precondition::Value(value))
                | OperationKind::Patch(_, Precondition::Value(value))
                | OperationKind::ConditionFailed { expect: Precondition::Value(value), .. } => {
                    referenced_values.insert(value);
                }
                _ => {}
            }
        }
        LinearizationSearch { entries, reads, bases, referenced_values, deepest: (0, None) }
    }

    fn run(&mut self) -> Verdict {
        let words = self.entries.len().div_ceil(64);
        let mut tried = HashSet::new();
        let mut open = vec![Configuration { applied: vec![0; words], state: RegisterState::default() }];
        while let Some(configuration) = open.pop() {
            let configuration = self.apply_reads(configuration);
            let Some(frontier) = self.frontier(&configuration) else { return Verdict::Linearizable };
            self.store_progress(&configuration);
            if self.is_dead_end(&configuration) || !tried.insert(configuration.clone()) {
                continue;
            }
            if tried.len() > CONFIGURATIONS_MAX {
                return Verdict::Undecided;
            }
            // Depth first. Tries the write that returned first before the others, because that is most often
            // the real order.
            let mut next = self.next_writes(&configuration, frontier);
            next.sort_by_key(|(n, _)| std::cmp::Reverse((self.entries[*n].end, self.entries[*n].begin)));
            open.extend(next.into_iter().map(|(n, state)| configuration.with(n, state)));
        }
        Verdict::NotLinearizable
    }

    /// Applies all matching operations that only read, until none remains.
    fn apply_reads(&self, mut configuration: Configuration) -> Configuration {
        loop {
            let frontier = self.frontier(&configuration).unwrap_or(NEVER);
            let fits = |n: &usize| {
                !self.entries[*n].operation.kind.is_write() && self.apply(*n, configuration.state).is_some()
            };
            let fitting: Vec<usize> = self.candidates(&configuration, frontier).filter(fits).collect();
            if fitting.is_empty() {
                return configuration;
            }
            for n in fitting {
                configuration = configuration.with(n, configuration.state);
            }
        }
    }

    /// Returns the state after an operation, or `None` if its answer does not match the state.
    fn apply(&self, n: usize, state: RegisterState) -> Option<RegisterState> {
        let operation = &self.entries[n].operation;
        let exists = state.value.is_some();
        let (fits, after) = match operation.kind {
            OperationKind::Upsert(value) => (true, RegisterState { value: Some(value), base: Some(value) }),
            OperationKind::UpsertIf(value, expect) => {
                (expect.holds(state.value), RegisterState { value: Some(value), base: Some(value) })
            }
            OperationKind::Patch(value, expect) => {
                let expected_base = self.bases.get(&value);
                let fits = exists && expect.holds(state.value);
                (
                    fits && expected_base.is_none_or(|base| state.base == Some(*base)),
                    RegisterState { value: Some(value), ..state },
                )
            }
            OperationKind::ConditionFailed { expect, existed } => {
                (existed == exists && !expect.holds(state.value), state)
            }
            OperationKind::Delete { existed } => {
                (existed.is_none_or(|existed| existed == exists), RegisterState::default())
            }
            OperationKind::Expire(value) => (state.base == Some(value), RegisterState::default()),
            OperationKind::Read(value, _) => {
                (value == state.value && operation.base.is_none_or(|base| state.base == Some(base)), state)
            }
        };
        fits.then_some(after)
    }

    /// Returns the first return time among the operations that must be applied and are not. Operations that
    /// begin later cannot be next.
    fn frontier(&self, configuration: &Configuration) -> Option<u64> {
        let mut first = None;
        for n in configuration.remaining(self.entries.len()) {
            let entry = &self.entries[n];
            if first.is_some_and(|first| entry.begin > first) {
                break;
            }
            if !entry.has_unknown_outcome() {
                first = Some(first.map_or(entry.end, |first: u64| first.min(entry.end)));
            }
        }
        first
    }

    /// Returns the operations that are not applied and may be next.
    fn candidates<'a>(
        &'a self,
        configuration: &'a Configuration,
        frontier: u64,
    ) -> impl Iterator<Item = usize> + 'a {
        configuration.remaining(self.entries.len()).take_while(move |n| self.entries[*n].begin <= frontier)
    }

    /// Returns the writes that may be next, with the resulting states.
    fn next_writes(&self, configuration: &Configuration, frontier: u64) -> Vec<(usize, RegisterState)> {
        let next: Vec<usize> = self.candidates(configuration, frontier).collect();
        let mut chosen_kinds: Vec<OperationKind> = Vec::new();
        let mut writes = Vec::new();
        for n in &next {
            let entry = &self.entries[*n];
            let kind = entry.operation.kind;
            let Some(after) = self.apply(*n, configuration.state).filter(|_| kind.is_write()) else {
                continue;
            };
            if entry.has_unknown_outcome() {
                let is_referenced =
                    kind.written_value().is_some_and(|value| self.referenced_values.contains(&value));
                let is_duplicate = !is_referenced && chosen_kinds.contains(&without_value(kind));
                if is_duplicate
                    || !next.iter().any(|m| m != n && self.requires_write(*m, configuration.state, after))
                {
                    continue;
                }
                chosen_kinds.extend((!is_referenced).then(|| without_value(kind)));
            }
            writes.push((*n, after));
        }
        writes
    }

    /// Returns whether a write matters to operation `n`: `n` matches the state only after it, or patches
    /// another base after it.
    fn requires_write(&self, n: usize, before: RegisterState, after: RegisterState) -> bool {
        let is_below = matches!(self.entries[n].operation.kind, OperationKind::Patch(..))
            && before.base != after.base
            && after.base.is_some_and(|base| self.referenced_values.contains(&base));
        self.apply(n, after).is_some() && (is_below || self.apply(n, before).is_none())
    }

    /// Returns whether a pending read must still return the current value. Any next write would then
    /// overwrite it for good.
    fn is_dead_end(&self, configuration: &Configuration) -> bool {
        let reads = configuration.state.value.and_then(|value| self.reads.get(&value));
        reads.is_some_and(|reads| reads.iter().any(|n| !configuration.contains(*n)))
    }

    /// Stores the progress of the search for the error message.
    fn store_progress(&mut self, configuration: &Configuration) {
        let depth = configuration.applied.iter().map(|word| word.count_ones() as usize).sum();
        if depth > self.deepest.0 || self.deepest.1.is_none() {
            let remaining = configuration.remaining(self.entries.len());
            self.deepest = (depth, remaining.min_by_key(|n| self.entries[*n].end));
        }
    }

    fn failure_message(&self) -> String {
        let (depth, Some(index)) = self.deepest else { return "not linearizable".to_owned() };
        let operation = &self.entries[index].operation;
        let mut near: Vec<&Operation> = self.entries.iter().map(|entry| &entry.operation).collect();
        near.sort_by_key(|o| (o.invoked, o.returned));
        let position = near.iter().position(|o| std::ptr::eq(*o, operation)).unwrap_or(0);
        let near = &near
            [position.saturating_sub(CONTEXT_OPERATIONS)..(position + CONTEXT_OPERATIONS).min(near.len())];
        format!(
            "not linearizable: of {} operations of key {} at most {depth} can be ordered; no order gets past\n  \
             {operation}\nnear it:{}",
            self.entries.len(),
            operation.key,
            format_operations(near.iter().copied())
        )
    }
}
