//! Hides the rows of certain keys from reads.
//!
//! While slots are moved between partitions, a partition contains rows that belong to another one. Reads then
//! use wrapped segments, which treat hidden rows like deleted ones in every method. In a sealed segment, the
//! hidden rows depend only on the keys. They are computed once per segment and cached until the hidden keys
//! change. Growing segments are small and are checked on each read.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_index::{Bitset, metered};
use flotilla_meter as meter;
use flotilla_model::key_set::KeySet;
use flotilla_storage::{Fault, MaskedSegment, SegmentView};
use parking_lot::Mutex;

/// Hides the rows of certain keys. Reuse it for all reads, because it caches the hidden rows.
#[derive(Debug, Default)]
pub struct KeyMask {
    hidden: KeySet,
    sealed: Mutex<BTreeMap<u64, Arc<Bitset>>>,
}

impl KeyMask {
    /// Hides the keys in this set.
    pub fn new(hidden: KeySet) -> KeyMask {
        KeyMask { hidden, sealed: Mutex::default() }
    }

    /// Returns the keys that reads skip, as passed to [`KeyMask::new`].
    pub fn hidden(&self) -> &KeySet {
        &self.hidden
    }

    /// Calls `read` with the segments, without the hidden rows if there is a mask.
    pub fn apply<T>(
        mask: Option<&KeyMask>,
        segments: &[&dyn SegmentView],
        read: impl FnOnce(&[&dyn SegmentView]) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let Some(mask) = mask else { return read(segments) };
        let masked = mask.mask_segments(segments)?;
        let masked: Vec<&dyn SegmentView> =
            masked.iter().map(|segment| segment as &dyn SegmentView).collect();
        read(&masked)
    }

    /// Wraps the segments so that they do not contain the hidden rows.
    pub fn mask_segments<'a>(
        &self,
        segments: &[&'a dyn SegmentView],
    ) -> Result<Vec<MaskedSegment<&'a dyn SegmentView>>, Fault> {
        let masked = segments.iter().map(|segment| self.mask_segment(*segment)).collect();
        let mut sealed = self.sealed.lock();
        sealed.retain(|number, _| segments.iter().any(|segment| segment.identity() == Some(*number)));
        masked
    }

    fn mask_segment<'a>(
        &self,
        segment: &'a dyn SegmentView,
    ) -> Result<MaskedSegment<&'a dyn SegmentView>, Fault> {
        let cached = segment.identity().and_then(|number| self.sealed.lock().get(&number).cloned());
        let hidden = match cached {
            Some(hidden) => hidden,
            None => {
                let hidden = Arc::new(self.hidden_rows(segment)?);
                if let Some(number) = segment.identity() {
                    self.sealed.lock().insert(number, hidden.clone());
                }
                hidden
            }
        };
        let rows = segment.rows();
        let mut shown = if segment.live() == rows {
            Bitset::full(rows as usize)
        } else {
            Bitset::with_rows(rows as usize, metered::each(2, 0..rows).filter(|row| segment.is_live(*row)))
        };
        shown.and_not(&hidden);
        meter::charge(rows as usize / 32);
        Ok(MaskedSegment::new(segment, shown))
    }

    /// Includes deleted rows, so that the cached result is valid for every view of a sealed segment.
    fn hidden_rows(&self, segment: &dyn SegmentView) -> Result<Bitset, Fault> {
        let mut hidden = Bitset::new(segment.rows() as usize);
        for row in 0..segment.rows() {
            if self.hidden.contains(&segment.key(row)?.to_bytes()) {
                hidden.insert(row);
            }
        }
        Ok(hidden)
    }
}
