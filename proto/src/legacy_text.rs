//! Full-text search during a rolling upgrade from a version without [`shard::TermQuery`].
//!
//! A node converts the requests of an older router. A router first sends only the present form, which an
//! older node [rejects](is_rejection). It then repeats the query with both forms, if the older one can
//! express the query. Older nodes round the lengths of texts and weigh edits differently, so their scores can
//! differ slightly.

use flotilla_model::fulltext::{Pattern, Role, TermQuery, bm25, edit_factor};
use flotilla_model::limits::{FUZZY_EDITS_MAX, TEXT_EXPANSIONS_MAX, TEXT_WORDS_MAX};
use tonic::{Code, Status};

use crate::shard::term_query as wire;
use crate::{shard, v1};

/// The older form has a mean length instead of totals. This number of records reproduces it precisely enough.
const RECORDS: u64 = 1 << 32;

/// Whether the status is the response of an older node to a request in the present form.
pub fn is_rejection(status: &Status) -> bool {
    status.code() == Code::InvalidArgument
        && matches!(status.message(), "field: is missing" | "text.field: is missing")
}

/// Converts the search of an older router. The weights of its words become boosts.
pub fn upgrade_search(text: &v1::TextQuery, scoring: &shard::TextScoring) -> shard::TermQuery {
    let role =
        if text.operator() == v1::TextOperator::All { wire::Role::Required } else { wire::Role::Optional };
    let slot_count = if text.phrase { scoring.clauses.len().max(1) } else { 1 };
    let clauses = scoring.clauses.chunks(slot_count).map(|adjacent| {
        let variants = (0..=FUZZY_EDITS_MAX).filter_map(|edits| {
            let slots = adjacent.iter().map(|clause| {
                let words: Vec<_> =
                    words_of(clause).filter(|(other, _)| *other == edits).map(|(_, word)| word).collect();
                (!words.is_empty()).then_some(wire::Slot { words })
            });
            let patterns = vec![wire::Pattern { field: 0, slots: slots.collect::<Option<_>>()? }];
            Some(wire::Variant { factor: edit_factor(edits as u8), is_substitute: false, patterns })
        });
        let weight: f64 = adjacent.iter().map(|clause| clause.weight).sum();
        let boost = weight / (bm25::weight(RECORDS, 0) * slot_count as f64);
        wire::Clause { role: role.into(), boost, names_field: false, variants: variants.collect() }
    });
    let words = (scoring.mean_length * RECORDS as f64) as u64;
    let field = wire::Field {
        name: text.field.clone(),
        weight: 1.0,
        k1: bm25::K1,
        b: bm25::B,
        records: RECORDS,
        words,
    };
    shard::TermQuery { fields: vec![field], clauses: clauses.collect(), ..Default::default() }
}

/// Iterates over the words of a clause, each with its edit distance.
fn words_of(clause: &shard::TextClause) -> impl Iterator<Item = (u32, shard::Word)> {
    [(&clause.terms, false), (&clause.forms, true)].into_iter().flat_map(|(terms, is_form)| {
        terms
            .iter()
            .map(move |term| (term.edits, shard::Word { text: term.word.clone(), is_form, records: 0 }))
    })
}

/// Returns the older form of a search with statistics, if there is one that finds the same records.
pub fn downgrade_search(query: &TermQuery) -> Option<(v1::TextQuery, shard::TextScoring)> {
    let [field] = query.fields.as_slice() else { return None };
    let role = query.clauses.first()?.role;
    let phrase = query.patterns().any(|pattern| pattern.slots.len() > 1);
    // The older form has one phrase. Its completions differ only in the last slot, and then score like the
    // typed word.
    let (_, first_slots) = query.patterns().next()?.slots.split_last()?;
    let has_first_slots =
        |pattern: &Pattern| pattern.slots.split_last().is_some_and(|(_, slots)| slots == first_slots);
    let is_expressible = [field.weight, field.k1, field.b] == [1.0, bm25::K1, bm25::B]
        && query.matches_min <= 1
        && query.clauses.iter().all(|clause| clause.role == role)
        && query.words(0).count() <= TEXT_WORDS_MAX + TEXT_EXPANSIONS_MAX
        && (!phrase || query.clauses.len() == 1 && query.patterns().all(has_first_slots));
    if !is_expressible {
        return None;
    }
    let mut clauses = Vec::new();
    for clause in &query.clauses {
        let typed = clause.variants.first()?;
        let slot_count = typed.patterns.first()?.slots.len();
        let weight = query.weight(clause, typed) / slot_count as f64;
        for slot in 0..slot_count {
            let mut older = shard::TextClause { weight, ..Default::default() };
            let variant_count = if slot + 1 == slot_count { clause.variants.len() } else { 1 };
            for variant in &clause.variants[..variant_count] {
                let edits_max = if phrase { 0 } else { FUZZY_EDITS_MAX };
                let edits = (0..=edits_max).rfind(|edits| edit_factor(*edits as u8) >= variant.factor)?;
                for word in variant.patterns.first()?.slots.get(slot)? {
                    let list = if word.is_form { &mut older.forms } else { &mut older.terms };
                    list.push(shard::TextTerm { word: word.text.clone(), edits });
                }
            }
            clauses.push(older);
        }
    }
    let operator = if role == Role::Required { v1::TextOperator::All } else { v1::TextOperator::Any };
    let text =
        v1::TextQuery { field: field.name.clone(), operator: operator.into(), phrase, ..Default::default() };
    Some((text, shard::TextScoring { clauses, mean_length: field.totals.mean_length() }))
}

/// Converts the request of an older router for statistics.
pub fn upgrade_stats_request(request: &shard::TextStatsRequest) -> shard::StatsSource {
    let is_vector = !request.vector.is_empty();
    shard::StatsSource {
        name: if is_vector { request.vector.clone() } else { request.field.clone() },
        words: request.clauses.iter().flat_map(words_of).map(|(_, word)| word).collect(),
        expand: request.expand.clone(),
        is_vector,
        indices: request.indices.clone(),
    }
}

/// Converts the response for an older router. The most frequent word of a clause represents it.
pub fn downgrade_stats_response(clauses: &[shard::TextClause], response: &mut shard::TextStatsResponse) {
    let stats = response.sources.pop().unwrap_or_default();
    let mut counts = stats.containing.into_iter();
    let lens = clauses.iter().map(|clause| clause.terms.len() + clause.forms.len());
    response.containing = lens.map(|len| counts.by_ref().take(len).max().unwrap_or(0)).collect();
    // The indices of a sparse vector have no clauses.
    response.containing.extend(counts);
    response.records = stats.records;
    response.words = stats.words;
    response.expansions = stats.expansions;
}

/// Adds the older form to a request for statistics, if there is one.
pub fn downgrade_stats_request(request: &mut shard::TextStatsRequest) {
    let ([source], None) = (request.sources.as_slice(), &request.filter) else { return };
    if source.is_vector {
        request.vector.clone_from(&source.name);
        request.indices.clone_from(&source.indices);
    } else if source.words.len() <= TEXT_WORDS_MAX {
        request.field.clone_from(&source.name);
        request.expand.clone_from(&source.expand);
        let terms =
            source.words.iter().map(|word| vec![shard::TextTerm { word: word.text.clone(), edits: 0 }]);
        request.clauses = terms.map(|terms| shard::TextClause { terms, ..Default::default() }).collect();
    }
}

/// Returns the statistics of each source, from a response in either form.
pub fn upgrade_stats_response(response: shard::TextStatsResponse) -> Vec<shard::SourceStats> {
    let shard::TextStatsResponse { sources, records, words, containing, expansions, .. } = response;
    if sources.is_empty() {
        vec![shard::SourceStats { records, words, containing, expansions }]
    } else {
        sources
    }
}
