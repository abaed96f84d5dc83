//! Converts a `SearchRequest`, the short form of a query, to the query tree.

use std::sync::Arc;

use flotilla_model::Violation;
use flotilla_model::filter::Filter;
use flotilla_model::limits::{
    FUSION_WEIGHT_MAX, INPUT_LIMIT_DEFAULT, LIMIT_DEFAULT, LIMIT_MAX, RERANKED_HITS_DEFAULT,
    RERANKED_HITS_MAX,
};
use flotilla_model::query::fuse::{Fusion, FusionMethod, RANK_CONSTANT_DEFAULT};
use flotilla_model::query::{Effort, Operation, Page, Query, ScanOrder, Source, Stage};
use flotilla_model::schema::{CollectionSpec, TargetRecall};

use super::rerank::{complete_reranker, reranker_from_wire};
use super::source::{
    check_model_query, checked_candidates, checked_vector, derived_field, examples_field,
    recommend_from_wire, vector_field,
};
use super::{
    QueryReader, check_threshold, checked_limit, grouped_page, offset_page, within, without_examples,
};
use crate::convert::order::scan_order_from_wire;
use crate::v1;

const SHIFTED_PAGE: &str = "this page reranks more hits than the previous one, so it may repeat or omit hits: set the same \
                            rerank_candidates for all pages";

/// Converts a search. It becomes a source or, for a hybrid search, the fusion of two sources. A stage that
/// reranks or sorts can follow.
///
/// # Errors
/// A violation with the field, its limit and its value.
pub(super) fn query_from_search(
    request: &v1::SearchRequest,
    filter: Option<&Arc<Filter>>,
    statistics_filter: Option<&Arc<Filter>>,
    spec: &CollectionSpec,
) -> Result<Query, Violation> {
    let limit = checked_limit(request.limit.unwrap_or(LIMIT_DEFAULT))?;
    let page = page_of(request, limit, spec)?;
    let effort = check_search_effort(request)?;
    check_threshold(request.score_threshold)?;
    let mut reader = QueryReader::new(spec);
    let filters = Vec::from_iter(reader.filter(filter)?);
    let has_vector = request.vector.is_some() || request.recommend.is_some() || !request.near_text.is_empty();
    let order = order_of(request, spec)?;
    reader.named_fields.extend(order.iter().flat_map(ScanOrder::fields).cloned());
    let mut inputs = Vec::new();
    let mut operation = match (request.sample_seed, &request.fusion, &request.text) {
        (Some(_), _, text) if has_vector || text.is_some() => {
            return Err(Violation::new(
                "sample_seed",
                "cannot be combined with vector, near_text, recommend or text",
            ));
        }
        (_, fusion, Some(text)) if has_vector => {
            let fusion = &fusion.unwrap_or_default();
            let limit = candidates_of(fusion, request.offset + limit as u32)?;
            let by_vector = vector_source(request, effort, spec)?;
            let has_passages = by_vector.nearest_field().is_some_and(|field| field.spec.form.has_passages());
            let text_filters = filters.iter().cloned().chain(without_examples(&by_vector)).collect();
            for (source, filters) in [(by_vector, filters.clone()), (reader.text(text, true)?, text_filters)]
            {
                inputs.push(unnamed_stage(Operation::Source(source), filters, limit));
            }
            Operation::Fuse(fusion_of(fusion, has_passages)?)
        }
        (_, Some(_), _) => {
            return Err(Violation::new("fusion", "requires text and also vector, near_text or recommend"));
        }
        (_, None, Some(text)) => Operation::Source(reader.text(text, false)?),
        (Some(seed), None, None) => Operation::Source(Source::Sample(seed)),
        (None, None, None) if !has_vector && (order.is_some() || request.lines > 0) => {
            Operation::Source(Source::Scan(ScanOrder::default()))
        }
        (None, None, None) => Operation::Source(vector_source(request, effort, spec)?),
    };
    let operations = inputs.iter_mut().map(|input| &mut input.operation).chain([&mut operation]);
    reader.limit_statistics(statistics_filter, operations)?;
    let mut root =
        Stage { inputs, threshold: request.score_threshold, ..unnamed_stage(operation, filters, limit) };
    reader.share_exclusions(&mut root, 0);
    root = with_reranking(root, request, spec)?;
    if let Some(order) = order {
        let sort = unnamed_stage(Operation::Sort(order), root.filters.clone(), limit);
        root = Stage { inputs: vec![root], ..sort };
    }
    let mut query = reader.finish(root, page, request.highlight.as_ref(), request.with_suggestion)?;
    query.named_fields.extend(request.rerank.iter().flat_map(|reranker| reranker.fields.clone()));
    if request.offset > 0
        && request.rerank_candidates == 0
        && request.rerank.is_some()
        && request.offset as usize + limit > RERANKED_HITS_DEFAULT
    {
        query.warnings.push(SHIFTED_PAGE.to_owned());
    }
    Ok(query)
}

/// Returns `None` for the order by score.
fn order_of(request: &v1::SearchRequest, spec: &CollectionSpec) -> Result<Option<ScanOrder>, Violation> {
    let order = scan_order_from_wire(&request.order_by, request.descending, None, &request.then_by)?;
    match order.check(spec)? {
        None => Ok(None),
        Some(_) if order.field.is_empty() => Err(Violation::new("descending", "requires order_by")),
        Some(_) if request.rerank.is_some() || request.sample_seed.is_some() => {
            Err(Violation::new("order_by", "cannot be combined with rerank or sample_seed"))
        }
        Some(_) if request.passages.is_some_and(|passages| passages.as_hits) => {
            Err(Violation::new("order_by", "cannot be combined with passages.as_hits"))
        }
        Some(_) => Ok(Some(order)),
    }
}

/// The stages of a search have no path, because the request contains their fields directly.
fn unnamed_stage(operation: Operation, filters: Vec<Arc<Filter>>, limit: usize) -> Stage {
    Stage { path: String::new(), operation, inputs: Vec::new(), filters, limit, threshold: None }
}

/// Appends the rerank stage, if the request has one. It receives the limit and the threshold of `input`.
fn with_reranking(
    mut input: Stage,
    request: &v1::SearchRequest,
    spec: &CollectionSpec,
) -> Result<Stage, Violation> {
    let limit = input.limit;
    let end = request.offset as usize + limit;
    input.limit = match (&request.rerank, request.rerank_candidates as usize) {
        (None, 0) => return Ok(input),
        (None, count) => {
            return Err(Violation::new("rerank_candidates", format!("is {count}, but requires rerank")));
        }
        _ if end > RERANKED_HITS_MAX => {
            return Err(Violation::range(
                "offset + limit",
                1,
                format!("{RERANKED_HITS_MAX} with rerank"),
                end,
            ));
        }
        (_, 0) => end.max(RERANKED_HITS_DEFAULT),
        (_, count) if (end..=RERANKED_HITS_MAX).contains(&count) => count,
        (_, count) => return Err(Violation::range("rerank_candidates", end, RERANKED_HITS_MAX, count)),
    };
    let threshold = input.threshold.take();
    let filters = input.filters.clone();
    let inputs = vec![input];
    let mut reranker = reranker_from_wire(request.rerank.as_ref()).map_err(within("rerank"))?;
    let full_texts = request.text.iter().map(|text| text.query.as_str()).collect();
    complete_reranker(&mut reranker, &inputs, full_texts, spec).map_err(within("rerank"))?;
    Ok(Stage { inputs, threshold, ..unnamed_stage(Operation::Rerank(reranker), filters, limit) })
}

/// Checks the ranges of `ef`, `target_recall` and `oversampling`, and rejects invalid combinations.
pub(crate) fn check_search_effort(request: &v1::SearchRequest) -> Result<Effort, Violation> {
    let candidates = checked_candidates(request.ef, request.oversampling)?;
    if request.exact && request.oversampling.is_some() {
        return Err(Violation::new("oversampling", "cannot be combined with exact"));
    }
    let Some(share) = request.target_recall else {
        return Ok(if request.exact { Effort::Exact } else { candidates });
    };
    TargetRecall::from_field("target_recall", share)?;
    let other = match (request.oversampling, request.ef, request.exact) {
        (None, 0, false) => return Ok(Effort::TargetRecall(share)),
        (Some(times), ..) => format!("oversampling, which is {times}"),
        (None, 0, true) => "exact".to_owned(),
        (None, ef, _) => format!("ef, which is {ef}: both determine the search effort"),
    };
    Err(Violation::new("target_recall", format!("cannot be combined with {other}")))
}

fn page_of(request: &v1::SearchRequest, limit: usize, spec: &CollectionSpec) -> Result<Page, Violation> {
    match (request.group_by.as_str(), request.group_size, request.offset) {
        ("", 0, offset) => offset_page(offset, limit),
        ("", size, _) => Err(Violation::new("group_size", format!("is {size}, but requires group_by"))),
        (field, size, offset) => {
            let grouping = v1::Grouping { field: field.to_owned(), size, offset, ..Default::default() };
            grouped_page(&grouping, limit, spec)
        }
    }
}

fn vector_source(
    request: &v1::SearchRequest,
    effort: Effort,
    spec: &CollectionSpec,
) -> Result<Source, Violation> {
    let name = &request.vector_name;
    match (&request.vector, &request.recommend) {
        (None, None) if !request.near_text.is_empty() => {
            check_model_query("near_text", &request.near_text)?;
            Ok(Source::NearText(derived_field(name, effort, spec)?, request.near_text.clone()))
        }
        _ if !request.near_text.is_empty() => {
            Err(Violation::new("near_text", "cannot be combined with vector or recommend"))
        }
        (None, None) => {
            Err(Violation::new("vector", "is missing: a search needs vector, near_text, text or recommend"))
        }
        (Some(_), Some(_)) => {
            Err(Violation::new("recommend", "cannot be combined with vector: set only one of them"))
        }
        (Some(vector), None) => {
            let field = vector_field(name, effort, spec)?;
            checked_vector("vector", Some(vector), &field.spec).map(|vector| Source::Nearest(field, vector))
        }
        (None, Some(recommend)) => {
            let field =
                examples_field(name, recommend.positive.iter().chain(&recommend.negative), effort, spec)?;
            recommend_from_wire(recommend, &field.spec).map(|examples| Source::Examples(field, examples))
        }
    }
}

/// Returns the limit of both inputs of a hybrid search. `end` is the number of requested hits, including
/// skipped ones.
fn candidates_of(fusion: &v1::Fusion, end: u32) -> Result<usize, Violation> {
    match fusion.candidates {
        // Must not depend on the page, because all pages of a query need the same ranking.
        0 => Ok(INPUT_LIMIT_DEFAULT as usize),
        requested if (end..=LIMIT_MAX).contains(&requested) => Ok(requested as usize),
        requested => Err(Violation::range("fusion.candidates", end, LIMIT_MAX, requested)),
    }
}

fn fusion_of(fusion: &v1::Fusion, has_passages: bool) -> Result<Fusion, Violation> {
    let method = match v1::FusionKind::try_from(fusion.kind) {
        Ok(v1::FusionKind::Rrf) => FusionMethod::Rank(RANK_CONSTANT_DEFAULT),
        // The default ranks better in `benches/scripts/relevance.py`.
        Ok(v1::FusionKind::Unspecified | v1::FusionKind::Weighted) => FusionMethod::Weighted,
        Err(_) => return Err(Violation::range("fusion.kind", 0, 2, fusion.kind)),
    };
    let mut weights = Vec::new();
    for (location, weight) in
        [("fusion.vector_weight", fusion.vector_weight), ("fusion.text_weight", fusion.text_weight)]
    {
        weights.push(match weight {
            None => 1.0,
            Some(weight) if method != FusionMethod::Weighted => {
                return Err(Violation::new(
                    location,
                    format!("is {weight}, but is only valid with the kind weighted"),
                ));
            }
            Some(weight @ 0.0..=FUSION_WEIGHT_MAX) => f64::from(weight),
            Some(weight) => return Err(Violation::range(location, 0, FUSION_WEIGHT_MAX, weight)),
        });
    }
    if weights == [0.0, 0.0] {
        return Err(Violation::new("fusion.text_weight", "is 0, and so is vector_weight: set one above 0"));
    }
    let has_defaults =
        method == FusionMethod::Weighted && fusion.vector_weight.or(fusion.text_weight).is_none();
    Ok(Fusion { method, weights, can_grow: true, adapts_to_length: has_passages && has_defaults })
}
