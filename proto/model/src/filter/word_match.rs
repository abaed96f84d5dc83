//! Compiles the conditions on words.

use super::predicate::analyzer_of;
use super::{CompiledFilter, Predicate, leaf, needs_text};
use crate::Violation;
use crate::fulltext::{MatchMode, query_runs, query_words};
use crate::limits::TEXT_WORDS_MAX;
use crate::schema::{CollectionSpec, FieldType, check_max};

/// Returns the condition that one text of the field contains all words. Under Qdrant's rules, they can be in
/// different texts.
pub(super) fn match_all(
    field: &str,
    query: &str,
    spec: &CollectionSpec,
) -> Result<CompiledFilter, Violation> {
    let kind = spec.fields.get(field);
    if analyzer_of(kind).qdrant().is_some() {
        let words = required_words(field, query, kind)?;
        // Without words, `All` would match each record.
        if words.len() > 1 {
            let parts = words.into_iter().map(|word| {
                leaf(field, spec, |_| Ok(Predicate::Match { words: vec![word.clone()], any: false }))
            });
            return parts.collect::<Result<_, _>>().map(CompiledFilter::All);
        }
    }
    leaf(field, spec, |kind| Ok(Predicate::Match { words: required_words(field, query, kind)?, any: false }))
}

fn required_words(field: &str, query: &str, kind: Option<&FieldType>) -> Result<Vec<String>, Violation> {
    needs_text(field, "match", kind)?;
    let location = format!("filter.{field}.match");
    query_words(&location, query, analyzer_of(kind), MatchMode::All, true).map(distinct)
}

/// Returns the tests for any of the words. A word in a script without spaces has several terms, which must be
/// adjacent.
pub(super) fn match_any(
    field: &str,
    query: &str,
    kind: Option<&FieldType>,
) -> Result<Vec<Predicate>, Violation> {
    needs_text(field, "match", kind)?;
    let location = format!("filter.{field}.match");
    let mut words = Vec::new();
    let mut tests = Vec::new();
    for mut run in query_runs(&location, query, analyzer_of(kind))? {
        check_max(&location, "characters of a word", TEXT_WORDS_MAX, run.len())?;
        // The pair of two characters is sufficient.
        run.truncate(if run.len() == 2 { 1 } else { run.len() });
        if run.len() == 1 { words.append(&mut run) } else { tests.push(Predicate::Phrase(run)) }
    }
    if !words.is_empty() || tests.is_empty() {
        tests.push(Predicate::Match { words: distinct(words), any: true });
    }
    Ok(tests)
}

fn distinct(mut words: Vec<String>) -> Vec<String> {
    words.sort_unstable();
    words.dedup();
    words
}
