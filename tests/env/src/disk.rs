//! A simulated disk in memory. After a power failure it loses unsynced data like a real disk.
//!
//! The names in a folder and the bytes of a file each have two versions: the visible one and the durable one.
//! Syncing a file makes its bytes durable; syncing a folder makes the names in it durable. Neither does both,
//! as POSIX promises no more. [`Disk::kill_process`] ends the process that uses the disk: its open files
//! return errors, but no data is lost. [`Disk::cut_power`] also cuts the power: unsynced data is lost
//! completely, or in part and at random ([`PowerCut`]).
//!
//! After a failed sync the affected blocks are never written: later syncs succeed but skip them. Linux
//! behaves in the same way, see A. Rebello et al., "Can Applications Recover from fsync Failures?", USENIX
//! ATC 2020.

mod content;
mod file;
mod tree;
mod windows_rules;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_env::hooks::{FIND_DISK, OpenMode, VirtualDisk, VirtualFile};
use flotilla_platform::FileInfo;
use parking_lot::{Mutex, RwLock};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use self::content::FileContent;
use self::tree::Tree;
use super::fault_injection::Failure;

static DISKS: RwLock<Vec<Arc<Disk>>> = RwLock::new(Vec::new());

/// Effect of a power failure on unsynced data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerCut {
    /// All unsynced data is lost.
    Clean,
    /// Each block of 512 bytes and each name survives or is lost at random (torn writes).
    Torn,
}

/// Probability of random failures, per million calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultRates {
    /// Writes and syncs that fail with `EIO`.
    pub write_errors: u32,
    /// Reads that fail with `EIO`.
    pub read_errors: u32,
    /// Reads that return one wrong bit.
    pub read_flips: u32,
}

/// Counters of events on the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCounters {
    /// Writes and syncs that failed.
    pub write_errors: u64,
    /// Reads that failed.
    pub read_errors: u64,
    /// Reads that returned a wrong bit.
    pub read_flips: u64,
    /// Calls that failed because the disk was full.
    pub full: u64,
    /// Unsynced blocks and names lost in power failures.
    pub lost: u64,
    /// Power failures after which only a part of the unsynced data survived.
    pub torn: u64,
    /// Calls that modify the disk.
    pub changes: u64,
    /// Syncs of files and folders.
    pub syncs: u64,
}

/// The sync at which the disk stops.
#[derive(Clone, Copy, Debug)]
struct StopAt {
    sync: u64,
    is_done: bool,
}

/// The contents of a disk at one instant, like a snapshot of a volume. The default is an empty disk.
#[derive(Clone, Debug, Default)]
pub struct DiskImage {
    tree: Tree,
    files: BTreeMap<u64, FileContent>,
}

/// A simulated disk.
#[derive(Debug)]
pub struct Disk {
    root: PathBuf,
    state: Mutex<DiskState>,
}

#[derive(Debug)]
struct DiskState {
    tree: Tree,
    files: BTreeMap<u64, FileContent>,
    /// Locked files.
    locked: BTreeSet<u64>,
    /// The number of open handles of each file.
    handles: BTreeMap<u64, usize>,
    has_windows_rules: bool,
    skips_sync: Option<fn(&Path) -> bool>,
    /// Number of the process that uses the disk. Handles of earlier processes return errors.
    process: u64,
    capacity: u64,
    rates: FaultRates,
    rng: SmallRng,
    counts: DiskCounters,
    /// Number of modifying calls that still succeed. All later ones fail.
    changes_left: u64,
    stop_at: Option<StopAt>,
    /// The file or folder of the sync at which the disk stopped.
    stopped_at: Option<PathBuf>,
}

/// Returns the simulated disk that contains this path.
fn find(path: &Path) -> Option<Arc<dyn VirtualDisk>> {
    Some(DISKS.read().iter().find(|disk| path.starts_with(&disk.root))?.clone())
}

impl Disk {
    /// Creates an empty disk for all paths below `root`. It exists until [`Disk::remove`].
    pub fn mount(root: impl Into<PathBuf>, seed: u64) -> Arc<Disk> {
        let state = DiskState {
            tree: Tree::default(),
            files: BTreeMap::new(),
            locked: BTreeSet::new(),
            handles: BTreeMap::new(),
            has_windows_rules: false,
            skips_sync: None,
            process: 0,
            capacity: u64::MAX,
            rates: FaultRates::default(),
            rng: SmallRng::seed_from_u64(seed),
            counts: DiskCounters::default(),
            changes_left: u64::MAX,
            stop_at: None,
            stopped_at: None,
        };
        let disk = Arc::new(Disk { root: root.into(), state: Mutex::new(state) });
        FIND_DISK.get_or_init(|| find);
        DISKS.write().push(disk.clone());
        disk
    }

    /// Sets whether the disk refuses all calls that Windows can refuse.
    pub fn with_windows_rules(self: Arc<Disk>, is_enabled: bool) -> Arc<Disk> {
        self.state.lock().has_windows_rules = is_enabled;
        self
    }

    /// Plants a bug: syncs of the files that `matches` accepts succeed without an effect.
    pub fn skip_syncs(&self, matches: fn(&Path) -> bool) {
        self.state.lock().skips_sync = Some(matches);
    }

    /// Removes the disk with its content.
    pub fn remove(&self) {
        DISKS.write().retain(|disk| disk.root != self.root);
    }

    /// Returns the root folder of the disk.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Sets the probability of random failures.
    pub fn set_fault_rates(&self, rates: FaultRates) {
        self.state.lock().rates = rates;
    }

    /// Limits the free space to this many bytes. `None` removes the limit.
    pub fn set_free_bytes(&self, bytes: Option<u64>) {
        let mut state = self.state.lock();
        state.capacity = bytes.map_or(u64::MAX, |bytes| state.used() + bytes);
    }

    /// Fails all modifying calls after the next `changes` ones, as if the process had ended there.
    pub fn stop_after(&self, changes: u64) {
        self.state.lock().changes_left = changes;
    }

    /// Stops the disk at a future sync; 1 is the next one. That sync and all later modifying calls fail.
    /// `is_done` selects whether the sync takes effect, which its caller cannot find out.
    pub fn stop_at_sync(&self, sync: u64, is_done: bool) {
        let mut state = self.state.lock();
        let sync = state.counts.syncs.saturating_add(sync);
        state.stop_at = Some(StopAt { sync, is_done });
    }

    /// Returns the file or folder of the sync at which the disk stopped.
    pub fn stopped_at(&self) -> Option<PathBuf> {
        self.state.lock().stopped_at.as_ref().map(|path| self.root.join(path))
    }

    /// Returns the counters since the disk was created.
    pub fn counts(&self) -> DiskCounters {
        self.state.lock().counts
    }

    /// Ends the process that uses the disk. Its open files return errors; the next process sees all its
    /// writes.
    pub fn kill_process(&self) {
        let mut state = self.state.lock();
        state.process += 1;
        state.changes_left = u64::MAX;
        state.stop_at = None;
        state.stopped_at = None;
        state.locked.clear();
        state.handles.clear();
    }

    /// Ends the process and cuts the power.
    pub fn cut_power(&self, cut: PowerCut) {
        self.kill_process();
        let mut state = self.state.lock();
        let DiskState { tree, files, rng, counts, .. } = &mut *state;
        let mut kept = 0;
        let mut lost = 0;
        let mut survives = || {
            let survives = cut == PowerCut::Torn && rng.random_bool(0.5);
            *(if survives { &mut kept } else { &mut lost }) += 1;
            survives
        };
        tree.apply_power_cut(&mut survives);
        let live = tree.linked_files();
        files.retain(|number, _| live.contains(number));
        files.values_mut().for_each(|file| file.apply_power_cut(&mut survives));
        counts.lost += lost;
        counts.torn += u64::from(kept > 0 && lost > 0);
    }

    /// Returns a copy of the contents, including the data that is not synced yet.
    pub fn image(&self) -> DiskImage {
        let state = self.state.lock();
        DiskImage { tree: state.tree.clone(), files: state.files.clone() }
    }

    /// Ends the process and replaces the contents.
    pub fn restore(&self, image: DiskImage) {
        self.kill_process();
        let mut state = self.state.lock();
        state.tree = image.tree;
        state.files = image.files;
    }

    /// Returns the paths of all files, without folders.
    pub fn files(&self) -> Vec<PathBuf> {
        self.state.lock().tree.paths().into_iter().map(|(path, _)| self.root.join(path)).collect()
    }

    /// Flips one stored bit in a random file that `matches` accepts, preferably in a byte that is not zero.
    /// Returns the path and the offset of the byte, or `None` if no file matches.
    pub fn flip_random_bit(&self, matches: impl Fn(&Path) -> bool) -> Option<(PathBuf, u64)> {
        let mut state = self.state.lock();
        let DiskState { tree, files, rng, .. } = &mut *state;
        let mut candidates: Vec<(PathBuf, u64)> = tree.paths();
        candidates.retain(|(path, number)| {
            matches(&self.root.join(path)) && files.get(number).is_some_and(|f| f.len() > 0)
        });
        if candidates.is_empty() {
            return None;
        }
        let (path, number) = candidates.swap_remove(rng.random_range(0..candidates.len()));
        let file = files.get_mut(&number)?;
        let offsets = file.nonzero_offsets();
        let offset = offsets.get(rng.random_range(0..offsets.len().max(1))).copied().unwrap_or(0);
        file.flip(offset, rng.random_range(0..8));
        Some((self.root.join(path), offset))
    }

    /// Returns the path relative to the root.
    fn relative_path<'a>(&self, path: &'a Path) -> &'a Path {
        path.strip_prefix(&self.root).unwrap_or(path)
    }
}

impl VirtualDisk for Disk {
    fn open(self: Arc<Disk>, path: &Path, mode: OpenMode) -> io::Result<Box<dyn VirtualFile>> {
        Ok(Box::new(self.open_file(path, mode)?))
    }

    fn protects_open_files(&self) -> bool {
        self.state.lock().has_windows_rules
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.state.lock().tree.list(self.relative_path(path))
    }

    fn exists(&self, path: &Path) -> bool {
        self.state.lock().tree.find(self.relative_path(path)).is_ok()
    }

    fn is_dir(&self, path: &Path) -> io::Result<bool> {
        self.state.lock().tree.find(self.relative_path(path)).map(|inode| inode.is_dir)
    }

    /// Does not count the links, which is slow.
    fn info(&self, path: &Path) -> io::Result<FileInfo> {
        let state = self.state.lock();
        let inode = state.tree.find(self.relative_path(path))?;
        let allocated_bytes = state.files.get(&inode.number).map_or(0, FileContent::len);
        Ok(FileInfo { id: (0, inode.number), links: 1, allocated_bytes, is_dir: inode.is_dir, created: None })
    }

    fn link_count(&self, path: &Path) -> io::Result<u64> {
        self.state.lock().tree.link_count(self.relative_path(path))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.count_change()?;
        state.check_new_path(self.relative_path(path))?;
        state.tree.create_dir_all(self.relative_path(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.count_change()?;
        state.check_rename(self.relative_path(from), self.relative_path(to))?;
        state.tree.rename(self.relative_path(from), self.relative_path(to))
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.count_change()?;
        state.check_new_path(self.relative_path(to))?;
        state.tree.link(self.relative_path(from), self.relative_path(to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.count_change()?;
        state.check_unused(self.relative_path(path))?;
        state.tree.remove(self.relative_path(path), false)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.count_change()?;
        state.check_unused(self.relative_path(path))?;
        state.tree.remove(self.relative_path(path), true)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.count_change()?;
        state.inject_write_error()?;
        let stop_at = state.count_sync();
        if stop_at.is_none_or(|stop| stop.is_done) {
            state.tree.sync(self.relative_path(path))?;
        }
        match stop_at {
            Some(_) => Err(state.stop(self.relative_path(path).to_owned())),
            None => Ok(()),
        }
    }

    fn free_bytes(&self) -> u64 {
        let state = self.state.lock();
        state.free().min(1 << 40)
    }

    fn total_bytes(&self) -> u64 {
        self.state.lock().capacity.min(1 << 40)
    }
}

impl DiskState {
    /// Counts a modifying call. Returns an error if the disk has stopped.
    fn count_change(&mut self) -> io::Result<()> {
        let Some(left) = self.changes_left.checked_sub(1) else { return Err(Failure::Io.error()) };
        self.changes_left = left;
        self.counts.changes += 1;
        Ok(())
    }

    /// Counts a sync. Returns the stop condition if the disk stops at this sync.
    fn count_sync(&mut self) -> Option<StopAt> {
        self.counts.syncs += 1;
        self.stop_at.filter(|stop| stop.sync == self.counts.syncs)
    }

    /// Stops the disk and returns the error for the current sync.
    fn stop(&mut self, path: PathBuf) -> io::Error {
        self.changes_left = 0;
        self.stopped_at = Some(path);
        Failure::Io.error()
    }

    /// Fails a write or sync at random.
    fn inject_write_error(&mut self) -> io::Result<()> {
        if random_event(&mut self.rng, self.rates.write_errors) {
            self.counts.write_errors += 1;
            return Err(Failure::Io.error());
        }
        Ok(())
    }

    fn used(&self) -> u64 {
        self.files.values().map(FileContent::len).sum()
    }

    fn free(&self) -> u64 {
        // A disk without a limit skips `used`, which visits all files, including the deleted ones.
        if self.capacity == u64::MAX { u64::MAX } else { self.capacity.saturating_sub(self.used()) }
    }

    /// Returns an error if the disk has no space for `more` bytes.
    fn check_space(&mut self, more: u64) -> io::Result<()> {
        if more > 0 && more > self.free() {
            self.counts.full += 1;
            return Err(Failure::Full.error());
        }
        Ok(())
    }
}

fn random_event(rng: &mut SmallRng, per_million: u32) -> bool {
    per_million > 0 && rng.random_range(0..1_000_000) < per_million
}

#[cfg(test)]
mod tests;
