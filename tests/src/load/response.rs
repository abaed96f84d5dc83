//! Converts responses for the history.

use flotilla_proto::v1;
use tonic::{Code, Status};

use crate::history::{Outcome, Position};

/// Returns the outcome that an error status implies. Only errors about an invalid request prove that nothing
/// was proposed.
pub fn outcome(status: &Status) -> Outcome {
    match status.code() {
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::Unauthenticated
        | Code::Unimplemented => Outcome::Failed,
        _ => Outcome::Unknown,
    }
}

pub fn coverage_indexes(coverage: Option<v1::Coverage>) -> Vec<v1::PartitionIndex> {
    coverage.map_or_default(|coverage| coverage.indexes)
}

pub fn positions(coverage: &[v1::PartitionIndex]) -> Vec<Position> {
    coverage
        .iter()
        .map(|position| Position { partition: position.partition, index: position.log_index })
        .collect()
}

pub fn token(position: &Position) -> v1::PartitionIndex {
    v1::PartitionIndex { partition: position.partition, log_index: position.index, node: 0 }
}
