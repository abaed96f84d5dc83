//! The objects that branches read from the folders of other partitions.
//!
//! An object belongs to the partition that has uploaded it. The placement map lists it for each partition of
//! a branch that refers to it, from the same change that creates the branch. No node deletes a listed object.

use std::collections::BTreeSet;

use flotilla_env::objects::ObjectId;
use flotilla_meta::catalogue::names::objects_entry;
use flotilla_model::history::COLLECTION_ENTRY_PREFIX;
use flotilla_model::ids::PartitionId;
use flotilla_model::placement::PlacementMap;
use flotilla_proto::api_error::ApiError;

use super::{CHANGE_TIMEOUT, ObjectTier};

fn decode(entry: &[u8]) -> Vec<ObjectId> {
    postcard::from_bytes(entry).unwrap_or_default()
}

/// Returns the objects that any branch refers to.
pub(crate) fn borrowed_objects(map: &PlacementMap) -> BTreeSet<ObjectId> {
    let entries =
        map.entries_with_prefix(COLLECTION_ENTRY_PREFIX).filter(|(name, _)| name.contains("/objects/"));
    entries.flat_map(|(_, entry)| decode(entry)).collect()
}

impl ObjectTier {
    /// Returns the borrowed objects according to the map of this node.
    pub(crate) fn borrowed(&self) -> BTreeSet<ObjectId> {
        borrowed_objects(&self.meta.map())
    }

    /// Like [`ObjectTier::borrowed`], with all branches that were created before the call.
    pub(crate) async fn current_borrowed(&self) -> Result<BTreeSet<ObjectId>, ApiError> {
        Ok(borrowed_objects(&*self.meta.read_map(CHANGE_TIMEOUT).await?))
    }

    /// Removes the objects that a partition of a branch has released from its list.
    pub(crate) async fn return_objects(
        &self,
        id: PartitionId,
        live: &BTreeSet<ObjectId>,
    ) -> Result<(), ApiError> {
        let map = self.meta.map();
        let Some((collection, _)) = map.partition(id) else { return Ok(()) };
        let name =
            objects_entry(collection.id, collection.partitions.iter().position(|p| p.id == id).unwrap_or(0));
        let listed = map.entries.get(&name).map(|entry| decode(entry)).unwrap_or_default();
        let remaining: Vec<&ObjectId> = listed.iter().filter(|object| live.contains(object)).collect();
        if remaining.len() == listed.len() {
            return Ok(());
        }
        let value = postcard::to_vec(&remaining).map_err(|error| ApiError::Internal(error.to_string()))?;
        self.swap_entry(&name, &map, value).await
    }
}
