//! The relations between collections, according to the entries `origin` of the placement map.
//!
//! An undo, a promotion or a restore puts a new collection in the place of its *predecessor*. Users see such
//! a *line* as one collection. A *family* contains all collections that branches and lines connect, so no
//! other collection has inherited one of its records. Relations use ids, because names can be reused.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::history::{
    COLLECTION_ENTRY_PREFIX, alias_entry, entry_name, is_hidden, removed_at_ms, split_moment,
};
use flotilla_model::ids::{CollectionId, LogIndex};
use flotilla_model::placement::{CollectionPlacement, PlacementMap};
use flotilla_proto::shard;
use flotilla_proto::shard::origin::Ancestor;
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

/// Whether only the history keeps a collection.
pub(crate) fn is_removed(collection: &CollectionPlacement) -> bool {
    removed_at_ms(&collection.spec.name).is_some()
}

pub(crate) fn is_named_moment(collection: &CollectionPlacement) -> bool {
    is_hidden(&collection.spec.name) && !is_removed(collection)
}

/// A full list keeps its last element, which identifies the line or the family.
fn prepend<T>(first: T, mut list: Vec<T>) -> Vec<T> {
    list.insert(0, first);
    if list.len() > RELATIVES_MAX {
        list.remove(list.len() - 2);
    }
    list
}

/// Returns the ancestors of a branch of `source` at a moment.
pub(super) fn ancestors_at(
    map: &PlacementMap,
    source: CollectionId,
    moment: &shard::Moment,
) -> Vec<Ancestor> {
    let log_indexes = moment.partitions.iter().map(|state| state.log_index).collect();
    prepend(Ancestor { id: source.to_string(), log_indexes }, origin(map, source).ancestors)
}

/// Returns the predecessors of the collection that gets the name of `id`.
fn predecessors_after(map: &PlacementMap, id: CollectionId) -> Vec<String> {
    prepend(id.to_string(), origin(map, id).predecessors)
}

/// Returns `origin` for the collection that continues the line of `predecessor`.
pub(super) fn succeeding(
    map: &PlacementMap,
    predecessor: CollectionId,
    origin: shard::Origin,
) -> shard::Origin {
    shard::Origin {
        predecessors: predecessors_after(map, predecessor),
        parent_line: Some(parent_line(map, predecessor)),
        ..origin
    }
}

/// Returns the id of the first collection in a line. A named moment belongs to the line of its collection.
pub(crate) fn line(map: &PlacementMap, id: CollectionId) -> String {
    if map.collection_by_id(id).is_some_and(is_named_moment) {
        return parent_line(map, id);
    }
    origin(map, id).predecessors.pop().unwrap_or_else(|| id.to_string())
}

/// Returns an empty text for a collection that is not a branch.
pub(crate) fn parent_line(map: &PlacementMap, id: CollectionId) -> String {
    let shard::Origin { ancestors, predecessors, parent_line, .. } = origin(map, id);
    // Older versions have stored only the ancestors.
    let derived = || {
        Some(line(
            map,
            ancestors.iter().find(|ancestor| !predecessors.contains(&ancestor.id))?.id.parse().ok()?,
        ))
    };
    parent_line.or_else(derived).unwrap_or_default()
}

/// Returns the last collection in the line of a branch's parent. It can be deleted.
pub(crate) fn parent(map: &PlacementMap, branch: CollectionId) -> Option<&CollectionPlacement> {
    let line_id = parent_line(map, branch);
    let first = map.collection_by_id(line_id.parse().ok()?);
    first
        .filter(|first| !is_removed(first))
        .or_else(|| {
            let successors = origins(map).filter(|(_, origin)| origin.predecessors.last() == Some(&line_id));
            let members = successors
                .map(|(successor, _)| successor)
                .chain(first.filter(|first| line(map, first.id) == line_id));
            members.max_by_key(|member| removed_at_ms(&member.spec.name).unwrap_or(u64::MAX))
        })
        .filter(|parent| parent.id != branch)
}

/// Returns the name that a promotion gives a branch; `None` if an unrelated collection has it now.
pub(super) fn parent_name(map: &PlacementMap, branch: CollectionId) -> Option<&str> {
    let parent = parent(map, branch)?;
    Some(split_moment(&parent.spec.name).0)
        .filter(|name| map.resolve(name).is_none_or(|holder| holder.id == parent.id))
}

/// Returns the time at which a collection has replaced its predecessor, in milliseconds since 1970, or 0.
pub(super) fn named_at_ms(map: &PlacementMap, id: CollectionId) -> u64 {
    Some(origin(map, id)).filter(|origin| !origin.predecessors.is_empty()).map_or(0, |origin| origin.time_ms)
}

/// Whether a right on a name or an alias covers a collection. A name covers all that have had it, but an
/// alias only those that it has referred to, and the named moments of its collection.
pub(crate) fn is_covered(map: &PlacementMap, name: &str, collection: &CollectionPlacement) -> bool {
    let base = split_moment(&collection.spec.name).0;
    match map.aliases.get(name).and_then(|target| map.collection(target)) {
        None => base == name,
        Some(target) if base != target.spec.name => false,
        Some(_) if is_removed(collection) => {
            removal(map, collection.id).aliases.iter().any(|alias| alias == name)
        }
        Some(target) => line(map, collection.id) == line(map, target.id),
    }
}

/// Returns the time since which an alias refers to a collection, in milliseconds since 1970, or 0.
pub(super) fn aliased_at_ms(map: &PlacementMap, id: CollectionId, alias: &str) -> u64 {
    let entry = map.entries.get(&alias_entry(id, alias));
    entry.and_then(|entry| str::from_utf8(entry).ok()?.parse().ok()).unwrap_or(0)
}

/// Iterates over all branches, named moments and successors, including the removed ones.
pub(crate) fn origins(map: &PlacementMap) -> impl Iterator<Item = (&CollectionPlacement, shard::Origin)> {
    map.entries_with_prefix(COLLECTION_ENTRY_PREFIX).filter_map(|(name, entry)| {
        let collection = map.collection_by_id(name.strip_suffix("/origin")?.parse().ok()?)?;
        Some((collection, shard::Origin::decode(&entry[..]).ok()?))
    })
}

/// Returns the ids that an origin refers to.
fn links(origin: shard::Origin) -> impl Iterator<Item = CollectionId> {
    let ids = origin.ancestors.into_iter().map(|ancestor| ancestor.id).chain(origin.predecessors);
    ids.chain(origin.parent_line).filter_map(|id| id.parse().ok())
}

/// Returns the predecessors of a collection, and all other collections that derive from its line.
pub(crate) fn dependents(map: &PlacementMap, id: CollectionId) -> Vec<&CollectionPlacement> {
    let line: BTreeSet<CollectionId> =
        predecessors_after(map, id).iter().filter_map(|id| id.parse().ok()).collect();
    let derived = origins(map)
        .filter_map(|(other, origin)| links(origin).any(|link| line.contains(&link)).then_some(other.id));
    let ids: BTreeSet<_> = derived.chain(line.iter().copied()).filter(|other| *other != id).collect();
    ids.into_iter().filter_map(|id| map.collection_by_id(id)).collect()
}

/// Returns the other members of a collection's family. Collections that are gone still connect them.
pub(crate) fn relatives(map: &PlacementMap, id: CollectionId) -> Vec<&CollectionPlacement> {
    let mut neighbors: BTreeMap<CollectionId, Vec<CollectionId>> = BTreeMap::new();
    for (collection, origin) in origins(map) {
        for link in links(origin) {
            neighbors.entry(link).or_default().push(collection.id);
            neighbors.entry(collection.id).or_default().push(link);
        }
    }
    let mut found = Vec::new();
    let mut pending = neighbors.remove(&id).unwrap_or_default();
    while let Some(next) = pending.pop() {
        if let Some(others) = neighbors.remove(&next) {
            found.extend(map.collection_by_id(next));
            pending.extend(others);
        }
    }
    found
}

/// Returns a collection and its ancestors.
fn ancestry(map: &PlacementMap, id: CollectionId) -> Vec<Ancestor> {
    let partitions = map.collection_by_id(id).map_or(0, |collection| collection.partitions.len());
    let own = Ancestor { id: id.to_string(), log_indexes: vec![LogIndex::MAX; partitions] };
    [vec![own], origin(map, id).ancestors].concat()
}

fn earlier_indexes(one: &Ancestor, other: &Ancestor) -> Vec<LogIndex> {
    one.log_indexes.iter().zip(&other.log_indexes).map(|(one, other)| *one.min(other)).collect()
}

/// Returns the log index up to which each partition of two collections has the same log; none for a
/// partition without such an index.
pub(crate) fn shared_indexes(map: &PlacementMap, ids: [CollectionId; 2]) -> Vec<LogIndex> {
    let [first, second] = ids.map(|id| ancestry(map, id));
    let common = first.iter().find_map(|one| Some((one, second.iter().find(|other| other.id == one.id)?)));
    common.map(|(one, other)| earlier_indexes(one, other)).unwrap_or_default()
}

/// Returns the last state that a relative shares with the line of a collection; `None` if it is unknown.
pub(crate) fn merge_base(map: &PlacementMap, id: CollectionId, relative: CollectionId) -> Option<Ancestor> {
    let [own, others] = [id, relative].map(|id| ancestry(map, id));
    let predecessors = origin(map, id).predecessors;
    if origin(map, relative).predecessors.is_empty() && parent_line(map, relative) == line(map, id) {
        return others.into_iter().nth(1);
    }
    let is_complete = own.len().max(others.len()) <= RELATIVES_MAX && predecessors.len() < RELATIVES_MAX;
    // A later common ancestor can be missing from a full list, unless the relative itself is one.
    others.into_iter().take(if is_complete { RELATIVES_MAX } else { 1 }).find_map(|other| {
        if predecessors.contains(&other.id) {
            return Some(other);
        }
        let log_indexes = earlier_indexes(own.iter().find(|one| one.id == other.id)?, &other);
        Some(Ancestor { log_indexes, ..other })
    })
}
