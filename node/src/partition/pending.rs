//! Finds the records that wait for a derived vector: those with text and without the vector.
//!
//! The data is the only record of this work, so a new leader continues it. A lookup reads only the payloads
//! of rows without the vector, and remembers the sealed rows without text. It uses the local state and wakes
//! no Raft group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_index::Bitset;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::ids::LogIndex;
use flotilla_model::record::Key;
use flotilla_model::schema::Embedding;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::v1;
use flotilla_storage::{Fault, SegmentView};
use parking_lot::Mutex;

use super::Replica;
use super::read_view::ReadView;

/// A lookup ends with the text that exceeds this total size.
const TEXT_BYTES_MAX: usize = 4 << 20;
/// A lookup ends after this number of sealed rows without text. The next one continues behind them.
const BLANK_ROWS_MAX: usize = 100_000;
/// The number of texts that a status reads. Up to this number, its count of pending records is exact.
const STATUS_TEXTS_MAX: usize = 1_000;
/// The same for the warning of a search.
const SEARCH_TEXTS_MAX: usize = 16;

/// The result of a lookup.
#[derive(Debug, Default)]
pub struct PendingRecords {
    /// The version, the key and the text of some pending records.
    pub texts: Vec<(LogIndex, Key, String)>,
    /// Whether the lookup has ended at a limit. Then `pending` can include records without text.
    pub has_more: bool,
    /// Number of pending records, including skipped ones.
    pub pending: u64,
    /// Number of records with the vector.
    pub embedded: u64,
}

/// The state of the derived vectors of a replica, by column.
#[derive(Default)]
pub(super) struct FillStates(Mutex<BTreeMap<String, Arc<Mutex<FillState>>>>);

#[derive(Default)]
struct FillState {
    /// The rows that are known to have no text, by sealed segment. Patches after the log index can add one.
    blank_rows: BTreeMap<u64, (Bitset, LogIndex)>,
    /// The count of the latest lookup.
    pending: u64,
    /// The serial of a view, and its count for searches.
    searched: Option<(u64, u64)>,
    error: String,
}

struct PendingLookup {
    /// The log index of the view.
    at: LogIndex,
    embedding: Embedding,
    lacks_vector: CompiledFilter,
    state: Arc<Mutex<FillState>>,
    skipped: Arc<BTreeSet<(LogIndex, Key)>>,
    texts_max: usize,
    text_bytes: usize,
    blank_rows: usize,
    found: PendingRecords,
}

impl PendingLookup {
    fn run(mut self, segments: &[&dyn SegmentView]) -> Result<PendingRecords, Fault> {
        segments.iter().try_for_each(|segment| self.add(*segment))?;
        let mut state = self.state.lock();
        state.blank_rows.retain(|id, _| segments.iter().any(|segment| segment.identity() == Some(*id)));
        state.pending = self.found.pending;
        drop(state);
        Ok(self.found)
    }

    fn add(&mut self, segment: &dyn SegmentView) -> Result<(), Fault> {
        let without_vector = segment.matching(&self.lacks_vector)?;
        let mut rows = Bitset::clone(&without_vector);
        self.found.embedded += u64::from(segment.live()).saturating_sub(rows.count() as u64);
        let cached = segment.identity().and_then(|id| self.state.lock().blank_rows.get(&id).cloned());
        let (mut blank, mut patched_until) = cached.unwrap_or_else(|| (Bitset::new(rows.len()), 0));
        // Most segments have no row without the vector.
        let patched = if rows.count() == 0 { Vec::new() } else { segment.patched_after(patched_until) };
        for row in patched {
            blank.remove(row);
            patched_until = patched_until.max(segment.write_index(row));
        }
        rows.and_not(&blank);
        self.found.pending += rows.count() as u64;
        for row in rows.iter() {
            if self.is_full() {
                self.found.has_more = true;
                break;
            }
            let record = (segment.version(row), segment.key(row)?);
            if self.skipped.contains(&record) {
                continue;
            }
            if let Some(text) = self.embedding.text(&segment.payload(row)?) {
                self.text_bytes += text.len();
                self.found.texts.push((record.0, record.1, text));
            } else {
                blank.insert(row);
                self.found.pending -= 1;
                self.blank_rows += usize::from(segment.identity().is_some());
            }
        }
        // A lookup with a newer view may have seen a text in a row that is blank in this one.
        let is_worth_keeping = patched_until <= self.at && (blank.count() > 0 || patched_until > 0);
        if let Some(id) = segment.identity().filter(|_| is_worth_keeping) {
            self.state.lock().blank_rows.insert(id, (blank, patched_until));
        }
        Ok(())
    }

    fn is_full(&self) -> bool {
        self.found.texts.len() >= self.texts_max
            || self.text_bytes >= TEXT_BYTES_MAX
            || self.blank_rows >= BLANK_ROWS_MAX
    }
}

impl Replica {
    /// Returns up to `texts_max` records that wait for the derived vector in this column, except the
    /// `skipped` ones.
    ///
    /// # Errors
    /// If the collection has no such derived vector, or if the replica lacks keys that it owns.
    pub async fn pending_records(
        &self,
        column: &str,
        texts_max: usize,
        skipped: Arc<BTreeSet<(LogIndex, Key)>>,
    ) -> Result<PendingRecords, ApiError> {
        let spec = self.spec();
        let ownership = self.ownership();
        let derived = spec.embeddings.iter().find(|(vector, _)| spec.column_name(vector) == column);
        let (_, embedding) = derived.ok_or_else(|| ownership.stale())?;
        let view = self.store.view();
        let read = ReadView { ownership_filter: self.ownership.ownership_filter(&view, &ownership)?, view };
        let lookup = PendingLookup {
            at: read.view.at,
            embedding: embedding.clone(),
            lacks_vector: CompiledFilter::Not(Box::new(CompiledFilter::HasVector(column.to_owned()))),
            state: self.fill_state(column),
            skipped,
            texts_max,
            text_bytes: 0,
            blank_rows: 0,
            found: PendingRecords::default(),
        };
        self.compute(move || read.with_segments(|segments| lookup.run(segments))).await
    }

    /// Returns the progress of each derived vector in the local state.
    pub async fn embedding_status(&self) -> Result<BTreeMap<String, v1::EmbeddingStatus>, ApiError> {
        let spec = self.spec();
        let mut status = BTreeMap::new();
        for vector in spec.embeddings.keys() {
            let PendingRecords { embedded, pending, .. } =
                self.pending_records(spec.column_name(vector), STATUS_TEXTS_MAX, Arc::default()).await?;
            let mut error = String::new();
            if pending > 0 && self.group.is_leader() {
                error.clone_from(&self.fill_state(spec.column_name(vector)).lock().error);
            }
            status.insert(vector.clone(), v1::EmbeddingStatus { embedded, pending, error });
        }
        Ok(status)
    }

    /// Returns the number of records that wait for a derived vector, or 0 if that is unknown. Only the first
    /// call after a write counts them.
    pub async fn pending_vectors(&self, vector: &str) -> u64 {
        let spec = self.spec();
        let column = spec.column_name(vector);
        let state = self.fill_state(column);
        let serial = self.view_serial();
        if let Some((_, pending)) = state.lock().searched.filter(|(counted, _)| *counted == serial) {
            return pending;
        }
        let Ok(found) = self.pending_records(column, SEARCH_TEXTS_MAX, Arc::default()).await else {
            return 0;
        };
        // The lookup has ended within records without text. The next one continues behind them.
        if found.has_more && found.texts.is_empty() {
            return 0;
        }
        state.lock().searched = Some((serial, found.pending));
        found.pending
    }

    /// Stores why records do not get this derived vector. An empty text removes the error.
    pub fn set_fill_error(&self, vector: &str, error: String) {
        self.fill_state(self.spec().column_name(vector)).lock().error = error;
    }

    /// Returns the number of pending vectors at the latest lookups, and whether an error blocks some of them.
    /// Returns `None` for followers, and for collections without derived vectors.
    pub fn fill_backlog(&self) -> Option<(u64, bool)> {
        let spec = self.spec();
        if spec.embeddings.is_empty() || !self.group.is_leader() {
            return None;
        }
        let mut pending = 0;
        let mut is_stuck = false;
        for vector in spec.embeddings.keys() {
            let state = self.fill_state(spec.column_name(vector));
            let state = state.lock();
            pending += state.pending;
            is_stuck |= state.pending > 0 && !state.error.is_empty();
        }
        Some((pending, is_stuck))
    }

    /// Returns a number that changes with each change of the visible records.
    pub fn view_serial(&self) -> u64 {
        self.store.view().serial()
    }

    /// Also removes the states of dropped vectors.
    fn fill_state(&self, column: &str) -> Arc<Mutex<FillState>> {
        let spec = self.spec();
        let mut states = self.fill_states.0.lock();
        states.retain(|column, _| spec.embeddings.keys().any(|vector| spec.column_name(vector) == column));
        states.entry(column.to_owned()).or_default().clone()
    }
}
