//! tantivy tokenizers for text fields. They split texts with [`flotilla_model::fulltext`], so that the index contains exactly the
//! terms that filters and queries look up.
//!
//! Most words occur repeatedly, and a cached stem takes 10 % of the time of computing it.

use flotilla_model::fulltext::{Analyzer, WordSpan, words};
use flotilla_model::schema::FieldType;
use rustc_hash::FxHashMap;
use tantivy::tokenizer::{TextAnalyzer, Token, TokenStream, Tokenizer, TokenizerManager};

/// Maximum number of words in a cache, and maximum length of a cached word in bytes.
const CACHED_TERMS_MAX: usize = 16_384;
const CACHED_WORD_BYTES_MAX: usize = 48;

/// Returns tantivy's own analyzers, and those for the terms and the forms of each type of text field.
pub(super) fn analyzers() -> TokenizerManager {
    let analyzers = TokenizerManager::default();
    for analyzer in Analyzer::all().flat_map(|analyzer| [analyzer, analyzer.unstemmed()]) {
        let tokenizer = WordTokenizer(TermCache::new(analyzer));
        analyzers.register(&tokenizer_name(analyzer), TextAnalyzer::from(tokenizer));
    }
    analyzers
}

/// Returns the name of the tokenizer for an analyzer. Segments store it.
pub(super) fn tokenizer_name(analyzer: Analyzer) -> String {
    let suffix = if analyzer.is_unstemmed { "/unstemmed" } else { "" };
    format!("{}{suffix}", FieldType::text(analyzer).name())
}

#[derive(Clone)]
struct WordTokenizer(TermCache);

struct WordTokenStream<'a> {
    words: Box<dyn Iterator<Item = WordSpan<'a>> + 'a>,
    cache: &'a mut TermCache,
    token: Token,
}

/// Converts words to terms, and caches those that take time.
#[derive(Clone, Debug)]
pub(crate) struct TermCache {
    analyzer: Analyzer,
    terms: FxHashMap<Box<str>, Box<str>>,
}

impl TermCache {
    /// Creates an empty cache.
    pub fn new(analyzer: Analyzer) -> TermCache {
        TermCache { analyzer, terms: FxHashMap::default() }
    }

    /// Writes the term of `word` to `term`, like [`Analyzer::term_into`].
    pub fn term_into(&mut self, word: &str, term: &mut String) {
        if self.analyzer.language.is_none() && word.is_ascii() {
            self.analyzer.term_into(word, term);
        } else if let Some(cached) = self.terms.get(word) {
            term.clear();
            term.push_str(cached);
        } else {
            self.analyzer.term_into(word, term);
            if self.terms.len() < CACHED_TERMS_MAX && word.len() <= CACHED_WORD_BYTES_MAX {
                self.terms.insert(word.into(), term.as_str().into());
            }
        }
    }
}

impl Tokenizer for WordTokenizer {
    type TokenStream<'a> = WordTokenStream<'a>;

    fn token_stream<'a>(&'a mut self, text: &'a str) -> WordTokenStream<'a> {
        WordTokenStream { words: Box::new(words(text)), cache: &mut self.0, token: Token::default() }
    }
}

impl TokenStream for WordTokenStream<'_> {
    fn advance(&mut self) -> bool {
        let Some(word) = self.words.next() else { return false };
        self.cache.term_into(word.text, &mut self.token.text);
        self.token.offset_from = word.offset;
        self.token.offset_to = word.range().end;
        self.token.position = word.position as usize;
        true
    }

    fn token(&self) -> &Token {
        &self.token
    }

    fn token_mut(&mut self) -> &mut Token {
        &mut self.token
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::fulltext::Language;

    use super::*;

    #[test]
    fn cached_term_is_the_same() {
        let long = "internationalizations".repeat(13);
        let text = format!("Running runs disks, running DISKS; {long} disk {long}");
        let mut analyzer = analyzers().get("text:english").unwrap();
        let mut stems = || {
            let mut found = Vec::new();
            analyzer.token_stream(&text).process(&mut |token| found.push(token.text.clone()));
            found
        };
        let expected = ["run", "run", "disk", "run", "disk", "disk"];
        assert_eq!(stems(), expected);
        assert_eq!(stems(), expected);
        let mut cache = TermCache::new(Language::German.into());
        let mut term = String::new();
        for _ in 0..2 {
            cache.term_into("HÄUSER", &mut term);
            assert_eq!(term, "haus");
        }
    }
}
