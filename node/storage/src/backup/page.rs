//! Pages of changes. Layout: a version byte, followed by postcard.

use serde::{Deserialize, Serialize};

use crate::{Fault, StoredRow};

const VERSION: u8 = 1;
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
        match bytes.split_first() {
            Some((&VERSION, body)) => postcard::from_bytes(body).map_err(|error| damaged(error.to_string())),
            Some((version, _)) => Err(Fault::other_format(NAME, (*version).into(), VERSION.into())),
            None => Err(damaged("it is empty".to_owned())),
        }
    }
}

/// The name of a page in errors.
const NAME: &str = "a page of changes";

pub(super) fn damaged(reason: String) -> Fault {
    Fault::damaged(NAME, 0, reason)
}
