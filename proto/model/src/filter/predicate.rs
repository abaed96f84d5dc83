//! Tests of the values of a field.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use flotilla_meter as meter;

use super::glob::Glob;
use super::regex::Regex;
use crate::charged_sort;
use crate::fulltext::{Analyzer, Tokenizer, WordSet, count_phrases};
use crate::geo::{self, Region};
use crate::limits::TEXT_WORDS_MAX;
use crate::record::{self, PathRoot, Payload, Value};
use crate::scalar::{GroupKey, Scalar};
use crate::schema::{FieldType, sortable_datetime, uuid_of, uuid_text};

/// A test for the values of a field, with the declared type of the field.
#[derive(Clone, Debug, PartialEq)]
pub struct FieldCondition {
    /// The path as given in the request.
    pub field: String,
    /// The steps of the path.
    pub path: Vec<String>,
    /// The declared type; `None`: undeclared.
    pub kind: Option<FieldType>,
    /// The test for values at the path.
    pub test: Predicate,
}

/// A test for a single value.
#[derive(Clone, Debug, PartialEq)]
pub enum Predicate {
    /// The value equals one of these. They are sorted by [`Scalar::order`].
    In(Vec<Scalar>),
    /// The value lies within the bounds. Each bound has a flag that includes the bound itself.
    Range {
        /// The lower bound.
        from: Option<(Scalar, bool)>,
        /// The upper bound.
        to: Option<(Scalar, bool)>,
    },
    /// The value is a text that starts with this prefix.
    Prefix(String),
    /// The value is a text that matches the pattern.
    Glob(Glob),
    /// The value is a text with a part that matches the expression.
    Regex(Regex),
    /// The value is a text that contains one of the words.
    Words(Box<WordSet>),
    /// The value is a text that contains these words.
    Match {
        /// The words: sorted, distinct, at most 64.
        words: Vec<String>,
        /// One of the words is sufficient.
        any: bool,
    },
    /// The value is a text that contains these words as a phrase. At most 64.
    Phrase(Vec<String>),
    /// Any value passes.
    Exists,
    /// The value forms a group other than these: see [`crate::group`]. Only grouped searches use this test.
    OtherGroup(BTreeSet<GroupKey>),
    /// The value is a point in this region. [`FieldCondition::matches`] evaluates it, because a list can be
    /// one point.
    Within(Region),
    /// The value passes none of these tests.
    NoneOf(Vec<Predicate>),
    /// The value passes this test, in the notation of [`sortable_datetime`] if it is such a text.
    ByTime(Box<Predicate>),
}

impl Predicate {
    pub(crate) fn one_of(mut values: Vec<Scalar>) -> Predicate {
        charged_sort::unstable(&mut values, Scalar::order);
        Predicate::In(values)
    }

    /// Whether an index of words evaluates it.
    pub fn tests_words(&self) -> bool {
        matches!(self, Predicate::Match { .. } | Predicate::Phrase(_) | Predicate::Words(_))
    }

    /// Returns whether `value`, of a field declared as `kind`, passes the test.
    pub fn matches(&self, value: &Value, kind: Option<&FieldType>) -> bool {
        match self {
            Predicate::Exists => true,
            Predicate::NoneOf(tests) => !tests.iter().any(|test| {
                meter::charge(30);
                test.matches(value, kind)
            }),
            Predicate::ByTime(test) => {
                let time = if let Value::Text(text) = value { sortable_datetime(text) } else { None };
                test.matches(time.map(Value::Text).as_ref().unwrap_or(value), kind)
            }
            Predicate::OtherGroup(groups) => {
                GroupKey::of(value, kind).is_some_and(|key| !groups.contains(&key))
            }
            Predicate::Prefix(_) | Predicate::Glob(_) if kind == Some(&FieldType::Uuid) => {
                uuid_of(value).is_some_and(|id| self.matches_text(&uuid_text(id), kind))
            }
            Predicate::Prefix(_)
            | Predicate::Glob(_)
            | Predicate::Regex(_)
            | Predicate::Words(_)
            | Predicate::Match { .. }
            | Predicate::Phrase(_) => {
                matches!(value, Value::Text(text) if self.matches_text(text, kind))
            }
            Predicate::Within(_) => false,
            Predicate::In(expected_values) => Scalar::of(value, kind).is_some_and(|actual| {
                let found = expected_values.binary_search_by(|expected| expected.order(&actual));
                // NaN equals no value.
                found.is_ok_and(|position| expected_values[position].compare(&actual).is_some())
            }),
            Predicate::Range { from, to } => Scalar::of(value, kind).is_some_and(|actual| {
                is_on_side(&actual, from, Ordering::Greater) && is_on_side(&actual, to, Ordering::Less)
            }),
        }
    }

    /// Returns whether a text, of a field declared as `kind`, passes the test. Returns false for tests that
    /// also apply to other types.
    pub fn matches_text(&self, text: &str, kind: Option<&FieldType>) -> bool {
        let analyzer = analyzer_of(kind);
        match self {
            Predicate::Prefix(prefix) => {
                meter::charge(prefix.len().min(text.len()) / 8);
                text.starts_with(prefix.as_str())
            }
            Predicate::Glob(glob) => glob.matches(text),
            Predicate::Regex(regex) => regex.matches(text),
            Predicate::Words(set) => set.matches(text, analyzer),
            Predicate::Match { words, any } => has_words(text, analyzer, words, *any),
            Predicate::Phrase(phrase) => {
                let mut found = Vec::new();
                Tokenizer::new(analyzer).for_each(text, |token| {
                    let bits = phrase_bits(phrase, &analyzer.stem(token.form));
                    if bits != 0 {
                        found.push((token.position, bits));
                    }
                });
                count_phrases(&found, phrase.len()) > 0
            }
            Predicate::In(_)
            | Predicate::Range { .. }
            | Predicate::Exists
            | Predicate::NoneOf(_)
            | Predicate::ByTime(_)
            | Predicate::OtherGroup(_)
            | Predicate::Within(_) => false,
        }
    }
}

/// Returns the positions of `word` in the phrase, as a bit set.
fn phrase_bits(phrase: &[String], word: &str) -> u64 {
    meter::charge(2 * phrase.len());
    let matching = phrase.iter().take(TEXT_WORDS_MAX).enumerate().filter(|(_, other)| *other == word);
    matching.map(|(position, _)| 1 << position).sum()
}

/// Returns whether the text contains all words, or any of them. `words` is sorted.
fn has_words(text: &str, analyzer: &Analyzer, words: &[String], any: bool) -> bool {
    meter::charge(20 * words.len());
    let mut missing: BTreeSet<&str> = words.iter().map(String::as_str).collect();
    let mut is_found = false;
    Tokenizer::new(analyzer).for_each(text, |token| {
        is_found = is_found || missing.remove(&*analyzer.stem(token.form)) && (any || missing.is_empty());
    });
    is_found
}

impl FieldCondition {
    /// Returns whether any value at the path passes the test.
    pub fn matches(&self, payload: &Payload) -> bool {
        self.matches_at(PathRoot::Payload(payload))
    }

    pub(super) fn matches_at(&self, root: PathRoot<'_>) -> bool {
        root.visit(&self.path, &mut |value, rest| match &self.test {
            Predicate::Within(region) => {
                geo::descend(value, rest, &mut |point| point.is_ok_and(|point| region.contains(point)))
            }
            test => record::descend(value, rest, &mut |value| test.matches(value, self.kind.as_ref())),
        })
    }
}

pub(super) fn analyzer_of(kind: Option<&FieldType>) -> &Analyzer {
    match kind {
        Some(FieldType::Text(analyzer)) => analyzer,
        _ => &Analyzer::LEGACY,
    }
}

/// Returns whether `actual` is on the given side of a bound, or equals an inclusive one. Without a bound,
/// every value is.
#[inline]
fn is_on_side(actual: &Scalar, bound: &Option<(Scalar, bool)>, side: Ordering) -> bool {
    bound.as_ref().is_none_or(|(bound, inclusive)| match actual.compare(bound) {
        Some(Ordering::Equal) => *inclusive,
        order => order == Some(side),
    })
}
