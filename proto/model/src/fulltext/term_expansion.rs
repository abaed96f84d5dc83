//! Expands a word of a query to the words that it matches: itself, words with this prefix, and words within an edit distance.
//!
//! The edit distance is the number of inserted, deleted or replaced characters (Levenshtein 1966). It is computed incrementally
//! for each character of the other word ([`TermExpansion::next_row`]). A search in a dictionary can thus skip a branch as
//! soon as no word in it can match ([`TermExpansion::can_match`]).

/// A word of a query, and how it matches other words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TermExpansion {
    word: String,
    chars: Vec<char>,
    is_prefix: bool,
    edits_max: u8,
    matches_forms: bool,
}

/// A row of the Levenshtein table: the edit distances between the characters read so far and each prefix of the word. Distances
/// above the limit are capped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EditDistances(Box<[u8]>);

impl TermExpansion {
    /// Matches words within `edits` edits of `word`, and with `is_prefix` also words that start with it.
    pub fn new(word: &str, is_prefix: bool, edits: u8) -> TermExpansion {
        let chars = word.chars().collect();
        TermExpansion { word: word.to_owned(), chars, is_prefix, edits_max: edits, matches_forms: false }
    }

    /// Like [`TermExpansion::new`], but `form` is a form, and matches the forms of words instead of their terms.
    pub fn of_forms(form: &str, is_prefix: bool, edits: u8) -> TermExpansion {
        TermExpansion { matches_forms: true, ..TermExpansion::new(form, is_prefix, edits) }
    }

    /// Returns the word of the query.
    pub fn word(&self) -> &str {
        &self.word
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
        self.is_prefix || self.edits_max > 0
    }

    /// Returns the edit distance to `other`, or 0 for a prefix match. Returns `None` if `other` does not match.
    pub fn edits_to(&self, other: &str) -> Option<u8> {
        if self.is_prefix && other.starts_with(&self.word) || other == self.word {
            return Some(0);
        }
        if self.edits_max == 0 {
            return None;
        }
        let mut row = self.first_row();
        for char in other.chars() {
            row = self.next_row(&row, char);
            if !self.can_match(&row) {
                return None;
            }
        }
        self.distance(&row)
    }

    /// Returns the row before the first character.
    pub fn first_row(&self) -> EditDistances {
        EditDistances((0..=self.chars.len()).map(|read| self.cap(read)).collect())
    }

    /// Returns the row after one more character.
    pub fn next_row(&self, row: &EditDistances, char: char) -> EditDistances {
        let first = row.0.first().map_or(self.above_limit(), |first| self.cap(usize::from(*first) + 1));
        let mut next = Vec::with_capacity(row.0.len());
        next.push(first);
        let mut left = first;
        for (pair, expected) in row.0.windows(2).zip(&self.chars) {
            let diagonal = pair[0];
            let above = pair[1];
            let replaced = diagonal + u8::from(*expected != char);
            left = replaced.min(above + 1).min(left + 1).min(self.above_limit());
            next.push(left);
        }
        EditDistances(next.into())
    }

    /// Returns the edit distance to the characters read so far, if they match.
    pub fn distance(&self, row: &EditDistances) -> Option<u8> {
        row.0.last().copied().filter(|edits| *edits <= self.edits_max)
    }

    /// Returns whether further characters can lead to a match.
    pub fn can_match(&self, row: &EditDistances) -> bool {
        row.0.iter().any(|edits| *edits <= self.edits_max)
    }

    fn above_limit(&self) -> u8 {
        self.edits_max.saturating_add(1).min(u8::MAX - 1)
    }

    fn cap(&self, edits: usize) -> u8 {
        u8::try_from(edits).unwrap_or(u8::MAX).min(self.above_limit())
    }
}
