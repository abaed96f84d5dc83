//! Words that match without a score. An index evaluates them to a set of rows, so their number has no limit.

use flotilla_meter as meter;
use serde::{Deserialize, Serialize};

use super::{Analyzer, TermExpansion, Tokenizer, Word, count_phrases};

/// A word with alternatives, alone or at the end of a phrase.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WordSet {
    /// The terms of the phrase before its last word.
    pub start: Vec<String>,
    /// Listed alternatives, sorted.
    pub words: Vec<Word>,
    /// Each word that matches one of these is an alternative too.
    pub expansions: Vec<TermExpansion>,
    /// The stop words that `expansions` do not add.
    pub except: Vec<String>,
}

impl WordSet {
    /// Whether the word with this form and term is one of the alternatives.
    pub fn contains(&self, form: &str, term: &str) -> bool {
        meter::charge(30 + 50 * self.expansions.len());
        let is_listed = |wanted: (&str, bool)| {
            self.words.binary_search_by(|word| (word.text.as_str(), word.is_form).cmp(&wanted)).is_ok()
        };
        let is_added = |expansion: &TermExpansion| {
            let text = if expansion.matches_forms() { form } else { term };
            expansion.edits_to(text).is_some() && self.except.iter().all(|word| word != text)
        };
        is_listed((term, false)) || is_listed((form, true)) || self.expansions.iter().any(is_added)
    }

    /// Whether a text contains the phrase with one of the alternatives.
    pub fn matches(&self, text: &str, analyzer: &Analyzer) -> bool {
        let mut found = Vec::new();
        Tokenizer::new(analyzer).for_each(text, |token| {
            let term = analyzer.stem(token.form);
            let last = u64::from(self.contains(token.form, &term));
            let bits = self.start.iter().rfold(last, |bits, word| bits << 1 | u64::from(*word == *term));
            found.extend((bits != 0).then_some((token.position, bits)));
        });
        count_phrases(&found, self.start.len() + 1) > 0
    }
}
