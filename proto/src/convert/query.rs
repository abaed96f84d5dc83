//! Checks the stages of a query against its collection, and converts them to the query tree.

mod draft;
mod rerank;
mod search;
mod source;

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::group::{GroupBy, group_size};
use flotilla_model::limits::{
    DIVERSIFIED_HITS_MAX, FORMULA_CONDITIONS_MAX, FUSION_WEIGHT_MAX, INHERITED_FILTER_BYTES_MAX,
    INPUT_LIMIT_DEFAULT, LIMIT_DEFAULT, LIMIT_MAX, QUERY_DEPTH_MAX, QUERY_HITS_MAX, QUERY_STAGES_MAX,
    RERANKED_HITS_MAX, STAGE_INPUTS_MAX,
};
use flotilla_model::query::diversify::{DIVERSITY_DEFAULT, Diversity};
use flotilla_model::query::formula::Formula;
use flotilla_model::query::fuse::{Fusion, FusionMethod, RANK_CONSTANT_DEFAULT};
use flotilla_model::query::{Grouping, Operation, Page, Query, Source, Stage, Text};
use flotilla_model::schema::{CollectionSpec, check_max, check_range};
use flotilla_model::{Violation, formula};
use prost::Message as _;

pub use self::draft::{QueryDraft, StageDraft};
use self::rerank::{complete_reranker, full_texts, reranker_from_wire};
pub(super) use self::search::check_search_effort;
pub use self::source::check_model_query;
use self::source::{examples_from_wire, nearest_from_wire, scan_from_wire, stored_vector_name};
use super::filter::filter_to_wire;
use super::fulltext::text_query_from_wire;
use super::record::value_from_wire;
use crate::v1;
use crate::v1::fuse::Method;
use crate::v1::query_stage::Kind;

/// `filter` replaces that of the last stage.
fn query_from_stages(
    request: &v1::QueryRequest,
    stage: &StageDraft,
    filter: Option<&Arc<Filter>>,
    spec: &CollectionSpec,
) -> Result<Query, Violation> {
    debug_assert!(stage.filter.is_none(), "the filter of the last stage is that of the request");
    let mut reader = QueryReader { sums_squares: request.sum_squares, ..QueryReader::new(spec) };
    let root = reader.stage(stage, filter, "stage".to_owned(), &Ancestors::default())?;
    check_max("stage", "hits in the inputs of all rerank stages", RERANKED_HITS_MAX, root.reranked_hits())?;
    let page = match &request.page {
        None => Page::Offset(0),
        Some(v1::query_request::Page::Offset(offset)) => offset_page(*offset, root.limit)?,
        Some(v1::query_request::Page::Group(grouping)) => {
            let page = grouped_page(grouping, root.limit, spec);
            page.map_err(|violation| {
                // The checks name the fields of a search.
                let field =
                    violation.field.replace("group_by", "group.field").replace("group_size", "group.size");
                Violation { field, ..violation }
            })?
        }
    };
    reader.finish(root, page, request.highlight.as_ref(), request.with_suggestion)
}

impl Kind {
    /// Removes the stages whose hits this one consumes.
    pub fn take_inputs(&mut self) -> Vec<v1::QueryStage> {
        match self {
            Kind::Fuse(v1::Fuse { inputs, .. })
            | Kind::Formula(v1::Formula { inputs, .. })
            | Kind::Rescore(v1::Rescore { inputs, .. })
            | Kind::Rerank(v1::Rerank { inputs, .. }) => std::mem::take(inputs),
            Kind::Diversify(diversify) => diversify.input.take().map(|input| *input).into_iter().collect(),
            Kind::Source(_) => Vec::new(),
        }
    }

    /// Returns the path of an input in the request. `path` is that of this stage.
    pub fn input_path(&self, path: &str, index: usize) -> String {
        match self {
            Kind::Diversify(_) => format!("{path}.{}", self.inputs_field()),
            _ => format!("{path}.{}[{index}]", self.inputs_field()),
        }
    }

    fn inputs_field(&self) -> &'static str {
        match self {
            Kind::Source(_) => "",
            Kind::Fuse(_) => "fuse.inputs",
            Kind::Formula(_) => "formula.inputs",
            Kind::Rescore(_) => "rescore.inputs",
            Kind::Rerank(_) => "rerank.inputs",
            Kind::Diversify(_) => "diversify.input",
        }
    }

    /// Rejects a number of inputs that this kind of stage cannot have.
    pub fn check_input_count(&self, count: usize) -> Result<(), Violation> {
        match (self, count) {
            (Kind::Source(_), _) | (_, 1..=STAGE_INPUTS_MAX) => Ok(()),
            (Kind::Diversify(_), _) => Err(Violation::new(self.inputs_field(), "is missing")),
            _ => Err(Violation::range(self.inputs_field(), 1, format!("{STAGE_INPUTS_MAX} stages"), count)),
        }
    }
}

/// Converts the stages of one query, and limits their total size.
struct QueryReader<'a> {
    spec: &'a CollectionSpec,
    stages: usize,
    /// The sum of the limits of all inputs.
    hits: usize,
    inherited_bytes: usize,
    /// The full-text queries, without duplicates.
    texts: Vec<Text>,
    /// The first full-text query, with or without words.
    first_text: Option<v1::TextQuery>,
    /// The exclusions of the full-text queries that no stage has passed on yet.
    exclusions: Vec<Arc<Filter>>,
    sums_squares: bool,
    warnings: Vec<String>,
    /// See [`Query::named_fields`].
    named_fields: Vec<String>,
}

/// The stages that consume the hits of a stage, directly or indirectly.
#[derive(Clone, Default)]
struct Ancestors {
    count: usize,
    filters: Vec<Arc<Filter>>,
    /// The encoded size of the filters.
    filter_bytes: usize,
}

impl<'a> QueryReader<'a> {
    fn new(spec: &'a CollectionSpec) -> QueryReader<'a> {
        QueryReader {
            spec,
            stages: 0,
            hits: 0,
            inherited_bytes: 0,
            texts: Vec::new(),
            first_text: None,
            exclusions: Vec::new(),
            sums_squares: false,
            warnings: Vec::new(),
            named_fields: Vec::new(),
        }
    }

    /// Returns the query, with the words to highlight and to correct, and the warnings.
    fn finish(
        mut self,
        root: Stage,
        page: Page,
        highlight: Option<&v1::Highlight>,
        with_suggestion: bool,
    ) -> Result<Query, Violation> {
        let mut suggested = None;
        if let Some(text) = self.first_text.as_ref().filter(|_| with_suggestion) {
            let text = v1::TextQuery { phrase: false, fuzzy_auto: text.fuzzy_edits == 0, ..text.clone() };
            let query = Arc::new(text_query_from_wire(&text, self.spec, true)?);
            // A suggestion must not show the words of records that the search cannot find.
            suggested = Some((text.query, Text { query, statistics_filter: root.filters.first().cloned() }));
        }
        match highlight.map(|highlight| &highlight.text) {
            None => self.texts.clear(),
            Some(None) if self.first_text.is_some() => {}
            Some(None) => {
                return Err(Violation::new("highlight", "requires text, in the query or in highlight.text"));
            }
            Some(Some(text)) => {
                self.texts.clear();
                self.text(text, false).map_err(within("highlight"))?;
            }
        }
        if let Page::Groups(grouping) = &page {
            self.named_fields.push(grouping.field.clone());
        }
        let QueryReader { texts, warnings, named_fields, .. } = self;
        Ok(Query { highlighted: texts, suggested, warnings, named_fields, ..Query::new(root, page) })
    }

    fn stage(
        &mut self,
        draft: &StageDraft,
        filter: Option<&Arc<Filter>>,
        path: String,
        ancestors: &Ancestors,
    ) -> Result<Stage, Violation> {
        let (limit, mut lineage) = self.common_fields(draft, filter, ancestors).map_err(within(&path))?;
        let kind = draft
            .kind
            .as_ref()
            .ok_or_else(|| Violation::new(&path, "is empty: set a source or another kind"))?;
        let mut operation = self.operation(draft, kind, &path, ancestors).map_err(within(&path))?;
        self.limit_statistics(draft.statistics_filter.as_ref(), [&mut operation]).map_err(within(&path))?;
        if let Operation::Rescore(source, _) = &operation {
            // The examples must not take places in the inputs.
            lineage.filters.extend(without_examples(source));
        }
        kind.check_input_count(draft.inputs.len()).map_err(within(&path))?;
        let mut inputs = Vec::new();
        let earlier_exclusions = self.exclusions.len();
        for (index, input) in draft.inputs.iter().enumerate() {
            inputs.push(self.stage(input, input.filter.as_ref(), kind.input_path(&path, index), &lineage)?);
        }
        match &mut operation {
            Operation::Diversify(diversity) => adapt_to_input(diversity, &inputs[0])?,
            Operation::Rerank(reranker) => {
                self.named_fields.extend_from_slice(&reranker.fields);
                complete_reranker(reranker, &inputs, full_texts(&draft.inputs), self.spec)
                    .map_err(within(format!("{path}.rerank.by")))?
            }
            // Each filter is valid, but together they can be too large.
            Operation::Source(_) if lineage.filters.len() > 1 => {
                let all = Filter::All(lineage.filters.iter().map(|filter| Filter::clone(filter)).collect());
                CompiledFilter::new(&all, self.spec).map_err(within(&path))?;
            }
            _ => {}
        }
        let mut stage = Stage {
            path,
            operation,
            inputs,
            filters: lineage.filters,
            limit,
            threshold: draft.score_threshold,
        };
        self.share_exclusions(&mut stage, earlier_exclusions);
        if let Operation::Rescore(Source::Scan(order), filter) = &mut stage.operation
            && stage.threshold.is_none()
            && draft.inputs.iter().all(|input| input.limit.is_none())
            && stage.inputs.iter().any(|input| input.has_words() || input.threshold.is_some())
        {
            let filter = filter.take();
            stage.operation = Operation::Sort(std::mem::take(order));
            filter.inspect(|filter| stage.add_filter(filter));
        }
        self.hits +=
            (stage.lists_per_hit() - 1) * stage.inputs.iter().map(|input| input.limit).sum::<usize>();
        check_max(&stage.path, "hits and weighted scores of all inputs", QUERY_HITS_MAX, self.hits)?;
        Ok(stage)
    }

    /// If a stage has several inputs, applies the exclusions of each to all. They follow the `earlier` ones.
    fn share_exclusions(&mut self, stage: &mut Stage, earlier: usize) {
        if stage.inputs.len() > 1 {
            self.exclusions.drain(earlier..).for_each(|filter| stage.add_filter(&filter));
        }
    }

    /// Checks the fields that all kinds of stages have. Returns the limit, and the ancestors of the stage's
    /// inputs.
    fn common_fields(
        &mut self,
        draft: &StageDraft,
        filter: Option<&Arc<Filter>>,
        ancestors: &Ancestors,
    ) -> Result<(usize, Ancestors), Violation> {
        self.stages += 1;
        check_max("", "stages in the query", QUERY_STAGES_MAX, self.stages)?;
        check_max("", "levels of stages", QUERY_DEPTH_MAX, ancestors.count + 1)?;
        check_threshold(draft.score_threshold)?;
        let is_input = ancestors.count > 0;
        let limit =
            checked_limit(draft.limit.unwrap_or(if is_input { INPUT_LIMIT_DEFAULT } else { LIMIT_DEFAULT }))?;
        self.hits += if is_input { limit } else { 0 };
        check_max("limit", "hits of all inputs", QUERY_HITS_MAX, self.hits)?;
        self.inherited_bytes += ancestors.filter_bytes;
        check_max(
            "",
            "bytes of inherited filters in all stages",
            INHERITED_FILTER_BYTES_MAX,
            self.inherited_bytes,
        )?;
        let mut lineage = Ancestors { count: ancestors.count + 1, ..ancestors.clone() };
        lineage.filters.extend(self.filter(filter)?);
        if let Some(filter) = filter.filter(|_| !draft.inputs.is_empty()) {
            lineage.filter_bytes += filter_to_wire(filter).encoded_len();
        }
        Ok((limit, lineage))
    }

    fn operation(
        &mut self,
        draft: &StageDraft,
        kind: &Kind,
        path: &str,
        ancestors: &Ancestors,
    ) -> Result<Operation, Violation> {
        Ok(match kind {
            Kind::Source(v1::Source { kind: Some(v1::source::Kind::Text(text)) }) if ancestors.count > 0 => {
                return self.text(text, true).map(Operation::Source).map_err(within("source"));
            }
            Kind::Source(source) => Operation::Source(self.source(Some(source), path, "source")?),
            Kind::Rescore(rescore) => {
                let filter = self.filter(draft.late_filter.as_ref());
                let filter = filter.map_err(within("rescore"))?;
                Operation::Rescore(self.source(rescore.by.as_ref(), path, "rescore.by")?, filter)
            }
            Kind::Rerank(rerank) => {
                let reranker = reranker_from_wire(rerank.by.as_ref());
                Operation::Rerank(reranker.map_err(within("rerank.by"))?)
            }
            Kind::Fuse(fuse) => Operation::Fuse(fusion_from_wire(fuse, &draft.inputs)?),
            Kind::Formula(formula) => {
                Operation::Formula(Arc::new(formula_from_wire(formula, draft, self.spec)?))
            }
            Kind::Diversify(diversify) => {
                let diversity = diversity_from_wire(diversify, self.spec);
                Operation::Diversify(diversity.map_err(within("diversify"))?)
            }
        })
    }

    /// Converts the source in the field `name` of the stage at `path`.
    fn source(&mut self, wire: Option<&v1::Source>, path: &str, name: &str) -> Result<Source, Violation> {
        use v1::source::Kind;
        let source = match wire.and_then(|wire| wire.kind.as_ref()) {
            None => Err(Violation::new("", "is empty: set nearest, text, scan, sample or examples")),
            Some(Kind::Nearest(nearest)) => nearest_from_wire(nearest, self.spec).map_err(within("nearest")),
            Some(Kind::Text(text)) => self.text(text, false),
            Some(Kind::Scan(scan)) => scan_from_wire(scan, self.spec).map_err(within("scan")),
            Some(Kind::Sample(sample)) => Ok(Source::Sample(sample.seed)),
            Some(Kind::Examples(examples)) => {
                examples_from_wire(examples, &format!("{path}.{name}.examples"), self.spec)
                    .map_err(within("examples"))
            }
        };
        let mut source = source.map_err(within(name))?;
        if let Source::Scan(order) = &source {
            self.named_fields.extend(order.fields().cloned());
        }
        if let Source::Nearest(field, _) | Source::Examples(field, _) = &mut source {
            field.sums_squares = self.sums_squares && field.spec.can_sum_squares();
        }
        Ok(source)
    }

    fn filter(&self, filter: Option<&Arc<Filter>>) -> Result<Option<Arc<Filter>>, Violation> {
        filter.map(|filter| CompiledFilter::new(filter, self.spec).map(|_| filter.clone())).transpose()
    }

    /// Sets the filter for the statistics of the operations. At least one of them must use statistics.
    fn limit_statistics<'o>(
        &self,
        filter: Option<&Arc<Filter>>,
        operations: impl IntoIterator<Item = &'o mut Operation>,
    ) -> Result<(), Violation> {
        let Some(filter) = self.filter(filter).map_err(in_statistics_filter)? else { return Ok(()) };
        let mut is_used = false;
        for operation in operations {
            let (Operation::Source(source) | Operation::Rescore(source, _)) = operation else { continue };
            match source {
                Source::Text(text) => text.statistics_filter = Some(filter.clone()),
                Source::Nearest(field, _) | Source::Examples(field, _)
                    if self.spec.idf_vectors.contains(&field.name) =>
                {
                    field.statistics_filter = Some(filter.clone());
                }
                Source::Nothing => {}
                _ => continue,
            }
            is_used = true;
        }
        let reason = "requires a search by text, or by a sparse vector with idf";
        if is_used { Ok(()) } else { Err(Violation::new("statistics_filter", reason)) }
    }

    /// Converts a full-text query, and adds warnings about the words that it ignores.
    ///
    /// In an input of another stage, a text without words finds no records instead of failing the query,
    /// because it is usually the input of a user.
    fn text(&mut self, wire: &v1::TextQuery, is_input: bool) -> Result<Source, Violation> {
        let query = text_query_from_wire(wire, self.spec, is_input)?;
        self.first_text.get_or_insert_with(|| wire.clone());
        if let Some(filter) = query.terms.exclusions() {
            self.exclusions.push(Arc::new(filter));
            self.named_fields.extend(query.terms.fields.iter().map(|field| field.name.clone()));
        }
        self.warnings.extend(query.warnings.iter().map(ToString::to_string));
        if !query.has_words() {
            return Ok(Source::Nothing);
        }
        let text = Text { query: Arc::new(query), statistics_filter: None };
        if !self.texts.contains(&text) {
            self.texts.push(text.clone());
        }
        Ok(Source::Text(text))
    }
}

/// Returns a function that prepends `path` to the field of a violation.
fn within(path: impl Into<String>) -> impl FnOnce(Violation) -> Violation {
    |violation| violation.with_prefix(path)
}

/// Converts the path in the violation of a filter to that of the field `statistics_filter`.
pub fn in_statistics_filter(violation: Violation) -> Violation {
    Violation { field: violation.field.replacen("filter", "statistics_filter", 1), ..violation }
}

/// Returns the filter that excludes the examples of a source, if it has any.
fn without_examples(source: &Source) -> Option<Arc<Filter>> {
    let keys = source.excluded();
    (!keys.is_empty()).then(|| Arc::new(Filter::Not(Box::new(Filter::Keys(keys)))))
}

fn checked_limit(limit: u32) -> Result<usize, Violation> {
    Ok(check_range("limit", 1, LIMIT_MAX, limit)? as usize)
}

fn check_threshold(threshold: Option<f32>) -> Result<(), Violation> {
    if threshold.is_some_and(f32::is_nan) {
        return Err(Violation::new("score_threshold", "is NaN, but must be a number"));
    }
    Ok(())
}

fn offset_page(offset: u32, limit: usize) -> Result<Page, Violation> {
    let end = u64::from(offset) + limit as u64;
    check_range("offset + limit", 1, LIMIT_MAX.into(), end)?;
    Ok(Page::Offset(offset as usize))
}

fn grouped_page(wire: &v1::Grouping, limit: usize, spec: &CollectionSpec) -> Result<Page, Violation> {
    let by = GroupBy::new(&wire.field, spec)?;
    let size = group_size(wire.size, limit as u32)?;
    let hits = (u64::from(wire.offset) + limit as u64) * u64::from(size);
    check_range("(offset + limit) * group_size", 1, LIMIT_MAX.into(), hits)?;
    Ok(Page::Groups(Grouping {
        field: wire.field.clone(),
        by,
        size: size as usize,
        offset: wire.offset as usize,
        only_texts_and_integers: wire.only_texts_and_integers,
    }))
}

fn fusion_from_wire(fuse: &v1::Fuse, inputs: &[StageDraft]) -> Result<Fusion, Violation> {
    let (method, location, weights) = match &fuse.method {
        None => (FusionMethod::Rank(RANK_CONSTANT_DEFAULT), "", &[][..]),
        Some(Method::Distribution(_)) => (FusionMethod::Distribution, "", &[][..]),
        Some(Method::Rank(rank)) => (
            FusionMethod::Rank(rank.k.unwrap_or(RANK_CONSTANT_DEFAULT)),
            "fuse.rank.weights",
            &rank.weights[..],
        ),
        Some(Method::Weighted(weighted)) => {
            (FusionMethod::Weighted, "fuse.weighted.weights", &weighted.weights[..])
        }
    };
    let count = inputs.len();
    if !weights.is_empty() && weights.len() != count {
        let reason = format!("must contain one weight for each of {count} inputs, got {}", weights.len());
        return Err(Violation::new(location, reason));
    }

    // The range does not contain NaN.
    if let Some(weight) = weights.iter().find(|weight| !(0.0..=FUSION_WEIGHT_MAX).contains(*weight)) {
        return Err(Violation::range(location, 0, FUSION_WEIGHT_MAX, weight));
    }
    if method == FusionMethod::Weighted && !weights.is_empty() && weights.iter().all(|weight| *weight == 0.0)
    {
        return Err(Violation::new(location, "are all 0: set one above 0"));
    }
    let weights =
        (0..count).map(|index| weights.get(index).map_or(1.0, |weight| f64::from(*weight))).collect();
    let can_grow =
        inputs.iter().all(|input| input.limit.is_none() && matches!(input.kind, Some(Kind::Source(_))));
    Ok(Fusion { method, weights, can_grow, adapts_to_length: false })
}

fn formula_from_wire(
    wire: &v1::Formula,
    draft: &StageDraft,
    spec: &CollectionSpec,
) -> Result<Formula, Violation> {
    check_max("formula.conditions", "conditions", FORMULA_CONDITIONS_MAX, draft.conditions.len())?;
    let mut conditions = BTreeMap::new();
    for (name, filter) in &draft.conditions {
        let location = format!("formula.conditions[{name}]");
        let filter = CompiledFilter::new(filter, spec).map_err(within(&location))?;
        conditions.insert(name.clone(), Arc::new(filter));
    }
    let mut defaults = BTreeMap::new();
    for (name, value) in &wire.defaults {
        defaults.insert(name.clone(), value_from_wire("formula.defaults", value.clone())?);
    }
    Ok(Formula { parsed: formula::parse(&wire.expression, draft.inputs.len(), &conditions, spec)?, defaults })
}

fn diversity_from_wire(wire: &v1::Diversify, spec: &CollectionSpec) -> Result<Diversity, Violation> {
    let (name, vector) = spec.vector(stored_vector_name(&wire.vector_name, spec))?;
    let diversity = wire.diversity.unwrap_or(DIVERSITY_DEFAULT);
    check_range("diversity", 0.0, 1.0, diversity)?;
    Ok(Diversity {
        vector_name: name.to_owned(),
        distance: vector.distance,
        diversity,
        has_vector_scores: false,
    })
}

fn adapt_to_input(diversity: &mut Diversity, input: &Stage) -> Result<(), Violation> {
    check_range(&format!("{}.limit", input.path), 1, DIVERSIFIED_HITS_MAX, input.limit)?;
    let searched = input.source().and_then(Source::nearest_field);
    diversity.has_vector_scores = searched.is_some_and(|field| field.name == diversity.vector_name);
    Ok(())
}
