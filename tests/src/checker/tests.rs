//! Tests of the checkers: valid histories pass, and each kind of violation is detected. For small random
//! histories the search agrees with a test of every order, and for larger ones with a checker from another
//! project.

mod cuts;
mod differential;
mod naive;
mod planted;
mod sets;

use crate::history::{Freshness, NEVER, Operation, OperationKind, Outcome, Position, Value};

/// Creates an acknowledged operation on key 7 with this interval. The client id equals `invoked`.
pub(crate) fn done(invoked: u64, returned: u64, kind: OperationKind) -> Operation {
    Operation {
        client: invoked,
        key: 7,
        kind,
        outcome: Outcome::Done,
        invoked,
        returned,
        position: None,
        version: None,
        base: None,
    }
}

pub(crate) fn unknown(invoked: u64, kind: OperationKind) -> Operation {
    Operation { outcome: Outcome::Unknown, ..done(invoked, NEVER, kind) }
}

pub(crate) fn at_index(operation: Operation, partition: u64, index: u64) -> Operation {
    Operation { position: Some(Position { partition, index }), ..operation }
}

pub(crate) fn upsert(value: u64) -> OperationKind {
    OperationKind::Upsert(value)
}

pub(crate) fn delete() -> OperationKind {
    OperationKind::Delete { existed: None }
}

pub(crate) fn read(value: Value) -> OperationKind {
    OperationKind::Read(value, Freshness::Linearizable)
}

/// Reference model of a register: the value of the last write and the base below it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Register {
    value: Value,
    base: Value,
}

impl Register {
    /// Returns the value and the base that a read returns.
    pub(crate) fn read_result(self) -> (Value, Value) {
        (self.value, self.base)
    }

    /// Returns the register after an operation, or `None` if its answer does not match.
    pub(crate) fn after(self, operation: &Operation) -> Option<Register> {
        let exists = self.value.is_some();
        match operation.kind {
            OperationKind::Upsert(value) => Some(Register { value: Some(value), base: Some(value) }),
            OperationKind::UpsertIf(value, expect) => {
                expect.holds(self.value).then_some(Register { value: Some(value), base: Some(value) })
            }
            OperationKind::Patch(value, expect) => {
                (exists && expect.holds(self.value)).then_some(Register { value: Some(value), ..self })
            }
            OperationKind::ConditionFailed { expect, existed } => {
                (existed == exists && !expect.holds(self.value)).then_some(self)
            }
            OperationKind::Delete { existed } => {
                existed.is_none_or(|existed| existed == exists).then_some(Register::default())
            }
            OperationKind::Expire(value) => (self.base == Some(value)).then_some(Register::default()),
            OperationKind::Read(value, _) => {
                let fits = operation.base.is_none() || operation.base == self.base;
                (fits && value == self.value).then_some(self)
            }
        }
    }
}
