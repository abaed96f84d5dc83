//! Combines the hits of several searches by fusion or by a formula.
//!
//! The searches return the records of their hits, so no further call is necessary. If several searches find a record, the response
//! contains its newest version among them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::formula::{ParsedFormula, ScoredRecord};
use flotilla_model::fusion::{rank_scores, scaled_scores};
use flotilla_model::limits::{COMBINED_SEARCHES_MAX, LIMIT_DEFAULT, LIMIT_MAX, PARTITION_SEARCHES_MAX};
use flotilla_model::projection::Projection;
use flotilla_model::record::{Key, Payload, Record};
use flotilla_model::schema::{CollectionSpec, check_max};
use flotilla_model::tenant::split_qualified_name;
use flotilla_model::{Violation, cancellation, formula};
use flotilla_proto::api_error::{invalid, rewrite_status};
use flotilla_proto::convert::{
    decode_key, decode_version, filter_from_wire, record_from_encoded, record_to_encoded, value_from_wire,
};
use flotilla_proto::v1::combine_request::Scoring;
use flotilla_proto::{passed, v1};
use futures::future::join_all;
use tonic::Status;

use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::read_options::ReadOptions;
use crate::nodes::task::{TimeSlice, run_cancellable};
use crate::query::search::{SharedCalls, search_with_calls};
use crate::query::search_batch;
use crate::records::read::keys;

const RANK_CONSTANT_DEFAULT: u32 = 60;

/// A checked way to compute the combined scores.
enum Combination {
    /// The constant `k`, and the weight of each search.
    Ranks(f32, Vec<f32>),
    Distributions,
    /// A formula with its defaults.
    Formula(ParsedFormula, Payload),
}

/// A record that at least one search found.
struct CombinedHit {
    record: Bytes,
    version: u64,
    /// The contributions of the searches, each with the index of its search.
    scores: Vec<(usize, f32)>,
}

/// Runs the searches, and returns their best records by the combined score.
pub(crate) async fn combine(
    router: &Router,
    mut request: v1::CombineRequest,
    deadline: Deadline,
) -> Result<passed::SearchResponse, Status> {
    let limit = check(&request).map_err(invalid)?;
    let options = ReadOptions::new(request.read.as_ref()).map_err(invalid)?;
    keys::convert_read(router, &mut request, &options, deadline).await?;
    let view = router.placement.view(&request.collection, deadline).await?;
    let combination =
        Combination::new(request.scoring.take(), request.searches.len(), &view.spec).map_err(invalid)?;
    let needs_payload = matches!(&combination, Combination::Formula(formula, _) if formula.needs_payload);
    let searches = std::mem::take(&mut request.searches).into_iter().map(|search| v1::SearchRequest {
        collection: view.spec.name.clone(),
        with_payload: request.with_payload || needs_payload,
        with_vectors: request.with_vectors,
        fields: if needs_payload { Vec::new() } else { request.fields.clone() },
        read: request.read.clone(),
        ..search
    });
    let responses = run_searches(router, searches.collect(), deadline).await?;
    let coverage = combined_coverage(&responses);
    let is_formula = matches!(combination, Combination::Formula(..));
    let score_hits = move || combination.scored_hits(responses);
    let mut hits = if is_formula {
        run_cancellable(score_hits).await?.map_err(invalid)?
    } else {
        score_hits().map_err(invalid)?
    };
    hits.retain(|hit| request.score_threshold.is_none_or(|threshold| hit.score >= threshold));
    // The sort is stable, so equal scores keep the order of the keys.
    hits.sort_by(|a, b| b.score.total_cmp(&a.score));
    let mut hits: Vec<passed::Hit> = hits.into_iter().skip(request.offset as usize).take(limit).collect();
    let projection = Projection::new(&request.fields).map_err(invalid)?;
    if needs_payload && (projection.is_some() || !request.with_payload) {
        let mut slice = TimeSlice::start();
        for hit in &mut hits {
            slice.yield_if_over().await;
            let mut record = decoded(&hit.record).map_err(invalid)?;
            record.payload =
                projection.as_ref().map(|fields| fields.apply(record.payload)).unwrap_or_default();
            hit.record = record_to_encoded(&record).into();
        }
    }
    Ok(passed::SearchResponse { hits, coverage, ..Default::default() })
}

/// Checks the parts of the request that do not depend on the collection. Returns the limit.
fn check(request: &v1::CombineRequest) -> Result<usize, Violation> {
    if !(1..=COMBINED_SEARCHES_MAX).contains(&request.searches.len()) {
        return Err(Violation::range(
            "searches",
            1,
            format!("{COMBINED_SEARCHES_MAX} searches"),
            request.searches.len(),
        ));
    }
    let name = split_qualified_name(&request.collection).1;
    let is_elsewhere =
        |search: &v1::SearchRequest| !["", name].contains(&split_qualified_name(&search.collection).1);
    if let Some(n) = request.searches.iter().position(is_elsewhere) {
        return Err(Violation::new(
            format!("searches[{n}].collection"),
            format!("must be empty or `{name}`"),
        ));
    }
    search_batch::check(&request.searches)?;
    let has_other_results = |search: &v1::SearchRequest| {
        !search.group_by.is_empty() || search.highlight.is_some() || !search.aggregations.is_empty()
    };
    if let Some(n) = request.searches.iter().position(has_other_results) {
        return Err(Violation::new(
            format!("searches[{n}]"),
            "cannot have group_by, highlight or aggregations",
        ));
    }
    if request.score_threshold.is_some_and(f32::is_nan) {
        return Err(Violation::new("score_threshold", "is NaN, but must be a number"));
    }
    match request.limit.unwrap_or(LIMIT_DEFAULT) {
        limit @ 1..=LIMIT_MAX => Ok(limit as usize),
        limit => Err(Violation::range("limit", 1, LIMIT_MAX, limit)),
    }
}

async fn run_searches(
    router: &Router,
    searches: Vec<v1::SearchRequest>,
    deadline: Deadline,
) -> Result<Vec<passed::SearchResponse>, Status> {
    let (shared, mut responses) = (SharedCalls::default(), Vec::with_capacity(searches.len()));
    for searches in searches.chunks(PARTITION_SEARCHES_MAX) {
        let running =
            searches.iter().map(|search| search_with_calls(router, search.clone(), deadline, Some(&shared)));
        for result in join_all(running).await {
            let with_position = |text: &str| format!("searches[{}]: {text}", responses.len());
            responses
                .push(result.map_err(|status| rewrite_status(&status, with_position, "", str::to_owned))?);
        }
    }
    Ok(responses)
}

/// Returns the coverage of the first search, with the missing partitions and the warnings of all.
fn combined_coverage(responses: &[passed::SearchResponse]) -> Option<v1::Coverage> {
    let mut coverages = responses.iter().filter_map(|response| response.coverage.as_ref());
    let mut combined = coverages.next()?.clone();
    for coverage in coverages {
        for missing in &coverage.missing {
            if combined.missing.iter().all(|known| known.partition != missing.partition) {
                combined.indexes.retain(|index| index.partition != missing.partition);
                combined.partitions_answered = combined.partitions_answered.saturating_sub(1);
                combined.missing.push(missing.clone());
            }
        }
        combined.warnings.extend(coverage.warnings.iter().cloned());
    }
    combined.warnings.sort();
    combined.warnings.dedup();
    Some(combined)
}

fn decoded(record: &Bytes) -> Result<Record, Violation> {
    record_from_encoded(|| "record".to_owned(), record)
}

impl Combination {
    fn new(
        scoring: Option<Scoring>,
        searches: usize,
        spec: &CollectionSpec,
    ) -> Result<Combination, Violation> {
        match scoring.unwrap_or_else(|| Scoring::RankFusion(v1::RankFusion::default())) {
            Scoring::RankFusion(v1::RankFusion { k, weights }) => {
                let invalid = |reason: String| Err(Violation::new("rank_fusion.weights", reason));
                if !weights.is_empty() && weights.len() != searches {
                    return invalid(format!(
                        "must contain one weight for each of {searches} searches, got {}",
                        weights.len()
                    ));
                }
                if let Some(weight) = weights.iter().find(|weight| !weight.is_finite() || **weight < 0.0) {
                    return invalid(format!("must be numbers of 0 or more, got {weight}"));
                }
                Ok(Combination::Ranks(k.unwrap_or(RANK_CONSTANT_DEFAULT) as f32, weights))
            }
            Scoring::DistributionFusion(_) => Ok(Combination::Distributions),
            Scoring::Formula(v1::Formula { expression, conditions, defaults }) => {
                check_max("formula.conditions", "conditions", COMBINED_SEARCHES_MAX, conditions.len())?;
                let compile = |(name, filter): (String, v1::Filter)| match CompiledFilter::new(
                    &filter_from_wire(filter)?,
                    spec,
                )? {
                    filter if filter.uses_vectors() => Err(Violation::new(
                        format!("formula.conditions[{name}]"),
                        "cannot contain has_vector",
                    )),
                    filter => Ok((name, Arc::new(filter))),
                };
                let conditions = conditions.into_iter().map(compile).collect::<Result<_, _>>()?;
                let defaults = defaults
                    .into_iter()
                    .map(|(name, value)| Ok((name, value_from_wire("formula.defaults", value)?)));
                let defaults = defaults.collect::<Result<_, Violation>>()?;
                Ok(Combination::Formula(formula::parse(&expression, searches, &conditions)?, defaults))
            }
        }
    }

    /// Returns the hits of all searches with their combined scores, by key. Omits hits after a cancellation.
    fn scored_hits(&self, responses: Vec<passed::SearchResponse>) -> Result<Vec<passed::Hit>, Violation> {
        let mut hits = Vec::new();
        for (key, hit) in self.collect(responses)?.into_iter().take_while(|_| !cancellation::is_requested()) {
            let score = self.score(&key, &hit)?;
            hits.push(passed::Hit { record: hit.record, score, highlights: Vec::new() });
        }
        Ok(hits)
    }

    /// Returns the hits of all searches by key.
    fn collect(
        &self,
        responses: Vec<passed::SearchResponse>,
    ) -> Result<BTreeMap<Key, CombinedHit>, Violation> {
        let mut combined: BTreeMap<Key, CombinedHit> = BTreeMap::new();
        for (index, passed::SearchResponse { hits, .. }) in responses.into_iter().enumerate() {
            let scores = hits.iter().map(|hit| hit.score);
            let scores = match self {
                Combination::Ranks(k, weights) => {
                    rank_scores(hits.len(), *k, weights.get(index).copied().unwrap_or(1.0))
                }
                Combination::Distributions => scaled_scores(scores),
                Combination::Formula(..) => scores.collect(),
            };
            for (passed::Hit { record, .. }, score) in hits.into_iter().zip(scores) {
                let (key, version) = (decode_key("record", &record)?, decode_version("record", &record)?);
                let hit = combined.entry(key).or_insert(CombinedHit {
                    record: Bytes::new(),
                    version,
                    scores: Vec::new(),
                });
                if version >= hit.version {
                    (hit.record, hit.version) = (record, version);
                }
                hit.scores.push((index, score));
            }
        }
        Ok(combined)
    }

    fn score(&self, key: &Key, hit: &CombinedHit) -> Result<f32, Violation> {
        let Combination::Formula(formula, defaults) = self else {
            return Ok(hit.scores.iter().map(|(_, score)| score).sum());
        };
        let record = if formula.needs_payload { decoded(&hit.record)? } else { Record::new(key.clone()) };
        let score =
            formula.expression.value(&ScoredRecord { record: &record, scores: &hit.scores, defaults });
        let score = score.and_then(|score| {
            Some(score as f32).filter(|score| score.is_finite()).ok_or("the score is not finite".to_owned())
        });
        score.map_err(|reason| Violation::new("formula", format!("record `{key}`: {reason}")))
    }
}
