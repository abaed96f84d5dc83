//! The derived store: a cache of state that can be rebuilt from files and log, so that the node boots faster.
//!
//! It contains a few named values, written in one atomic batch. Release builds use sled ([`SledStore`]);
//! tests and the simulator use a map ([`InMemoryStore`]). Never store data only here: sled's `flush` does not
//! survive a power cut (it is a `sync_file_range`). If the store does not open, or a checksum fails, it is
//! rebuilt from the file and the log.
//!
//! At present it stores the catalogue and its log position. Partitions store theirs in their manifests.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flotilla_env::fs;
#[cfg(any(test, feature = "sim"))]
use flotilla_env::sim;
use parking_lot::Mutex;

/// A store of a few named values.
pub trait DerivedStore: Send + Sync + 'static {
    /// Returns the value, or `None` if it is missing or damaged.
    fn get(&self, name: &str) -> Option<Vec<u8>>;
    /// Replaces these values atomically.
    fn apply_batch(&self, values: &[(&str, Vec<u8>)]) -> Result<(), String>;
    /// Flushes to the operating system, as far as the store supports it.
    fn flush(&self) -> Result<(), String>;
}

/// Opens the store in `folder`.
///
/// # Errors
/// If it can neither be opened nor recreated.
pub fn open(folder: &Path) -> Result<Box<dyn DerivedStore>, String> {
    #[cfg(any(test, feature = "sim"))]
    if sim::is_simulated(folder) {
        return Ok(Box::new(InMemoryStore::default()));
    }
    Ok(Box::new(SledStore::open(folder)?))
}

/// Part of sled's error message when another process or thread has its files open.
const LOCK_ERROR: &str = "could not acquire lock";
/// Number of attempts to get the lock, and the pause between them: 5 seconds in total.
const LOCK_TRIES: usize = 250;
const LOCK_PAUSE: Duration = Duration::from_millis(20);

/// Store for release builds, based on sled.
pub struct SledStore {
    db: sled::Db,
}

impl SledStore {
    /// Opens the store in `folder`. If it is damaged, deletes and recreates it.
    pub fn open(folder: &Path) -> Result<SledStore, String> {
        let mut opened = SledStore::try_open(folder);
        // A store that was just closed keeps its lock until its last thread ends. This is not damage.
        for _ in 0..LOCK_TRIES {
            match &opened {
                Err(error) if error.contains(LOCK_ERROR) => std::thread::sleep(LOCK_PAUSE),
                _ => break,
            }
            opened = SledStore::try_open(folder);
        }
        match opened {
            Ok(store) => Ok(store),
            Err(error) if error.contains(LOCK_ERROR) => Err(error),
            Err(error) => {
                tracing::warn!(folder = %folder.display(), error, "could not open the derived store: rebuilding it");
                fs::remove_dir_all(folder).map_err(|e| format!("{}: {e}", folder.display()))?;
                SledStore::try_open(folder)
            }
        }
    }

    fn try_open(folder: &Path) -> Result<SledStore, String> {
        let path: PathBuf = folder.to_owned();
        // On some damage sled panics instead of returning an error.
        match std::panic::catch_unwind(move || {
            sled::Config::new().path(path).cache_capacity(4 << 20).flush_every_ms(None).open()
        }) {
            Ok(Ok(db)) => Ok(SledStore { db }),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("sled panicked while opening its files".to_owned()),
        }
    }
}

fn add_checksum(value: &[u8]) -> Vec<u8> {
    let mut with_checksum = crc32fast::hash(value).to_le_bytes().to_vec();
    with_checksum.extend_from_slice(value);
    with_checksum
}

fn verify_checksum(with_checksum: &[u8]) -> Option<Vec<u8>> {
    let (crc, value) = with_checksum.split_first_chunk::<4>()?;
    (u32::from_le_bytes(*crc) == crc32fast::hash(value)).then(|| value.to_vec())
}

impl DerivedStore for SledStore {
    fn get(&self, name: &str) -> Option<Vec<u8>> {
        match self.db.get(name) {
            Ok(found) => verify_checksum(&found?),
            Err(error) => {
                tracing::warn!(%error, name, "could not read from the derived store");
                None
            }
        }
    }

    fn apply_batch(&self, values: &[(&str, Vec<u8>)]) -> Result<(), String> {
        let mut batch = sled::Batch::default();
        for (name, value) in values {
            batch.insert(*name, add_checksum(value));
        }
        self.db.apply_batch(batch).map_err(|e| e.to_string())
    }

    fn flush(&self) -> Result<(), String> {
        self.db.flush().map(drop).map_err(|e| e.to_string())
    }
}

/// Store that loses its values with the process.
#[derive(Default)]
pub struct InMemoryStore {
    values: Mutex<BTreeMap<String, Vec<u8>>>,
}

impl DerivedStore for InMemoryStore {
    fn get(&self, name: &str) -> Option<Vec<u8>> {
        self.values.lock().get(name).cloned()
    }

    fn apply_batch(&self, values: &[(&str, Vec<u8>)]) -> Result<(), String> {
        let mut stored = self.values.lock();
        stored.extend(values.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
        Ok(())
    }

    fn flush(&self) -> Result<(), String> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_store(store: &dyn DerivedStore) {
        assert_eq!(store.get("a"), None);
        store.apply_batch(&[("a", vec![1]), ("b", vec![])]).unwrap();
        store.apply_batch(&[("a", vec![2, 3])]).unwrap();
        store.flush().unwrap();
        assert_eq!(store.get("a"), Some(vec![2, 3]));
        assert_eq!(store.get("b"), Some(vec![]));
    }

    #[test]
    fn both_stores_behave_alike() {
        check_store(&InMemoryStore::default());
        let folder = tempfile::tempdir().unwrap();
        check_store(&SledStore::open(&folder.path().join("derived")).unwrap());
    }

    #[test]
    fn locked_store_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("derived");
        let holder = SledStore::open(&path).unwrap();
        holder.apply_batch(&[("a", vec![1])]).unwrap();
        holder.flush().unwrap();
        assert!(SledStore::try_open(&path).is_err_and(|error| error.contains(LOCK_ERROR)));
        let waiting = std::thread::spawn(move || SledStore::open(&path).unwrap().get("a"));
        drop(holder);
        assert_eq!(waiting.join().unwrap(), Some(vec![1]));
    }

    #[test]
    fn damaged_store_is_recreated() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("derived");
        let store = SledStore::open(&path).unwrap();
        store.apply_batch(&[("a", vec![9; 1000])]).unwrap();
        store.flush().unwrap();
        drop(store);
        for entry in std::fs::read_dir(&path).unwrap() {
            let file = entry.unwrap().path();
            if file.is_file() {
                std::fs::write(&file, vec![0xa5; 4096]).unwrap();
            }
        }
        let store = SledStore::open(&path).unwrap();
        assert_eq!(store.get("a"), None);
        store.apply_batch(&[("a", vec![1])]).unwrap();
        assert_eq!(store.get("a"), Some(vec![1]));
    }
}
