//! Notices when another program writes to a mapped file. Readers verify most bytes only once, so the owner of
//! the folder must then verify the file again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Once, OnceLock};

use flotilla_platform::watch::{WatchId, Watcher};
use parking_lot::RwLock;

static WATCHER: OnceLock<Option<Watcher>> = OnceLock::new();
/// Locked while events are taken, so that no reader misses them.
static FILES: RwLock<Files> =
    RwLock::new(Files { paths: BTreeMap::new(), written: BTreeMap::new(), last_number: 0 });

/// The watch, which hard links share, and a number for each map.
type FileKey = (WatchId, u64);

struct Files {
    paths: BTreeMap<FileKey, PathBuf>,
    /// The number of the last write to each file that has one.
    written: BTreeMap<FileKey, u64>,
    last_number: u64,
}

impl Files {
    fn take_writes(&mut self, watcher: &Watcher) {
        watcher.take_writes(|id| {
            self.last_number += 1;
            let keys = (id.unwrap_or(WatchId::MIN), 0)..=(id.unwrap_or(WatchId::MAX), u64::MAX);
            self.written.extend(self.paths.range(keys).map(|(key, _)| (*key, self.last_number)));
        });
    }
}

/// Watches a file while it exists.
pub(super) struct WriteWatch(&'static Watcher, FileKey);

impl WriteWatch {
    /// Returns `None` if the system cannot watch the file.
    pub(super) fn start(path: &Path) -> Option<WriteWatch> {
        let watcher = WATCHER.get_or_init(|| Watcher::new().inspect_err(warn_once).ok()?).as_ref()?;
        let mut files = FILES.write();
        files.last_number += 1;
        let key = (watcher.add(path).inspect_err(warn_once).ok()?, files.last_number);
        files.paths.insert(key, path.to_owned());
        Some(WriteWatch(watcher, key))
    }
}

impl Drop for WriteWatch {
    fn drop(&mut self) {
        let WriteWatch(watcher, key @ (id, _)) = *self;
        let mut files = FILES.write();
        files.paths.remove(&key);
        files.written.remove(&key);
        if files.paths.range((id, 0)..=(id, u64::MAX)).next().is_none() {
            watcher.remove(id);
            // Each removal is an event, and a full queue would count as a write to all files.
            files.take_writes(watcher);
        }
    }
}

fn warn_once(error: &std::io::Error) {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        tracing::warn!(%error, "cannot watch segment files for writes; raise the limits of inotify");
    });
}

/// Returns a number that grows with each write to a mapped file within the folder; 0 if none was written.
pub fn last_write_in(folder: &Path) -> u64 {
    let Some(Some(watcher)) = WATCHER.get() else { return 0 };
    if watcher.has_events() {
        FILES.write().take_writes(watcher);
    }
    let files = FILES.read();
    let is_within = |key| files.paths.get(key).is_some_and(|path| path.starts_with(folder));
    files.written.iter().filter(|(key, _)| is_within(key)).map(|(_, number)| *number).max().unwrap_or(0)
}
