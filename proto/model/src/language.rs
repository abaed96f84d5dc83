//! Languages with stemming.
//!
//! Uses the Snowball stemmers of [`frostem`] (after Porter, "An algorithm for suffix stripping", 1980). Segments store the stems,
//! and filters compare them, so all replicas must compute the same ones: the workspace pins the version of the stemmers.

use std::borrow::Cow;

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
        let declared = self.field_type_name();
        declared.split_once(':').map_or(declared, |(_, name)| name)
    }

    /// Returns the field type for texts in this language, as users write it.
    pub fn field_type_name(self) -> &'static str {
        match self {
            Language::Arabic => "text:arabic",
            Language::Danish => "text:danish",
            Language::Dutch => "text:dutch",
            Language::English => "text:english",
            Language::Finnish => "text:finnish",
            Language::French => "text:french",
            Language::German => "text:german",
            Language::Greek => "text:greek",
            Language::Hungarian => "text:hungarian",
            Language::Italian => "text:italian",
            Language::Norwegian => "text:norwegian",
            Language::Portuguese => "text:portuguese",
            Language::Romanian => "text:romanian",
            Language::Russian => "text:russian",
            Language::Spanish => "text:spanish",
            Language::Swedish => "text:swedish",
            Language::Turkish => "text:turkish",
        }
    }

    /// Returns the field type for texts in this language without regard to accents, as users write it.
    pub fn field_type_name_ignoring_accents(self) -> &'static str {
        match self {
            Language::Arabic => "text:arabic/ignore_accents",
            Language::Danish => "text:danish/ignore_accents",
            Language::Dutch => "text:dutch/ignore_accents",
            Language::English => "text:english/ignore_accents",
            Language::Finnish => "text:finnish/ignore_accents",
            Language::French => "text:french/ignore_accents",
            Language::German => "text:german/ignore_accents",
            Language::Greek => "text:greek/ignore_accents",
            Language::Hungarian => "text:hungarian/ignore_accents",
            Language::Italian => "text:italian/ignore_accents",
            Language::Norwegian => "text:norwegian/ignore_accents",
            Language::Portuguese => "text:portuguese/ignore_accents",
            Language::Romanian => "text:romanian/ignore_accents",
            Language::Russian => "text:russian/ignore_accents",
            Language::Spanish => "text:spanish/ignore_accents",
            Language::Swedish => "text:swedish/ignore_accents",
            Language::Turkish => "text:turkish/ignore_accents",
        }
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

    /// Replaces a lowercase word by its stem. Keeps the word if the stem would be empty.
    pub fn stem(self, word: &mut String) {
        let stem = match Stemmer::new(self.algorithm()).stem(word) {
            Cow::Borrowed(stem) if stem == word.as_str() => return,
            stem => stem.into_owned(),
        };
        if !stem.is_empty() {
            *word = stem;
        }
    }
}
