//! A small file with a header (magic, format version, length, checksum) and a body. It is always read and
//! replaced as a whole.

use std::path::Path;

use flotilla_env::fs;

use super::Fault;
use crate::io_context::IoContext;

/// Header size in bytes: magic (8), format version (4), body length (4), CRC-32 of everything else (4).
pub(super) const HEADER_BYTES: usize = 20;

/// Maximum size of a body, in bytes.
const BODY_MAX: u64 = 1 << 30;

/// A type of stamped file.
#[derive(Clone, Copy, Debug)]
pub(super) struct FileFormat {
    /// The first bytes of the file.
    pub magic: [u8; 8],
    /// The format version that this program writes.
    pub version: u32,
}

impl FileFormat {
    /// Replaces the file at `path` durably.
    pub fn write(&self, path: &Path, body: &[u8]) -> Result<(), Fault> {
        fs::write_atomic(path, &self.encode(path, body)?).at_path(path)
    }

    /// Returns the content of a file with this body. `path` is its name in errors.
    pub fn encode(&self, path: &Path, body: &[u8]) -> Result<Vec<u8>, Fault> {
        let Some(len) = u32::try_from(body.len()).ok().filter(|len| u64::from(*len) <= BODY_MAX) else {
            return Err(Fault::damaged(path, 0, format!("its body of {} bytes exceeds 1 GiB", body.len())));
        };
        let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len());
        bytes.extend_from_slice(&self.magic);
        bytes.extend_from_slice(&self.version.to_le_bytes());
        bytes.extend_from_slice(&len.to_le_bytes());
        bytes.extend_from_slice(&checksum(&bytes, body).to_le_bytes());
        assert_eq!(bytes.len(), HEADER_BYTES, "readers expect the body right after the header");
        bytes.extend_from_slice(body);
        Ok(bytes)
    }

    /// Returns the body of the file at `path`. Accepts the versions from `version_min` on.
    pub fn read_since(&self, path: &Path, version_min: u32) -> Result<Vec<u8>, Fault> {
        self.read_with_version(path, version_min).map(|(_, body)| body)
    }

    /// Like [`FileFormat::read_since`], and also returns the version of the file.
    pub fn read_with_version(&self, path: &Path, version_min: u32) -> Result<(u32, Vec<u8>), Fault> {
        let file = fs::open(path).at_path(path)?;
        let len = file.len().at_path(path)?;
        if len < HEADER_BYTES as u64 || len > BODY_MAX + HEADER_BYTES as u64 {
            let reason = format!("its length of {len} bytes is not between {HEADER_BYTES} bytes and 1 GiB");
            return Err(Fault::damaged(path, 0, reason));
        }
        drop(file);
        let mut bytes = fs::read(path).at_path(path)?;
        if bytes.get(..8) != Some(&self.magic) {
            return Err(Fault::damaged(path, 0, "the magic number is wrong"));
        }
        let [Some(found), Some(body_len), Some(crc)] = [8, 12, 16].map(|offset| u32_at(&bytes, offset))
        else {
            return Err(Fault::damaged(path, 0, "the header is incomplete"));
        };
        if bytes.len() - HEADER_BYTES != body_len as usize
            || checksum(&bytes[..16], &bytes[HEADER_BYTES..]) != crc
        {
            return Err(Fault::damaged(path, HEADER_BYTES as u64, "the checksum does not match"));
        }
        if !(version_min..=self.version).contains(&found) {
            return Err(Fault::other_format(path, found, self.version));
        }
        Ok((found, bytes.split_off(HEADER_BYTES)))
    }
}

/// Reads a little-endian number; `None` if `bytes` ends before it does.
pub(super) fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    bytes.get(offset..)?.first_chunk().copied().map(u32::from_le_bytes)
}

fn checksum(head: &[u8], body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(head);
    hasher.update(body);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT: FileFormat = FileFormat { magic: *b"FLOTTEST", version: 3 };

    #[test]
    fn detects_flipped_and_missing_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("F");
        FORMAT.write(&path, b"some body").unwrap();
        assert_eq!(FORMAT.read_since(&path, FORMAT.version).unwrap(), b"some body");
        let intact = std::fs::read(&path).unwrap();
        for offset in 0..intact.len() {
            let mut bytes = intact.clone();
            bytes[offset] ^= 0x10;
            std::fs::write(&path, &bytes).unwrap();
            assert!(FORMAT.read_since(&path, FORMAT.version).is_err(), "flipped byte {offset}");
            std::fs::write(&path, &intact[..offset]).unwrap();
            assert!(FORMAT.read_since(&path, FORMAT.version).is_err(), "truncated to {offset} bytes");
        }
    }

    #[test]
    fn other_format_is_not_reported_as_damage() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("F");
        for (version, description) in [(4, "a newer version"), (2, "a development version before 0.1.0")] {
            FileFormat { version, ..FORMAT }.write(&path, b"x").unwrap();
            let fault = FORMAT.read_since(&path, FORMAT.version).unwrap_err();
            assert!(
                matches!(fault, Fault::OtherFormat { .. }) && fault.to_string().contains(description),
                "{fault}"
            );
        }
    }
}
