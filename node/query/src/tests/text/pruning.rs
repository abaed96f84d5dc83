//! Searches of segments that are large enough for blocks, windows and cached statistics.

use super::*;

/// Returns a word of a vocabulary in which few words are frequent. Most terms have two forms.
fn skewed_word(rng: &mut TestRandom) -> String {
    let range = 1 << rng.below(11);
    let number = rng.below(range);
    let letters =
        [number % 13, number / 13 % 13, number / 169].map(|digit| char::from(b"bcdfgklmnprtz"[digit]));
    format!("wo{}{}", String::from_iter(letters), if rng.one_in(4) { "s" } else { "" })
}

fn skewed_text(rng: &mut TestRandom, words_max: usize) -> Value {
    (0..rng.below(words_max)).map(|_| skewed_word(rng)).collect::<Vec<_>>().join(" ").into()
}

fn add_records(
    fixture: &mut TextFixture,
    rng: &mut TestRandom,
    keys: std::ops::Range<u64>,
    words_max: usize,
) {
    let records = keys.map(|key| {
        let deep = Value::Map([("text".to_owned(), skewed_text(rng, words_max))].into());
        // Low values are rare, so that some filters accept few rows.
        let n = rng.below(1_000).max(1).ilog2();
        Record::new(key).field("n", i64::from(n)).field("deep", deep).field("title", skewed_text(rng, 4))
    });
    fixture.upsert(records.collect());
}

/// The segments differ in their mean length, so bounds that depend on it would be wrong.
fn large_fixture(rng: &mut TestRandom) -> TextFixture {
    let mut fixture = TextFixture::new(Some(&english()));
    for (keys, words_max) in [(0..9_000, 12), (8_900..9_500, 80)] {
        add_records(&mut fixture, rng, keys, words_max);
        fixture.seal();
    }
    add_records(&mut fixture, rng, 9_400..9_800, 12);
    fixture
}

fn check_pruning(seed: u64, queries: usize) {
    let mut rng = TestRandom::new(seed);
    let mut fixture = large_fixture(&mut rng);
    for _ in 0..3 {
        let corpus = Corpus::new(fixture.records.values(), &english());
        let views = [fixture.store.view()];
        for _ in 0..queries / 3 {
            let case = random_case(&mut rng, &english(), 10, skewed_word);
            assert_eq!(search_partitions(&views, &case), corpus.best(&case), "seed {seed}: {case:?}");
        }
        fixture.delete((0..400).map(|_| Key::Number(rng.below(9_800) as u64)).collect());
    }
}

#[test]
fn pruned_search_equals_exhaustive_scoring() {
    check_pruning(0, 30);
    if std::env::var_os("FLOTILLA_TEST_LONG").is_some() {
        (1..3).for_each(|seed| check_pruning(seed, 150));
    }
}

#[test]
fn search_skips_most_postings() {
    let fixture = large_fixture(&mut TestRandom::new(7));
    let view = fixture.store.view();
    let segments: Vec<&dyn SegmentView> = view.segments().collect();
    let query = parse(&english(), 1, "wobbb wocbb wodbb wobfb wocgb", TextOptions::default());
    let [few, all] = [10, 10_000].map(|limit| {
        search_alone(&segments, &Case { limit, ..Case::of(query.clone()) }).unwrap().plan.visited
    });
    assert!(few * 5 < all, "{few} of {all} postings");
}
