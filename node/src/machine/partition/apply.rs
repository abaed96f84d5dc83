//! The last step of every write: changes the rows, and stores the result of the request for deduplication.
//!
//! **Versions.** Only a user's write gives a record a new version, which is higher than all earlier versions
//! of its key. The server's own writes (fills, slot moves, restores, merges) keep the version. So conditional
//! writes and replacements, which compare versions, see only the writes of users. Storage and backups, which
//! must see every change, compare the [write index](flotilla_storage::SegmentView::write_index) of rows
//! instead.
//!
//! A new version is the log index of the write. Keys that came from another partition add an offset, because
//! the log of that partition can be longer.

use flotilla_model::history::key_hash;
use flotilla_model::ids::LogIndex;
use flotilla_model::record::Key;
use flotilla_raft::machine::Reply;
use flotilla_storage::{Fault, StoredRow, WriteCount};

use super::admit::AdmittedItems;
use super::apply_error::ApplyResult;
use super::{LogEntry, PartitionMachine};
use crate::machine::dedup::RejectedRecords;

impl PartitionMachine {
    /// Returns the version of a record that a user writes at this log index.
    pub(super) fn new_version(&self, index: LogIndex, key: &[u8]) -> u64 {
        index.saturating_add(self.moves.version_offset_of(key))
    }

    /// Applies the new items of a command, one window at a time, and returns the reply for all items.
    pub(super) fn apply_new_items<T>(
        &mut self,
        entry: LogEntry,
        admitted: AdmittedItems<T>,
        mut apply: impl FnMut(&mut PartitionMachine, Vec<T>) -> Result<WriteCount, Fault>,
    ) -> ApplyResult {
        let log_index = admitted.reply_index(entry);
        let mut total = admitted.repeated_count;
        for (window, items) in admitted.new_items {
            let count = apply(self, items)?;
            total += count;
            self.store_result(window, entry, count, RejectedRecords::default());
        }
        let WriteCount { affected, inserted } = total;
        Ok(Reply::Written { affected, inserted, log_index })
    }

    /// Stores the rows of a user. Their keys must be writable here.
    pub(super) fn write(&mut self, index: LogIndex, mut rows: Vec<StoredRow>) -> Result<WriteCount, Fault> {
        let collects_new_keys = self.published_state.timeline.lock().collects_new_keys();
        for row in &mut rows {
            row.version = self.new_version(index, &row.key);
            if collects_new_keys && self.store.version_of(&row.key)?.is_none() {
                self.published_state.timeline.lock().new_keys.insert(key_hash(&row.key), index);
            }
        }
        self.stage_copies(index, rows.iter().map(|row| row.key.as_slice()))?;
        self.rewrite(index, rows)
    }

    /// Stores rows with the versions that they contain.
    pub(super) fn rewrite(&mut self, index: LogIndex, rows: Vec<StoredRow>) -> Result<WriteCount, Fault> {
        self.record_touched(index, rows.iter().map(|row| row.key.as_slice()));
        self.store.upsert_with(index, rows, self.in_place.as_ref())
    }

    /// Deletes records. Their keys must be writable here.
    pub(super) fn delete_keys(&mut self, index: LogIndex, keys: &[Key]) -> Result<u64, Fault> {
        #[cfg(feature = "planted")]
        if flotilla_env::planted::has(flotilla_env::planted::Bug::DeleteSkipped) && index.is_multiple_of(4) {
            return Ok(keys.len() as u64);
        }
        if self.moves.outgoing.is_some() || self.replaces.has_staged() {
            let bytes: Vec<Vec<u8>> = keys.iter().map(Key::to_bytes).collect();
            self.record_touched(index, bytes.iter().map(Vec::as_slice));
            self.stage_copies(index, bytes.iter().map(Vec::as_slice))?;
        }
        let mut timeline = self.published_state.timeline.lock();
        if !timeline.new_keys.is_empty() {
            keys.iter().for_each(|key| _ = timeline.new_keys.remove(&key_hash(&key.to_bytes())));
        }
        drop(timeline);
        self.store.delete(index, keys)
    }

    /// Stores the written keys of an area that the partition is giving away.
    fn record_touched<'a>(&mut self, index: LogIndex, keys: impl Iterator<Item = &'a [u8]>) {
        let Some(outgoing) = self.moves.outgoing.as_mut().filter(|o| !o.is_overflowed) else { return };
        let mut touched = self.published_state.touched.lock();
        for key in keys.filter(|key| outgoing.area.contains(key)) {
            touched.insert(key.to_vec(), index);
        }
        if touched.len() > outgoing.touched_max as usize {
            outgoing.is_overflowed = true;
            touched.clear();
            self.has_new_moves = true;
        }
    }
}
