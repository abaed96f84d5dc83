//! Arguments that several tools have.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tonic::Status;

/// Maximum number of records or groups in a call.
const LIMIT_MAX: usize = 100;

/// A condition on records; omit it for all records. Example:
/// `state = "on" and 8 <= cpu < 64 and (name ~ "web*" or tags in ("prod", "dmz")) and owner.team is not
/// null`. Operators: `= != < <= > >=`, `in (..)`, `is null`, `and`, `or`, `not`, `~` (pattern with * and ?),
/// `~*` (the same, ignoring case), `body match "all these words"`, `body phrase "adjacent words"`,
/// `text regex "def \w+_class"`. Texts need quotes, and `=` is case-sensitive. Dates:
/// `created >= "2026-01-31"`. A condition on a list holds if any element meets it. `key` is the key of the
/// record.
#[derive(Default, Deserialize, JsonSchema)]
pub struct FilterText(String);

impl FilterText {
    /// Returns `None` for all records.
    pub fn expression(&self) -> Option<&str> {
        Some(self.0.as_str()).filter(|text| !text.is_empty())
    }
}

/// The key of a record. "42" and 42 are the same key. Write numbers beyond 2^53 as strings.
#[derive(Deserialize, Serialize, JsonSchema)]
#[serde(untagged, expecting = "a key must be a string, or an integer from 0")]
pub enum RecordKey {
    Text(String),
    Number(u64),
}

/// Maximum number of results.
#[derive(Clone, Copy, Deserialize, Serialize, JsonSchema)]
pub struct Limit(#[schemars(range(min = 1, max = LIMIT_MAX))] usize);

impl Default for Limit {
    fn default() -> Limit {
        Limit(10)
    }
}

impl Limit {
    pub fn checked(self) -> Result<usize, Status> {
        check_count("limit", self.0).map(|()| self.0)
    }
}

/// Checks a number of records or groups.
pub fn check_count(name: &str, count: usize) -> Result<(), Status> {
    if (1..=LIMIT_MAX).contains(&count) {
        return Ok(());
    }
    Err(Status::invalid_argument(format!("{name}: must be 1 to {LIMIT_MAX}, got {count}")))
}

/// How to compare the query with the records. `auto` uses the first of the `search_modes` of the collection.
#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SearchMode {
    #[default]
    Auto,
    Hybrid,
    Meaning,
    Words,
}
