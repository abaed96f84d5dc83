//! Full-text queries: from the input of a user to a [`TermQuery`].
//!
//! 1. `syntax` splits the input into parts: words, phrases and exclusions.
//! 2. `clauses` analyzes each part for each field, omits stop words and adds synonyms, also of similar words.
//! 3. `statistics` adds the counts of the partitions, and the words that match by a prefix or by edits.
//!
//! `to_filter` describes the same records by a filter, for totals, aggregations and orders by fields.

mod clauses;
mod statistics;
mod syntax;
mod to_filter;

use std::collections::BTreeSet;
use std::sync::Arc;

use self::clauses::ClauseBuilder;
pub use self::statistics::FieldCounts;
use crate::Violation;
use crate::fulltext::{
    FieldCombination, FieldTotals, MatchMode, QueryField, Role, StopWords, TermExpansion, TermQuery,
    query_words,
};
use crate::limits::{TEXT_QUERY_BYTES_MAX, TEXT_SYNONYM_WORDS_MAX, TEXT_WORD_BYTES_MAX, TEXT_WORDS_MAX};
use crate::schema::{CollectionSpec, TextField, check_max};

/// A field of a query.
#[derive(Clone, Debug)]
pub struct SearchedField<'a> {
    /// Dotted path.
    pub name: &'a str,
    /// See [`FieldCombination`].
    pub weight: f64,
    /// Its settings, with the overrides of the query.
    pub rules: TextField,
}

/// How to read the input of a query.
#[derive(Clone, Copy, Debug, Default)]
pub struct TextOptions {
    /// Which words a record must contain.
    pub match_mode: MatchMode,
    /// How the fields contribute to a score.
    pub combination: FieldCombination,
    /// The typing errors to accept in words outside of phrases and exclusions.
    pub fuzziness: Option<Fuzziness>,
    /// Share of the optional words that a record contains at least, 0 to 1.
    pub min_match: f32,
    /// Whether the last word also matches the words that start with it.
    pub is_last_prefix: bool,
    /// Whether the input has the syntax of a search box. Then no input is an error.
    pub has_syntax: bool,
    /// Whether stop words are ordinary words.
    pub keeps_stop_words: bool,
    /// Whether an input without words finds no records, instead of being an error.
    pub allows_no_words: bool,
}

/// The number of edits by which a word can differ from the typed one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fuzziness {
    /// The same for all words.
    Edits(u8),
    /// By the length of the word. Words with digits allow none, because a similar number is another number.
    Auto,
}

impl Fuzziness {
    fn edits(self, word: &str) -> u8 {
        match self {
            Fuzziness::Edits(edits) => edits,
            Fuzziness::Auto if word.contains(char::is_numeric) => 0,
            Fuzziness::Auto => match word.chars().count() {
                0..4 => 0,
                4..8 => 1,
                _ => 2,
            },
        }
    }
}

/// A part of the input that a query does not use as written.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("the text query {_variant}")]
pub enum TextWarning {
    /// The input has more than [`TEXT_QUERY_BYTES_MAX`] bytes.
    #[display(
        "has more than {TEXT_QUERY_BYTES_MAX} bytes: the search ignored all later words and exclusions"
    )]
    LongInput,
    /// The input has more than [`TEXT_WORDS_MAX`] words.
    #[display(
        "has more than {TEXT_WORDS_MAX} different words: the search used only the first ones. In Chinese, \
         Japanese, Korean and similar scripts, each pair of characters is a word"
    )]
    ManyWords,
    /// A word has more than [`TEXT_WORD_BYTES_MAX`] bytes.
    #[display("has a word of more than {TEXT_WORD_BYTES_MAX} bytes: the search used only the other words")]
    LongWord,
    /// The synonyms have more than [`TEXT_SYNONYM_WORDS_MAX`] words.
    #[display(
        "has synonyms of more than {TEXT_SYNONYM_WORDS_MAX} words: the search used only the first ones"
    )]
    ManySynonyms,
    /// The input names a declared field that the query does not search.
    #[display("does not search the field `{_0}`, so `{_0}:` is ordinary text")]
    OtherField(String),
    /// The input contains no words, or only excluded ones.
    #[display("contains no word to search for, so it finds no records")]
    NoWords,
}

/// An analyzed full-text query.
#[derive(Clone, Debug, PartialEq)]
pub struct TextQuery {
    /// Without statistics, and without the words that match by a prefix or by edits.
    pub terms: Arc<TermQuery>,
    /// The parts of the input that `terms` lacks.
    pub warnings: BTreeSet<TextWarning>,
    /// One for each clause.
    sources: Vec<ClauseSource>,
    /// One for each field.
    stop_words: Vec<Arc<StopWords>>,
}

/// The input behind a clause.
#[derive(Clone, Debug, Default, PartialEq)]
struct ClauseSource {
    /// For each variant, the text of each pattern.
    spellings: Vec<Vec<String>>,
    /// The further words that the last typed word matches. Terms precede forms.
    expansions: Vec<FieldExpansion>,
}

/// The words to look up in the dictionary of one field.
#[derive(Clone, Debug, PartialEq)]
struct FieldExpansion {
    /// The position of the field.
    field: usize,
    words: TermExpansion,
    /// The words rank as if they had this number of further edits.
    penalty: u8,
}

impl TextQuery {
    /// Analyzes `input` for some fields of `spec`.
    ///
    /// # Errors
    /// Only without the syntax of a search box: the input is too long or contains no word. If all words must
    /// match, also if it contains too many, or one that is too long to be indexed.
    pub fn new(
        spec: &CollectionSpec,
        fields: Vec<SearchedField<'_>>,
        input: &str,
        options: TextOptions,
    ) -> Result<TextQuery, Violation> {
        let mut warnings = BTreeSet::new();
        let parts = if options.has_syntax {
            syntax::parse(input, spec, &fields, options, &mut warnings)
        } else {
            check_max("text.query", "bytes", TEXT_QUERY_BYTES_MAX, input.len())?;
            vec![syntax::InputPart::whole(input, options)]
        };
        let mut built = ClauseBuilder::build(&fields, &parts, options);
        if !built.has_searched_word() {
            built = ClauseBuilder::build(&fields, &parts, TextOptions { keeps_stop_words: true, ..options });
        }
        warnings.append(&mut built.warnings);
        let has_words = built.clauses.iter().any(|clause| clause.role != Role::Excluded);
        let needs_check = if has_words {
            options.match_mode != MatchMode::Any || options.is_last_prefix
        } else {
            !options.allows_no_words || warnings.contains(&TextWarning::LongWord)
        };
        if needs_check && !options.has_syntax {
            for field in &fields {
                query_words(
                    "text.query",
                    input,
                    &field.rules.analyzer,
                    options.match_mode,
                    options.is_last_prefix,
                )?;
            }
        }
        warnings.extend((!has_words).then_some(TextWarning::NoWords));
        let ClauseBuilder { clauses, sources, .. } = built;
        let optional = clauses.iter().filter(|clause| clause.role == Role::Optional).count();
        let terms = TermQuery {
            fields: fields.iter().map(SearchedField::to_query_field).collect(),
            clauses,
            matches_min: matches_min(options.min_match, optional),
            combination: options.combination,
        };
        let stop_words = fields
            .into_iter()
            .map(|field| if options.keeps_stop_words { Arc::default() } else { field.rules.stop_words })
            .collect();
        Ok(TextQuery { terms: Arc::new(terms), warnings, sources, stop_words })
    }

    /// Whether the query contains a word that is not excluded.
    pub fn has_words(&self) -> bool {
        !self.warnings.contains(&TextWarning::NoWords)
    }

    /// Whether a word also matches by a prefix or by edits, so that a search needs the dictionaries first.
    pub fn has_expansions(&self) -> bool {
        self.sources.iter().any(|source| !source.expansions.is_empty())
    }
}

impl SearchedField<'_> {
    fn to_query_field(&self) -> QueryField {
        QueryField {
            name: self.name.to_owned(),
            analyzer: self.rules.analyzer.clone(),
            weight: self.weight,
            k1: self.rules.k1,
            b: self.rules.b,
            totals: FieldTotals::default(),
        }
    }
}

fn matches_min(share: f32, optional: usize) -> u16 {
    // The nearest float can be below a share such as 0.7.
    let count = (f64::from(share) * optional as f64 + 1e-4) as u16;
    count.max(u16::from(share > 0.0 && optional > 0))
}

#[cfg(test)]
mod tests;
