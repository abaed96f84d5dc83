//! `flotilla import --mode merge`: existing records keep the fields and vectors that the file lacks.
//!
//! Null means that the file has no value, like an empty cell in CSV, so the field stays as well.
//!
//! The import patches the records of a batch, and then inserts those that do not exist. If a new key occurs
//! several times in a batch, the next attempt patches the inserted record.

use std::collections::BTreeMap;

use flotilla_client::{Client, Conflict, Error, Patch, PayloadEdit};
use flotilla_model::record::{Payload, Record, Value};
use flotilla_model::schema::{CollectionSpec, FieldType};

use super::batch::{Batch, is_too_large, reason};
use crate::cells::for_each_leaf;

/// Patches the existing records of a batch. Moves rows that cannot be merged to the rejects of the batch, and
/// leaves only records that do not exist yet, or that have no values. Returns the number of patched records.
/// Waits for an overloaded server while `waits` returns true for its error, and passes the warnings of the
/// server to `warn`.
pub async fn patch_existing(
    client: &Client,
    spec: &CollectionSpec,
    batch: &mut Batch,
    waits: impl Fn(&Error) -> bool,
    warn: impl Fn(&[String]),
) -> Result<u64, Error> {
    let mut patches = Vec::new();
    let mut rows = Vec::new();
    for (place, record) in batch.take_records() {
        if has_no_values(&record) {
            batch.push(place, record);
            continue;
        }
        match patch_of(spec, &record) {
            Ok(patch) => {
                patches.push(patch);
                rows.push((place, record));
            }
            Err(reason) => batch.reject(place, record, reason),
        }
    }
    let mut patched = 0;
    let mut conflicts = BTreeMap::new();
    let mut start = 0;
    let mut part_len = patches.len();
    while start < patches.len() {
        let part = patches[start..].iter().take(part_len).cloned().collect();
        match client.patch_despite_overload(&spec.name, part, &waits).await {
            // Decoded patches with many small values can exceed the memory that the server allows for one
            // request.
            Err(error) if part_len > 1 && is_too_large(&error) => part_len /= 2,
            result => {
                let result = result?;
                warn(&result.warnings);
                patched += result.patched;
                for conflict in result.conflicts {
                    conflicts.entry(start + conflict.index).or_insert(conflict);
                }
                start += part_len;
            }
        }
    }
    for (index, (place, record)) in rows.into_iter().enumerate() {
        match conflicts.remove(&index) {
            None => {}
            // The record does not exist.
            Some(Conflict { version: 0, .. }) => batch.push(place, record),
            Some(Conflict { reason, .. }) => batch.reject(place, record, reason),
        }
    }
    Ok(patched)
}

/// Returns whether a record has neither values nor vectors, so that an existing record with its key stays as
/// it is.
pub fn has_no_values(record: &Record) -> bool {
    fn is_blank(payload: &Payload) -> bool {
        payload.values().all(|value| match value {
            Value::Null => true,
            Value::Map(fields) => is_blank(fields),
            _ => false,
        })
    }
    record.vectors.is_empty() && is_blank(&record.payload)
}

/// Returns the patch that sets each field with a value and each vector of the record, or the reason why there
/// is none.
fn patch_of(spec: &CollectionSpec, record: &Record) -> Result<Patch, String> {
    let mut edit = PayloadEdit::default();
    let is_point = |path: &str| spec.fields.get(path) == Some(&FieldType::Geo);
    for_each_leaf(&record.payload, &is_point, &mut |path, value| {
        if *value != Value::Null {
            edit.set.insert(path.to_owned(), value.clone());
        }
    })
    .map_err(|path| {
        format!("`{path}`: --mode merge requires field names that are not empty and have no dots")
    })?;
    let patch = Patch { edit, vectors: record.vectors.clone(), ..Patch::new(record.key.clone()) };
    patch.check("patch", spec).map_err(|violation| reason(&violation.field, &violation.description))?;
    Ok(patch)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patches_set_each_field() {
        let point = Value::Map([("lat".to_owned(), 1.into()), ("lon".to_owned(), 2.into())].into());
        let owner = Value::Map([("team".to_owned(), "core".into())].into());
        let spec = CollectionSpec {
            fields: [("at".to_owned(), FieldType::Geo)].into(),
            ..CollectionSpec::default()
        };
        let record = Record::new(7).field("owner", owner).field("at", point.clone());
        let expected = Patch::new(7).set("owner.team", "core").set("at", point);
        assert_eq!(patch_of(&spec, &record), Ok(expected));
        let record = Record::new(7).field("n", 1).field("missing", Value::Null);
        assert_eq!(patch_of(&spec, &record), Ok(Patch::new(7).set("n", 1)));
        assert!(!has_no_values(&record) && has_no_values(&Record::new(7).field("missing", Value::Null)));
        let reason = patch_of(&spec, &Record::new(7).field("a.b", 1)).unwrap_err();
        assert!(reason.starts_with("`a.b`: --mode merge requires"), "{reason}");
        assert!(patch_of(&spec, &Record::new(7)).unwrap_err().contains("changes nothing"));
    }
}
