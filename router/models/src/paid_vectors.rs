//! Keeps the latest vectors of endpoints, so that the retry of a write pays only for its remaining texts.
//!
//! The vectors of a successful call stay too, because its write can still fail: at a second model, or at a
//! node.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use flotilla_meter as meter;
use lru::LruCache;
use parking_lot::Mutex;
use smart_default::SmartDefault;
use tokio::time::Instant;

use crate::Output;
use crate::error::PAUSE_MAX;

/// The vectors of the largest request fit.
const BYTES_MAX: usize = 64 << 20;
/// The memory of an entry without its components.
const ENTRY_BYTES: usize = 128;
/// Time since the last use.
const LIFETIME: Duration = PAUSE_MAX.saturating_add(Duration::from_secs(300));
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// A hash with 128 bits and a secret seed.
pub(crate) type TextKey = [u64; 2];

#[derive(Debug, Default)]
pub(crate) struct PaidVectors {
    seeds: [RandomState; 2],
    entries: Arc<Mutex<Entries>>,
}

#[derive(Debug, SmartDefault)]
struct Entries {
    /// With the time of the last use.
    #[default(LruCache::unbounded())]
    by_key: LruCache<TextKey, (Output<Vec<f32>>, Instant)>,
    bytes: usize,
}

fn entry_bytes(output: &Output<Vec<f32>>) -> usize {
    ENTRY_BYTES + size_of_val(output.value.as_slice())
}

impl Entries {
    fn evict(&mut self) {
        while let Some((_, (oldest, used_at))) = self.by_key.peek_lru()
            && (self.bytes > BYTES_MAX || used_at.elapsed() >= LIFETIME)
        {
            self.bytes -= entry_bytes(oldest);
            self.by_key.pop_lru();
        }
    }
}

impl PaidVectors {
    pub(crate) fn key(&self, model: &str, scope: &str, text: &str) -> TextKey {
        meter::charge(2 * (scope.len() + text.len()));
        self.seeds.each_ref().map(|seed| seed.hash_one((model, scope, text)))
    }

    pub(crate) fn get(&self, key: &TextKey) -> Option<Output<Vec<f32>>> {
        let mut entries = self.entries.lock();
        let (output, used_at) = entries.by_key.get_mut(key)?;
        *used_at = Instant::now();
        Some(output.clone())
    }

    pub(crate) fn insert(&self, key: TextKey, output: Output<Vec<f32>>) {
        let mut entries = self.entries.lock();
        if entries.by_key.is_empty() {
            // Frees the memory of an idle process, and ends with the last entry.
            let entries = self.entries.clone();
            tokio::spawn(async move {
                loop {
                    tokio::time::sleep(EXPIRY_INTERVAL).await;
                    let mut entries = entries.lock();
                    entries.evict();
                    if entries.by_key.is_empty() {
                        *entries = Entries::default();
                        return;
                    }
                }
            });
        }
        entries.bytes += entry_bytes(&output);
        if let Some((replaced, _)) = entries.by_key.put(key, (output, Instant::now())) {
            entries.bytes -= entry_bytes(&replaced);
        }
        entries.evict();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn size_and_age_are_limited() {
        let paid = PaidVectors::default();
        let keys = ["a", "b", "c", "d"].map(|text| paid.key("m", "", text));
        for key in keys {
            paid.insert(key, Output { value: vec![0.0; BYTES_MAX / 16], is_truncated: false });
        }
        tokio::time::sleep(PAUSE_MAX).await;
        assert_eq!(keys.map(|key| paid.get(&key).is_some()), [false, true, true, true]);
        tokio::time::sleep(LIFETIME + 2 * EXPIRY_INTERVAL).await;
        assert_eq!(paid.entries.lock().bytes, 0);
    }
}
