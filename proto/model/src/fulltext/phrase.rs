//! Phrases: adjacent words in one text.

use super::{Analyzer, words};

/// Assigns positions to the words of all texts of a field.
///
/// Leaves one position free between two texts, so that a phrase cannot span them.
#[derive(Clone, Debug, Default)]
pub struct PhrasePositions {
    base: u32,
    buffer: String,
}

impl PhrasePositions {
    /// Calls `visit` with the position and the term of each word in the next text.
    pub fn for_each_word(&mut self, value: &str, analyzer: Analyzer, visit: impl FnMut(u32, &str)) {
        self.for_each_term(value, |word, term| analyzer.term_into(word, term), visit);
    }

    /// Like [`PhrasePositions::for_each_word`]. `term_into` replaces [`Analyzer::term_into`], for example to cache the terms.
    pub fn for_each_term(
        &mut self,
        value: &str,
        mut term_into: impl FnMut(&str, &mut String),
        mut visit: impl FnMut(u32, &str),
    ) {
        let mut end = self.base;
        for word in words(value) {
            let position = self.base.saturating_add(word.position);
            end = position.saturating_add(1);
            term_into(word.text, &mut self.buffer);
            visit(position, &self.buffer);
        }
        self.base = end.saturating_add(1);
    }
}

/// Counts the occurrences of a phrase with `words` words, at most 64. `found` contains word positions in ascending order, each
/// with a set of phrase words at this position: bit `n` for word `n`. Occurrences can overlap.
pub fn count_phrases(found: &[(u32, u64)], words: usize) -> u32 {
    u32::try_from(phrase_ends(found, words).count()).unwrap_or(u32::MAX)
}

/// Returns the position of the last word of each occurrence: see [`count_phrases`].
///
/// Uses the bit-parallel algorithm Shift-And (Baeza-Yates and Gonnet, "A new approach to text searching", 1992): bit `n` of the
/// state is set if the first `n + 1` words of the phrase end at the current position.
pub fn phrase_ends(found: &[(u32, u64)], words: usize) -> impl Iterator<Item = u32> + '_ {
    let last_word = u32::try_from(words).ok().and_then(|words| 1_u64.checked_shl(words.checked_sub(1)?));
    let mut state = 0_u64;
    let mut next = None;
    found.chunk_by(|(a, _), (b, _)| a == b).filter_map(move |same| {
        let position = same.first()?.0;
        let bits = same.iter().fold(0, |all, (_, bits)| all | bits);
        state = if next == Some(position) { state << 1 | 1 } else { 1 } & bits;
        next = position.checked_add(1);
        (state & last_word? != 0).then_some(position)
    })
}
