//! The last step of every write: changes the rows, and stores the result of the request for deduplication.

use flotilla_model::ids::LogIndex;
use flotilla_model::record::Key;
use flotilla_storage::{Fault, StoredRow, WriteCount};

use super::PartitionMachine;
use super::admit::AdmittedItems;
use crate::machine::Reply;
use crate::machine::command::RequestId;

impl PartitionMachine {
    /// Applies the new items of a command, one window at a time, and returns the reply for all items.
    pub(super) fn apply_new_items<T>(
        &mut self,
        index: LogIndex,
        request: Option<RequestId>,
        admitted: AdmittedItems<T>,
        mut apply: impl FnMut(&mut PartitionMachine, Vec<T>) -> Result<WriteCount, Fault>,
    ) -> Result<Reply, Fault> {
        let log_index = if admitted.new_items.is_empty() { admitted.repeated_at } else { index };
        let mut total = admitted.repeated_count;
        for (window, items) in admitted.new_items {
            let count = apply(self, items)?;
            total += count;
            if let Some(request) = request {
                self.published_state.dedup.lock().record(window, request, index, count);
            }
        }
        let WriteCount { affected, inserted } = total;
        Ok(Reply::Written { affected, inserted, log_index })
    }

    /// Stores rows. Their keys must be writable here.
    pub(super) fn write(&mut self, index: LogIndex, rows: Vec<StoredRow>) -> Result<WriteCount, Fault> {
        self.record_touched(index, rows.iter().map(|row| row.key.as_slice()));
        self.store.upsert(index, rows)
    }

    /// Deletes records. Their keys must be writable here.
    pub(super) fn delete_keys(&mut self, index: LogIndex, keys: &[Key]) -> Result<u64, Fault> {
        #[cfg(feature = "sim")]
        if flotilla_env::planted::has(flotilla_env::planted::Bug::DeleteSkipped) && index.is_multiple_of(4) {
            return Ok(keys.len() as u64);
        }
        if self.moves.outgoing.is_some() {
            let bytes: Vec<Vec<u8>> = keys.iter().map(Key::to_bytes).collect();
            self.record_touched(index, bytes.iter().map(Vec::as_slice));
        }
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
