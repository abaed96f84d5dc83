//! Counts and scores every record without an index.

use flotilla_model::fulltext::bm25::{LengthNorm, Saturation, lowest_score};
use flotilla_model::fulltext::{Clause, Pattern, QueryField, Role, TermQuery, Tokenizer, Word};
use flotilla_model::record::visit_values;

use super::*;

struct RecordWord {
    /// The number of the text in its field, and the position in the text.
    place: (usize, u32),
    term: String,
    form: String,
}

impl RecordWord {
    fn text(&self, is_form: bool) -> &str {
        if is_form { &self.form } else { &self.term }
    }

    fn is(&self, word: &Word) -> bool {
        self.text(word.is_form) == word.text
    }
}

/// Records with their words in each field.
pub(super) struct Corpus<'a>(Vec<(&'a Record, Vec<Vec<RecordWord>>)>);

fn words_of(record: &Record, field: &QueryField) -> Vec<RecordWord> {
    let path: Vec<String> = field.name.split('.').map(str::to_owned).collect();
    let mut words = Vec::new();
    visit_values(&record.payload, &path, &mut |value| {
        let Value::Text(text) = value else { return false };
        let number = words.len();
        Tokenizer::new(&field.analyzer).for_each(text, |token| {
            let term = field.analyzer.term_of_form(token.form);
            words.push(RecordWord { place: (number, token.position), term, form: token.form.to_owned() });
        });
        false
    });
    words
}

fn passes(filter: &Option<CompiledFilter>, record: &Record) -> bool {
    filter.as_ref().is_none_or(|filter| filter.matches(&record.key, &record.payload))
}

impl<'a> Corpus<'a> {
    /// Queries search the first one or both of [`FIELDS`].
    pub(super) fn new(records: impl IntoIterator<Item = &'a Record>, kind: &FieldType) -> Corpus<'a> {
        let fields = parse(kind, FIELDS.len(), "disk", TextOptions::default()).terms.fields.clone();
        let records = records.into_iter();
        Corpus(
            records
                .map(|record| (record, fields.iter().map(|field| words_of(record, field)).collect()))
                .collect(),
        )
    }

    pub(super) fn best(&self, case: &Case) -> Vec<(Key, u32)> {
        let fields = 0..case.query.terms.fields.len();
        let (query, _) =
            case.query.with_counts(fields.clone().map(|field| self.counts(case, field)).collect());
        let queries: Vec<TermQuery> = match query.combination {
            FieldCombination::Bm25f => vec![query],
            FieldCombination::BestField => fields.map(|field| query.in_field(field)).collect(),
        };
        let mut hits = Vec::new();
        for (record, words) in self.0.iter().filter(|(record, _)| passes(&case.filter, record)) {
            let best = queries.iter().filter_map(|query| score(query, words)).reduce(f64::max);
            hits.extend(best.map(|score| (score as f32, &record.key)));
        }
        hits.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(b.1)));
        hits.into_iter().take(case.limit).map(|(score, key)| (key.clone(), score.to_bits())).collect()
    }

    fn counts(&self, case: &Case, field: usize) -> FieldCounts {
        let mut counts = empty_counts(&case.query, field);
        for (record, words) in &self.0 {
            let words = &words[field];
            let weight = u64::from(passes(&case.counted, record) && !words.is_empty());
            counts.totals.records += weight;
            counts.totals.words += weight * words.len() as u64;
            for (sum, wanted) in counts.containing.iter_mut().zip(case.query.terms.words(field)) {
                *sum += weight * u64::from(words.iter().any(|word| word.is(wanted)));
            }
            for (sums, expansion) in counts.expansions.iter_mut().zip(case.query.expansions(field)) {
                let texts = words.iter().map(|word| word.text(expansion.matches_forms()));
                for text in texts.filter(|text| expansion.edits_to(text).is_some()).collect::<BTreeSet<_>>() {
                    *sums.entry(text.to_owned()).or_default() += weight;
                }
            }
        }
        counts
    }
}

fn score(query: &TermQuery, words: &[Vec<RecordWord>]) -> Option<f64> {
    let mut sum = None;
    let mut matches = 0;
    for clause in &query.clauses {
        match (clause.role, clause_score(query, clause, words)) {
            (Role::Excluded, Some(_)) | (Role::Required, None) => return None,
            (_, None) => {}
            (role, Some(score)) => {
                matches += u16::from(role == Role::Optional);
                *sum.get_or_insert(0.0) += score;
            }
        }
    }
    sum.filter(|_| matches >= query.matches_min)
}

fn clause_score(query: &TermQuery, clause: &Clause, words: &[Vec<RecordWord>]) -> Option<f64> {
    let scores = clause.variants.iter().filter_map(|variant| {
        let frequencies = variant.patterns.iter().filter_map(|pattern| {
            let words = &words[pattern.field];
            let count = Some(occurrences(pattern, words)).filter(|count| *count > 0)?;
            let norm = LengthNorm::new(&query.fields[pattern.field], query.combination);
            Some(norm.frequency(count as f64, words.len() as f64))
        });
        frequencies.reduce(|a, b| a + b).map(|sum| Saturation::new(query, clause, variant).score(sum))
    });
    let has_unscored = clause.unscored.iter().any(|(field, set)| {
        let last = words[*field].iter().filter(|word| set.contains(&word.form, &word.term));
        let start = set.start.iter().map(|term| vec![Word::term(term)]);
        let last = last.map(|word| Word { is_form: true, ..Word::term(&word.form) });
        let slots = start.chain([BTreeSet::from_iter(last).into_iter().collect()]).collect();
        occurrences(&Pattern { field: *field, slots }, &words[*field]) > 0
    });
    scores.reduce(f64::max).or_else(|| has_unscored.then(|| lowest_score(query, clause)))
}

fn occurrences(pattern: &Pattern, words: &[RecordWord]) -> usize {
    let starts = words.iter().filter(|word| pattern.slots[0].iter().any(|wanted| word.is(wanted)));
    let phrases = starts.filter(|start| {
        pattern.slots.iter().zip(start.place.1..).all(|(slot, position)| {
            words.iter().any(|word| {
                word.place == (start.place.0, position) && slot.iter().any(|wanted| word.is(wanted))
            })
        })
    });
    phrases.count()
}
