//! Decodes searches and queries.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;

use flotilla_model::Violation;
use flotilla_model::action::RecordContent;
use flotilla_model::filter::{Filter, Regex};
use flotilla_model::limits::{FILTER_REGEXES_MAX, FORMULA_CONDITIONS_MAX, HIT_LINES_MAX};
use flotilla_model::projection::Projection;
use flotilla_model::query::Query;
use flotilla_model::restriction::Restriction;
use flotilla_model::schema::{CollectionSpec, FieldType, check_max, check_range};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::{CheckedAggregations, QueryDraft, StageDraft, in_statistics_filter};
use flotilla_proto::v1;
use flotilla_proto::v1::query_stage::Kind;

use super::aggregate::Aggregate;
use super::{Decode, FilterDecoder};
use crate::nodes::read_options::ReadOptions;
use crate::query::search::{HighlightOptions, Output};
use crate::records::read::keys;
use crate::request::record_request::{Action, KeyRole, KeyVisitor, RecordRequest};
use crate::request::scope::{RequestTarget, ScopedRequest, impl_scoped_request};
use crate::request::unknown_fields::RequestFields;

/// A search. An API with its own syntax of filters passes them beside the message, so that it need not encode
/// them.
#[derive(Clone, Debug, Default)]
pub struct SearchMessage {
    /// All other parts of the search. Boxed, because the futures of a call contain several copies.
    pub options: Box<v1::SearchRequest>,
    /// Instead of the field of `options`.
    pub filter: Option<Arc<Filter>>,
    /// Instead of the field of `options`.
    pub statistics_filter: Option<Arc<Filter>>,
}

/// Like [`SearchMessage`], for a query with stages.
#[derive(Debug)]
pub struct QueryMessage {
    /// All other parts of the query.
    pub options: v1::QueryRequest,
    /// Instead of the field of `options`.
    pub stage: Option<StageDraft>,
}

impl_scoped_request!(in self: SearchMessage.options.collection, QueryMessage.options.collection);

impl From<v1::SearchRequest> for SearchMessage {
    fn from(options: v1::SearchRequest) -> SearchMessage {
        SearchMessage { options: Box::new(options), filter: None, statistics_filter: None }
    }
}

/// A query, and the content of its response.
pub(crate) struct SearchAction {
    draft: QueryDraft,
    aggregate: Aggregate,
    pub(crate) output: Output,
}

impl Action for SearchAction {
    /// The fields of the stages depend on the schema, so `restrict_query` checks them.
    fn check_fields(&mut self, restriction: &Restriction) -> Result<(), Violation> {
        self.draft.filters_mut().into_iter().try_for_each(|filter| restriction.check_filter(filter))?;
        self.aggregate.check_fields(restriction)?;
        restriction.check_projection(&self.output.content.fields)
    }

    fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>) {
        self.draft.filters_mut().into_iter().for_each(|filter| keys::visit_filter(filter, visit));
        self.draft.visit_examples(&mut |key| key.uuid().and_then(|_| visit(key, KeyRole::Record)));
    }

    fn explain_mut(&mut self) -> Option<&mut bool> {
        Some(&mut self.output.explain)
    }
}

impl SearchAction {
    /// Returns the query for a collection with this schema, and sets the aggregations and the patterns of the
    /// output. `filter` includes the row filter of `read`.
    pub(crate) fn check(
        &mut self,
        filter: Option<&Arc<Filter>>,
        read: &ReadOptions,
        spec: &CollectionSpec,
    ) -> Result<Query, Violation> {
        let mut query = self.draft.check(filter, spec)?;
        let row_filter = read.restriction.as_ref().and_then(|restriction| restriction.filter());
        // See `Restriction::and`.
        let own_filter = filter.and_then(|filter| filter.parts().get(1).filter(|_| row_filter.is_some()));
        let own_filter =
            if filter == row_filter { None } else { own_filter.or(filter.map(|filter| &**filter)) };
        if !self.aggregate.0.is_empty() {
            let mut shared = self.aggregate.0.clone();
            shared.values_mut().for_each(|wire| wire.ignore_own_filter &= self.output.aggregates_hits);
            self.output.aggregations = CheckedAggregations::new(&shared, spec)?;
            self.output.facets.clear();
            for (name, wire) in self.aggregate.0.iter().filter(|(_, wire)| wire.ignore_own_filter) {
                let rest = own_filter.map(|filter| filter.without_field(&wire.field));
                let Some(rest) = rest.filter(|rest| Some(rest) != own_filter) else { continue };
                let rest = Filter::all(
                    row_filter.map(|rows| Filter::clone(rows)).into_iter().chain([rest]).collect(),
                );
                query.facet_roots.push(self.draft.check(Some(&Arc::new(rest)), spec)?.root);
                self.output
                    .facets
                    .push(CheckedAggregations::new(&shared.remove_entry(name).into_iter().collect(), spec)?);
            }
            if shared.is_empty() {
                self.output.aggregations = CheckedAggregations::default();
            } else if !self.output.facets.is_empty() {
                self.output.aggregations = CheckedAggregations::new(&shared, spec)?;
            }
        }
        if self.output.lines > 0 {
            self.output.patterns = self.patterns(own_filter, spec)?;
        }
        Projection::new(&self.output.content.fields)?;
        Ok(query)
    }

    /// Returns the patterns for the lines of the hits.
    fn patterns(
        &mut self,
        filter: Option<&Filter>,
        spec: &CollectionSpec,
    ) -> Result<BTreeMap<String, Vec<Regex>>, Violation> {
        let mut found = BTreeSet::new();
        let of_stages = self.draft.filters_mut().into_iter().map(|filter| &**filter);
        of_stages.chain(filter).for_each(|filter| filter.add_patterns(&mut found));
        // Beside a pattern for a text, one for a keyword only selects records, such as files by their names.
        let is_text = |(field, _): &(String, String)| spec.fields.get(field) != Some(&FieldType::Keyword);
        if found.iter().any(is_text) {
            found.retain(is_text);
        }
        if found.is_empty() {
            let reason = r#"requires a filter such as `text regex "a.b"` or `text ~ "*part*"`"#;
            return Err(Violation::new("lines", reason));
        }
        check_max("lines", "patterns", FILTER_REGEXES_MAX, found.len())?;
        let mut patterns: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (field, pattern) in found {
            let regex = Regex::new(&pattern).map_err(|reason| Violation::new("lines", reason))?;
            patterns.entry(field).or_default().push(regex);
        }
        Ok(patterns)
    }

    /// Adds the fields of the stages' filters and of the output.
    pub(crate) fn add_fields<'a>(
        &'a mut self,
        mut fields: RequestFields<'a>,
        spec: &CollectionSpec,
    ) -> RequestFields<'a> {
        for filter in self.draft.filters_mut() {
            fields = fields.and_filter(filter);
        }
        self.aggregate.add_fields(fields.and(&self.output.content.fields), spec)
    }
}

/// Takes the [`Output`] from a message. Its fields have the same names in searches and in queries.
macro_rules! take_output {
    ($message:ident) => {
        Output {
            content: RecordContent {
                with_payload: $message.with_payload,
                with_vectors: $message.with_vectors,
                fields: take(&mut $message.fields),
            },
            aggregations: CheckedAggregations::default(),
            facets: Vec::new(),
            lines: check_range("lines", 0, HIT_LINES_MAX, $message.lines)? as usize,
            patterns: BTreeMap::new(),
            aggregates_hits: aggregates_hits($message.aggregation_scope)?,
            highlight: $message.highlight.as_ref().map(HighlightOptions::new).transpose()?,
            passages: $message.passages,
            with_total: $message.with_total,
            explain: $message.explain,
        }
    };
}

fn aggregates_hits(scope: i32) -> Result<bool, Violation> {
    let known = v1::AggregationScope::try_from(scope);
    Ok(known.map_err(|_| Violation::range("aggregation_scope", 0, 2, scope))? == v1::AggregationScope::Hits)
}

impl Decode<SearchAction> for SearchMessage {
    fn decode(self, filters: &mut FilterDecoder) -> Result<RecordRequest<SearchAction>, ApiError> {
        let mut options = *self.options;
        let read = ReadOptions::new(options.read.as_ref())?;
        let filter = filters.decode(options.filter.take())?.or(self.filter);
        let statistics = filters.decode_at(options.statistics_filter.take(), &|violation| {
            if violation.field == "filter.expression" { violation } else { in_statistics_filter(violation) }
        })?;
        let collection = take(&mut options.collection);
        let output = take_output!(options);
        let aggregate = Aggregate(take(&mut options.aggregations));
        let draft = QueryDraft::Search(options, statistics.or(self.statistics_filter));
        Ok(RecordRequest { collection, filter, read, action: SearchAction { draft, aggregate, output } })
    }
}

impl Decode<SearchAction> for QueryMessage {
    fn decode(self, filters: &mut FilterDecoder) -> Result<RecordRequest<SearchAction>, ApiError> {
        let QueryMessage { mut options, mut stage } = self;
        let read = ReadOptions::new(options.read.as_ref())?;
        if let Some(root) = options.stage.take() {
            stage = Some(decode_stage(root, "stage", filters)?);
        }
        let filter = stage.as_mut().and_then(|root| root.filter.take());
        let collection = take(&mut options.collection);
        let output = take_output!(options);
        let aggregate = Aggregate(take(&mut options.aggregations));
        let draft = QueryDraft::Stages(options, stage.map(Box::new));
        Ok(RecordRequest { collection, filter, read, action: SearchAction { draft, aggregate, output } })
    }
}

fn decode_stage(
    wire: v1::QueryStage,
    path: &str,
    filters: &mut FilterDecoder,
) -> Result<StageDraft, ApiError> {
    let v1::QueryStage { kind, filter, limit, score_threshold, statistics_filter } = wire;
    let mut stage = StageDraft { kind, limit, score_threshold, ..StageDraft::default() };
    stage.filter = filters.decode_at(filter, &|error| error.with_prefix(path))?;
    stage.statistics_filter =
        filters.decode_at(statistics_filter, &|error| in_statistics_filter(error).with_prefix(path))?;
    let Some(kind) = &mut stage.kind else { return Ok(stage) };
    if let Kind::Rescore(rescore) = kind {
        stage.late_filter = filters
            .decode_at(rescore.filter.take(), &|error| error.with_prefix(format!("{path}.rescore")))?;
    } else if let Kind::Formula(formula) = kind {
        // Limits the work before the check of the query, which rejects the same number.
        check_max("formula.conditions", "conditions", FORMULA_CONDITIONS_MAX, formula.conditions.len())
            .map_err(|error| error.with_prefix(path))?;
        for (name, condition) in take(&mut formula.conditions) {
            let location = format!("{path}.formula.conditions[{name}]");
            let condition = filters.decode_at(Some(condition), &|error| error.with_prefix(&location))?;
            stage.conditions.extend(condition.map(|condition| (name, condition)));
        }
    }
    let inputs = kind.take_inputs();
    // A long list must not be copied. The check of the query reports an empty one, after the options.
    if !inputs.is_empty() {
        kind.check_input_count(inputs.len()).map_err(|error| error.with_prefix(path))?;
    }
    for (index, input) in inputs.into_iter().enumerate() {
        stage.inputs.push(decode_stage(input, &kind.input_path(path, index), filters)?);
    }
    Ok(stage)
}
