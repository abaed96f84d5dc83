//! Groups texts by their prefix: assigns a prefix to each term of a column, and to each text that exists only
//! in payloads.
//!
//! The terms of a column are sorted, so the terms with the same prefix form a range of ordinals. Every row
//! needs a lookup of its ordinal, in random order. A small table with the start of each search fits into the
//! L1 cache; a table with an entry for each term would not. For 400,000 terms with 40 prefixes, it takes 8 KB
//! instead of 1.6 MB.

use std::collections::HashMap;

use flotilla_index::metered;
use flotilla_model::aggregate::truncate_chars;
use flotilla_storage::Fault;
use foldhash::fast::RandomState;

use super::field_reader::FieldReader;

/// Table entries per range, and the minimum size of the table.
const ENTRIES_PER_RANGE: usize = 16;
const ENTRIES_MIN: usize = 1_024;

/// The prefixes of texts, numbered.
pub(super) struct Prefixes {
    chars: usize,
    pub(super) texts: Vec<String>,
    ranges: PrefixRanges,
    numbers: HashMap<String, u32, RandomState>,
}

impl Prefixes {
    /// Creates the prefixes of `chars` characters for the terms of a column.
    pub(super) fn new(reader: &FieldReader<'_>, chars: usize) -> Result<Prefixes, Fault> {
        let (texts, firsts): (Vec<String>, Vec<u64>) =
            metered::each(50, reader.prefixes(chars)?.iter()).cloned().unzip();
        let numbers = metered::each(100, &texts).cloned().zip(0..).collect();
        Ok(Prefixes { chars, texts, ranges: PrefixRanges::new(firsts, reader.terms()), numbers })
    }

    /// Returns the number of a text's prefix.
    #[inline]
    pub(super) fn number(&mut self, reader: &FieldReader<'_>, term: u64) -> Option<u32> {
        self.ranges.find(term).or_else(|| self.number_of_payload_text(reader, term))
    }

    fn number_of_payload_text(&mut self, reader: &FieldReader<'_>, term: u64) -> Option<u32> {
        let text = truncate_chars(reader.payload_text(term)?, self.chars);
        if let Some(number) = self.numbers.get(text) {
            return Some(*number);
        }
        let number = self.texts.len() as u32;
        self.texts.push(text.to_owned());
        self.numbers.insert(text.to_owned(), number);
        Some(number)
    }
}

/// Contiguous ranges of numbers, starting at 0.
struct PrefixRanges {
    /// The start of each range.
    firsts: Vec<u64>,
    /// The end of the last range.
    end: u64,
    /// For every `1 << shift` numbers, the range that contains the first of them.
    table: Vec<u32>,
    shift: u32,
}

impl PrefixRanges {
    fn new(firsts: Vec<u64>, end: u64) -> PrefixRanges {
        let entries_max = firsts.len().saturating_mul(ENTRIES_PER_RANGE).max(ENTRIES_MIN) as u64;
        let shift = (end / entries_max).checked_ilog2().map_or(0, |power| power + 1);
        let mut range = 0;
        let table = (0..end.div_ceil(1 << shift)).map(|entry| {
            while firsts.get(range + 1).is_some_and(|first| *first <= entry << shift) {
                range += 1;
            }
            range as u32
        });
        PrefixRanges { table: table.collect(), firsts, end, shift }
    }

    /// Returns the range that contains a number.
    #[inline]
    fn find(&self, number: u64) -> Option<u32> {
        if number >= self.end {
            return None;
        }
        let entry = (number >> self.shift) as usize;
        let first = *self.table.get(entry)?;
        let last =
            self.table.get(entry + 1).map_or(self.firsts.len().saturating_sub(1) as u32, |range| *range);
        if first == last {
            return Some(first);
        }
        let later = self.firsts.get(first as usize + 1..=last as usize)?;
        Some(first + later.partition_point(|first| *first <= number) as u32)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn find_returns_containing_range(
            gaps in proptest::collection::vec(prop_oneof![1_u64..4, 1_u64..5_000], 0..300),
            rest in 1_u64..20_000,
        ) {
            let mut firsts = vec![0];
            firsts.extend(gaps.iter().scan(0, |start, gap| { *start += gap; Some(*start) }));
            let end = firsts.last().unwrap() + rest;
            let ranges = PrefixRanges::new(firsts.clone(), end);
            for number in (0..end).step_by(7).chain(firsts.clone()).chain([end - 1]) {
                let range = firsts.iter().rposition(|first| *first <= number).unwrap();
                prop_assert_eq!(ranges.find(number), Some(range as u32));
            }
            prop_assert_eq!(ranges.find(end), None);
        }
    }

    #[test]
    fn find_without_terms_returns_none() {
        assert_eq!(PrefixRanges::new(vec![], 0).find(0), None);
    }
}
