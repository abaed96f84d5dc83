//! Converts texts to tokens, under the rules of any analyzer.

use flotilla_meter as meter;

use super::qdrant_tokenizer::QdrantTokenizer;
use super::words::{QueryToken, Spans, Token, is_too_long};
use crate::analyzer::{Analyzer, NativeRules};

/// Splits the texts of records. Reuses its buffers from one text to the next.
pub struct Tokenizer(TokenizerState);

enum TokenizerState {
    Native { rules: NativeRules, buffer: String },
    Qdrant(Box<QdrantTokenizer>),
}

impl Tokenizer {
    /// Creates a tokenizer. Allocates nothing under native rules.
    pub fn new(analyzer: &Analyzer) -> Tokenizer {
        Tokenizer(match analyzer {
            Analyzer::Native(rules) => TokenizerState::Native { rules: *rules, buffer: String::new() },
            Analyzer::Qdrant(rules) => TokenizerState::Qdrant(Box::new(QdrantTokenizer::new(rules.clone()))),
        })
    }

    /// Calls `visit` with each indexed word of one text. Positions ascend from 0, and several words can share
    /// one.
    #[inline]
    pub fn for_each(&mut self, text: &str, mut visit: impl FnMut(Token<'_>)) {
        match &mut self.0 {
            TokenizerState::Qdrant(tokenizer) => tokenizer.for_each(text, visit),
            TokenizerState::Native { rules, buffer } => {
                for span in Spans::new(text, *rules) {
                    let mut form = &text[span.range.clone()];
                    if is_too_long(form) {
                        continue;
                    }
                    if !span.is_folded {
                        write_form(*rules, form, buffer);
                        form = buffer;
                    }
                    visit(Token { form, range: span.range, position: span.position, part: span.part });
                }
            }
        }
    }
}

/// In a run without spaces, an invisible character can be a word of its own. It has a position, so phrases
/// need a form for it: a soft hyphen, which no other form contains.
fn write_form(rules: NativeRules, word: &str, form: &mut String) {
    rules.fold_into(word, form);
    if form.is_empty() {
        form.push('\u{ad}');
    }
}

impl Analyzer {
    /// Returns the words of a query, including those that are too long to be indexed.
    pub fn query_tokens(&self, text: &str) -> Vec<QueryToken> {
        let rules = match self {
            Analyzer::Native(rules) => *rules,
            Analyzer::Qdrant(rules) => return QdrantTokenizer::new(rules.clone()).query_tokens(text),
        };
        let tokens = Spans::new(text, rules).map(|span| {
            meter::charge(80);
            let word = &text[span.range.clone()];
            let mut form = String::new();
            write_form(rules, word, &mut form);
            QueryToken {
                form,
                range: span.range,
                position: span.position,
                part: span.part,
                is_too_long: is_too_long(word),
            }
        });
        tokens.collect()
    }
}
