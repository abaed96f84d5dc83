//! Staged segments: sealed segments that no view contains until one command commits their whole set.
//!
//! ```text
//! stage, stage, … -> commit_staged: the segments become ordinary ones, without a copy
//!                 -> discard_staged: their folders are removed
//! ```
//!
//! A manifest describes the state at its log index, and the replay repeats all later commands. So it lists a
//! segment as staged from the command that wrote it until the command that ended its set. Each of these
//! commands requests a freeze. Until its commit is durable, the background must not merge or index a segment.
//!
//! A set has at most one live row for each key. Its owner removes the earlier row with [`Store::unstage`].

use std::sync::Arc;

use flotilla_index::Progress;
use flotilla_model::ids::LogIndex;

use super::{State, Store};
use crate::growing::{GrowingSegment, fits};
use crate::manifest::SegmentOrigin;
use crate::sealed::{Draft, SealedSegment, Source};
use crate::{Fault, SegmentView as _, StoredRow, digest};

/// The buffers of all partitions of a collection start with the size of this number of full segments.
const FULL_BUFFERS: u32 = 4;
/// Smaller segments would need too many file maps.
const BUFFER_BYTES_MIN: u64 = 1 << 20;
/// A buffer may always have this fraction of the staged bytes, so that a large set has few segments: 1/64.
const STAGED_BYTES_DIVISOR: u64 = 64;
/// The rows of a new segment are copied in parts of this size.
const PART_BYTES: usize = 8 << 20;

pub(super) struct StagedSegment {
    pub segment: Arc<SealedSegment>,
    set: u64,
    staged_at: LogIndex,
    /// The log index at which its set was committed or discarded.
    ended_at: Option<LogIndex>,
}

impl StagedSegment {
    pub fn new(segment: Arc<SealedSegment>, set: u64, staged_at: LogIndex) -> StagedSegment {
        StagedSegment { segment, set, staged_at, ended_at: None }
    }

    fn has_ended(&self, at: LogIndex) -> bool {
        self.ended_at.is_some_and(|ended_at| ended_at <= at)
    }
}

impl Store {
    /// Whether this number of rows, or their size in bytes, is sufficient for [`Store::stage`].
    /// A replacement fills the buffers of all partitions at once, so their size depends on the number of
    /// partitions.
    pub fn is_worth_staging(&self, rows: usize, bytes: u64) -> bool {
        let state = self.state.lock();
        let seal_bytes = self.options.seal_bytes as u64;
        let share = seal_bytes / u64::from(state.spec.partitions.div_ceil(FULL_BUFFERS).max(1));
        let bytes_max =
            share.max(BUFFER_BYTES_MIN).max(state.staged_bytes() / STAGED_BYTES_DIVISOR).min(seal_bytes);
        rows >= self.options.stage_rows || bytes >= bytes_max
    }

    /// Writes the rows as a segment of `set`, by the command at `index`. Their keys must be distinct, and new
    /// in the set.
    ///
    /// # Errors
    /// [`Fault::Damaged`] if a row does not fit the collection, or an I/O error. Nothing is staged then.
    pub fn stage(
        &self,
        index: LogIndex,
        set: u64,
        rows: impl Iterator<Item = StoredRow>,
    ) -> Result<(), Fault> {
        let mut state = self.state.lock();
        let number = state.take_number();
        let shapes = Arc::clone(&state.shapes);
        drop(state);
        let mut growing = GrowingSegment::default();
        let mut part = Vec::new();
        let mut part_bytes = 0;
        for row in rows {
            if !fits(&row, &shapes) {
                let reason = format!("a row that is staged at log index {index} does not fit the collection");
                return Err(Fault::damaged(&self.dir, index, reason));
            }
            part_bytes += row.size();
            part.push(row);
            if part_bytes >= PART_BYTES {
                growing.append(index, &part, &shapes);
                part.clear();
                part_bytes = 0;
            }
        }
        growing.append(index, &part, &shapes);
        drop(part);
        let draft = Draft::new(vec![Source::Frozen(growing.chunks())], index);
        assert_eq!(draft.rows(), growing.rows(), "a staged segment contains all rows of its command");
        self.create_manifest()?;
        let segment =
            self.clean_up_if_failed(number, self.write(number, &draft, &shapes, &Progress::new()))?;
        let mut state = self.state.lock();
        state.staged.push(StagedSegment::new(Arc::new(segment), set, index));
        state.has_staged_changes = true;
        Ok(())
    }

    /// Returns the version of the key's row in the segments of `set`; `None` if they have no such row.
    pub fn staged_version(&self, set: u64, key: &[u8]) -> Result<Option<u64>, Fault> {
        let state = self.state.lock();
        Ok(state.find_staged(set, key)?.map(|(segment, row)| segment.versions().version(row)))
    }

    /// Returns that row, without its version.
    pub fn staged_row(&self, set: u64, key: &[u8]) -> Result<Option<StoredRow>, Fault> {
        let found = self.state.lock().find_staged(set, key)?.map(|(segment, row)| (segment.clone(), row));
        found.map(|(segment, row)| segment.bind_stored(0, 0).stored(row)).transpose()
    }

    /// Removes the key's row from the segments of `set`, by the command at `index`.
    pub fn unstage(&self, index: LogIndex, set: u64, key: &[u8]) -> Result<(), Fault> {
        if let Some((segment, row)) = self.state.lock().find_staged(set, key)? {
            segment.mark(row, index);
        }
        Ok(())
    }

    /// Writes the rows of `set` by the command at `index`, like [`Store::upsert`]. `is_written` selects the
    /// rows by their key and staged version, and may call the store. The version of each row increases by the
    /// log entries since it was staged.
    ///
    /// # Errors
    /// If a segment is damaged. The state is then incomplete, so the caller must not publish it.
    pub fn commit_staged(
        &self,
        index: LogIndex,
        set: u64,
        mut is_written: impl FnMut(&[u8], u64) -> Result<bool, Fault>,
    ) -> Result<(), Fault> {
        let segments: Vec<Arc<SealedSegment>> = self.state.lock().open_segments(set).cloned().collect();
        for segment in &segments {
            for row in (0..segment.rows()).filter(|row| segment.is_unmarked(*row)) {
                let key = segment.key_bytes(row)?;
                if !is_written(key, segment.versions().version(row))? {
                    segment.mark(row, index);
                    continue;
                }
                let mut state = self.state.lock();
                if let Some(replaced) = state.find(key)? {
                    state.mark(replaced, index);
                }
                state.digest.add(digest::row_mark(key, index));
            }
        }
        let mut state = self.state.lock();
        state.end_staged(index, set);
        for segment in segments.into_iter().filter(|segment| segment.live() > 0) {
            assert!(!state.has_sealed(segment.number()), "a staged segment is invisible until its commit");
            segment.versions().commit(index);
            // The manifest still lists it as staged. `release_staged` ends this claim.
            state.busy.insert(segment.number());
            state.sealed.push(segment);
            state.last_change = index;
        }
        Ok(())
    }

    /// Drops the segments of `set`, by the command at `index`.
    pub fn discard_staged(&self, index: LogIndex, set: u64) {
        self.state.lock().end_staged(index, set);
    }
}

impl State {
    fn open_segments(&self, set: u64) -> impl Iterator<Item = &Arc<SealedSegment>> {
        let open = self.staged.iter().filter(move |staged| staged.set == set && staged.ended_at.is_none());
        open.map(|staged| &staged.segment)
    }

    fn find_staged(&self, set: u64, key: &[u8]) -> Result<Option<(&Arc<SealedSegment>, u32)>, Fault> {
        for segment in self.open_segments(set) {
            if let Some(row) = segment.live_row(key)? {
                return Ok(Some((segment, row)));
            }
        }
        Ok(None)
    }

    fn end_staged(&mut self, index: LogIndex, set: u64) {
        for staged in self.staged.iter_mut().filter(|staged| staged.set == set) {
            staged.ended_at.get_or_insert(index);
            self.has_staged_changes = true;
        }
    }

    /// Whether a set has ended after the durable index.
    pub(super) fn has_ended_staging(&self) -> bool {
        self.staged.iter().any(|staged| staged.ended_at.is_some())
    }

    /// Returns the size of the segments of all open sets.
    pub(super) fn staged_bytes(&self) -> u64 {
        let open = self.staged.iter().filter(|staged| staged.ended_at.is_none());
        open.map(|staged| staged.segment.disk_bytes()).sum()
    }

    /// Returns the segments of the manifest at `applied`, if the visible ones are `sealed` now.
    pub(super) fn segments_at(
        &self,
        sealed: Vec<Arc<SealedSegment>>,
        applied: LogIndex,
    ) -> Vec<(Arc<SealedSegment>, SegmentOrigin)> {
        let visible = sealed.into_iter().filter_map(|segment| match segment.versions().committed_at() {
            0 => Some((segment, SegmentOrigin::Background)),
            index => (index <= applied).then_some((segment, SegmentOrigin::Committed(index))),
        });
        let staged =
            self.staged.iter().filter(|staged| staged.staged_at <= applied && !staged.has_ended(applied));
        visible
            .chain(staged.map(|staged| (staged.segment.clone(), SegmentOrigin::Staged(staged.set))))
            .collect()
    }

    /// Returns the segments of the sets that have ended at or before `durable`, and passes the committed ones
    /// to the background.
    pub(super) fn release_staged(&mut self, durable: LogIndex) -> Vec<Arc<SealedSegment>> {
        let ended = self.staged.extract_if(.., |staged| staged.has_ended(durable));
        let segments: Vec<Arc<SealedSegment>> = ended.map(|staged| staged.segment).collect();
        for segment in &segments {
            self.busy.remove(&segment.number());
        }
        segments
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::schema::CollectionSpec;

    use super::*;
    use crate::Options;

    #[test]
    fn buffers_shrink_with_the_number_of_partitions() {
        for (partitions, mib) in [(1, 32), (4, 32), (16, 8), (1_024, 1)] {
            let dir = tempfile::tempdir().unwrap();
            let spec = Arc::new(CollectionSpec { partitions, ..CollectionSpec::default() });
            let (store, _) = Store::open(dir.path(), spec, Options::default()).unwrap();
            assert!(store.is_worth_staging(1, mib << 20), "{partitions} partitions");
            assert!(!store.is_worth_staging(1, (mib << 20) - 1), "{partitions} partitions");
        }
    }
}
