//! Compares text searches over real stores (growing, frozen, sealed, compacted, with deleted rows) with a simple implementation
//! over all records. Also checks that one partition and several return identical scores.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use flotilla_index::Progress;
use flotilla_model::filter::{Bounds, CompiledFilter, Filter};
use flotilla_model::fulltext::{
    Analyzer, Clause, Language, MatchMode, QueryWord, TermExpansion, TextQuery, WordSpan, bm25, words,
};
use flotilla_model::record::{Key, Record, Value};
use flotilla_model::schema::{CollectionSpec, FieldType};
use flotilla_storage::store::{Options, Store};
use flotilla_storage::test_data::TestRandom;
use flotilla_storage::{SegmentView, StoredRow, View};

use crate::{PartialHit, PartitionSearch, TextSearch, TextStats, TextStatsRequest, search, text_stats};

const WORDS: [&str; 18] = [
    "disk",
    "Disks",
    "diskette",
    "disc",
    "full",
    "fill",
    "FULL",
    "host",
    "hosts",
    "ä",
    "größe",
    "7",
    "upload",
    "a\u{308}",
    "東京",
    "京都",
    "東京都",
    "!",
];

const TEXT: FieldType = FieldType::Text;
const ENGLISH: FieldType = FieldType::TextIn(Language::English);
const IGNORING_ACCENTS: FieldType = FieldType::TextIgnoringAccents(None);

fn spec(kind: Option<FieldType>) -> Arc<CollectionSpec> {
    let mut spec = CollectionSpec { name: "c".into(), partitions: 1, ..Default::default() };
    spec.fields.insert("n".into(), FieldType::Integer);
    spec.fields.extend(kind.map(|kind| ("deep.text".to_owned(), kind)));
    Arc::new(spec)
}

/// Returns one of 60 keys, half of them text.
fn key(rng: &mut TestRandom) -> Key {
    match rng.below(60) {
        n if n.is_multiple_of(2) => Key::Number(n as u64),
        n => Key::Text(format!("key-{n}")),
    }
}

fn text(rng: &mut TestRandom) -> Value {
    let words_max = if rng.one_in(6) { 90 } else { 7 };
    let mut text: Vec<&str> = (0..rng.below(words_max)).map(|_| WORDS[rng.below(WORDS.len())]).collect();
    let long_words = format!("a-word-of-{}-and-one-that-is-too-long-{}", "a".repeat(255), "a".repeat(256));
    if rng.one_in(8) {
        text.insert(0, &long_words);
    }
    Value::Text(text.join(if rng.one_in(2) { " " } else { ", " }))
}

fn record(rng: &mut TestRandom, key: Key, is_declared: bool) -> Record {
    let record = Record::new(key).field("n", rng.below(10) as i64);
    let value = match rng.below(8) {
        0 => return record,
        // Not a text: possible only before the field was declared.
        1 if !is_declared => Value::Int(7),
        1 => Value::List(vec![]),
        2 | 3 => Value::List((0..rng.below(4)).map(|_| text(rng)).collect()),
        _ => text(rng),
    };
    record.field("deep", Value::Map([("text".to_owned(), value)].into()))
}

/// A partition and its expected contents.
struct TextFixture {
    store: Store,
    records: BTreeMap<Key, Record>,
    index: u64,
    _dir: tempfile::TempDir,
}

impl TextFixture {
    fn new(kind: Option<FieldType>) -> TextFixture {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { seal_rows: 1 << 30, fan_in: 2, ..Options::default() };
        let store = Store::open(dir.path(), spec(kind), options).unwrap().0;
        TextFixture { store, records: BTreeMap::new(), index: 0, _dir: dir }
    }

    fn upsert(&mut self, records: Vec<Record>) {
        self.index += 1;
        let spec = self.store.spec();
        let rows = records.iter().map(|record| StoredRow::from_domain(record, &spec).unwrap()).collect();
        self.store.upsert(self.index, rows).unwrap();
        self.store.publish(self.index);
        self.records.extend(records.into_iter().map(|record| (record.key.clone(), record)));
    }

    fn delete(&mut self, keys: Vec<Key>) {
        self.index += 1;
        self.store.delete(self.index, &keys).unwrap();
        self.store.publish(self.index);
        keys.iter().for_each(|key| drop(self.records.remove(key)));
    }

    fn seal(&mut self) {
        if self.store.freeze(self.index, Vec::new()) {
            self.store.seal().unwrap();
        }
    }
}

/// Applies random steps, which depend only on `rng`. The field is first declared as `before`, later as `kind`.
fn build(rng: &mut TestRandom, before: Option<FieldType>, kind: FieldType) -> TextFixture {
    let mut fixture = TextFixture::new(before);
    for step in 0..14 {
        if rng.one_in(4) {
            fixture.delete((0..4).map(|_| key(rng)).collect());
        } else {
            let keys: BTreeSet<Key> = (0..1 + rng.below(12)).map(|_| key(rng)).collect();
            fixture.upsert(keys.into_iter().map(|key| record(rng, key, before.is_some())).collect());
        }
        if rng.one_in(3) {
            fixture.seal();
        }
        if rng.one_in(5) {
            fixture.store.compact(&Progress::new()).unwrap();
        }
        if step == 6 && before != Some(kind) {
            // Change the declaration after half of the steps, when rows were already sealed.
            fixture.seal();
            fixture.store.set_spec(spec(Some(kind)));
        }
    }
    fixture
}

fn views(fixtures: &[TextFixture]) -> Vec<View> {
    fixtures.iter().map(|fixture| fixture.store.view()).collect()
}

/// Merges the statistics of all partitions, like the router.
fn weighted_clauses(partitions: &[Vec<&dyn SegmentView>], query: &TextQuery) -> (Vec<Clause>, f64) {
    let request_stats = |expansions: Vec<TermExpansion>, clauses: &[Clause]| -> Vec<TextStats> {
        let request = TextStatsRequest::new(&query.field, query.analyzer, expansions, 100_000, clauses);
        partitions.iter().map(|segments| text_stats(segments, &request, &|| false).unwrap()).collect()
    };
    let mut clauses: Vec<Clause> = Vec::new();
    for word in &query.words {
        let mut clause = Clause { terms: vec![(word.terms.word().to_owned(), 0)], ..Clause::default() };
        for expansion in word.expansions() {
            let mut found = BTreeSet::new();
            for stats in request_stats(vec![expansion.clone()], &[]) {
                let (words, is_truncated) = &stats.expansions[0];
                assert!(!is_truncated);
                found.extend(words.iter().map(|(word, _)| word.clone()));
            }
            let known: BTreeSet<String> = clause.terms.iter().map(|(term, _)| term.clone()).collect();
            let (matching, analyzer) = if expansion.matches_forms() {
                (&mut clause.forms, query.analyzer)
            } else {
                (&mut clause.terms, Analyzer::default())
            };
            for word in found.into_iter().filter(|word| !known.contains(&analyzer.term_of_form(word))) {
                let edits = expansion.edits_to(&word).unwrap().into();
                matching.push((word, edits));
            }
        }
        clauses.push(clause);
    }
    let stats = request_stats(vec![], &clauses);
    let sum = |of: &dyn Fn(&TextStats) -> u64| stats.iter().map(of).sum::<u64>();
    let records = sum(&|stats| stats.totals.records);
    for (number, clause) in clauses.iter_mut().enumerate() {
        clause.weight = bm25::weight(records, sum(&|stats| stats.totals.containing[number]));
    }
    (clauses, bm25::mean_length(records, sum(&|stats| stats.totals.words)))
}

fn search_partitions(
    views: &[View],
    query: &TextQuery,
    filter: Option<&CompiledFilter>,
    limit: usize,
) -> Vec<(Key, u32)> {
    let partitions: Vec<Vec<&dyn SegmentView>> = views.iter().map(|view| view.segments().collect()).collect();
    best_of_partitions(&partitions, query, filter, limit)
}

/// Returns the best hits of all partitions: keys and the bits of their scores. A partition is a list of segments.
fn best_of_partitions(
    partitions: &[Vec<&dyn SegmentView>],
    query: &TextQuery,
    filter: Option<&CompiledFilter>,
    limit: usize,
) -> Vec<(Key, u32)> {
    let (clauses, mean_length) = weighted_clauses(partitions, query);
    let text = TextSearch::new(&query.field, query.analyzer, query.match_mode, &clauses, mean_length);
    let request =
        PartitionSearch { filter: filter.cloned(), limit, text: Some(text), ..PartitionSearch::default() };
    let mut hits: Vec<PartialHit> = Vec::new();
    for segments in partitions {
        hits.extend(search(segments, &spec(Some(TEXT)), &request, &|| false).unwrap().hits);
    }
    hits.sort();
    hits.truncate(limit);
    hits.into_iter().map(|hit| (hit.key, (-hit.distance).to_bits())).collect()
}

struct RecordWord {
    position: u32,
    term: String,
    form: String,
}

impl RecordWord {
    /// Returns the edit distance to a word of a query; `None` if it does not match.
    fn edits(&self, word: &QueryWord) -> Option<u8> {
        word.terms.edits_to(&self.term).or_else(|| word.forms.as_ref()?.edits_to(&self.form))
    }
}

/// Returns the words of each text of a record.
fn texts(record: &Record, analyzer: Analyzer) -> Vec<Vec<RecordWord>> {
    let to_word = |word: WordSpan<'_>| RecordWord {
        position: word.position,
        term: word.term(analyzer),
        form: word.term(analyzer.unstemmed()),
    };
    let to_words = |value: &Value| match value {
        Value::Text(text) => Some(words(text).map(to_word).collect()),
        _ => None,
    };
    match record.payload.get("deep") {
        Some(Value::Map(deep)) => match &deep["text"] {
            Value::List(items) => items.iter().filter_map(to_words).collect(),
            value => to_words(value).into_iter().collect(),
        },
        _ => vec![],
    }
}

/// Computes BM25 directly from its definition, over all records.
fn naive(
    records: &[&Record],
    query: &TextQuery,
    filter: Option<&CompiledFilter>,
    limit: usize,
) -> Vec<(Key, u32)> {
    let all: Vec<_> = records.iter().map(|r| (*r, texts(r, query.analyzer))).collect();
    let length = |texts: &[Vec<RecordWord>]| {
        f64::from(bm25::rounded_length(texts.iter().map(Vec::len).sum::<usize>() as u32))
    };
    let with_words: Vec<_> = all.iter().filter(|(_, texts)| length(texts) > 0.0).collect();
    let n = with_words.len() as f64;
    let mean = with_words.iter().map(|(_, texts)| length(texts)).sum::<f64>() / n;
    let tf = |texts: &[Vec<RecordWord>], query_word: &QueryWord| {
        let edits = texts.iter().flatten().filter_map(|word| word.edits(query_word));
        edits.map(|edits| 1.0 / f64::from(1 << edits)).sum::<f64>()
    };
    let idf = |word: &QueryWord| {
        let containing = all.iter().filter(|(_, texts)| tf(texts, word) > 0.0).count() as f64;
        ((n - containing + 0.5) / (containing + 0.5)).ln_1p()
    };
    let idfs: Vec<f64> = query.words.iter().map(idf).collect();
    let phrases = |texts: &[Vec<RecordWord>]| {
        let positions =
            |text: &Vec<RecordWord>| text.iter().map(|word| word.position).collect::<BTreeSet<u32>>();
        let starts =
            texts.iter().flat_map(|text| positions(text).into_iter().map(move |start| (text, start)));
        let is_match = |(text, start): &(&Vec<RecordWord>, u32)| {
            query.words.iter().zip(*start..).all(|(query_word, wanted)| {
                text.iter().any(|word| word.position == wanted && word.edits(query_word).is_some())
            })
        };
        starts.filter(is_match).count() as f64
    };
    let mut hits: Vec<(f32, Key)> = Vec::new();
    for (record, texts) in &all {
        if filter.is_some_and(|filter| !filter.matches(&record.key, &record.payload)) {
            continue;
        }
        let tfs: Vec<f64> = query.words.iter().map(|word| tf(texts, word)).collect();
        let part =
            |idf: f64, tf: f64| idf * (tf * 2.2) / (tf + 1.2 * (1.0 - 0.75 + 0.75 * length(texts) / mean));
        let (is_hit, score) = match query.match_mode {
            MatchMode::Any => (tfs.iter().any(|tf| *tf > 0.0), None),
            MatchMode::All => (tfs.iter().all(|tf| *tf > 0.0), None),
            MatchMode::Phrase => (phrases(texts) > 0.0, Some(part(idfs.iter().sum(), phrases(texts)))),
        };
        let score =
            score.unwrap_or_else(|| idfs.iter().zip(&tfs).map(|(idf, tf)| part(*idf, *tf)).sum::<f64>());
        if is_hit {
            hits.push((score as f32, record.key.clone()));
        }
    }
    hits.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));
    hits.truncate(limit);
    hits.into_iter().map(|(score, key)| (key, score.to_bits())).collect()
}

fn query(rng: &mut TestRandom, kind: FieldType) -> TextQuery {
    let text: Vec<&str> = (0..1 + rng.below(4)).map(|_| WORDS[rng.below(WORDS.len() - 1)]).collect();
    let match_mode = [MatchMode::Any, MatchMode::All, MatchMode::Phrase][rng.below(3)];
    let edits = if match_mode == MatchMode::Phrase { 0 } else { rng.below(3) as u32 };
    let mut text = text.join(" ");
    let is_prefix = rng.one_in(3);
    if is_prefix && text.is_ascii() {
        text.truncate(text.len() - rng.below(2).min(text.split(' ').next_back().unwrap().len() - 1));
    }
    TextQuery::new(&spec(Some(kind)), "deep.text", &text, match_mode, is_prefix, edits).unwrap()
}

fn filter(rng: &mut TestRandom) -> Option<CompiledFilter> {
    let bounds = Bounds { lt: Some((rng.below(9) as i64).into()), ..Bounds::default() };
    let below = CompiledFilter::new(&Filter::Range("n".into(), bounds), &spec(Some(TEXT))).unwrap();
    (!rng.one_in(2)).then_some(below)
}

fn check(seed: u64, before: Option<FieldType>, kind: FieldType) -> (usize, BTreeSet<String>) {
    let mut rng = TestRandom::new(seed);
    let fixture = build(&mut rng, before, kind);
    let views = views(std::slice::from_ref(&fixture));
    let records: Vec<&Record> = fixture.records.values().collect();
    let mut hits = 0;
    let mut steps = BTreeSet::new();
    for _ in 0..40 {
        let query = query(&mut rng, kind);
        let filter = filter(&mut rng);
        let limit = 1 + rng.below(40);
        let result = search_partitions(&views, &query, filter.as_ref(), limit);
        assert_eq!(
            result,
            naive(&records, &query, filter.as_ref(), limit),
            "seed {seed}: {query:?} {filter:?}"
        );
        hits += result.len();
    }
    let text = TextSearch::new("deep.text", kind.analyzer(), MatchMode::Any, &[Clause::default()], 1.0);
    let request = PartitionSearch { limit: 1, text: Some(text), ..PartitionSearch::default() };
    let segments: Vec<&dyn SegmentView> = views[0].segments().collect();
    let plan = search(&segments, &spec(Some(TEXT)), &request, &|| false).unwrap().plan;
    steps.extend(plan.step_names().split(',').map(str::to_owned));
    (hits, steps)
}

#[test]
fn text_search_matches_bm25() {
    for kind in [TEXT, ENGLISH, IGNORING_ACCENTS] {
        let mut hits = 0;
        let mut steps = BTreeSet::new();
        for seed in 0..12 {
            let (new_hits, new_steps) = check(seed, Some(kind), kind);
            hits += new_hits;
            steps.extend(new_steps);
        }
        assert!(hits > 2_000, "too few hits for a meaningful test: {hits}");
        assert!(steps.contains("postings") && steps.contains("texts"), "{steps:?}");
    }
}

#[test]
fn text_search_reads_segments_without_text_index() {
    for (before, kind) in
        [(None, TEXT), (None, ENGLISH), (Some(TEXT), IGNORING_ACCENTS), (Some(ENGLISH), TEXT)]
    {
        let hits: usize = (100..106).map(|seed| check(seed, before, kind).0).sum();
        assert!(hits > 300, "too few hits for a meaningful test: {hits}");
    }
}

/// Words with stems that are shorter or spelled differently.
const INFLECTED_WORDS: [(Language, &str); 7] = [
    (Language::English, "certificate certificates certification certify happy happily studies study"),
    (Language::German, "Häuser Haus Kündigungen verfügbar Verfügbarkeit Straßen"),
    (Language::French, "connexions connexion disponibilité disponible"),
    (Language::Spanish, "habló hablaré disponibilidad"),
    (Language::Finnish, "talossa taloissa palvelimilla"),
    (Language::Russian, "книги книга серверами"),
    (Language::Turkish, "IŞIKLAR Işık kitapları"),
];

#[test]
fn beginning_of_a_word_finds_its_records() {
    for (language, words) in INFLECTED_WORDS {
        for kind in [FieldType::TextIn(language), FieldType::TextIgnoringAccents(Some(language))] {
            check_beginnings(kind, &words.split(' ').collect::<Vec<&str>>());
        }
    }
}

/// Searches for all beginnings of the words, of which each record contains one. Half of the records are sealed.
fn check_beginnings(kind: FieldType, words: &[&str]) {
    let mut parts = [TextFixture::new(Some(kind)), TextFixture::new(Some(kind))];
    for (n, word) in words.iter().enumerate() {
        if n == words.len() / 2 {
            parts.iter_mut().for_each(TextFixture::seal);
        }
        let text = Value::Map([("text".to_owned(), Value::from(format!("7 {word}")))].into());
        parts[n % 2].upsert(vec![Record::new(n as u64).field("deep", text)]);
    }
    let views = views(&parts);
    let analyzer = kind.analyzer();
    let records: Vec<&Record> = parts.iter().flat_map(|part| part.records.values()).collect();
    let convert = |word: &str, analyzer: Analyzer| {
        let mut term = String::new();
        analyzer.term_into(word, &mut term);
        term
    };
    let starts_with = |word: &str, beginning: &str| {
        convert(word, analyzer.unstemmed()).starts_with(&convert(beginning, analyzer.unstemmed()))
    };
    for word in words {
        for beginning in word.char_indices().map(|(end, char)| &word[..end + char.len_utf8()]) {
            assert!(starts_with(word, beginning), "{kind:?}: {beginning}");
            let is_hit = |other: &str| {
                starts_with(other, beginning) || convert(other, analyzer) == convert(beginning, analyzer)
            };
            let expected: BTreeSet<Key> =
                (0_u64..).zip(words).filter(|(_, other)| is_hit(other)).map(|(n, _)| n.into()).collect();
            for (text, mode) in
                [(beginning.to_owned(), MatchMode::All), (format!("7 {beginning}"), MatchMode::Phrase)]
            {
                let query = TextQuery::new(&spec(Some(kind)), "deep.text", &text, mode, true, 0).unwrap();
                let hits = search_partitions(&views, &query, None, 100);
                assert_eq!(hits, naive(&records, &query, None, 100), "{kind:?}: {query:?}");
                let found: BTreeSet<Key> = hits.into_iter().map(|(key, _)| key).collect();
                assert_eq!(found, expected, "{kind:?}: {text}");
            }
        }
    }
}

#[test]
fn scores_do_not_depend_on_partitions() {
    for seed in 0..6 {
        let mut rng = TestRandom::new(900 + seed);
        let single = build(&mut rng, Some(TEXT), TEXT);
        let mut parts: Vec<TextFixture> = (0..4).map(|_| TextFixture::new(Some(TEXT))).collect();
        for (number, record) in single.records.values().enumerate() {
            let part = &mut parts[rng.below(4)];
            part.upsert(vec![record.clone()]);
            if number.is_multiple_of(9) {
                part.seal();
            }
        }
        let one = views(std::slice::from_ref(&single));
        let four = views(&parts);
        for _ in 0..40 {
            let query = query(&mut rng, TEXT);
            let filter = filter(&mut rng);
            let limit = 1 + rng.below(30);
            let search_all = |views: &[View]| search_partitions(views, &query, filter.as_ref(), limit);
            assert_eq!(search_all(&four), search_all(&one), "seed {seed}: {query:?}");
        }
    }
}

#[test]
fn hidden_records_do_not_affect_scores() {
    use flotilla_model::key_set::KeySet;

    use crate::KeyMask;
    for seed in 0..4 {
        let mut rng = TestRandom::new(50 + seed);
        let fixture = build(&mut rng, Some(TEXT), TEXT);
        let mask = KeyMask::new(KeySet::of(&Default::default(), 0..512));
        let is_visible = |record: &&Record| !mask.hidden().contains(&record.key.to_bytes());
        let records: Vec<&Record> = fixture.records.values().filter(is_visible).collect();
        let view = fixture.store.view();
        let segments: Vec<&dyn SegmentView> = view.segments().collect();
        let masked = mask.mask_segments(&segments).unwrap();
        let masked: Vec<&dyn SegmentView> =
            masked.iter().map(|segment| segment as &dyn SegmentView).collect();
        for _ in 0..20 {
            let query = query(&mut rng, TEXT);
            let filter = filter(&mut rng);
            let result = best_of_partitions(std::slice::from_ref(&masked), &query, filter.as_ref(), 50);
            assert_eq!(result, naive(&records, &query, filter.as_ref(), 50), "seed {seed}: {query:?}");
        }
    }
}

#[test]
fn ties_are_broken_by_key() {
    let mut fixture = TextFixture::new(Some(TEXT));
    let record = |n: u64| {
        let value = Value::Map([("text".to_owned(), "disk full".into())].into());
        Record::new(n).field("deep", value)
    };
    fixture.upsert((0..4_900).rev().map(record).collect());
    fixture.seal();
    fixture.upsert((4_900..5_000).rev().map(record).collect());
    let query = TextQuery::new(&spec(Some(TEXT)), "deep.text", "disk", MatchMode::Any, false, 0).unwrap();
    let hits = search_partitions(&views(&[fixture]), &query, None, 5);
    assert_eq!(hits.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), [0, 1, 2, 3, 4].map(Key::Number));
}

#[test]
fn text_length_rounding_matches_index() {
    use tantivy::fieldnorm::FieldNormReader;
    let boundaries = (0..32).flat_map(|bit| [(1_u32 << bit) - 1, 1 << bit, (1 << bit) + 1, (1 << bit) + 24]);
    for words in (0..5_000).chain(boundaries).chain([u32::MAX]) {
        let expected = FieldNormReader::id_to_fieldnorm(FieldNormReader::fieldnorm_to_id(words));
        assert_eq!(bm25::rounded_length(words), expected, "{words}");
    }
}

#[test]
fn damaged_text_index_returns_fault() {
    let mut fixture = TextFixture::new(Some(TEXT));
    let mut rng = TestRandom::new(3);
    fixture.upsert((0..200_u64).map(|n| record(&mut rng, n.into(), true)).collect());
    fixture.seal();
    let folder = fixture._dir.path().to_owned();
    drop(fixture.store);
    let mut damaged = 0;
    for file in files_of(&folder) {
        let name = file.file_name().unwrap().to_string_lossy().into_owned();
        if !name.ends_with(".fieldnorm") && !name.ends_with(".pos") {
            continue;
        }
        let original = std::fs::read(&file).unwrap();
        let mut corrupted = original.clone();
        let middle = corrupted.len() / 2;
        corrupted[middle] ^= 0x41;
        std::fs::write(&file, &corrupted).unwrap();
        let options = Options { seal_rows: 1 << 30, ..Options::default() };
        let is_detected = Store::open(&folder, spec(Some(TEXT)), options).map(|(store, _)| {
            let view = store.view();
            let clause = |word: &str| Clause { terms: vec![(word.into(), 0)], forms: vec![], weight: 1.0 };
            let text = TextSearch::new(
                "deep.text",
                Analyzer::default(),
                MatchMode::Phrase,
                &[clause("full"), clause("host")],
                4.0,
            );
            let request = PartitionSearch { limit: 10, text: Some(text), ..PartitionSearch::default() };
            let segments: Vec<&dyn SegmentView> = view.segments().collect();
            search(&segments, &spec(Some(TEXT)), &request, &|| false).is_err()
        });
        assert!(is_detected.unwrap_or(true), "{name}");
        damaged += 1;
        std::fs::write(&file, &original).unwrap();
    }
    assert_eq!(damaged, 2);
}

fn files_of(folder: &Path) -> Vec<std::path::PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if entry.is_dir() { files.extend(files_of(&entry)) } else { files.push(entry) }
    }
    files
}
