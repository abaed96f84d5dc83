//! Upserts, and writes that are decided record by record, based on the record that each key has at the
//! command's position in the log.
//!
//! The records of a command are decided in order, so that each one sees the effects of those before it. The
//! decision depends only on the command and the stored rows. All replicas therefore decide equally.
//!
//! **During slot moves,** a decision always uses the newest row of the key. Otherwise the command is
//! rejected:
//!
//! * Keys that the partition is receiving are *closed* until the move is committed, because their rows are an
//!   incomplete copy and the source partition still decides. [`PartitionMachine::admit`] rejects the whole
//!   command, like an unconditional write.
//! * Keys that the partition is giving away are decided here until their area is frozen: all their rows are
//!   here, and changes are transferred. From then on the keys are closed, also after the move.
//! * Other keys have no rows in other partitions. Rows that readers must not see either have
//!   closed keys, or belong to a received or leaving area and are the newest.
//!
//! **Repeated requests.** The deduplication window stores the rejected records of a request, by key and by
//! position among the command's records of that key. All others were written. A partition can therefore
//! answer for exactly the records that it receives, even if some records of the first request have moved away
//! since. The number of written and rejected records equals the number of records in the request.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::ids::LogIndex;
use flotilla_raft::machine::{RejectedRecord, Rejection, Reply};
use flotilla_storage::{Fault, StoredRow, WriteCount};

use super::admit::RejectedItems;
use super::apply_error::ApplyResult;
use super::verdicts::ItemTest;
use super::{LogEntry, PartitionMachine};
use crate::machine::command::{Upsert, WriteCondition};
use crate::machine::dedup::{RejectedRecords, WindowId, hashed_key};
use crate::machine::evaluation::Evaluation;
use crate::machine::request_id::RequestId;

/// An item of a command: the requested change of one key.
pub(super) struct CommandItem<T> {
    /// Position in the command.
    position: u32,
    pub key: Vec<u8>,
    /// Position among the command's items with the same key.
    pub nth: u32,
    /// The requested change.
    pub change: T,
}

impl<T> CommandItem<T> {
    /// Returns the rejection of this item. `present` is the version of the existing record, if any.
    pub fn refused(&self, present: Option<LogIndex>, reason: String) -> (u32, RejectedRecord) {
        let key = self.key.clone();
        (self.position, RejectedRecord { key, occurrence: self.nth, version: present.unwrap_or(0), reason })
    }
}

/// Returns the items of a command, in order.
fn to_items<T>(changes: impl Iterator<Item = (Vec<u8>, T)>) -> Vec<CommandItem<T>> {
    let mut seen: BTreeMap<Vec<u8>, u32> = BTreeMap::new();
    let items = (0..).zip(changes).map(|(position, (key, change))| {
        let count = seen.entry(key.clone()).or_default();
        let nth = *count;
        *count += 1;
        CommandItem { position, key, nth, change }
    });
    items.collect()
}

impl PartitionMachine {
    pub(super) fn upsert(
        &mut self,
        entry: LogEntry,
        upsert: Upsert,
        evaluation: Option<Evaluation>,
    ) -> ApplyResult {
        let Upsert { rows, conditions, records_max } = upsert;
        let Some(conditions) = conditions else {
            self.check_record_limit(entry, records_max, rows.iter())?;
            let admitted = self.admit(entry.request, rows, |row| row.key.clone())?;
            return self.apply_new_items(entry, admitted, |machine, rows| machine.write(entry.index, rows));
        };
        let test = conditions.filter.map(|filter| {
            let keys = rows.iter().map(|row| row.key.as_slice()).collect();
            self.item_test(entry, keys, Some(&filter), &conditions.fields, evaluation)
        });
        let test = test.transpose()?;
        // A row that requires an existing record cannot add one.
        let adding = conditions.by_row.iter().zip(&rows).filter(|(condition, _)| condition.holds(None));
        self.check_record_limit(entry, records_max, adding.map(|(_, row)| row))?;
        self.upsert_if(entry, conditions.by_row.into_iter().zip(rows), test.as_ref())
    }

    /// Rejects rows that would add records beyond the limit. Rows of a repeated request add none. The check
    /// uses the records at this position of the log, so two writes cannot both use the last free place.
    fn check_record_limit<'a>(
        &self,
        entry: LogEntry,
        records_max: Option<u64>,
        rows: impl Iterator<Item = &'a StoredRow>,
    ) -> ApplyResult<()> {
        let Some(records_max) = records_max else { return Ok(()) };
        let keys: Vec<&[u8]> = rows.map(|row| row.key.as_slice()).collect();
        let live = self.store.live();
        if live.saturating_add(keys.len() as u64) <= records_max {
            return Ok(());
        }
        // If the command is rejected for another reason, that reason takes precedence.
        let Ok(admitted) = self.admit(entry.request, keys, |key| key.to_vec()) else { return Ok(()) };
        let new_keys: BTreeSet<&[u8]> = admitted.new_items.into_iter().flat_map(|(_, keys)| keys).collect();
        let mut added = 0;
        for key in new_keys {
            added += u64::from(self.store.version_of(key)?.is_none());
        }
        if added > 0 && live + added > records_max { Err(Rejection::PartitionFull.into()) } else { Ok(()) }
    }

    /// Writes each row if its condition holds. With `test`, an existing record must also pass it.
    fn upsert_if(
        &mut self,
        entry: LogEntry,
        rows: impl Iterator<Item = (WriteCondition, StoredRow)>,
        test: Option<&ItemTest>,
    ) -> ApplyResult {
        let index = entry.index;
        let changes = rows.map(|(condition, row)| (row.key.clone(), (condition, row)));
        self.decide_items(entry, changes, |machine, items| {
            let mut rows: Vec<StoredRow> = Vec::new();
            let mut rejected = Vec::new();
            // The position in `rows` of the last row of each key.
            let mut written: BTreeMap<Vec<u8>, usize> = BTreeMap::new();
            for item in items {
                let earlier = written.get(&item.key).map(|position| &rows[*position]);
                let present = match earlier {
                    Some(_) => Some(machine.new_version(index, &item.key)),
                    None => machine.store.version_of(&item.key)?,
                };
                let condition = item.change.0;
                if !condition.holds(present) {
                    rejected.push(item.refused(present, condition.rejection_reason(present)));
                    continue;
                }
                if let Some(test) = test
                    && let Some(reason) =
                        test.rejection(machine.in_place.as_ref(), &item.key, item.nth, earlier)?
                {
                    rejected.push(item.refused(present, reason));
                    continue;
                }
                written.insert(item.key.clone(), rows.len());
                rows.push(item.change.1);
            }
            Ok((machine.write(index, rows)?.inserted, rejected))
        })
    }

    /// Decides the new items, one window at a time, and returns the reply for all items. `decide` returns the
    /// number of inserted records and the rejected items.
    pub(super) fn decide_items<T>(
        &mut self,
        entry: LogEntry,
        changes: impl Iterator<Item = (Vec<u8>, T)>,
        mut decide: impl FnMut(&mut PartitionMachine, Vec<CommandItem<T>>) -> Result<(u64, RejectedItems), Fault>,
    ) -> ApplyResult {
        let items = to_items(changes);
        let item_count = items.len() as u64;
        let admitted = self.admit(entry.request, items, |item: &CommandItem<T>| item.key.clone())?;
        let mut inserted = admitted.repeated_count.inserted;
        let (mut affected, mut rejected) = self.stored_result(entry.request, &admitted.repeated_items)?;
        let log_index = admitted.reply_index(entry);
        for (window, items) in admitted.new_items {
            let count = items.len() as u64;
            let (newly_inserted, newly_rejected) = decide(self, items)?;
            let written = WriteCount {
                affected: count.saturating_sub(newly_rejected.len() as u64),
                inserted: newly_inserted,
            };
            affected += written.affected;
            inserted += written.inserted;
            let listed = newly_rejected.iter().map(|(_, record)| record.clone()).collect();
            self.store_result(window, entry, written, RejectedRecords { listed, unlisted: 0 });
            rejected.extend(newly_rejected);
        }
        rejected.sort_unstable_by_key(|(position, _)| *position);
        debug_assert_eq!(affected + rejected.len() as u64, item_count, "each record is written or rejected");
        debug_assert!(rejected.is_sorted_by(|a, b| a.0 < b.0), "a record is rejected at most once");
        Ok(Reply::PerRecord { affected, inserted, log_index, rejected, unlisted: 0 })
    }

    /// Stores the result of a request in one deduplication window.
    pub(super) fn store_result(
        &mut self,
        window: WindowId,
        entry: LogEntry,
        written: WriteCount,
        rejected: RejectedRecords,
    ) {
        let Some(request) = entry.request else { return };
        let mut dedup = self.published_state.dedup.lock();
        dedup.record(window, request, entry.index, written);
        if !rejected.is_empty() {
            dedup.refuse(window, request, entry.index, rejected);
            if let Some(bytes_max) = entry.rejection_bytes_max {
                dedup.limit_rejections(window, bytes_max);
            }
        }
    }

    /// Returns the stored results of repeated items: the number of written ones, and the rejected ones.
    fn stored_result<T>(
        &self,
        request: Option<RequestId>,
        repeated_items: &[(WindowId, Vec<CommandItem<T>>)],
    ) -> Result<(u64, RejectedItems), Rejection> {
        let mut written = 0;
        let mut rejected = Vec::new();
        let Some(request) = request else { return Ok((0, rejected)) };
        let dedup = self.published_state.dedup.lock();
        for (window, items) in repeated_items {
            let stored = dedup.find_rejected_records(*window, request);
            let listed = &stored.ok_or(Rejection::ResultForgotten { serial: request.serial })?.listed;
            let by_key: BTreeMap<(&[u8], u32), &RejectedRecord> =
                listed.iter().map(|record| ((record.key.as_slice(), record.occurrence), record)).collect();
            for item in items {
                let find = |key: &[u8]| by_key.get(&(key, item.nth)).map(|record| (*record).clone());
                match find(&item.key).or_else(|| find(&hashed_key(&item.key))) {
                    Some(record) => {
                        rejected.push((item.position, RejectedRecord { key: item.key.clone(), ..record }))
                    }
                    None => written += 1,
                }
            }
        }
        Ok((written, rejected))
    }
}
