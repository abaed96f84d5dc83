//! Collects the best rows of a segment in a search of posting lists, by text or by a sparse vector.

use flotilla_index::pruning::Collector;
use flotilla_index::{Bitset, Neighbor, TopK, metered};
use flotilla_meter as meter;
use flotilla_storage::{Fault, FilterMatches, SegmentView, SparseIndex, WordIndexPart};

use super::merge::by_distance;

/// Maximum number of ties with the last hit. If there are more, the keys are read to reduce them.
const TIES_MAX: usize = 1_024;
/// Upper bound for the rounding errors of all bounds of a text query.
const SCORE_ERROR_MAX: f64 = 1e-8;

/// The best rows so far with their ties, and some that were among them earlier. The distance is the negated
/// score.
pub(super) struct BestRows<'a> {
    segment: &'a dyn SegmentView,
    /// The rows that pass the filter, and their number.
    accepted: Option<(&'a FilterMatches, usize)>,
    distance_max: f32,
    top: TopK,
    found: Vec<Neighbor>,
    /// Number of rows with a complete score.
    pub(super) scored: u64,
}

/// How an index numbers the rows of its segment.
#[derive(Clone, Copy)]
pub(super) enum Numbering<'a> {
    Words(&'a WordIndexPart),
    Sparse(SparseIndex<'a>),
}

/// Passes the rows of one index to [`BestRows`].
pub(super) struct IndexCollector<'a, 'b> {
    best: &'b mut BestRows<'a>,
    numbering: Numbering<'b>,
    /// The numbers to search, and how many they are; `None` for all.
    numbers: Option<(&'b Bitset, usize)>,
    has_deleted_rows: bool,
}

impl<'a> BestRows<'a> {
    /// Keeps the `limit` best of the live rows, or of `accepted`, up to the distance that earlier segments
    /// have reached.
    pub(super) fn new(
        segment: &'a dyn SegmentView,
        accepted: Option<&'a FilterMatches>,
        limit: usize,
        distance_max: Option<f32>,
    ) -> BestRows<'a> {
        BestRows {
            segment,
            accepted: accepted.map(|rows| (rows, rows.count())),
            distance_max: distance_max.filter(|distance| !distance.is_nan()).unwrap_or(f32::INFINITY),
            top: TopK::new(limit),
            found: Vec::new(),
            scored: 0,
        }
    }

    /// The collector accepts only `numbers`, if they are given.
    pub(super) fn collector<'b>(
        &'b mut self,
        numbering: Numbering<'b>,
        numbers: Option<&'b Bitset>,
    ) -> IndexCollector<'a, 'b> {
        let has_deleted_rows = self.segment.live() < self.segment.rows();
        let numbers = numbers.map(|numbers| (numbers, numbers.count()));
        IndexCollector { best: self, numbering, numbers, has_deleted_rows }
    }

    /// Returns the distance beyond which no row is a hit.
    pub(super) fn bound(&self) -> f32 {
        self.distance_max.min(self.top.bound())
    }

    fn offer(&mut self, neighbor: Neighbor) -> Result<(), Fault> {
        self.scored += 1;
        if neighbor.distance > self.bound() {
            return Ok(());
        }
        self.top.push(neighbor);
        self.found.push(neighbor);
        if self.found.len() / 2 >= self.top.k().saturating_add(TIES_MAX) { self.prune() } else { Ok(()) }
    }

    /// Removes rows that are further than the last hit. If too many rows tie with it, keeps those with the
    /// lowest keys.
    fn prune(&mut self) -> Result<(), Fault> {
        let Some(last) = self.top.furthest() else { return Ok(()) };
        self.found.retain(|neighbor| by_distance(neighbor.distance, last.distance).is_le());
        if self.found.len() <= self.top.k() + TIES_MAX {
            return Ok(());
        }
        let mut ties = Vec::new();
        for tie in self.found.extract_if(.., |neighbor| by_distance(neighbor.distance, last.distance).is_eq())
        {
            ties.push((self.segment.key(tie.row)?, tie));
        }
        // Fewer rows than the limit are better than the last hit.
        let missing = self.top.k() - self.found.len();
        ties.select_nth_unstable_by(missing, |(a, _), (b, _)| a.cmp(b));
        self.found.extend(ties.into_iter().take(missing).map(|(_, tie)| tie));
        Ok(())
    }

    /// Returns the hits and their ties in any order. The caller breaks ties by key.
    pub(super) fn finish(mut self) -> Result<Vec<Neighbor>, Fault> {
        self.prune()?;
        Ok(self.found)
    }
}

impl Numbering<'_> {
    #[inline]
    fn segment_row(self, number: u32) -> u32 {
        match self {
            Numbering::Words(part) => part.base.saturating_add(number),
            Numbering::Sparse(sparse) => {
                sparse.slot_rows.and_then(|rows| rows.get(number as usize)).map_or(number, |row| *row)
            }
        }
    }

    /// Returns the numbers of those ascending rows of the segment that the index contains.
    pub(super) fn numbers(self, rows: impl Iterator<Item = u32>) -> Vec<u32> {
        match self {
            Numbering::Words(part) => metered::each(2, rows)
                .filter_map(|row| row.checked_sub(part.base))
                .take_while(|row| *row < part.index.rows())
                .collect(),
            Numbering::Sparse(sparse) => sparse.slots(rows),
        }
    }
}

impl Collector for IndexCollector<'_, '_> {
    type Error = Fault;

    /// A slightly lower score can round to a tie.
    fn threshold(&self) -> f64 {
        -f64::from(self.best.bound().next_up()) - SCORE_ERROR_MAX
    }

    #[inline]
    fn accepts(&self, number: u32) -> bool {
        match self.best.accepted {
            _ if self.numbers.is_some_and(|(numbers, _)| !numbers.contains(number)) => false,
            Some((rows, _)) => rows.contains(self.numbering.segment_row(number)),
            None => !self.has_deleted_rows || self.best.segment.is_live(self.numbering.segment_row(number)),
        }
    }

    fn few_rows(&self, max: usize) -> Option<Vec<u32>> {
        let mut numbers = match self.numbers.filter(|(_, count)| *count <= max) {
            Some((numbers, _)) => numbers.iter().collect(),
            None => self.numbering.numbers(self.best.accepted.filter(|(_, count)| *count <= max)?.0.iter()),
        };
        if self.numbers.is_some() {
            numbers.retain(|number| self.accepts(*number));
        }
        Some(numbers)
    }

    fn collect(&mut self, numbers: &[u32], scores: &[f64]) -> Result<(), Fault> {
        meter::charge(10 * numbers.len());
        numbers.iter().zip(scores).try_for_each(|(number, score)| {
            self.best.offer(Neighbor { row: self.numbering.segment_row(*number), distance: -*score as f32 })
        })
    }
}
