//! Searches that the nodes execute: by one vector, by words, or a sample. Each partition returns its best
//! hits without their records, and the router merges these lists.
//!
//! In a search of a vector index, a node returns only its likely share of the hits, for all its partitions
//! together. The router searches a partition again if a response proves that its further hits may count.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_meter as meter;
use flotilla_model::charged_sort;
use flotilla_model::filter::Filter;
use flotilla_model::limits::{LIMIT_MAX, PARTITION_SEARCHES_MAX};
use flotilla_model::query::{Candidate, Effort, Text, VectorField};
use flotilla_model::record::{Key, Vector};
use flotilla_model::schema::{IndexKind, VectorForm, VectorSpec};
use flotilla_proto::convert::key_from_wire;
use flotilla_proto::convert::node_query::{NodeQuery, Ranking};
use flotilla_proto::shared_query::{SharedFilter, SharedQuery};
use flotilla_proto::{shard, v1};
use tokio::time::Instant;
use tonic::{Response, Status};

use super::execution::Execution;
use super::joint_search::JointSearch;
use super::text::weigh_sparse_query;
use super::views::{Interruption, invalid_response};
use crate::nodes::fanout::PlanGoal;
use crate::nodes::merge::{self, CandidateHit};
use crate::nodes::task::MemoryGrowth;

/// Maximum number of hits of all searches in one call to a node. They fit into a message even with the
/// longest keys.
const HITS_PER_CALL_MAX: usize = 2 * LIMIT_MAX as usize;

/// The records that a search or a scan considers.
#[derive(Clone, Debug, Default)]
pub(super) struct RecordScope {
    /// Conditions that all hold. They can be large, so they are shared.
    pub(super) filters: Vec<Arc<Filter>>,
    /// Only these records, by partition. `None`: all records.
    keys: Option<Arc<BTreeMap<usize, Vec<Key>>>>,
}

impl RecordScope {
    pub(super) fn matching(filters: &[Arc<Filter>]) -> RecordScope {
        RecordScope { filters: filters.to_vec(), keys: None }
    }

    /// Restricts the scope to the records of these hits.
    pub(super) fn among<'a>(self, hits: impl IntoIterator<Item = &'a Candidate>) -> RecordScope {
        let mut hits: Vec<&Candidate> = hits.into_iter().collect();
        charged_sort::unstable(&mut hits, |a, b| a.key.cmp(&b.key));
        hits.dedup_by_key(|hit| &hit.key);
        let mut keys: BTreeMap<usize, Vec<Key>> = BTreeMap::new();
        for hit in hits {
            meter::charge(50);
            keys.entry(hit.partition).or_default().push(hit.key.clone());
        }
        RecordScope { keys: Some(Arc::new(keys)), ..self }
    }

    /// Returns the number of records, if the scope lists them.
    pub(super) fn listed_records(&self) -> Option<usize> {
        self.keys.as_ref().map(|keys| keys.values().map(Vec::len).sum())
    }

    /// Whether the partition can contain records of the scope.
    pub(super) fn includes(&self, partition: usize) -> bool {
        self.keys.as_ref().is_none_or(|keys| keys.contains_key(&partition))
    }

    /// Returns the filter for a partition.
    pub(super) fn filter_for(&self, partition: usize) -> Option<SharedFilter> {
        let keys = self.keys.as_ref().map(|keys| keys.get(&partition).map_or(&[][..], Vec::as_slice));
        SharedFilter::of_all(&self.filters, keys)
    }
}

/// A search that is ready to be sent to the partitions.
#[derive(Clone, Debug)]
pub(super) struct NodeSearch {
    query: Arc<NodeQuery>,
    pub(super) scope: RecordScope,
    /// Only these groups, from earlier responses; empty: the best ones.
    pub(super) groups: Vec<v1::Value>,
    /// The records that count if the partition counts the statistics.
    statistics_filter: Option<Arc<Filter>>,
    /// The searched vector; `None` for words and samples.
    vector: Option<VectorSpec>,
}

impl NodeSearch {
    fn new(
        execution: &Execution<'_>,
        query: NodeQuery,
        statistics_filter: Option<&Arc<Filter>>,
    ) -> NodeSearch {
        NodeSearch {
            statistics_filter: statistics_filter.filter(|_| query.counts_locally).cloned(),
            query: Arc::new(NodeQuery { explain: execution.output.explain, ..query }),
            scope: RecordScope::default(),
            groups: Vec::new(),
            vector: None,
        }
    }

    pub(super) async fn nearest(
        execution: &mut Execution<'_>,
        field: &VectorField,
        mut vector: Vector,
    ) -> Result<NodeSearch, Interruption> {
        let has_idf = execution.views.context.placement.spec.idf_vectors.contains(&field.name);
        let counts_locally = has_idf && execution.views.can_count_locally();
        if has_idf
            && !counts_locally
            && let Vector::Sparse(pairs) = &mut vector
        {
            Box::pin(weigh_sparse_query(&mut execution.views, field, pairs)).await?;
        }
        let ranking = Ranking::Nearest { name: field.name.clone(), vector, sums_squares: field.sums_squares };
        let query = NodeQuery { ranking, effort: field.effort, counts_locally, ..NodeQuery::default() };
        let search = NodeSearch::new(execution, query, field.statistics_filter.as_ref());
        Ok(NodeSearch { vector: Some(field.spec), ..search })
    }

    pub(super) async fn text<'a>(
        execution: &mut Execution<'a>,
        text: &'a Text,
    ) -> Result<NodeSearch, Interruption> {
        let counts_locally =
            execution.views.can_count_locally() && !text.query.has_expansions() && !execution.output.explain;
        let terms = if counts_locally {
            text.query.terms.clone()
        } else {
            Box::pin(execution.word_weights(text)).await?
        };
        let query = NodeQuery { ranking: Ranking::Terms(terms), counts_locally, ..NodeQuery::default() };
        Ok(NodeSearch::new(execution, query, text.statistics_filter.as_ref()))
    }

    pub(super) fn sample(execution: &Execution<'_>, seed: u64) -> NodeSearch {
        NodeSearch::new(execution, NodeQuery { ranking: Ranking::Sample(seed), ..NodeQuery::default() }, None)
    }

    /// Copies the query if a request or a clone still shares it.
    pub(super) fn query_mut(&mut self) -> &mut NodeQuery {
        Arc::make_mut(&mut self.query)
    }

    /// Sets the records to consider. Listed records are compared exactly.
    pub(super) fn set_scope(&mut self, scope: RecordScope) {
        if scope.keys.is_some() && self.vector.is_some() {
            self.query_mut().effort = Effort::Exact;
        }
        self.scope = scope;
    }

    pub(super) fn limit(&self) -> usize {
        self.query.limit as usize
    }

    pub(super) fn set_limit(&mut self, limit: usize) {
        debug_assert!((1..=LIMIT_MAX as usize).contains(&limit), "a node rejects the limit {limit}");
        self.query_mut().limit = limit as u32;
    }

    /// Whether the cost grows with the limit, so that it pays to request only shares.
    pub(super) fn uses_vector_index(&self) -> bool {
        let has_index = |vector: VectorSpec| {
            matches!(vector.form.of_query(), VectorForm::Dense(_)) && vector.index != IndexKind::Flat
        };
        self.vector.is_some_and(has_index) && self.query.effort != Effort::Exact && self.scope.keys.is_none()
    }

    fn plan_goal(&self) -> PlanGoal {
        let Ranking::Nearest { vector, .. } = &self.query.ranking else { return PlanGoal::FewestNodes };
        if self.uses_vector_index() {
            let values = vector.dense().unwrap_or_default();
            return PlanGoal::SameGroups(values.iter().map(|value| u64::from(value.to_bits())).sum());
        }
        if matches!(vector, Vector::Sparse(_)) { PlanGoal::FewestNodes } else { PlanGoal::Spread }
    }

    /// Returns the request to a partition, without target and view.
    fn request(&self, partition: usize) -> shard::SearchRequest {
        shard::SearchRequest {
            shared_query: Some(SharedQuery(self.query.clone())),
            shared_filter: self.scope.filter_for(partition),
            shared_statistics_filter: self.statistics_filter.clone().map(SharedFilter),
            groups: self.groups.clone(),
            ..Default::default()
        }
    }

    /// Converts the distances of merged hits to scores.
    pub(super) fn candidates(&self, hits: Vec<CandidateHit>) -> Vec<Candidate> {
        let candidates = hits.into_iter().map(|CandidateHit { key, distance, version, source }| {
            let score = self.vector.as_ref().map_or(-distance, |vector| vector.score(distance));
            Candidate { key, score: f64::from(score), version, partition: source }
        });
        candidates.collect()
    }
}

/// Converts the hits that a partition returned.
pub(super) fn partition_hits(
    partition: usize,
    hits: Vec<shard::PartialHit>,
) -> Result<Vec<CandidateHit>, Status> {
    meter::charge(30 * hits.len());
    let mut converted = Vec::with_capacity(hits.len());
    for hit in hits {
        let key = key_from_wire("hits.key", hit.key).map_err(invalid_response)?;
        converted.push(CandidateHit { key, distance: hit.distance, version: hit.version, source: partition });
    }
    Ok(converted)
}

/// Returns the best hits of a search. Stores the records that the partitions return with them.
pub(super) async fn search(
    execution: &mut Execution<'_>,
    search: &NodeSearch,
) -> Result<Vec<Candidate>, Interruption> {
    if execution.views.partition_count() > 1 && search.uses_vector_index() {
        return Box::pin(search_shares(execution, search)).await;
    }
    execution.views.plan(search.plan_goal());
    let mut requests = execution.views.for_each_partition(search);
    requests.retain(|(partition, _)| search.scope.includes(*partition));
    let mut lists = Vec::with_capacity(requests.len());
    for (partition, response) in call_partitions(execution, &requests).await? {
        lists.push(take_hits(execution, search, partition, response)?);
    }
    Ok(search.candidates(merge::hits(lists, 0, search.limit())))
}

fn take_hits(
    execution: &mut Execution<'_>,
    search: &NodeSearch,
    partition: usize,
    response: shard::SearchResponse,
) -> Result<Vec<CandidateHit>, Status> {
    let hits = partition_hits(partition, response.hits)?;
    let with_records = hits.iter().skip(search.query.records.offset as usize).zip(response.records);
    execution.records.extend(with_records.map(|(hit, record)| (hit.key.clone(), record)));
    Ok(hits)
}

/// Like [`search`], but first requests only the likely share of each node.
async fn search_shares(
    execution: &mut Execution<'_>,
    search: &NodeSearch,
) -> Result<Vec<Candidate>, Interruption> {
    let mut lists = Vec::new();
    let mut last_hits = Vec::new();
    for (partition, response) in request_shares(execution, search).await?.into_iter().enumerate() {
        let mut response = response.unwrap_or_default();
        if execution.views.is_available(partition) {
            execution.add_partition_plan(partition, response.plan.take());
        }
        last_hits.extend(partition_hits(partition, response.last_hit.take().into_iter().collect())?);
        lists.push(take_hits(execution, search, partition, response)?);
    }
    // A repetition can read a newer view, or fail. Further hits of the other partitions may then count too.
    loop {
        let hits = merge::hits(lists.clone(), 0, search.limit());
        let end = hits.last().filter(|_| hits.len() == search.limit());
        let incomplete = last_hits.extract_if(.., |last| end.is_none_or(|end| last.order(end).is_lt()));
        let requests: Vec<_> = incomplete.map(|last| (last.source, search)).collect();
        if requests.is_empty() {
            return Ok(search.candidates(hits));
        }
        for hit in requests.iter().flat_map(|(partition, _)| std::mem::take(&mut lists[*partition])) {
            execution.records.remove(&hit.key);
        }
        for (partition, response) in Box::pin(call_partitions(execution, &requests)).await? {
            lists[partition] = take_hits(execution, search, partition, response)?;
        }
    }
}

/// Returns the response of each partition that answers.
async fn request_shares(
    execution: &mut Execution<'_>,
    search: &NodeSearch,
) -> Result<Vec<Option<shard::SearchResponse>>, Interruption> {
    // A missing node would enlarge the shares of the others, and leave no time to call them again.
    let is_share = !execution.views.context.options.allows_partial;
    let growth = MemoryGrowth::start();
    let request = shard::SearchRequest { is_share, ..search.request(0) };
    let _memory = growth.reserve()?;
    let joint = JointSearch::new(&mut execution.views, search.plan_goal(), request);
    let requests: Vec<_> = (0..execution.views.partition_count()).enumerate().collect();
    execution
        .views
        .call("search", &requests, |partition, view, shard, call| {
            joint.attempt(*partition, view, shard, call)
        })
        .await
}

/// Sends each search to its partition. Returns the responses of the partitions that answer.
pub(super) async fn call_partitions(
    execution: &mut Execution<'_>,
    requests: &[(usize, &NodeSearch)],
) -> Result<Vec<(usize, shard::SearchResponse)>, Interruption> {
    let batch = execution.views.batch;
    let requests: Vec<_> =
        requests.iter().map(|&(partition, search)| (partition, (partition, search))).collect();
    let responses =
        execution.views.call("search", &requests, |(partition, search), view, shard, mut call| {
            let mut request = search.request(*partition);
            async move {
                if let Some(batch) = batch.filter(|_| view == 0) {
                    let started = Instant::now();
                    let shared = Arc::new(request);
                    let targets = vec![call.target.clone()];
                    // Boxed, so that single searches do not reserve space for it.
                    let responses =
                        Box::pin(batch.search(shard.clone(), call.clone(), targets, shared.clone()));
                    if let Some(response) = responses.await.pop() {
                        return Ok(Response::new(response));
                    }
                    call.timeout = call.timeout.saturating_sub(started.elapsed());
                    request = Arc::unwrap_or_clone(shared);
                }
                shard.search(call, shard::SearchRequest { view, ..request }).await
            }
        });
    let responses = responses.await?;
    let mut answered = Vec::with_capacity(responses.len());
    for ((partition, _), response) in requests.iter().zip(responses) {
        if let Some(mut response) = response {
            execution.add_partition_plan(*partition, response.plan.take());
            answered.push((*partition, response));
        }
    }
    Ok(answered)
}

/// Returns the best hits of each search. Several searches share one call to each partition.
pub(super) async fn search_all(
    execution: &mut Execution<'_>,
    mut searches: &[NodeSearch],
) -> Result<Vec<Vec<Candidate>>, Interruption> {
    let mut lists = Vec::with_capacity(searches.len());
    while !searches.is_empty() {
        let (batch, rest) = searches.split_at(batch_len(searches));
        match batch {
            [only] => lists.push(search(execution, only).await?),
            _ => lists.extend(search_batch(execution, batch).await?),
        }
        searches = rest;
    }
    Ok(lists)
}

/// Returns how many of the first searches fit into one call; at least 1.
fn batch_len(searches: &[NodeSearch]) -> usize {
    let mut hits = 0;
    let fitting = searches.iter().take(PARTITION_SEARCHES_MAX).take_while(|search| {
        hits += search.limit().max(search.scope.listed_records().unwrap_or(0));
        hits <= HITS_PER_CALL_MAX
    });
    fitting.count().max(1)
}

async fn search_batch(
    execution: &mut Execution<'_>,
    batch: &[NodeSearch],
) -> Result<Vec<Vec<Candidate>>, Interruption> {
    let mut requests: Vec<_> =
        (0..execution.views.partition_count()).map(|partition| (partition, partition)).collect();
    requests.retain(|(partition, _)| batch.iter().any(|search| search.scope.includes(*partition)));
    let responses = execution.views.call("search", &requests, |partition, view, shard, call| {
        let included = batch.iter().filter(|search| search.scope.includes(*partition));
        let searches = included.map(|search| search.request(*partition)).collect();
        shard.search_batch(call, shard::SearchBatchRequest { searches, view, ..Default::default() })
    });
    let responses = responses.await?;
    // For each search, the hits of each partition.
    let mut lists = vec![Vec::new(); batch.len()];
    for (&(partition, _), response) in requests.iter().zip(responses) {
        let Some(response) = response else { continue };
        let mut responses = response.responses.into_iter();
        for (_, lists) in batch.iter().zip(&mut lists).filter(|(search, _)| search.scope.includes(partition))
        {
            let response =
                responses.next().ok_or_else(|| invalid_response("a search of a batch has no response"))?;
            execution.add_partition_plan(partition, response.plan);
            lists.push(partition_hits(partition, response.hits)?);
        }
    }
    Ok(batch
        .iter()
        .zip(lists)
        .map(|(search, lists)| search.candidates(merge::hits(lists, 0, search.limit())))
        .collect())
}
