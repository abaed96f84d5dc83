//! Groups of rows with equal vectors.
//!
//! Many records can have the same vector, for example the embedding of an empty text. In a graph, such rows
//! would link only to each other and fill the candidate list of a search, so that the search misses other
//! rows. Therefore, an index contains only the **first row** of each group. A search finds the first rows,
//! and [`Duplicates::expand`] adds the other rows of their groups.
//!
//! ```text
//! firsts   u32 per row: the first row of its group
//! nexts    u32 per row: the next row of its group, or NONE
//! ```
//!
//! If all vectors are different, the index stores neither.

use std::collections::{HashMap, HashSet};
use std::iter::{repeat_n, successors};

use flotilla_meter as meter;
use xxhash_rust::xxh3::xxh3_64;

use super::neighbor::{from_ordered, to_ordered};
use super::{Cancelled, Neighbor, Progress, Rows, TopK};

/// Marks the last row of a group.
const NONE: u32 = u32::MAX;
/// Maximum number of rows that determine the centre. Its error adds about 0.3 % to the squared length of a
/// centred row.
const CENTRE_SAMPLE_ROWS: usize = 512;

/// The groups of equal rows of an index. Empty if all rows are different.
#[derive(Clone, Copy, Debug, Default)]
pub struct Duplicates<'a> {
    firsts: &'a [u32],
    nexts: &'a [u32],
}

/// Returns the groups of equal rows as words for [`Duplicates::new`]; no words if all rows are different.
/// Compares the bits of the values.
///
/// # Errors
/// [`Cancelled`] if `progress` was cancelled before the end.
pub(super) fn find(rows: Rows<'_>, progress: &Progress) -> Result<Vec<u32>, Cancelled> {
    let mut finder = DuplicateFinder::new(rows);
    for row in 0..rows.len() as u32 {
        progress.advance(0)?;
        finder.is_first(row, hash(rows.row(row)));
    }
    Ok(finder.finish())
}

/// Returns the hash of the bits of a row.
pub(super) fn hash(row: &[f32]) -> u64 {
    xxh3_64(bytemuck::cast_slice(row))
}

/// Finds equal rows during a pass over all rows in order. Needs about 14 bytes per row.
pub(super) struct DuplicateFinder<'a> {
    rows: Rows<'a>,
    /// After a collision with a different row, a row uses the next free key.
    firsts_by_key: HashMap<u32, u32>,
    /// Pairs of a first row and an equal later row.
    pairs: Vec<(u32, u32)>,
}

impl<'a> DuplicateFinder<'a> {
    /// Number of keys that a row tries. If none is free, its copies are not grouped, which is correct but
    /// less efficient.
    const KEYS_TRIED: u32 = 4;

    pub fn new(rows: Rows<'a>) -> DuplicateFinder<'a> {
        DuplicateFinder { rows, firsts_by_key: HashMap::with_capacity(rows.len()), pairs: Vec::new() }
    }

    /// Adds the next row with its [`hash`]. Returns false if it equals an earlier row.
    pub fn is_first(&mut self, row: u32, hash: u64) -> bool {
        for attempt in 0..Self::KEYS_TRIED {
            let first = *self.firsts_by_key.entry((hash as u32).wrapping_add(attempt)).or_insert(row);
            if first == row {
                return true;
            }
            if bytemuck::cast_slice::<f32, u8>(self.rows.row(first))
                == bytemuck::cast_slice::<f32, u8>(self.rows.row(row))
            {
                self.pairs.push((first, row));
                return false;
            }
        }
        true
    }

    /// Returns the words for [`Duplicates::new`]; no words if all rows are different.
    pub fn finish(self) -> Vec<u32> {
        if self.pairs.is_empty() {
            return Vec::new();
        }
        let len = self.rows.len();
        let mut words: Vec<u32> = (0..len as u32).chain(repeat_n(NONE, len)).collect();
        let (firsts, nexts) = words.split_at_mut(len);
        for (first, row) in self.pairs.into_iter().rev() {
            firsts[row as usize] = first;
            nexts[row as usize] = std::mem::replace(&mut nexts[first as usize], row);
        }
        words
    }
}

impl<'a> Duplicates<'a> {
    /// Reads the groups from two words per row.
    pub(super) fn new(words: &'a [u32]) -> Duplicates<'a> {
        let (firsts, nexts) = words.split_at(words.len() / 2);
        Duplicates { firsts, nexts }
    }

    /// Whether every row belongs to one group, and every group is a finite ascending list.
    pub(super) fn is_sound(self) -> bool {
        (0..).zip(self.firsts.iter().zip(self.nexts)).all(|(row, (own_first, next))| {
            *own_first <= row
                && self.firsts.get(*own_first as usize) == Some(own_first)
                && (*next == NONE || *next > row && self.firsts.get(*next as usize) == Some(own_first))
        })
    }

    /// True if all rows are different.
    #[inline]
    pub fn is_empty(self) -> bool {
        self.firsts.is_empty()
    }

    /// Returns the first row with the same vector.
    #[inline]
    pub fn first(self, row: u32) -> u32 {
        self.firsts.get(row as usize).copied().unwrap_or(row)
    }

    /// Whether the index contains the row itself, not only an equal one.
    #[inline]
    pub fn is_first(self, row: u32) -> bool {
        self.first(row) == row
    }

    /// Returns all rows with the same vector, in ascending order.
    pub fn rows(self, row: u32) -> impl Iterator<Item = u32> + 'a {
        successors(Some(self.first(row)), move |row| {
            meter::charge(3);
            self.nexts.get(*row as usize).copied().filter(|next| *next != NONE)
        })
    }

    /// Returns the median of each value over a sample of the distinct rows. Unlike the mean, it stays among
    /// the rows if a few of them are far away. Values that are not finite count as zero.
    pub(super) fn centre(self, rows: Rows<'_>) -> Vec<f32> {
        let distinct = (0..rows.len() as u32).filter(|row| self.is_first(*row));
        let step = distinct.clone().count().div_ceil(CENTRE_SAMPLE_ROWS).max(1);
        let sample: Vec<&[f32]> = distinct.step_by(step).map(|row| rows.row(row)).collect();
        if sample.is_empty() {
            return vec![0.0; rows.dims()];
        }
        let mut values = Vec::with_capacity(sample.len());
        let medians = (0..rows.dims()).map(|dim| {
            meter::charge(10 * sample.len());
            values.clear();
            values.extend(
                sample.iter().map(|row| to_ordered(if row[dim].is_finite() { row[dim] } else { 0.0 })),
            );
            from_ordered(*values.select_nth_unstable(sample.len() / 2).1)
        });
        medians.collect()
    }

    /// Whether `accepts` returns true for the first row of a group, or for any other row of the group.
    #[inline]
    pub(super) fn any(self, first: u32, accepts: impl Fn(u32) -> bool) -> bool {
        accepts(first) || !self.is_empty() && self.rows(first).skip(1).any(accepts)
    }

    /// Returns the `k` nearest accepted rows of the groups whose first rows are `found`, nearest first.
    /// `found` is sorted.
    pub(super) fn expand(
        self,
        found: Vec<Neighbor>,
        k: usize,
        accepts: impl Fn(u32) -> bool,
    ) -> Vec<Neighbor> {
        if self.is_empty() {
            return found;
        }
        let mut top = TopK::new(k);
        for neighbor in found {
            if top.furthest().is_some_and(|furthest| furthest.distance < neighbor.distance) {
                break;
            }
            let rows = self.rows(neighbor.row).filter(|row| accepts(*row)).take(k);
            rows.for_each(|row| _ = top.push(Neighbor { row, ..neighbor }));
        }
        top.into_sorted()
    }
}

/// Skips rows of a scan that are equal to an earlier row, and adds them to the result.
#[derive(Debug)]
pub(super) struct DuplicateSkipper<'a> {
    duplicates: Duplicates<'a>,
    k: usize,
    seen: HashSet<u32>,
    /// The skipped rows by the first row of their group, at most `k` per group.
    skipped: HashMap<u32, Vec<u32>>,
}

impl<'a> DuplicateSkipper<'a> {
    /// Creates a skipper for a scan that returns `k` rows.
    pub fn new(duplicates: Duplicates<'a>, k: usize) -> DuplicateSkipper<'a> {
        DuplicateSkipper { duplicates, k, seen: HashSet::new(), skipped: HashMap::new() }
    }

    /// Returns false if an earlier call passed an equal row.
    #[inline]
    pub fn is_new(&mut self, row: u32) -> bool {
        self.duplicates.is_empty() || self.is_new_in_group(row)
    }

    fn is_new_in_group(&mut self, row: u32) -> bool {
        let first = self.duplicates.first(row);
        if self.duplicates.rows(first).nth(1).is_none() || self.seen.insert(first) {
            return true;
        }
        let skipped = self.skipped.entry(first).or_default();
        if skipped.len() < self.k {
            skipped.push(row);
        }
        false
    }

    /// Returns the `k` nearest of `found` and the skipped rows, nearest first.
    pub fn expand(&self, found: Vec<Neighbor>) -> Vec<Neighbor> {
        if self.skipped.is_empty() {
            return found;
        }
        let mut top = TopK::new(self.k);
        for neighbor in found {
            let skipped = self.skipped.get(&self.duplicates.first(neighbor.row));
            top.push(neighbor);
            skipped.into_iter().flatten().for_each(|row| _ = top.push(Neighbor { row: *row, ..neighbor }));
        }
        top.into_sorted()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the groups of these one-dimensional rows.
    fn groups(data: &[f32]) -> Vec<u32> {
        find(Rows::new(data, 1).unwrap(), &Progress::new()).unwrap()
    }

    #[test]
    fn equal_rows_are_grouped_in_order() {
        assert!(groups(&[]).is_empty() && groups(&[1.0, 2.0, 3.0]).is_empty());
        let words = groups(&[1.0, 2.0, 1.0, f32::NAN, 1.0, f32::NAN, 5.0]);
        let duplicates = Duplicates::new(&words);
        assert!(duplicates.is_sound() && !duplicates.is_empty());
        let rows = |row| duplicates.rows(row).collect::<Vec<_>>();
        assert_eq!([0, 1, 2, 3, 4, 5, 6].map(|row| duplicates.first(row)), [0, 1, 0, 3, 0, 3, 6]);
        assert_eq!((rows(4), rows(5), rows(6)), (vec![0, 2, 4], vec![3, 5], vec![6]));
    }

    #[test]
    fn invalid_groups_are_detected() {
        let good = groups(&[1.0, 2.0, 1.0, 1.0]);
        for i in 0..good.len() {
            for word in [0, 1, 2, 3, 4, NONE] {
                let mut words = good.clone();
                words[i] = word;
                let duplicates = Duplicates::new(&words);
                if duplicates.is_sound() {
                    let mut rows: Vec<u32> =
                        [0, 1, 2, 3].into_iter().filter(|row| duplicates.is_first(*row)).collect();
                    rows = rows.into_iter().flat_map(|row| duplicates.rows(row)).collect();
                    rows.sort_unstable();
                    assert!(rows.is_sorted_by(|a, b| a < b), "{words:?} contains a row twice");
                }
            }
        }
    }

    #[test]
    fn expansion_keeps_nearest_rows() {
        let words = groups(&[1.0, 2.0, 1.0, 2.0, 1.0]);
        let found = |rows: &[(u32, f32)]| -> Vec<Neighbor> {
            rows.iter().map(|(row, distance)| Neighbor { row: *row, distance: *distance }).collect()
        };
        let expand = |k, accepted: &[u32]| {
            let first_rows = found(&[(1, 0.5), (0, 0.7)]);
            Duplicates::new(&words).expand(first_rows, k, |row| accepted.contains(&row))
        };
        assert_eq!(expand(3, &[0, 1, 2, 3, 4]), found(&[(1, 0.5), (3, 0.5), (0, 0.7)]));
        assert_eq!(expand(3, &[3, 4]), found(&[(3, 0.5), (4, 0.7)]));
        let mut skipper = DuplicateSkipper::new(Duplicates::new(&words), 2);
        assert_eq!([1, 2, 3, 4].map(|row| skipper.is_new(row)), [true, true, false, false]);
        assert_eq!(skipper.expand(found(&[(2, 0.5), (1, 0.7)])), found(&[(2, 0.5), (4, 0.5)]));
    }
}
