//! The options with which Qdrant converts a text to terms. Text indexes of the Qdrant API and the model
//! `Qdrant/bm25` use them.

use std::collections::BTreeSet;

use qdrant_rust_stemmers::{Algorithm, Stemmer};
use serde::{Deserialize, Serialize};

use crate::Violation;
use crate::checks::{check_max, check_path};
use crate::limits::QDRANT_STOP_WORDS_BYTES_MAX;
use crate::stop_lists::stop_list;

/// How a text is split into words.
///
/// Stored as the index of the variant: add new ones at the end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QdrantSplit {
    /// At each character that is no letter or number.
    #[default]
    Word,
    /// At white space.
    Whitespace,
    /// Like `Word`. A record also contains each prefix of its terms.
    Prefix,
    /// Like `Word`, and at changes of case. The joined parts of an identifier are an additional term.
    Code,
    /// Like `Word`, without numbers, case and accents. Scripts without spaces have characters and their pairs
    /// as terms.
    Multilingual,
}

impl QdrantSplit {
    /// All variants, in the order of their stored indexes.
    pub const ALL: [QdrantSplit; 5] =
        [Self::Word, Self::Whitespace, Self::Prefix, Self::Code, Self::Multilingual];

    /// Returns the name in Qdrant's option `tokenizer`.
    pub fn name(self) -> &'static str {
        match self {
            QdrantSplit::Word => "word",
            QdrantSplit::Whitespace => "whitespace",
            QdrantSplit::Prefix => "prefix",
            QdrantSplit::Code => "code",
            QdrantSplit::Multilingual => "multilingual",
        }
    }

    /// The inverse of [`QdrantSplit::name`].
    pub fn from_name(name: &str) -> Option<QdrantSplit> {
        QdrantSplit::ALL.into_iter().find(|split| split.name() == name)
    }
}

/// Qdrant's text options, in the order in which they apply. The defaults are those of a text index.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct QdrantRules {
    /// How a text is split into words.
    pub tokenizer: QdrantSplit,
    /// Whether Latin letters and some symbols are replaced by ASCII, as in Lucene's `ASCIIFoldingFilter`.
    pub folds_to_ascii: bool,
    /// If not, words are converted to lower case.
    pub is_case_sensitive: bool,
    /// The names of built-in stop word lists, such as `english`.
    pub stop_languages: BTreeSet<String>,
    /// Additional stop words. They are in lower case unless the rules are case-sensitive.
    pub stop_words: BTreeSet<String>,
    /// The language of the stemmer, such as `english`. It follows the Snowball rules from before version 3.
    pub stemmer: Option<String>,
    /// Stems with fewer characters are dropped.
    pub token_chars_min: Option<u32>,
    /// Stems with more characters are dropped, or truncated by [`QdrantSplit::Prefix`].
    pub token_chars_max: Option<u32>,
    /// Whether the Qdrant API accepts `text` queries in the field.
    pub has_scoring: bool,
    /// Only reported to clients: each text index supports phrases.
    pub has_phrase_matching: bool,
    /// The dotted path of a list around the field. Conditions of the Qdrant API then test each element alone.
    pub nested: Option<String>,
}

impl QdrantRules {
    /// Rejects unknown languages, invalid stop words and an empty range of lengths. Errors use Qdrant's names
    /// of the options.
    pub fn check(&self) -> Result<(), Violation> {
        if let Some(language) = self.stop_languages.iter().find(|language| stop_list(language).is_none()) {
            return Err(Violation::new("stopwords", format!("unsupported language: {language:?}")));
        }
        if let Some(language) = self.stemmer.as_ref().filter(|language| !QdrantRules::has_stemmer(language)) {
            return Err(Violation::new("stemmer", format!("unsupported language: {language:?}")));
        }
        self.nested.iter().try_for_each(|list| check_path("nested", list))?;
        let bytes: usize = self.stop_words.iter().map(String::len).sum();
        check_max("stopwords", "bytes", QDRANT_STOP_WORDS_BYTES_MAX, bytes)?;
        if !self.is_case_sensitive
            && let Some(word) = self.stop_words.iter().find(|word| **word != word.to_lowercase())
        {
            return Err(Violation::new("stopwords", format!("must be in lower case, got {word:?}")));
        }
        match self.token_chars_min.zip(self.token_chars_max) {
            Some((min, max)) if min > max => Err(Violation::new(
                "min_token_len",
                format!("{min} is greater than max_token_len, which is {max}"),
            )),
            _ => Ok(()),
        }
    }

    /// Returns whether `language` is a valid value of [`QdrantRules::stemmer`].
    pub fn has_stemmer(language: &str) -> bool {
        stemmer_of(language).is_some()
    }
}

pub(crate) fn stemmer_of(language: &str) -> Option<Stemmer> {
    Some(Stemmer::create(match language {
        "arabic" => Algorithm::Arabic,
        "armenian" => Algorithm::Armenian,
        "danish" => Algorithm::Danish,
        "dutch" => Algorithm::Dutch,
        "english" => Algorithm::English,
        "finnish" => Algorithm::Finnish,
        "french" => Algorithm::French,
        "german" => Algorithm::German,
        "greek" => Algorithm::Greek,
        "hungarian" => Algorithm::Hungarian,
        "italian" => Algorithm::Italian,
        "norwegian" => Algorithm::Norwegian,
        "portuguese" => Algorithm::Portuguese,
        "romanian" => Algorithm::Romanian,
        "russian" => Algorithm::Russian,
        "spanish" => Algorithm::Spanish,
        "swedish" => Algorithm::Swedish,
        "tamil" => Algorithm::Tamil,
        "turkish" => Algorithm::Turkish,
        _ => return None,
    }))
}
