//! Finds values in the first rows that probably need an option: vectors of packed bits, and JSON or dates in
//! text.

use std::collections::BTreeMap;

use anyhow::bail;
use flotilla_formats::read::csv::{DateOrder, to_iso};
use flotilla_model::record::Value;
use flotilla_model::schema::{Datatype, datetime_text_micros};
use serde::de::IgnoredAny;

use super::batch::Batch;
use crate::cells::for_each_leaf;
use crate::shell;

/// Maximum number of fields that a note names.
const SHOWN_MAX: usize = 10;

/// Checks a batch of JSON or CSV for vectors of packed bits. `is_from_milvus` means that the file has a
/// layout of Milvus.
///
/// # Errors
/// Returns an error if the vectors are bytes and the collection needs bits, or if Milvus wrote them and no
/// datatype is set.
///
/// `datatype` and `dims` belong to the vector that the import writes, if they are known.
pub fn check_packed_bits(
    batch: &Batch,
    datatype: Option<Datatype>,
    dims: Option<u32>,
    is_from_milvus: bool,
) -> anyhow::Result<()> {
    let vectors: Vec<&[f32]> =
        batch.records.iter().filter_map(|record| record.vectors.values().next()?.dense()).collect();
    if vectors.is_empty() || batch.byte_vectors < vectors.len() {
        return Ok(());
    }
    let has_large_numbers = vectors.iter().copied().flatten().any(|component| *component > 1.0);
    let has_packed_length = dims.is_some_and(|dims| dims as usize == 8 * vectors[0].len());
    let advice = "the vectors contain only integers from 0 to 255: set --vector-encoding bits if each of them contains 8 bits, as in \
                  the binary vectors of Milvus, or --vector-encoding numbers";
    match datatype {
        Some(Datatype::Bit) if has_large_numbers || has_packed_length => bail!(advice),
        None if is_from_milvus => bail!(advice),
        None if has_large_numbers => eprintln!("{advice} (the default)"),
        _ => {}
    }
    Ok(())
}

/// Returns a note if the first record has a text that only CSV would read as a date.
pub fn date_note(batch: &Batch) -> Option<String> {
    batch.records.first().filter(|_| !batch.whole)?.payload.iter().find_map(|(name, value)| {
        let Value::Text(text) = value else { return None };
        let iso = to_iso(text, DateOrder::Dmy).or_else(|| to_iso(text, DateOrder::Mdy))?;
        datetime_text_micros(text)
            .is_none()
            .then(|| format!("field `{name}` is text: for dates, write `{text}` as `{iso}`"))
    })
}

/// Returns a note about the fields that contain only JSON objects as text in a batch.
pub fn json_text_note(batch: &Batch) -> Option<String> {
    let mut is_json: BTreeMap<String, bool> = BTreeMap::new();
    for record in batch.records.iter().filter(|_| !batch.whole) {
        // Names with dots are paths in the options, too.
        let _ = for_each_leaf(&record.payload, &|_| false, &mut |path, value| match value {
            Value::Text(text) if text != "null" => {
                let is_object = text.starts_with('{') && serde_json::from_str::<IgnoredAny>(text).is_ok();
                *is_json.entry(path.to_owned()).or_insert(true) &= is_object;
            }
            _ => {}
        });
    }
    let fields = is_json.into_iter().filter(|(_, is_json)| *is_json).take(SHOWN_MAX);
    let options: Vec<String> = fields.map(|(path, _)| shell::option("--json-field", &path)).collect();
    (!options.is_empty()).then(|| {
        format!("some fields contain JSON objects as text; to store their fields, set {}", options.join(" "))
    })
}
