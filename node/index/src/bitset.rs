//! A dense set of row numbers.
//!
//! It stores one bit per row in `u64` words. The range `0..len` is fixed on creation: `insert` ignores rows
//! outside, so a row number from an untrusted source cannot enlarge the set.

use crate::distance::vectorized::vectorized;

/// A set of rows in the range `0..len`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bitset {
    words: Vec<u64>,
    len: usize,
    /// Number of set bits. A search needs it several times, and a large set can have few members.
    count: usize,
}

impl Bitset {
    /// Creates an empty set for rows `0..len`.
    pub fn new(len: usize) -> Self {
        Self { words: vec![0; len.div_ceil(64)], len, count: 0 }
    }

    /// Creates the set of all rows `0..len`.
    pub fn full(len: usize) -> Self {
        let mut set = Self { words: vec![u64::MAX; len.div_ceil(64)], len, count: len.next_multiple_of(64) };
        set.trim();
        set
    }

    /// Creates a set for rows `0..len` that contains `rows`; it ignores rows outside the range.
    pub fn with_rows(len: usize, rows: impl IntoIterator<Item = u32>) -> Self {
        let mut set = Self::new(len);
        for row in rows {
            set.insert(row);
        }
        set
    }

    /// The end of the range, not the number of members (see [`Bitset::count`]).
    pub fn len(&self) -> usize {
        self.len
    }

    /// True if the range is empty.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds a row. Returns true if the row is new; false if the set contains it or it is outside the range.
    #[inline]
    pub fn insert(&mut self, row: u32) -> bool {
        if row as usize >= self.len {
            return false;
        }
        let Some(word) = self.words.get_mut(row as usize / 64) else { return false };
        let bit = 1 << (row % 64);
        let is_new = *word & bit == 0;
        *word |= bit;
        self.count += usize::from(is_new);
        is_new
    }

    /// Removes a row. Returns true if the set contained it.
    pub fn remove(&mut self, row: u32) -> bool {
        let Some(word) = self.words.get_mut(row as usize / 64) else { return false };
        let bit = 1 << (row % 64);
        let was_present = *word & bit != 0;
        *word &= !bit;
        self.count -= usize::from(was_present);
        was_present
    }

    /// True if the set contains the row.
    #[inline]
    pub fn contains(&self, row: u32) -> bool {
        self.words.get(row as usize / 64).is_some_and(|word| word >> (row % 64) & 1 == 1)
    }

    /// Number of members.
    pub fn count(&self) -> usize {
        self.count
    }

    /// The words of the set. Each contains 64 rows, the lowest row in the lowest bit. Bits after
    /// [`Bitset::len`] are zero.
    pub fn words(&self) -> &[u64] {
        &self.words
    }

    /// Keeps only the rows that `other` contains too. The range does not change.
    pub fn and(&mut self, other: &Self) {
        self.combine(other, |word, other_word| word & other_word);
    }

    /// Removes all rows that `other` contains. The range does not change.
    pub fn and_not(&mut self, other: &Self) {
        self.combine(other, |word, other_word| word & !other_word);
    }

    /// Adds all rows of `other` within the range of this set.
    pub fn or(&mut self, other: &Self) {
        self.combine(other, |word, other_word| word | other_word);
        self.trim();
    }

    /// Changes and counts the words in one pass. The missing words of `other` are zero.
    fn combine(&mut self, other: &Self, operation: impl Fn(u64, u64) -> u64) {
        let common_len = self.words.len().min(other.words.len());
        let (common, rest) = self.words.split_at_mut(common_len);
        self.count = vectorized(
            #[inline(always)]
            || {
                let mut count = 0;
                for (word, other_word) in common.iter_mut().zip(&other.words) {
                    *word = operation(*word, *other_word);
                    count += word.count_ones() as usize;
                }
                for word in rest {
                    *word = operation(*word, 0);
                    count += word.count_ones() as usize;
                }
                count
            },
        );
    }

    /// Returns the members in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        let mut words = self.used_words();
        let mut rest = 0_u64;
        let mut base = 0;
        std::iter::from_fn(move || {
            if rest == 0 {
                let word = words.next()?;
                rest = self.words[word];
                base = word as u32 * 64;
            }
            let row = base + rest.trailing_zeros();
            rest &= rest - 1;
            Some(row)
        })
    }

    /// Returns the positions of the words that are not zero, in ascending order.
    pub(crate) fn used_words(&self) -> impl Iterator<Item = usize> + '_ {
        let mut next = 0;
        std::iter::from_fn(move || {
            // Most words of a sparse set are zero, and one test skips eight of them.
            if *self.words.get(next)? == 0 {
                let lines = self.words[next..].as_chunks::<8>().0.iter();
                next += 8 * lines.take_while(|line| line.iter().fold(0, |any, word| any | word) == 0).count();
                next += self.words[next..].iter().position(|word| *word != 0)?;
            }
            next += 1;
            Some(next - 1)
        })
    }

    /// Clears the bits of the last word after `len`.
    fn trim(&mut self) {
        let used_bits = self.len % 64;
        if let (1.., Some(last)) = (used_bits, self.words.last_mut()) {
            self.count -= (*last >> used_bits).count_ones() as usize;
            *last &= (1 << used_bits) - 1;
        }
    }
}

impl FromIterator<u32> for Bitset {
    /// The range ends with the highest row. Only for trusted row numbers; see [`Bitset::with_rows`].
    fn from_iter<I: IntoIterator<Item = u32>>(rows: I) -> Self {
        let rows: Vec<u32> = rows.into_iter().collect();
        let len = rows.iter().max().map_or(0, |&row| row as usize + 1);
        Self::with_rows(len, rows)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn word_boundaries() {
        let mut set = Bitset::new(65);
        assert!(set.insert(0) && set.insert(63) && set.insert(64));
        assert!(!set.insert(64), "already in the set");
        assert!(!set.insert(65), "outside");
        assert!(!set.contains(65) && !set.contains(u32::MAX));
        assert_eq!(set.iter().collect::<Vec<_>>(), [0, 63, 64]);
        assert!(set.remove(63) && !set.remove(63) && !set.remove(1000));
        assert_eq!(set.count(), 2);
    }

    #[test]
    fn full_and_or_respect_len() {
        assert_eq!(Bitset::full(70).count(), 70);
        assert_eq!(Bitset::full(0).count(), 0);
        assert_eq!(Bitset::full(64).count(), 64);
        let mut small = Bitset::new(3);
        small.or(&Bitset::full(200));
        assert_eq!(small, Bitset::full(3));
    }

    proptest! {
        #[test]
        fn matches_btree_set(a in proptest::collection::btree_set(0u32..300, 0..80),
                                  b in proptest::collection::btree_set(0u32..200, 0..80)) {
            let left = Bitset::with_rows(300, a.clone());
            let right = b.iter().copied().collect::<Bitset>();
            let mut intersection = left.clone();
            intersection.and(&right);
            let mut difference = left.clone();
            difference.and_not(&right);
            prop_assert_eq!(intersection.iter().collect::<BTreeSet<_>>(), &a & &b);
            prop_assert_eq!(difference.iter().collect::<BTreeSet<_>>(), &a - &b);
            let mut union = right.clone();
            union.or(&left);
            let mut rest = Bitset::full(150);
            a.iter().for_each(|row| _ = rest.remove(*row));
            for set in [&intersection, &difference, &union, &rest] {
                prop_assert_eq!(set.count(), set.iter().count());
            }
            prop_assert_eq!(left.count(), a.len());
            prop_assert!((0..310).all(|row| left.contains(row) == a.contains(&row)));
        }
    }
}
