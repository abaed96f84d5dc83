//! A simple reference implementation of vector search, full-text search and word statistics.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_model::fulltext::bm25::{LengthNorm, Saturation, lowest_score};
use flotilla_model::fulltext::{
    Analyzer, Clause, FieldCombination, FieldTotals, Role, TermQuery, Variant, Word,
};
use flotilla_model::ids::PartitionId;
use flotilla_model::placement::CollectionPlacement;
use flotilla_model::projection::Projection;
use flotilla_model::record::Payload;
use flotilla_model::record::{Key, Record, Value, visit_values};
use flotilla_model::schema::{CollectionSpec, Distance, IndexKind};
use flotilla_proto::convert::{expansions_from_wire, term_query_from_wire, word_to_wire, words_from_wire};
use flotilla_proto::convert::{key_to_wire, record_to_wire};
use flotilla_proto::{shard, v1};
use prost::Message as _;

use super::HIT_RECORDS_MAX;

/// An approximate search for fewer hits misses some records.
const COMPLETE_LIMIT: u32 = 40;

/// Returns the sorted hits as distance, key and version.
pub(super) fn hits(
    spec: &CollectionSpec,
    search: &v1::SearchRequest,
    terms: Option<TermQuery>,
    records: &[Record],
) -> Vec<(f32, Key, u64)> {
    let mut hits: Vec<(f32, Key, u64)> = match &terms {
        Some(terms) => records
            .iter()
            .filter_map(|r| Some((-score(terms, r)? as f32, r.key.clone(), r.version)))
            .collect(),
        None => {
            let kind = spec.vectors[&search.vector_name].distance;
            let query = &search.vector.as_ref().unwrap().values;
            let is_approximate = !search.exact && spec.vectors[&search.vector_name].index != IndexKind::Flat;
            let misses_some = is_approximate && search.limit.unwrap() < COMPLETE_LIMIT;
            let hit = |r: &Record| {
                if misses_some && matches!(r.key, Key::Number(number) if number % 7 == 3) {
                    return None;
                }
                let vector = r.vectors.get(&search.vector_name)?.dense()?;
                Some((distance(kind, query, vector), r.key.clone(), r.version))
            };
            records.iter().filter_map(hit).collect()
        }
    };
    hits.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
    hits
}

fn distance(kind: Distance, a: &[f32], b: &[f32]) -> f32 {
    let dot = |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(x, y)| x * y).sum::<f32>();
    match kind {
        Distance::Dot => -dot(a, b),
        Distance::Cosine => 1.0 - dot(a, b) / (dot(a, a) * dot(b, b)).sqrt(),
        Distance::Euclidean => a.iter().zip(b).map(|(x, y)| (x - y) * (x - y)).sum(),
        Distance::Manhattan | Distance::Hamming => a.iter().zip(b).map(|(x, y)| (x - y).abs()).sum(),
    }
}

/// The term and the form of a word in a text.
type TextWord = [String; 2];

/// Returns the words of each text of a record.
fn texts(record: &Record, field: &str, analyzer: &Analyzer) -> Vec<Vec<TextWord>> {
    let path: Vec<String> = field.split('.').map(str::to_owned).collect();
    let mut texts = Vec::new();
    visit_values(&record.payload, &path, &mut |value| {
        if let Value::Text(text) = value {
            let tokens = analyzer.query_tokens(text).into_iter();
            texts.push(tokens.map(|token| [analyzer.term_of_form(&token.form), token.form]).collect());
        }
        false
    });
    texts
}

fn is_match(word: &Word, found: &TextWord) -> bool {
    word.text == found[usize::from(word.is_form)]
}

/// Returns the words of a search with their statistics.
pub(super) fn term_query(
    node: &super::FakeNode,
    placement: &CollectionPlacement,
    partition: PartitionId,
    request: &shard::SearchRequest,
) -> Result<Option<TermQuery>, tonic::Status> {
    let search = request.search.as_ref().unwrap();
    let Some(wire) = request.terms.clone() else { return Ok(None) };
    let mut query = term_query_from_wire(wire, &placement.spec).unwrap();
    if request.counts_locally {
        let (records, _) = node.matching(placement, partition, search.statistics_filter.clone())?;
        for field in 0..query.fields.len() {
            let words = query.words(field).map(word_to_wire).collect();
            let source =
                shard::StatsSource { name: query.fields[field].name.clone(), words, ..Default::default() };
            let stats = field_stats(&placement.spec, source, &records);
            query.fields[field].totals = FieldTotals { records: stats.records, words: stats.words };
            query.words_mut(field).zip(stats.containing).for_each(|(word, records)| word.records = records);
        }
    }
    Ok(Some(query))
}

/// Returns `None` if the record does not match.
fn score(query: &TermQuery, record: &Record) -> Option<f64> {
    match query.combination {
        FieldCombination::Bm25f => sum_of_clauses(query, record),
        FieldCombination::BestField => (0..query.fields.len())
            .filter_map(|field| sum_of_clauses(&query.in_field(field), record))
            .reduce(f64::max),
    }
}

fn sum_of_clauses(query: &TermQuery, record: &Record) -> Option<f64> {
    let mut scores = Vec::new();
    let mut optional = 0;
    for clause in &query.clauses {
        let score = clause
            .variants
            .iter()
            .filter_map(|variant| variant_score(query, clause, variant, record))
            .reduce(f64::max);
        let has_unscored = clause.unscored.iter().any(|(field, set)| {
            let field = &query.fields[*field];
            visit_values(
                &record.payload,
                std::slice::from_ref(&field.name),
                &mut |value| matches!(value, Value::Text(text) if set.matches(text, &field.analyzer)),
            )
        });
        let score = score.or_else(|| has_unscored.then(|| lowest_score(query, clause)));
        match (clause.role, score) {
            (Role::Required, None) | (Role::Excluded, Some(_)) => return None,
            (Role::Optional, Some(_)) => optional += 1,
            _ => {}
        }
        scores.extend(score);
    }
    (optional >= query.matches_min && !scores.is_empty()).then(|| scores.iter().sum())
}

fn variant_score(query: &TermQuery, clause: &Clause, variant: &Variant, record: &Record) -> Option<f64> {
    let mut frequency = 0.0;
    for pattern in &variant.patterns {
        let field = &query.fields[pattern.field];
        let texts = texts(record, &field.name, &field.analyzer);
        let occurrences = texts.iter().flat_map(|text| text.windows(pattern.slots.len())).filter(|window| {
            window
                .iter()
                .zip(&pattern.slots)
                .all(|(found, slot)| slot.iter().any(|word| is_match(word, found)))
        });
        let length = texts.iter().flatten().count().max(1);
        frequency +=
            LengthNorm::new(field, query.combination).frequency(occurrences.count() as f64, length as f64);
    }
    (frequency > 0.0).then(|| Saturation::new(query, clause, variant).score(frequency))
}

/// Returns the word statistics of these records.
pub(super) fn text_stats(
    spec: &CollectionSpec,
    request: shard::TextStatsRequest,
    records: &[Record],
    log_index: u64,
) -> shard::TextStatsResponse {
    let sources = request.sources.into_iter().map(|source| field_stats(spec, source, records)).collect();
    shard::TextStatsResponse { log_index, sources }
}

fn field_stats(spec: &CollectionSpec, source: shard::StatsSource, records: &[Record]) -> shard::SourceStats {
    let analyzer = spec.text_analyzer(&source.name).unwrap();
    let rows: Vec<_> = records.iter().map(|record| texts(record, &source.name, analyzer).concat()).collect();
    let containing = words_from_wire(source.words)
        .unwrap()
        .into_iter()
        .map(|word| rows.iter().filter(|row| row.iter().any(|found| is_match(&word, found))).count() as u64);
    let expansions = expansions_from_wire("expand", source.expand).unwrap().into_iter().map(|expansion| {
        let mut counts: BTreeMap<String, u64> = BTreeMap::new();
        for row in &rows {
            let words: BTreeSet<_> =
                row.iter().map(|found| &found[usize::from(expansion.matches_forms())]).collect();
            for word in words.into_iter().filter(|word| expansion.edits_to(word).is_some()) {
                *counts.entry(word.clone()).or_default() += 1;
            }
        }
        let words = counts.into_iter().map(|(word, records)| shard::ExpandedTerm { word, records }).collect();
        shard::ExpandedTerms { words, truncated: false }
    });
    shard::SourceStats {
        records: rows.iter().filter(|row| !row.is_empty()).count() as u64,
        words: rows.iter().flatten().count() as u64,
        containing: containing.collect(),
        expansions: expansions.collect(),
    }
}

/// Records the call, and then runs each search like a call of its own. A share has at most three hits.
pub(super) async fn search_batch(
    node: &super::FakeNode,
    request: tonic::Request<shard::SearchBatchRequest>,
) -> Result<shard::SearchBatchResponse, tonic::Status> {
    node.receive("search_batch", &request, request.get_ref().target.as_ref(), request.get_ref().view).await?;
    let shard::SearchBatchRequest { target, searches, view, other_targets } = request.into_inner();
    let mut responses = Vec::new();
    for target in target.iter().chain(&other_targets) {
        for search in &searches {
            let request = shard::SearchRequest { target: Some(target.clone()), view, ..search.clone() };
            let mut response =
                shard::shard_server::Shard::search(node, tonic::Request::new(request)).await?.into_inner();
            if search.is_share {
                response.hits.truncate(3);
                response.last_hit = response.hits.get(2).cloned();
            }
            responses.push(response);
        }
    }
    Ok(shard::SearchBatchResponse { responses })
}

pub(super) fn wire(mut record: Record, with_payload: bool, with_vectors: bool, fields: &[String]) -> Bytes {
    record.payload = match Projection::new(fields).unwrap() {
        Some(fields) => fields.apply(record.payload),
        None if with_payload => record.payload,
        None => Payload::new(),
    };
    if !with_vectors {
        record.vectors.clear();
    }
    record_to_wire(record).encode_to_vec().into()
}

/// Returns the records of the first hits from the offset on, if the search requests them.
pub(super) fn hit_records(
    search: &v1::SearchRequest,
    hits: &[shard::PartialHit],
    records: &[Record],
) -> Vec<Bytes> {
    let v1::SearchRequest { with_payload, with_vectors, fields, .. } = search;
    if !with_payload && !with_vectors && fields.is_empty() {
        return Vec::new();
    }
    let record_of = |hit: &shard::PartialHit| {
        records.iter().find(|record| hit.key == Some(key_to_wire(&record.key))).unwrap().clone()
    };
    let hits = hits.iter().skip(search.offset as usize).take(HIT_RECORDS_MAX);
    hits.map(|hit| wire(record_of(hit), *with_payload, *with_vectors, fields)).collect()
}

/// Returns the message that a node in another process would receive.
pub(super) fn as_sent<M: flotilla_proto::shared_query::EncodeShared>(request: tonic::Request<M>) -> M {
    let mut message = request.into_inner();
    message.encode_shared();
    message
}
