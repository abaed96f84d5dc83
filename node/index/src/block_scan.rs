//! An exact search of several blocks: its input, and the last step that both devices share.
//!
//! A device offers the rows that its bounds cannot exclude to a [`ScanShortlist`]. That list reads their full
//! vectors, the most promising first, until the bounds exclude all others. All blocks compete in one list, so
//! a search reads few more than `k` vectors, whatever the number of blocks.

use std::any::Any;
use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};

use crate::{Bitset, Distance, Neighbor, Rows, Shortlist, Stats, TopK, VectorQuery};

/// A list gives up with this many candidates beyond four times `k`. Its memory then stays bounded if most
/// rows are tied.
const CANDIDATES_MAX: usize = 16_384;

/// The codes of one block: on the processor, and on an accelerator. The owner of the rows stores it; dropping
/// it frees the codes.
#[derive(Debug, Default)]
pub struct CodeSlots(pub(crate) [OnceLock<Arc<dyn Any + Send + Sync>>; 2]);

/// Rows that never change, so that a device can keep their codes.
#[derive(Clone, Copy, Debug)]
pub struct VectorBlock<'a> {
    /// The same rows in every call with these `slots`.
    pub rows: Rows<'a>,
    /// The same distance in every call with these `slots`.
    pub distance: Distance,
    /// Identifies the block.
    pub slots: &'a CodeSlots,
}

/// An exact search of some blocks with the same distance and the same number of dimensions.
#[derive(Clone, Debug)]
pub struct ScanQuery<'a> {
    /// The query vector, packed like a row.
    pub vector: &'a [f32],
    /// Number of rows to return from all blocks together.
    pub k: usize,
    /// For each block, the rows that the search may return; `None` for all.
    pub accepted: Vec<Option<&'a Bitset>>,
}

/// The `k` nearest rows and all that are tied with the last one: for each block its rows, nearest first.
pub type ScanHits = Vec<Vec<Neighbor>>;

/// See the module.
#[derive(Debug)]
pub struct ScanShortlist<'a> {
    blocks: &'a [VectorBlock<'a>],
    query: &'a ScanQuery<'a>,
    /// The list numbers the rows of all blocks. This is the number of the first row of each block.
    starts: Vec<u32>,
    list: Shortlist,
    /// No accepted row that was not offered is nearer.
    unseen_min: Option<f32>,
}

impl<'a> ScanShortlist<'a> {
    /// Returns `None` if the blocks have too many rows together.
    pub fn new(blocks: &'a [VectorBlock<'a>], query: &'a ScanQuery<'a>) -> Option<ScanShortlist<'a>> {
        let mut end = 0_u32;
        let starts = blocks.iter().map(|block| {
            let start = end;
            end = end.checked_add(block.rows.len() as u32)?;
            Some(start)
        });
        let starts = starts.collect::<Option<_>>()?;
        Some(ScanShortlist { blocks, query, starts, list: Shortlist::new(query.k), unseen_min: None })
    }

    /// Returns the distance beyond which a row is no hit.
    pub(crate) fn bound(&self) -> f32 {
        self.list.bound()
    }

    /// Whether so many rows are tied that a scan of the full vectors is better.
    pub(crate) fn is_overfull(&self) -> bool {
        self.list.candidate_count() > self.query.k.saturating_mul(4).saturating_add(CANDIDATES_MAX)
    }

    /// Adds an accepted row with the range of its distance. Each row may be offered once.
    #[inline]
    pub fn offer(&mut self, block: usize, row: u32, distances: RangeInclusive<f32>) {
        self.list.offer_range(self.starts[block] + row, distances);
    }

    /// Declares that some accepted rows will not be offered, and that none of them is nearer than `distance`.
    pub fn omit_from(&mut self, distance: f32) {
        self.unseen_min = Some(self.unseen_min.map_or(distance, |other| other.min(distance)));
    }

    /// Returns the hits, or `None` if an omitted row may be one. Calls `inspect` with the block and the exact
    /// distance of each row that it has read.
    pub fn finish(self, mut inspect: impl FnMut(usize, Neighbor)) -> Option<ScanHits> {
        let ScanShortlist { blocks, query, starts, list, unseen_min } = self;
        let mut hits: ScanHits = vec![Vec::new(); blocks.len()];
        if query.k == 0 {
            return Some(hits);
        }
        let block_of = |row: &u32| starts.partition_point(|start| start <= row) - 1;
        let nearest = list.finish_with(None, &mut |rows: &mut [u32], top: &mut TopK| {
            rows.sort_unstable();
            for rows in rows.chunk_by(|a, b| block_of(a) == block_of(b)) {
                let number = block_of(&rows[0]);
                let exact = VectorQuery::new(blocks[number].rows, blocks[number].distance, query.vector);
                let own_rows: Vec<u32> = rows.iter().map(|row| row - starts[number]).collect();
                let mut measured = TopK::new(rows.len());
                exact.rescore_into(&own_rows, 0, &mut measured, &mut Stats::default());
                for found in measured.into_sorted() {
                    inspect(number, found);
                    top.push(Neighbor { row: starts[number] + found.row, ..found });
                    hits[number].push(found);
                }
            }
        });
        let last = nearest.get(query.k - 1).map(|last| Neighbor { row: u32::MAX, ..*last });
        if unseen_min.is_some_and(|unseen| !last.is_some_and(|last| last.distance < unseen)) {
            return None;
        }
        for rows in &mut hits {
            rows.retain(|found| last.is_none_or(|last| *found <= last));
            rows.sort_unstable();
        }
        Some(hits)
    }
}
