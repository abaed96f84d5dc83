//! The best passages of the hits.
//!
//! Stages rank whole records. For the few records of the page, the nodes then return the score of each
//! passage, and the router selects their texts.

use std::collections::BTreeSet;
use std::ops::Range;

use flotilla_meter as meter;
use flotilla_model::charged_sort;
use flotilla_model::fulltext::Role;
use flotilla_model::passages::{TextPosition, WordCounts, definition_at, locate, split};
use flotilla_model::query::similarity::normalize;
use flotilla_model::query::{Source, Stage};
use flotilla_model::record::{Payload, Record, Value};
use flotilla_model::schema::readable_text;
use flotilla_proto::{shard, v1};

use super::execution::Execution;
use crate::nodes::task::run_repeatable;

/// The annotation with the text that separates the key of a document from the number of its part.
const PART_DELIMITER: &str = "part_delimiter";
/// The field with the position of a part in its document.
const ORIGIN_FIELD: &str = "origin";
/// The field with the format of a document.
const TYPE_FIELD: &str = "type";
/// The bonus of a passage with all words of the query, relative to the range of the scores in its record.
const WORDS_WEIGHT: f32 = 1.5;
const SCORE_RANGE_MIN: f32 = 0.01;
/// The size of a passage in a collection without a model.
const PASSAGE_WORDS: usize = 160;
const HEADING_BYTES_MAX: usize = 256;

fn is_hidden(execution: &Execution<'_>, field: &str) -> bool {
    execution.views.context.options.restriction.as_ref().is_some_and(|restriction| restriction.hides(field))
}

/// The parts of a query that rank the passages of a record.
pub(super) struct PassageQuery<'a> {
    /// Empty in a collection of documents without a model.
    name: &'a str,
    /// The fields of the derived vector.
    pub fields: &'a [String],
    /// Empty if the query has only words.
    pub vector: Vec<f32>,
    /// See [`WordCounts::new`].
    words: Vec<Vec<&'a str>>,
}

impl<'a> PassageQuery<'a> {
    /// Selects the first searched vector with passages, or else the default one.
    pub fn of(execution: &Execution<'a>, stage: &'a Stage) -> Option<PassageQuery<'a>> {
        let spec = &execution.views.context.placement.spec;
        let mut searched = None;
        let mut words = Vec::new();
        stage.visit_sources(&mut |source| match source {
            Source::Nearest(field, vector) if field.spec.form.has_passages() => {
                searched.get_or_insert((field, vector));
            }
            Source::NearText(field, text) if field.spec.form.has_passages() => {
                searched.get_or_insert((field, &execution.text_vectors[&(&field.name, text)]));
            }
            Source::Text(text) if words.is_empty() => {
                for clause in text.query.terms.clauses.iter().filter(|clause| clause.role != Role::Excluded) {
                    let patterns = clause.variants.iter().flat_map(|variant| &variant.patterns);
                    let stems = patterns.flat_map(|pattern| pattern.slots.iter().flatten());
                    words.push(Vec::from_iter(BTreeSet::from_iter(stems.map(|word| word.text.as_str()))));
                }
            }
            _ => {}
        });
        let (name, vector) = match searched {
            Some((field, vector)) => {
                let mut vector = vector.clone();
                normalize(field.spec.distance, &mut vector);
                (field.name.as_str(), vector.dense()?.to_vec())
            }
            None if spec.embeddings.is_empty() && part_delimiter(execution).is_some() => {
                let (field, _) =
                    spec.fields.get_key_value("text").filter(|_| !is_hidden(execution, "text"))?;
                let fields = std::slice::from_ref(field);
                return (!words.is_empty()).then_some(PassageQuery {
                    name: "",
                    fields,
                    vector: Vec::new(),
                    words,
                });
            }
            None => (spec.default_derived_vector().ok()?, Vec::new()),
        };
        let fields = &spec.embeddings.get(name)?.fields;
        if fields.iter().any(|field| is_hidden(execution, field)) {
            return None;
        }
        spec.vectors[name].form.has_passages().then_some(PassageQuery { name, fields, vector, words })
    }

    /// Returns the request for the input of [`PassageQuery::best`], and for further fields.
    pub fn record_parts(&self, fields: &[String]) -> shard::GetRequest {
        shard::GetRequest {
            fields: [self.fields, fields, &[ORIGIN_FIELD, TYPE_FIELD].map(String::from)].concat(),
            scored_vector: self.name.to_owned(),
            query: self.vector.clone(),
            ..Default::default()
        }
    }

    /// Whether the passages can replace a text with some of their fields: not if that is only a title.
    pub fn represents(&self, record: &Record, text: &str) -> bool {
        readable_text(&record.payload, self.fields).is_some_and(|all| all.len() < 2 * text.len())
    }

    /// Returns the best passages of a record, and the words in all of them; none if it lacks the vector.
    pub async fn best(
        &self,
        execution: &Execution<'_>,
        record: &Record,
        limit: usize,
    ) -> (Vec<v1::Passage>, WordCounts) {
        let Some(text) = readable_text(&record.payload, self.fields) else { return Default::default() };
        let mut scored = Vec::new();
        if self.name.is_empty() {
            let passages = run_repeatable(|| split(&text, PASSAGE_WORDS, &mut |_| 1)).await;
            scored.extend(passages.into_iter().map(|bytes| (bytes, 0.0)));
        } else if let Some(vector) = record.vectors.get(self.name) {
            let passages = vector.clone().into_passages().into_iter();
            scored.extend(passages.map(|passage| (passage.bytes_in(&text), passage.values.iter().sum())));
            scored.retain(|(bytes, _)| !bytes.is_empty());
        } else {
            return Default::default();
        }
        let origin = part_delimiter(execution)
            .filter(|_| !is_hidden(execution, ORIGIN_FIELD))
            .and_then(|_| origin(&record.payload))
            .unwrap_or_default();
        let is_code = part_delimiter(execution).is_some()
            && !is_hidden(execution, TYPE_FIELD)
            && matches!(record.payload.get(TYPE_FIELD), Some(Value::Text(kind)) if &kind[..] == "code");
        run_repeatable(|| self.select(&text, origin, is_code, scored.clone(), limit)).await
    }

    fn select(
        &self,
        text: &str,
        origin: TextPosition<'_>,
        is_code: bool,
        mut scored: Vec<(Range<usize>, f32)>,
        limit: usize,
    ) -> (Vec<v1::Passage>, WordCounts) {
        let mut counts = WordCounts::default();
        if !self.words.is_empty() {
            counts = WordCounts::new(scored.iter().map(|(bytes, _)| &text[bytes.clone()]), &self.words);
        }
        if scored.len() > 1 {
            let scores = scored.iter().map(|(_, score)| *score);
            let range = scores.clone().fold(f32::MIN, f32::max) - scores.fold(f32::MAX, f32::min);
            for ((_, score), share) in scored.iter_mut().zip(counts.shares(std::slice::from_ref(&counts))) {
                *score += WORDS_WEIGHT * range.max(SCORE_RANGE_MIN) * share;
            }
        }
        charged_sort::stable(&mut scored, |a, b| b.1.total_cmp(&a.1));
        scored.truncate(limit);
        if self.vector.is_empty() && !self.words.is_empty() {
            // The record may have the words only in another field.
            scored.truncate(scored.partition_point(|(_, score)| *score > 0.0).max(1));
        }
        scored.sort_by_key(|(bytes, _)| bytes.start);
        let positions = locate(text, origin, scored.iter().map(|(bytes, _)| bytes.clone()));
        let mut passages = Vec::with_capacity(scored.len());
        for ((bytes, score), TextPosition { start, line, page, heading }) in scored.iter().zip(positions) {
            meter::charge(200 + bytes.len());
            let heading = if is_code { self.definition(text, bytes.clone()) } else { heading };
            let text = text[bytes.clone()].to_owned();
            let end = start.saturating_add(text.chars().count() as u32);
            let heading = heading[..heading.floor_char_boundary(HEADING_BYTES_MAX)].to_owned();
            passages.push(v1::Passage { text, score: *score, start, end, line, page, heading });
        }
        sort(&mut passages);
        (passages, counts)
    }

    /// Returns the function or class with the longest word of the query, or else the passage's first one.
    fn definition<'b>(&self, code: &'b str, bytes: Range<usize>) -> &'b str {
        let passage = code[bytes.clone()].to_ascii_lowercase();
        let found = self.words.iter().flatten().filter_map(|word| Some((word.len(), passage.find(word)?)));
        let offsets =
            found.max().map(|(_, offset)| offset).into_iter().chain([0, passage.len() / 2, passage.len()]);
        let mut offsets = offsets.map(|offset| code.floor_char_boundary(bytes.start + offset));
        offsets.find_map(|offset| definition_at(code, offset)).unwrap_or_default()
    }
}

/// Moves the best passages to the front.
pub(super) fn sort(passages: &mut [v1::Passage]) {
    charged_sort::stable(passages, |a, b| b.score.total_cmp(&a.score));
}

fn origin(payload: &Payload) -> Option<TextPosition<'_>> {
    let Value::Map(origin) = payload.get(ORIGIN_FIELD)? else { return None };
    let [start, line, page] = ["start", "line", "page"].map(|name| match origin.get(name) {
        Some(Value::Int(number)) => u32::try_from(*number).unwrap_or(0),
        _ => 0,
    });
    let heading = if let Some(Value::Text(heading)) = origin.get("heading") { heading } else { "" };
    Some(TextPosition { start, line: line.max(1), page, heading })
}

pub(super) fn part_delimiter<'a>(execution: &Execution<'a>) -> Option<&'a String> {
    execution.views.context.placement.spec.annotations.get(PART_DELIMITER)
}
