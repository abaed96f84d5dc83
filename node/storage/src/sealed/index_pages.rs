//! Requests the pages of a cluster index from the disk before a search reads them.
//!
//! A search reads about 100 short ranges. Without requests, it would wait for each of their pages in turn. A
//! request is a system call, which costs as much as the scan of a list, so recently requested pages are not
//! requested again.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_env::SegmentFile;
use flotilla_env::clock::{self, Instant};
use flotilla_index::clusters::IndexFile;
use parking_lot::Mutex;

const PAGE_BYTES: usize = 4_096;
/// Time after which the kernel may have evicted a requested page.
const FORGET_AFTER: Duration = Duration::from_secs(30);

/// The mapped file of a cluster index.
#[derive(Debug)]
pub(super) struct IndexPages {
    file: SegmentFile,
    /// One bit per page, set if it was requested since `cleared_at`.
    requested: Vec<AtomicU64>,
    cleared_at: Mutex<Instant>,
}

impl IndexPages {
    pub fn new(file: SegmentFile) -> IndexPages {
        let requested = (0..file.len().div_ceil(64 * PAGE_BYTES)).map(|_| AtomicU64::new(0)).collect();
        IndexPages { file, requested, cleared_at: Mutex::new(clock::now()) }
    }

    /// Marks the pages of a range, and returns whether one of them was not marked.
    fn mark(&self, bytes: &Range<usize>) -> bool {
        let mut is_new = false;
        for page in bytes.start / PAGE_BYTES..bytes.end.div_ceil(PAGE_BYTES) {
            let Some(word) = self.requested.get(page / 64) else { break };
            let bit = 1 << (page % 64);
            if word.load(Ordering::Relaxed) & bit == 0 {
                word.fetch_or(bit, Ordering::Relaxed);
                is_new = true;
            }
        }
        is_new
    }
}

impl IndexFile for IndexPages {
    fn begin_search(&self) -> bool {
        let Some(mut cleared_at) = self.cleared_at.try_lock().filter(|at| at.elapsed() >= FORGET_AFTER)
        else {
            return false;
        };
        *cleared_at = clock::now();
        self.requested.iter().for_each(|word| word.store(0, Ordering::Relaxed));
        true
    }

    fn request(&self, bytes: Range<usize>) -> bool {
        let is_local = self.file.request(bytes.clone());
        if self.mark(&bytes) {
            self.file.prefetch(bytes);
        }
        is_local
    }

    fn load(&self, bytes: Range<usize>) {
        self.file.load_or_stop(bytes);
    }

    fn is_remote(&self) -> bool {
        self.file.remote().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_requested_once_until_they_are_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("index");
        flotilla_env::fs::write_atomic(&path, &[0; 3 * PAGE_BYTES]).unwrap();
        let pages = IndexPages::new(SegmentFile::open(&path).unwrap());
        pages.request(10..PAGE_BYTES + 1);
        assert!(!pages.mark(&(0..2 * PAGE_BYTES)));
        assert!(pages.mark(&(PAGE_BYTES..2 * PAGE_BYTES + 1)));
        *pages.cleared_at.lock() = clock::now().before(FORGET_AFTER);
        assert!(pages.begin_search() && !pages.begin_search());
        assert!(pages.mark(&(0..1)));
    }
}
