//! Detects damage in the pages of an index file that searches read.
//!
//! The file is too large to verify when it is opened. So a search notes the ranges that it reads, and its
//! caller verifies their pages before it uses the result. A page is verified again only if it may have been
//! read from the disk again.

use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use flotilla_meter as meter;
use parking_lot::Mutex;

/// Size of the header of the file in bytes. It has its own checksum.
pub(super) const HEADER: usize = 128;
const PAGE_BYTES: usize = 4_096;
/// Maximum number of noted ranges that wait for their verification.
const PENDING_MAX: usize = 1 << 16;
/// Maximum number of pages that a search verifies without releasing the lock.
const STEP_PAGES: usize = 256;

/// Returns the length of the table for the first `covered_len` bytes of a file.
pub(super) fn table_len(covered_len: u64) -> u64 {
    covered_len.div_ceil(PAGE_BYTES as u64) * 4
}

/// Returns the CRC-32 of each page of a file with these sections after its header. The header has its own
/// checksum.
pub(super) fn table(sections: &[&[u8]]) -> Vec<u8> {
    let mut table = Vec::new();
    let mut hasher = crc32fast::Hasher::new();
    let mut free = PAGE_BYTES - HEADER;
    for mut section in sections.iter().copied() {
        while section.len() > free {
            hasher.update(&section[..free]);
            table.extend(std::mem::take(&mut hasher).finalize().to_le_bytes());
            section = &section[free..];
            free = PAGE_BYTES;
        }
        hasher.update(section);
        free -= section.len();
    }
    table.extend(hasher.finalize().to_le_bytes());
    table
}

/// The state of the verification of a file that ends with its [`table`].
pub(super) struct PageChecksums {
    file: Bytes,
    /// Offset of the table.
    covered_len: usize,
    /// One bit per page.
    verified: Vec<AtomicU64>,
    /// Ranges of pages that searches have read since the last verification.
    pending: Mutex<Vec<Range<usize>>>,
    /// Offset of the first damage that was found.
    damage: OnceLock<usize>,
}

impl PageChecksums {
    /// The file must have the length `covered_len` plus [`table_len`].
    pub fn new(file: Bytes, covered_len: usize) -> PageChecksums {
        let verified = (0..covered_len.div_ceil(64 * PAGE_BYTES)).map(|_| AtomicU64::new(0)).collect();
        PageChecksums { file, covered_len, verified, pending: Mutex::default(), damage: OnceLock::new() }
    }

    /// Notes that a search reads these bytes of the file.
    pub fn note(&self, bytes: &Range<usize>) {
        if bytes.is_empty() {
            return;
        }
        let pages = bytes.start / PAGE_BYTES..bytes.end.min(self.covered_len).div_ceil(PAGE_BYTES);
        if pages.clone().all(|page| self.is_verified(page)) {
            return;
        }
        let mut pending = self.pending.lock();
        pending.push(pages);
        if pending.len() >= PENDING_MAX {
            drop(pending);
            self.verify();
        }
    }

    /// Verifies the noted pages, and returns whether no page was damaged so far.
    pub fn verify(&self) -> bool {
        while let Some(pages) = self.verify_step() {
            meter::charge(pages * PAGE_BYTES / 8);
        }
        self.damage().is_none()
    }

    /// Verifies some noted pages and returns their number, or `None` if none is left.
    fn verify_step(&self) -> Option<usize> {
        // The lock is held to the end, so that a search whose pages another thread verifies waits for the
        // result.
        let mut pending = self.pending.lock();
        let mut pages = pending.pop()?;
        if pages.len() > STEP_PAGES {
            pending.push(pages.start + STEP_PAGES..pages.end);
            pages.end = pages.start + STEP_PAGES;
        }
        let file = &self.file;
        let table = file[self.covered_len..].as_chunks::<4>().0;
        for page in pages.clone().filter(|page| !self.is_verified(*page)) {
            let bytes = &file[HEADER.max(page * PAGE_BYTES)..self.covered_len.min((page + 1) * PAGE_BYTES)];
            if crc32fast::hash(bytes).to_le_bytes() != table[page] {
                self.report_damage(page * PAGE_BYTES);
            }
            self.verified[page / 64].fetch_or(1 << (page % 64), Ordering::SeqCst);
        }
        Some(pages.len())
    }

    /// Lets searches verify all pages again.
    pub fn forget(&self) {
        self.verified.iter().for_each(|word| word.store(0, Ordering::SeqCst));
    }

    /// Marks the file as damaged at or after this offset.
    pub fn report_damage(&self, offset: usize) {
        self.damage.get_or_init(|| offset);
    }

    /// Returns the offset of the first damage that was found.
    pub fn damage(&self) -> Option<usize> {
        self.damage.get().copied()
    }

    fn is_verified(&self, page: usize) -> bool {
        self.verified[page / 64].load(Ordering::SeqCst) >> (page % 64) & 1 == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_damage_in_noted_pages_is_reported() {
        for len in [2 * PAGE_BYTES + 1, 3 * PAGE_BYTES] {
            let mut file: Vec<u8> = (0..len).map(|i| (i % 251) as u8).collect();
            let (first, second) = file[HEADER..].split_at(PAGE_BYTES - HEADER);
            file.extend(table(&[first, &[], second]));
            assert_eq!((file.len() - len) as u64, table_len(len as u64));
            file[PAGE_BYTES] ^= 1;
            let checksums = PageChecksums::new(file.into(), len);
            checksums.note(&(HEADER..PAGE_BYTES));
            checksums.note(&(2 * PAGE_BYTES..usize::MAX));
            assert!(checksums.verify() && checksums.is_verified(0));
            checksums.forget();
            assert!(!checksums.is_verified(0));
            checksums.note(&(0..PAGE_BYTES + 1));
            assert_eq!((checksums.verify(), checksums.damage()), (false, Some(PAGE_BYTES)));
        }
    }
}
