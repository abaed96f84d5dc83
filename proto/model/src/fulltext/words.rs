//! Splits a text into words.
//!
//! A run of letters and digits, with their marks, is a word. Scripts without spaces between words (Chinese,
//! Japanese, Thai and others) and Korean, which appends particles to words, need another way to find a word
//! within a run: the run has a word for each character and, in addition, one for each pair of adjacent
//! characters. This is the usual way to index these scripts, as in Lucene's `CJKBigramFilter`. A character is
//! a grapheme cluster: see [Unicode Standard Annex 29](https://www.unicode.org/reports/tr29/).
//!
//! Some words at an apostrophe are omitted and have no position: the `s` of `patient's`, Turkish suffixes
//! (`Ankara'da`), and elided articles and pronouns in French and Italian (`l'avion`).

use std::ops::Range;

use flotilla_meter as meter;
use unicode_normalization::char::is_combining_mark;
use unicode_normalization::{IsNormalized, is_nfkc_quick};
use unicode_segmentation::UnicodeSegmentation as _;

use crate::analyzer::{Analyzer, NativeRules, TATWEEL, is_accent, is_ignorable};
use crate::language::Language;
use crate::limits::TEXT_WORD_BYTES_MAX;

/// Maximum length of a short word, in characters without their marks. Version 0.1.0 indexed only short words.
const SHORT_WORD_CHARS_MAX: usize = 39;
/// Maximum size of a short word in bytes, with its marks.
const SHORT_WORD_BYTES_MAX: usize = SHORT_WORD_CHARS_MAX * 16;
/// Up to this offset, one charge covers all ASCII words of a text.
const SHORT_TEXT_BYTES: usize = 8 << 10;
pub(super) const APOSTROPHES: [char; 3] = ['\'', '’', '＇'];

/// A word in the text of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token<'a> {
    /// The word before stemming. Never empty.
    pub form: &'a str,
    /// The bytes of the written word in the text.
    pub range: Range<usize>,
    /// The number of words before it, or of characters in runs without spaces.
    pub position: u32,
    /// The relation of the word to its run.
    pub part: RunPart,
}

/// A word in a query: see [`Token`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryToken {
    /// The word before stemming. Never empty.
    pub form: String,
    /// The bytes of the written word in the query.
    pub range: Range<usize>,
    /// The number of words before it, or of characters in runs without spaces.
    pub position: u32,
    /// The relation of the word to its run.
    pub part: RunPart,
    /// Whether the word is too long to be indexed.
    pub is_too_long: bool,
}

/// The part of a word in a run of letters and digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunPart {
    /// The whole run, or a part of an identifier.
    Whole,
    /// A character of a run without spaces.
    Character {
        /// Whether it is the last character of the run.
        is_last: bool,
    },
    /// Two adjacent characters of a run without spaces. The pair has the position of the first one.
    Pair,
    /// A whole identifier. It has the position of its first part. Under native rules, its parts follow it.
    Compound,
}

/// A word as written.
pub(super) struct WordSpan {
    pub range: Range<usize>,
    pub position: u32,
    pub part: RunPart,
    /// True only if the written word equals its form.
    pub is_folded: bool,
}

/// Whether a word is too long to be indexed. A short word with many marks can exceed the limit: older
/// segments contain it.
#[inline]
pub(super) fn is_too_long(word: &str) -> bool {
    word.len() > TEXT_WORD_BYTES_MAX && !is_short(word)
}

fn is_short(word: &str) -> bool {
    let chars = word.chars().filter(|char| class_of(*char) != Some(CharClass::Mark));
    word.len() <= SHORT_WORD_BYTES_MAX && chars.count() <= SHORT_WORD_CHARS_MAX
}

/// Returns a query without the words that version 0.1.0 ignored. Returns `None` if the query contains no such
/// word.
pub fn without_long_words(query: &str) -> Option<String> {
    let mut shortened: Option<String> = None;
    let spans = Spans::new(query, NativeRules { is_legacy: true, ..NativeRules::PLAIN });
    for span in spans.filter(|span| !is_short(&query[span.range.clone()])) {
        let blanks = " ".repeat(span.range.len());
        shortened.get_or_insert_with(|| query.to_owned()).replace_range(span.range, &blanks);
    }
    shortened
}

/// Converts a part of a word so that it is a part of the word's form. See [`hides_parts`] for the exceptions.
/// Returns an empty text if the part may belong to an omitted word.
pub fn fold_part(part: &str, analyzer: &Analyzer) -> String {
    let Analyzer::Native(rules) = analyzer else { return String::new() };
    let folded = fold_chars(part, *rules);
    let may_be_omitted = folded == "s" || elisions(*rules).iter().any(|word| word.contains(&folded));
    if may_be_omitted && !rules.is_legacy { String::new() } else { folded }
}

fn fold_chars(word: &str, rules: NativeRules) -> String {
    let mut folded = String::with_capacity(word.len());
    let mut buffer = String::new();
    for char in word.chars() {
        rules.fold_into(char.encode_utf8(&mut [0; 4]), &mut buffer);
        folded.push_str(&buffer);
    }
    folded
}

/// Returns whether the forms of the text's words may lack some of its parts. If not, each run of letters and
/// digits in the text, converted by [`fold_part`], is empty or a part of the form of a word.
pub fn hides_parts(text: &str, analyzer: &Analyzer) -> bool {
    let Analyzer::Native(rules) = analyzer else { return true };
    if rules.language == Some(Language::Turkish) && !rules.is_legacy && text.contains(APOSTROPHES) {
        return true;
    }
    // A word that is too long covers a whole block.
    let (blocks, _) = text.as_bytes().as_chunks::<{ TEXT_WORD_BYTES_MAX / 2 }>();
    if text.is_ascii() && blocks.iter().all(|block| block.contains(&b' ')) {
        return false;
    }
    let mut form = String::new();
    Spans::new(text, *rules).any(|span| {
        let word = &text[span.range];
        is_too_long(word)
            || !span.is_folded
                && (matches!(span.part, RunPart::Character { .. })
                    || is_run_part(word)
                    || !has_separate_chars(word) && folds_differently(word, *rules, &mut form))
    })
}

/// Returns whether the form of a word differs from the word folded character by character. `form` is a
/// buffer.
fn folds_differently(word: &str, rules: NativeRules, form: &mut String) -> bool {
    rules.fold_into(word, form);
    *form != fold_chars(word, rules)
}

/// Returns true only if the characters of the word do not affect each other, so that its form consists of
/// their forms. This is faster than a comparison, and true for most words.
fn has_separate_chars(word: &str) -> bool {
    word.is_ascii()
        || is_nfkc_quick(word.chars()) == IsNormalized::Yes
            && !word.chars().any(|char| is_combining_mark(char) || is_ignorable(char) || is_accent(char))
}

/// Whether a term is a character or a pair of characters from a run without spaces.
pub(crate) fn is_run_part(term: &str) -> bool {
    term.chars().next().is_some_and(is_unspaced)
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
        char if !is_letter_or_digit(char) => None,
        char if is_unspaced(char) => Some(CharClass::Unspaced),
        _ => Some(CharClass::Spaced),
    }
}

/// Charges the lookup in Unicode's tables, because a single word or gap can fill a whole text.
#[inline]
pub(super) fn is_letter_or_digit(char: char) -> bool {
    if char.is_ascii() {
        return char.is_ascii_alphanumeric();
    }
    meter::charge(20);
    char.is_alphanumeric()
}

/// Whether the character belongs to a block of Thai, Lao, Myanmar, Khmer, Korean, Japanese or Chinese.
pub(super) fn is_unspaced(char: char) -> bool {
    matches!(
        char,
        '\u{e00}'..='\u{eff}' | '\u{1000}'..='\u{109f}' | '\u{1100}'..='\u{11ff}' | '\u{1780}'..='\u{17ff}'
            | '\u{3005}'..='\u{3007}' | '\u{3040}'..='\u{31ff}' | '\u{3400}'..='\u{4dbf}' | '\u{4e00}'..='\u{9fff}'
            | '\u{a960}'..='\u{a97f}' | '\u{a9e0}'..='\u{a9ff}' | '\u{aa60}'..='\u{aa7f}' | '\u{ac00}'..='\u{d7ff}'
            | '\u{f900}'..='\u{faff}' | '\u{ff66}'..='\u{ffdc}' | '\u{1b000}'..='\u{1b16f}' | '\u{20000}'..='\u{3ffff}'
    )
}

/// Returns the words that the language omits before an apostrophe.
pub(super) fn elisions(rules: NativeRules) -> &'static [&'static str] {
    const FRENCH: &[&str] = &["c", "d", "j", "l", "m", "n", "qu", "s", "t"];
    const ITALIAN: &[&str] =
        &["all", "c", "d", "dall", "dell", "l", "m", "nell", "s", "sull", "t", "un", "v"];
    match rules.language {
        Some(Language::French) => FRENCH,
        Some(Language::Italian) => ITALIAN,
        _ => &[],
    }
}

/// Returns the length of the run at the start of `text`, in bytes. It ends before a character of another
/// class, except for marks.
fn run_len(text: &str, class: CharClass) -> usize {
    let end = text.find(|char| class_of(char).is_none_or(|other| other != class && other != CharClass::Mark));
    end.unwrap_or(text.len())
}

fn is_spaced(char: char) -> bool {
    class_of(char) == Some(CharClass::Spaced)
}

/// Returns the length of the identifier at the start of `text`, in bytes: runs with underscores between them,
/// and a final `++` or `#`.
fn identifier_len(text: &str) -> usize {
    let mut rest = &text[run_len(text, CharClass::Spaced)..];
    while let Some(next) = Some(rest.trim_start_matches('_')).filter(|next| next.starts_with(is_spaced)) {
        rest = &next[run_len(next, CharClass::Spaced)..];
    }
    // A version can follow (`C++17`), but no word (`page#top`).
    let after_symbol = rest.strip_prefix("++").or_else(|| rest.strip_prefix('#'));
    let after_symbol =
        after_symbol.filter(|after| !after.starts_with(|char| is_spaced(char) && !char.is_numeric()));
    text.len() - after_symbol.unwrap_or(rest).len()
}

/// Returns the length of the first part of an identifier, in bytes: `camel` of `camelCase`, and `XML` of
/// `XMLParser`.
fn first_part_len(identifier: &str) -> usize {
    let mut chars = identifier.char_indices().filter(|(_, char)| class_of(*char) != Some(CharClass::Mark));
    let mut follows_lower_case = false;
    while let Some((offset, char)) = chars.next() {
        if !is_letter_or_digit(char) {
            return offset;
        }
        if offset > 0 && char.is_uppercase() {
            let mut lower_case = chars.clone().map(|(_, next)| next).take_while(|next| next.is_lowercase());
            // The plural of an abbreviation, such as `URLs`, is one part.
            let starts_word =
                lower_case.next().is_some_and(|next| next != 's' || lower_case.next().is_some());
            if follows_lower_case || starts_word {
                return offset;
            }
        }
        follows_lower_case = char.is_lowercase();
    }
    identifier.len()
}

/// Iterates over the words of a text under native rules, including those that are too long.
pub(super) struct Spans<'a> {
    text: &'a str,
    rules: NativeRules,
    /// The end of the last word, or the start of the next part of the current run.
    offset: usize,
    position: u32,
    /// The end of the last run with several parts.
    run_end: usize,
    /// Whether that run has no spaces between words. Otherwise it is an identifier.
    is_unspaced: bool,
    /// The pair that follows its first character.
    pair: Option<WordSpan>,
}

impl<'a> Spans<'a> {
    pub fn new(text: &'a str, rules: NativeRules) -> Spans<'a> {
        meter::charge(20 + 4 * text.len());
        Spans { text, rules, offset: 0, position: 0, run_end: 0, is_unspaced: false, pair: None }
    }

    /// Returns the next word if it is in ASCII and no special rule can apply to it.
    #[inline(always)]
    fn next_plain(&mut self) -> Option<WordSpan> {
        let bytes = self.text.as_bytes();
        let start = self.offset + bytes[self.offset..].iter().position(|byte| !is_plain_separator(*byte))?;
        let mut end = start;
        let mut is_folded = true;
        loop {
            let (len, is_lower_case) = leading_letters(&bytes[end..]);
            is_folded &= is_lower_case;
            end += len;
            if len < BLOCK_BYTES {
                break;
            }
        }
        self.offset = start;
        let next = bytes.get(end).copied().unwrap_or(b' ');
        let may_have_parts = self.rules.splits_identifiers && (!is_folded || b"_+#".contains(&next));
        if !next.is_ascii() || next == b'\'' || may_have_parts {
            return None;
        }
        Some(WordSpan { is_folded, ..self.advance(end - start, RunPart::Whole) })
    }

    /// Returns the word in the next `len` bytes, and continues after it.
    #[inline]
    fn advance(&mut self, len: usize, part: RunPart) -> WordSpan {
        let span = self.span(len, part);
        self.offset += len;
        self.position = self.position.saturating_add(1);
        span
    }

    #[inline]
    fn span(&self, len: usize, part: RunPart) -> WordSpan {
        WordSpan { range: self.offset..self.offset + len, position: self.position, part, is_folded: false }
    }

    /// Returns the next word of any kind.
    fn next_word(&mut self) -> Option<WordSpan> {
        if self.offset < self.run_end && self.is_unspaced {
            return self.pair.take().or_else(|| self.next_character(RunPart::Character { is_last: true }));
        }
        loop {
            meter::charge(30);
            self.offset += self.text[self.offset..].find(is_letter_or_digit)?;
            if self.offset < self.run_end {
                let len = first_part_len(&self.text[self.offset..self.run_end]);
                return Some(self.advance(len, RunPart::Whole));
            }
            let rest = &self.text[self.offset..];
            self.is_unspaced = rest.starts_with(|char| class_of(char) == Some(CharClass::Unspaced));
            if self.is_unspaced {
                self.run_end = self.offset + run_len(rest, CharClass::Unspaced);
                return self.next_character(RunPart::Whole);
            }
            let is_code = self.rules.splits_identifiers;
            let len = if is_code { identifier_len(rest) } else { run_len(rest, CharClass::Spaced) };
            if self.omits(len) {
                self.offset += len;
            } else if is_code && first_part_len(&rest[..len]) < len {
                self.run_end = self.offset + len;
                return Some(self.span(len, RunPart::Compound));
            } else {
                return Some(self.advance(len, RunPart::Whole));
            }
        }
    }

    /// Returns the next character of a run without spaces. If it ends the run, it has the part `last_part`.
    fn next_character(&mut self, last_part: RunPart) -> Option<WordSpan> {
        let mut char_lens = self.text[self.offset..self.run_end].graphemes(true).map(str::len);
        let first = char_lens.next()?;
        self.pair = char_lens.next().map(|second| self.span(first + second, RunPart::Pair));
        let part = if self.pair.is_some() { RunPart::Character { is_last: false } } else { last_part };
        Some(self.advance(first, part))
    }

    /// Returns whether the rules omit the word in the next `len` bytes.
    fn omits(&self, len: usize) -> bool {
        if self.rules.is_legacy {
            return false;
        }
        let (before, rest) = self.text.split_at(self.offset);
        let (word, after) = rest.split_at(len);
        let is_suffix = before.strip_suffix(APOSTROPHES).is_some_and(|head| {
            let letters = head.chars().rev().take(2).map_while(class_of).count();
            // After a single letter, the apostrophe belongs to a name such as `O'Brien`.
            let is_turkish_suffix = self.rules.language == Some(Language::Turkish)
                && (letters > 1 || head.ends_with(char::is_numeric));
            is_turkish_suffix
                || word.eq_ignore_ascii_case("s") && (letters > 0 || head.ends_with(['.', '+', '#', ')']))
        });
        let is_elided = after.strip_prefix(APOSTROPHES).is_some_and(|next| next.starts_with(is_spaced))
            && elisions(self.rules).iter().any(|elision| word.eq_ignore_ascii_case(elision));
        is_suffix || is_elided || word.chars().all(|char| char == TATWEEL)
    }
}

/// Number of bytes that [`leading_letters`] tests at once.
const BLOCK_BYTES: usize = 16;

/// Counts the ASCII letters and digits at the start of the first block, and returns whether none of them is
/// in upper case.
///
/// Tests all bytes in one integer, because the processor would mispredict the end of a loop once per word.
#[inline(always)]
fn leading_letters(bytes: &[u8]) -> (usize, bool) {
    const EACH: u128 = u128::MAX / 0xff;
    /// Sets the high bit of each byte that is in the range. The bytes must have 7 bits.
    #[inline]
    fn in_range(block: u128, first: u8, last: u8) -> u128 {
        (block + EACH * u128::from(0x80 - first)) & !(block + EACH * u128::from(0x7f - last))
    }
    let block = u128::from_le_bytes(bytes.first_chunk().copied().unwrap_or_else(|| {
        let mut padded = [0; BLOCK_BYTES];
        padded[..bytes.len()].copy_from_slice(bytes);
        padded
    }));
    // Lower case letters and digits have the bit 0x20, and upper case letters do not.
    let ascii = block & (EACH * 0x7f);
    let letters = in_range(ascii | (EACH * 0x20), b'a', b'z') | in_range(ascii, b'0', b'9');
    let len = ((block | !letters) & (EACH * 0x80)).trailing_zeros() / 8;
    (len as usize, (!block & (EACH * 0x20)).trailing_zeros() / 8 >= len)
}

#[inline]
fn is_plain_separator(byte: u8) -> bool {
    byte == b' ' || byte.is_ascii() && !byte.is_ascii_alphanumeric() && byte != b'\''
}

impl Iterator for Spans<'_> {
    type Item = WordSpan;

    #[inline(always)]
    fn next(&mut self) -> Option<WordSpan> {
        if self.offset > SHORT_TEXT_BYTES {
            meter::charge(10);
        }
        if self.offset >= self.run_end
            && let Some(span) = self.next_plain()
        {
            return Some(span);
        }
        self.next_word()
    }
}
