//! Aggregations over the records of a partition.

use flotilla_model::Violation;
use flotilla_model::aggregate::{NamedAggregation, PartialResult};
use flotilla_model::filter::CompiledFilter;
use flotilla_model::ids::LogIndex;
use flotilla_proto::api_error::ApiError;
use flotilla_query::aggregate::{AggregateError, aggregate};

use super::{ReadTerms, Replica};

/// An aggregation request, already validated against the collection.
#[derive(Debug)]
pub struct AggregateQuery {
    /// The requested aggregations, each with its name in the response.
    pub aggregations: Vec<NamedAggregation>,
    /// Selects the records; `None`: all.
    pub filter: Option<CompiledFilter>,
}

impl Replica {
    /// Returns the aggregations over all records that match the filter, and the view's log index.
    pub async fn aggregate(
        &self,
        query: AggregateQuery,
        read_terms: ReadTerms<'_>,
    ) -> Result<(PartialResult, LogIndex), ApiError> {
        let read = self.read_view(read_terms).await?;
        let log_index = read.view.at;
        let result = self
            .compute(move |cancelled| {
                let AggregateQuery { aggregations, filter } = &query;
                read.with_segments(|segments| {
                    match aggregate(segments, aggregations, filter.as_ref(), cancelled) {
                        Ok(result) => Ok(Ok(result)),
                        Err(AggregateError::TooLarge(reason)) => Ok(Err(reason)),
                        Err(AggregateError::Fault(fault)) => Err(fault),
                    }
                })
            })
            .await?;
        let result = result.map_err(|reason| Violation::new("aggregations", reason))?;
        Ok((result, log_index))
    }
}
