//! The relations between branches and their parents, according to the entries `origin` of the placement map.

use std::collections::BTreeSet;

use flotilla_model::history::{COLLECTION_ENTRY_PREFIX, entry_name, removed_at_ms, split_moment};
use flotilla_model::ids::{CollectionId, LogIndex};
use flotilla_model::placement::{CollectionPlacement, PlacementMap};
use flotilla_proto::shard;
use prost::Message as _;

/// Number of ancestors and of predecessors that a branch remembers.
const RELATIVES_MAX: usize = 32;

/// Returns the origin of a branch; the default for another collection.
pub(crate) fn origin(map: &PlacementMap, id: CollectionId) -> shard::Origin {
    map.entries
        .get(&entry_name(id, "origin"))
        .and_then(|entry| shard::Origin::decode(&entry[..]).ok())
        .unwrap_or_default()
}

/// Returns the description of a collection's deletion, undo or promotion.
pub(super) fn removal(map: &PlacementMap, id: CollectionId) -> shard::Removal {
    map.entries
        .get(&entry_name(id, "removal"))
        .and_then(|entry| shard::Removal::decode(&entry[..]).ok())
        .unwrap_or_default()
}

/// Returns the ancestors of a branch of `source` at a moment.
pub(super) fn ancestors_at(
    map: &PlacementMap,
    source: CollectionId,
    moment: &shard::Moment,
) -> Vec<shard::origin::Ancestor> {
    let log_indexes = moment.partitions.iter().map(|state| state.log_index).collect();
    let parent = shard::origin::Ancestor { id: source.to_string(), log_indexes };
    [parent].into_iter().chain(origin(map, source).ancestors).take(RELATIVES_MAX).collect()
}

/// Returns the predecessors of the collection that gets the name of `id`.
pub(super) fn predecessors_after(map: &PlacementMap, id: CollectionId) -> Vec<String> {
    [id.to_string()].into_iter().chain(origin(map, id).predecessors).take(RELATIVES_MAX).collect()
}

/// Returns the time at which a collection has replaced its predecessor, in milliseconds since 1970, or 0.
pub(super) fn named_at_ms(map: &PlacementMap, id: CollectionId) -> u64 {
    Some(origin(map, id)).filter(|origin| !origin.predecessors.is_empty()).map_or(0, |origin| origin.time_ms)
}

/// Iterates over all branches and named moments.
pub(crate) fn branches(map: &PlacementMap) -> impl Iterator<Item = (&CollectionPlacement, shard::Origin)> {
    map.entries_with_prefix(COLLECTION_ENTRY_PREFIX).filter_map(|(name, entry)| {
        let collection = map.collection_by_id(name.strip_suffix("/origin")?.parse().ok()?)?;
        let origin = shard::Origin::decode(&entry[..]).ok()?;
        removed_at_ms(&collection.spec.name).is_none().then_some((collection, origin))
    })
}

/// Returns the branches and the named moments that derive from a collection, or from one that had its name.
pub(crate) fn descendants(map: &PlacementMap, id: CollectionId) -> Vec<&CollectionPlacement> {
    let ids = predecessors_after(map, id);
    let derived = branches(map)
        .filter(|(_, origin)| origin.ancestors.iter().any(|ancestor| ids.contains(&ancestor.id)));
    derived.map(|(collection, _)| collection).filter(|collection| collection.id != id).collect()
}

/// Returns the deleted and the replaced collections that can have records of these collections; all for none.
pub(crate) fn removed_relatives<'a>(map: &'a PlacementMap, family: &[CollectionId]) -> Vec<&'a str> {
    let ids: BTreeSet<String> = family.iter().flat_map(|id| predecessors_after(map, *id)).collect();
    let names: BTreeSet<&str> =
        family.iter().filter_map(|id| Some(map.collection_by_id(*id)?.spec.name.as_str())).collect();
    let removed = map.collections.hidden().filter(|other| removed_at_ms(&other.spec.name).is_some());
    let related = removed.filter(|other| {
        family.is_empty()
            || names.contains(split_moment(&other.spec.name).0)
            || ids.contains(&other.id.to_string())
            || origin(map, other.id).ancestors.iter().any(|ancestor| ids.contains(&ancestor.id))
    });
    related.map(|other| other.spec.name.as_str()).collect()
}

/// Returns the name of the nearest ancestor with another name. That collection can be deleted or replaced.
pub(crate) fn parent_name<'a>(map: &'a PlacementMap, branch: &CollectionPlacement) -> Option<&'a str> {
    let name_of = |id: &String| {
        let successor =
            || branches(map).find(|(_, origin)| origin.predecessors.contains(id)).map(|(next, _)| next);
        Some(split_moment(&map.collection_by_id(id.parse().ok()?).or_else(successor)?.spec.name).0)
    };
    let ancestors = origin(map, branch.id).ancestors;
    ancestors.iter().filter_map(|ancestor| name_of(&ancestor.id)).find(|name| *name != branch.spec.name)
}

/// Returns the log index up to which each partition of two collections has the same log; none for a
/// partition without such an index.
pub(crate) fn shared_indexes(map: &PlacementMap, ids: [CollectionId; 2]) -> Vec<LogIndex> {
    let [first, second] = ids.map(|id| {
        let partitions = map.collection_by_id(id).map_or(0, |collection| collection.partitions.len());
        let own =
            shard::origin::Ancestor { id: id.to_string(), log_indexes: vec![LogIndex::MAX; partitions] };
        [vec![own], origin(map, id).ancestors].concat()
    });
    let common = first.iter().find_map(|one| Some((one, second.iter().find(|other| other.id == one.id)?)));
    let pairs = common.into_iter().flat_map(|(one, other)| one.log_indexes.iter().zip(&other.log_indexes));
    pairs.map(|(one, other)| *one.min(other)).collect()
}
