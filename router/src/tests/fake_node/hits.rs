//! A simple reference implementation of vector search, full-text search and word statistics.

use std::collections::BTreeMap;

use flotilla_model::fulltext::{Analyzer, Clause, bm25, words};
use flotilla_model::record::{Key, Record, Value, visit_values};
use flotilla_model::schema::{CollectionSpec, Distance, IndexKind};
use flotilla_proto::convert::{clauses_from_wire, expansions_from_wire};
use flotilla_proto::{shard, v1};

/// An approximate search for fewer hits misses some records.
const COMPLETE_LIMIT: u32 = 40;

/// Returns the sorted hits as distance, key and version.
pub(super) fn hits(
    spec: &CollectionSpec,
    search: &v1::SearchRequest,
    scoring: Option<shard::TextScoring>,
    records: &[Record],
) -> Vec<(f32, Key, u64)> {
    let mut hits: Vec<(f32, Key, u64)> = match &search.text {
        Some(text) => by_words(text, scoring.unwrap(), records),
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

/// Returns the words of each text of a record.
fn texts(record: &Record, field: &str) -> Vec<Vec<String>> {
    let path: Vec<String> = field.split('.').map(str::to_owned).collect();
    let mut texts = Vec::new();
    visit_values(&record.payload, &path, &mut |value| {
        if let Value::Text(text) = value {
            texts.push(words(text).map(|word| word.term(Analyzer::default())).collect());
        }
        false
    });
    texts
}

fn edits(clause: &Clause, word: &str) -> Option<u32> {
    clause.terms.iter().find(|(term, _)| term == word).map(|(_, edits)| *edits)
}

fn by_words(text: &v1::TextQuery, scoring: shard::TextScoring, records: &[Record]) -> Vec<(f32, Key, u64)> {
    let clauses = clauses_from_wire("clauses", scoring.clauses).unwrap();
    let mut hits = Vec::new();
    for record in records {
        let texts = texts(record, &text.field);
        let all: Vec<&String> = texts.iter().flatten().collect();
        let length = bm25::rounded_length(all.len() as u32);
        let shares = |clause: &Clause| {
            all.iter().filter_map(|word| edits(clause, word)).map(bm25::edit_shares).sum::<u32>()
        };
        let weighted_shares: Vec<(f64, u32)> =
            clauses.iter().map(|clause| (clause.weight, shares(clause))).collect();
        let is_phrase = |row: &&[String]| row.iter().zip(&clauses).all(|(word, c)| edits(c, word).is_some());
        let phrases: usize =
            texts.iter().map(|row| row.windows(clauses.len()).filter(is_phrase).count()).sum();
        let weighted_shares = match text.phrase {
            true if phrases == 0 => continue,
            true => vec![(clauses.iter().map(|c| c.weight).sum(), phrases as u32 * bm25::SHARES)],
            false => weighted_shares,
        };
        let is_matched = |(_, shares): &(f64, u32)| *shares > 0;
        let is_all = text.operator() == v1::TextOperator::All;
        let is_hit = if is_all {
            weighted_shares.iter().all(is_matched)
        } else {
            weighted_shares.iter().any(is_matched)
        };
        if is_hit {
            let score = bm25::score(weighted_shares.into_iter(), length, scoring.mean_length);
            hits.push((-score, record.key.clone(), record.version));
        }
    }
    hits
}

/// Returns the word statistics of these records.
pub(super) fn text_stats(
    request: shard::TextStatsRequest,
    records: &[Record],
    log_index: u64,
) -> shard::TextStatsResponse {
    let clauses = clauses_from_wire("clauses", request.clauses).unwrap();
    let expansions = expansions_from_wire("expand", request.expand).unwrap();
    let mut response =
        shard::TextStatsResponse { log_index, containing: vec![0; clauses.len()], ..Default::default() };
    let mut lists: Vec<BTreeMap<String, u64>> = vec![BTreeMap::new(); expansions.len()];
    for record in records {
        let mut words: Vec<String> = texts(record, &request.field).concat();
        response.records += u64::from(!words.is_empty());
        response.words += u64::from(bm25::rounded_length(words.len() as u32));
        words.sort();
        words.dedup();
        for (clause, count) in clauses.iter().zip(&mut response.containing) {
            *count += u64::from(words.iter().any(|word| edits(clause, word).is_some()));
        }
        for (expansion, list) in expansions.iter().zip(&mut lists) {
            for word in words.iter().filter(|word| expansion.edits_to(word).is_some()) {
                *list.entry(word.clone()).or_default() += 1;
            }
        }
    }
    let word = |(word, records)| shard::ExpandedTerm { word, records };
    let list = |list: BTreeMap<String, u64>| shard::ExpandedTerms {
        words: list.into_iter().map(word).collect(),
        truncated: false,
    };
    response.expansions = lists.into_iter().map(list).collect();
    response
}

/// Records the call, and then runs each search like a call of its own.
pub(super) async fn search_batch(
    node: &super::FakeNode,
    request: tonic::Request<shard::SearchBatchRequest>,
) -> Result<shard::SearchBatchResponse, tonic::Status> {
    node.receive("search_batch", &request, request.get_ref().target.as_ref(), request.get_ref().view).await?;
    let shard::SearchBatchRequest { target, searches, view } = request.into_inner();
    let mut responses = Vec::new();
    for search in searches {
        let request = tonic::Request::new(shard::SearchRequest { target: target.clone(), view, ..search });
        responses.push(shard::shard_server::Shard::search(node, request).await?.into_inner());
    }
    Ok(shard::SearchBatchResponse { responses })
}
