//! Differences between the keys that a partition owns and the keys that its store contains.
//!
//! Normally both are equal. While slots move between partitions, rows arrive before the placement map assigns
//! them to this partition, and remain for a while after it assigned them elsewhere. The state machine
//! publishes the differences with every state; each read compares them with the ownership in its caller's
//! placement map.

use flotilla_model::key_set::KeySet;

/// Key areas that differ from ownership at the log index of a view.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnershipDiff {
    /// The store may contain rows of these keys; partitions that do not own them must hide them.
    pub not_owned: KeySet,
    /// Rows of these keys are incomplete or outdated here; an owner must read them elsewhere.
    pub incomplete: KeySet,
    /// The partition rejects writes to these keys.
    pub write_closed: KeySet,
    /// The part of `write_closed` for which writes wait, because their owner is decided soon.
    pub write_paused: KeySet,
    /// Increases whenever the right to write some key changes.
    pub ownership_version: u64,
    /// Number of generation replacements applied so far.
    pub generation: u64,
}

/// The state lacks keys that the caller's placement map assigns to this partition: either the map or the
/// state is outdated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnedKeysMissing;

impl OwnershipDiff {
    /// Returns the keys that a read must hide if the partition owns `owned_keys`.
    ///
    /// # Errors
    /// If the partition owns keys that are incomplete here.
    pub fn keys_to_hide(&self, owned_keys: &KeySet) -> Result<KeySet, OwnedKeysMissing> {
        if self.incomplete.overlaps(owned_keys) {
            return Err(OwnedKeysMissing);
        }
        let not_owned = &self.not_owned;
        Ok(if not_owned.is_subset(owned_keys) { KeySet::Empty } else { not_owned.difference(owned_keys) })
    }
}
