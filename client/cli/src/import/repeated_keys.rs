//! Rejects an input with several rows for one key, because only one of them would remain.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};

use anyhow::ensure;

use super::batch::Batch;

/// The keys of the rows so far, as hashes of 64 bits: about 16 bytes per row.
#[derive(Default)]
pub struct SeenKeys {
    /// It is random, so a repeated import does not meet the same collision.
    hasher: RandomState,
    hashes: HashSet<u64>,
}

impl SeenKeys {
    /// Adds the keys of a batch. Fails at the first one that an earlier row has.
    pub fn add(&mut self, batch: &Batch) -> anyhow::Result<()> {
        for (place, record) in batch.places.iter().zip(&batch.records) {
            ensure!(
                self.hashes.insert(self.hasher.hash_one(record.key.canonical())),
                "{place}: an earlier row has the key `{}` too, so one of them would be lost; select a unique field with \
                 --key, or set --allow-repeated-keys",
                record.key
            );
        }
        Ok(())
    }
}
