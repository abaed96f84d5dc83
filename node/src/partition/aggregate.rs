//! Aggregations over the records of a partition.

use flotilla_model::Violation;
use flotilla_model::aggregate::{NamedAggregation, PartialResult};
use flotilla_model::filter::CompiledFilter;
use flotilla_model::ids::LogIndex;
use flotilla_proto::api_error::ApiError;
use flotilla_query::aggregate::{AggregateError, aggregate};

use super::{ReadTerms, Replica};

impl Replica {
    /// Returns the aggregations over all records that match the filter, and the view's log index.
    pub async fn aggregate(
        &self,
        aggregations: Vec<NamedAggregation>,
        filter: Option<CompiledFilter>,
        read_terms: ReadTerms<'_>,
    ) -> Result<(PartialResult, LogIndex), ApiError> {
        let read = self.read_segments(read_terms, move |segments, cancelled| {
            match aggregate(segments, &aggregations, filter.as_ref(), cancelled) {
                Ok(result) => Ok(Ok(result)),
                Err(AggregateError::TooLarge(reason)) => Ok(Err(reason)),
                Err(AggregateError::Fault(fault)) => Err(fault),
            }
        });
        let (result, log_index) = read.await?;
        let result = result.map_err(|reason| Violation::new("aggregations", reason))?;
        Ok((result, log_index))
    }
}
