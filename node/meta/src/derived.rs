//! The derived store: a cache of state that can be rebuilt from files and log, so that the node boots faster.
//!
//! It contains one value in sled: the catalogue with its log position. Never store data only here: sled's
//! `flush` does not survive a power cut (it is a `sync_file_range`). If the store does not open, or a
//! checksum fails, it is rebuilt from the file and the log.

use std::path::{Path, PathBuf};
use std::time::Duration;

use flotilla_env::fs;

/// Part of sled's error message when another process or thread has its files open.
const LOCK_ERROR: &str = "could not acquire lock";
/// Number of attempts to get the lock, and the pause between them: 5 seconds in total.
const LOCK_TRIES: usize = 250;
const LOCK_PAUSE: Duration = Duration::from_millis(20);

/// The file that sled syncs when it closes.
const DATA_FILE: &str = "db";
/// The name of the value.
const NAME: &str = "catalogue";

/// A store of one value.
pub struct DerivedStore {
    /// `None` on a simulated disk, which sled cannot use. Each boot then finds no value.
    db: Option<sled::Db>,
    folder: PathBuf,
}

impl DerivedStore {
    /// Opens the store in `folder`. If it is damaged, deletes and recreates it.
    pub fn open(folder: &Path) -> Result<DerivedStore, String> {
        if flotilla_env::hooks::disk_of(folder).is_some() {
            return Ok(DerivedStore { db: None, folder: folder.to_owned() });
        }
        let mut opened = DerivedStore::try_open(folder);
        // A store that was just closed keeps its lock until its last thread ends. This is not damage.
        for _ in 0..LOCK_TRIES {
            match &opened {
                Err(error) if error.contains(LOCK_ERROR) => std::thread::sleep(LOCK_PAUSE),
                _ => break,
            }
            opened = DerivedStore::try_open(folder);
        }
        match opened {
            Ok(store) => Ok(store),
            Err(error) if error.contains(LOCK_ERROR) => Err(error),
            Err(error) => {
                tracing::warn!(folder = %folder.display(), error, "could not open the derived store: rebuilding it");
                fs::remove_dir_all(folder).map_err(|e| format!("{}: {e}", folder.display()))?;
                DerivedStore::try_open(folder)
            }
        }
    }

    fn try_open(folder: &Path) -> Result<DerivedStore, String> {
        let path: PathBuf = folder.to_owned();
        // On some damage sled panics instead of returning an error.
        match std::panic::catch_unwind(move || {
            sled::Config::new().path(path).cache_capacity(4 << 20).flush_every_ms(None).open()
        }) {
            Ok(Ok(db)) => Ok(DerivedStore { db: Some(db), folder: folder.to_owned() }),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("sled panicked while opening its files".to_owned()),
        }
    }

    /// Returns the value, or `None` if it is missing or damaged.
    pub fn get(&self) -> Option<Vec<u8>> {
        let found = self.db.as_ref()?.get(NAME);
        let found = found
            .inspect_err(|error| tracing::warn!(%error, "could not read from the derived store"))
            .ok()??;
        let (crc, value) = found.split_first_chunk()?;
        (u32::from_le_bytes(*crc) == crc32fast::hash(value)).then(|| value.to_vec())
    }

    /// Replaces the value atomically.
    pub fn set(&self, value: &[u8]) -> Result<(), String> {
        let Some(db) = &self.db else { return Ok(()) };
        let with_checksum = [&crc32fast::hash(value).to_le_bytes(), value].concat();
        // A batch reaches the file without a flush. A plain insert stays in sled's buffer.
        let mut batch = sled::Batch::default();
        batch.insert(NAME, with_checksum);
        db.apply_batch(batch).map_err(|e| e.to_string())
    }

    /// Flushes to the operating system.
    pub fn flush(&self) -> Result<(), String> {
        self.db.iter().try_for_each(|db| db.flush().map(drop)).map_err(|e| e.to_string())
    }
}

impl Drop for DerivedStore {
    /// sled panics if its last sync fails. On a failing disk, it stays open until the process ends.
    fn drop(&mut self) {
        let Some(db) = self.db.take() else { return };
        if let Err(error) = fs::open_write(&self.folder.join(DATA_FILE)).and_then(|file| file.sync_all())
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "could not close the derived store");
            std::mem::forget(db);
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_env::fs::FileOp;
    use flotilla_test_env::fault_injection::{Failure, inject};

    use super::*;

    #[test]
    fn store_stays_open_on_a_failing_disk() {
        let folder = tempfile::tempdir().unwrap();
        let store = DerivedStore::open(folder.path()).unwrap();
        let _fault = inject(folder.path().display().to_string(), FileOp::Sync, Failure::Io, None);
        drop(store);
        assert!(DerivedStore::try_open(folder.path()).is_err_and(|error| error.contains(LOCK_ERROR)));
    }

    #[test]
    fn store_returns_the_last_value() {
        let folder = tempfile::tempdir().unwrap();
        let store = DerivedStore::open(&folder.path().join("derived")).unwrap();
        assert_eq!(store.get(), None);
        for value in [vec![1], vec![], vec![2, 3]] {
            store.set(&value).unwrap();
            store.flush().unwrap();
            assert_eq!(store.get(), Some(value));
        }
    }

    #[test]
    fn locked_store_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("derived");
        let holder = DerivedStore::open(&path).unwrap();
        holder.set(&[1]).unwrap();
        holder.flush().unwrap();
        assert!(DerivedStore::try_open(&path).is_err_and(|error| error.contains(LOCK_ERROR)));
        let waiting = std::thread::spawn(move || DerivedStore::open(&path).unwrap().get());
        drop(holder);
        assert_eq!(waiting.join().unwrap(), Some(vec![1]));
    }

    #[test]
    fn damaged_store_is_recreated() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("derived");
        let store = DerivedStore::open(&path).unwrap();
        store.set(&[9; 1000]).unwrap();
        store.flush().unwrap();
        drop(store);
        for entry in std::fs::read_dir(&path).unwrap() {
            let file = entry.unwrap().path();
            if file.is_file() {
                std::fs::write(&file, vec![0xa5; 4096]).unwrap();
            }
        }
        let store = DerivedStore::open(&path).unwrap();
        assert_eq!(store.get(), None);
        store.set(&[1]).unwrap();
        assert_eq!(store.get(), Some(vec![1]));
    }
}
