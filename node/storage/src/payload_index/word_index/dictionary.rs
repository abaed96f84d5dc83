//! The sorted words of an index. A dictionary has three sections: the values; for each word and once more for
//! the end, the offsets of its text and of its value (u64 each); and the texts without separators.

use std::ops::Range;

use flotilla_index::metered;
use flotilla_meter as meter;
use flotilla_model::fulltext::{EditDistances, TermExpansion};

use crate::Fault;

/// Receives a word and the position of its value in the file.
type WordCallback<'a> = dyn FnMut(&str, Range<usize>) -> Result<(), Fault> + 'a;

/// A dictionary, opened in place. The ordinal of a word is its position in the order of bytes.
#[derive(Clone, Copy)]
pub(super) struct Dictionary<'a> {
    offsets: &'a [[[u8; 8]; 2]],
    texts: &'a [u8],
}

impl<'a> Dictionary<'a> {
    pub(super) fn new(offsets: &'a [u8], texts: &'a [u8]) -> Dictionary<'a> {
        Dictionary { offsets: offsets.as_chunks().0.as_chunks().0, texts }
    }

    pub(super) fn len(self) -> usize {
        self.offsets.len().saturating_sub(1)
    }

    fn range(self, ordinal: usize, column: usize) -> Range<usize> {
        let Some([start, end, ..]) = self.offsets.get(ordinal..) else { return 0..0 };
        u64::from_le_bytes(start[column]) as usize..u64::from_le_bytes(end[column]) as usize
    }

    #[inline]
    pub(super) fn word(self, ordinal: usize) -> &'a [u8] {
        self.texts.get(self.range(ordinal, 0)).unwrap_or_default()
    }

    /// Returns the position of a word's value in the file.
    pub(super) fn value(self, ordinal: usize) -> Range<usize> {
        self.range(ordinal, 1)
    }

    /// Returns the first ordinal in `range` of a word that fails the test. All words that pass it must come
    /// first.
    fn partition_point(self, mut range: Range<usize>, passes: impl Fn(&[u8]) -> bool) -> usize {
        while !range.is_empty() {
            let middle = range.start.midpoint(range.end);
            range = if passes(self.word(middle)) { middle + 1..range.end } else { range.start..middle };
        }
        range.start
    }

    /// Like [`Dictionary::partition_point`], but faster if few words pass.
    fn end_of_run(self, Range { mut start, end }: Range<usize>, passes: impl Fn(&[u8]) -> bool) -> usize {
        let mut step = 0;
        while start + step < end && passes(self.word(start + step)) {
            start += step + 1;
            step = 2 * step + 1;
        }
        self.partition_point(start..end.min(start + step), passes)
    }

    pub(super) fn find(self, word: &str) -> Option<usize> {
        let ordinal = self.partition_point(0..self.len(), |other| other < word.as_bytes());
        (ordinal < self.len() && self.word(ordinal) == word.as_bytes()).then_some(ordinal)
    }

    /// Iterates over the ordinals of the words that contain `part`.
    pub(super) fn containing(self, part: &str) -> impl Iterator<Item = usize> {
        meter::read(self.texts.len());
        let finder = memchr::memmem::Finder::new(part);
        let mut from = 0;
        std::iter::from_fn(move || {
            loop {
                meter::charge(100);
                let start = from + finder.find(self.texts.get(from..)?)?;
                let after =
                    self.offsets.partition_point(|[text, _]| u64::from_le_bytes(*text) <= start as u64);
                let ordinal = after.checked_sub(1)?;
                from = self.range(ordinal, 0).end.max(start + 1);
                // Otherwise the match spans two words.
                if start + part.len() <= from {
                    return Some(ordinal);
                }
            }
        })
    }

    /// Visits each word that matches `expansion`, once.
    pub(super) fn expand(self, expansion: &TermExpansion, visit: &mut WordCallback<'_>) -> Result<(), Fault> {
        if expansion.languages().next().is_some() {
            return self.visit_inflections(expansion, visit);
        }
        let prefix = expansion.word().as_bytes();
        let start = self.partition_point(0..self.len(), |word| word < prefix);
        let mut end = start;
        while end < self.len() && expansion.is_completed_by(self.text(end)) {
            meter::charge(100);
            visit(self.text(end), self.value(end))?;
            end += 1;
        }
        if expansion.edits_max() > 0 {
            self.visit_similar(0..start, 0, &expansion.first_row(), expansion, visit)?;
            self.visit_similar(end..self.len(), 0, &expansion.first_row(), expansion, visit)?;
        }
        Ok(())
    }

    fn visit_inflections(self, expansion: &TermExpansion, visit: &mut WordCallback<'_>) -> Result<(), Fault> {
        // No script with a stemmer follows Arabic.
        let mut ordinals = 0..self.partition_point(0..self.len(), |word| word < "\u{700}".as_bytes());
        while let Some(ordinal) = ordinals.next() {
            meter::charge(100);
            let word = self.text(ordinal);
            if let Some(start) = expansion.failing_start(word) {
                ordinals.start =
                    self.end_of_run(ordinal + 1..ordinals.end, |word| word.starts_with(start.as_bytes()));
            } else if expansion.edits_to(word).is_some() {
                visit(word, self.value(ordinal))?;
            }
        }
        Ok(())
    }

    fn text(self, ordinal: usize) -> &'a str {
        std::str::from_utf8(self.word(ordinal)).unwrap_or_default()
    }

    /// Walks the sorted words like a trie. Those of `ordinals` share their first `len` bytes, which have led
    /// to `row`. After the last edit, the walk looks up the few characters that can follow.
    fn visit_similar(
        self,
        mut ordinals: Range<usize>,
        len: usize,
        row: &EditDistances,
        expansion: &TermExpansion,
        visit: &mut WordCallback<'_>,
    ) -> Result<(), Fault> {
        meter::charge(60);
        let mut visit_ordinal = |ordinal| visit(self.text(ordinal), self.value(ordinal));
        if expansion.prefix_distance(row).is_some() {
            return metered::each(100, ordinals).try_for_each(visit_ordinal);
        }
        if !ordinals.is_empty() && self.word(ordinals.start).len() <= len {
            expansion.distance(row).map(|_| visit_ordinal(ordinals.start)).transpose()?;
            ordinals.start += 1;
        }
        if ordinals.is_empty() {
            return Ok(());
        }
        if let Some(chars) = expansion.next_chars(row) {
            for char in chars {
                let start = self.partition_point(ordinals.clone(), |word| char_at(word, len) < char);
                let end = self.end_of_run(start..ordinals.end, |word| char_at(word, len) == char);
                if start < end {
                    let row = expansion.next_row(row, char);
                    self.visit_similar(start..end, len + char.len_utf8(), &row, expansion, visit)?;
                }
            }
            return Ok(());
        }
        let other_row = expansion.next_row(row, char::MAX);
        while let Some(start) = ordinals.next() {
            let char = char_at(self.word(start), len);
            ordinals.start = self.end_of_run(ordinals.clone(), |word| char_at(word, len) == char);
            let row = if expansion.has_char(char) { expansion.next_row(row, char) } else { other_row };
            self.visit_similar(start..ordinals.start, len + char.len_utf8(), &row, expansion, visit)?;
        }
        Ok(())
    }
}

/// Decodes the character at a byte offset, without the cost of a validation.
#[inline]
fn char_at(word: &[u8], offset: usize) -> char {
    let first = word.get(offset).copied().unwrap_or(0);
    if first.is_ascii() {
        return first.into();
    }
    let rest = word[offset..].iter().take(first.leading_ones() as usize).skip(1);
    let bits = u32::from(first) & (0x7f >> first.leading_ones());
    char::from_u32(rest.fold(bits, |bits, byte| bits << 6 | u32::from(byte & 0x3f))).unwrap_or(char::MAX)
}
