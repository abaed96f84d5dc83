//! The rows that a write by filter changes: the leader finds and encodes them, and the state machine decodes
//! them and tests the rows that were written since.

use flotilla_index::Bitset;
use flotilla_meter as meter;
use flotilla_model::filter::Filter;
use flotilla_model::ids::LogIndex;
use flotilla_model::record::Key;
use flotilla_query::KeyRange;
use flotilla_raft::machine::Rejection;
use flotilla_storage::{Fault, SegmentView, View};

use super::PartitionMachine;
use super::apply_error::ApplyResult;
use super::record_condition::RecordCondition;
use super::verdicts::copy_row;
use crate::machine::command::FieldTypes;
use crate::machine::evaluation::{Evaluation, MatchSet, weight};
use crate::machine::log_format::encoded_size;

/// The work to read or to find one key.
pub(super) const KEY_WORK: usize = 300;
/// Keys up to this total size are listed even if a bitmap is smaller, in bytes.
const LISTED_BYTES_MIN: usize = 32 << 10;
const PAGE_ROWS: usize = 4_096;

/// Some live rows of a view.
pub(super) struct MatchingRows {
    pub view: View,
    /// By the ordinal of the segment.
    rows: Vec<Bitset>,
}

impl MatchingRows {
    fn none(view: View) -> MatchingRows {
        let rows = view.segments().map(|segment| Bitset::new(segment.rows() as usize)).collect();
        MatchingRows { view, rows }
    }

    /// Evaluates the filter for all rows.
    pub fn find(view: View, condition: &RecordCondition) -> Result<MatchingRows, Fault> {
        let rows = view
            .segments()
            .map(|segment| segment.matching(&condition.filter).map(|rows| Bitset::clone(&rows)));
        Ok(MatchingRows { rows: rows.collect::<Result<_, _>>()?, view })
    }

    /// Returns the matches in a later view. Evaluates the filter only for the rows that were written since.
    pub fn advance(&self, view: View, condition: &RecordCondition) -> Result<MatchingRows, Fault> {
        let mut later = MatchingRows::none(view);
        for (segment, rows) in later.view.segments().zip(&mut later.rows) {
            let same = segment
                .identity()
                .and_then(|id| self.view.segments().position(|old| old.identity() == Some(id)));
            let candidates: Box<dyn Iterator<Item = u32> + '_> = match same {
                Some(ordinal) => {
                    Box::new(self.rows[ordinal].iter().chain(segment.patched_after(self.view.at)))
                }
                None => Box::new(0..segment.rows()),
            };
            for row in candidates.filter(|row| segment.is_live(*row)) {
                meter::charge(KEY_WORK);
                let is_match = if segment.write_index(row) > self.view.at {
                    condition.holds(&later.view.copy_without_values(segment, row)?)?
                } else {
                    same.is_some() || self.contains(&segment.key(row)?)?
                };
                if is_match {
                    rows.insert(row);
                }
            }
        }
        Ok(later)
    }

    fn contains(&self, key: &Key) -> Result<bool, Fault> {
        Ok(self.view.find(key)?.is_some_and(|(ordinal, row)| self.rows[ordinal].contains(row)))
    }

    /// Iterates over the rows, in an order that differs between replicas.
    pub fn iter(&self) -> impl Iterator<Item = (&dyn SegmentView, u32)> {
        let segments = self.view.segments().zip(&self.rows);
        segments
            .flat_map(|(segment, rows)| rows.iter().map(move |row| (segment, row)))
            .inspect(|_| meter::charge(KEY_WORK))
    }

    /// Returns the form for the log. Beyond [`LISTED_BYTES_MIN`], it has at most one bit for each live row.
    pub fn encode(&self) -> Result<MatchSet, Fault> {
        let rows = self.view.live();
        let bitmap_bytes = rows.div_ceil(8) as usize;
        let mut keys = Vec::new();
        let mut bytes = 0;
        for (segment, row) in self.iter() {
            let key = segment.key(row)?;
            bytes += encoded_size(&key);
            keys.push(key);
            if bytes > bitmap_bytes.max(LISTED_BYTES_MIN) {
                let mut bits = vec![0; bitmap_bytes];
                visit_by_key(&self.view, self.view.at, &mut |rank, ordinal, row| {
                    bits[rank / 8] |= u8::from(self.rows[ordinal].contains(row)) << (rank % 8);
                })?;
                return Ok(MatchSet::Bitmap { rows, bits });
            }
        }
        Ok(MatchSet::Keys(keys))
    }

    /// Returns the rows of a set from the log index `at` that are still live in `view`.
    fn decode(view: View, at: LogIndex, set: &MatchSet) -> Result<MatchingRows, Fault> {
        let MatchingRows { view, mut rows } = MatchingRows::none(view);
        match set {
            MatchSet::Keys(keys) => {
                for key in keys {
                    meter::charge(KEY_WORK);
                    if let Some((ordinal, row)) = view.find(key)?
                        && view.segment(ordinal).is_some_and(|segment| segment.write_index(row) <= at)
                    {
                        rows[ordinal].insert(row);
                    }
                }
            }
            MatchSet::Bitmap { bits, .. } => visit_by_key(&view, at, &mut |rank, ordinal, row| {
                if bits.get(rank / 8).is_some_and(|byte| byte & (1 << (rank % 8)) != 0) {
                    rows[ordinal].insert(row);
                }
            })?,
        }
        Ok(MatchingRows { view, rows })
    }
}

/// Visits the live rows up to the write index `at` in key order, as (rank, segment ordinal, row).
fn visit_by_key(view: &View, at: LogIndex, visit: &mut dyn FnMut(usize, usize, u32)) -> Result<(), Fault> {
    let segments: Vec<&dyn SegmentView> = view.segments().collect();
    let mut after = None;
    let mut rank = 0;
    loop {
        meter::charge(PAGE_ROWS * KEY_WORK);
        let (page, has_more) =
            flotilla_query::scan(&segments, None, &KeyRange::after(after.take()), PAGE_ROWS)?;
        for (key, ordinal, row) in page {
            if segments[ordinal].write_index(row) <= at {
                visit(rank, ordinal, row);
                rank += 1;
            }
            after = Some(key);
        }
        if !has_more {
            return Ok(());
        }
    }
}

impl PartitionMachine {
    /// Returns the rows that match the filter before the command at `index`. Rejects the command if too much
    /// was written since its evaluation. Must precede all changes.
    pub(super) fn matching_rows(
        &mut self,
        index: LogIndex,
        filter: &Filter,
        fields: &FieldTypes,
        evaluation: Option<Evaluation>,
    ) -> ApplyResult<MatchingRows> {
        self.announce(usize::MAX)?;
        let view = self.view_before(index);
        let slots = self.store.vector_slots();
        let Some(Evaluation { weight_max, at, matches, .. }) = evaluation else {
            return Ok(MatchingRows::find(view, &RecordCondition::new(filter, fields, slots)?)?);
        };
        self.last_writes.retain(|id, _| view.segments().any(|segment| segment.identity() == Some(*id)));
        let mut newer = Vec::new();
        let mut total = 0;
        for (ordinal, segment) in view.segments().enumerate() {
            let first = self.first_row_after(segment, at);
            let patched = segment.patched_after(at).into_iter().take_while(|row| *row < first);
            let candidates = patched.chain(first..segment.rows());
            for row in candidates.filter(|row| segment.write_index(*row) > at && segment.is_live(*row)) {
                let stored = copy_row(&view, self.in_place.as_ref(), (segment, row))?;
                total += weight(&stored);
                if total > weight_max {
                    return Err(Rejection::NeedsEvaluation.into());
                }
                newer.push((ordinal, row, stored));
            }
        }
        // The evaluated rows can only disappear. So if their number is the same, their ranks are the same.
        if matches!(matches, MatchSet::Bitmap { rows, .. } if rows != view.live() - newer.len() as u64) {
            return Err(Rejection::NeedsEvaluation.into());
        }
        let mut matching = MatchingRows::decode(view, at, &matches)?;
        if !newer.is_empty() {
            let condition = RecordCondition::new(filter, fields, slots)?;
            for (ordinal, row, stored) in newer {
                if condition.holds(&stored)? {
                    matching.rows[ordinal].insert(row);
                }
            }
        }
        Ok(matching)
    }

    /// Returns a row before which the segment has no origin above `at`.
    fn first_row_after(&mut self, segment: &dyn SegmentView, at: LogIndex) -> u32 {
        let mut rows = 0..segment.rows();
        let Some(id) = segment.identity() else {
            // The rows in memory have the order of the log.
            return rows.rfind(|row| segment.origin_index(*row) <= at).unwrap_or(0);
        };
        let last_write = self
            .last_writes
            .entry(id)
            .or_insert_with(|| rows.map(|row| segment.origin_index(row)).max().unwrap_or(0));
        if *last_write > at { 0 } else { segment.rows() }
    }
}
