//! Phrases: adjacent words in one text.

/// Counts the occurrences of a phrase with `words` words, at most 64. `found` contains word positions in
/// ascending order, each with a set of phrase words at this position: bit `n` for word `n`. Occurrences can
/// overlap.
pub fn count_phrases(found: &[(u32, u64)], words: usize) -> u32 {
    u32::try_from(phrase_ends(found, words).count()).unwrap_or(u32::MAX)
}

/// Returns the position of the last word of each occurrence: see [`count_phrases`].
///
/// Uses the bit-parallel algorithm Shift-And (Baeza-Yates and Gonnet, "A new approach to text searching",
/// 1992): bit `n` of the state is set if the first `n + 1` words of the phrase end at the current position.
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
