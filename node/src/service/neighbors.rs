//! `Shard.Neighbors`: checks one search, and runs it with many vectors.

use std::time::Duration;

use flotilla_model::Violation;
use flotilla_model::limits::{JOINT_PARTITIONS_MAX, PARTITION_BATCH_MAX};
use flotilla_model::schema::check_max;
use flotilla_port::budget::Reservation;
use flotilla_port::schedule;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::vector_from_wire;
use flotilla_proto::shard;
use flotilla_query::PartitionSearch;
use flotilla_storage::vectors;

use super::ShardService;
use super::read_request::check_search;
use super::search_result::hit_to_wire;
use crate::partition::{ReadTerms, Replica};

impl ShardService {
    pub(super) async fn find_neighbors(
        &self,
        request: shard::NeighborsRequest,
        timeout: Duration,
    ) -> Result<shard::SearchBatchResponse, ApiError> {
        let shard::NeighborsRequest { target, other_targets, views, search, vectors: queries } = request;
        let others = other_targets.len();
        check_max("other_targets", "partitions", JOINT_PARTITIONS_MAX - 1, others)?;
        check_max("vectors", "vectors", PARTITION_BATCH_MAX, queries.len())?;
        let mut targets = Vec::with_capacity(1 + others);
        for target in [target].into_iter().chain(other_targets.into_iter().map(Some)) {
            let fresh = self.freshness_from_wire(target.as_ref(), timeout)?;
            targets.push((self.target(target, timeout).await?, fresh));
        }
        let (first, ownership) = &targets[0].0;
        let is_foreign = |replica: &Replica| replica.collection() != first.collection();
        if views.len() != targets.len() || targets.iter().any(|((replica, _), _)| is_foreign(replica)) {
            return Err(Violation::new("other_targets", "must have one collection, and one view each").into());
        }
        let mut memory = Reservation::empty();
        let search =
            check_search(&mut search.unwrap_or_default(), first, others as u32, &mut memory).await?.search;
        // Each search has a copy of the filter.
        memory.grow(memory.bytes() * queries.len())?;
        schedule::prepare(usize::MAX).await;
        let spec = first.spec();
        ownership.check_vector_names(&spec)?;
        let (_, field) = spec.vector(&search.vector)?;
        let searches = queries.into_iter().map(|query| {
            let query = vector_from_wire("vectors", Some(query))?;
            field.check_stored_vector("vectors", &query)?;
            Ok(PartitionSearch { query: vectors::into_query(field, query.pooled()), ..(*search).clone() })
        });
        let searches = searches.collect::<Result<_, Violation>>()?;
        let partitions = targets.iter().zip(views).map(|(((replica, ownership), fresh), at)| {
            (&**replica, ReadTerms { at, fresh: *fresh, ownership })
        });
        let results = Replica::neighbors(&partitions.collect::<Vec<_>>(), searches).await?;
        let responses = results.iter().map(|result| shard::SearchResponse {
            hits: result.hits.iter().map(hit_to_wire).collect(),
            ..Default::default()
        });
        Ok(shard::SearchBatchResponse { responses: responses.collect() })
    }
}
