//! Decides which writes continue under memory pressure: small ones of owners with few unsealed rows.
//!
//! An owner is a tenant, or a collection without one. The rows of these owners are limited together, so their
//! writes are harmless whatever has caused the pressure.

use std::collections::BTreeMap;

use flotilla_model::tenant::split_qualified_name;

/// The unsealed rows of all owners with an allowance use at most this fraction (1/n) of the memory limit.
const UNSEALED_DIVISOR: u64 = 8;
/// Each owner can write this fraction (1/n) of the memory limit between two samples.
const ALLOWANCE_DIVISOR: u64 = 2_048;

/// The bytes that each owner has written since the last sample; `u64::MAX` if it has no allowance.
#[derive(Debug, Default)]
pub(super) struct WriteAllowances(BTreeMap<String, u64>);

fn owner_of(collection: &str) -> &str {
    split_qualified_name(collection).0.unwrap_or(collection)
}

impl WriteAllowances {
    /// `unsealed` contains the full name of the collection and the unsealed bytes of each replica.
    pub fn new<'a>(unsealed: impl IntoIterator<Item = (&'a str, u64)>, limit: u64) -> WriteAllowances {
        let mut by_owner: BTreeMap<&str, u64> = BTreeMap::new();
        for (collection, bytes) in unsealed {
            *by_owner.entry(owner_of(collection)).or_default() += bytes;
        }
        let mut owners: Vec<_> = by_owner.into_iter().collect();
        owners.sort_by_key(|(_, bytes)| *bytes);
        let mut total = 0;
        let largest = owners.into_iter().skip_while(|(_, bytes)| {
            total += bytes;
            total <= limit / UNSEALED_DIVISOR
        });
        WriteAllowances(largest.map(|(owner, _)| (owner.to_owned(), u64::MAX)).collect())
    }

    /// Whether the owner of the collection has too many unsealed rows for an allowance.
    pub fn excludes(&self, collection: &str) -> bool {
        self.0.get(owner_of(collection)) == Some(&u64::MAX)
    }

    /// Counts a write, or returns false if it exceeds the allowance.
    pub fn take(&mut self, collection: &str, bytes: u64, limit: u64) -> bool {
        let written = self.0.entry(owner_of(collection).to_owned()).or_default();
        let fits = written.saturating_add(bytes) < limit / ALLOWANCE_DIVISOR;
        if fits {
            *written += bytes;
        }
        fits
    }
}
