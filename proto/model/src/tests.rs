//! Long computations reach the checkpoints of the meter as they proceed.

use std::cell::Cell;

use flotilla_meter as meter;

use crate::charged_sort;
use crate::filter::{CompiledFilter, Filter, text};
use crate::fulltext::{Analyzer, QdrantRules, QdrantSplit, Tokenizer};
use crate::json_path::JsonPath;
use crate::limits::PAYLOAD_BYTES_MAX;
use crate::patch::Patch;
use crate::record::{Key, Payload, Value};
use crate::schema::{CollectionSpec, check_values};

thread_local! {
    static CHECKPOINTS: Cell<usize> = const { Cell::new(0) };
}

fn assert_checkpoints<T>(name: &str, work: impl FnOnce() -> T) {
    CHECKPOINTS.set(0);
    meter::supervise(|_| CHECKPOINTS.set(CHECKPOINTS.get() + 1), work);
    assert!(CHECKPOINTS.get() >= 4, "{name}: {} checkpoints", CHECKPOINTS.get());
}

#[test]
fn conditions_charge_within_one_record() {
    let payload = Payload::from([
        ("text".to_owned(), "a ".repeat(100_000).into()),
        ("list".to_owned(), Value::List(vec![1.into(); 50_000])),
        ("nulls".to_owned(), Value::List(vec![Value::Null; 50_000])),
    ]);
    for source in [
        "text ~ '*a?b*'",
        "text match 'b'",
        "text phrase 'a b'",
        "list = 2",
        "exists nulls",
        "has_null(list)",
        "within(nulls, 0, 0, 1)",
        "element(list, list = 2)",
        "item_at('list', (text), true)",
    ] {
        let filter = CompiledFilter::new(&text::parse(source).unwrap(), &CollectionSpec::default()).unwrap();
        assert_checkpoints(source, || assert!(!filter.matches(&Key::Number(1), &payload), "{source}"));
    }
}

#[test]
fn large_filters_and_sorts_charge() {
    let source = vec!["a = 1"; 5_000].join(" or ");
    assert_checkpoints("parse", || text::parse(&source));
    let filter = text::parse(&source).unwrap();
    assert_checkpoints("compile", || CompiledFilter::new(&filter, &CollectionSpec::default()));
    let start = text::print_start(&Filter::All(vec![filter; 10]), 1 << 20);
    assert!(start.starts_with("(a = 1 or") && start.ends_with("...") && start.len() < 200_000);
    let mut numbers: Vec<u32> = (0..10_000).map(|n| n * 7_919 % 10_007).collect();
    assert_checkpoints("sort", || charged_sort::stable(&mut numbers, u32::cmp));
    assert!(numbers.is_sorted());
}

#[test]
fn tokenizers_charge_within_one_word_or_gap() {
    let qdrant = [QdrantSplit::Word, QdrantSplit::Code, QdrantSplit::Multilingual]
        .map(|tokenizer| Analyzer::from(QdrantRules { tokenizer, ..QdrantRules::default() }));
    for analyzer in qdrant.into_iter().chain([Analyzer::default()]) {
        for piece in ["ä", "→", "東", "a'"] {
            let text = piece.repeat(30_000);
            assert_checkpoints(piece, || Tokenizer::new(&analyzer).for_each(&text, |_| {}));
        }
    }
}

#[test]
fn patch_stops_copying_at_the_size_limit() {
    /// Contains the path `a.a.a...` in each of its forms.
    fn forms(steps: usize) -> Value {
        if steps == 0 {
            return Value::Null;
        }
        Value::Map((1..=steps).map(|len| (vec!["a"; len].join("."), forms(steps - len))).collect())
    }
    let mut payload = Payload::from([("a".to_owned(), forms(8))]);
    Patch::new(1_u64).set(&["a"; 9].join("."), "x".repeat(100_000)).edit.apply(&mut payload).unwrap();
    let bytes = check_values("", &payload).unwrap();
    assert!((PAYLOAD_BYTES_MAX + 1..2 * PAYLOAD_BYTES_MAX).contains(&bytes), "{bytes}");
}

#[test]
fn json_path_ends_at_too_many_brackets() {
    let error = JsonPath::parse(&format!("a{}[", "[]".repeat(200))).unwrap_err();
    assert!(error.contains("more than 128 steps"), "{error}");
}
