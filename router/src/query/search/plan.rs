//! A checked search request: the shape of the response, and the request to each partition.

use std::collections::BTreeMap;

use flotilla_model::Violation;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::fulltext::{TextQuery, has_too_long_word, words};
use flotilla_model::group::{GroupBy, GroupKey, group_size};
use flotilla_model::limits::{LIMIT_DEFAULT, LIMIT_MAX, TEXT_WORD_BYTES_MAX};
use flotilla_model::projection::Projection;
use flotilla_model::schema::{IndexKind, VectorForm, VectorSpec};
use flotilla_proto::convert::{
    aggregations_from_wire, check_search_effort, filter_from_wire, text_query_from_wire, value_from_wire,
    value_to_wire, vector_from_wire, vector_to_wire,
};
use flotilla_proto::{shard, v1};

use super::fusion::Fusion;
use super::highlights::{HighlightOptions, Highlighter};
use super::recommend::{Examples, RecommendTarget};
use crate::nodes::merge::CandidateHit;
use crate::nodes::placement::CollectionView;

/// A checked search request.
pub(super) struct SearchPlan {
    pub(super) offset: usize,
    /// Number of hits or groups in the response.
    pub(super) limit: usize,
    /// The searched vector field; `None` in a pure full-text search.
    vector: Option<VectorSpec>,
    /// The full-text query.
    pub(super) text: Option<TextQuery>,
    /// Describes words of the full-text query that the search ignores.
    pub(super) text_warning: Option<String>,
    /// How to combine vector hits and full-text hits, in a hybrid search.
    pub(super) fusion: Option<Fusion>,
    /// Whether this is a later page of an approximate vector search: see [`pages`](super::pages).
    pub(super) is_later_page: bool,
    highlight: Option<HighlightOptions>,
    /// Examples that still have to be converted to a vector.
    pub(super) examples: Option<Examples>,
    /// The group field and the size of a group.
    pub(super) groups: Option<(GroupBy, usize)>,
    pub(super) explain: bool,
    threshold: Option<f32>,
    /// The request to each partition, without target and view. In a hybrid search: its vector part.
    pub(super) vector_request: shard::SearchRequest,
    /// The full-text part of a hybrid search, unless its text has no word.
    pub(super) text_request: Option<shard::SearchRequest>,
    /// The request for the records of the hits, without target, keys and view.
    pub(super) record_request: shard::GetRequest,
    shows_payload: bool,
    fields: Option<Projection>,
}

impl SearchPlan {
    /// Checks `request` against its collection.
    ///
    /// # Errors
    /// A violation with the field, its limit and its value.
    pub(super) fn new(view: &CollectionView, request: &v1::SearchRequest) -> Result<SearchPlan, Violation> {
        let limit = request.limit.unwrap_or(LIMIT_DEFAULT);
        if limit == 0 || limit > LIMIT_MAX {
            return Err(Violation::range("limit", 1, LIMIT_MAX, limit));
        }
        let depth = u64::from(request.offset) + u64::from(limit);
        if depth > u64::from(LIMIT_MAX) {
            return Err(Violation::range("offset + limit", 1, LIMIT_MAX, depth));
        }
        check_search_effort(request)?;
        if request.score_threshold.is_some_and(f32::is_nan) {
            return Err(Violation::new("score_threshold", "is NaN, but must be a number"));
        }
        let (text, text_warning) = text_query(view, request)?;
        let depth = depth as u32;
        let fusion = request.fusion.as_ref().map(|fusion| Fusion::new(fusion, depth)).transpose()?;
        check_parts(request)?;
        let highlight = request.highlight.as_ref().map(HighlightOptions::new).transpose()?;
        let (searched_field, examples) =
            match text.is_some() && fusion.is_none() || request.sample_seed.is_some() {
                true => (None, None),
                false => vector_target(view, request)?,
            };
        let is_approximate = |vector: &VectorSpec| !request.exact && vector.index != IndexKind::Flat;
        let is_later_page = request.offset > 0
            && fusion.is_none()
            && searched_field.is_some_and(|(_, vector)| is_approximate(vector));
        let fields = Projection::new(&request.fields)?;
        if !request.aggregations.is_empty() {
            aggregations_from_wire(request.aggregations.clone(), &view.spec)?;
        }
        if let Some(filter) = &request.filter {
            CompiledFilter::new(&filter_from_wire(filter.clone())?, &view.spec)?;
        }
        let record_request = record_request(request, highlight.is_some() && text.is_some());
        // Every hit of a single partition is a winner, so the search also returns the records.
        let returns_records =
            view.partitions.len() == 1 && fusion.is_none() && !is_later_page && request.group_by.is_empty();
        let returned = if returns_records { record_request.clone() } else { shard::GetRequest::default() };
        let mut search = v1::SearchRequest {
            // Nodes use the id of the collection.
            collection: String::new(),
            vector_name: searched_field.map(|(name, _)| name.to_owned()).unwrap_or_default(),
            limit: Some(match fusion {
                Some(fusion) => fusion.candidates,
                None if is_later_page => limit,
                None => depth,
            }),
            with_payload: returned.with_payload,
            with_vectors: returned.with_vectors,
            recommend: None,
            fusion: None,
            highlight: None,
            aggregations: BTreeMap::new(),
            fields: returned.fields,
            ..request.clone()
        };
        let text_search = fusion.and_then(|_| {
            // The combined scores are known only after the fusion, which applies the threshold.
            search.score_threshold = None;
            let query = search.text.take();
            let text_search =
                v1::SearchRequest { text: query, vector: None, vector_name: String::new(), ..search.clone() };
            text.is_some().then_some(text_search)
        });
        let to_shard_request = |search| shard::SearchRequest { search: Some(search), ..Default::default() };
        Ok(SearchPlan {
            offset: request.offset as usize,
            limit: limit as usize,
            vector: searched_field.map(|(_, vector)| *vector),
            text,
            text_warning,
            fusion,
            is_later_page,
            highlight,
            examples,
            groups: groups(view, request, limit)?,
            explain: request.explain,
            threshold: request.score_threshold,
            record_request,
            shows_payload: request.with_payload,
            fields,
            vector_request: to_shard_request(search),
            text_request: text_search.map(to_shard_request),
        })
    }

    /// The name and the definition of the searched vector field.
    pub(super) fn vector_field(&self) -> Option<(&str, &VectorSpec)> {
        Some((&self.vector_request.search.as_ref()?.vector_name, self.vector.as_ref()?))
    }

    /// Returns the query vector, after the examples were converted.
    pub(super) fn query_vector_mut(&mut self) -> Option<&mut v1::Vector> {
        self.vector_request.search.as_mut()?.vector.as_mut()
    }

    /// Sets the word weights of the full-text part.
    pub(super) fn set_word_weights(&mut self, scoring: shard::TextScoring) {
        self.text_request.as_mut().unwrap_or(&mut self.vector_request).scoring = Some(scoring);
    }

    /// Returns the part of a whole payload that the caller requested.
    pub(super) fn visible_payload(
        &self,
        payload: BTreeMap<String, v1::Value>,
    ) -> BTreeMap<String, v1::Value> {
        match &self.fields {
            Some(fields) => {
                let value = |(name, value)| Some((name, value_from_wire("payload", value).ok()?));
                let values = payload.into_iter().filter_map(value).collect();
                fields
                    .apply(values)
                    .iter()
                    .map(|(name, value)| (name.clone(), value_to_wire(value)))
                    .collect()
            }
            None if self.shows_payload => payload,
            None => BTreeMap::new(),
        }
    }

    /// Returns the highlighter, if highlights are requested.
    pub(super) fn highlighter(&self) -> Option<Highlighter> {
        let scoring = &self.text_request.as_ref().unwrap_or(&self.vector_request).scoring;
        Some(Highlighter::new(self.highlight.as_ref()?, self.text.as_ref()?, scoring.as_ref()?))
    }

    /// Sets the vector that was computed from the examples.
    pub(super) fn set_query_vector(&mut self, target: RecommendTarget) {
        if let Some(search) = &mut self.vector_request.search {
            search.vector = Some(vector_to_wire(target.vector.into()));
        }
        if let Some(text_request) = &mut self.text_request {
            text_request.without = target.excluded.clone();
        }
        self.vector_request.without = target.excluded;
    }

    /// Returns the score of a hit in the response.
    pub(super) fn score(&self, distance: f32) -> f32 {
        match &self.vector {
            Some(vector) if self.fusion.is_none() => vector.score(distance),
            _ => -distance,
        }
    }

    /// Returns the score of a hit of the vector part.
    pub(super) fn vector_score(&self, distance: f32) -> f32 {
        self.vector.as_ref().map_or(-distance, |vector| vector.score(distance))
    }

    /// Converts the group value that a node returned to a group key.
    pub(super) fn group(&self, value: Option<v1::Value>) -> Result<(GroupKey, v1::Value), Violation> {
        let path = "groups.value";
        let value = value.ok_or_else(|| Violation::new(path, "is missing"))?;
        let domain = value_from_wire(path, value.clone())?;
        let key = self.groups.as_ref().and_then(|(group_by, _)| group_by.key(&domain));
        Ok((key.ok_or_else(|| Violation::new(path, "is not a valid group value"))?, value))
    }

    /// Removes the hits below the score threshold.
    pub(super) fn apply_threshold(&self, mut hits: Vec<CandidateHit>) -> Vec<CandidateHit> {
        if let Some(threshold) = self.threshold {
            hits.retain(|hit| self.score(hit.distance) >= threshold);
        }
        hits
    }
}

/// Returns the checked full-text query, and a warning if the search ignores words. A hybrid search has no full-text part if its text
/// contains no word.
fn text_query(
    view: &CollectionView,
    request: &v1::SearchRequest,
) -> Result<(Option<TextQuery>, Option<String>), Violation> {
    let Some(text) = &request.text else { return Ok((None, None)) };
    let has_too_long_word = has_too_long_word(&text.query);
    if request.fusion.is_some() && !has_too_long_word && words(&text.query).next().is_none() {
        // The other options must be valid with any text.
        let with_word = v1::TextQuery { query: "word".to_owned(), ..text.clone() };
        text_query_from_wire(&with_word, &view.spec)?;
        let warning = "the text query contains no word: the search used only the vector";
        return Ok((None, Some(warning.to_owned())));
    }
    let query = text_query_from_wire(text, &view.spec)?;
    let warning = has_too_long_word.then(|| {
        format!("the text query has a word of more than {TEXT_WORD_BYTES_MAX} bytes: the search used only the other words")
    });
    Ok((Some(query), warning))
}

/// Returns the request for the records of the hits, without target, keys and view. Highlights need the whole payload, even if the
/// caller requests only a part of it.
fn record_request(request: &v1::SearchRequest, needs_whole_payload: bool) -> shard::GetRequest {
    let with_payload = request.with_payload || !request.fields.is_empty() || needs_whole_payload;
    let fields = if needs_whole_payload { Vec::new() } else { request.fields.clone() };
    shard::GetRequest { with_payload, with_vectors: request.with_vectors, fields, ..Default::default() }
}

/// Rejects invalid combinations of request fields.
fn check_parts(request: &v1::SearchRequest) -> Result<(), Violation> {
    let has_vector = request.vector.is_some() || request.recommend.is_some();
    let invalid = |field: &str, reason: &str| Err(Violation::new(field, reason));
    match (&request.fusion, &request.text) {
        (_, text) if request.sample_seed.is_some() && (has_vector || text.is_some()) => {
            invalid("sample_seed", "cannot be combined with vector, recommend or text")
        }
        (Some(_), Some(_)) if !request.group_by.is_empty() => {
            invalid("group_by", "is not supported in a hybrid search (vector and text together)")
        }
        (Some(_), Some(_)) if has_vector => Ok(()),
        (Some(_), _) => invalid("fusion", "requires text and also vector or recommend"),
        (None, Some(_)) if has_vector => {
            invalid("text", "cannot be combined with vector or recommend, unless fusion is set")
        }
        (None, None) if request.highlight.is_some() => invalid("highlight", "requires text"),
        (None, _) => Ok(()),
    }
}

/// The target of a vector search: name and definition of the vector field, and the examples to convert, if any.
type VectorTarget<'a> = (Option<(&'a str, &'a VectorSpec)>, Option<Examples>);

fn vector_target<'a>(
    view: &'a CollectionView,
    request: &'a v1::SearchRequest,
) -> Result<VectorTarget<'a>, Violation> {
    if request.vector.is_none() && request.recommend.is_none() {
        return Err(Violation::new("vector", "is missing: a search needs vector, text or recommend"));
    }
    let (name, vector) = view.spec.vector(&request.vector_name)?;
    let examples = match (&request.recommend, &request.vector) {
        (Some(_), Some(_)) => {
            let reason = "cannot be combined with vector: set only one of them";
            return Err(Violation::new("recommend", reason));
        }
        (Some(recommend), None) => Some(Examples::new(recommend, vector)?),
        // A dense vector is checked in place. A conversion would copy its components.
        (None, Some(v1::Vector { values, indices, members }))
            if matches!(vector.form, VectorForm::Dense(_)) && indices.is_empty() && members.is_empty() =>
        {
            vector.check_values("vector", values)?;
            None
        }
        (None, query_vector) => {
            vector.check_vector("vector", &vector_from_wire("vector", query_vector.clone())?)?;
            None
        }
    };
    Ok((Some((name, vector)), examples))
}

fn groups(
    view: &CollectionView,
    request: &v1::SearchRequest,
    limit: u32,
) -> Result<Option<(GroupBy, usize)>, Violation> {
    if request.group_by.is_empty() {
        if request.group_size != 0 {
            let reason = format!("is {}, but requires group_by", request.group_size);
            return Err(Violation::new("group_size", reason));
        }
        return Ok(None);
    }
    let group_by = GroupBy::new(&request.group_by, &view.spec)?;
    let size = group_size(request.group_size, limit)?;
    if request.offset != 0 {
        return Err(Violation::new("offset", format!("is {}, but must be 0 with group_by", request.offset)));
    }
    Ok(Some((group_by, size as usize)))
}
