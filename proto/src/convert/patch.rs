//! Patches.

use super::record::{key_from_wire, key_to_wire, value_from_wire, value_to_wire};
use super::record::{vector_from_wire, vector_to_wire};
use crate::api_error::Violation;
use crate::patch::{Patch, PayloadEdit};
use crate::v1;

/// Converts changes of a payload. `field` is their path in the request, for example `patches[3]`.
pub fn edit_from_wire(
    field: &str,
    set: std::collections::BTreeMap<String, v1::Value>,
    unset: Vec<String>,
) -> Result<PayloadEdit, Violation> {
    let location = format!("{field}.set");
    let set = set.into_iter().map(|(path, value)| Ok((path, value_from_wire(&location, value)?)));
    Ok(PayloadEdit { set: set.collect::<Result<_, Violation>>()?, unset })
}

/// Converts a patch. `field` is its path in the request, for example `patches[3]`.
pub fn patch_from_wire(field: &str, patch: v1::Patch) -> Result<Patch, Violation> {
    let v1::Patch { key, set, unset, vectors, unset_vectors, if_version } = patch;
    let vector = |(name, vector): (String, v1::Vector)| {
        let vector = vector_from_wire(&format!("{field}.vectors[{name}]"), Some(vector))?;
        Ok((name, vector))
    };
    Ok(Patch {
        key: key_from_wire(&format!("{field}.key"), key)?,
        edit: edit_from_wire(field, set, unset)?,
        vectors: vectors.into_iter().map(vector).collect::<Result<_, Violation>>()?,
        unset_vectors,
        if_version,
    })
}

/// Converts a patch to a message.
pub fn patch_to_wire(patch: Patch) -> v1::Patch {
    let Patch { key, edit, vectors, unset_vectors, if_version } = patch;
    let (set, unset) = edit_to_wire(edit);
    let vectors = vectors.into_iter().map(|(name, vector)| (name, vector_to_wire(vector))).collect();
    v1::Patch { key: Some(key_to_wire(&key)), set, unset, vectors, unset_vectors, if_version }
}

/// Converts changes of a payload to message fields: the values to set and the paths to remove.
pub fn edit_to_wire(edit: PayloadEdit) -> (std::collections::BTreeMap<String, v1::Value>, Vec<String>) {
    (edit.set.iter().map(|(path, value)| (path.clone(), value_to_wire(value))).collect(), edit.unset)
}
