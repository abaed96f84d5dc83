//! The part of a write that no partition has acknowledged yet, and its messages to the nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_model::action::{Change, WriteMode};
use flotilla_model::filter::Filter;
use flotilla_model::ids::PartitionId;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_model::patch::Patch;
use flotilla_model::record::Key;
use flotilla_model::schema::check_max;
use flotilla_proto::api_error::invalid;
use flotilla_proto::convert::{
    borrowed_patch_to_wire, change_to_wire, decode_key, edit_to_wire, filter_to_wire, key_to_wire,
};
use flotilla_proto::shard::write_request::Command;
use flotilla_proto::{shard, v1};
use tonic::Status;

use crate::nodes::placement::PinnedPlacement;
use crate::records::derived_vectors::Derivation;
use crate::request::read_context::ReadContext;

/// A partition, and the indexes of its items in the [`PendingWrite`]. A write by filter has no items.
pub(super) type WritePart = (PartitionId, Vec<usize>);

/// A checked write with the stored form of its keys.
pub(super) struct PendingWrite {
    pub(super) change: Change,
    filter: Option<Arc<Filter>>,
    /// The position of each item in the request.
    positions: Vec<u32>,
}

impl PendingWrite {
    pub(super) fn new(change: Change, filter: Option<Arc<Filter>>) -> PendingWrite {
        let positions = (0..).take(change.item_count().unwrap_or(0)).collect();
        PendingWrite { change, filter, positions }
    }

    /// Adds the derived vectors.
    pub(super) async fn derive(
        &mut self,
        derivation: &mut Derivation,
        context: ReadContext<'_>,
    ) -> Result<(), Status> {
        match &mut self.change {
            Change::Upsert { records, .. } => derivation.add_to_records(context, records).await?,
            Change::Patch(batch) => derivation.add_to_patches(context, batch, &self.positions).await?,
            _ => return Ok(()),
        }
        let bytes = self.command(&Vec::from_iter(0..self.positions.len())).encoded_len();
        check_max("request", "bytes with its derived vectors", MESSAGE_BYTES_MAX, bytes).map_err(invalid)
    }

    pub(super) fn split(&self, placement: &PinnedPlacement) -> Result<Vec<WritePart>, Status> {
        let Some(count) = self.change.item_count() else {
            return Ok(placement.partitions.iter().map(|partition| (partition.id, Vec::new())).collect());
        };
        let mut parts: BTreeMap<PartitionId, Vec<usize>> = BTreeMap::new();
        for item in 0..count {
            let key = match &self.change {
                Change::Upsert { records, .. } => {
                    &decode_key("records.key", &records[item]).map_err(invalid)?
                }
                Change::Delete(keys) => &keys[item],
                Change::Patch(batch) => &batch.patches[item].key,
                Change::DeleteMatching | Change::PatchMatching(_) => break,
            };
            parts.entry(placement.owner(key)?).or_default().push(item);
        }
        Ok(parts.into_iter().collect())
    }

    /// Keeps only the items of these parts. This changes their indexes, but not their order within a part.
    pub(super) fn retain(&mut self, parts: &[WritePart]) {
        let items: Vec<usize> = parts.iter().flat_map(|(_, items)| items).copied().collect();
        self.positions = select(&self.positions, &items, u32::clone);
        match &mut self.change {
            Change::Upsert { records, .. } => *records = select(records, &items, Bytes::clone),
            Change::Delete(keys) => *keys = select(keys, &items, Key::clone),
            Change::Patch(batch) => batch.patches = select(&batch.patches, &items, Patch::clone),
            Change::DeleteMatching | Change::PatchMatching(_) => {}
        }
    }

    /// Returns the encoded size of the filter and the change, if there are any. Each part contains a copy of
    /// them.
    pub(super) fn shared_bytes(&self) -> Option<usize> {
        let has_change = matches!(&self.change, Change::Patch(batch) if batch.change.is_some());
        (has_change || self.filter.is_some()).then(|| self.command(&[]).encoded_len())
    }

    /// Encodes these items.
    pub(super) fn command(&self, items: &[usize]) -> Command {
        let filter = self.filter.as_deref().map(filter_to_wire);
        match &self.change {
            Change::Upsert { records, mode, ttl_ms } => {
                let can_conflict = filter.is_some() || *mode != WriteMode::Upsert;
                Command::Upsert(shard::Records {
                    records: select(records, items, Bytes::clone),
                    mode: *mode as i32,
                    indexes: if can_conflict {
                        select(&self.positions, items, u32::clone)
                    } else {
                        Vec::new()
                    },
                    ttl_ms: *ttl_ms,
                    condition: filter,
                })
            }
            Change::Delete(keys) => Command::Delete(v1::KeyList { keys: select(keys, items, key_to_wire) }),
            // A node rejects the default, which is an empty message.
            Change::DeleteMatching => Command::DeleteFilter(filter.unwrap_or_default()),
            Change::Patch(batch) => {
                let indexes = select(&self.positions, items, u32::clone);
                let hashes = indexes.iter().filter_map(|position| {
                    Some((
                        *position,
                        shard::TextHashes { by_vector: batch.text_hashes.get(position)?.clone() },
                    ))
                });
                Command::Patch(shard::Patches {
                    patches: select(&batch.patches, items, borrowed_patch_to_wire),
                    text_hashes: hashes.collect(),
                    indexes,
                    condition: filter,
                    change: batch.change.as_ref().map(change_to_wire),
                    is_fill: batch.is_fill,
                })
            }
            Change::PatchMatching(edit) => {
                let (set, unset) = edit_to_wire(edit.clone());
                Command::PatchMatching(v1::PatchMatching { filter, set, unset })
            }
        }
    }
}

fn select<T, U>(all: &[T], indexes: &[usize], convert: impl Fn(&T) -> U) -> Vec<U> {
    indexes.iter().map(|index| convert(&all[*index])).collect()
}
