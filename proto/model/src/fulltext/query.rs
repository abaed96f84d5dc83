//! Full-text queries.

use super::words::is_run_part;
use super::{Analyzer, TermExpansion, query_words};
use crate::Violation;
use crate::limits::{FUZZY_EDITS_MAX, TEXT_WORDS_MAX};
use crate::schema::{CollectionSpec, check_path};

/// Which words of a query a record must contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MatchMode {
    /// At least one word.
    Any,
    /// All words; they can be spread over several texts of the field.
    All,
    /// All words as a phrase, within one text.
    Phrase,
}

/// A checked full-text query.
#[derive(Clone, Debug, PartialEq)]
pub struct TextQuery {
    /// Dotted path of the field.
    pub field: String,
    /// The analyzer of the field.
    pub analyzer: Analyzer,
    /// The words, 1 to [`TEXT_WORDS_MAX`]. A phrase keeps duplicates; other queries contain each word once.
    pub words: Vec<QueryWord>,
    /// Whether the query has further words. Only possible if any of the words may match.
    pub has_omitted_words: bool,
    /// Which words a record must contain.
    pub match_mode: MatchMode,
}

/// A word of a query before it is expanded. It matches the words of a text by their terms or by their forms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryWord {
    /// The matching terms. In a field with a language, no prefix applies to them.
    pub terms: TermExpansion,
    /// The matching forms, if the field has a language and the word a prefix or edits.
    pub forms: Option<TermExpansion>,
}

/// An expanded word of a query, and its weight.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Clause {
    /// The matching terms, each with its edit distance.
    pub terms: Vec<(String, u32)>,
    /// Further matching forms, each with its edit distance. `terms` does not contain the term of any of them, so that each
    /// occurrence counts once.
    pub forms: Vec<(String, u32)>,
    /// See [`super::bm25::weight`]; 0 if not computed yet.
    pub weight: f64,
}

impl QueryWord {
    /// Creates the word from its form. It also matches words within `edits` edits, and with `is_prefix` words that start with
    /// `form`.
    pub fn new(form: &str, analyzer: Analyzer, is_prefix: bool, edits: u8) -> QueryWord {
        if analyzer.unstemmed() == analyzer {
            return QueryWord { terms: TermExpansion::new(form, is_prefix, edits), forms: None };
        }
        let forms = Some(TermExpansion::of_forms(form, is_prefix, edits));
        QueryWord {
            terms: TermExpansion::new(&analyzer.term_of_form(form), false, edits),
            forms: forms.filter(TermExpansion::has_expansions),
        }
    }

    /// Returns the parts that can match other words, the terms first.
    pub fn expansions(&self) -> impl Iterator<Item = &TermExpansion> {
        std::iter::once(&self.terms).chain(&self.forms).filter(|part| part.has_expansions())
    }
}

impl TextQuery {
    /// Checks a query for words in `field`.
    ///
    /// # Errors
    /// The field is not declared as text, the query contains no word, or too many that must all match, or `fuzzy_edits` is too large
    /// or combined with a phrase.
    pub fn new(
        spec: &CollectionSpec,
        field: &str,
        query: &str,
        match_mode: MatchMode,
        prefix_last: bool,
        fuzzy_edits: u32,
    ) -> Result<TextQuery, Violation> {
        let analyzer = check_text_field("text.field", field, spec)?;
        let edits = u8::try_from(fuzzy_edits).ok().filter(|edits| u32::from(*edits) <= FUZZY_EDITS_MAX);
        let edits =
            edits.ok_or_else(|| Violation::range("text.fuzzy_edits", 0, FUZZY_EDITS_MAX, fuzzy_edits))?;
        let is_phrase = match_mode == MatchMode::Phrase;
        if is_phrase && edits > 0 {
            return Err(Violation::new(
                "text.fuzzy_edits",
                format!("is {edits}, but a phrase allows no edits"),
            ));
        }
        let forms = query_words("text.query", query, analyzer.unstemmed(), match_mode, prefix_last)?;
        let last = forms.len() - 1;
        let mut words: Vec<QueryWord> = Vec::with_capacity(forms.len().min(TEXT_WORDS_MAX));
        let mut has_omitted_words = false;
        for (index, form) in forms.iter().enumerate() {
            // These terms match within longer words anyway, and are too short for edits.
            let word = if is_run_part(form) {
                QueryWord::new(form, analyzer, false, 0)
            } else {
                QueryWord::new(form, analyzer, prefix_last && index == last, edits)
            };
            if !is_phrase && words.contains(&word) {
                continue;
            }
            if words.len() == TEXT_WORDS_MAX {
                has_omitted_words = true;
                break;
            }
            words.push(word);
        }
        Ok(TextQuery { field: field.to_owned(), analyzer, words, has_omitted_words, match_mode })
    }
}

/// Returns the analyzer of a text field. Rejects fields that are not declared as text, because their words are not indexed.
pub fn check_text_field(location: &str, field: &str, spec: &CollectionSpec) -> Result<Analyzer, Violation> {
    if field.is_empty() {
        return Err(Violation::new(location, "is missing"));
    }
    check_path(location, field)?;
    let description = match spec.fields.get(field) {
        Some(kind) if kind.is_text() => return Ok(kind.analyzer()),
        Some(kind) => {
            format!(
                "`{field}` is declared as {}; full-text search needs a field declared as text",
                kind.name()
            )
        }
        None => format!("`{field}` is not declared; full-text search needs a field declared as text"),
    };
    Err(Violation::new(location, description))
}
