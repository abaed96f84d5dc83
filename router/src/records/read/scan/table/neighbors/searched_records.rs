//! Searches the records of a scan, in its views. A node receives batches of vectors for all its partitions.

use std::sync::Arc;

use flotilla_model::Violation;
use flotilla_model::ids::PartitionId;
use flotilla_model::limits::{JOINT_PARTITIONS_MAX, PARTITION_BATCH_MAX};
use flotilla_model::record::Vector;
use flotilla_model::schema::VectorSpec;
use flotilla_proto::api_error::invalid;
use flotilla_proto::convert::node_query::{NodeQuery, Ranking};
use flotilla_proto::convert::{key_from_wire, vector_to_wire};
use flotilla_proto::shard;
use flotilla_proto::shared_query::{SharedFilter, SharedQuery};
use futures::future::{BoxFuture, try_join_all};
use itertools::Itertools as _;
use tonic::{Code, Response, Status};

use super::{NeighborOptions, TableScan, state_lost};
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::{CallError, PartitionCall, ReplicaSelector};
use crate::nodes::merge::{self, CandidateHit};
use crate::nodes::placement::PinnedPlacement;
use crate::records::read::token::ShownView;
use crate::request::restriction::query_spec;

/// A part consists of at least this number of batches, so that it uses several cores of each node.
const BATCHES_MIN: usize = 4;

/// The vector of one side.
pub(super) struct ComparedVector {
    pub(super) name: String,
    pub(super) spec: VectorSpec,
    /// The model of a derived vector.
    model: Option<String>,
    ordinal: Option<usize>,
}

impl ComparedVector {
    pub(super) fn of(scan: &TableScan, name: &str) -> Result<ComparedVector, Status> {
        let visible = query_spec(&scan.state.request.read, &scan.placement.spec);
        let (name, spec) = visible.vector(name).map_err(invalid)?;
        scan.placement.check_former_vector(name)?;
        if visible.idf_vectors.contains(name) {
            let reason = format!("`{name}` has inverse document frequencies, which only searches apply");
            return Err(invalid(Violation::new("vector_name", reason)));
        }
        let model = visible.embeddings.get(name).map(|embedding| embedding.model.clone());
        let ordinal = scan.placement.spec.vector_ordinal(name);
        Ok(ComparedVector { name: name.to_owned(), spec: *spec, model, ordinal })
    }

    pub(super) fn check_comparable(&self, other: &ComparedVector) -> Result<(), Violation> {
        let [own, others] = [self, other].map(|ComparedVector { spec, model, .. }| {
            let model = model.as_ref().filter(|_| self.model.is_some() && other.model.is_some());
            let model = model.map(|model| format!(" from the model `{model}`")).unwrap_or_default();
            let kind = spec.form.of_query().name();
            format!("{kind} vectors{model} with {} dimensions and the distance {}", spec.dims, spec.distance)
        });
        if own == others {
            Ok(())
        } else {
            Err(Violation::new("among", format!("has {others}, but the records have {own}")))
        }
    }

    /// Rejects a placement in which the vector was dropped, or has another model.
    pub(super) fn check_current(&self, placement: &PinnedPlacement) -> Result<(), Status> {
        if placement.spec.vector_ordinal(&self.name) == self.ordinal { Ok(()) } else { Err(state_lost()) }
    }
}

pub(super) struct SearchedRecords {
    placement: PinnedPlacement,
    /// The partitions with matching records, in groups that one call searches.
    groups: Vec<Vec<(PartitionId, ShownView)>>,
    vector: ComparedVector,
    filter: Option<SharedFilter>,
    /// Without a vector and a limit.
    query: NodeQuery,
}

impl SearchedRecords {
    /// `scan` has finished its first pass.
    pub(super) fn new(
        scan: &TableScan,
        vector: ComparedVector,
        options: &NeighborOptions,
    ) -> SearchedRecords {
        let read = scan.state.read_partitions.iter().flatten();
        let views = read.filter_map(|partition| Some((*partition, *scan.state.shown.get(partition)?)));
        let views = views.sorted_by_key(|(_, view)| view.node).collect_vec();
        let groups = views
            .chunk_by(|(_, a), (_, b)| a.node == b.node)
            .flat_map(|all| all.chunks(JOINT_PARTITIONS_MAX));
        SearchedRecords {
            placement: scan.placement.clone(),
            groups: groups.map(<[_]>::to_vec).collect(),
            vector,
            filter: scan.state.request.node_filter(),
            query: NodeQuery {
                effort: options.effort,
                score_threshold: options.score_threshold,
                ..NodeQuery::default()
            },
        }
    }

    /// Returns the best `limit` hits of each vector.
    pub(super) async fn search(
        &mut self,
        router: &Router,
        vectors: &[Vector],
        limit: usize,
        deadline: Deadline,
    ) -> Result<Vec<Vec<CandidateHit>>, Status> {
        loop {
            let batches = vectors.chunks(vectors.len().div_ceil(BATCHES_MIN).clamp(1, PARTITION_BATCH_MAX));
            let batches =
                batches.map(|batch| self.search_batch(router, batch, limit, deadline)).collect_vec();
            match try_join_all(batches).await {
                Ok(lists) => return Ok(lists.into_iter().flatten().collect()),
                Err(CallError::Failed(status)) if status.code() == Code::Aborted => return Err(state_lost()),
                Err(CallError::Failed(status)) => return Err(status),
                Err(CallError::StalePlacement) => {}
            }
            let newer = router.placement.sequence_after(&self.placement, deadline).next().await?;
            self.vector.check_current(&newer)?;
            self.placement =
                Some(newer).filter(|newer| newer.has_layout_of(&self.placement)).ok_or_else(state_lost)?;
        }
    }

    async fn search_batch(
        &self,
        router: &Router,
        vectors: &[Vector],
        limit: usize,
        deadline: Deadline,
    ) -> Result<Vec<Vec<CandidateHit>>, CallError> {
        let ranking = Ranking::Nearest {
            name: self.vector.name.clone(),
            vector: vectors[0].clone(),
            sums_squares: false,
        };
        let query = NodeQuery { ranking, limit: limit as u32, ..self.query.clone() };
        let search = shard::SearchRequest {
            shared_query: Some(SharedQuery(Arc::new(query))),
            shared_filter: self.filter.clone(),
            ..Default::default()
        };
        let vectors = vectors.iter().cloned().map(vector_to_wire).collect();
        let request = shard::NeighborsRequest { search: Some(search), vectors, ..Default::default() };
        let calls = self
            .groups
            .iter()
            .map(|group| self.search_group(router, group, &request, deadline))
            .collect_vec();
        let mut lists = vec![Vec::new(); request.vectors.len()];
        for (position, response) in try_join_all(calls).await?.into_iter().flatten().enumerate() {
            let hits = response.hits.into_iter().map(|shard::PartialHit { key, distance, version }| {
                Ok(CandidateHit { key: key_from_wire("hits.key", key)?, distance, version, source: 0 })
            });
            lists[position % request.vectors.len()]
                .push(hits.collect::<Result<_, Violation>>().map_err(invalid)?);
        }
        Ok(lists.into_iter().map(|lists| merge::hits(lists, 0, limit)).collect())
    }

    /// Returns one response for each vector, or several such lists. If the call for several partitions fails,
    /// each of them gets its own retries and its own error.
    fn search_group<'a>(
        &'a self,
        router: &'a Router,
        group: &'a [(PartitionId, ShownView)],
        request: &'a shard::NeighborsRequest,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<Vec<shard::SearchResponse>, CallError>> {
        let call_of = move |&(partition, ShownView { node, log_index, .. }): &(PartitionId, ShownView)| {
            let replicas = ReplicaSelector::OnlyView(node, log_index);
            PartitionCall {
                operation: "neighbors",
                placement: &self.placement,
                partition,
                replicas,
                deadline,
            }
        };
        Box::pin(async move {
            let call = router.fanout.call(call_of(&group[0]), |client, call| async move {
                let other_targets = group[1..].iter().map(|view| call_of(view).target()).collect();
                let views = group.iter().map(|(_, view)| view.log_index).collect();
                let message = shard::NeighborsRequest { other_targets, views, ..request.clone() };
                match client.neighbors(call, message).await {
                    Err(_) if group.len() > 1 => Ok(Response::new(shard::SearchBatchResponse::default())),
                    result => result,
                }
            });
            let mut responses = call.await?.value.responses;
            if responses.is_empty() && group.len() > 1 {
                for alone in group.chunks(1) {
                    responses.extend(self.search_group(router, alone, request, deadline).await?);
                }
            }
            Ok(responses)
        })
    }
}
