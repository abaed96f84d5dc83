//! The content digest of all rows of a segment, including the deleted ones, without their patches.
//!
//! A segment stores it before its files move to the object store, so that a backup need not read them. The
//! file is optional. It contains the sums, and a checksum that also covers the name of the segment.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_env::fs;
use xxhash_rust::xxh3::xxh3_128;

use super::SealedSegment;
use crate::content_digest::ContentDigest;
use crate::io_context::IoContext;
use crate::{Fault, SegmentView as _};

const SUM_BYTES: usize = 16;

pub(super) fn digest_path(dir: &Path) -> PathBuf {
    dir.join("digest")
}

impl SealedSegment {
    /// Reads all rows at the first call, unless the digest is stored.
    pub fn content_digest(self: &Arc<Self>) -> Result<&ContentDigest, Fault> {
        if let Some(digest) = self.files.content_digest.get() {
            return Ok(digest);
        }
        let digest = self.read_digest().map_or_else(|| self.compute_digest(), Ok)?;
        Ok(self.files.content_digest.get_or_init(|| digest))
    }

    /// Writes the file durably, unless it is intact.
    pub fn save_content_digest(self: &Arc<Self>) -> Result<(), Fault> {
        if self.read_digest().is_some() {
            return Ok(());
        }
        let mut content = self.content_digest()?.to_wire().concat();
        content.extend(self.digest_checksum(&content));
        let path = digest_path(self.dir());
        fs::write_atomic(&path, &content).at_path(&path)
    }

    fn compute_digest(self: &Arc<Self>) -> Result<ContentDigest, Fault> {
        let view = self.clone().bind_stored(0, self.rows());
        let mut digest = ContentDigest::default();
        for row in 0..self.rows() {
            self.read_ahead(row);
            digest.add(&view.stored(row)?);
        }
        Ok(digest)
    }

    fn read_digest(&self) -> Option<ContentDigest> {
        let content = fs::read(&digest_path(self.dir())).ok()?;
        let (sums, checksum) = content.split_last_chunk()?;
        let wire: Vec<Vec<u8>> = sums.chunks(SUM_BYTES).map(<[u8]>::to_vec).collect();
        (*checksum == self.digest_checksum(sums)).then(|| ContentDigest::from_wire(&wire))
    }

    fn digest_checksum(&self, sums: &[u8]) -> [u8; SUM_BYTES] {
        xxh3_128(&[&self.name().0, sums].concat()).to_le_bytes()
    }
}
