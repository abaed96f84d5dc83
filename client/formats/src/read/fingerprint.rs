//! Recognizes the files of an interrupted import.

use std::io::Read as _;
use std::path::Path;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use crate::files;

/// Number of bytes at the start of an input that the checksum covers.
const HEAD_BYTES: u64 = 64 << 10;

/// Identifies a file by its length and the checksum of its first bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fingerprint {
    bytes: u64,
    head: u32,
}

impl Fingerprint {
    /// Computes the fingerprint of a file.
    pub fn of(path: &Path) -> anyhow::Result<Fingerprint> {
        let file = files::open(path)?;
        let bytes = file.size()?;
        let mut head = Vec::new();
        file.take(HEAD_BYTES).read_to_end(&mut head).with_context(|| path.display().to_string())?;
        Ok(Fingerprint { bytes, head: crc32fast::hash(&head) })
    }

    /// Returns the fingerprint of these files and a further one.
    pub fn followed_by(self, next: Fingerprint) -> Fingerprint {
        let mut hasher = crc32fast::Hasher::new_with_initial(self.head);
        hasher.update(&next.bytes.to_le_bytes());
        hasher.update(&next.head.to_le_bytes());
        Fingerprint { bytes: self.bytes.saturating_add(next.bytes), head: hasher.finalize() }
    }
}
