//! An immutable state of the partition, used by one read.
//!
//! A view is a set of segments and their common log index, taken atomically. It keeps its chunks and file
//! maps alive until it is dropped, even if their folders are already removed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_index::{Bitset, metered};
use flotilla_model::ids::LogIndex;
use flotilla_model::record::Key;

use super::shape::{Shapes, remove_dropped};
use super::{Digest, Fault, MaskedSegment, OwnershipDiff, SegmentView, StoredRow};

/// Number of rows that [`with_requests`] fetches at once.
const REQUESTED_ROWS_MAX: usize = 64;

/// Returns the same rows, and [requests](SegmentView::request) up to 64 of them ahead.
pub fn with_requests<'a>(
    rows: impl Iterator<Item = (&'a dyn SegmentView, u32)>,
    has_vectors: bool,
) -> impl Iterator<Item = (&'a dyn SegmentView, u32)> {
    let mut rows = rows.fuse().inspect(move |(segment, row)| segment.request(*row, true, has_vectors));
    let mut requested = VecDeque::new();
    std::iter::from_fn(move || {
        requested.extend(rows.by_ref().take(REQUESTED_ROWS_MAX - requested.len()));
        requested.pop_front()
    })
}

#[derive(Clone)]
pub(super) struct ViewSegment {
    /// The segment's number in the store.
    pub number: u64,
    /// The segment at the view's log index.
    pub segment: Arc<dyn SegmentView>,
}

/// The state that new views see.
pub(super) struct ViewState {
    /// Unique among all states of all partitions in this process.
    pub serial: u64,
    /// The log index of the last visible command.
    pub at: LogIndex,
    /// The rolling digest at that log index.
    pub digest: Digest,
    /// The segments, oldest first.
    pub segments: Vec<ViewSegment>,
    /// Differences between the keys that the partition owns and those stored in this state.
    pub presence: Arc<OwnershipDiff>,
    /// The vectors at that log index.
    pub shapes: Shapes,
    /// See [`View::next_expiry`].
    pub next_expiry: Option<u64>,
}

/// Returns the serial number of the next state.
pub(super) fn next_serial() -> u64 {
    static STATES: AtomicU64 = AtomicU64::new(1);
    STATES.fetch_add(1, Ordering::Relaxed)
}

impl ViewState {
    /// Returns the same state, with the segments `removed` replaced by `added`.
    pub fn with_replaced(&self, removed: &[u64], added: Vec<ViewSegment>) -> ViewState {
        let position = self.segments.iter().position(|part| removed.contains(&part.number));
        let mut parts: Vec<ViewSegment> =
            self.segments.iter().filter(|part| !removed.contains(&part.number)).cloned().collect();
        for part in added {
            debug_assert!(parts.iter().all(|other| other.number != part.number), "duplicate segment");
            parts.insert(position.unwrap_or(parts.len()).min(parts.len()), part);
        }
        let presence = Arc::clone(&self.presence);
        ViewState { serial: next_serial(), segments: parts, presence, shapes: self.shapes.clone(), ..*self }
    }
}

/// An immutable state of the partition. Cheap to create and to clone.
#[derive(Clone)]
pub struct View {
    /// The view contains every command up to this log index and none after it.
    pub at: LogIndex,
    published: Arc<ViewState>,
}

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("View").field("at", &self.at).field("segments", &self.len()).finish()
    }
}

impl View {
    pub(super) fn of(published: Arc<ViewState>) -> View {
        View { at: published.at, published }
    }

    /// Returns a view with only the selected rows of each segment, which must be live.
    pub(super) fn masked(
        &self,
        select: impl Fn(&dyn SegmentView) -> Result<Bitset, Fault>,
    ) -> Result<View, Fault> {
        let mut segments = Vec::new();
        for ViewSegment { number, segment } in &self.published.segments {
            let masked = MaskedSegment::new(segment.clone(), select(&**segment)?);
            segments.extend(
                (masked.live() > 0).then(|| ViewSegment { number: *number, segment: Arc::new(masked) }),
            );
        }
        Ok(View::of(Arc::new(ViewState { segments, ..self.published.with_replaced(&[], Vec::new()) })))
    }

    /// Returns the view without the rows that expire at or before this time.
    pub fn without_expired(&self, until_ms: u64) -> Result<View, Fault> {
        let masked = self.masked(|segment| {
            let mut shown = Bitset::new(segment.rows() as usize);
            for row in metered::each(10, segment.live_rows()) {
                if segment.expires_at_ms(row)?.is_none_or(|time| time > until_ms) {
                    shown.insert(row);
                }
            }
            Ok(shown)
        })?;
        // Masked segments have no caches.
        Ok(if masked.live() < self.live() { masked } else { self.clone() })
    }

    /// Returns a number that is unique among all states in this process. Two views with the same number have
    /// the same content and segment order.
    pub fn serial(&self) -> u64 {
        self.published.serial
    }

    /// Returns the differences between the keys that the partition owns and those stored in the view.
    pub fn presence(&self) -> &OwnershipDiff {
        &self.published.presence
    }

    /// Returns the rolling digest of the view's rows: see [`super::digest`].
    pub fn digest(&self) -> Digest {
        self.published.digest
    }

    /// Returns a lower bound for the expiry times of the rows; `None` if none expires, and for the past.
    pub fn next_expiry(&self) -> Option<u64> {
        self.published.next_expiry
    }

    pub(super) fn shapes(&self) -> &Shapes {
        &self.published.shapes
    }

    /// Iterates over the segments. A segment's ordinal is its position here; it is valid for this view only.
    pub fn segments(&self) -> impl ExactSizeIterator<Item = &dyn SegmentView> {
        self.published.segments.iter().map(|part| &*part.segment)
    }

    /// Returns the rows of each segment that has any, by its number. A rewritten segment has a new number.
    pub fn segment_rows(&self) -> BTreeMap<u64, u32> {
        let segments = self.published.segments.iter().map(|part| (part.number, part.segment.rows()));
        segments.filter(|(_, rows)| *rows > 0).collect()
    }

    /// Returns a row of one of the segments, without dropped vectors. So it is equal on all replicas,
    /// whenever they merge.
    pub fn stored(&self, segment: &dyn SegmentView, row: u32) -> Result<StoredRow, Fault> {
        let mut row = segment.stored(row)?;
        remove_dropped(&self.published.shapes, &mut row);
        Ok(row)
    }

    /// Like [`View::stored`], but the row keeps its version when it is written again, here or in another
    /// partition.
    pub fn copy(&self, segment: &dyn SegmentView, row: u32) -> Result<StoredRow, Fault> {
        Ok(StoredRow { version: segment.version(row), ..self.stored(segment, row)? })
    }

    /// Returns the segment and the row of the record with this encoded key; `None` if it does not exist.
    pub fn locate(&self, key: &[u8]) -> Result<Option<(&dyn SegmentView, u32)>, Fault> {
        let found = Key::from_bytes(key).map(|key| self.find(&key)).transpose()?.flatten();
        Ok(found.and_then(|(ordinal, row)| Some((self.segment(ordinal)?, row))))
    }

    /// Returns a [copy](View::copy) of that record.
    pub fn copy_of(&self, key: &[u8]) -> Result<Option<StoredRow>, Fault> {
        self.locate(key)?.map(|(segment, row)| self.copy(segment, row)).transpose()
    }

    /// Like [`View::copy`], but reads no vector: each one is [kept](crate::row::StoredVector::kept).
    pub fn copy_without_values(&self, segment: &dyn SegmentView, row: u32) -> Result<StoredRow, Fault> {
        let mut copy = StoredRow { version: segment.version(row), ..segment.stored_without_values(row)? };
        remove_dropped(&self.published.shapes, &mut copy);
        Ok(copy)
    }

    /// Returns a view in which the sealed segments have no patches, and all their rows are live.
    pub(super) fn stored_files(&self) -> View {
        let mut state = self.published.with_replaced(&[], Vec::new());
        for part in &mut state.segments {
            if let Some(files) = part.segment.sealed_files() {
                part.segment = Arc::new(files.0.bind_stored(0, part.segment.rows()));
            }
        }
        View::of(Arc::new(state))
    }

    /// Returns a segment by its position, or `None` if `ordinal` is not less than [`View::len`].
    pub fn segment(&self, ordinal: usize) -> Option<&dyn SegmentView> {
        self.published.segments.get(ordinal).map(|part| &*part.segment)
    }

    /// Returns the number of segments.
    pub fn len(&self) -> usize {
        self.published.segments.len()
    }

    /// Whether the view has no segments.
    pub fn is_empty(&self) -> bool {
        self.published.segments.is_empty()
    }

    /// Returns the number of live records.
    pub fn live(&self) -> u64 {
        self.segments().map(|segment| u64::from(segment.live())).sum()
    }

    /// Whether files of the view are in the object store.
    pub fn is_remote(&self) -> bool {
        self.segments().filter_map(SegmentView::sealed_files).any(|files| files.0.has_stubs())
    }

    /// Calls [`SegmentView::request`] for the existing records with these keys, if the view is remote.
    pub fn request(&self, keys: impl Iterator<Item = Key>, has_payload: bool, has_vectors: bool) {
        if self.is_remote() {
            for (ordinal, row) in keys.filter_map(|key| self.find(&key).ok()?) {
                self.published.segments[ordinal].segment.request(row, has_payload, has_vectors);
            }
        }
    }

    /// Returns the live row of `key` as (segment ordinal, row). Searches the newest segments first.
    pub fn find(&self, key: &Key) -> Result<Option<(usize, u32)>, Fault> {
        for (ordinal, part) in self.published.segments.iter().enumerate().rev() {
            if let Some(row) = part.segment.find(key)? {
                return Ok(Some((ordinal, row)));
            }
        }
        Ok(None)
    }
}
