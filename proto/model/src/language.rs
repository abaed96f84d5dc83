//! Languages with stemming.
//!
//! Uses the Snowball stemmers of [`frostem`] (after Porter, "An algorithm for suffix stripping", 1980).
//! Segments store the stems, and filters compare them, so all replicas must compute the same ones: the
//! workspace pins the version of the stemmers.

use std::borrow::Cow;

use flotilla_meter as meter;
use frostem::{Algorithm, Stemmer};
use serde::{Deserialize, Serialize};

/// A language with a stemmer.
///
/// Stored as the index of the variant: add new languages at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum Language {
    Arabic,
    Danish,
    Dutch,
    English,
    Finnish,
    French,
    German,
    Greek,
    Hungarian,
    Italian,
    Norwegian,
    Portuguese,
    Romanian,
    Russian,
    Spanish,
    Swedish,
    Turkish,
}

impl Language {
    /// All languages, in the order of their stored indexes.
    pub const ALL: [Language; 17] = [
        Language::Arabic,
        Language::Danish,
        Language::Dutch,
        Language::English,
        Language::Finnish,
        Language::French,
        Language::German,
        Language::Greek,
        Language::Hungarian,
        Language::Italian,
        Language::Norwegian,
        Language::Portuguese,
        Language::Romanian,
        Language::Russian,
        Language::Spanish,
        Language::Swedish,
        Language::Turkish,
    ];

    /// Returns the name in lower case, as in the field type `text:english`.
    pub fn name(self) -> &'static str {
        self.algorithm().name()
    }

    /// Returns the language with this [name](Language::name).
    pub fn from_name(name: &str) -> Option<Language> {
        Language::ALL.into_iter().find(|language| language.name() == name)
    }

    fn algorithm(self) -> Algorithm {
        match self {
            Language::Arabic => Algorithm::Arabic,
            Language::Danish => Algorithm::Danish,
            Language::Dutch => Algorithm::Dutch,
            Language::English => Algorithm::English,
            Language::Finnish => Algorithm::Finnish,
            Language::French => Algorithm::French,
            Language::German => Algorithm::German,
            Language::Greek => Algorithm::Greek,
            Language::Hungarian => Algorithm::Hungarian,
            Language::Italian => Algorithm::Italian,
            Language::Norwegian => Algorithm::Norwegian,
            Language::Portuguese => Algorithm::Portuguese,
            Language::Romanian => Algorithm::Romanian,
            Language::Russian => Algorithm::Russian,
            Language::Spanish => Algorithm::Spanish,
            Language::Swedish => Algorithm::Swedish,
            Language::Turkish => Algorithm::Turkish,
        }
    }

    /// Returns the stem of a lowercase word, or the word if the stem would be empty.
    pub fn stem(self, word: &str) -> Cow<'_, str> {
        meter::charge(100 + 10 * word.len());
        let stem = Stemmer::new(self.algorithm()).stem(word);
        if stem.is_empty() { Cow::Borrowed(word) } else { stem }
    }
}
