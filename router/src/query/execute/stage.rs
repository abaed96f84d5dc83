//! Runs a stage: first its inputs, then its operation. Each operation is a pure function of the hits of the
//! inputs and of the data that it reads in the pinned views.

mod diversify;
mod formula;
mod fuse;
mod rerank;

use flotilla_model::filter::Filter;
use flotilla_model::limits::{LIMIT_MAX, PARTITION_SEARCHES_MAX, QUERY_HITS_MAX};
use flotilla_model::query::examples::{Examples, Objective, average};
use flotilla_model::query::fuse::RankedList;
use flotilla_model::query::matches::{self, OpenPart};
use flotilla_model::query::{Candidate, Operation, Source, Stage};
use flotilla_port::budget::RequestAccount;
use flotilla_port::schedule;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::execution::{Execution, candidate_bytes};
use super::node_search::{self, NodeSearch, RecordScope};
use super::views::Interruption;
use super::{examples, scan};
use crate::nodes::task::run_repeatable;

/// The work of a stage for each hit of its inputs, mostly to sort them.
const HIT_WORK: usize = 500;
const CUT_MATCHES: &str = "a stage with a score threshold or a sparse vector has reached its limit of hits, so the total, the \
                           aggregations and an order by fields may lack matches";

/// The hits of a stage.
pub(super) type Hits = Result<Vec<Candidate>, Interruption>;

/// Returns the best `count` hits of a stage.
pub(super) fn run<'a, 'e>(
    execution: &'e mut Execution<'a>,
    stage: &'a Stage,
    count: usize,
) -> BoxFuture<'e, Hits> {
    Box::pin(async move {
        let timer = execution.begin_stage(stage.kind());
        let mut hits = match &stage.operation {
            Operation::Source(source) | Operation::Rescore(source, _) => {
                let scope = scope_of(execution, stage).await?;
                run_source(execution, stage, source, scope, count).await?
            }
            Operation::Sort(order) => {
                let scope = matching_scope(execution, stage).await?;
                scan::next_records(execution, order, &scope, count, &mut None).await?
            }
            Operation::Fuse(fusion) => {
                let mut ranking = fuse::FusedRanking::new(fusion, stage);
                let had_cut_input = execution.has_cut_input;
                while let Some(limits) = ranking.next_limits(count) {
                    // Each part replaces the shorter lists of the previous one.
                    execution.has_cut_input = had_cut_input;
                    let inputs = run_inputs(execution, stage, limits).await?;
                    ranking.add_part(execution, inputs.lists, &inputs.searches).await?;
                }
                ranking.into_hits()
            }
            Operation::Formula(formula) => {
                let lists = input_hits(execution, stage).await?;
                formula::score(execution, formula, &stage.path, lists).await?
            }
            Operation::Rerank(reranker) => {
                let hits = input_hits(execution, stage).await?.concat();
                Box::pin(rerank::score(execution, stage, reranker, hits)).await?
            }
            Operation::Diversify(diversity) => {
                let hits = input_hits(execution, stage).await?.concat();
                diversify::select(execution, diversity, hits, count).await?
            }
        };
        hits.retain(|hit| execution.views.is_available(hit.partition) && stage.accepts(hit.score));
        hits.truncate(count);
        execution.end_stage(timer, hits.len());
        Ok(hits)
    })
}

/// Returns the records that the source of a stage considers. Runs the inputs, if there are any.
pub(super) async fn scope_of<'a>(
    execution: &mut Execution<'a>,
    stage: &'a Stage,
) -> Result<RecordScope, Interruption> {
    match &stage.operation {
        // The hits of the inputs match the filters of the stage.
        Operation::Rescore(_, filter) => {
            let lists = Box::pin(input_hits(execution, stage)).await?;
            Ok(RecordScope::matching(filter.as_slice()).among(lists.iter().flatten()))
        }
        _ => Ok(filtered_scope(stage)),
    }
}

/// Returns the [matches] of a stage. Runs the parts that no filter describes.
pub(super) async fn matching_scope<'a>(
    execution: &mut Execution<'a>,
    stage: &'a Stage,
) -> Result<RecordScope, Interruption> {
    let mut parts = Vec::new();
    matches::filter(stage, &mut |part| {
        parts.push(part);
        Filter::Any(Vec::new())
    });
    let count = (QUERY_HITS_MAX / parts.len().max(1)).min(LIMIT_MAX as usize);
    let had_cut_input = execution.has_cut_input;
    let mut filters = Vec::with_capacity(parts.len());
    for part in parts {
        execution.has_cut_input = false;
        let hits = match part {
            OpenPart::Words(text) => {
                let terms = execution.expanded_words(text).await?;
                filters.push(run_repeatable(|| terms.to_filter()).await);
                continue;
            }
            OpenPart::Nearest(input) => {
                let known = execution.nearest_hits.iter().rfind(|(known, _)| std::ptr::eq(*known, input));
                match known.map(|(_, hits)| hits.clone()) {
                    Some(hits) => hits,
                    None => {
                        let hits = run(execution, input, input.limit).await?;
                        execution.nearest_hits.push((input, hits.clone()));
                        hits
                    }
                }
            }
            OpenPart::Stage(stage) => run(execution, stage, count).await?,
            OpenPart::Source(stage, source) => {
                run_source(execution, stage, source, filtered_scope(stage), count).await?
            }
        };
        if !matches!(part, OpenPart::Nearest(_)) && (hits.len() >= count || execution.has_cut_input) {
            execution.response.matches_truncated = true;
            execution.warnings.push(CUT_MATCHES.to_owned());
        }
        execution.reserve(candidate_bytes(&hits))?;
        filters.push(Filter::Keys(hits.into_iter().map(|hit| hit.key).collect()));
    }
    execution.has_cut_input = had_cut_input;
    let mut filters = filters.into_iter();
    let filter = matches::filter(stage, &mut |_| filters.next().unwrap_or(Filter::Any(Vec::new())));
    Ok(RecordScope::matching(&[filter.into()]))
}

pub(super) fn filtered_scope(stage: &Stage) -> RecordScope {
    RecordScope::matching(&stage.filters)
}

/// Whether the nodes can compute the hits of a source with one search.
pub(super) fn is_node_search(source: &Source) -> bool {
    matches!(source, Source::Text(_) | Source::Sample(_)) || source.nearest_field().is_some()
}

/// Returns the search for the source of a stage, which must be a [node search](is_node_search). Reads its
/// examples and weighs its words.
pub(super) async fn prepare<'a>(
    execution: &mut Execution<'a>,
    stage: &'a Stage,
    scope: RecordScope,
    count: usize,
) -> Result<NodeSearch, Interruption> {
    // Boxed, so that searches by vector do not reserve space for the other calls.
    let mut search = match stage.source() {
        Some(Source::Nearest(field, vector)) => NodeSearch::nearest(execution, field, vector.clone()).await?,
        Some(Source::NearText(field, text)) => {
            let vector = execution.text_vectors[&(&field.name, text)].clone();
            NodeSearch::nearest(execution, field, vector).await?
        }
        Some(Source::Text(text)) => Box::pin(NodeSearch::text(execution, text)).await?,
        Some(Source::Sample(seed)) => NodeSearch::sample(execution, *seed),
        Some(Source::Examples(
            field,
            examples @ Examples { objective: Objective::Average(positive), .. },
        )) => {
            let (vectors, _memory) = Box::pin(examples::read_vectors(execution, field, examples)).await?;
            let vector = average(&field.spec, &vectors[..*positive], &vectors[*positive..]);
            let vector = vector.map_err(|violation| violation.with_prefix(&examples.path))?;
            execution.reserve(size_of::<f32>() * vector.value_count())?;
            let mut search = NodeSearch::nearest(execution, field, vector).await?;
            search.query_mut().without = examples.keys().to_vec();
            search
        }
        _ => return Err(tonic::Status::internal("the stage is not a search").into()),
    };
    search.query_mut().score_threshold = stage.threshold;
    search.set_scope(scope);
    search.set_limit(count);
    Ok(search)
}

/// Returns the best records of the scope. The result can contain more than `count` hits, and hits below the
/// threshold.
pub(super) async fn run_source<'a>(
    execution: &mut Execution<'a>,
    stage: &'a Stage,
    source: &'a Source,
    scope: RecordScope,
    count: usize,
) -> Hits {
    match source {
        Source::Nothing => Ok(Vec::new()),
        Source::Scan(order) => scan::next_records(execution, order, &scope, count, &mut None).await,
        Source::Examples(field, examples) if !examples.is_average() => {
            examples::compare(execution, field, examples, scope, count).await
        }
        Source::Nearest(..)
        | Source::NearText(..)
        | Source::Text(_)
        | Source::Sample(_)
        | Source::Examples(..) => {
            let search = prepare(execution, stage, scope, count).await?;
            node_search::search(execution, &search).await
        }
    }
}

/// The results of the inputs of a stage.
struct Inputs {
    lists: Vec<RankedList>,
    /// For each input that is a node search, that search.
    searches: Vec<Option<NodeSearch>>,
}

/// Returns the hits of each input, with its own limit.
async fn input_hits<'a>(
    execution: &mut Execution<'a>,
    stage: &'a Stage,
) -> Result<Vec<Vec<Candidate>>, Interruption> {
    let limits = stage.inputs.iter().map(|input| input.limit).collect();
    let inputs = run_inputs(execution, stage, limits).await?;
    Ok(inputs.lists.into_iter().map(|list| list.hits).collect())
}

/// Runs the inputs with these limits. Consecutive node searches share their calls.
async fn run_inputs<'a>(
    execution: &mut Execution<'a>,
    stage: &'a Stage,
    limits: Vec<usize>,
) -> Result<Inputs, Interruption> {
    let mut found: Vec<Vec<Candidate>> = Vec::with_capacity(limits.len());
    let mut searches = Vec::with_capacity(limits.len());
    while let Some(next) = stage.inputs.get(found.len()) {
        RequestAccount::set_stage(next.kind());
        let started = Instant::now();
        let mut batch = Vec::new();
        for (input, limit) in stage.inputs.iter().zip(&limits).skip(found.len()) {
            if batch.len() == PARTITION_SEARCHES_MAX
                || !matches!(&input.operation, Operation::Source(source) if is_node_search(source))
            {
                break;
            }
            batch.push(prepare(execution, input, filtered_scope(input), *limit).await?);
        }
        if batch.is_empty() {
            let hits = run(execution, next, limits[found.len()]).await?;
            execution.reserve(candidate_bytes(&hits))?;
            found.push(hits);
            searches.push(None);
            continue;
        }
        let lists = node_search::search_all(execution, &batch).await?;
        for (hits, search) in lists.into_iter().zip(batch) {
            execution.add_stage(stage.inputs[found.len()].kind(), started, hits.len());

            execution.reserve(candidate_bytes(&hits))?;
            searches.push(Some(search));
            found.push(hits);
        }
    }
    RequestAccount::set_stage(stage.kind());
    schedule::prepare(HIT_WORK * found.iter().map(Vec::len).sum::<usize>()).await;
    let mut lists = Vec::with_capacity(found.len());
    for ((mut hits, input), limit) in found.into_iter().zip(&stage.inputs).zip(limits) {
        let is_cut = hits.len() >= limit;
        execution.has_cut_input |= is_cut;
        // A partition can fail after its first inputs. Its hits would have only a part of their score.
        hits.retain(|hit| execution.views.is_available(hit.partition));
        if execution.output.has_summary() && matches::is_vector_beside_words(stage, input) {
            execution.nearest_hits.push((input, hits.clone()));
        }
        lists.push(RankedList { hits, is_cut, is_text: matches!(input.source(), Some(Source::Text(_))) });
    }
    Ok(Inputs { lists, searches })
}
