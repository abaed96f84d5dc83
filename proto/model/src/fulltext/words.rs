//! Splits a text into words.
//!
//! A run of letters and digits, with their marks, is a word. Scripts without spaces between words (Chinese, Japanese, Thai and
//! others) and Korean, which appends particles to words, need another way to find a word within a run: the run has a word for
//! each character and, in addition, one for each pair of adjacent characters. This is the usual way to index these scripts, as in
//! Lucene's `CJKBigramFilter`. A character is a grapheme cluster: see
//! [Unicode Standard Annex 29](https://www.unicode.org/reports/tr29/).

use std::ops::Range;

use unicode_normalization::char::is_combining_mark;
use unicode_normalization::{IsNormalized, is_nfkc_quick};
use unicode_segmentation::UnicodeSegmentation as _;

use super::Analyzer;
use crate::analyzer::{is_accent, is_ignorable};
use crate::limits::TEXT_WORD_BYTES_MAX;

/// Maximum length of a short word, in characters without their marks. Version 0.1.0 indexed only short words.
const SHORT_WORD_CHARS_MAX: usize = 39;
/// Maximum size of a short word in bytes, with its marks.
const SHORT_WORD_BYTES_MAX: usize = SHORT_WORD_CHARS_MAX * 16;

/// A word in a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WordSpan<'a> {
    /// The word as written.
    pub text: &'a str,
    /// Byte offset in the text.
    pub offset: usize,
    /// Position: the number of runs before it, or of characters in runs without spaces.
    pub position: u32,
    /// Whether the word is a whole run or a character of it.
    pub part: RunPart,
}

/// The part of a word in a run of letters and digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunPart {
    /// The whole run.
    Whole,
    /// A character of a run without spaces.
    Character {
        /// Whether it is the last character of the run.
        is_last: bool,
    },
    /// Two adjacent characters of a run without spaces. The pair has the position of the first one.
    Pair,
}

impl WordSpan<'_> {
    /// Returns the byte range in the text.
    pub fn range(&self) -> Range<usize> {
        self.offset..self.offset + self.text.len()
    }

    /// Returns the indexed term: the word as the analyzer converts it.
    pub fn term(&self, analyzer: Analyzer) -> String {
        let mut term = String::with_capacity(self.text.len());
        analyzer.term_into(self.text, &mut term);
        term
    }

    /// Whether the word is too long to be indexed. A short word with many marks can exceed the limit: older segments contain it.
    pub(super) fn is_too_long(&self) -> bool {
        self.text.len() > TEXT_WORD_BYTES_MAX && !self.is_short()
    }

    fn is_short(&self) -> bool {
        let chars = self.text.chars().filter(|char| class_of(*char) != Some(CharClass::Mark));
        self.text.len() <= SHORT_WORD_BYTES_MAX && chars.count() <= SHORT_WORD_CHARS_MAX
    }
}

/// Returns a query without the words that version 0.1.0 ignored. Returns `None` if the query contains no such word.
pub fn without_long_words(query: &str) -> Option<String> {
    let mut shortened: Option<String> = None;
    for word in spans(query).filter(|word| !word.is_short()) {
        let blanks = " ".repeat(word.text.len());
        shortened.get_or_insert_with(|| query.to_owned()).replace_range(word.range(), &blanks);
    }
    shortened
}

/// Returns the words of a text in order.
pub fn words(text: &str) -> impl Iterator<Item = WordSpan<'_>> {
    spans(text).filter(|word| !word.is_too_long())
}

/// Returns the words of a text in order, including those that are too long.
pub(super) fn spans(text: &str) -> Spans<'_> {
    Spans { text, offset: 0, end: 0, position: 0, is_unspaced: false, pair: None }
}

/// Converts a part of a word so that it is a part of the word's form, which [`Analyzer::unstemmed`] defines. See [`hides_parts`]
/// for the exceptions.
pub fn fold_part(part: &str, analyzer: Analyzer) -> String {
    let analyzer = analyzer.unstemmed();
    let mut folded = String::with_capacity(part.len());
    let mut buffer = String::new();
    for char in part.chars() {
        analyzer.term_into(char.encode_utf8(&mut [0; 4]), &mut buffer);
        folded.push_str(&buffer);
    }
    folded
}

/// Returns whether the forms of the text's words may lack some of its parts. If not, each run of letters and digits in the text,
/// converted by [`fold_part`], is a part of the form of a word.
pub fn hides_parts(text: &str, analyzer: Analyzer) -> bool {
    if text.is_ascii() && text.len() <= TEXT_WORD_BYTES_MAX {
        return false;
    }
    let analyzer = analyzer.unstemmed();
    let mut form = String::new();
    spans(text).any(|word| {
        word.part != RunPart::Whole
            || word.text.chars().next().is_some_and(is_unspaced)
            || word.is_too_long()
            || !has_separate_chars(word.text) && folds_differently(word.text, analyzer, &mut form)
    })
}

/// Returns whether the term of a word differs from the word folded character by character. `form` is a buffer.
fn folds_differently(word: &str, analyzer: Analyzer, form: &mut String) -> bool {
    analyzer.term_into(word, form);
    *form != fold_part(word, analyzer)
}

/// Returns true only if the characters of the word do not affect each other, so that its form consists of their forms. This is
/// faster than a comparison, and true for most words.
fn has_separate_chars(word: &str) -> bool {
    word.is_ascii()
        || is_nfkc_quick(word.chars()) == IsNormalized::Yes
            && !word.chars().any(|char| is_combining_mark(char) || is_ignorable(char) || is_accent(char))
}

/// Whether a term is a character or a pair of characters from a run without spaces.
pub(crate) fn is_run_part(term: &str) -> bool {
    term.chars().next().is_some_and(is_unspaced)
}

/// Iterates over the words of a text.
pub(super) struct Spans<'a> {
    text: &'a str,
    /// Start of the next word.
    offset: usize,
    /// End of the current run.
    end: usize,
    position: u32,
    /// Whether the current run has no spaces between words.
    is_unspaced: bool,
    /// The pair that follows its first character.
    pair: Option<WordSpan<'a>>,
}

/// What a character means for the limits of a run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CharClass {
    /// A letter or a digit.
    Spaced,
    /// A letter of a script without spaces between words, or of Korean.
    Unspaced,
    /// Belongs to the character before it.
    Mark,
}

fn class_of(char: char) -> Option<CharClass> {
    match char {
        char if char.is_ascii() => char.is_ascii_alphanumeric().then_some(CharClass::Spaced),
        char if is_combining_mark(char) || is_ignorable(char) => Some(CharClass::Mark),
        char if !char.is_alphanumeric() => None,
        char if is_unspaced(char) => Some(CharClass::Unspaced),
        _ => Some(CharClass::Spaced),
    }
}

/// Whether the character belongs to a block of Thai, Lao, Myanmar, Khmer, Korean, Japanese or Chinese.
fn is_unspaced(char: char) -> bool {
    matches!(
        char,
        '\u{e00}'..='\u{eff}' | '\u{1000}'..='\u{109f}' | '\u{1100}'..='\u{11ff}' | '\u{1780}'..='\u{17ff}'
            | '\u{3005}'..='\u{3007}' | '\u{3040}'..='\u{31ff}' | '\u{3400}'..='\u{4dbf}' | '\u{4e00}'..='\u{9fff}'
            | '\u{a960}'..='\u{a97f}' | '\u{a9e0}'..='\u{a9ff}' | '\u{aa60}'..='\u{aa7f}' | '\u{ac00}'..='\u{d7ff}'
            | '\u{f900}'..='\u{faff}' | '\u{ff66}'..='\u{ffdc}' | '\u{1b000}'..='\u{1b16f}' | '\u{20000}'..='\u{3ffff}'
    )
}

impl<'a> Spans<'a> {
    /// Finds the next run. It ends before a character of another class, except for marks.
    fn next_run(&mut self) -> Option<()> {
        let rest = self.text.get(self.end..)?;
        let start = rest.find(char::is_alphanumeric)?;
        let mut chars = rest.get(start..)?.char_indices();
        let class = chars.next().and_then(|(_, first)| class_of(first));
        self.is_unspaced = class == Some(CharClass::Unspaced);
        let other = chars.find(|(_, char)| match class_of(*char) {
            None => true,
            Some(CharClass::Mark) => false,
            Some(class) => (class == CharClass::Unspaced) != self.is_unspaced,
        });
        let len = other.map_or(rest.len() - start, |(len, _)| len);
        self.offset = self.end + start;
        self.end = self.offset + len;
        Some(())
    }

    fn span(&self, len: usize, part: RunPart) -> Option<WordSpan<'a>> {
        let text = self.text.get(self.offset..self.offset + len)?;
        Some(WordSpan { text, offset: self.offset, position: self.position, part })
    }
}

impl<'a> Iterator for Spans<'a> {
    type Item = WordSpan<'a>;

    fn next(&mut self) -> Option<WordSpan<'a>> {
        if let Some(pair) = self.pair.take() {
            return Some(pair);
        }
        let is_start = self.offset >= self.end;
        if is_start {
            self.next_run()?;
        }
        let run = self.text.get(self.offset..self.end)?;
        let mut char_lens = run.graphemes(true).map(str::len);
        let (first, second) =
            if self.is_unspaced { (char_lens.next(), char_lens.next()) } else { (None, None) };
        let word = match (first, second) {
            (Some(first), Some(second)) => {
                self.pair = self.span(first + second, RunPart::Pair);
                self.span(first, RunPart::Character { is_last: false })
            }
            (Some(last), None) if !is_start => self.span(last, RunPart::Character { is_last: true }),
            _ => self.span(run.len(), RunPart::Whole),
        }?;
        self.offset += word.text.len();
        self.position = self.position.saturating_add(1);
        Some(word)
    }
}
