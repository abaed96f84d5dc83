//! Sources with examples: reads the vectors of the examples, and compares records with all of them.

use flotilla_model::Violation;
use flotilla_model::charged_sort;
use flotilla_model::filter::Filter;
use flotilla_model::limits::{LIMIT_MAX, PARTITION_SEARCHES_MAX};
use flotilla_model::query::examples::{Example, Examples};
use flotilla_model::query::{Candidate, Effort, ScanOrder, VectorField};
use flotilla_model::record::Vector;
use flotilla_model::schema::{VectorForm, check_max};
use flotilla_port::budget::Reservation;
use flotilla_port::schedule;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::shard;
use tonic::Status;

use super::execution::{Execution, candidate_bytes};
use super::node_search::{self, NodeSearch, RecordScope};
use super::records::{decode, read};
use super::scan;
use super::views::Interruption;

/// Number of candidates for each requested hit, if a query can only estimate which records are the best.
const CANDIDATES_PER_HIT: usize = 10;
/// Minimum number of these candidates.
const CANDIDATES_MIN: usize = 1_000;
/// Up to this number of hits, the candidates are the same.
pub(super) const ESTIMATED_HITS_MIN: usize = CANDIDATES_MIN / CANDIDATES_PER_HIT;

/// Returns the number of candidates that is usually enough for `count` hits.
pub(super) fn estimated_candidates(count: usize) -> usize {
    (count * CANDIDATES_PER_HIT).clamp(CANDIDATES_MIN, LIMIT_MAX as usize)
}

/// Returns the vector of each example, and the memory for them and one copy. All are required, even if the
/// response may be partial: without one of them, the search would be a different one.
///
/// # Errors
/// `NOT_FOUND` for the first example whose record does not exist. A violation if a record has no such vector.
pub(super) async fn read_vectors(
    execution: &mut Execution<'_>,
    field: &VectorField,
    examples: &Examples,
) -> Result<(Vec<Vector>, Reservation), Interruption> {
    let placement = execution.views.context.placement;
    let keys = examples.keys();
    let mut located = Vec::with_capacity(keys.len());
    for key in &keys {
        let partition = placement
            .ordinal_of(key)
            .ok_or_else(|| Status::internal("the placement map has no partition for a key"))?;
        located.push((partition, key));
    }
    let restriction = execution.views.context.options.row_restriction();
    let row_filter = restriction.map(|restriction| restriction.compile(&placement.spec)).transpose()?;
    let parts =
        shard::GetRequest { with_vectors: true, with_payload: row_filter.is_some(), ..Default::default() };
    let records = read(execution, &parts, &located).await?;
    if let Some(status) = located.iter().find_map(|(partition, _)| execution.views.error_of(*partition)) {
        return Err(status.clone().into());
    }
    let mut vectors = Vec::with_capacity(examples.examples.len());
    let mut memory = Reservation::empty();
    for (name, example) in &examples.examples {
        let vector = match example {
            Example::Vector(vector) => vector.clone(),
            Example::Key(key) => {
                let mut record = records
                    .get(key)
                    .map(decode)
                    .transpose()?
                    .filter(|record| {
                        row_filter.as_ref().is_none_or(|filter| filter.matches(key, &record.payload))
                    })
                    .ok_or_else(|| Status::from(ApiError::NotFound("record", key.to_string())))?;
                record.vectors.remove(&field.name).ok_or_else(|| {
                    Violation::new(name, format!("record `{key}` has no vector `{}`", field.name))
                        .with_prefix(&examples.path)
                })?
            }
        };
        memory.grow(2 * size_of::<f32>() * vector.value_count()).map_err(Status::from)?;
        schedule::prepare(10 * vector.value_count()).await;
        vectors.push(vector.pooled());
    }
    Ok((vectors, memory))
}

/// Returns records of the scope with their scores for the examples, best first. They include the best `count`
/// in most cases.
pub(super) async fn compare(
    execution: &mut Execution<'_>,
    field: &VectorField,
    examples: &Examples,
    mut scope: RecordScope,
    count: usize,
) -> Result<Vec<Candidate>, Interruption> {
    let (vectors, _memory) = read_vectors(execution, field, examples).await?;
    match scope.listed_records() {
        Some(listed) => check_max(&examples.path, "hits of the inputs", LIMIT_MAX as usize, listed)?,
        None => {
            scope = RecordScope::default()
                .among(&find_candidates(execution, field, examples, &vectors, scope, count).await?)
        }
    }
    let (mut lists, memory) =
        search_each(execution, field, examples, &vectors, &scope, LIMIT_MAX as usize).await?;
    // A search in a sparse vector only finds the records that have an index in common with the query.
    if field.spec.form == VectorForm::Sparse {
        // The hits of the search follow, so they replace these scores.
        lists[0].splice(..0, scan_with_vector(execution, field, examples, scope, LIMIT_MAX as usize).await?);
    }
    schedule::prepare(2 * memory.bytes()).await;
    let mut hits = examples.objective.score_lists(&field.spec, lists);
    charged_sort::unstable(&mut hits, Candidate::order);
    Ok(hits)
}

/// Returns at most [`LIMIT_MAX`] records that probably contain the best `count`.
async fn find_candidates(
    execution: &mut Execution<'_>,
    field: &VectorField,
    examples: &Examples,
    vectors: &[Vector],
    scope: RecordScope,
    count: usize,
) -> Result<Vec<Candidate>, Interruption> {
    let wanted = examples.objective.candidate_vectors(&field.spec, vectors);
    // The index does not find distant records. All records are equally probable.
    let needs_scan = wanted.is_empty() || field.spec.form == VectorForm::Sparse;
    let mut limit = LIMIT_MAX as usize / (wanted.len() + usize::from(needs_scan));
    if field.effort != Effort::Exact && !wanted.is_empty() {
        limit = limit.min(estimated_candidates(count));
    }
    let (mut lists, _memory) = search_each(execution, field, examples, &wanted, &scope, limit).await?;
    if needs_scan {
        lists.push(scan_with_vector(execution, field, examples, scope, limit).await?);
    }
    execution.has_cut_input |= lists.iter().any(|list| list.len() >= limit);
    Ok(lists.concat())
}

/// Returns the hits for each of the vectors, without the examples, and their memory.
async fn search_each(
    execution: &mut Execution<'_>,
    field: &VectorField,
    examples: &Examples,
    vectors: &[Vector],
    scope: &RecordScope,
    limit: usize,
) -> Result<(Vec<Vec<Candidate>>, Reservation), Interruption> {
    let limit = scope.listed_records().map_or(limit, |listed| listed.clamp(1, limit));
    let mut lists = Vec::with_capacity(vectors.len());
    let mut memory = Reservation::empty();
    for vectors in vectors.chunks(PARTITION_SEARCHES_MAX) {
        let mut searches = Vec::with_capacity(vectors.len());
        for vector in vectors {
            let mut search = NodeSearch::nearest(execution, field, vector.clone()).await?;
            search.query_mut().without = examples.keys().to_vec();
            search.set_scope(scope.clone());
            search.set_limit(limit);
            searches.push(search);
        }
        for hits in node_search::search_all(execution, &searches).await? {
            memory.grow(candidate_bytes(&hits)).map_err(Status::from)?;
            lists.push(hits);
        }
    }
    Ok((lists, memory))
}

/// Returns the first records that have the vector and are not examples, with the score 0.
async fn scan_with_vector(
    execution: &mut Execution<'_>,
    field: &VectorField,
    examples: &Examples,
    mut scope: RecordScope,
    count: usize,
) -> Result<Vec<Candidate>, Interruption> {
    let conditions =
        [Filter::HasVector(field.name.clone()), Filter::Not(Box::new(Filter::Keys(examples.keys())))];
    scope.filters.extend(conditions.map(Into::into));
    let records = scan::next_records(execution, &ScanOrder::default(), &scope, count, &mut None).await?;
    Ok(records.into_iter().map(|record| Candidate { score: 0.0, ..record }).collect())
}
