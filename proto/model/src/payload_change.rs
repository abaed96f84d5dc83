//! Changes of a payload by [JSON paths](crate::json_path), and the settings that all patches of a request
//! share.
//!
//! State machines apply the changes. A path can select all elements of a list, so a short change can cause
//! much work. Each change therefore estimates its cost for the record first, and leaves the record unchanged
//! if the cost exceeds a limit.

use serde::{Deserialize, Serialize};

use crate::Violation;
use crate::checks::{check_max, check_values};
use crate::filter::{CompiledFilter, Filter};
use crate::json_path::{JsonPath, merge};
use crate::limits::{PATCH_BYTES_MAX, PAYLOAD_BYTES_MAX, REMOVED_PATHS_MAX};
use crate::record::Payload;
use crate::schema::CollectionSpec;

/// The reason of a conflict for a record that does not match the condition of a write.
pub const CONDITION_FAILED: &str = "the record does not match the condition";

/// Maximum number of values of one record that the paths of a removal select together.
const SELECTED_VALUES_MAX: usize = 1 << 20;

/// A change of a payload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PayloadChange {
    /// Replaces the whole payload.
    Replace(Payload),
    /// Sets entries of a map, and removes those that are null.
    Merge {
        /// The map; `None`: the payload itself.
        path: Option<JsonPath>,
        /// The new entries.
        entries: Payload,
    },
    /// Removes the values at these paths.
    Remove(Vec<JsonPath>),
}

/// The settings that apply to all patches of a request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PatchOptions {
    /// Records that do not match stay unchanged.
    pub condition: Option<Filter>,
    /// Applies to the record of each patch, before the patch.
    pub change: Option<PayloadChange>,
}

impl PatchOptions {
    /// Rejects options that do not fit the collection, or a request with this number of patches.
    pub fn check(&self, spec: &CollectionSpec, patches: usize) -> Result<(), Violation> {
        if let Some(condition) = &self.condition {
            CompiledFilter::new(condition, spec)?;
        }
        self.change.as_ref().map_or(Ok(()), |change| change.check(patches))
    }
}

impl PayloadChange {
    /// Returns the size of the new values in bytes.
    ///
    /// # Errors
    /// The change cannot apply to any record.
    pub fn bytes(&self) -> Result<usize, Violation> {
        let bytes = match self {
            PayloadChange::Replace(entries) | PayloadChange::Merge { entries, .. } => {
                check_values("change", entries)?
            }
            PayloadChange::Remove(paths) => {
                check_max("change.remove.paths", "paths", REMOVED_PATHS_MAX, paths.len())?;
                0
            }
        };
        check_max("change", "bytes", PAYLOAD_BYTES_MAX, bytes)?;
        Ok(bytes)
    }

    /// Rejects a change that cannot apply to this number of records.
    fn check(&self, records: usize) -> Result<(), Violation> {
        check_max(
            "patches",
            "patches with a change of this size",
            PATCH_BYTES_MAX / self.bytes()?.max(1),
            records,
        )
    }

    /// Applies the change.
    ///
    /// # Errors
    /// The change selects too many values. The payload may be partly changed then.
    pub fn apply(&self, payload: &mut Payload) -> Result<(), Violation> {
        match self {
            PayloadChange::Replace(new) => payload.clone_from(new),
            PayloadChange::Merge { path: None, entries } => merge(payload, entries),
            PayloadChange::Merge { path: Some(path), entries } => {
                let bytes_per_element = check_values("change", entries)? + path.bytes_per_element();
                let bytes = path.branch_count(payload).saturating_mul(bytes_per_element);
                check_max("change.merge", "bytes in all selected elements", PAYLOAD_BYTES_MAX, bytes)?;
                path.merge_into(payload, entries);
            }
            PayloadChange::Remove(paths) => {
                let mut selected = 0;
                for path in paths {
                    selected += path.branch_count(payload);
                    check_max("change.remove", "selected values", SELECTED_VALUES_MAX, selected)?;
                    path.remove_from(payload);
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Value;

    fn long_list() -> Payload {
        Payload::from([("l".to_owned(), Value::List(vec![Value::Null; 100_000]))])
    }

    fn path(text: &str) -> JsonPath {
        JsonPath::parse(text).unwrap()
    }

    fn text_entry(bytes: usize) -> Payload {
        Payload::from([("t".to_owned(), Value::from("x".repeat(bytes)))])
    }

    #[test]
    fn merge_into_many_elements_is_rejected_before_it_copies() {
        let mut payload = long_list();
        let change = PayloadChange::Merge { path: Some(path("l[]")), entries: text_entry(500_000) };
        assert!(change.apply(&mut payload).unwrap_err().to_string().contains("selected elements"));
        assert_eq!(payload, long_list());
        let change = PayloadChange::Merge { path: Some(path("l[7]")), entries: text_entry(500_000) };
        assert_eq!(change.apply(&mut payload), Ok(()));
    }

    #[test]
    fn removal_selects_a_limited_number_of_values() {
        let remove = |count: usize| PayloadChange::Remove(vec![path("l[].x"); count]).apply(&mut long_list());
        assert_eq!(remove(10), Ok(()));
        assert!(remove(11).is_err());
    }

    #[test]
    fn large_changes_apply_to_few_records() {
        let change = PayloadChange::Replace(text_entry(1_000_000));
        assert!(change.check(67).is_ok() && change.check(68).is_err());
    }
}
