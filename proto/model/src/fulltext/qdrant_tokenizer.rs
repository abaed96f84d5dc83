//! Converts texts to the same terms as Qdrant, according to [`QdrantRules`].
//!
//! A word that the rules drop has no position, so a phrase matches across stop words. The prefixes of a word
//! have the position of the word, and a joined identifier has that of its first part.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use flotilla_meter as meter;
use qdrant_rust_stemmers::Stemmer;
use unicode_normalization::UnicodeNormalization as _;
use unicode_normalization::char::is_combining_mark;
use unicode_segmentation::UnicodeSegmentation as _;

use super::words::{is_letter_or_digit, is_unspaced};
use super::{QueryToken, RunPart, Token};
use crate::analyzer::is_accent;
use crate::limits::TEXT_WORD_BYTES_MAX;
use crate::qdrant_rules::{QdrantRules, QdrantSplit, stemmer_of};
use crate::stop_lists::stop_list;

/// Maximum number of cached stems. Frequent words occur early, so a full cache needs no eviction.
const CACHED_STEMS_MAX: usize = 32_768;

/// Converts texts to tokens. The form of a token is its term.
pub struct QdrantTokenizer {
    rules: Arc<QdrantRules>,
    stop_lists: Vec<&'static HashSet<&'static str>>,
    stemmer: Option<Stemmer>,
    stems: HashMap<String, String>,
    /// The term of the current word.
    term: String,
}

impl QdrantTokenizer {
    /// The rules must have passed [`QdrantRules::check`].
    pub fn new(rules: Arc<QdrantRules>) -> QdrantTokenizer {
        meter::charge(100 + 100 * rules.stop_languages.len());
        QdrantTokenizer {
            stop_lists: rules.stop_languages.iter().filter_map(|language| stop_list(language)).collect(),
            stemmer: rules.stemmer.as_deref().and_then(stemmer_of),
            stems: HashMap::new(),
            term: String::new(),
            rules,
        }
    }

    /// Visits the indexed tokens of a record's text.
    pub fn for_each(&mut self, text: &str, mut visit: impl FnMut(Token<'_>)) {
        self.tokenize(text, false, &mut |token| {
            if token.form.len() <= TEXT_WORD_BYTES_MAX {
                visit(token);
            }
        });
    }

    /// Returns the tokens of a query in order.
    pub fn query_tokens(&mut self, text: &str) -> Vec<QueryToken> {
        let mut tokens = Vec::new();
        self.tokenize(text, true, &mut |Token { form, range, position, part }| {
            let is_too_long = form.len() > TEXT_WORD_BYTES_MAX;
            tokens.push(QueryToken { form: form.to_owned(), range, position, part, is_too_long });
        });
        tokens
    }

    /// Visits all tokens of a query or a record's text, including those that are too long to be indexed.
    pub fn tokenize(&mut self, text: &str, is_query: bool, visit: &mut dyn FnMut(Token<'_>)) {
        meter::charge(2 * text.len());
        let rules = Arc::clone(&self.rules);
        let has_prefixes = rules.tokenizer == QdrantSplit::Prefix;
        let chars_min = rules.token_chars_min.map_or(1, |min| min.max(1) as usize);
        let chars_max = rules.token_chars_max.map_or(usize::MAX, |max| max as usize);
        let mut position = 0_u32;
        split(text, &rules, &mut |range, part| {
            meter::charge(40 + 5 * range.len() + 20 * self.stop_lists.len());
            self.fold(&text[range.clone()]);
            // Characters and their pairs replace a dictionary. The rules for words do not apply to them.
            if matches!(part, RunPart::Whole | RunPart::Compound) {
                // In a query, `the` can be the prefix of `theory`.
                if !(has_prefixes && is_query) && self.is_stop_word() {
                    return;
                }
                self.stem();
                if has_prefixes && let Some((end, _)) = self.term.char_indices().nth(chars_max) {
                    self.term.truncate(end);
                }
                if !(chars_min..=chars_max).contains(&self.term.chars().count()) {
                    return;
                }
            }
            if has_prefixes && !is_query {
                let ends = self.term.char_indices().skip(chars_min).map(|(end, _)| end);
                for end in ends.take_while(|end| *end <= TEXT_WORD_BYTES_MAX) {
                    visit(Token { form: &self.term[..end], range: range.clone(), position, part });
                }
            }
            // A pair follows its first character, and a joined identifier precedes its first part.
            visit(Token {
                form: &self.term,
                range,
                position: position - u32::from(part == RunPart::Pair),
                part,
            });
            if !matches!(part, RunPart::Pair | RunPart::Compound) {
                position = position.saturating_add(1);
            }
        });
    }

    /// Sets the term to `word`, without the distinctions that the rules ignore.
    fn fold(&mut self, word: &str) {
        let is_multilingual = self.rules.tokenizer == QdrantSplit::Multilingual;
        self.term.clear();
        if self.rules.tokenizer == QdrantSplit::Code {
            self.term.extend(word.split('_'));
        } else if is_multilingual && !word.is_ascii() && !word.starts_with(needs_dictionary) {
            // Qdrant also decomposes `й` and `ё`, but keeps their marks.
            let is_cyrillic = word.starts_with(|char| matches!(char, '\u{400}'..='\u{52f}'));
            let chars = word.nfkd().inspect(|_| meter::charge(20));
            self.term.extend(chars.filter(|char| is_cyrillic || !is_accent(*char)));
        } else {
            self.term.push_str(word);
        }
        if self.rules.folds_to_ascii && !self.term.is_ascii() {
            // Qdrant's table differs from Lucene's in three letters.
            let word = self.term.replace(['ǥ', 'ǧ'], "g");
            self.term = word.split('Ə').map(asciifolding::fold_to_ascii).collect::<Vec<_>>().join("Ə");
        }
        if self.rules.is_case_sensitive && !is_multilingual {
            return;
        }
        if self.term.is_ascii() {
            self.term.make_ascii_lowercase();
        } else if is_multilingual {
            for char in std::mem::take(&mut self.term).chars().flat_map(char::to_lowercase) {
                meter::charge(20);
                match char {
                    'ς' => self.term.push('σ'),
                    'æ' => self.term.push_str("ae"),
                    'œ' => self.term.push_str("oe"),
                    char => self.term.push(char),
                }
            }
        } else {
            self.term = self.term.to_lowercase();
        }
    }

    fn is_stop_word(&self) -> bool {
        let word = self.term.as_str();
        self.stop_lists.iter().any(|list| list.contains(word)) || self.rules.stop_words.contains(word)
    }

    fn stem(&mut self) {
        // The time of a stemmer can grow with the square of the word's length.
        let Some(stemmer) = self.stemmer.as_ref().filter(|_| self.term.len() <= TEXT_WORD_BYTES_MAX) else {
            return;
        };
        if let Some(stem) = self.stems.get(&self.term) {
            self.term.clone_from(stem);
            return;
        }
        meter::charge(300 + 20 * self.term.len());
        let stem = stemmer.stem(&self.term).into_owned();
        if self.stems.len() < CACHED_STEMS_MAX {
            self.stems.insert(self.term.clone(), stem.clone());
        }
        self.term = stem;
    }
}

/// Receives the byte range of each word.
type WordVisitor<'a> = dyn FnMut(Range<usize>, RunPart) + 'a;

fn split(text: &str, rules: &QdrantRules, visit: &mut WordVisitor<'_>) {
    let all = 0..text.len();
    match rules.tokenizer {
        QdrantSplit::Word | QdrantSplit::Prefix => {
            runs(text, all, is_letter_or_digit).for_each(|run| visit(run, RunPart::Whole));
        }
        QdrantSplit::Whitespace => {
            runs(text, all, |char| !char.is_whitespace()).for_each(|run| visit(run, RunPart::Whole));
        }
        QdrantSplit::Code => {
            for run in runs(text, all, |char| is_letter_or_digit(char) || char == '_') {
                split_identifier(text, run, !rules.is_case_sensitive, visit);
            }
        }
        QdrantSplit::Multilingual => {
            for run in runs(text, all, |char| is_letter_or_digit(char) || is_combining_mark(char)) {
                split_scripts(text, run, visit);
            }
        }
    }
}

/// Returns the byte ranges of the longest runs of accepted characters within a range of the text.
fn runs(
    text: &str,
    mut within: Range<usize>,
    accepts: impl Fn(char) -> bool,
) -> impl Iterator<Item = Range<usize>> {
    std::iter::from_fn(move || {
        let start = within.start + text[within.clone()].find(&accepts)?;
        within.start =
            text[start..within.end].find(|char| !accepts(char)).map_or(within.end, |len| start + len);
        Some(start..within.start)
    })
}

fn split_identifier(text: &str, identifier: Range<usize>, joins_parts: bool, visit: &mut WordVisitor<'_>) {
    // Literals such as `1_000` and `0xFF` have no parts.
    if text[identifier.clone()].starts_with(|char: char| char.is_ascii_digit()) {
        return visit(identifier, RunPart::Whole);
    }
    if joins_parts && text[identifier.clone()].trim_matches('_').contains('_') {
        visit(identifier.clone(), RunPart::Compound);
    }
    for mut rest in runs(text, identifier, |char| char != '_') {
        if joins_parts && first_case_change(&text[rest.clone()]).is_some() {
            visit(rest.clone(), RunPart::Compound);
        }
        while let Some(len) = first_case_change(&text[rest.clone()]) {
            visit(rest.start..rest.start + len, RunPart::Whole);
            rest.start += len;
        }
        visit(rest, RunPart::Whole);
    }
}

/// Returns the byte offset of the second part of a name such as `parseHTTP` or `XMLParser`.
fn first_case_change(name: &str) -> Option<usize> {
    name.match_indices(char::is_uppercase).find_map(|(offset, capital)| {
        meter::charge(20);
        let previous = name[..offset].chars().next_back()?;
        let rest = &name[offset + capital.len()..];
        // A single `s` after an acronym is a plural, as in `IDs`.
        let rest = rest.trim_prefix('s');
        let starts_word = rest.starts_with(|char: char| !char.is_uppercase() && !char.is_numeric());
        (!previous.is_uppercase() || starts_word).then_some(offset)
    })
}

/// Whether Qdrant finds the words of the character's script with a dictionary. It splits Korean only at
/// spaces.
fn needs_dictionary(char: char) -> bool {
    is_unspaced(char) && !matches!(char, '\u{1100}'..='\u{11ff}' | '\u{ac00}'..='\u{d7ff}')
}

/// Separates the scripts without spaces from the other words of a run, and drops numbers.
fn split_scripts(text: &str, mut rest: Range<usize>, visit: &mut WordVisitor<'_>) {
    while !rest.is_empty() {
        meter::charge(20);
        let run = &text[rest.clone()];
        let has_characters = run.starts_with(needs_dictionary);
        let len = run.find(|char| needs_dictionary(char) != has_characters).unwrap_or(run.len());
        if has_characters && run[..len].graphemes(true).nth(1).is_some() {
            let mut characters = run[..len].grapheme_indices(true).peekable();
            while let Some((offset, character)) = characters.next() {
                let start = rest.start + offset;
                let end = start + character.len();
                visit(start..end, RunPart::Character { is_last: characters.peek().is_none() });
                if let Some((_, next)) = characters.peek() {
                    visit(start..end + next.len(), RunPart::Pair);
                }
            }
        } else if run[..len].contains(char::is_alphabetic) {
            visit(rest.start..rest.start + len, RunPart::Whole);
        }
        rest.start += len;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn plain(tokenizer: QdrantSplit) -> QdrantRules {
        QdrantRules { tokenizer, ..QdrantRules::default() }
    }

    fn in_language(language: &str) -> QdrantRules {
        QdrantRules {
            stop_languages: [language.into()].into(),
            stemmer: Some(language.into()),
            ..QdrantRules::default()
        }
    }

    /// Returns the tokens as `position:term`.
    fn tokens(rules: QdrantRules, text: &str) -> String {
        let mut found = Vec::new();
        QdrantTokenizer::new(rules.into())
            .for_each(text, |token| found.push(format!("{}:{}", token.position, token.form)));
        found.join(" ")
    }

    #[test]
    fn each_tokenizer_splits_by_its_rules() {
        for (split, text, expected) in [
            (QdrantSplit::Word, "It's a_b 3.14 数据库", "0:it 1:s 2:a 3:b 4:3 5:14 6:数据库"),
            (QdrantSplit::Whitespace, " It's\tC++ ", "0:it's 1:c++"),
            (QdrantSplit::Prefix, "Öl ab", "0:ö 0:öl 1:a 1:ab"),
            (QdrantSplit::Code, "XMLParser2Go", "0:xmlparser2go 0:xml 1:parser2 2:go"),
            (QdrantSplit::Code, "_a_userIDs::0x_FF", "0:auserids 0:a 1:userids 1:user 2:ids 3:0xff"),
            (QdrantSplit::Multilingual, "Café 404 v2数据", "0:cafe 1:v2 2:数 2:数据 3:据"),
        ] {
            assert_eq!(tokens(plain(split), text), expected);
        }
    }

    #[test]
    fn dropped_words_leave_no_gap() {
        assert_eq!(tokens(in_language("english"), "State of the art"), "0:state 1:art");
        let rules =
            QdrantRules { token_chars_min: Some(3), token_chars_max: Some(4), ..in_language("english") };
        assert_eq!(tokens(rules, "running added databases apples"), "0:run 1:appl");
    }

    #[test]
    fn stems_follow_the_rules_before_snowball_3() {
        assert_eq!(tokens(in_language("english"), "university added added"), "0:univers 1:ad 2:ad");
    }

    #[test]
    fn stop_lists_are_not_folded() {
        assert_eq!(tokens(in_language("german"), "für die Häuser"), "0:haus");
        let rules = QdrantRules { folds_to_ascii: true, ..in_language("german") };
        assert_eq!(tokens(rules, "für die Häuser"), "0:fur 1:haus");
    }

    #[test]
    fn prefix_query_is_truncated_and_keeps_stop_words() {
        let rules = QdrantRules {
            tokenizer: QdrantSplit::Prefix,
            token_chars_max: Some(4),
            ..in_language("english")
        };
        let tokens = QdrantTokenizer::new(rules.into()).query_tokens("the databases");
        assert_eq!(tokens.iter().map(|token| &token.form).collect::<Vec<_>>(), ["the", "data"]);
    }

    proptest! {
        #[test]
        fn terms_are_not_empty_and_positions_ascend(
            text in "([a-cA-Cs_1 ίσαετ数\u{e48}\u{301}]|\\PC){0,40}",
            language in prop::sample::select(vec!["english", "greek", "arabic", "turkish"]),
        ) {
            for tokenizer in QdrantSplit::ALL {
                let mut previous = 0;
                let rules = QdrantRules { tokenizer, ..in_language(language) };
                QdrantTokenizer::new(rules.into()).for_each(&text, |token| {
                    assert!(!token.form.is_empty() && token.position >= previous && text.get(token.range).is_some());
                    previous = token.position;
                });
            }
        }
    }
}
