//! Converts and checks the parts of read requests: keys, filters, searches, and the requested parts of
//! records.

use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;

use flotilla_model::Violation;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::group::{GroupBy, group_size};
use flotilla_model::limits::{EXAMPLES_MAX, LIMIT_MAX};
use flotilla_model::projection::Projection;
use flotilla_model::query::Effort;
use flotilla_model::record::Key;
use flotilla_model::schema::{CollectionSpec, check_key_prefix, check_max};
use flotilla_port::budget::Reservation;
use flotilla_port::schedule;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::node_query::{HitRecords, NodeQuery, Ranking};
use flotilla_proto::convert::{key_from_wire, node_filter_from_wire, scan_order_from_wire, value_from_wire};
use flotilla_proto::shared_query::SharedFilter;
use flotilla_proto::{shard, v1};
use flotilla_query::{Grouping, KeyRange, PartitionSearch, RecallGoal, Statistics, UnknownFields};
use flotilla_storage::vectors;
use prost::Message as _;

use super::search_result::search_result_to_wire;
use crate::partition::ScanStart;
use crate::partition::query_cache::CacheKey;
use crate::partition::{PartitionSearchResult, RecordParts, Replica};

/// The work and the memory of a compiled filter, per encoded byte.
const FILTER_BYTE_WORK: usize = 20;
const FILTER_BYTE_MEMORY: usize = 4;
/// The work to convert a hit with a long key.
const HIT_WORK: usize = 100;

/// The requested content of the response to a search, besides its hits.
#[derive(Clone)]
pub(super) struct SearchOutput {
    query: Arc<NodeQuery>,
    parts: RecordParts,
}

impl SearchOutput {
    /// Reads the records of the hits, and returns the response.
    pub(super) async fn response(
        self,
        replica: &Replica,
        found: &PartitionSearchResult,
    ) -> Result<shard::SearchResponse, ApiError> {
        let records = replica.hit_records(found, self.query.records.offset as usize, self.parts).await?;
        let grouped: usize = found.answer.groups.iter().map(|group| group.hits.len()).sum();
        schedule::prepare((found.answer.hits.len() + grouped) * HIT_WORK).await;
        let mut response = search_result_to_wire(replica.id(), found, records, self.query.explain);
        if let Ranking::Nearest { name, .. } = &self.query.ranking
            && replica.spec().embeddings.contains_key(name)
            && let pending @ 1.. = Box::pin(replica.pending_vectors(name)).await
        {
            response.plan.get_or_insert_default().pending_vectors = pending;
        }
        Ok(response)
    }
}

/// A search that a replica can run.
pub(super) struct CheckedSearch {
    pub(super) search: Arc<PartitionSearch>,
    pub(super) cache_key: CacheKey,
    pub(super) output: SearchOutput,
}

/// Empties `request`. It is borrowed, because each enclosing future would contain two copies of it.
pub(super) async fn check_search(
    request: &mut shard::SearchRequest,
    replica: &Replica,
    other_partitions: u32,
    memory: &mut Reservation,
) -> Result<CheckedSearch, ApiError> {
    let spec = replica.spec();
    let shared_filters = request.shared_filter.iter().chain(&request.shared_statistics_filter);
    let encoded_bytes = request.encoded_len()
        + shared_filters.map(SharedFilter::message_bytes).sum::<usize>()
        + request.shared_query.as_ref().map_or(0, |shared| shared.0.message_bytes());
    let message = request.search.as_mut().and_then(|search| search.filter.take());
    let filter = compiled(message, request.shared_filter.take(), &spec, memory).await?;
    schedule::prepare(5 * encoded_bytes).await;
    let query = NodeQuery::take(request, &spec)?;
    let HitRecords { with_payload, with_vectors, fields, .. } = &query.records;
    let parts = parts_from_wire(*with_payload, fields, *with_vectors)?;
    let statistics = if query.counts_locally {
        let message = request.search.as_mut().and_then(|search| search.statistics_filter.take());
        Statistics::Local(compiled(message, request.shared_statistics_filter.take(), &spec, memory).await?)
    } else {
        Statistics::Given
    };
    let search =
        PartitionSearch { filter, statistics, other_partitions, ..partition_search(&query, request, &spec)? };
    if other_partitions > 0 && (search.grouping.is_some() || search.statistics != Statistics::Given) {
        return Err(Violation::new(
            "other_targets",
            "cannot be combined with groups or with local statistics",
        )
        .into());
    }
    let search = Arc::new(PartitionSearch { extra_effort: replica.extra_effort(&search), ..search });
    let cache_key = CacheKey::new(replica.id(), search.clone(), encoded_bytes, spec);
    Ok(CheckedSearch { search, cache_key, output: SearchOutput { query, parts } })
}

pub(super) fn keys_from_wire(keys: Vec<v1::Key>) -> Result<Vec<Key>, Violation> {
    let keys = keys.into_iter().enumerate().map(|(n, key)| {
        key_from_wire("", Some(key)).map_err(|violation| violation.with_prefix(format!("keys[{n}]")))
    });
    keys.collect()
}

/// Compiles the filter of a request, in either form, on a suitable thread. Each partition has its own copy,
/// which `memory` must outlive.
pub(super) async fn compiled(
    message: Option<v1::Filter>,
    shared: Option<SharedFilter>,
    spec: &CollectionSpec,
    memory: &mut Reservation,
) -> Result<Option<CompiledFilter>, ApiError> {
    let size =
        message.as_ref().map(v1::Filter::encoded_len).or(shared.as_ref().map(SharedFilter::message_bytes));
    let Some(encoded_bytes) = size else { return Ok(None) };
    memory.grow(encoded_bytes * FILTER_BYTE_MEMORY)?;
    schedule::prepare(encoded_bytes * FILTER_BYTE_WORK).await;
    let filter = match shared {
        Some(SharedFilter(filter)) => filter,
        None => Arc::new(node_filter_from_wire(message.unwrap_or_default())?),
    };
    // Short patterns and texts can take long too.
    let compiled = match schedule::try_inline(|| CompiledFilter::new(&filter, spec)) {
        Some(compiled) => compiled?,
        None => {
            schedule::prepare(usize::MAX).await;
            CompiledFilter::new(&filter, spec)?
        }
    };
    memory.grow(compiled.condition_count() * size_of::<CompiledFilter>())?;
    Ok(Some(compiled))
}

/// Applies the limits and the schema to everything except the filters.
fn partition_search(
    query: &NodeQuery,
    request: &mut shard::SearchRequest,
    spec: &CollectionSpec,
) -> Result<PartitionSearch, Violation> {
    let NodeQuery { limit, score_threshold, .. } = *query;
    if limit == 0 || limit > LIMIT_MAX {
        return Err(Violation::range("limit", 1, LIMIT_MAX, limit));
    }
    check_max("without", "keys", EXAMPLES_MAX, query.without.len())?;
    let grouping = match query.group_by.as_str() {
        "" => None,
        field => Some(grouping_from_wire(field, query.group_size, limit, take(&mut request.groups), spec)?),
    };
    let mut search = PartitionSearch {
        limit: limit as usize,
        excluded: query.without.clone(),
        grouping,
        // Without a vector, the distance of a hit is its negated score.
        max_distance: score_threshold.map(|score| -score),
        ..PartitionSearch::default()
    };
    let mut requested_ef = None;
    match query.effort {
        Effort::Candidates { ef, oversampling } => {
            requested_ef = Some(ef).filter(|ef| *ef > 0);
            search.oversampling = oversampling;
        }
        Effort::TargetRecall(share) => search.target_recall = Some(share),
        Effort::Exact => search.exact = true,
    }
    match &query.ranking {
        Ranking::Terms(terms) => search.text = Some(terms.clone()),
        Ranking::Sample(seed) => search.sample_seed = Some(*seed),
        Ranking::Nearest { name, vector, sums_squares } => {
            let (name, field) = spec.vector(name)?;
            field.check_stored_vector("vector", vector)?;
            search.vector = name.to_owned();
            search.column = Some(spec.column_name(name)).filter(|column| *column != name).map(str::to_owned);
            search.query = vectors::into_query(field, vector.clone().pooled());
            search.sums_squares = *sums_squares && field.can_sum_squares();
            search.ef = requested_ef
                .unwrap_or_else(|| field.index.hnsw().copied().unwrap_or_default().ef_search)
                as usize;
            search.is_share = request.is_share && search.grouping.is_none();
            search.recall_goal = if requested_ef.is_some() { RecallGoal::Ef } else { RecallGoal::Collection };
            search.max_distance = score_threshold.map(|score| field.max_distance(score));
        }
    }
    Ok(search)
}

/// Converts the grouping of a search. `only` contains the requested groups; if it is empty, the nearest
/// groups are returned.
fn grouping_from_wire(
    field: &str,
    size: u32,
    limit: u32,
    only: Vec<v1::Value>,
    spec: &CollectionSpec,
) -> Result<Grouping, Violation> {
    let by = GroupBy::new(field, spec)?;
    let size = group_size(size, limit)? as usize;
    check_max("groups", "values", limit as usize, only.len())?;
    let keys = only.into_iter().map(|value| {
        let value = value_from_wire("groups", value)?;
        by.key(&value)
            .ok_or_else(|| Violation::new("groups", format!("{} cannot be a group", value.type_name())))
    });
    let only = keys.collect::<Result<BTreeSet<_>, Violation>>()?;
    Ok(Grouping { by, size, only: (!only.is_empty()).then_some(only) })
}

/// Converts the parts of a record to return. Requested fields are returned even without `with_payload`.
pub(super) fn parts_from_wire(
    with_payload: bool,
    fields: &[String],
    with_vectors: bool,
) -> Result<RecordParts, Violation> {
    let fields = Projection::new(fields)?;
    Ok(RecordParts {
        payload: with_payload || fields.is_some(),
        fields,
        vectors: with_vectors,
        scored: None,
        bytes_max: None,
    })
}

/// Converts the order and the first position of a page.
pub(super) fn start_from_wire(
    request: shard::ScanRequest,
    spec: &CollectionSpec,
) -> Result<ScanStart, Violation> {
    let shard::ScanRequest { order_by, descending, order_from, then_by, after, before, key_prefix, .. } =
        request;
    let Some(order) = scan_order_from_wire(&order_by, descending, order_from, &then_by)?.check(spec)? else {
        let after = after.map(|key| key_from_wire("after", Some(key))).transpose()?;
        let before = before.map(|key| key_from_wire("before", Some(key))).transpose()?;
        let prefix = Some(key_prefix).filter(|prefix| !prefix.is_empty());
        prefix.iter().try_for_each(|prefix| check_key_prefix("key_prefix", prefix))?;
        return Ok(ScanStart::Key(KeyRange { after, prefix, before }));
    };
    if !key_prefix.is_empty() {
        return Err(Violation::new("key_prefix", "cannot be combined with order_by"));
    }
    Ok(ScanStart::Field(order, Some(request.after_position).filter(|position| !position.is_empty())))
}

pub(super) fn unknown_fields_to_wire(unknown: UnknownFields, log_index: u64) -> shard::UnknownFieldsResponse {
    let UnknownFields { has_records, fields } = unknown;
    let unknown = fields
        .into_iter()
        .map(|(field, similar)| shard::UnknownField { field, similar: similar.unwrap_or_default() });
    shard::UnknownFieldsResponse { log_index, has_records, unknown: unknown.collect() }
}
