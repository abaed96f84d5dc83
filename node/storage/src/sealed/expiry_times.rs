//! Expiry times of the rows of a sealed segment: one number per row, in a file that exists only if some row
//! expires.
//!
//! The stored payloads contain the expiry times too; the file avoids reading them. The earliest time is
//! cached in memory, so that segments without due rows are skipped. Each scan for due rows updates it.

use std::sync::atomic::{AtomicU64, Ordering};

use super::row_numbers::RowNumbers;

pub(super) const EXPIRIES: &str = "expiries";

/// The expiry times of a segment's rows.
#[derive(Debug)]
pub(super) struct ExpiryTimes {
    /// 0 for rows that never expire.
    times: RowNumbers,
    /// Lower bound for the expiry times of live rows.
    earliest: AtomicU64,
}

impl ExpiryTimes {
    pub fn new(times: RowNumbers) -> ExpiryTimes {
        let earliest = times.iter().filter(|time| *time != 0).min().unwrap_or(u64::MAX);
        ExpiryTimes { times, earliest: AtomicU64::new(earliest) }
    }

    /// Returns when the row expires; `None` if it never does.
    pub fn of(&self, row: u32) -> Option<u64> {
        Some(self.times.get(row)).filter(|time| *time != 0)
    }

    /// Returns a lower bound for the expiry times of the live rows; `None` if none expires.
    pub fn next_expiry(&self) -> Option<u64> {
        Some(self.earliest.load(Ordering::Relaxed)).filter(|time| *time != u64::MAX)
    }

    /// Returns the live rows that expire at or before `until`.
    pub fn expired_rows(&self, until: u64, is_live: impl Fn(u32) -> bool) -> Vec<u32> {
        if self.earliest.load(Ordering::Relaxed) > until {
            return Vec::new();
        }
        let live = self.times.iter().zip(0_u32..).filter(|(time, row)| *time != 0 && is_live(*row));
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
