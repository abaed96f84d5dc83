//! Finds the keys of points whose ids are UUIDs. In Qdrant, all notations of a UUID are the same id, and this API stores the canonical
//! one. Records that were written with Flotilla's own API, or imported, can have another notation.

use std::collections::BTreeSet;

use flotilla_proto::convert::{decode_key, key_to_wire};
use flotilla_proto::limits::BATCH_MAX;
use flotilla_proto::record::Key;
use flotilla_proto::v1;

use crate::backend::Backend;
use crate::failure::Failure;
use crate::ids::{GivenId, PointId};
use crate::target::TargetCollection;

/// Returns the ids with the keys of their records: the notation of the request if such a record exists, or else the canonical one.
pub(crate) async fn stored_ids(
    backend: &Backend,
    collection: &TargetCollection,
    ids: Vec<GivenId>,
) -> Result<Vec<PointId>, Failure> {
    let literal = ids.iter().filter_map(|given| given.literal.as_ref()).map(key_to_wire).collect();
    let existing = existing_keys(backend, collection, literal).await?;
    let stored = |GivenId { id, literal }| match literal {
        Some(key) if existing.contains(&key) => PointId(key),
        _ => id,
    };
    Ok(ids.into_iter().map(stored).collect())
}

/// Returns the first key of a scroll that starts at this point.
pub(crate) async fn first_key(
    backend: &Backend,
    collection: &TargetCollection,
    GivenId { id: PointId(canonical), literal }: GivenId,
) -> Result<Key, Failure> {
    let Some(literal) = literal else { return Ok(canonical) };
    let keys = vec![key_to_wire(&literal), key_to_wire(&canonical)];
    let existing = existing_keys(backend, collection, keys).await?;
    Ok(if existing.contains(&literal) {
        literal
    } else if existing.contains(&canonical) {
        canonical
    } else {
        // The point was deleted. The page can repeat points, but does not skip any.
        literal.min(canonical)
    })
}

/// Returns those of the keys that have a record.
pub(crate) async fn existing_keys(
    backend: &Backend,
    collection: &TargetCollection,
    keys: Vec<v1::Key>,
) -> Result<BTreeSet<Key>, Failure> {
    let mut existing = BTreeSet::new();
    for keys in keys.chunks(BATCH_MAX) {
        let get =
            v1::GetRequest { collection: collection.name.clone(), keys: keys.to_vec(), ..Default::default() };
        for record in backend.get(get).await?.records {
            existing.insert(decode_key("record", &record).map_err(Failure::internal)?);
        }
    }
    Ok(existing)
}
