//! Expands a word of a query to the words that it matches: itself, words with this prefix, words within an
//! edit distance, and its inflections.
//!
//! An edit inserts, deletes or replaces a character, or swaps two adjacent ones (Damerau 1964, as optimal
//! string alignment). The distance is computed incrementally for each character of the other word
//! ([`TermExpansion::next_row`]). A search in a dictionary can thus skip a branch as soon as no word in it
//! can match ([`TermExpansion::can_match`]).

use serde::{Deserialize, Serialize};

use super::Language;
use super::inflections::Inflections;
use crate::limits::FUZZY_EDITS_MAX;

/// Cells of the distance table that are farther from its diagonal always exceed the limit (Ukkonen 1985).
const REACH: usize = FUZZY_EDITS_MAX as usize;
const BAND: usize = 2 * REACH + 1;
/// Replaces all distances above the limit.
const FAR: u8 = FUZZY_EDITS_MAX as u8 + 1;
/// The characters that a prefix needs for each of its edits. With fewer, it would match most words.
const PREFIX_CHARS_PER_EDIT: usize = 4;

/// Returns the score of a word with this edit distance, relative to that of the typed word.
pub fn edit_factor(edits: u8) -> f64 {
    1.0 / f64::from(1_u8 << edits.min(FAR))
}

/// A word of a query, and how it matches other words.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Arguments", into = "Arguments")]
pub struct TermExpansion {
    word: String,
    chars: Vec<char>,
    is_prefix: bool,
    last_char_max: Option<char>,
    edits_max: u8,
    matches_forms: bool,
    inflections: Vec<Inflections>,
    /// Whether each record has its own language. Only the router needs this.
    follows_records: bool,
}

/// The fields of a [`TermExpansion`] that determine the others.
#[derive(Serialize, Deserialize)]
struct Arguments(String, bool, u8, bool, Option<char>, Vec<Language>);

impl From<TermExpansion> for Arguments {
    fn from(expansion: TermExpansion) -> Arguments {
        let languages = expansion.languages().collect();
        let TermExpansion { word, is_prefix, edits_max, matches_forms, last_char_max, .. } = expansion;
        Arguments(word, is_prefix, edits_max, matches_forms, last_char_max, languages)
    }
}

impl From<Arguments> for TermExpansion {
    fn from(Arguments(word, is_prefix, edits, matches_forms, last_char_max, languages): Arguments) -> Self {
        let plain = TermExpansion::of_inflections(&word, &languages);
        TermExpansion { is_prefix, edits_max: edits.min(FAR - 1), matches_forms, last_char_max, ..plain }
    }
}

/// A row of the distance table: the edit distances between the characters read so far and the prefixes of the
/// word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EditDistances {
    /// Cell `n` belongs to the prefix of `chars_read + n - REACH` characters.
    cells: [u8; BAND],
    /// The cells before `last_char`, for swaps.
    previous: [u8; BAND],
    last_char: char,
    chars_read: usize,
}

impl TermExpansion {
    /// Matches words within `edits` edits of `word`, and with `is_prefix` also words that start with it,
    /// or [nearly so](TermExpansion::prefix_distance).
    pub fn new(word: &str, is_prefix: bool, edits: u8) -> TermExpansion {
        debug_assert!(edits < FAR, "{edits} edits exceed the limit");
        let chars = word.chars().collect();
        TermExpansion {
            word: word.to_owned(),
            chars,
            is_prefix,
            last_char_max: None,
            edits_max: edits,
            matches_forms: false,
            inflections: Vec::new(),
            follows_records: false,
        }
    }

    /// Like [`TermExpansion::new`], but `form` is a form, and matches the forms of words instead of their
    /// terms.
    pub fn of_forms(form: &str, is_prefix: bool, edits: u8) -> TermExpansion {
        TermExpansion { matches_forms: true, ..TermExpansion::new(form, is_prefix, edits) }
    }

    /// Matches the words that have the stem of `form` in one of the languages.
    pub fn of_inflections(form: &str, languages: &[Language]) -> TermExpansion {
        let inflections = languages.iter().filter_map(|language| Inflections::new(form, *language)).collect();
        let follows_records = languages.len() == Language::ALL.len();
        TermExpansion { inflections, follows_records, ..TermExpansion::new(form, false, 0) }
    }

    /// Returns the [languages](super::Word::languages) in which a matching word counts.
    pub fn languages_of(&self, other: &str) -> u32 {
        let matching = self.inflections.iter().filter(|own| self.follows_records && own.contains(other));
        matching.fold(0, |set, own| set | own.language_set())
    }

    /// Iterates over those languages of [`TermExpansion::of_inflections`] that have the script of the word.
    pub fn languages(&self) -> impl Iterator<Item = Language> {
        self.inflections.iter().map(|inflections| inflections.language)
    }

    /// Lets a prefix also end in each later character up to `max`. Ignores a character that is not later.
    pub fn with_last_char_max(self, max: Option<char>) -> TermExpansion {
        let last_char_max = max.filter(|max| self.chars.last().is_some_and(|last| max > last));
        TermExpansion { last_char_max, ..self }
    }

    /// See [`TermExpansion::with_last_char_max`].
    pub fn last_char_max(&self) -> Option<char> {
        self.last_char_max
    }

    /// Returns whether `other` matches by its beginning. In sorted words, all such matches directly follow
    /// the word of the query.
    pub fn is_completed_by(&self, other: &str) -> bool {
        let Some((offset, last)) = self.word.char_indices().next_back() else { return self.is_prefix };
        let next = other.strip_prefix(&self.word[..offset]).and_then(|rest| rest.chars().next());
        self.is_prefix && next.is_some_and(|next| (last..=self.last_char_max.unwrap_or(last)).contains(&next))
    }

    /// Returns a beginning of `other` that no matching word has, if there is one.
    pub fn failing_start<'a>(&self, other: &'a str) -> Option<&'a str> {
        if !self.inflections.is_empty() {
            let len =
                self.inflections.iter().try_fold(0, |len, words| Some(words.failing_len(other)?.max(len)));
            return len.map(|len| &other[..len]);
        }
        let mut row = self.first_row();
        let (offset, char) = other.char_indices().find(|(_, char)| {
            row = self.next_row(&row, *char);
            !self.can_match(&row) || self.prefix_distance(&row).is_some()
        })?;
        Some(&other[..offset + char.len_utf8()])
            .filter(|start| !self.can_match(&row) && !self.is_completed_by(start))
    }

    /// Returns the word of the query.
    #[inline]
    pub fn word(&self) -> &str {
        &self.word
    }

    /// Whether the word contains the character. All other characters lead to equivalent rows.
    #[inline]
    pub fn has_char(&self, char: char) -> bool {
        self.chars.contains(&char)
    }

    /// Returns whether words that start with it match.
    pub fn is_prefix(&self) -> bool {
        self.is_prefix
    }

    /// Returns the maximum edit distance.
    pub fn edits_max(&self) -> u8 {
        self.edits_max
    }

    /// Returns whether it matches the forms of words instead of their terms.
    pub fn matches_forms(&self) -> bool {
        self.matches_forms
    }

    /// Returns whether other words can match.
    pub fn has_expansions(&self) -> bool {
        self.is_prefix || self.edits_max > 0 || !self.inflections.is_empty()
    }

    /// Returns the edit distance to `other`, or 0 for a prefix match and an inflection. Returns `None` if
    /// `other` does not match.
    pub fn edits_to(&self, other: &str) -> Option<u8> {
        let is_inflection = self.inflections.iter().any(|inflections| inflections.contains(other));
        if is_inflection || self.is_completed_by(other) || other == self.word {
            return Some(0);
        }
        if self.edits_max == 0 {
            return None;
        }
        let mut row = self.first_row();
        let mut fewest = FAR;
        for char in other.chars() {
            row = self.next_row(&row, char);
            if !self.can_match(&row) {
                break;
            }
            fewest = fewest.min(self.prefix_distance(&row).unwrap_or(FAR));
        }
        Some(fewest.min(self.distance(&row).unwrap_or(FAR))).filter(|edits| *edits < FAR)
    }

    /// Returns the row before the first character.
    pub fn first_row(&self) -> EditDistances {
        let mut cells = [FAR; BAND];
        (0..=REACH.min(self.chars.len())).for_each(|len| cells[REACH + len] = len as u8);
        EditDistances { cells, previous: [FAR; BAND], last_char: '\0', chars_read: 0 }
    }

    /// Returns the row after one more character.
    #[inline]
    pub fn next_row(&self, row: &EditDistances, char: char) -> EditDistances {
        let chars_read = row.chars_read + 1;
        let mut cells = [FAR; BAND];
        let mut left = FAR;
        for (n, cell) in cells.iter_mut().enumerate() {
            let Some(prefix) = (chars_read + n).checked_sub(REACH).and_then(|len| self.chars.get(..len))
            else {
                continue;
            };
            let above = row.cells.get(n + 1).copied().unwrap_or(FAR);
            let replaced = row.cells[n] + u8::from(prefix.last() != Some(&char));
            let swapped =
                if prefix.last_chunk() == Some(&[char, row.last_char]) { row.previous[n] + 1 } else { FAR };
            left = replaced.min(swapped).min(above + 1).min(left + 1).min(FAR);
            *cell = left;
        }
        EditDistances { cells, previous: row.cells, last_char: char, chars_read }
    }

    /// Returns the edit distance to the characters read so far, if they match.
    #[inline]
    pub fn distance(&self, row: &EditDistances) -> Option<u8> {
        let cell = (self.chars.len() + REACH).checked_sub(row.chars_read)?;
        row.cells.get(cell).copied().filter(|edits| *edits <= self.edits_max)
    }

    /// Returns the edit distance of each word that starts with the characters read so far, if all match.
    #[inline]
    pub fn prefix_distance(&self, row: &EditDistances) -> Option<u8> {
        let edits = self.is_prefix.then(|| self.distance(row))??;
        (usize::from(edits) * PREFIX_CHARS_PER_EDIT <= self.chars.len()).then_some(edits)
    }

    /// If the row has no edit to spare, returns the only characters that can follow, each once.
    #[inline]
    pub fn next_chars(&self, row: &EditDistances) -> Option<impl Iterator<Item = char> + use<>> {
        if row.cells.iter().any(|edits| *edits < self.edits_max) {
            return None;
        }
        let mut chars = [char::MAX; 2 * BAND];
        let mut count = 0;
        for n in 0..BAND {
            let position = (row.chars_read + n).wrapping_sub(REACH);
            let Some(&next) = self.chars.get(position) else { continue };
            let can_swap = row.previous[n] < self.edits_max && next == row.last_char;
            let swapped = self.chars.get(position.wrapping_sub(1)).filter(|_| can_swap);
            for char in (row.cells[n] <= self.edits_max).then_some(&next).into_iter().chain(swapped) {
                if !chars[..count].contains(char) {
                    chars[count] = *char;
                    count += 1;
                }
            }
        }
        Some(chars.into_iter().take(count))
    }

    /// Returns whether further characters can lead to a match.
    #[inline]
    pub fn can_match(&self, row: &EditDistances) -> bool {
        row.cells.iter().any(|edits| *edits <= self.edits_max)
    }
}
