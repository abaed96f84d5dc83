//! Checks the [evaluation](crate::machine::evaluation) of a write of listed records against the present rows.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::filter::Filter;
use flotilla_model::ids::LogIndex;
use flotilla_model::payload_change::CONDITION_FAILED;
use flotilla_model::record::Key;
use flotilla_raft::machine::Rejection;
use flotilla_storage::{Fault, InPlace, SegmentView, StoredRow, View};

use super::apply_error::ApplyResult;
use super::record_condition::RecordCondition;
use super::{LogEntry, PartitionMachine};
use crate::machine::command::FieldTypes;
use crate::machine::evaluation::{
    Evaluation, KeyVerdict, MACHINE_WORK_MAX, PAYLOAD_BYTE_WORK, REPEATED_KEY_WEIGHT, weight,
};

/// Decides whether the items of a command pass its filter.
pub(super) struct ItemTest {
    /// The state before the command.
    pub view: View,
    /// The verdicts of the leader that are still valid.
    pub verdicts: BTreeMap<Vec<u8>, KeyVerdict>,
    /// For the other keys.
    condition: Option<RecordCondition>,
    /// The stored records of those keys, if the test has read them for their weight.
    pub records: BTreeMap<Vec<u8>, StoredRow>,
}

impl ItemTest {
    /// Like [`record_of`].
    pub fn record(&self, in_place: Option<&InPlace>, key: &[u8]) -> Result<Option<StoredRow>, Fault> {
        self.records
            .get(key)
            .map_or_else(|| record_of(&self.view, in_place, key), |row| Ok(Some(row.clone())))
    }

    /// Returns the reason to reject the `nth` item of a key. `earlier` is the row that its earlier items have
    /// written. A key without a record passes.
    pub fn rejection(
        &self,
        in_place: Option<&InPlace>,
        key: &[u8],
        nth: u32,
        earlier: Option<&StoredRow>,
    ) -> Result<Option<String>, Fault> {
        if let Some(verdict) = self.verdicts.get(key) {
            return Ok(verdict.rejected.get(&nth).cloned());
        }
        let Some(condition) = &self.condition else { return Ok(None) };
        let holds = match earlier {
            Some(row) => condition.holds(row)?,
            None => self.record(in_place, key)?.map_or(Ok(true), |row| condition.holds(&row))?,
        };
        Ok((!holds).then(|| CONDITION_FAILED.to_owned()))
    }
}

/// Returns the write index of the record with this encoded key, if it exists.
pub(super) fn write_index_of(view: &View, key: &[u8]) -> Result<Option<LogIndex>, Fault> {
    Ok(view.locate(key)?.map(|(segment, row)| segment.write_index(row)))
}

/// Returns a copy of a row, as a command with these rules sees it.
pub(super) fn copy_row(
    view: &View,
    in_place: Option<&InPlace>,
    (segment, row): (&dyn SegmentView, u32),
) -> Result<StoredRow, Fault> {
    in_place.map_or_else(|| view.copy(segment, row), |in_place| in_place.copy(view, segment, row))
}

/// Like [`copy_row`], for the record with this encoded key, if it exists.
pub(super) fn record_of(
    view: &View,
    in_place: Option<&InPlace>,
    key: &[u8],
) -> Result<Option<StoredRow>, Fault> {
    view.locate(key)?.map(|found| copy_row(view, in_place, found)).transpose()
}

/// Starts to fetch the parts of these records that [`record_of`] reads from the object store.
pub(super) fn request_rows(view: &View, in_place: Option<&InPlace>, keys: impl Iterator<Item = Key>) {
    match in_place {
        Some(in_place) => in_place.request(view, keys),
        None => view.request(keys, true, true),
    }
}

impl PartitionMachine {
    /// Returns the test for the items with these keys. Rejects the command if the rows without a valid
    /// verdict are too large. Must precede all changes.
    pub(super) fn item_test(
        &mut self,
        entry: LogEntry,
        keys: Vec<&[u8]>,
        filter: Option<&Filter>,
        fields: &FieldTypes,
        evaluation: Option<Evaluation>,
    ) -> ApplyResult<ItemTest> {
        let mut test = ItemTest {
            view: self.view_before(entry.index),
            verdicts: BTreeMap::new(),
            condition: None,
            records: BTreeMap::new(),
        };
        if let Some(Evaluation { weight_max, verdicts, .. }) = evaluation {
            for (key, verdict) in verdicts {
                if write_index_of(&test.view, &key)? == verdict.write_index {
                    self.announce(verdict.rewritten_bytes.saturating_mul(PAYLOAD_BYTE_WORK))?;
                    test.verdicts.insert(key, verdict);
                }
            }
            // The repeated items of a retry need no evaluation.
            let new_items = self.admit(entry.request, keys, |key| key.to_vec())?.new_items;
            let keys = new_items.into_iter().flat_map(|(_, keys)| keys);
            let mut seen = BTreeSet::new();
            let mut total = 0;
            for key in keys.filter(|key| !test.verdicts.contains_key(*key)) {
                if !seen.insert(key) {
                    total += REPEATED_KEY_WEIGHT;
                } else if let Some(row) = record_of(&test.view, self.in_place.as_ref(), key)? {
                    total += weight(&row);
                    test.records.insert(key.to_vec(), row);
                }
                if total > weight_max {
                    return Err(Rejection::NeedsEvaluation.into());
                }
            }
            if total == 0 {
                // Even the compilation of a filter can be expensive.
                return Ok(test);
            }
            self.announce(MACHINE_WORK_MAX / weight_max * total)?;
        } else {
            self.announce(usize::MAX)?;
        }
        test.condition = filter
            .map(|filter| RecordCondition::new(filter, fields, self.store.vector_slots()))
            .transpose()?;
        Ok(test)
    }
}
