//! The words of a query.

use super::{Analyzer, QueryToken, RunPart, required_tokens};

/// Which words of a query a record must contain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MatchMode {
    /// At least one word.
    #[default]
    Any,
    /// All words; they can be spread over several texts of the field.
    All,
    /// All words as a phrase, within one text.
    Phrase,
}

/// Returns the tokens that a ranked search treats as words, at most one for each position: the parts of
/// identifiers, and the pairs of characters in runs without spaces. A phrase also contains the last character
/// of such a run.
pub(crate) fn word_tokens(text: &str, analyzer: &Analyzer, is_phrase: bool) -> Vec<QueryToken> {
    // Native rules return the parts of identifiers only for a phrase.
    let mut tokens = required_tokens(text, analyzer, is_phrase || analyzer.qdrant().is_none());
    tokens.retain(|token| !matches!(token.part, RunPart::Character { is_last } if !(is_last && is_phrase)));
    tokens
}
