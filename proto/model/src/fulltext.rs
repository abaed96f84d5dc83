//! Full-text search: the words of a text, and how often they occur. Routers and segments share this code.
//! Replicas evaluate a delete by filter independently, and a score adds up the counts of all partitions, so
//! all of them must find the same words.
//!
//! A **word** is a run of Unicode letters and digits, of at most
//! [`TEXT_WORD_BYTES_MAX`](crate::limits::TEXT_WORD_BYTES_MAX) bytes. Longer runs are not indexed but keep
//! their **position**: the position of a word is the number of runs before it in the same text. Stop words
//! are indexed, too. In Chinese, Japanese, Korean, Thai and similar scripts, characters and pairs of
//! characters are words. A [`Tokenizer`] finds them.
//!
//! The field's [`Analyzer`] converts the words of the text and of the query to **terms**, which do not depend
//! on the case or the encoding of accents. In a field with a [`Language`], terms are stems. Phrases and
//! statistics refer to terms.
//!
//! A **phrase** matches adjacent words within one text. A field may contain several texts, and a phrase never
//! spans two of them.
//!
//! A word of a query can match further words, by prefix or by edit distance ([`TermExpansion`]). A stem need
//! not start like its words, so prefixes refer to the **forms** of words, which have no stemming. [`bm25`]
//! computes the score.

pub mod bm25;
pub(crate) mod inflections;
mod phrase;
mod qdrant_tokenizer;
mod query;
mod term_expansion;
mod term_query;
mod tokenizer;
mod unfinished_word;
mod word_lists;
mod word_set;
mod words;

pub use self::phrase::{count_phrases, phrase_ends};
pub use self::qdrant_tokenizer::QdrantTokenizer;
pub use self::query::MatchMode;
pub(crate) use self::query::word_tokens;
pub use self::term_expansion::{EditDistances, TermExpansion, edit_factor};
pub use self::term_query::{
    Clause, FieldCombination, FieldTotals, Pattern, QueryField, Role, TermQuery, Variant, Word,
};
pub use self::tokenizer::Tokenizer;
pub(crate) use self::unfinished_word::{UnfinishedWord, words_after_elision};
pub(crate) use self::word_lists::LookupWord;
pub use self::word_lists::{StopWords, Synonyms};
pub use self::word_set::WordSet;
pub(crate) use self::words::is_run_part;
pub use self::words::{QueryToken, RunPart, Token, fold_part, hides_parts, without_long_words};
use crate::Violation;
pub use crate::analyzer::{Analyzer, NativeRules};
use crate::checks::check_max;
pub use crate::language::Language;
use crate::limits::{TEXT_QUERY_BYTES_MAX, TEXT_WORD_BYTES_MAX, TEXT_WORDS_MAX};
pub use crate::qdrant_rules::{QdrantRules, QdrantSplit};
pub use crate::stop_lists::{STOP_LANGUAGES, stop_list};

/// Returns the terms of a query in order. `location` is the name of the query in errors. For a run without
/// spaces, the terms are its pairs of characters; a phrase also needs the last character, which has a
/// position of its own.
///
/// # Errors
/// The query is too long or contains no word. Unless any of the words may match, also if it contains too many
/// words, or one that is too long to be indexed. The latter is always an error if `needs_all_words` is set.
pub fn query_words(
    location: &str,
    query: &str,
    analyzer: &Analyzer,
    match_mode: MatchMode,
    needs_all_words: bool,
) -> Result<Vec<String>, Violation> {
    let is_phrase = match_mode == MatchMode::Phrase;
    let mut found =
        split_runs(location, query, analyzer, is_phrase, needs_all_words || match_mode != MatchMode::Any)?;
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
pub fn query_runs(location: &str, query: &str, analyzer: &Analyzer) -> Result<Vec<Vec<String>>, Violation> {
    let runs = split_runs(location, query, analyzer, false, true)?;
    check_max(location, "words", TEXT_WORDS_MAX, runs.len())?;
    Ok(runs)
}

/// Returns the tokens of a query with either the whole or the parts of each identifier. A phrase needs a
/// token at each position, so it contains the whole only in place of a single part, as in `C++`. Qdrant's
/// rules always use the parts.
fn required_tokens(query: &str, analyzer: &Analyzer, is_phrase: bool) -> Vec<QueryToken> {
    let mut tokens = analyzer.query_tokens(query).into_iter();
    let mut required = Vec::new();
    while let Some(token) = tokens.next() {
        if token.part == RunPart::Compound {
            let parts =
                tokens.as_slice().iter().take_while(|part| part.range.start < token.range.end).count();
            if analyzer.qdrant().is_some() || is_phrase && parts > 1 {
                continue;
            }
            tokens.by_ref().take(parts).for_each(drop);
        }
        required.push(token);
    }
    // Qdrant's tokenizer `prefix` keeps stop words in a query, but they have no position in a record.
    if is_phrase && let Analyzer::Qdrant(rules) = analyzer {
        let mut starts = Vec::new();
        QdrantTokenizer::new(rules.clone())
            .tokenize(query, false, &mut |token| starts.push(token.range.start));
        required.retain(|token| starts.binary_search(&token.range.start).is_ok());
    }
    required
}

/// Like [`query_runs`], with any number of runs.
fn split_runs(
    location: &str,
    query: &str,
    analyzer: &Analyzer,
    is_phrase: bool,
    needs_all_words: bool,
) -> Result<Vec<Vec<String>>, Violation> {
    check_max(location, "bytes", TEXT_QUERY_BYTES_MAX, query.len())?;
    let mut runs = Vec::new();
    let mut run = Vec::new();
    let mut long_word_bytes = None;
    for word in required_tokens(query, analyzer, is_phrase) {
        let is_end =
            matches!(word.part, RunPart::Whole | RunPart::Compound | RunPart::Character { is_last: true });
        if word.is_too_long {
            long_word_bytes = Some(word.range.len());
        } else if is_end || word.part == RunPart::Pair {
            run.push(analyzer.term_of_form(&word.form));
        }
        if is_end && !run.is_empty() {
            runs.push(std::mem::take(&mut run));
        }
    }
    if let Some(bytes) = long_word_bytes.filter(|_| needs_all_words || runs.is_empty()) {
        let description = format!("a word has at most {TEXT_WORD_BYTES_MAX} bytes, got one of {bytes} bytes");
        return Err(Violation::new(location, description));
    }
    // In Qdrant, such a condition is valid and matches nothing.
    if runs.is_empty() && analyzer.qdrant().is_none() {
        return Err(Violation::new(location, "at least one word is needed: letters or digits"));
    }
    Ok(runs)
}

#[cfg(test)]
mod tests;
