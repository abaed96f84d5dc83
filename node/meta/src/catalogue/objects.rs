//! The entries of the map that concern the object store: its claim, and the wrapped keys of the tenants. Only
//! nodes interpret them.

use bytes::Bytes;
use flotilla_model::ids::PartitionId;

use super::{Catalogue, Outcome};

/// The name of the entry with the claim.
pub const CLAIM_ENTRY: &str = "objects/claim";
/// Precedes the name of the tenant in the entry of its key.
pub const OBJECT_KEY_PREFIX: &str = "objects/keys/";

impl Catalogue {
    /// Sets an entry if it has the expected value, so a repeated change has no effect.
    pub(super) fn swap_entry(&mut self, name: String, expected: Option<&Bytes>, value: Bytes) -> Outcome {
        if self.map.entries.get(&name) != expected {
            return Outcome::Epoch(self.map.epoch);
        }
        if value.is_empty() {
            self.map.entries.remove(&name);
        } else {
            self.map.entries.insert(name, value);
        }
        Outcome::Epoch(self.next_epoch())
    }

    /// Makes the objects of a tenant unreadable, also in copies of the bucket.
    pub(super) fn destroy_object_key(&mut self, tenant: &str) {
        let name = format!("{OBJECT_KEY_PREFIX}{tenant}");
        if self.map.entries.contains_key(&name) {
            self.map.entries.remove(&name);
            self.next_epoch();
        }
    }

    /// Whether a partition has existed, and never will again.
    pub fn is_deleted(&self, id: PartitionId) -> bool {
        id.0 < self.next_partition && self.map.partition(id).is_none()
    }

    /// Returns a number that increases with each deleted partition.
    pub fn deleted_partitions(&self) -> u64 {
        (self.next_partition - 1).saturating_sub(self.map.collections.partition_count() as u64)
    }
}
