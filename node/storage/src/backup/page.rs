//! Pages of changes. Layout: a version byte, followed by postcard. Pages of kept keys are also compressed
//! with zstd.

use std::io::Read as _;

use flotilla_model::key_set::KeySet;
use serde::{Deserialize, Serialize};

use crate::field_changes::FieldChanges;
use crate::{Fault, StoredRow, View};

const VERSION: u8 = 3;
/// The pages of kept keys have had one layout since version 1.
const KEPT_VERSION: u8 = 2;
/// A page ends with the row that reaches this size, in bytes.
pub const PAGE_BYTES: usize = 4 << 20;

/// Starts the changes of a patch that contains all fields. No length of a name is encoded like this.
pub(super) const ALL_FIELDS: [u8; 2] = [0x80, 0x00];

/// Changes of records. The deletions are applied first.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ChangePage {
    /// The encoded keys of deleted records.
    pub deleted: Vec<Vec<u8>>,
    /// New and changed records.
    pub written: Vec<StoredRow>,
    /// Changes of records that the earlier pages or the files contain. They are applied last.
    pub patched: Vec<RecordPatch>,
}

/// The new version of a record that has kept some of its fields or vectors.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RecordPatch {
    /// The encoded key.
    pub key: Vec<u8>,
    pub(super) version: u64,
    pub(super) expires_at_ms: Option<u64>,
    /// The encoded [`FieldChanges`], after [`ALL_FIELDS`] if the former payload is unknown.
    pub(super) fields: Vec<u8>,
}

impl RecordPatch {
    /// Approximate memory size, in bytes.
    pub fn size(&self) -> usize {
        self.key.len() + self.fields.len() + size_of::<RecordPatch>()
    }

    /// Returns the record of a view before and after the patch, without the values of unchanged vectors.
    ///
    /// # Errors
    /// [`Fault::Damaged`] if the view lacks the record, or the patch is invalid.
    pub fn apply(&self, view: &View) -> Result<[StoredRow; 2], Fault> {
        let found = view.locate(&self.key)?;
        let (segment, row) = found.ok_or_else(|| damaged("a patched record is missing".to_owned()))?;
        let mut old = view.copy_without_values(segment, row)?;
        let (changes, base) = match self.fields.strip_prefix(&ALL_FIELDS) {
            Some(fields) => (FieldChanges(fields), &[0][..]),
            None => (FieldChanges(&self.fields), &old.payload[..]),
        };
        let payload = changes.apply(base, self.expires_at_ms);
        let payload = payload.map_err(|error| damaged(error.to_string()))?;
        let mut new = StoredRow { payload, version: self.version, ..old.clone() };
        for (ordinal, _) in changes.vectors() {
            old.set_vector(ordinal, segment.stored_vector(ordinal, row)?);
            new.set_vector(ordinal, changes.vector(ordinal).flatten());
        }
        Ok([old, new])
    }
}

impl ChangePage {
    /// Encodes the page for a backup.
    pub fn encode(&self) -> Result<Vec<u8>, Fault> {
        postcard::serialize_with_flavor(self, vec![VERSION]).map_err(|error| damaged(error.to_string()))
    }

    /// Decodes a page. The rows are not validated yet.
    pub fn decode(bytes: &[u8]) -> Result<ChangePage, Fault> {
        let decoded = match bytes.split_first() {
            Some((&VERSION, body)) => postcard::from_bytes(body),
            _ => ChangePage::decode_legacy(body(bytes)?),
        };
        decoded.map_err(|error| damaged(error.to_string()))
    }
}

/// Lists the records that have not changed, in a series of pages. A restore deletes all others.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct KeptKeys {
    /// The encoded keys, in any order.
    pub keys: Vec<Vec<u8>>,
    /// In the last page of the series: the keys that it describes. Records with other keys stay.
    pub covered: Option<KeySet>,
}

impl KeptKeys {
    /// Encodes the page for a backup.
    pub fn encode(&self) -> Result<Vec<u8>, Fault> {
        let plain = postcard::to_vec(self).map_err(|error| damaged(error.to_string()))?;
        let compressed = zstd::bulk::compress(&plain, 1).map_err(|error| damaged(error.to_string()))?;
        Ok([&[KEPT_VERSION][..], &compressed].concat())
    }

    /// Decodes a page. The keys are not validated yet.
    pub fn decode(bytes: &[u8]) -> Result<KeptKeys, Fault> {
        let mut plain = Vec::new();
        zstd::Decoder::new(body(bytes)?)
            .and_then(|decoder| decoder.take(2 * PAGE_BYTES as u64).read_to_end(&mut plain))
            .map_err(|error| damaged(error.to_string()))?;
        postcard::from_bytes(&plain).map_err(|error| damaged(error.to_string()))
    }
}

fn body(page: &[u8]) -> Result<&[u8], Fault> {
    match page.split_first() {
        Some((1..VERSION, body)) => Ok(body),
        Some((version, _)) => Err(Fault::other_format(NAME, (*version).into(), VERSION.into())),
        None => Err(damaged("it is empty".to_owned())),
    }
}

/// The name of a page in errors.
const NAME: &str = "a page of changes";

pub(super) fn damaged(reason: String) -> Fault {
    Fault::damaged(NAME, 0, reason)
}
