//! Random filters on the fields of the test payloads.

use flotilla_model::filter::generator::{self, Vocabulary};
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;

use super::*;

/// Returns patterns with the letters of the test words; some have a fixed start.
fn pattern() -> impl Strategy<Value = String> {
    let pieces = vec!["*", "*", "?", "a", "b", "ab", "ä", "日", " ", "\0", "\\*", "\\a"];
    prop::collection::vec(select(pieces), 0..4).prop_map(|pieces| pieces.concat())
}

/// Queries with the words of the test texts, in three scripts and with stems.
static WORDS: LazyLock<SBoxedStrategy<String>> = LazyLock::new(|| {
    let patterns = [
        "([aAbä7日]|日本語?)( (a|b|ab|ä|本語|日本日)){0,2}",
        "(a|b|Ä|日?本語)( (a|b|ab|ä|日)){0,2}",
        "(run|Runs|connected)( (b|running|connection)){0,2}",
    ];
    proptest::string::string_regex(&patterns.join("|")).unwrap().sboxed()
});

/// Draws the arguments of filters from the strategies of this module.
struct IndexedArguments(TestRunner);

impl IndexedArguments {
    fn draw<S: Strategy>(&mut self, strategy: S) -> S::Value {
        strategy.new_tree(&mut self.0).unwrap().current()
    }
}

impl Vocabulary for IndexedArguments {
    fn below(&mut self, end: usize) -> usize {
        self.draw(0..end)
    }

    fn path(&mut self) -> String {
        let paths = [
            "word",
            "whole",
            "real",
            "truth",
            "when",
            "prose",
            "disks.name",
            "disks.gb",
            "a.b.c",
            "id",
            "at",
            "disks.at",
            "said",
            "other",
            "more",
            "disks.free",
            "disks",
            "a.b",
            "word.b",
            "missing",
        ];
        paths[self.below(paths.len())].to_owned()
    }

    fn value(&mut self, path: &str) -> Value {
        self.draw(value_of_type(declared().get(path).cloned()))
    }

    fn key(&mut self) -> Key {
        Key::Number(self.draw(0_u64..40))
    }

    fn prefix(&mut self) -> String {
        match self.draw(word()) {
            Value::Text(text) => text,
            _ => String::new(),
        }
    }

    fn pattern(&mut self) -> String {
        let of_uuids =
            select(vec!["0", "0191D2A4-", "f*", "00000000-*2", "?*-*-8ABC-*"]).prop_map(str::to_owned);
        self.draw(prop_oneof![pattern(), of_uuids])
    }

    fn words(&mut self) -> String {
        self.draw(&*WORDS)
    }

    fn vector(&mut self) -> String {
        String::new()
    }

    fn accepts(&self, condition: &Filter) -> bool {
        // The index does not contain the keys.
        !matches!(condition, Filter::Slice(_)) && CompiledFilter::new(condition, &spec(declared())).is_ok()
    }

    fn datetime(&mut self) -> Value {
        self.value("when")
    }

    fn point(&mut self) -> [f64; 2] {
        [self.draw(values::degrees(90)), self.draw(values::degrees(180))]
    }
}

pub(super) fn filter() -> impl Strategy<Value = Filter> {
    Just(()).prop_perturb(|(), rng| {
        generator::filter(&mut IndexedArguments(TestRunner::new_with_rng(ProptestConfig::default(), rng)), 3)
    })
}
