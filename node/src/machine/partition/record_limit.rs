//! Writes with a record limit. The limit is checked at the command's position in the log, against the records
//! stored at that point. Two writes can therefore not both use the last free place, and all replicas decide
//! equally.

use std::collections::BTreeSet;

use flotilla_model::ids::LogIndex;
use flotilla_storage::{Fault, StoredRow};

use super::PartitionMachine;
use crate::machine::command::{LimitedRows, RequestId, WriteCondition};
use crate::machine::{Rejection, Reply};

/// Returns the keys of the rows that can add a record.
pub(super) fn added_keys(rows: &[(WriteCondition, StoredRow)]) -> Vec<&[u8]> {
    let adds = rows.iter().filter(|(condition, _)| condition.holds(None));
    adds.map(|(_, row)| row.key.as_slice()).collect()
}

impl PartitionMachine {
    /// Writes the rows, unless they add records and exceed the limit.
    pub(super) fn write_with_limit(
        &mut self,
        index: LogIndex,
        request: Option<RequestId>,
        records_max: u64,
        rows: LimitedRows,
    ) -> Result<Reply, Fault> {
        let keys: Vec<&[u8]> = match &rows {
            LimitedRows::Unconditional(rows) => rows.iter().map(|row| row.key.as_slice()).collect(),
            LimitedRows::Conditional(rows) => added_keys(rows),
        };
        if self.exceeds_limit(request, records_max, keys)? {
            return Ok(Reply::Rejected(Rejection::PartitionFull));
        }
        match rows {
            LimitedRows::Unconditional(rows) => self.upsert(index, request, rows),
            LimitedRows::Conditional(rows) => self.upsert_if(index, request, rows, None),
        }
    }

    /// Whether these keys would add records beyond the limit. Keys of a repeated request add none.
    pub(super) fn exceeds_limit(
        &self,
        request: Option<RequestId>,
        records_max: u64,
        keys: Vec<&[u8]>,
    ) -> Result<bool, Fault> {
        let live = self.store.live();
        if live.saturating_add(keys.len() as u64) <= records_max {
            return Ok(false);
        }
        // If the command is rejected for another reason, that reason takes precedence.
        let Ok(admitted) = self.admit(request, keys, |key| key.to_vec()) else { return Ok(false) };
        let new_keys: BTreeSet<&[u8]> = admitted.new_items.into_iter().flat_map(|(_, keys)| keys).collect();
        let mut added = 0;
        for key in new_keys {
            added += u64::from(self.store.version_of(key)?.is_none());
        }
        Ok(added > 0 && live + added > records_max)
    }
}
