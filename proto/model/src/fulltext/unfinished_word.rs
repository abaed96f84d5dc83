//! The last word of a text that a user is still typing.
//!
//! Usually the form of such a word is a prefix of the finished form. This module contains the exceptions, in
//! which the next key removes the word, splits it, or changes its last character. They only affect queries,
//! so all stored terms remain valid.

use unicode_normalization::char::compose;

use super::words::{APOSTROPHES, elisions, is_run_part};
use super::{Analyzer, QueryToken, TermExpansion};
use crate::analyzer::is_accent;

/// Hangul syllables are ordered by their initial consonant, their vowel and their final consonant (The
/// Unicode Standard, 3.12).
const FIRST_SYLLABLE: u32 = 0xac00;
const FIRST_INITIAL: u32 = 0x1100;
const VOWELS: u32 = 21;
/// Including 0 for a syllable without one.
const FINALS: u32 = 28;
/// The vowels and the final consonants that a second key can extend, each with the last of its extensions,
/// which follow it.
const COMPOUND_VOWELS: [(u32, u32); 3] = [(8, 11), (13, 16), (18, 19)];
const COMPOUND_FINALS: [(u32, u32); 4] = [(1, 3), (4, 6), (8, 15), (17, 18)];

/// A word of a query that is a prefix.
pub(crate) struct UnfinishedWord<'a> {
    pub text: &'a str,
    /// A word of `text`.
    pub token: &'a QueryToken,
    pub analyzer: &'a Analyzer,
}

impl UnfinishedWord<'_> {
    /// Returns the words that it can become, and those within `edits`.
    pub fn completions(&self, edits: u8) -> TermExpansion {
        let form = self.token.form.as_str();
        // Normalization sorts the vowel signs of an Arabic or Hebrew letter, so the next one can precede
        // those typed so far.
        let letters = Some(form.trim_end_matches(is_accent)).filter(|letters| !letters.is_empty());
        let expansion = if self.analyzer.has_forms() { TermExpansion::of_forms } else { TermExpansion::new };
        let (start, last_char_max) = match (letters.unwrap_or(form), self.last_char_range()) {
            (start, None) => (start.to_owned(), None),
            (_, Some((first, last))) => (self.with_last_char(first), Some(last)),
        };
        expansion(&start, true, edits).with_last_char_max(last_char_max)
    }

    /// Whether its term already finds all longer words: a run without spaces has a term for each character
    /// and each pair.
    pub fn is_complete_term(&self) -> bool {
        // In Thai and similar scripts, which precede these blocks, a mark can still extend the character.
        self.analyzer.qdrant().is_none()
            && is_run_part(&self.token.form)
            && matches!(self.last_char(), '\u{3000}'..='\u{9fff}' | '\u{ac00}'..)
            && self.last_char_range().is_none()
    }

    /// Whether the next keys can turn it into an elision such as `l'`, which no index contains.
    pub fn may_be_elided(&self) -> bool {
        let Analyzer::Native(rules) = self.analyzer else { return false };
        let form = self.token.form.as_str();
        let has_apostrophe = self.after().strip_prefix(APOSTROPHES) == Some("");
        !rules.is_legacy
            && !self.before().ends_with(APOSTROPHES)
            && elisions(*rules).iter().any(|elision| {
                has_apostrophe && *elision == form || self.after().is_empty() && elision.starts_with(form)
            })
    }

    /// Returns the word without an end that the next key can take away from it.
    pub fn shortened(&self) -> Option<String> {
        let Analyzer::Native(rules) = self.analyzer else { return None };
        if !self.after().is_empty() {
            return None;
        }
        if let Some(syllable) = without_final_consonant(self.last_char()) {
            return Some(self.with_last_char(syllable));
        }
        if !rules.splits_identifiers {
            return None;
        }
        // `page#` becomes `page#top`, and `getXMLP` becomes `getXMLParser`. A first part needs no help: its
        // identifier is a word.
        let written = &self.text[self.token.range.clone()];
        let is_later_part = self.before().ends_with(|char: char| char.is_alphanumeric() || char == '_');
        let abbreviation = (written.trim_suffix('s').strip_suffix(char::is_uppercase))
            .filter(|start| is_later_part && !start.is_empty());
        written.strip_suffix('#').or(written.strip_suffix("++")).or(abbreviation).map(str::to_owned)
    }

    /// Returns the first and the last character that further keys can make of the last one, if it can change.
    fn last_char_range(&self) -> Option<(char, char)> {
        let last = self.last_char();
        if !self.after().is_empty() {
            None
        } else if self.text.ends_with(|char| matches!(char, '\u{ff76}'..='\u{ff8e}')) {
            // Half-width katakana have separate voicing marks. The voiced characters follow the plain one.
            Some((last, compose(last, '\u{309a}').or(compose(last, '\u{3099}'))?))
        } else {
            syllables_from(last)
        }
    }

    fn before(&self) -> &str {
        &self.text[..self.token.range.start]
    }

    fn after(&self) -> &str {
        &self.text[self.token.range.end..]
    }

    fn last_char(&self) -> char {
        self.token.form.chars().next_back().unwrap_or_default()
    }

    fn with_last_char(&self, char: char) -> String {
        let mut form = self.token.form.clone();
        form.pop();
        form.push(char);
        form
    }
}

/// Returns the forms that can follow an elision: those that start with a vowel, an `h`, a letter with an
/// accent, or a digit.
pub(crate) fn words_after_elision() -> impl Iterator<Item = TermExpansion> {
    [("0", '9'), ("a", 'a'), ("e", 'e'), ("h", 'i'), ("o", 'o'), ("u", 'u'), ("y", 'y'), ("à", 'œ')]
        .into_iter()
        .map(|(first, last)| TermExpansion::of_forms(first, true, 0).with_last_char_max(Some(last)))
}

fn syllable_number(char: char) -> Option<u32> {
    matches!(char, '가'..='힣').then(|| u32::from(char) - FIRST_SYLLABLE)
}

/// Returns the first and the last Hangul syllable with keys that start like those of a consonant or a
/// syllable.
fn syllables_from(char: char) -> Option<(char, char)> {
    let (first, more) = if matches!(char, '\u{1100}'..='\u{1112}') {
        ((u32::from(char) - FIRST_INITIAL) * VOWELS * FINALS, VOWELS * FINALS - 1)
    } else {
        let number = syllable_number(char)?;
        match number % FINALS {
            0 => {
                let compounds = extension_count(&COMPOUND_VOWELS, number / FINALS % VOWELS).unwrap_or(0);
                (number, (compounds + 1) * FINALS - 1)
            }
            consonant => (number, extension_count(&COMPOUND_FINALS, consonant)?),
        }
    };
    char::from_u32(FIRST_SYLLABLE + first).zip(char::from_u32(FIRST_SYLLABLE + first + more))
}

fn extension_count(compounds: &[(u32, u32)], letter: u32) -> Option<u32> {
    compounds.iter().find(|(first, _)| *first == letter).map(|(first, last)| last - first)
}

/// A vowel moves the last consonant to the next syllable: a keyboard shows `성` on the way to `서울`.
fn without_final_consonant(char: char) -> Option<char> {
    let consonant = Some(syllable_number(char)? % FINALS).filter(|consonant| *consonant > 0)?;
    // Final 2 is a double consonant with a key of its own, and moves as a whole.
    let compound = COMPOUND_FINALS
        .iter()
        .find(|(first, last)| consonant != 2 && (first + 1..=*last).contains(&consonant));
    char::from_u32(u32::from(char) - consonant + compound.map_or(0, |(first, _)| *first))
}
