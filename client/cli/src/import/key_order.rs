//! Keeps the order of rows with the same key, although several workers write at once.
//!
//! The last row with a key must remain. So a batch waits until no earlier batch with one of its keys is being
//! written.

use std::collections::HashSet;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use flotilla_model::record::Record;
use xxhash_rust::xxh3::xxh3_64;

/// The hashes of the keys in all batches that are being written.
#[derive(Debug, Default)]
pub struct KeysInFlight {
    hashes: Mutex<HashSet<u64>>,
    released: Condvar,
}

/// The keys of one batch, which are released on drop.
#[derive(Debug)]
pub struct ReservedKeys {
    hashes: Vec<u64>,
    all: Arc<KeysInFlight>,
}

impl KeysInFlight {
    /// Waits until no other batch has one of the keys of these records, and reserves them. Blocks the thread.
    pub fn reserve(self: &Arc<KeysInFlight>, records: &[Record]) -> ReservedKeys {
        let hashes: Vec<u64> =
            records.iter().map(|record| xxh3_64(&record.key.canonical().to_bytes())).collect();
        let in_flight = self.hashes.lock().unwrap_or_else(PoisonError::into_inner);
        let free = self
            .released
            .wait_while(in_flight, |in_flight| hashes.iter().any(|hash| in_flight.contains(hash)));
        free.unwrap_or_else(PoisonError::into_inner).extend(&hashes);
        ReservedKeys { hashes, all: Arc::clone(self) }
    }
}

impl Drop for ReservedKeys {
    fn drop(&mut self) {
        let mut in_flight = self.all.hashes.lock().unwrap_or_else(PoisonError::into_inner);
        for hash in &self.hashes {
            in_flight.remove(hash);
        }
        drop(in_flight);
        self.all.released.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn batches_with_common_keys_wait_for_each_other() {
        let keys = Arc::new(KeysInFlight::default());
        let records = |range: std::ops::Range<u64>| range.map(Record::new).collect::<Vec<_>>();
        let first = keys.reserve(&records(0..10));
        let other = keys.reserve(&records(10..20));
        let (sender, receiver) = mpsc::channel();
        let waiting = Arc::clone(&keys);
        let thread = std::thread::spawn(move || {
            let _reserved = waiting.reserve(&records(9..11));
            sender.send(()).unwrap();
        });
        assert!(receiver.try_recv().is_err());
        drop(first);
        assert!(receiver.try_recv().is_err());
        drop(other);
        receiver.recv().unwrap();
        thread.join().unwrap();
        assert!(keys.hashes.lock().unwrap().is_empty());
    }
}
