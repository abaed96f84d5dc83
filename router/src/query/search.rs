//! Search: check the request, query all partitions, merge their hits, cut the list, fetch the records.
//!
//! Each partition first returns the keys of its nearest records, without payload. The router merges and cuts these lists and
//! fetches payloads and vectors only for the winners ([`records`]). It reads them in the searched view, from the node that has
//! this view. If that node is gone, another replica answers, because a record with the same version is the same record. If a
//! winner has vanished in the meantime, the whole search runs again, a bounded number of times; the router never drops a hit
//! silently. A single partition returns the records with its hits, which saves the second call.
//!
//! Variants:
//! - A search by examples first reads their vectors ([`recommend`]).
//! - A grouped search calls some partitions twice ([`groups`]).
//! - A full-text search first computes the word weights over all partitions ([`text`]).
//! - A hybrid search runs two searches in the same views ([`hybrid`]) and combines their hits ([`fusion`]).
//! - A later page of an approximate search continues the ranking of the first page ([`pages`]).
//! - Highlights are taken from the winners' payloads ([`highlights`]).
//! - Aggregations over the winners run in the same views ([`hit_aggregations`]).

mod fusion;
mod groups;
mod highlights;
mod hit_aggregations;
mod hybrid;
mod pages;
mod plan;
mod ranking;
mod recommend;
mod records;
mod scatter;
mod shared_calls;
mod text;

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::ids::{LogIndex, NodeId, PartitionId};
use flotilla_model::limits::{MESSAGE_BYTES_MAX, TEXT_WORDS_MAX};
use flotilla_model::record::Key;
use flotilla_model::schema::check_max;
use flotilla_port::budget::RequestAccount;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{decode_record, key_from_wire};
use flotilla_proto::{passed, shard, v1};
use prost::Message as _;
use tonic::{Code, Status};

use self::highlights::Highlighter;
use self::plan::SearchPlan;
use self::records::FetchedHit;
use self::scatter::{scatter, scatter_shared};
pub(crate) use self::shared_calls::SharedCalls;
use crate::Router;
use crate::nodes::coverage::{CoverageBuilder, PartitionResponse};
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::CallError;
use crate::nodes::merge;
use crate::nodes::merge::{CandidateHit, Group};
use crate::nodes::placement::CollectionView;
use crate::nodes::read_options::ReadOptions;
use crate::nodes::task::TimeSlice;
use crate::records::read::keys;
use crate::request::read_context::ReadContext;
use crate::request::unknown_fields::RequestFields;

/// Warning for a text query with a prefix or edits that matches too many words.
const OMITTED_WORDS: &str = "a word of the text query matches too many words: the search used only the most frequent ones, so \
                             hits may be missing";
/// Maximum number of attempts of a search when winners vanish before they are fetched.
const ATTEMPTS_MAX: usize = 3;

/// Returns the records that are nearest to a vector or to the given examples, or that match a full-text query, or both.
pub fn search(
    router: &Router,
    request: v1::SearchRequest,
    deadline: Deadline,
) -> impl Future<Output = Result<passed::SearchResponse, Status>> {
    search_with_calls(router, request, deadline, None)
}

/// Like [`search`], but can share its first node calls with the other searches of a batch.
pub(crate) async fn search_with_calls(
    router: &Router,
    mut request: v1::SearchRequest,
    deadline: Deadline,
    shared: Option<&SharedCalls>,
) -> Result<passed::SearchResponse, Status> {
    let options = ReadOptions::new(request.read.as_ref()).map_err(invalid)?;
    keys::convert_read(router, &mut request, &options, deadline).await?;
    let mut views = router.placement.views(&request.collection, deadline);
    let mut vanished = 0;
    let mut attempts = 0;
    while attempts < ATTEMPTS_MAX {
        let view = views.next().await?;
        let context = ReadContext { router, view: &view, options: &options, deadline };
        match attempt(context, &request, shared).await {
            Ok(ViewRead::Complete(mut response)) => {
                let text_field = request.text.as_ref().map(|text| &text.field);
                let fields = RequestFields::of_filter(request.filter.as_ref())
                    .and_aggregations(&request.aggregations)
                    .and(request.fields.iter().chain([&request.group_by]).chain(text_field));
                context.add_warnings(&mut response.coverage, fields).await;
                return Ok(response);
            }
            Ok(ViewRead::Vanished(count)) => {
                vanished = count;
                attempts += 1;
                views.restart();
            }
            Err(CallError::StaleView) => {}
            Err(CallError::Failed(status)) => return Err(status),
        }
    }
    let reason = format!(
        "{vanished} hits changed before they were fetched, in {ATTEMPTS_MAX} attempts; repeat the search"
    );
    Err(ApiError::Aborted(reason).into())
}

/// Makes one attempt, with one view of the placement map.
async fn attempt(
    context: ReadContext<'_>,
    request: &v1::SearchRequest,
    shared: Option<&SharedCalls>,
) -> Result<ViewRead<passed::SearchResponse>, CallError> {
    let mut plan = SearchPlan::new(context.view, request).map_err(invalid)?;
    if let Some(examples) = plan.examples.take() {
        let (name, vector) = plan
            .vector_field()
            .ok_or_else(|| Status::from(ApiError::Internal("the search has no vector".into())))?;
        plan.set_query_vector(recommend::target(context, examples, name, vector).await?);
    }
    let word_weights = match &plan.text {
        Some(query) => Some(text::compute_word_weights(context, query).await?),
        None => None,
    };
    let mut text_views = word_weights.as_ref().map(|word_weights| word_weights.views.clone());
    if let Some(name) = plan.vector_field().and_then(|(name, _)| context.view.spec.idf_vectors.get(name))
        && let Some(query) = plan.query_vector_mut()
    {
        text_views = Some(
            Box::pin(text::weigh_sparse_query(context, name.clone(), query, text_views.as_ref())).await?,
        );
    }
    let text_plan = word_weights.map(|word_weights| {
        plan.set_word_weights(word_weights.scoring);
        word_weights.plan
    });
    let results = match shared.filter(|_| text_views.is_none()) {
        // Boxed, so that single searches do not reserve space for it.
        Some(shared) => Box::pin(scatter_shared(context, &plan.vector_request, shared)).await?,
        None => scatter(context, &plan.vector_request, text_views.as_ref()).await?,
    };
    let (parts, mut state) = split(context.view, results, &plan)?;
    state.has_omitted_words = text_plan.as_ref().is_some_and(|text_plan| text_plan.truncated);
    state.text_plan = text_plan.filter(|_| plan.explain);
    let mut winners = match &plan.groups {
        None if plan.fusion.is_some() || plan.is_later_page => {
            let page = match plan.fusion {
                Some(_) => hybrid::page(context, &plan, parts, &mut state).await,
                None => pages::page(context, &plan, parts, &mut state).await,
            };
            match page {
                Err(CallError::Failed(status)) if is_view_gone(&status) => {
                    return Ok(ViewRead::Vanished(plan.limit));
                }
                hits => Winners::Hits(hits?),
            }
        }
        None => {
            let lists = parts.into_iter().map(|part| part.hits).collect();
            Winners::Hits(plan.apply_threshold(merge::hits(lists, plan.offset, plan.limit)))
        }
        Some(_) => match groups::merge_partition_groups(context, &plan, parts, &mut state).await? {
            ViewRead::Complete(groups) => Winners::Groups(groups),
            ViewRead::Vanished(count) => return Ok(ViewRead::Vanished(count)),
        },
    };
    let to_fetch = winners.records_to_fetch();
    let mut fetched = match records::fetch(context, &plan.record_request, to_fetch, &mut state).await? {
        ViewRead::Complete(fetched) => fetched,
        ViewRead::Vanished(count) => return Ok(ViewRead::Vanished(count)),
    };
    state.results = match hit_aggregations::aggregate(context, request, &fetched, &mut state).await? {
        ViewRead::Complete(results) => results,
        ViewRead::Vanished(count) => return Ok(ViewRead::Vanished(count)),
    };
    // The aggregations lack the hits of partitions that no longer respond.
    fetched.retain(|fetched| state.is_available(&fetched.hit));
    let mut response = build_response(context.router, &plan, winners, fetched, state)?;
    if let Some(highlighter) = plan.highlighter() {
        // Boxed, so that other searches do not reserve space for it.
        Box::pin(add_highlights(&plan, &highlighter, &mut response)).await?;
    }
    Ok(ViewRead::Complete(response))
}

/// The hits or groups of the response.
enum Winners {
    Hits(Vec<CandidateHit>),
    Groups(Vec<Group>),
}

impl Winners {
    /// Returns the records to fetch, without duplicates. Removes single hits, because the fetched records contain them.
    fn records_to_fetch(&mut self) -> Vec<CandidateHit> {
        match self {
            Winners::Hits(hits) => std::mem::take(hits),
            Winners::Groups(groups) => {
                let hits = groups.iter().flat_map(|group| &group.hits);
                let by_key: BTreeMap<&Key, &CandidateHit> = hits.map(|hit| (&hit.key, hit)).collect();
                by_key.into_values().cloned().collect()
            }
        }
    }
}

/// The other results of a search besides its hits.
#[derive(Default)]
struct SearchState {
    covered: CoverageBuilder,
    /// By position of the partition: the node that answered and the log index of its view. `None` if no node answered.
    views: Vec<Option<(NodeId, LogIndex)>>,
    /// The encoded records that a partition returned with its hits.
    records: HashMap<Key, Bytes>,
    plans: Vec<v1::PartitionPlan>,
    text_plan: Option<v1::TextPlan>,
    /// Whether a word of the text query matches more words than the search used.
    has_omitted_words: bool,
    /// Whether a node stopped the search for groups early.
    is_cut: bool,
    /// Results of the aggregations over the hits, by name.
    results: BTreeMap<String, v1::AggregationResult>,
}

impl SearchState {
    /// Whether the partition of the hit has answered all calls so far. The coverage lists the others as missing.
    fn is_available(&self, hit: &CandidateHit) -> bool {
        self.views.get(hit.source).is_some_and(Option::is_some)
    }

    /// Adds the plan of another search in `partition`.
    fn merge_plan(&mut self, partition: PartitionId, other: Option<v1::PartitionPlan>) {
        let existing = self.plans.iter_mut().find(|plan| plan.partition == partition.0);
        if let (Some(existing), Some(other)) = (existing, other) {
            existing.plan = format!("{},{}", existing.plan, other.plan);
            existing.rounds += other.rounds;
            existing.ef = existing.ef.max(other.ef);
            existing.visited += other.visited;
            existing.distances += other.distances;
            existing.unindexed += other.unindexed;
            existing.micros += other.micros;
            existing.waited_micros += other.waited_micros;
        }
    }
}

#[derive(Default)]
struct PartitionHits {
    /// Position of the partition in the view.
    from: usize,
    hits: Vec<CandidateHit>,
    groups: Vec<Group>,
    /// Whether the node stopped the search for groups early.
    is_cut: bool,
}

impl PartitionHits {
    fn new(from: usize, plan: &SearchPlan, response: shard::SearchResponse) -> Result<PartitionHits, Status> {
        let partial = |hit: shard::PartialHit| -> Result<CandidateHit, Status> {
            let key = key_from_wire("hits.key", hit.key).map_err(invalid_response)?;
            Ok(CandidateHit { key, distance: hit.distance, version: hit.version, source: from })
        };
        let partials = |hits: Vec<shard::PartialHit>| -> Result<Vec<CandidateHit>, Status> {
            hits.into_iter().map(partial).collect()
        };
        let group = |group: shard::PartialGroup| -> Result<Group, Status> {
            let (key, value) = plan.group(group.value).map_err(invalid_response)?;
            Ok(Group { key, value, hits: partials(group.hits)? })
        };
        Ok(PartitionHits {
            from,
            hits: partials(response.hits)?,
            groups: response.groups.into_iter().map(group).collect::<Result<_, Status>>()?,
            is_cut: response.groups_truncated,
        })
    }
}

fn split(
    view: &CollectionView,
    results: Vec<Result<PartitionResponse<shard::SearchResponse>, Status>>,
    plan: &SearchPlan,
) -> Result<(Vec<PartitionHits>, SearchState), Status> {
    let mut state = SearchState::default();
    let mut parts = Vec::with_capacity(results.len());
    for (from, (partition, result)) in view.partitions.iter().zip(results).enumerate() {
        let response = state.covered.record_result(partition.id, result, |response| response.log_index);
        state.views.push(response.as_ref().map(|response| (response.node, response.value.log_index)));
        let Some(PartitionResponse { value: mut response, .. }) = response else { continue };
        state.is_cut |= response.groups_truncated;
        if plan.explain {
            let mut partition_plan = response.plan.take().unwrap_or_default();
            partition_plan.partition = partition.id.0;
            state.plans.push(partition_plan);
        }
        let records = std::mem::take(&mut response.records);
        let part = PartitionHits::new(from, plan, response)?;
        let hits = part.hits.iter().skip(plan.offset);
        state.records.extend(records.into_iter().zip(hits).map(|(record, hit)| (hit.key.clone(), record)));
        parts.push(part);
    }
    Ok((parts, state))
}

fn invalid_response(violation: Violation) -> Status {
    ApiError::Internal(format!("a node sent an invalid response: {violation}")).into()
}

/// The result of a read in the searched views, or the number of records that are no longer available there.
enum ViewRead<T> {
    Complete(T),
    Vanished(usize),
}

/// Whether a node no longer has the searched view, after a restart or a change of leader.
fn is_view_gone(status: &Status) -> bool {
    matches!(status.code(), Code::Aborted | Code::NotFound)
}

fn build_response(
    router: &Router,
    plan: &SearchPlan,
    winners: Winners,
    fetched: Vec<FetchedHit>,
    state: SearchState,
) -> Result<passed::SearchResponse, Status> {
    let to_hit = |FetchedHit { hit, record }: FetchedHit| passed::Hit {
        record,
        score: plan.score(hit.distance),
        highlights: Vec::new(),
    };
    let (mut hits, mut groups) = (Vec::new(), Vec::new());
    match winners {
        Winners::Hits(_) => hits = fetched.into_iter().map(to_hit).collect(),
        Winners::Groups(winners) => {
            let records: BTreeMap<Key, Bytes> =
                fetched.into_iter().map(|fetched| (fetched.hit.key, fetched.record)).collect();
            let bytes: usize = records.values().map(Bytes::len).sum();
            let grouped =
                winners.iter().flat_map(|group| &group.hits).filter_map(|hit| records.get(&hit.key));
            let copied_bytes = grouped.map(Bytes::len).sum::<usize>().saturating_sub(bytes);
            check_max(
                "group_by",
                "bytes of records that belong to several groups",
                MESSAGE_BYTES_MAX,
                copied_bytes,
            )
            .map_err(invalid)?;
            RequestAccount::reserve_for_response(2 * copied_bytes)?;
            for group in winners {
                let fetched_hit = |hit: CandidateHit| {
                    let record = records.get(&hit.key)?.clone();
                    Some(to_hit(FetchedHit { hit, record }))
                };
                let hits: Vec<passed::Hit> = group.hits.into_iter().filter_map(fetched_hit).collect();
                // Leave out groups without hits: all of them were in partitions that no longer respond.
                if !hits.is_empty() {
                    groups.push(passed::HitGroup { value: Some(group.value), hits });
                }
            }
        }
    }
    let mut coverage = router.finish_coverage("search", state.covered)?;
    if state.has_omitted_words {
        coverage.warnings.push(OMITTED_WORDS.to_owned());
    }
    if plan.text.as_ref().is_some_and(|text| text.has_omitted_words) {
        coverage.warnings.push(format!(
            "the text query has more than {TEXT_WORDS_MAX} different words: the search used only the first ones. In Chinese, \
             Japanese, Korean and similar scripts, each pair of characters is a word"
        ));
    }
    coverage.warnings.extend(plan.text_warning.clone());
    Ok(passed::SearchResponse {
        hits,
        coverage: Some(coverage),
        plans: state.plans,
        groups,
        groups_truncated: state.is_cut,
        text_plan: state.text_plan,
        results: state.results,
    })
}

/// Adds the highlights to the hits, and reduces their whole payloads to the requested parts.
async fn add_highlights(
    plan: &SearchPlan,
    highlighter: &Highlighter,
    response: &mut passed::SearchResponse,
) -> Result<(), Status> {
    let mut slice = TimeSlice::start();
    let mut total_bytes = 0;
    for hits in response
        .groups
        .iter_mut()
        .map(|group| &mut group.hits)
        .chain([&mut response.hits])
        .collect::<Vec<_>>()
    {
        for hit in hits {
            slice.yield_if_over().await;
            let mut record = decode_record("records", &hit.record).map_err(invalid_response)?;
            hit.highlights = highlighter.passages(&record.payload);
            let bytes: usize = hit.highlights.iter().map(|passage| size_of::<String>() + passage.len()).sum();
            total_bytes += bytes;
            check_max("highlight", "bytes of passages", MESSAGE_BYTES_MAX, total_bytes).map_err(invalid)?;
            // The response contains a copy.
            RequestAccount::reserve_for_response(2 * bytes)?;
            record.payload = plan.visible_payload(record.payload);
            hit.record = record.encode_to_vec().into();
        }
    }
    Ok(())
}
