//! Transfers a placement map, or its changes since an earlier epoch, in messages of limited size.

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::ids::{Epoch, NodeId};
use flotilla_model::limits::SMALL_MAP_COLLECTIONS_MAX;
use flotilla_model::placement::{PlacementMap, SharedCollection};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use prost::Message as _;

use super::placement::{map_to_wire, node_from_wire, placement_from_wire, placement_without_ring_slots};
use crate::v1;

/// A message ends with the first item that exceeds this size.
const PART_BYTES: usize = 256 << 10;

/// `None` removes the alias or the entry.
#[derive(Debug)]
enum MapChange {
    Collection(SharedCollection),
    RemovedCollection(String),
    Alias(String, Option<String>),
    Entry(String, Option<Bytes>),
}

/// The messages for one map. There is at least one.
#[derive(Debug)]
pub struct MapParts {
    /// The start of the next message; `None` after the last one.
    head: Option<v1::PlacementMap>,
    changes: std::vec::IntoIter<MapChange>,
}

impl MapParts {
    /// `base` is a map that the receiver has. A receiver that accepts no parts gets the whole map without its
    /// entries.
    ///
    /// # Errors
    /// If the map is too large for such a receiver.
    pub fn new(
        map: &PlacementMap,
        base: Option<&PlacementMap>,
        accepts_parts: bool,
    ) -> Result<MapParts, Violation> {
        if !accepts_parts {
            let count = map.collections.len();
            if count > SMALL_MAP_COLLECTIONS_MAX {
                let reason = format!(
                    "is required for more than {SMALL_MAP_COLLECTIONS_MAX} collections, and the map has {count}: \
                     upgrade the caller, set without_collections, or call Collections.List"
                );
                return Err(Violation::new("accepts_parts", reason));
            }
            return Ok(MapParts { head: Some(map_to_wire(map)), changes: Default::default() });
        }
        let empty = PlacementMap::default();
        let base = base.unwrap_or(&empty);
        let collections =
            map.collections.changes_since(&base.collections).filter_map(|(old, new)| match new {
                Some(new) => Some(MapChange::Collection(new.clone())),
                None => Some(MapChange::RemovedCollection(old?.spec.name.clone())),
            });
        let mut changes: Vec<MapChange> = collections.collect();
        changes.extend(changed_values(&base.aliases, &map.aliases, MapChange::Alias));
        changes.extend(changed_values(&base.entries, &map.entries, MapChange::Entry));
        let head = v1::PlacementMap { base_epoch: base.epoch.0, ..map_to_wire(&map.members()) };
        Ok(MapParts { head: Some(head), changes: changes.into_iter() })
    }
}

fn changed_values<T: Clone + PartialEq>(
    old: &OrdMap<String, T>,
    new: &OrdMap<String, T>,
    change: fn(String, Option<T>) -> MapChange,
) -> impl Iterator<Item = MapChange> {
    old.diff(new).map(move |item| match item {
        DiffItem::Add(name, value) | DiffItem::Update { new: (name, value), .. } => {
            change(name.clone(), Some(value.clone()))
        }
        DiffItem::Remove(name, _) => change(name.clone(), None),
    })
}

impl Iterator for MapParts {
    type Item = v1::PlacementMap;

    fn next(&mut self) -> Option<v1::PlacementMap> {
        let head = self.head.take()?;
        let mut part = head.clone();
        let mut bytes = 0;
        while bytes < PART_BYTES
            && let Some(change) = self.changes.next()
        {
            match change {
                MapChange::Collection(collection) => {
                    let message = placement_without_ring_slots(&collection);
                    bytes += message.encoded_len();
                    part.collections.push(message);
                }
                MapChange::RemovedCollection(name) => {
                    bytes += name.len();
                    part.removed_collections.push(name);
                }
                MapChange::Alias(alias, collection) => {
                    bytes += alias.len() + collection.as_ref().map_or(0, String::len);
                    match collection {
                        Some(collection) => drop(part.aliases.insert(alias, collection)),
                        None => part.removed_aliases.push(alias),
                    }
                }
                MapChange::Entry(name, value) => {
                    bytes += name.len() + value.as_ref().map_or(0, Bytes::len);
                    match value {
                        Some(value) => drop(part.entries.insert(name, value.into())),
                        None => part.removed_entries.push(name),
                    }
                }
            }
        }
        part.has_more = self.changes.len() > 0;
        self.head = part.has_more.then_some(head);
        Some(part)
    }
}

/// Assembles maps from the messages of one stream.
#[derive(Debug, Default)]
pub struct MapReceiver {
    map: PlacementMap,
    has_more: bool,
}

impl MapReceiver {
    /// The first message can contain the changes since `known`.
    pub fn new(known: PlacementMap) -> MapReceiver {
        MapReceiver { map: known, has_more: false }
    }

    /// Returns the map if this message completes it. After an error, the stream must end.
    pub fn receive(&mut self, part: v1::PlacementMap) -> Result<Option<PlacementMap>, Violation> {
        let map = &mut self.map;
        let extended = if self.has_more { part.epoch } else { part.base_epoch };
        if extended == 0 {
            *map = PlacementMap::default();
        } else if extended != map.epoch.0 {
            return Err(Violation::new(
                "placement.base_epoch",
                format!("expected {}, got {extended}", map.epoch),
            ));
        }
        map.epoch = Epoch(part.epoch);
        map.nodes = part.nodes.into_iter().map(node_from_wire).collect::<Result<_, _>>()?;
        map.meta = part.meta.into_iter().map(NodeId).collect();
        part.removed_collections.iter().for_each(|name| drop(map.collections.remove(name)));
        part.removed_aliases.iter().for_each(|alias| drop(map.aliases.remove(alias)));
        part.removed_entries.iter().for_each(|name| drop(map.entries.remove(name)));
        for collection in part.collections {
            map.collections.insert(placement_from_wire(collection)?);
        }
        part.aliases.into_iter().for_each(|(alias, collection)| map.aliases.insert(alias, collection));
        map.entries.extend(part.entries);
        self.has_more = part.has_more;
        Ok((!part.has_more).then(|| map.clone()))
    }
}

/// The reverse of [`map_to_wire`], for a map in one message.
pub fn map_from_wire(mut map: v1::PlacementMap) -> Result<PlacementMap, Violation> {
    map.entries.clear();
    MapReceiver::default().receive(map)?.ok_or_else(|| Violation::new("placement.has_more", "must be false"))
}

#[cfg(test)]
mod tests {
    use flotilla_model::ids::PartitionId;
    use flotilla_model::placement::{CollectionPlacement, Partition, ring_slots};
    use flotilla_model::schema::CollectionSpec;

    use super::*;

    fn collection(id: u64) -> CollectionPlacement {
        CollectionPlacement {
            id: uuid::Uuid::from_u128(id.into()),
            spec: CollectionSpec { name: id.to_string(), partitions: 2, ..Default::default() },
            epoch: Epoch(1),
            partitions: [0, 1].map(|n| Partition::new(PartitionId(2 * id + n), Vec::new())).into(),
            slots: ring_slots(2),
            slot_move: None,
            replacements: Default::default(),
            tenancy: None,
        }
    }

    #[test]
    fn large_map_arrives_in_parts_and_then_as_changes() {
        let collections = (0..=SMALL_MAP_COLLECTIONS_MAX as u64).map(collection).collect();
        let mut first = PlacementMap { epoch: Epoch(1), collections, ..Default::default() };
        first.aliases.insert("old".into(), "1".into());
        first.entries.insert("old".into(), "x".into());
        assert_eq!(MapParts::new(&first, None, false).unwrap_err().field, "accepts_parts");
        let mut receiver = MapReceiver::default();
        let parts = MapParts::new(&first, None, true).unwrap();
        let mut maps: Vec<_> = parts.map(|part| receiver.receive(part).unwrap()).collect();
        assert!(maps.pop() == Some(Some(first.clone())));
        assert!((1..5).contains(&maps.len()) && maps.iter().all(Option::is_none));

        let mut second =
            PlacementMap { epoch: Epoch(5), collections: first.collections.clone(), ..Default::default() };
        second.collections.remove("1");
        second.collections.get_mut("2").unwrap().slots.fill(0);
        second.aliases.insert("new".into(), "2".into());
        second.entries.insert("new".into(), "y".into());
        let changes = MapParts::new(&second, Some(&first), true).unwrap().next().unwrap();
        assert_eq!(changes.collections.len(), 1);
        assert!(receiver.receive(changes.clone()) == Ok(Some(second)));
        assert!(receiver.receive(changes).is_err(), "the receiver has another base now");
    }
}
