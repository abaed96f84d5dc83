//! Pages of changes. Layout: a version byte, followed by postcard. Pages of kept keys are also compressed
//! with zstd.

use std::io::Read as _;

use flotilla_model::key_set::KeySet;
use serde::{Deserialize, Serialize};

use crate::{Fault, StoredRow};

/// Since version 2, rows contain their versions.
const VERSION: u8 = 2;
/// A page ends with the row that reaches this size, in bytes.
pub const PAGE_BYTES: usize = 4 << 20;

/// Changes of records. The deletions are applied first.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ChangePage {
    /// The encoded keys of deleted records.
    pub deleted: Vec<Vec<u8>>,
    /// New and changed records.
    pub written: Vec<StoredRow>,
}

impl ChangePage {
    /// Encodes the page for a backup.
    pub fn encode(&self) -> Result<Vec<u8>, Fault> {
        postcard::to_extend(self, vec![VERSION]).map_err(|error| damaged(error.to_string()))
    }

    /// Decodes a page. The rows are not validated yet.
    pub fn decode(bytes: &[u8]) -> Result<ChangePage, Fault> {
        postcard::from_bytes(body(bytes)?).map_err(|error| damaged(error.to_string()))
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
        let plain = postcard::to_stdvec(self).map_err(|error| damaged(error.to_string()))?;
        let compressed = zstd::bulk::compress(&plain, 1).map_err(|error| damaged(error.to_string()))?;
        Ok([&[VERSION][..], &compressed].concat())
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
        Some((1..=VERSION, body)) => Ok(body),
        Some((version, _)) => Err(Fault::other_format(NAME, (*version).into(), VERSION.into())),
        None => Err(damaged("it is empty".to_owned())),
    }
}

/// The name of a page in errors.
const NAME: &str = "a page of changes";

pub(super) fn damaged(reason: String) -> Fault {
    Fault::damaged(NAME, 0, reason)
}
