//! The sorted words of an index. A dictionary has three sections: the values; for each word and once more for
//! the end, the offsets of its text and of its value (u64 each); and the texts without separators.

use std::ops::Range;

use flotilla_meter as meter;
use flotilla_model::fulltext::TermExpansion;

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

    /// Returns the first ordinal from `from` on of a word without this prefix. Most prefixes have few words.
    fn end_of_prefix(self, from: usize, prefix: &[u8]) -> usize {
        let mut step = 1;
        while from + step < self.len() && self.word(from + step).starts_with(prefix) {
            step *= 4;
        }
        self.partition_point(from..self.len().min(from + step), |word| word.starts_with(prefix))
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
            self.visit_similar(0..start, expansion, visit)?;
            self.visit_similar(end..self.len(), expansion, visit)?;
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
                ordinals.start = self.end_of_prefix(ordinal + 1, start.as_bytes());
            } else if expansion.edits_to(word).is_some() {
                visit(word, self.value(ordinal))?;
            }
        }
        Ok(())
    }

    fn text(self, ordinal: usize) -> &'a str {
        std::str::from_utf8(self.word(ordinal)).unwrap_or_default()
    }

    /// Walks the sorted words like a trie. It keeps the edit distances for the beginning that a word shares
    /// with the previous one, and skips all words with a beginning that cannot match.
    fn visit_similar(
        self,
        mut ordinals: Range<usize>,
        expansion: &TermExpansion,
        visit: &mut WordCallback<'_>,
    ) -> Result<(), Fault> {
        let mut distances = vec![expansion.first_row()];
        let mut previous = "";
        'words: while let Some(ordinal) = ordinals.next() {
            meter::charge(100);
            let word = self.text(ordinal);
            distances.truncate(1 + word.chars().zip(previous.chars()).take_while(|(a, b)| a == b).count());
            previous = word;
            for (offset, char) in word.char_indices().skip(distances.len() - 1) {
                meter::charge(20 + expansion.word().len());
                let row = expansion.next_row(&distances[distances.len() - 1], char);
                if !expansion.can_match(&row) {
                    ordinals.start =
                        self.end_of_prefix(ordinal + 1, &word.as_bytes()[..offset + char.len_utf8()]);
                    continue 'words;
                }
                distances.push(row);
            }
            if distances.last().is_some_and(|row| expansion.distance(row).is_some()) {
                visit(word, self.value(ordinal))?;
            }
        }
        Ok(())
    }
}
