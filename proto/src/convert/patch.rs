//! Patches.

use std::collections::BTreeMap;

use flotilla_model::Violation;
use flotilla_model::json_path::JsonPath;
use flotilla_model::limits::REMOVED_PATHS_MAX;
use flotilla_model::patch::{Patch, PayloadEdit, ValueUpdates};
use flotilla_model::payload_change::{PatchOptions, PayloadChange};
use flotilla_model::record::Payload;
use flotilla_model::schema::check_max;

use super::filter::filter_from_wire;
use super::record::{
    key_from_wire, key_to_wire, value_from_wire, value_to_wire, vector_from_wire, vector_to_wire,
};
use crate::v1;
use crate::v1::payload_change::Kind;

/// Converts changes of a payload. `field` is their path in the request, for example `patches[3]`.
pub fn edit_from_wire(
    field: &str,
    set: BTreeMap<String, v1::Value>,
    unset: Vec<String>,
) -> Result<PayloadEdit, Violation> {
    Ok(PayloadEdit { set: values_from_wire(field, "set", set)?, unset })
}

/// Converts the values by path that the part `name` of a patch contains.
fn values_from_wire(
    field: &str,
    name: &str,
    values: BTreeMap<String, v1::Value>,
) -> Result<Payload, Violation> {
    if values.is_empty() {
        return Ok(Payload::new());
    }
    let location = format!("{field}.{name}");
    values.into_iter().map(|(path, value)| Ok((path, value_from_wire(&location, value)?))).collect()
}

/// Converts a patch. `field` is its path in the request, for example `patches[3]`.
pub fn patch_from_wire(field: &str, patch: v1::Patch) -> Result<Patch, Violation> {
    let v1::Patch { key, set, unset, vectors, unset_vectors, if_version, increment, add, remove } = patch;
    let vectors = vectors.into_iter().map(|(name, vector)| {
        let vector = vector_from_wire(&format!("{field}.vectors[{name}]"), Some(vector))?;
        Ok((name, vector))
    });
    Ok(Patch {
        key: key_from_wire(&format!("{field}.key"), key)?,
        edit: edit_from_wire(field, set, unset)?,
        updates: ValueUpdates {
            increment: values_from_wire(field, "increment", increment)?,
            add: values_from_wire(field, "add", add)?,
            remove: values_from_wire(field, "remove", remove)?,
        },
        vectors: vectors.collect::<Result<_, Violation>>()?,
        unset_vectors,
        if_version,
    })
}

/// Converts a patch to a message.
pub fn patch_to_wire(mut patch: Patch) -> v1::Patch {
    let vectors = std::mem::take(&mut patch.vectors).into_iter();
    let vectors = vectors.map(|(name, vector)| (name, vector_to_wire(vector))).collect();
    v1::Patch { vectors, ..borrowed_patch_to_wire(&patch) }
}

/// Like [`patch_to_wire`], for a patch that the caller keeps.
pub fn borrowed_patch_to_wire(patch: &Patch) -> v1::Patch {
    let vectors = patch.vectors.iter().map(|(name, vector)| (name.clone(), vector_to_wire(vector.clone())));
    v1::Patch {
        key: Some(key_to_wire(&patch.key)),
        set: map_to_wire(&patch.edit.set).fields,
        unset: patch.edit.unset.clone(),
        vectors: vectors.collect(),
        unset_vectors: patch.unset_vectors.clone(),
        if_version: patch.if_version,
        increment: map_to_wire(&patch.updates.increment).fields,
        add: map_to_wire(&patch.updates.add).fields,
        remove: map_to_wire(&patch.updates.remove).fields,
    }
}

/// Converts changes of a payload to message fields: the values to set and the paths to remove.
pub fn edit_to_wire(edit: PayloadEdit) -> (BTreeMap<String, v1::Value>, Vec<String>) {
    (edit.set.iter().map(|(path, value)| (path.clone(), value_to_wire(value))).collect(), edit.unset)
}

/// Converts the settings that all patches of a request share.
pub fn patch_options_from_wire(
    condition: Option<v1::Filter>,
    change: Option<v1::PayloadChange>,
) -> Result<PatchOptions, Violation> {
    Ok(PatchOptions {
        condition: condition.map(filter_from_wire).transpose()?,
        change: change.map(change_from_wire).transpose()?,
    })
}

/// Converts a change of a payload.
pub fn change_from_wire(change: v1::PayloadChange) -> Result<PayloadChange, Violation> {
    match change.kind {
        None => Err(Violation::new("change", "is empty: set replace, merge or remove")),
        Some(Kind::Replace(payload)) => Ok(PayloadChange::Replace(map_from_wire("change.replace", payload)?)),
        Some(Kind::Merge(v1::payload_change::Merge { path, entries })) => Ok(PayloadChange::Merge {
            path: (!path.is_empty()).then(|| path_from_wire("change.merge.path", &path)).transpose()?,
            entries: map_from_wire("change.merge.entries", entries.unwrap_or_default())?,
        }),
        Some(Kind::Remove(remove)) => {
            check_max("change.remove.paths", "paths", REMOVED_PATHS_MAX, remove.paths.len())?;
            let paths = remove.paths.iter().map(|path| path_from_wire("change.remove.paths", path));
            Ok(PayloadChange::Remove(paths.collect::<Result<_, _>>()?))
        }
    }
}

fn path_from_wire(field: &str, path: &str) -> Result<JsonPath, Violation> {
    JsonPath::parse(path).map_err(|reason| Violation::new(field, reason))
}

fn map_from_wire(field: &str, map: v1::MapValue) -> Result<Payload, Violation> {
    map.fields.into_iter().map(|(name, value)| Ok((name, value_from_wire(field, value)?))).collect()
}

/// Converts a change of a payload to a message.
pub fn change_to_wire(change: &PayloadChange) -> v1::PayloadChange {
    let kind = match change {
        PayloadChange::Replace(payload) => Kind::Replace(map_to_wire(payload)),
        PayloadChange::Merge { path, entries } => Kind::Merge(v1::payload_change::Merge {
            path: path.as_ref().map(JsonPath::to_string).unwrap_or_default(),
            entries: Some(map_to_wire(entries)),
        }),
        PayloadChange::Remove(paths) => Kind::Remove(v1::payload_change::Remove {
            paths: paths.iter().map(JsonPath::to_string).collect(),
        }),
    };
    v1::PayloadChange { kind: Some(kind) }
}

fn map_to_wire(map: &Payload) -> v1::MapValue {
    v1::MapValue { fields: map.iter().map(|(name, value)| (name.clone(), value_to_wire(value))).collect() }
}
