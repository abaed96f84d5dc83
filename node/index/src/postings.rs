//! Compressed posting lists: the rows that contain a word, how often, and at which positions.
//!
//! ```text
//! header      varints: number of rows, bytes of the blocks; the impact of the whole list (4 bytes)
//! last rows   u32 for each block except the last one
//! skips       for the same blocks: end of the block (u32), end of its positions (u32), its impact
//! blocks      128 rows each: two bit widths, the gaps between rows and the counts minus 1, bit-packed;
//!             a shorter last block has varints instead
//! positions   optional; for each row, the gaps between its positions as varints
//! ```
//!
//! Numbers are little-endian. The packing is SIMD-BP128 (Lemire and Boytsov, "Decoding billions of integers
//! per second through vectorization", 2015). Callers verify checksums. A list that is invalid nevertheless
//! returns wrong rows, but never panics.

use std::ops::Range;

use bitpacking::{BitPacker as _, BitPacker4x};
use flotilla_meter as meter;

use crate::pruning::{NO_ROW, skip_below};

const BLOCK: usize = BitPacker4x::BLOCK_LEN;
/// A search within a block compares this number of rows at once.
const LANES: usize = 16;
/// [`Impact::spacing_min`] counts sixteenths of a word.
const SPACING_SCALE: u32 = 16;

/// The most that some rows can contribute to a score. BM25 rises with the count of a word and falls with the
/// length of the text per occurrence. So the extremes of both give an upper bound for any `k1`, `b` and mean
/// length, unlike a stored score.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Impact {
    count_max: u16,
    spacing_min: u16,
}

impl Impact {
    const NONE: Impact = Impact { count_max: 0, spacing_min: u16::MAX };

    fn of_block(rows: &[u32], counts: &[u32], lengths: &[u16]) -> Impact {
        let mut count_max = 0;
        let mut spacing_min = u64::from(u16::MAX);
        for (row, count) in rows.iter().zip(counts) {
            let length = u32::from(lengths.get(*row as usize).copied().unwrap_or(0)).max(*count);
            let scaled = u64::from(length) * u64::from(SPACING_SCALE);
            // The multiplication avoids most divisions.
            if scaled < spacing_min * u64::from(*count) {
                spacing_min = scaled / u64::from(*count);
            }
            count_max = count_max.max(*count);
        }
        Impact { count_max: u16::try_from(count_max).unwrap_or(u16::MAX), spacing_min: spacing_min as u16 }
    }

    #[inline]
    fn join(self, other: Impact) -> Impact {
        Impact {
            count_max: self.count_max.max(other.count_max),
            spacing_min: self.spacing_min.min(other.spacing_min),
        }
    }

    #[inline]
    fn from_bits(bits: u32) -> Impact {
        Impact { count_max: bits as u16, spacing_min: (bits >> 16) as u16 }
    }

    fn to_bits(self) -> u32 {
        u32::from(self.count_max) | u32::from(self.spacing_min) << 16
    }

    /// Returns the count and the length of a text that scores at least as high as each of the rows. Both are
    /// at least 1.
    #[inline]
    pub fn best_text(self) -> (f64, f64) {
        let count =
            f64::from(if self.count_max == u16::MAX { u32::MAX } else { self.count_max.max(1).into() });
        (count, count * (f64::from(self.spacing_min) / f64::from(SPACING_SCALE)).max(1.0))
    }
}

/// Appends a number with 7 bits per byte, the lowest first.
#[inline]
pub fn push_varint(bytes: &mut Vec<u8>, number: impl Into<u64>) {
    let mut number: u64 = number.into();
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

/// Removes a number of 32 bits that [`push_varint`] wrote from the start of `bytes`.
#[inline]
pub fn take_varint(bytes: &mut &[u8]) -> Option<u32> {
    let mut number = 0;
    for shift in [0, 7, 14, 21, 28] {
        let byte = *bytes.split_off_first()?;
        number |= u32::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// Returns the bytes after `count` varints.
fn skip_varints(mut bytes: &[u8], mut count: usize) -> &[u8] {
    // Each varint has at least one byte, and only its last byte is below 128.
    while count > 0 {
        let Some(skipped) = bytes.split_off(..count) else { return &[] };
        count = skipped.iter().map(|byte| usize::from(byte >> 7)).sum();
    }
    bytes
}

fn total(counts: &[u32]) -> usize {
    counts.iter().map(|count| *count as usize).sum()
}

/// Collects a list and encodes it.
#[derive(Debug, Default)]
pub struct PostingsWriter {
    rows: Vec<u32>,
    counts: Vec<u32>,
    positions: Vec<u8>,
    last_position: u32,
    blocks: Vec<u8>,
}

impl PostingsWriter {
    /// Adds an occurrence. Rows must not descend, nor the positions within a row.
    #[inline]
    pub fn add_occurrence(&mut self, row: u32, position: u32) {
        if self.rows.last() != Some(&row) {
            self.last_position = 0;
        }
        self.add_count(row, 1);
        debug_assert!(position >= self.last_position, "position {position} follows {}", self.last_position);
        push_varint(&mut self.positions, position.saturating_sub(self.last_position));
        self.last_position = position;
    }

    /// Adds occurrences to a list without positions. Rows must not descend.
    #[inline]
    pub fn add_count(&mut self, row: u32, count: u32) {
        match self.counts.last_mut() {
            Some(sum) if self.rows.last() == Some(&row) => *sum = sum.saturating_add(count),
            _ => {
                self.rows.push(row);
                self.counts.push(count);
            }
        }
    }

    /// Adds a list, with `shift` added to its rows. They must follow the present ones.
    pub fn add_list(&mut self, list: PostingList<'_>, shift: u32) {
        list.cursor().for_each_run(0..NO_ROW, |rows, counts| {
            self.rows.extend(rows.iter().map(|row| row.wrapping_add(shift)));
            self.counts.extend_from_slice(counts);
        });
        self.positions.extend_from_slice(list.positions);
    }

    /// Appends the encoded list to `bytes`, and starts an empty one. `lengths` contains the number of words
    /// of each row.
    pub fn finish(&mut self, lengths: &[u16], bytes: &mut Vec<u8>) {
        let mut last_rows = Vec::new();
        let mut skips = Vec::new();
        let mut list_impact = Impact::NONE;
        let mut positions = self.positions.as_slice();
        for (rows, counts) in self.rows.chunks(BLOCK).zip(self.counts.chunks(BLOCK)) {
            meter::charge(50 + 5 * rows.len());
            encode_block(last_rows.last().copied().unwrap_or(0), rows, counts, &mut self.blocks);
            let impact = Impact::of_block(rows, counts, lengths);
            list_impact = list_impact.join(impact);
            if (last_rows.len() + 1) * BLOCK < self.rows.len() {
                positions = skip_varints(positions, total(counts));
                last_rows.push(rows[BLOCK - 1]);
                let positions_end = self.positions.len() - positions.len();
                skips.extend([self.blocks.len() as u32, positions_end as u32, impact.to_bits()]);
            }
        }
        push_varint(bytes, self.rows.len() as u32);
        push_varint(bytes, self.blocks.len() as u32);
        for number in [list_impact.to_bits()].iter().chain(&last_rows).chain(&skips) {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes.append(&mut self.blocks);
        bytes.append(&mut self.positions);
        self.rows.clear();
        self.counts.clear();
    }
}

/// `previous` is the last row of the previous block, or 0.
fn encode_block(mut previous: u32, rows: &[u32], counts: &[u32], bytes: &mut Vec<u8>) {
    let Ok(counts) = <&[u32; BLOCK]>::try_from(counts) else {
        for (row, count) in rows.iter().zip(counts) {
            // Most counts are 1, and need only the lowest bit.
            push_varint(bytes, row.wrapping_sub(previous) << 1 | u32::from(*count == 1));
            if *count != 1 {
                push_varint(bytes, *count);
            }
            previous = *row;
        }
        return;
    };
    let packer = BitPacker4x::new();
    let counts = counts.map(|count| count.wrapping_sub(1));
    let row_bits = packer.num_bits_sorted(previous, rows);
    let count_bits = packer.num_bits(&counts);
    let mut packed = [0; 2 * BLOCK * size_of::<u32>()];
    let mut len = packer.compress_sorted(previous, rows, &mut packed, row_bits);
    len += packer.compress(&counts, &mut packed[len..], count_bits);
    bytes.extend([row_bits, count_bits]);
    bytes.extend_from_slice(&packed[..len]);
}

/// An encoded list, opened in place.
#[derive(Clone, Copy, Debug)]
pub struct PostingList<'a> {
    len: usize,
    impact: Impact,
    last_rows: &'a [[u8; 4]],
    skips: &'a [[[u8; 4]; 3]],
    blocks: &'a [u8],
    positions: &'a [u8],
}

impl<'a> PostingList<'a> {
    /// Opens the bytes that [`PostingsWriter::finish`] appended. Returns `None` if they are too short.
    pub fn open(mut bytes: &'a [u8]) -> Option<PostingList<'a>> {
        let len = take_varint(&mut bytes)? as usize;
        let block_bytes = take_varint(&mut bytes)? as usize;
        let skipped_blocks = len.saturating_sub(1) / BLOCK;
        let (impact, numbers) = bytes.split_off(..4 + skipped_blocks * 16)?.as_chunks().0.split_first()?;
        let (last_rows, skips) = numbers.split_at(skipped_blocks);
        Some(PostingList {
            len,
            impact: Impact::from_bits(u32::from_le_bytes(*impact)),
            last_rows,
            skips: skips.as_chunks().0,
            blocks: bytes.split_off(..block_bytes)?,
            positions: bytes,
        })
    }

    /// Number of rows.
    pub fn count(&self) -> usize {
        self.len
    }

    /// Returns the impact of all rows.
    pub fn impact(&self) -> Impact {
        self.impact
    }

    /// Returns the same rows and counts without positions.
    pub fn without_positions(self) -> PostingList<'a> {
        PostingList { positions: &[], ..self }
    }

    /// Returns a reader, which has a size of about 1 KiB.
    pub fn cursor(self) -> PostingsCursor<'a> {
        PostingsCursor {
            list: self,
            block: 0,
            covered: 0..0,
            rows: [NO_ROW; BLOCK],
            counts: [0; BLOCK],
            packed_counts: None,
            index: 0,
            next_positions: None,
        }
    }

    /// The last block covers all further rows.
    #[inline]
    fn last_row(&self, block: usize) -> u32 {
        self.last_rows.get(block).map_or(NO_ROW, |row| u32::from_le_bytes(*row))
    }

    /// Returns the offsets of a block and of its positions.
    fn starts(&self, block: usize) -> [usize; 2] {
        let skip = self.skips.get(block.wrapping_sub(1));
        skip.map_or([0, 0], |skip| [skip[0], skip[1]].map(|end| u32::from_le_bytes(end) as usize))
    }
}

/// Reads a list. It keeps one decoded block, so ascending accesses are fastest, but any order is allowed.
#[derive(Debug)]
pub struct PostingsCursor<'a> {
    list: PostingList<'a>,
    block: usize,
    /// The rows for which the decoded block contains the next row of the list.
    covered: Range<u32>,
    /// Filled up with [`NO_ROW`].
    rows: [u32; BLOCK],
    counts: [u32; BLOCK],
    /// The counts of the block with their bit width, until they are needed.
    packed_counts: Option<(&'a [u8], u8)>,
    /// Position of the current row in the block.
    index: usize,
    /// A position in the block, and the encoded positions from this row on.
    next_positions: Option<(usize, &'a [u8])>,
}

impl<'a> PostingsCursor<'a> {
    /// Returns the list that the cursor reads.
    pub fn list(&self) -> &PostingList<'a> {
        &self.list
    }

    /// Moves to the first row from `target` on and returns it, or [`NO_ROW`].
    #[inline]
    pub fn seek(&mut self, target: u32) -> u32 {
        if !self.covered.contains(&target) {
            self.load_block_of(target);
        }
        self.index = self.rows_below(target);
        self.rows.get(self.index).map_or(NO_ROW, |row| target.max(*row))
    }

    /// Counts instead of branching, because a processor cannot predict the branches of a binary search.
    #[inline]
    fn rows_below(&self, target: u32) -> usize {
        let groups = self.rows.as_chunks::<LANES>().0;
        let group: usize =
            groups[..groups.len() - 1].iter().map(|rows| usize::from(rows[LANES - 1] < target)).sum();
        group * LANES + groups[group].iter().map(|row| u32::from(*row < target)).sum::<u32>() as usize
    }

    fn load_block_of(&mut self, target: u32) {
        meter::charge(2 * BLOCK.min(self.list.len));
        let list = &self.list;
        let is_next = list.last_row(self.block) < target && target <= list.last_row(self.block + 1);
        self.block = if is_next {
            self.block + 1
        } else {
            list.last_rows.partition_point(|row| u32::from_le_bytes(*row) < target)
        };
        let previous = self.block.checked_sub(1).map(|block| list.last_row(block));
        self.covered =
            previous.map_or(0, |row| row.saturating_add(1))..list.last_row(self.block).saturating_add(1);
        self.packed_counts = None;
        self.next_positions = None;
        if self.decode_block(previous.unwrap_or(0)).is_none() {
            self.rows.fill(NO_ROW);
        }
    }

    fn decode_block(&mut self, mut previous: u32) -> Option<()> {
        let [start, _] = self.list.starts(self.block);
        let mut bytes = self.list.blocks.get(start..)?;
        let remaining = self.list.len - self.block * BLOCK;
        if remaining < BLOCK {
            for (row, count) in self.rows[..remaining].iter_mut().zip(&mut self.counts) {
                let gap = take_varint(&mut bytes)?;
                previous = previous.wrapping_add(gap >> 1);
                *row = previous;
                *count = if gap & 1 == 1 { 1 } else { take_varint(&mut bytes)? };
            }
            self.rows[remaining..].fill(NO_ROW);
            return Some(());
        }
        let &[row_bits @ ..=32, count_bits @ ..=32] = bytes.split_off(..2)? else { return None };
        let rows = bytes.split_off(..BitPacker4x::compressed_block_size(row_bits))?;
        self.packed_counts = Some((bytes.get(..BitPacker4x::compressed_block_size(count_bits))?, count_bits));
        meter::read(rows.len());
        BitPacker4x::new().decompress_sorted(previous, rows, &mut self.rows, row_bits);
        Some(())
    }

    #[inline]
    fn decode_counts(&mut self) {
        if let Some((bytes, bits)) = self.packed_counts.take() {
            BitPacker4x::new().decompress(bytes, &mut self.counts, bits);
            self.counts.iter_mut().for_each(|count| *count = count.wrapping_add(1));
        }
    }

    /// Returns the number of occurrences in the current row.
    #[inline]
    pub fn count(&mut self) -> u32 {
        self.decode_counts();
        self.counts.get(self.index).copied().unwrap_or(0)
    }

    /// Iterates over the positions in the current row, ascending.
    pub fn positions(&mut self) -> impl Iterator<Item = u32> + use<'a> {
        let count = self.count();
        let (from, bytes) =
            self.next_positions.filter(|(from, _)| *from <= self.index).unwrap_or_else(|| {
                let [_, start] = self.list.starts(self.block);
                (0, self.list.positions.get(start..).unwrap_or_default())
            });
        let skipped = total(&self.counts[from..self.index]);
        meter::charge(20 + skipped / 4 + 5 * count as usize);
        let mut bytes = skip_varints(bytes, skipped);
        self.next_positions = Some((self.index, bytes));
        (0..count).scan(0_u32, move |position, _| {
            *position = position.saturating_add(take_varint(&mut bytes)?);
            Some(*position)
        })
    }

    /// Passes the rows in `range` and their counts to `visit`, up to a block at a time.
    #[inline]
    pub fn for_each_run(&mut self, mut range: Range<u32>, mut visit: impl FnMut(&[u32], &[u32])) {
        while !range.is_empty() && self.seek(range.start) < range.end {
            self.decode_counts();
            let run = self.index..self.rows_below(range.end).max(self.index);
            visit(&self.rows[run.clone()], &self.counts[run]);
            // A valid block always ends after the start.
            range.start = if self.covered.end > range.start { self.covered.end } else { NO_ROW };
        }
    }

    /// Moves to each of `rows` (ascending) that the list contains, and calls `visit` with its position in
    /// `rows`.
    #[inline]
    pub fn look_up(&mut self, rows: &[u32], mut visit: impl FnMut(usize, &mut Self)) {
        meter::charge(10 + 2 * rows.len().min(self.list.len));
        let mut position = 0;
        while let Some(&row) = rows.get(position) {
            let next = self.seek(row);
            if next == row {
                visit(position, self);
            }
            position = skip_below(rows, position + 1, |row| *row < next);
        }
    }

    /// Returns the impact of the blocks with rows in `range`; `None` if the list has no such row.
    pub fn impact_in(&mut self, range: Range<u32>) -> Option<Impact> {
        if self.seek(range.start) >= range.end {
            return None;
        }
        let mut impact = Impact::NONE;
        for (skip, last_row) in self.list.skips.iter().zip(self.list.last_rows).skip(self.block) {
            impact = impact.join(Impact::from_bits(u32::from_le_bytes(skip[2])));
            if u32::from_le_bytes(*last_row) >= range.end - 1 {
                return Some(impact);
            }
        }
        // The last block has no impact of its own.
        Some(self.list.impact)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    type Occurrences = BTreeMap<u32, Vec<u32>>;

    fn lengths() -> Vec<u16> {
        (0..2_000_u32).map(|row| (row * 7_919 % 300) as u16).collect()
    }

    fn encoded(occurrences: &Occurrences) -> Vec<u8> {
        let mut writer = PostingsWriter::default();
        for (row, positions) in occurrences {
            positions.iter().for_each(|position| writer.add_occurrence(*row, *position));
        }
        let mut bytes = Vec::new();
        writer.finish(&lengths(), &mut bytes);
        bytes
    }

    fn occurrences() -> impl Strategy<Value = Occurrences> {
        let positions = vec(prop_oneof![0_u32..200, any::<u32>()], 1..4).prop_map(|mut positions| {
            positions.sort_unstable();
            positions
        });
        let len = prop_oneof![0_usize..420, Just(BLOCK), Just(BLOCK + 1), Just(2 * BLOCK)];
        let lists = len.prop_flat_map(move |len| {
            (prop::sample::subsequence(Vec::from_iter(0..1_000_u32), len), vec(positions.clone(), len))
        });
        lists.prop_map(|(rows, positions)| rows.into_iter().zip(positions).collect())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn cursor_reads_any_range(expected in occurrences(), ranges in vec((0_u32..1_010, 0_u32..500), 30)) {
            let bytes = encoded(&expected);
            let lengths = lengths();
            let mut cursor = PostingList::open(&bytes).unwrap().cursor();
            for (start, len) in ranges {
                let next = expected.range(start..).next();
                prop_assert_eq!(cursor.seek(start), next.map_or(NO_ROW, |(row, _)| *row));
                if let Some((_, positions)) = next {
                    prop_assert_eq!(&cursor.positions().collect::<Vec<_>>(), positions);
                }
                let mut found = Vec::new();
                cursor.for_each_run(start..start + len, |rows, counts| {
                    found.extend(rows.iter().zip(counts).map(|(row, count)| (*row, *count)));
                });
                let within = expected.range(start..start + len).map(|(row, positions)| (*row, positions.len() as u32));
                prop_assert_eq!(&found, &within.collect::<Vec<_>>());
                let best = cursor.impact_in(start..start + len).map(Impact::best_text);
                prop_assert_eq!(best.is_none(), found.is_empty());
                for (row, count) in found {
                    let (best_count, best_length) = best.unwrap();
                    let spacing = f64::from(count.max(lengths[row as usize].into())) / f64::from(count);
                    prop_assert!(best_count >= f64::from(count) && best_length / best_count <= spacing);
                }
            }
        }

        #[test]
        fn joined_lists_equal_one_list(mut first in occurrences(), second in occurrences()) {
            let mut writer = PostingsWriter::default();
            writer.add_list(PostingList::open(&encoded(&first)).unwrap(), 0);
            writer.add_list(PostingList::open(&encoded(&second)).unwrap(), 1_000);
            let mut joined = Vec::new();
            writer.finish(&lengths(), &mut joined);
            first.extend(second.into_iter().map(|(row, positions)| (row + 1_000, positions)));
            prop_assert_eq!(joined, encoded(&first));
        }
    }

    #[test]
    fn damaged_list_does_not_panic() {
        let intact = encoded(&(0..400).map(|n| (n * 3, (0..=n % 2).collect())).collect());
        for (offset, flip) in (0..intact.len()).flat_map(|offset| [(offset, 0x01), (offset, 0xa0)]) {
            let mut bytes = intact.clone();
            bytes[offset] ^= flip;
            let Some(list) = PostingList::open(&bytes) else { continue };
            let mut cursor = list.cursor();
            for row in [0, 500, 1_190, 3, NO_ROW] {
                assert!(cursor.seek(row) >= row);
                assert!(cursor.positions().count() <= bytes.len());
            }
            let mut writer = PostingsWriter::default();
            writer.add_list(list, 7);
            writer.finish(&[], &mut Vec::new());
        }
    }
}
