//! The state in the records of a file, and the update of these records.
//!
//! The fields of a run and of the user override those from the file, because they can grant access. A user's
//! value also overrides that of a run, until a run has another one.

use std::collections::{BTreeMap, HashMap};

use anyhow::ensure;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::{DocumentPart, RESERVED_FIELDS, part_key};

/// The field of a payload that contains a [`PartState`].
pub const STATE_FIELD: &str = "ingest";

/// A payload.
pub type Fields = Map<String, Value>;
/// Stored payloads and their states, by key.
pub type FormerParts = BTreeMap<String, (Fields, PartState)>;

/// The source of a record. Only `flotilla ingest` sets the facts about the file.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct PartState {
    /// The canonical path.
    pub folder: String,
    /// Relative to the folder.
    pub path: String,
    /// In bytes.
    pub size: u64,
    /// Since 1970.
    pub modified_us: Option<u64>,
    /// See [`content_hash`].
    pub file_hash: String,
    /// The number of records of the file.
    pub parts: usize,
    /// Of this record.
    pub text_hash: String,
    /// The version of the parsers.
    pub parser: u32,
    /// The parts of the file that the text lacks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Whether it is a picture, and Tesseract was missing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_ocr: bool,
    /// The value of `--encoding`, or the guessed encodings.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub encoding: String,
    /// The hashes of the values that the file has set, by field. Another value is from the user.
    pub file_fields: BTreeMap<String, String>,
    /// The same for the last values of `--field`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub run_fields: BTreeMap<String, String>,
}

/// Returns 32 hexadecimal digits. Records contain them, so the function must not change.
pub fn content_hash(bytes: &[u8]) -> String {
    format!("{:032x}", xxhash_rust::xxh3::xxh3_128(bytes))
}

fn hash(value: &Value) -> String {
    content_hash(value.to_string().as_bytes())
}

fn is_free((name, _): &(&String, &Value)) -> bool {
    !RESERVED_FIELDS.contains(&name.as_str())
}

impl PartState {
    /// Whether a run has other fields than the earlier ones.
    pub fn lacks_fields(&self, run: &Fields) -> bool {
        run.iter().any(|(name, value)| self.run_fields.get(name) != Some(&hash(value)))
    }

    /// Iterates over the fields of the stored payload that are not from its file.
    pub fn own_fields<'a>(&self, payload: &'a Fields) -> impl Iterator<Item = (&'a String, &'a Value)> {
        payload
            .iter()
            .filter(is_free)
            .filter(|(name, value)| self.file_fields.get(*name) != Some(&hash(value)))
    }

    /// Turns the parts of a file into its next records, with this state and the fields of the `run`. The
    /// `stored` records pass on their keys, and the `former` ones the fields of the user.
    pub fn update(
        mut self,
        parts: &mut [DocumentPart],
        stored: &BTreeMap<String, PartState>,
        former: &FormerParts,
        run: &Fields,
    ) {
        let Some(name) = parts.first().map(|first| first.key.clone()) else { return };
        self.parts = parts.len();
        let hashes = Vec::from_iter(parts.iter().map(|part| content_hash(part.text().as_bytes())));
        let nothing = Default::default();
        for ((part, key), text_hash) in parts.iter_mut().zip(assign_keys(&name, &hashes, stored)).zip(hashes)
        {
            self.combine(
                &mut part.payload,
                run,
                former.get(&key).or(former.values().next()).unwrap_or(&nothing),
            );
            self.text_hash = text_hash;
            part.payload.insert(STATE_FIELD.to_owned(), json!(self));
            part.key = key;
        }
    }

    fn combine(&mut self, payload: &mut Fields, run: &Fields, (former, state): &(Fields, PartState)) {
        self.file_fields =
            payload.iter().filter(is_free).map(|(name, value)| (name.clone(), hash(value))).collect();
        self.run_fields = state.run_fields.clone();
        let mut own: Fields =
            state.own_fields(former).map(|(name, value)| (name.clone(), value.clone())).collect();
        for (name, value) in run {
            let is_new = self.run_fields.insert(name.clone(), hash(value)) != Some(hash(value));
            if is_new || !own.contains_key(name) {
                own.insert(name.clone(), value.clone());
            }
        }
        // The file must not set a field of an earlier run that the user has removed.
        for name in own.keys().chain(self.run_fields.keys()) {
            self.file_fields.remove(name);
            payload.remove(name);
        }
        payload.extend(own);
    }
}

/// Like [`PartState::update`], for a document without a folder, which replaces the `stored` records.
///
/// # Errors
/// `flotilla ingest` maintains these records.
pub fn update_uploaded(parts: &mut [DocumentPart], stored: Vec<DocumentPart>) -> anyhow::Result<()> {
    let mut former = FormerParts::new();
    for DocumentPart { key, mut payload } in stored {
        let state = payload.remove(STATE_FIELD).and_then(|state| PartState::deserialize(state).ok());
        // Without a state, a field that the file sets is probably from the file.
        payload
            .retain(|name, _| state.is_some() || parts.iter().all(|part| !part.payload.contains_key(name)));
        let state = state.unwrap_or_default();
        ensure!(
            state.path.is_empty(),
            "`flotilla ingest` maintains this file; change the file, and run that command"
        );
        former.insert(key, (payload, state));
    }
    let stored = former.iter().map(|(key, (_, state))| (key.clone(), state.clone())).collect();
    PartState::default().update(parts, &stored, &former, &Fields::new());
    Ok(())
}

/// An unchanged part keeps its key, and so its vectors, even if the number of earlier parts changes. The key
/// of the first part is always the name of the file.
fn assign_keys(name: &str, text_hashes: &[String], stored: &BTreeMap<String, PartState>) -> Vec<String> {
    let later_parts = stored.iter().filter(|(key, _)| *key != name);
    let mut keys_by_hash: HashMap<_, _> = later_parts.map(|(key, part)| (&part.text_hash, key)).collect();
    let kept: Vec<Option<&String>> =
        (0..).zip(text_hashes).map(|(index, hash)| keys_by_hash.remove(hash).filter(|_| index > 0)).collect();
    let mut free = (1..).map(|number| part_key(name, number)).filter(|key| !kept.contains(&Some(key)));
    kept.iter().filter_map(|key| key.cloned().or_else(|| free.next())).collect()
}
