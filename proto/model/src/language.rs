//! Languages with stemming.
//!
//! Uses the Snowball stemmers of [`frostem`] (after Porter, "An algorithm for suffix stripping", 1980).
//! Segments store the stems, and filters compare them, so all replicas must compute the same ones: the
//! workspace pins the version of the stemmers.

use std::borrow::Cow;
use std::collections::HashSet;

use flotilla_meter as meter;
use frostem::{Algorithm, Stemmer};
use serde::{Deserialize, Serialize};

use crate::stop_lists::stop_list;

const DETECTED_BYTES_MAX: usize = 20_000;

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
    /// Instead of a list of names: all languages, each for the records that name it in `language`.
    pub const BY_RECORD: &str = "auto";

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

    /// Parses names with commas between them. Returns `None` if one is unknown.
    pub fn from_names(names: &str) -> Option<Vec<Language>> {
        if names == Language::BY_RECORD {
            return Some(Language::ALL.into());
        }
        let named: Vec<_> =
            names.split(',').map(|name| Language::from_name(name.trim())).collect::<Option<_>>()?;
        Some(Language::ALL.into_iter().filter(|language| named.contains(language)).collect())
    }

    /// Returns the language with the most stop words at the beginning of a text. Returns `None` if they are
    /// too few, as in a table.
    pub fn of_text(text: &str) -> Option<Language> {
        let start = text[..text.floor_char_boundary(DETECTED_BYTES_MAX)].to_lowercase();
        let words =
            start.split(|char: char| !char.is_alphabetic()).filter(|word| word.chars().nth(1).is_some());
        let words: Vec<&str> = words.collect();
        let counts = Language::ALL.into_iter().filter_map(|language| {
            let list = stop_list(language.name())?;
            let found = words.iter().filter(|word| list.contains(*word));
            Some((found.clone().count(), found.collect::<HashSet<_>>().len(), language))
        });
        let candidates = counts.filter(|(count, different, _)| *different >= 2 && 8 * count >= words.len());
        let best = candidates
            .max_by_key(|(count, different, language)| (count + different, *language == Language::English));
        best.map(|(.., language)| language)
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
