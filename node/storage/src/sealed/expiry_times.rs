//! Expiry times of the rows of a sealed segment: one number per row, in a file that exists only if some row
//! expires.
//!
//! The stored payloads contain the expiry times too; the file avoids reading them. The earliest time is
//! cached in memory, so that segments without due rows are skipped. Each scan for due rows updates it.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_env::mmap::Mmap;

use crate::Fault;

pub(super) const EXPIRIES: &str = "expiries";

/// The expiry times of a segment's rows.
#[derive(Debug)]
pub(super) struct ExpiryTimes {
    map: Mmap,
    /// Lower bound for the expiry times of live rows.
    earliest: AtomicU64,
}

impl ExpiryTimes {
    /// Opens the mapped file, which must contain one time per row.
    pub fn open(dir: &Path, map: Mmap, rows: u32) -> Result<ExpiryTimes, Fault> {
        if map.len() != rows as usize * 8 {
            let reason = format!("{} bytes long, but {rows} rows need 8 bytes each", map.len());
            return Err(Fault::damaged(dir.join(EXPIRIES), 0, reason));
        }
        let expiry_times = ExpiryTimes { map, earliest: AtomicU64::new(0) };
        let earliest = expiry_times.times().filter(|time| *time != 0).min();
        expiry_times.earliest.store(earliest.unwrap_or(u64::MAX), Ordering::Relaxed);
        Ok(expiry_times)
    }

    fn times(&self) -> impl Iterator<Item = u64> + '_ {
        let words: &[[u8; 8]] = self.map.as_chunks::<8>().0;
        words.iter().map(|word| u64::from_le_bytes(*word))
    }

    /// Returns when the row expires; 0 if it never does or does not exist.
    pub fn at(&self, row: u32) -> u64 {
        let words = self.map.as_chunks::<8>().0;
        words.get(row as usize).map_or(0, |word| u64::from_le_bytes(*word))
    }

    /// Whether a live row may have an expiry time.
    pub fn has_expiring_rows(&self) -> bool {
        self.earliest.load(Ordering::Relaxed) != u64::MAX
    }

    /// Returns the live rows that expire at or before `until`.
    pub fn expired_rows(&self, until: u64, is_live: impl Fn(u32) -> bool) -> Vec<u32> {
        if self.earliest.load(Ordering::Relaxed) > until {
            return Vec::new();
        }
        let live = self.times().zip(0_u32..).filter(|(time, row)| *time != 0 && is_live(*row));
        let mut due = Vec::new();
        let mut earliest = u64::MAX;
        for (time, row) in live {
            earliest = earliest.min(time);
            if time <= until {
                due.push(row);
            }
        }
        self.earliest.store(earliest, Ordering::Relaxed);
        due
    }
}
