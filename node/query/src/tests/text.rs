//! Compares text searches over real stores (growing, frozen, sealed, compacted, with deleted rows) with a
//! simple implementation over all records. Also checks that one partition and several return identical
//! scores.

mod exhaustive;
mod patches;
mod pruning;
mod search_box;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use flotilla_index::Progress;
use flotilla_model::filter::{Bounds, CompiledFilter, Filter};
use flotilla_model::fulltext::{FieldCombination, Language, MatchMode};
use flotilla_model::query::text::{FieldCounts, Fuzziness, SearchedField, TextOptions, TextQuery};
use flotilla_model::record::{Key, Record, Value};
use flotilla_model::schema::{CollectionSpec, FieldType, TextSettings, WordList};
use flotilla_storage::store::{Options, Store};
use flotilla_storage::test_data::TestRandom;
use flotilla_storage::{Fault, SegmentView, StoredRow, View};

use self::exhaustive::Corpus;
use crate::{
    FieldStatsRequest, PartialHit, PartitionSearch, SearchResult, Statistics, TextStatsRequest, search,
    text_stats,
};

const WORDS: [&str; 19] = [
    "diskFull",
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

const FIELDS: [&str; 2] = ["deep.text", "title"];
const TEXT: &FieldType = &FieldType::TEXT;

fn english() -> FieldType {
    FieldType::text(Language::English)
}

fn text_type(name: &str) -> FieldType {
    FieldType::from_name(name).unwrap()
}

/// `kind` is the type of the first field.
fn spec(kind: Option<&FieldType>) -> Arc<CollectionSpec> {
    let mut spec = CollectionSpec { name: "c".into(), partitions: 1, ..Default::default() };
    spec.fields.insert("n".into(), FieldType::Integer);
    spec.fields.insert("title".into(), english());
    spec.fields.extend(kind.map(|kind| ("deep.text".to_owned(), kind.clone())));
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
    let record = Record::new(key).field("n", rng.below(10) as i64).field("title", text(rng));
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
    fn new(kind: Option<&FieldType>) -> TextFixture {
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

/// Applies random steps, which depend only on `rng`. The field is first declared as `before`, later as
/// `kind`.
fn build(rng: &mut TestRandom, before: Option<&FieldType>, kind: &FieldType) -> TextFixture {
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

/// A search with its options.
#[derive(Debug)]
struct Case {
    query: TextQuery,
    filter: Option<CompiledFilter>,
    /// The filter of the statistics.
    counted: Option<CompiledFilter>,
    limit: usize,
}

impl Case {
    fn of(query: TextQuery) -> Case {
        Case { query, filter: None, counted: None, limit: 100 }
    }
}

/// Returns a query for the first `fields` of [`FIELDS`].
fn parse(kind: &FieldType, fields: usize, input: &str, options: TextOptions) -> TextQuery {
    let mut spec = CollectionSpec::clone(&spec(Some(kind)));
    let synonyms = Some(WordList::new("fill => upload, disk full\nwofbb, wogbb, wobbb wocbb"));
    spec.text_settings.insert(FIELDS[0].into(), TextSettings { synonyms, ..Default::default() });
    let fields = FIELDS[..fields].iter().map(|name| SearchedField {
        name,
        weight: 1.0,
        rules: spec.text_field(name).unwrap(),
    });
    TextQuery::new(&spec, fields.collect(), input, options).unwrap()
}

fn listed_word(rng: &mut TestRandom) -> String {
    WORDS[rng.below(WORDS.len() - 1)].to_owned()
}

fn random_case(
    rng: &mut TestRandom,
    kind: &FieldType,
    words_max: usize,
    word: fn(&mut TestRandom) -> String,
) -> Case {
    let match_mode = [MatchMode::All, MatchMode::Phrase, MatchMode::Any][rng.below(6).min(2)];
    let is_phrase = match_mode == MatchMode::Phrase;
    let options = TextOptions {
        match_mode,
        combination: if rng.one_in(3) { FieldCombination::BestField } else { FieldCombination::Bm25f },
        fuzziness: (!is_phrase && rng.one_in(5)).then(|| Fuzziness::Edits(1 + rng.below(2) as u8)),
        min_match: if rng.one_in(4) { rng.below(11) as f32 / 10.0 } else { 0.0 },
        is_last_prefix: rng.one_in(4),
        has_syntax: !is_phrase && rng.one_in(2),
        ..TextOptions::default()
    };
    let count = 1 + rng.below(if match_mode == MatchMode::Any { words_max } else { 3 });
    let parts = (0..count).map(|_| match rng.below(12) {
        _ if !options.has_syntax => word(rng),
        0 => format!("-{}", word(rng)),
        1 => format!("+{}", word(rng)),
        2 => format!("title:{}", word(rng)),
        3 => format!("\"{} {}\"", word(rng), word(rng)),
        4 => format!("{}*", word(rng).chars().take(3).collect::<String>()),
        5 if rng.one_in(3) => format!("-{}*", word(rng).chars().take(3).collect::<String>()),
        _ => word(rng),
    });
    let input = parts.collect::<Vec<_>>().join(" ");
    let mut query = parse(kind, 1 + rng.below(2), &input, options);
    for field in &mut Arc::make_mut(&mut query.terms).fields {
        field.weight = [1.0, 0.3, 5.0][rng.below(3)];
        field.k1 = [1.2, 1.2, 0.0, 8.0][rng.below(4)];
        field.b = [0.75, 0.75, 0.0, 1.0][rng.below(4)];
    }
    Case { query, filter: filter(rng, 2), counted: filter(rng, 4), limit: 1 + rng.below(40) }
}

fn filter(rng: &mut TestRandom, one_in: usize) -> Option<CompiledFilter> {
    let bounds = Bounds { lt: Some((rng.below(10) as i64).into()), ..Bounds::default() };
    let below = CompiledFilter::new(&Filter::Range("n".into(), bounds), &spec(None)).unwrap();
    rng.one_in(one_in).then_some(below)
}

fn empty_counts(query: &TextQuery, field: usize) -> FieldCounts {
    FieldCounts {
        containing: vec![0; query.terms.words(field).count()],
        expansions: vec![BTreeMap::new(); query.expansions(field).count()],
        ..FieldCounts::default()
    }
}

/// Adds up the statistics of all partitions, like the router.
fn field_counts(partitions: &[Vec<&dyn SegmentView>], case: &Case, field: usize) -> FieldCounts {
    let terms = &case.query.terms;
    let fields = vec![FieldStatsRequest {
        name: terms.fields[field].name.clone(),
        analyzer: terms.fields[field].analyzer.clone(),
        words: terms.words(field).cloned().collect(),
        expansions: case.query.expansions(field).cloned().collect(),
    }];
    let request = TextStatsRequest { fields, filter: case.counted.clone(), expansions_max: 100_000 };
    let mut counts = empty_counts(&case.query, field);
    for stats in partitions.iter().flat_map(|segments| text_stats(segments, &request).unwrap()) {
        counts.totals.add(stats.totals);
        counts.containing.iter_mut().zip(stats.containing).for_each(|(sum, more)| *sum += more);
        for (sums, (words, is_truncated)) in counts.expansions.iter_mut().zip(stats.expansions) {
            assert!(!is_truncated);
            words.into_iter().for_each(|(word, records)| *sums.entry(word).or_default() += records);
        }
    }
    counts
}

fn search_partitions(views: &[View], case: &Case) -> Vec<(Key, u32)> {
    let partitions: Vec<Vec<&dyn SegmentView>> = views.iter().map(|view| view.segments().collect()).collect();
    best_of_partitions(&partitions, case)
}

/// Searches the only partition of a collection, without the words that match by a prefix or by edits.
fn search_alone(segments: &[&dyn SegmentView], case: &Case) -> Result<SearchResult, Fault> {
    let request = PartitionSearch {
        filter: case.filter.clone(),
        limit: case.limit,
        text: Some(case.query.terms.clone()),
        statistics: Statistics::Local(case.counted.clone()),
        ..PartitionSearch::default()
    };
    search(segments, &spec(None), &request)
}

/// Returns the best hits of all partitions: keys and the bits of their scores. A partition is a list of
/// segments.
fn best_of_partitions(partitions: &[Vec<&dyn SegmentView>], case: &Case) -> Vec<(Key, u32)> {
    let counts = (0..case.query.terms.fields.len()).map(|field| field_counts(partitions, case, field));
    let text = Some(Arc::new(case.query.with_counts(counts.collect()).0));
    let request = PartitionSearch {
        filter: case.filter.clone(),
        limit: case.limit,
        text,
        ..PartitionSearch::default()
    };
    let mut hits: Vec<PartialHit> = Vec::new();
    for segments in partitions {
        hits.extend(search(segments, &spec(None), &request).unwrap().hits);
    }
    if partitions.len() == 1 && !case.query.has_expansions() {
        assert_eq!(search_alone(&partitions[0], case).unwrap().hits, hits, "local statistics: {case:?}");
    }
    hits.sort();
    hits.truncate(case.limit);
    hits.into_iter().map(|hit| (hit.key, (-hit.distance).to_bits())).collect()
}

fn check(seed: u64, before: Option<&FieldType>, kind: &FieldType) -> (usize, BTreeSet<String>) {
    let mut rng = TestRandom::new(seed);
    let fixture = build(&mut rng, before, kind);
    let views = [fixture.store.view()];
    let corpus = Corpus::new(fixture.records.values(), kind);
    let mut hits = 0;
    for _ in 0..40 {
        let case = random_case(&mut rng, kind, 4, listed_word);
        let result = search_partitions(&views, &case);
        assert_eq!(result, corpus.best(&case), "seed {seed}: {case:?}");
        hits += result.len();
    }
    let segments: Vec<&dyn SegmentView> = views[0].segments().collect();
    let plan =
        search_alone(&segments, &Case::of(parse(kind, 1, "disk", TextOptions::default()))).unwrap().plan;
    (hits, plan.step_names().split(',').map(str::to_owned).collect())
}

#[test]
fn text_search_matches_bm25() {
    for kind in ["text", "text:english", "text/code/ignore_accents"].map(text_type) {
        let mut hits = 0;
        let mut steps = BTreeSet::new();
        for seed in 0..12 {
            let (new_hits, new_steps) = check(seed, Some(&kind), &kind);
            hits += new_hits;
            steps.extend(new_steps);
        }
        assert!(hits > 2_000, "too few hits for a meaningful test: {hits}");
        assert!(steps.contains("postings") && steps.contains("texts"), "{steps:?}");
    }
}

#[test]
fn text_search_reads_segments_without_text_index() {
    let unaccented = text_type("text/ignore_accents");
    for (before, kind) in
        [(None, TEXT), (None, &english()), (Some(TEXT), &unaccented), (Some(&english()), TEXT)]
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
        for kind in
            ["", "/ignore_accents"].map(|option| text_type(&format!("text:{}{option}", language.name())))
        {
            check_beginnings(&kind, &words.split(' ').collect::<Vec<&str>>());
        }
    }
}

/// Searches for all beginnings of the words, of which each record contains one. Half of the records are
/// sealed.
fn check_beginnings(kind: &FieldType, words: &[&str]) {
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
    let corpus = Corpus::new(parts.iter().flat_map(|part| part.records.values()), kind);
    let form = |word: &str| analyzer.query_tokens(word).remove(0).form;
    let starts_with = |word: &str, beginning: &str| form(word).starts_with(&form(beginning));
    for word in words {
        for beginning in word.char_indices().map(|(end, char)| &word[..end + char.len_utf8()]) {
            assert!(starts_with(word, beginning), "{kind:?}: {beginning}");
            // Each record could start with an elision such as `d'7`, or contain one after the `7`.
            let may_be_elided =
                analyzer.language() == Some(Language::French) && ["c", "d"].contains(&beginning);
            let is_hit = |other: &str| {
                may_be_elided
                    || starts_with(other, beginning)
                    || analyzer.term_of_form(&form(other)) == analyzer.term_of_form(&form(beginning))
            };
            let expected: BTreeSet<Key> =
                (0_u64..).zip(words).filter(|(_, other)| is_hit(other)).map(|(n, _)| n.into()).collect();
            for (text, mode) in
                [(beginning.to_owned(), MatchMode::All), (format!("7 {beginning}"), MatchMode::Phrase)]
            {
                let options =
                    TextOptions { match_mode: mode, is_last_prefix: true, ..TextOptions::default() };
                let case = Case::of(parse(kind, 1, &text, options));
                let hits = search_partitions(&views, &case);
                assert_eq!(hits, corpus.best(&case), "{kind:?}: {case:?}");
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
            let case = random_case(&mut rng, TEXT, 4, listed_word);
            assert_eq!(
                search_partitions(&four, &case),
                search_partitions(&one, &case),
                "seed {seed}: {case:?}"
            );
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
        let corpus = Corpus::new(fixture.records.values().filter(is_visible), TEXT);
        let view = fixture.store.view();
        let segments: Vec<&dyn SegmentView> = view.segments().collect();
        let masked = mask.mask_segments(&segments).unwrap();
        let masked: Vec<&dyn SegmentView> =
            masked.iter().map(|segment| segment as &dyn SegmentView).collect();
        for _ in 0..20 {
            let case = random_case(&mut rng, TEXT, 4, listed_word);
            assert_eq!(
                best_of_partitions(std::slice::from_ref(&masked), &case),
                corpus.best(&case),
                "seed {seed}: {case:?}"
            );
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
    let case = Case { limit: 5, ..Case::of(parse(TEXT, 1, "disk", TextOptions::default())) };
    let hits = search_partitions(&views(&[fixture]), &case);
    assert_eq!(hits.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), [0, 1, 2, 3, 4].map(Key::Number));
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
        if !name.starts_with("words.") {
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
            let query = parse(TEXT, 2, "full host", TextOptions::default());
            search_alone(&view.segments().collect::<Vec<_>>(), &Case::of(query)).is_err()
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
