//! Full-text search: the words of a text, and how often they occur. Routers and segments share this code. Replicas evaluate a
//! delete by filter independently, and a score adds up the counts of all partitions, so all of them must find the same words.
//!
//! A **word** is a run of Unicode letters and digits, of at most [`TEXT_WORD_BYTES_MAX`](crate::limits::TEXT_WORD_BYTES_MAX)
//! bytes. Longer runs are not indexed but keep their **position**: the position of a word is the number of runs before it in
//! the same text. Stop words are indexed, too. In Chinese, Japanese, Korean, Thai and similar scripts, characters and pairs of
//! characters are words: see [`words`].
//!
//! The field's [`Analyzer`] converts the words of the text and of the query to **terms**, which do not depend on the case or the
//! encoding of accents. In a field with a [`Language`], terms are stems. Phrases and statistics refer to terms.
//!
//! A **phrase** matches adjacent words within one text. A field may contain several texts, and a phrase never spans two of them
//! ([`PhrasePositions`]).
//!
//! A word of a query can match further words, by prefix or by edit distance ([`TermExpansion`]). A stem need not start like its
//! words, so prefixes refer to the **forms** of words, which have no stemming ([`QueryWord`]). [`bm25`] computes the score.

pub mod bm25;
mod phrase;
mod query;
mod term_expansion;
mod words;

pub use self::phrase::{PhrasePositions, count_phrases, phrase_ends};
pub use self::query::{Clause, MatchMode, QueryWord, TextQuery, check_text_field};
pub use self::term_expansion::{EditDistances, TermExpansion};
pub(crate) use self::words::is_run_part;
pub use self::words::{RunPart, WordSpan, fold_part, hides_parts, without_long_words, words};
use crate::Violation;
pub use crate::analyzer::Analyzer;
pub use crate::language::Language;
use crate::limits::{TEXT_QUERY_BYTES_MAX, TEXT_WORD_BYTES_MAX, TEXT_WORDS_MAX};
use crate::schema::check_max;

/// Returns the terms of a query in order. `location` is the name of the query in errors. For a run without spaces, the terms are
/// its pairs of characters; a phrase also needs the last character, which has a position of its own.
///
/// # Errors
/// The query is too long or contains no word. Unless any of the words may match, also if it contains too many words, or one that
/// is too long to be indexed. The latter is always an error if `needs_all_words` is set.
pub fn query_words(
    location: &str,
    query: &str,
    analyzer: Analyzer,
    match_mode: MatchMode,
    needs_all_words: bool,
) -> Result<Vec<String>, Violation> {
    let is_phrase = match_mode == MatchMode::Phrase;
    let mut found = split_runs(location, query, analyzer, needs_all_words || match_mode != MatchMode::Any)?;
    if !is_phrase {
        found.iter_mut().filter(|terms| terms.len() > 1).for_each(|terms| drop(terms.pop()));
    }
    let found = found.concat();
    if match_mode != MatchMode::Any {
        check_max(location, "words", TEXT_WORDS_MAX, found.len())?;
    }
    Ok(found)
}

/// Returns the terms of each run of a query, which form a phrase. Most runs have one term.
///
/// # Errors
/// The query is too long, contains no word or too many, or a word is too long to be indexed.
pub fn query_runs(location: &str, query: &str, analyzer: Analyzer) -> Result<Vec<Vec<String>>, Violation> {
    let runs = split_runs(location, query, analyzer, true)?;
    check_max(location, "words", TEXT_WORDS_MAX, runs.len())?;
    Ok(runs)
}

/// Returns whether a query contains a word that is too long to be indexed.
pub fn has_too_long_word(query: &str) -> bool {
    words::spans(query).any(|word| word.is_too_long())
}

/// Like [`query_runs`], with any number of runs.
fn split_runs(
    location: &str,
    query: &str,
    analyzer: Analyzer,
    needs_all_words: bool,
) -> Result<Vec<Vec<String>>, Violation> {
    check_max(location, "bytes", TEXT_QUERY_BYTES_MAX, query.len())?;
    let mut runs = Vec::new();
    let mut run = Vec::new();
    let mut long_word_bytes = None;
    for word in words::spans(query) {
        let is_end = matches!(word.part, RunPart::Whole | RunPart::Character { is_last: true });
        if word.is_too_long() {
            long_word_bytes = Some(word.text.len());
        } else if is_end || word.part == RunPart::Pair {
            run.push(word.term(analyzer));
        }
        if is_end && !run.is_empty() {
            runs.push(std::mem::take(&mut run));
        }
    }
    if let Some(bytes) = long_word_bytes.filter(|_| needs_all_words || runs.is_empty()) {
        let description = format!("a word has at most {TEXT_WORD_BYTES_MAX} bytes, got one of {bytes} bytes");
        return Err(Violation::new(location, description));
    }
    if runs.is_empty() {
        return Err(Violation::new(location, "at least one word is needed: letters or digits"));
    }
    Ok(runs)
}

#[cfg(test)]
mod tests;
