//! The coverage of a response: which partitions answered, from which node and at which log index, and which
//! did not.

use std::collections::BTreeMap;

use flotilla_model::ids::{LogIndex, NodeId, PartitionId};
use flotilla_proto::v1;
use tonic::Status;

/// The response of one partition, with the node that sent it.
#[derive(Clone, Debug)]
pub struct PartitionResponse<T> {
    /// The response message.
    pub value: T,
    /// The node that answered.
    pub node: NodeId,
}

/// Collects the coverage of a response.
#[derive(Clone, Debug, Default)]
pub struct CoverageBuilder {
    answered: BTreeMap<PartitionId, (LogIndex, NodeId)>,
    pub(crate) missing: BTreeMap<PartitionId, Status>,
}

impl CoverageBuilder {
    /// Records that `partition` answered from `node` at log index `index`. Of several responses, the lowest
    /// index counts.
    pub fn record_response(&mut self, partition: PartitionId, index: LogIndex, node: NodeId) {
        let lowest = self.answered.entry(partition).or_insert((index, node));
        if index < lowest.0 {
            *lowest = (index, node);
        }
    }

    /// Records that `partition` acknowledged a write on `node` at `index`. Of several, the highest index
    /// counts: a read at this index sees all of them.
    pub fn record_write(&mut self, partition: PartitionId, index: LogIndex, node: NodeId) {
        let highest = self.answered.entry(partition).or_insert((index, node));
        if index > highest.0 {
            *highest = (index, node);
        }
    }

    /// Records that `partition` did not answer, or not completely.
    pub fn record_missing(&mut self, partition: PartitionId, status: &Status) {
        self.missing.entry(partition).or_insert_with(|| status.clone());
    }

    /// Records the result of a call to `partition`, and returns the response if there is one.
    pub fn record_result<T>(
        &mut self,
        partition: PartitionId,
        result: Result<PartitionResponse<T>, Status>,
        index: impl FnOnce(&T) -> LogIndex,
    ) -> Option<T> {
        match result {
            Ok(response) => {
                self.record_response(partition, index(&response.value), response.node);
                Some(response.value)
            }
            Err(status) => {
                self.record_missing(partition, &status);
                None
            }
        }
    }

    /// Whether a partition did not answer.
    pub fn is_partial(&self) -> bool {
        !self.missing.is_empty()
    }

    /// Converts the coverage to its wire form, sorted by partition.
    ///
    /// # Errors
    /// If no partition answered. Returns the status of one of them.
    pub fn finish(mut self) -> Result<v1::Coverage, Status> {
        if self.answered.is_empty()
            && let Some((_, status)) = self.missing.pop_first()
        {
            return Err(status);
        }
        let mut coverage = v1::Coverage::default();
        for (partition, (log_index, node)) in self.answered {
            if !self.missing.contains_key(&partition) {
                coverage.indexes.push(v1::PartitionIndex { partition: partition.0, log_index, node: node.0 });
            }
        }
        for (partition, status) in self.missing {
            let reason = status.message().to_owned();
            coverage.missing.push(v1::MissingPartition { partition: partition.0, reason });
        }
        coverage.partitions_answered = coverage.indexes.len() as u32;
        coverage.partitions_total = coverage.partitions_answered + coverage.missing.len() as u32;
        Ok(coverage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partially_answered_partition_is_missing() {
        let mut coverage = CoverageBuilder::default();
        coverage.record_response(PartitionId(2), 9, NodeId(1));
        coverage.record_response(PartitionId(2), 7, NodeId(3));
        coverage.record_response(PartitionId(1), 5, NodeId(1));
        coverage.record_missing(PartitionId(1), &Status::unavailable("gone"));
        coverage.record_missing(PartitionId(1), &Status::unavailable("still gone"));
        assert!(coverage.is_partial());
        let wire = coverage.finish().unwrap();
        assert_eq!((wire.partitions_total, wire.partitions_answered), (2, 1));
        assert_eq!((wire.indexes[0].partition, wire.indexes[0].log_index, wire.indexes[0].node), (2, 7, 3));
        assert_eq!((wire.missing[0].partition, wire.missing[0].reason.as_str()), (1, "gone"));
    }

    #[test]
    fn write_coverage_keeps_highest_log_index() {
        let mut coverage = CoverageBuilder::default();
        coverage.record_write(PartitionId(2), 50, NodeId(1));
        coverage.record_write(PartitionId(2), 84, NodeId(3));
        coverage.record_write(PartitionId(2), 7, NodeId(1));
        let wire = coverage.finish().unwrap();
        assert_eq!((wire.indexes[0].log_index, wire.indexes[0].node), (84, 3));
    }

    #[test]
    fn response_without_partitions_is_an_error() {
        let mut coverage = CoverageBuilder::default();
        assert_eq!(coverage.clone().finish().unwrap(), v1::Coverage::default());
        coverage.record_missing(PartitionId(1), &Status::unavailable("gone"));
        assert_eq!(coverage.finish().unwrap_err().message(), "gone");
    }
}
