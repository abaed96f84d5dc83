//! Translates a query with its prefetches to Flotilla's query tree, and checks it as far as possible without
//! a call.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use flotilla_meter as meter;
use flotilla_model::filter::Filter;
use flotilla_model::limits::{
    DIVERSIFIED_HITS_MAX, EF_MAX, FUSION_WEIGHT_MAX, LIMIT_MAX, OVERSAMPLING_MAX, QUERY_DEPTH_MAX,
};
use flotilla_model::record::{Key, Vector};
use flotilla_model::schema::VectorForm;
use flotilla_proto::convert::{StageDraft, filter_to_wire, scan_to_wire, vector_to_wire};
use flotilla_proto::v1::query_stage::Kind;
use flotilla_proto::v1::source::Kind as SourceKind;
use flotilla_proto::{shard, v1};
use prost::Message as _;

use super::examples::{Example, ExampleKind, ExampleQuery, LookupLocation, not_embedded};
use super::feedback::{FeedbackInput, SCORE_MIN};
use super::formula;
use super::input::{Diversity, Fusion, QueryInput};
use super::request::{QueryRequest, SearchParams};
use super::stage::{LoweredLimit, PendingExamples, ScoreForm, Stage};
use crate::failure::{Failure, in_range};
use crate::filter::{all, any, not, restricted};
use crate::metered::reserve;
use crate::scroll::{LIMIT_DEFAULT, ordered_scan};
use crate::selection::Selection;
use crate::target::{TargetCollection, VectorField};

/// Maximum number of prefetches of a query, including nested ones.
const PREFETCHES_MAX: usize = 64;
/// Maximum number of points that all prefetches of a query can find.
const PREFETCHED_POINTS_MAX: usize = 100_000;
/// Approximate ratio between the memory of a stage with filters and its encoded size.
const DECODED_FACTOR: usize = 16;

impl QueryRequest {
    /// Returns the last stage, and the parts of points that the result shows. The limit of the stage can be 0
    /// or above the maximum.
    pub(super) fn translate(
        mut self,
        collection: &TargetCollection,
    ) -> Result<(Stage<'_>, Selection), Failure> {
        let mut selection = Selection::new(self.with_payload.take(), self.with_vector.take(), false)
            .in_collection(collection)?;
        let examples = self.excluded_points(collection);
        let mut translator =
            Translator { collection, path: Vec::new(), prefetches: 0, prefetched_points: 0, lowered: None };
        let mut stage =
            translator.stage(self, 0, &mut selection).map_err(|failure| translator.with_path(failure))?;
        if !examples.is_empty() {
            stage.draft.filter = restricted(stage.draft.filter, not(Filter::Keys(examples)));
        }
        Ok((Stage { lowered: translator.lowered, ..stage }, selection))
    }

    /// Returns the examples of all stages: Qdrant excludes them from the whole query. A single stage excludes
    /// them without a filter.
    fn excluded_points(&self, collection: &TargetCollection) -> Vec<Key> {
        let mut points = Vec::new();
        if !self.prefetches().is_empty() || matches!(self.query, Some(QueryInput::Feedback(_))) {
            self.visit(&mut |part| {
                if !part.lookup_from.as_ref().is_some_and(|lookup| lookup.is_outside(collection)) {
                    points.extend(part.query.iter().flat_map(QueryInput::points).map(|id| id.0.clone()));
                }
            });
        }
        points
    }
}

/// Translates the parts of one query, and limits their total size.
struct Translator<'a> {
    collection: &'a TargetCollection,
    /// The position of the current prefetch on each level.
    path: Vec<usize>,
    prefetches: usize,
    prefetched_points: usize,
    lowered: Option<LoweredLimit>,
}

/// The members of a query that describe a search by vector.
#[derive(Clone)]
struct VectorOptions<'a> {
    field: VectorField<'a>,
    effort: v1::Effort,
    lookup: Option<LookupLocation>,
    scoring: ScoringOptions,
}

/// The members of a query that apply to searches by vector and by text.
#[derive(Clone)]
struct ScoringOptions {
    threshold: Option<f32>,
    /// Whether the query has the parameter `idf`.
    needs_idf: bool,
    /// The points that count for the weights of terms. `None`: all.
    corpus: Option<Arc<Filter>>,
}

impl<'a> Translator<'a> {
    /// Appends the path of the invalid prefetch. The start of the text stays as in Qdrant.
    fn with_path(&self, mut failure: Failure) -> Failure {
        if !self.path.is_empty() {
            let steps: Vec<String> = self.path.iter().map(|index| format!("prefetch[{index}]")).collect();
            failure.text += &format!(" (in {})", steps.join("."));
        }
        failure
    }

    /// Translates the query or a prefetch. `inherited_bytes` is the size of the filters of the queries around
    /// it. An order by a field extends the selection.
    fn stage(
        &mut self,
        request: QueryRequest,
        inherited_bytes: usize,
        selection: &mut Selection,
    ) -> Result<Stage<'a>, Failure> {
        meter::charge(2_000);
        request.check()?;
        let QueryRequest { query, prefetch, using, lookup_from, params, score_threshold: threshold, .. } =
            request;
        let limit = request.limit.unwrap_or(LIMIT_DEFAULT);
        let end = request.offset.unwrap_or(0).saturating_add(limit);
        let mut filter = request.filter.unwrap_or_default().convert(self.collection)?;
        let passed_on = filter.as_deref().filter(|_| prefetch.is_some());
        let filter_bytes =
            inherited_bytes + passed_on.map_or(0, |filter| filter_to_wire(filter).encoded_len());
        let earlier_prefetches = self.prefetches;
        let inputs = self.prefetches(prefetch.map_or_default(|prefetches| prefetches.0), filter_bytes)?;
        let mut params = params.unwrap_or_default();
        if end > LIMIT_MAX as usize {
            // Only an exact search shows that no further point matches.
            params.exact = Some(true);
        }
        let scoring = ScoringOptions {
            threshold,
            needs_idf: params.idf.is_some(),
            corpus: params.idf.take().map_or(Ok(None), |scope| scope.into_filter(self.collection))?,
        };
        let options =
            VectorOptions::new(self.collection, using.as_deref(), params, lookup_from, scoring.clone());
        let mut stage = match query {
            None => all_points(1.0),
            Some(QueryInput::OrderBy(order_by)) => {
                let (scan, ordered) = ordered_scan(self.collection, None, selection.clone(), order_by)?;
                *selection = ordered;
                let shard::ScanRequest { order_by, descending, order_from, then_by, .. } =
                    scan_to_wire(&scan.action.order);
                let order = v1::ScanOrder { order_by, descending, order_from, then_by };
                let mut source = Stage::source(SourceKind::Scan(order), ScoreForm::Constant(1.0));
                source.draft.filter = scan.filter;
                among(inputs, source, end, FilterPlace::AfterInputs)
            }
            Some(QueryInput::Sample) => {
                let sample = v1::Sample { seed: RandomState::new().hash_one(limit) };
                among(
                    inputs,
                    Stage::source(SourceKind::Sample(sample), ScoreForm::Constant(1.0)),
                    end,
                    FilterPlace::InInputs,
                )
            }
            Some(QueryInput::Vector(vector) | QueryInput::Document(Example::Vector(vector))) => {
                options?.nearest(inputs, vector, end)?
            }
            Some(QueryInput::Text(text)) => {
                let text = SourceKind::Text(text.translate(self.collection, using.as_deref())?);
                among(inputs, scoring.source(text, ScoreForm::Same), end, FilterPlace::InInputs)
            }
            Some(QueryInput::Point(id)) => {
                let source = options?.examples(ExampleQuery::nearest(Example::Point(id)), self.collection)?;
                among(inputs, source, end, FilterPlace::InInputs)
            }
            Some(QueryInput::Examples(query)) => {
                among(inputs, options?.examples(query, self.collection)?, end, FilterPlace::InInputs)
            }
            Some(QueryInput::Feedback(input)) => {
                // Each example needs a search among its own copy of the prefetches.
                self.count_prefetches(input.feedback.0.len() * (1 + self.prefetches - earlier_prefetches))?;
                with_feedback(inputs, options?, *input, end, self.collection)?
            }
            Some(QueryInput::Diverse(example, diversity)) => {
                diverse(inputs, options?, example, diversity, end, self.collection)?
            }
            Some(QueryInput::Fusion(fusion)) => with_threshold(fused(inputs, fusion)?, threshold),
            Some(QueryInput::Formula { formula, defaults }) => {
                check_lists("Formula", &inputs)?;
                let forms: Vec<ScoreForm> = inputs.iter().map(|input| input.scores).collect();
                let (formula, conditions) = formula::translate(&formula, defaults, &forms, self.collection)?;
                let mut stage = Stage::new(inputs, ScoreForm::Same, Kind::Formula(formula));
                stage.draft.conditions = conditions;
                with_threshold(stage, threshold)
            }
            Some(QueryInput::Document(_)) => return Err(not_embedded()),
            Some(QueryInput::Unsupported(feature)) => return Err(Failure::unsupported(feature)),
        };
        if let Some(condition) = stage.draft.filter.take() {
            filter = restricted(filter, Arc::unwrap_or_clone(condition));
        }
        stage.draft.filter = filter;
        Ok(stage.with_limit(limit))
    }

    fn count_prefetches(&mut self, count: usize) -> Result<(), Failure> {
        self.prefetches += count;
        if self.prefetches > PREFETCHES_MAX {
            let reason =
                format!("a query has at most {PREFETCHES_MAX} prefetches, including those for feedback");
            return Err(Failure::invalid("prefetch", reason));
        }
        Ok(())
    }

    fn prefetches(
        &mut self,
        requests: Vec<QueryRequest>,
        filter_bytes: usize,
    ) -> Result<Vec<Stage<'a>>, Failure> {
        let mut stages = Vec::new();
        for request in requests {
            self.path.push(stages.len());
            if self.path.len() >= QUERY_DEPTH_MAX {
                return Err(Failure::bad_input(format!("a query has at most {QUERY_DEPTH_MAX} levels")));
            }
            self.count_prefetches(1)?;
            // The router sends a copy of the filter for each prefetch.
            reserve(filter_bytes);
            let mut keys_only = Selection::new(None, None, false);
            // Only the whole query has an offset, as in Qdrant.
            let mut stage =
                self.stage(QueryRequest { offset: None, ..request }, filter_bytes, &mut keys_only)?;
            let mut limit = if is_filter(&stage) { 0 } else { stage.draft.limit.unwrap_or(0) };
            if limit > LIMIT_MAX {
                let lowered = LoweredLimit { capacity: stage.capacity, requested: limit };
                self.lowered = self.lowered.into_iter().chain([lowered]).min();
                limit = LIMIT_MAX;
                stage.draft.limit = Some(limit);
            }
            self.prefetched_points += limit as usize;
            if self.prefetched_points > PREFETCHED_POINTS_MAX {
                let reason =
                    format!("{} in total, must be at most {PREFETCHED_POINTS_MAX}", self.prefetched_points);
                return Err(Failure::invalid("prefetch.limit", reason));
            }
            stages.push(if stage.draft.limit == Some(0) { no_points() } else { stage });
            self.path.pop();
        }
        Ok(stages)
    }
}

impl<'a> VectorOptions<'a> {
    fn new(
        collection: &'a TargetCollection,
        using: Option<&str>,
        params: SearchParams,
        mut lookup: Option<LookupLocation>,
        scoring: ScoringOptions,
    ) -> Result<VectorOptions<'a>, Failure> {
        let field = collection.vector(using.unwrap_or_default())?;
        let SearchParams { hnsw_ef, exact, quantization, .. } = params;
        if scoring.needs_idf && !collection.idf_vectors.contains(field.stored) {
            return Err(Failure::bad_input(
                "search param `idf` requires a sparse vector with the `idf` modifier",
            ));
        }
        if let Some(lookup) = &mut lookup {
            lookup.vector.get_or_insert_with(|| using.unwrap_or_default().to_owned());
        }
        let oversampling = quantization.and_then(|quantization| quantization.oversampling);
        let oversampling = oversampling.filter(|_| field.spec.index.quantization().is_some());
        let kind = match exact {
            Some(true) => v1::effort::Kind::Exact(true),
            _ => v1::effort::Kind::Candidates(v1::effort::Candidates {
                ef: hnsw_ef.unwrap_or(0).min(EF_MAX),
                oversampling: oversampling.map(|times| times.min(OVERSAMPLING_MAX)),
            }),
        };
        Ok(VectorOptions { field, effort: v1::Effort { kind: Some(kind) }, lookup, scoring })
    }

    /// `count` is the number of points that the query needs.
    fn nearest(
        self,
        prefetches: Vec<Stage<'a>>,
        mut vector: Vector,
        count: usize,
    ) -> Result<Stage<'a>, Failure> {
        self.field.fit("query", &mut vector)?;
        self.field.check("query", &vector)?;
        let vector_name = self.field.stored.to_owned();
        if self.field.spec.lacks_direction(&vector) {
            // Flotilla rejects such a query. All vectors have the score 0, and a sparse search omits those
            // without a common index.
            if matches!(vector, Vector::Sparse(_))
                || self.scoring.threshold.is_some_and(|threshold| threshold >= 0.0)
            {
                return Ok(no_points());
            }
            let mut source = all_points(0.0);
            source.draft.filter = Some(Filter::HasVector(vector_name).into());
            return Ok(among(prefetches, source, count, FilterPlace::AfterInputs));
        }
        // Flotilla also rejects a zero row, which adds 0 to each score.
        if let Vector::Multi(rows) = &mut vector {
            rows.retain(|row| !self.field.spec.lacks_direction(&row.clone().into()));
        }
        let nearest = v1::Nearest {
            vector_name,
            vector: Some(vector_to_wire(vector)),
            effort: Some(self.effort),
            text: String::new(),
        };
        let source = self.scoring.source(SourceKind::Nearest(nearest), ScoreForm::of(self.field));
        Ok(among(prefetches, source, count, FilterPlace::InInputs))
    }

    fn examples(self, mut query: ExampleQuery, collection: &TargetCollection) -> Result<Stage<'a>, Failure> {
        for example in &mut query.examples {
            // Flotilla rejects an empty vector, such as that of a text without terms. This one has the same
            // scores.
            if let Example::Vector(Vector::Sparse(pairs)) = example
                && pairs.is_empty()
            {
                pairs.push((u32::MAX, 0.0));
            }
        }
        query.fit(self.field)?;
        let scores = if query.averaged().is_some() { ScoreForm::of(self.field) } else { ScoreForm::Same };
        let examples = v1::Examples {
            vector_name: self.field.stored.to_owned(),
            effort: Some(self.effort),
            objective: None,
        };
        // The searches for candidates share the highest limit.
        let capacity = LIMIT_MAX as usize / query.averaged().map_or(query.examples.len() + 1, |_| 1);
        if self.lookup.is_none() && (query.examples.len() == 1 || !query.depends_on_lengths(self.field)) {
            let examples = v1::Examples { objective: Some(query.into_wire()), ..examples };
            return Ok(Stage { capacity, ..self.scoring.source(SourceKind::Examples(examples), scores) });
        }
        let mut stage = Stage { capacity, ..self.scoring.source(SourceKind::Examples(examples), scores) };
        // Flotilla receives only vectors, so it cannot exclude their points.
        let points: Vec<Key> = query.points().map(|id| id.0.clone()).collect();
        if !points.is_empty() && !self.lookup.as_ref().is_some_and(|lookup| lookup.is_outside(collection)) {
            stage.draft.filter = Some(not(Filter::Keys(points)).into());
        }
        stage.pending.push(PendingExamples {
            path: Vec::new(),
            query,
            field: self.field,
            lookup: self.lookup,
        });
        Ok(stage)
    }
}

impl ScoringOptions {
    fn source<'a>(&self, kind: SourceKind, scores: ScoreForm) -> Stage<'a> {
        // Qdrant omits points with exactly this score, except in fusions and formulas.
        let threshold = self.threshold.map(|threshold| scores.convert(threshold).next_up().min(f32::MAX));
        let mut stage = with_threshold(Stage::source(kind, scores), threshold);
        stage.draft.statistics_filter.clone_from(&self.corpus);
        stage
    }
}

fn with_threshold(mut stage: Stage<'_>, threshold: Option<f32>) -> Stage<'_> {
    stage.draft.score_threshold = threshold;
    stage
}

/// Returns the points in the order of their ids, all with this score.
fn all_points<'a>(score: f32) -> Stage<'a> {
    Stage::source(SourceKind::Scan(v1::ScanOrder::default()), ScoreForm::Constant(score))
}

/// Returns a prefetch that finds nothing. A stage cannot have the limit 0.
fn no_points<'a>() -> Stage<'a> {
    let mut stage = all_points(0.0).with_limit(1);
    stage.draft.filter = Some(any(Vec::new()).into());
    stage
}

/// Whether a prefetch only selects points by a filter, and has a limit above that of a search. Clients use it
/// to filter a search.
fn is_filter(prefetch: &Stage<'_>) -> bool {
    matches!(prefetch.draft.kind, Some(Kind::Source(v1::Source { kind: Some(SourceKind::Scan(_)) })))
        && prefetch.draft.limit.is_some_and(|limit| limit > LIMIT_MAX)
}

/// Where the filter of a source applies if it scores the points of prefetches.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FilterPlace {
    /// The points that do not match take no places in the prefetches.
    InInputs,
    AfterInputs,
}

/// Restricts a source to the points of the prefetches, if there are any. `count` is the number of points that
/// the query needs.
fn among<'a>(
    prefetches: Vec<Stage<'a>>,
    mut source: Stage<'a>,
    count: usize,
    place: FilterPlace,
) -> Stage<'a> {
    let (filters, mut inputs): (Vec<_>, Vec<_>) = prefetches.into_iter().partition(is_filter);
    if !filters.is_empty() {
        let filters = filters
            .into_iter()
            .map(|prefetch| prefetch.draft.filter.map_or_else(|| all(Vec::new()), Arc::unwrap_or_clone));
        let mut filtered = source.clone();
        filtered.draft.filter = restricted(filtered.draft.filter, any(filters.collect()));
        if inputs.is_empty() {
            return filtered;
        }
        // Of the points that match a filter, only the best ones can be in the result.
        inputs.push(filtered.with_limit(count.clamp(1, LIMIT_MAX as usize)));
    }
    let Some(Kind::Source(by)) = source.draft.kind.take_if(|_| !inputs.is_empty()) else { return source };
    let late_filter = source.draft.filter.take_if(|_| place == FilterPlace::AfterInputs);
    let rescore = Kind::Rescore(v1::Rescore { by: Some(by), ..Default::default() });
    let mut stage = Stage::new(inputs, source.scores, rescore);
    stage.draft =
        StageDraft { kind: stage.draft.kind, inputs: stage.draft.inputs, late_filter, ..source.draft };
    stage.capacity = source.capacity;
    stage.pending.append(&mut source.pending);
    stage
}

/// Translates a query with `mmr`. `count` is the number of points that it needs.
fn diverse<'a>(
    prefetches: Vec<Stage<'a>>,
    options: VectorOptions<'a>,
    example: Example,
    Diversity { diversity, candidates_limit }: Diversity,
    count: usize,
    collection: &TargetCollection,
) -> Result<Stage<'a>, Failure> {
    in_range("query.mmr.diversity", diversity.unwrap_or(0.0), 0.0, 1.0)?;
    let count = candidates_limit.unwrap_or(count);
    if count > DIVERSIFIED_HITS_MAX {
        let reason = format!("value {count} invalid, must be at most {DIVERSIFIED_HITS_MAX}");
        return Err(Failure::invalid("query.mmr.candidates_limit", reason));
    }
    let vector_name = options.field.stored.to_owned();
    let source = match example {
        Example::Vector(vector) => options.nearest(prefetches, vector, count)?,
        point => {
            let source = options.examples(ExampleQuery::nearest(point), collection)?;
            among(prefetches, source, count, FilterPlace::InInputs)
        }
    };
    let scores = source.scores;
    let input = if count == 0 { no_points() } else { source.with_limit(count) };
    let diversify = Box::new(v1::Diversify { input: None, vector_name, diversity });
    Ok(Stage::new(vec![input], scores, Kind::Diversify(diversify)))
}

/// Translates a query with [feedback](super::feedback). `count` is the number of points that it needs.
fn with_feedback<'a>(
    prefetches: Vec<Stage<'a>>,
    mut options: VectorOptions<'a>,
    input: FeedbackInput,
    count: usize,
    collection: &TargetCollection,
) -> Result<Stage<'a>, Failure> {
    let formula = input.formula(options.field.spec)?;
    let limit = input.candidate_count(count);
    let threshold =
        options.scoring.threshold.take().unwrap_or(SCORE_MIN).next_up().clamp(SCORE_MIN, f32::MAX);
    let mut target = ExampleQuery::nearest(input.target);
    if options.field.spec.form == VectorForm::Sparse {
        // It has the same scores, but also finds the points without a common index.
        target.kind = ExampleKind::Recommend(v1::RecommendStrategy::SumScores, 1);
    }
    let candidates =
        among(prefetches, options.clone().examples(target, collection)?, limit, FilterPlace::InInputs)
            .with_limit(limit);
    let copy_bytes = DECODED_FACTOR * candidates.encoded_bytes() + 2 * size_of::<Stage<'_>>();
    reserve(copy_bytes * input.feedback.0.len());
    let capacity = candidates.capacity.min(limit);
    let mut inputs = vec![candidates];
    for rated in input.feedback.0 {
        let source = options.clone().examples(ExampleQuery::nearest(rated.example), collection)?;
        inputs.push(among(inputs[..1].to_vec(), source, limit, FilterPlace::AfterInputs).with_limit(limit));
    }
    let stage = Stage::new(inputs, ScoreForm::Same, Kind::Formula(formula));
    Ok(with_threshold(Stage { capacity, ..stage }, Some(threshold)))
}

/// Checks the prefetches of a query that needs the score of each point.
fn check_lists(query_name: &str, prefetches: &[Stage<'_>]) -> Result<(), Failure> {
    if prefetches.is_empty() {
        return Err(Failure::bad_input(format!("cannot apply {query_name} without prefetches")));
    }
    match prefetches.iter().find(|prefetch| is_filter(prefetch)).and_then(|prefetch| prefetch.draft.limit) {
        Some(limit) => Err(Failure::invalid(
            "prefetch.limit",
            format!("value {limit} invalid, must be at most {LIMIT_MAX} for this query"),
        )),
        None => Ok(()),
    }
}

fn fused(mut prefetches: Vec<Stage<'_>>, fusion: Fusion) -> Result<Stage<'_>, Failure> {
    check_lists("Fusion", &prefetches)?;
    let method = match fusion {
        Fusion::ReciprocalRank { k: 0, .. } => {
            return Err(Failure::invalid("query.rrf.k", "value 0 invalid, must be 1 or larger"));
        }
        Fusion::ReciprocalRank { weights, .. }
            if !weights.is_empty() && weights.len() != prefetches.len() =>
        {
            return Err(Failure::bad_input(format!(
                "RRF weights length ({}) does not match number of prefetches ({})",
                weights.len(),
                prefetches.len()
            )));
        }
        // Qdrant's ranks start at 0, and its lists with a negative weight contribute nothing.
        Fusion::ReciprocalRank { k, weights } => v1::fuse::Method::Rank(v1::RankFusion {
            k: Some(k - 1),
            weights: weights.into_iter().map(|weight| weight.clamp(0.0, FUSION_WEIGHT_MAX)).collect(),
        }),
        Fusion::DistributionBased => {
            prefetches = prefetches.into_iter().map(with_constant_scores).collect();
            v1::fuse::Method::Distribution(v1::DistributionFusion {})
        }
    };
    let fuse = v1::Fuse { inputs: Vec::new(), method: Some(method) };
    Ok(Stage::new(prefetches, ScoreForm::Same, Kind::Fuse(fuse)))
}

/// Gives equal scores to the points of a prefetch that has no scores in Qdrant. Distances keep their minus
/// sign, so that the nearest point contributes the most.
fn with_constant_scores(prefetch: Stage<'_>) -> Stage<'_> {
    let ScoreForm::Constant(score) = prefetch.scores else { return prefetch };
    let expression = score.to_string();
    let limit = prefetch.draft.limit.unwrap_or(1) as usize;
    let formula = v1::Formula { expression, ..Default::default() };
    Stage::new(vec![prefetch], ScoreForm::Same, Kind::Formula(formula)).with_limit(limit)
}
