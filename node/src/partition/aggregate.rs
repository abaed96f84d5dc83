//! Aggregations over the records of a partition.

use flotilla_model::aggregate::{NamedAggregation, PartialResult};
use flotilla_model::filter::CompiledFilter;
use flotilla_model::ids::LogIndex;
use flotilla_port::budget::RequestAccount;
use flotilla_proto::api_error::ApiError;
use flotilla_query::aggregate::{AggregateError, aggregate};

use super::{ReadTerms, Replica};

impl Replica {
    /// Returns the encoded aggregations over all records that match the filter, and the view's log index.
    pub async fn aggregate(
        &self,
        aggregations: Vec<NamedAggregation>,
        filter: Option<CompiledFilter>,
        read_terms: ReadTerms<'_>,
    ) -> Result<(Vec<u8>, LogIndex), ApiError> {
        let read = self.read_segments(read_terms, move |segments| {
            match aggregate(segments, &aggregations, filter.as_ref()) {
                Ok(result) => Ok(encode(&result)),
                Err(AggregateError::TooLarge(reason)) => {
                    Ok(Err(ApiError::LimitReached(format!("aggregations: {reason}"))))
                }
                Err(AggregateError::Fault(fault)) => Err(fault),
            }
        });
        let (result, log_index) = read.await?;
        Ok((result?, log_index))
    }
}

/// The router keeps the results of all partitions, so their memory stays reserved until the response.
fn encode(result: &PartialResult) -> Result<Vec<u8>, ApiError> {
    let mut encoded = result
        .encode()
        .map_err(|error| ApiError::Internal(format!("could not encode the result: {error}")))?;
    encoded.shrink_to_fit();
    RequestAccount::reserve_for_response(encoded.len())?;
    Ok(encoded)
}
