//! An inverted index over sparse vectors. For each index that occurs, it stores the lists (sparse vectors)
//! that contain it, with their values.
//!
//! ```text
//! 64 bytes   magic (8), version u32, zeros u32, lists u64, indices u64, postings u64, zeros, CRC-32 of all
//!            before
//! indices    u32 each, ascending
//! starts     u32 each: the first posting of each index; then the number of postings
//! postings   after zeros up to a multiple of 8: list u32, value f32; sorted by list within an index
//! 8 bytes    CRC-32 of all before, zeros
//! ```
//!
//! Numbers are little-endian. The file is written once ([`write`]) and opened in place. Opening checks the
//! checksums, the length and every id, so that a search cannot read out of bounds.
//!
//! A search is **exact**. It [prunes](crate::pruning) with the highest and lowest values of blocks, which
//! opening computes. For the remaining lists, it adds the products in the same order as a scan
//! ([`RowLists::sparse_distance`]), so both return identical results.

mod search;

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use flotilla_meter as meter;

use self::search::{Extremes, SparseList};
use super::file_format::{IndexFormat, check_header, check_len, u64_at};
use super::pruning::{Collector, skip_below};
use super::row_lists::{RowLists, pairs};
use super::{IndexError, MAX_ROWS};

const FORMAT: IndexFormat<{ HEADER / 4 }> = IndexFormat { magic: *b"FLINVERT", version: 1 };
const HEADER: usize = 64;
/// Size and alignment of a posting in bytes.
const POSTING: usize = 8;
const FOOTER: usize = 8;

/// Number of postings that [`write`] collects in memory at a time (64 MiB).
pub const POSTINGS_PER_PASS: usize = 8 << 20;

/// An inverted index, opened over its bytes.
pub struct InvertedIndex {
    bytes: Bytes,
    header: InvertedHeader,
    blocks: Vec<Extremes>,
}

/// The contents of the header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct InvertedHeader {
    lists: usize,
    indices: usize,
    postings: usize,
}

impl InvertedHeader {
    fn encode(self) -> Vec<u8> {
        FORMAT.encode(&[0], &[self.lists as u64, self.indices as u64, self.postings as u64], &[])
    }

    fn decode(bytes: &[u8]) -> Result<InvertedHeader, IndexError> {
        let words = FORMAT.decode(bytes)?;
        let [lists, indices, postings] = [4, 6, 8].map(|i| u64_at(&words, i));
        check_header([lists, indices, postings].into_iter().all(|count| count <= MAX_ROWS as u64))?;
        Ok(InvertedHeader { lists: lists as usize, indices: indices as usize, postings: postings as usize })
    }

    fn indices(self) -> Range<usize> {
        HEADER..HEADER + self.indices * 4
    }

    fn starts(self) -> Range<usize> {
        let start = self.indices().end;
        start..start + (self.indices + 1) * 4
    }

    /// Cannot overflow, because all counts are below 2^31.
    fn postings(self) -> Range<usize> {
        let start = self.starts().end.next_multiple_of(POSTING);
        start..start + self.postings * POSTING
    }

    fn bytes(self) -> u64 {
        (self.postings().end + FOOTER) as u64
    }
}

/// Writes the index of `lists` to `sink` sequentially. Memory: three numbers per distinct index, and
/// `postings_max` postings, or more if a single index has more.
///
/// # Errors
/// Returns the errors of `sink`, which is called often enough to cancel the operation.
pub fn write<E>(
    lists: RowLists<'_>,
    postings_max: usize,
    sink: &mut dyn FnMut(&[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let mut crc = crc32fast::Hasher::new();
    let mut put = |bytes: &[u8]| {
        crc.update(bytes);
        sink(bytes)
    };
    let mut counts: BTreeMap<u32, u32> = BTreeMap::new();
    for list in 0..lists.len() as u32 {
        pairs(lists.words(list)).for_each(|(index, _)| *counts.entry(index).or_default() += 1);
    }
    let postings = counts.values().map(|count| *count as usize).sum();
    let header = InvertedHeader { lists: lists.len(), indices: counts.len(), postings };
    put(&header.encode())?;
    counts.keys().try_for_each(|index| put(&index.to_le_bytes()))?;
    let mut start = 0_u32;
    for count in counts.values() {
        put(&start.to_le_bytes())?;
        start += count;
    }
    put(&start.to_le_bytes())?;
    put(&[0; POSTING][..header.postings().start - header.starts().end])?;
    let mut remaining = counts.into_iter().peekable();
    while remaining.peek().is_some() {
        // Take as many indices as fit, each with the position of its next posting.
        let mut positions = Vec::new();
        let mut total = 0_usize;
        while let Some((index, count)) =
            remaining.next_if(|(_, count)| total == 0 || total + *count as usize <= postings_max)
        {
            positions.push((index, total));
            total += count as usize;
        }
        put(bytemuck::cast_slice(&collect_postings(lists, positions, total)))?;
    }
    let crc = crc.finalize();
    sink(&u64::from(crc).to_le_bytes())
}

/// Returns the postings of some indices. `positions` contains the position of the first posting of each.
fn collect_postings(lists: RowLists<'_>, mut positions: Vec<(u32, usize)>, total: usize) -> Vec<[u32; 2]> {
    let mut postings = vec![[0; 2]; total];
    let (Some((first, _)), Some((last, _))) = (positions.first().copied(), positions.last().copied()) else {
        return postings;
    };
    for list in 0..lists.len() as u32 {
        let mut start = 0;
        for (index, value) in pairs(lists.words(list)).filter(|(index, _)| (first..=last).contains(index)) {
            let Ok(found) = positions[start..].binary_search_by_key(&index, |(index, _)| *index) else {
                continue;
            };
            let (_, position) = &mut positions[start + found];
            postings[*position] = [list, value.to_bits()];
            *position += 1;
            start += found;
        }
    }
    postings
}

/// Indices, starts and postings.
type Parts<'a> = (&'a [u32], &'a [u32], &'a [[u32; 2]]);

impl InvertedIndex {
    /// Opens the index of `lists` lists over its bytes, in place.
    ///
    /// # Errors
    /// [`IndexError`] if the bytes are damaged, belong to other lists, or are not aligned.
    pub fn open(bytes: Bytes, lists: usize) -> Result<InvertedIndex, IndexError> {
        let header = InvertedHeader::decode(&bytes)?;
        check_len(&bytes, header.bytes())?;
        let (body, footer) = bytes.split_at(bytes.len() - FOOTER);
        if footer != u64::from(crc32fast::hash(body)).to_le_bytes() {
            return Err(IndexError::ChecksumMismatch(0));
        }
        let mut inverted = InvertedIndex { bytes, header, blocks: Vec::new() };
        check_header(header.lists == lists && inverted.is_sound())?;
        inverted.blocks = Extremes::of_blocks(inverted.postings());
        Ok(inverted)
    }

    fn is_sound(&self) -> bool {
        let Some((indices, starts, postings)) = self.parts() else { return false };
        let end = starts.last().copied();
        let lists = self.header.lists as u32;
        indices.is_sorted_by(|a, b| a < b)
            && starts.first() == Some(&0)
            && starts.is_sorted()
            && end == Some(self.header.postings as u32)
            && starts.windows(2).all(|pair| {
                let index_postings = postings.get(pair[0] as usize..pair[1] as usize).unwrap_or_default();
                index_postings.is_sorted_by(|[a, _], [b, _]| a < b)
            })
            && postings.iter().all(|[list, _]| *list < lists)
    }

    /// Returns indices, starts and postings, or `None` if the bytes are not aligned.
    fn parts(&self) -> Option<Parts<'_>> {
        let all = &self.bytes;
        Some((
            bytemuck::try_cast_slice(all.get(self.header.indices())?).ok()?,
            bytemuck::try_cast_slice(all.get(self.header.starts())?).ok()?,
            bytemuck::try_cast_slice(all.get(self.header.postings())?).ok()?,
        ))
    }

    /// Size of the index in bytes.
    pub fn bytes(&self) -> u64 {
        self.header.bytes()
    }

    /// Number of lists in the index.
    pub fn len(&self) -> usize {
        self.header.lists
    }

    /// True if the index contains no lists.
    pub fn is_empty(&self) -> bool {
        self.header.lists == 0
    }

    /// Returns the number of postings of the indices of `query`. A search reads fewer.
    pub fn cost(&self, query: &[f32]) -> usize {
        pairs(query).map(|(index, _)| self.count(index)).sum()
    }

    /// Returns the number of lists with a value for `index`.
    pub fn count(&self, index: u32) -> usize {
        self.range_of(index).len()
    }

    /// Returns how many of `lists` (ascending) have a value for `index`.
    pub fn count_among(&self, index: u32, lists: &[u32]) -> usize {
        let postings = self.postings().get(self.range_of(index)).unwrap_or_default();
        let mut count = 0;
        let mut posting = 0;
        let mut position = 0;
        while let Some(list) = lists.get(position) {
            meter::charge(5);
            posting = skip_below(postings, posting, |[other, _]| other < list);
            let Some([next, _]) = postings.get(posting) else { break };
            count += usize::from(next == list);
            position = skip_below(lists, position + 1, |list| list < next);
        }
        count
    }

    fn postings(&self) -> &[[u32; 2]] {
        self.parts().map_or(&[], |(_, _, postings)| postings)
    }

    /// Returns the positions of the postings of an index.
    fn range_of(&self, index: u32) -> Range<usize> {
        meter::charge(100);
        let found = self.parts().and_then(|(indices, starts, _)| {
            let i = indices.binary_search(&index).ok()?;
            Some(*starts.get(i)? as usize..*starts.get(i + 1)? as usize)
        });
        found.unwrap_or_default()
    }

    /// Passes the best lists with an index of `query` to the collector; the score is the dot product. Returns
    /// the number of postings that the search has read or looked up.
    ///
    /// # Errors
    /// Those of the collector.
    pub fn search<C: Collector>(&self, query: &[f32], collector: &mut C) -> Result<u64, C::Error> {
        let postings = self.postings();
        let lists = pairs(query)
            .map(|(index, value)| SparseList::new(postings, &self.blocks, self.range_of(index), value));
        search::search(lists.collect(), self.header.lists as u32, collector)
    }
}

impl std::fmt::Debug for InvertedIndex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.header.fmt(f)
    }
}

#[cfg(test)]
mod tests {

    use proptest::prelude::*;

    use super::super::{Neighbor, Rows, TopK};
    use super::*;

    /// Collects the best multiples of a number.
    struct Multiples<'a>(u32, &'a mut TopK);

    impl Collector for Multiples<'_> {
        type Error = !;

        fn threshold(&self) -> f64 {
            (-f64::from(self.1.bound())).max(f64::NEG_INFINITY)
        }

        fn accepts(&self, row: u32) -> bool {
            row.is_multiple_of(self.0)
        }

        fn collect(&mut self, rows: &[u32], scores: &[f64]) -> Result<(), !> {
            for (&row, score) in rows.iter().zip(scores) {
                self.1.push(Neighbor { row, distance: -*score as f32 });
            }
            Ok(())
        }
    }

    /// Bytes that are aligned like a memory map.
    struct Aligned(Vec<u64>, usize);

    impl AsRef<[u8]> for Aligned {
        fn as_ref(&self) -> &[u8] {
            &bytemuck::cast_slice(&self.0)[..self.1]
        }
    }

    fn backing(bytes: &[u8]) -> Bytes {
        let mut words = vec![0_u64; bytes.len().div_ceil(8)];
        bytemuck::cast_slice_mut(&mut words)[..bytes.len()].copy_from_slice(bytes);
        Bytes::from_owner(Aligned(words, bytes.len()))
    }

    fn words(vector: &BTreeMap<u32, f32>) -> Vec<f32> {
        vector.iter().flat_map(|(index, value)| [f32::from_bits(*index), *value]).collect()
    }

    fn bytes(lists: RowLists<'_>, postings_max: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut sink = |part: &[u8]| -> Result<(), !> {
            bytes.extend_from_slice(part);
            Ok(())
        };
        let Ok(()) = write(lists, postings_max, &mut sink);
        bytes
    }

    fn block(vectors: &[BTreeMap<u32, f32>]) -> (Vec<f32>, Vec<u32>) {
        let data = vectors.iter().flat_map(words).collect();
        let ends = vectors.iter().scan(0, |end, vector| {
            *end += vector.len() as u32;
            Some(*end)
        });
        (data, ends.collect())
    }

    fn index() -> impl Strategy<Value = u32> {
        prop_oneof![8 => 0_u32..12, 1 => any::<u32>(), 1 => Just(u32::MAX)]
    }

    fn vector() -> impl Strategy<Value = BTreeMap<u32, f32>> {
        prop::collection::btree_map(index(), (-4_i8..5).prop_map(f32::from), 1..8)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]

        #[test]
        fn search_equals_scan(
            vectors in prop::collection::vec(vector(), 0..40),
            query in vector(),
            k in 0_usize..50,
            postings_max in 1_usize..30,
            every in 1_u32..4,
        ) {
            let (data, ends) = block(&vectors);
            let lists = RowLists::new(Rows::new(&data, 2).unwrap(), &ends).unwrap();
            let written = bytes(lists, postings_max);
            prop_assert_eq!(&written, &bytes(lists, POSTINGS_PER_PASS));
            let opened = InvertedIndex::open(backing(&written), vectors.len()).unwrap();
            let query = words(&query);
            let accepts = |list: u32| list.is_multiple_of(every);
            let mut found = TopK::new(k);
            let mut scanned = TopK::new(k);
            opened.search(&query, &mut Multiples(every, &mut found)).unwrap();
            lists.scan(accepts, |list| lists.sparse_distance(list, &query), &mut scanned);
            prop_assert_eq!(found.into_sorted(), scanned.into_sorted());
        }
    }

    /// Returns a vector in which low indices are frequent.
    fn skewed(seed: u64, len: u64, value_of: fn(u32, f32) -> f32) -> BTreeMap<u32, f32> {
        let random = (0..len).map(|n| xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_le_bytes(), seed));
        let pairs =
            random.map(|bits| (bits as u32 % (1 << ((bits >> 32) % 12)), (bits >> 48) as f32 / 65_536.0));
        pairs.map(|(index, share)| (index, value_of(index, share))).collect()
    }

    #[test]
    fn pruned_search_of_many_lists_equals_scan() {
        let kinds: [fn(u32, f32) -> f32; 5] = [
            |index, share| (1.0 + share) * (index as f32).ln_1p(),
            |_, share| share - 0.5,
            |_, _| 1.0,
            |_, share| (share - 0.5) * 4e19,
            |_, share| share * 1e-22,
        ];
        for (kind, value_of) in kinds.into_iter().enumerate() {
            let vectors: Vec<_> = (0..10_000).map(|seed| skewed(seed, 1 + seed % 14, value_of)).collect();
            let (data, ends) = block(&vectors);
            let lists = RowLists::new(Rows::new(&data, 2).unwrap(), &ends).unwrap();
            let opened =
                InvertedIndex::open(backing(&bytes(lists, POSTINGS_PER_PASS)), vectors.len()).unwrap();
            let mut visited = 0;
            let mut postings = 0;
            for seed in 0..40 {
                let query = words(&skewed(!seed, 1 + seed % 20, value_of));
                let every = 1 + seed as u32 % 3;
                let mut found = TopK::new([1, 10, 10, 100][seed as usize % 4]);
                let mut scanned = found.clone();
                visited += opened.search(&query, &mut Multiples(every, &mut found)).unwrap();
                lists.scan(
                    |list| list.is_multiple_of(every),
                    |list| lists.sparse_distance(list, &query),
                    &mut scanned,
                );
                assert_eq!(found.into_sorted(), scanned.into_sorted(), "kind {kind}, seed {seed}");
                postings += opened.cost(&query) as u64;
            }
            assert!(kind > 0 || visited * 3 < postings, "{visited} of {postings} postings");
        }
    }

    #[test]
    fn damaged_index_does_not_panic() {
        let vectors: Vec<BTreeMap<u32, f32>> =
            (0..20_u32).map(|n| [(n % 3, 1.0), (7, n as f32), (1 << 30 | n, 2.0)].into()).collect();
        let (data, ends) = block(&vectors);
        let lists = RowLists::new(Rows::new(&data, 2).unwrap(), &ends).unwrap();
        let good = bytes(lists, POSTINGS_PER_PASS);
        assert!(InvertedIndex::open(backing(&good), 19).is_err(), "another number of lists");
        assert!(InvertedIndex::open(Bytes::from_owner(Aligned(Vec::new(), 0)), 0).is_err());
        for i in 0..good.len() {
            let mut damaged = good.clone();
            damaged[i] ^= 1 << (i % 8);
            assert!(InvertedIndex::open(backing(&damaged), 20).is_err(), "byte {i}");
            assert!(InvertedIndex::open(backing(&good[..i]), 20).is_err(), "cut at {i}");
            // With corrected checksums, the index must either be rejected or be searched within bounds.
            let header_crc = crc32fast::hash(&damaged[..HEADER - 4]);
            damaged[HEADER - 4..HEADER].copy_from_slice(&header_crc.to_le_bytes());
            let body = damaged.len() - FOOTER;
            let crc = u64::from(crc32fast::hash(&damaged[..body]));
            damaged[body..].copy_from_slice(&crc.to_le_bytes());
            if let Ok(opened) = InvertedIndex::open(backing(&damaged), 20) {
                let mut top = TopK::new(30);
                opened.search(&words(&vectors[3]), &mut Multiples(1, &mut top)).unwrap();
                assert!(top.len() <= 20);
            }
        }
    }
}
