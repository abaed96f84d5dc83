//! Removals and renames as on Unix, for systems that protect open files.
//!
//! Readers keep the files of a segment mapped after a merge has removed it, or after a Raft snapshot has
//! replaced their partition. Windows can refuse to remove such a file, and to rename the folders above it.
//! But it can always rename the file, and link it.
//!
//! - A **removal** moves each file into the trash of the data folder, where it stays while it is in use.
//! - A refused **rename of a folder** links all files into the new folder, and removes the old one. A journal
//!   in the trash names the folder that does not count: first the new one, then the old one. The next start
//!   removes that folder, so a crash leaves exactly one of them.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use flotilla_platform::names::with_slashes;
use parking_lot::Mutex;

use crate::{fs, random};

const FOLDER: &str = ".flotilla-trash";
const JOURNAL_EXTENSION: &str = "move";

/// The folders that a journal may still name after a failure, each with that journal. They accept no new
/// data, because its completion would remove it.
static UNFINISHED: Mutex<BTreeMap<PathBuf, PathBuf>> = Mutex::new(BTreeMap::new());

/// The trash of one data folder.
pub(super) struct Trash<'a> {
    root: &'a Path,
}

impl Trash<'_> {
    /// Returns the trash for the content of a folder; `None` if the system needs none.
    pub fn of(folder: &Path) -> Option<Trash<'_>> {
        let mut roots = folder.ancestors().take_while(|root| fs::protects_open_files(root));
        roots.find(|root| fs::exists(&root.join(FOLDER)).unwrap_or(false)).map(|root| Trash { root })
    }

    /// Creates the trash, and completes the work of an earlier process.
    pub fn recover(root: &Path) -> io::Result<()> {
        UNFINISHED.lock().retain(|folder, _| !folder.starts_with(root));
        let trash = Trash { root };
        if fs::protects_open_files(root) {
            fs::make_dir(&trash.folder())?;
        } else if !fs::exists(&trash.folder())? {
            // The data folder has never been on such a system.
            return Ok(());
        }
        for path in trash.entries()? {
            if path.extension().is_some_and(|extension| extension == JOURNAL_EXTENSION) {
                trash.complete(&path)?;
            } else {
                let _ = fs::unlink(&path);
            }
        }
        // A killed process may have removed a journal without a sync.
        fs::sync_dir(&trash.folder())
    }

    /// Fails if a journal could remove this path later.
    pub fn check_finished(path: &Path) -> io::Result<()> {
        if UNFINISHED.lock().keys().any(|folder| path.starts_with(folder)) {
            return Err(fs::with_path(path, io::Error::other("the folder is still being moved")));
        }
        Ok(())
    }

    fn folder(&self) -> PathBuf {
        self.root.join(FOLDER)
    }

    fn entries(&self) -> io::Result<Vec<PathBuf>> {
        Ok(fs::read_dir(&self.folder())?.iter().map(|name| self.folder().join(name)).collect())
    }

    fn new_entry(&self) -> PathBuf {
        self.folder().join(format!("{:016x}", random::u64()))
    }

    /// Deletes the files that are no longer in use, and completes moves. Calls must not overlap.
    pub fn empty(&self) {
        let unfinished = UNFINISHED.lock().clone();
        for (folder, journal) in unfinished {
            if folder.starts_with(self.root) && self.complete(&journal).is_ok() {
                UNFINISHED.lock().remove(&folder);
            }
        }
        for path in self.entries().unwrap_or_default().iter().filter(|path| path.extension().is_none()) {
            let _ = fs::unlink(path);
        }
    }

    pub fn remove_file(&self, path: &Path) -> io::Result<()> {
        // Even a successful deletion can occupy the name until the file is closed, so the move is first.
        let entry = self.new_entry();
        if fs::is_dir(path)? || fs::rename_entry(path, &entry).is_err() {
            return fs::unlink(path);
        }
        let _ = fs::unlink(&entry);
        Ok(())
    }

    /// Removes the files at all levels. The removal of the folder reports any that remain.
    pub fn remove_files(&self, path: &Path) {
        // The target of a symbolic link or junction must stay.
        if path.is_symlink() {
            return;
        }
        for entry in fs::read_dir(path).unwrap_or_default().iter().map(|name| path.join(name)) {
            if fs::is_dir(&entry).unwrap_or(false) {
                self.remove_files(&entry);
            } else {
                let _ = self.remove_file(&entry);
            }
        }
    }

    /// `to` must not exist. Other threads can see both folders during the call.
    pub fn move_folder(&self, from: &Path, to: &Path) -> io::Result<()> {
        let journal = self.new_entry().with_extension(JOURNAL_EXTENSION);
        // Earlier renames must be durable, so that both names mean the same after a crash.
        [from, to].into_iter().map(fs::parent).try_for_each(fs::sync_dir)?;
        let moved = self
            .write_journal(&journal, to)
            .and_then(|()| link_tree(from, to))
            .and_then(|()| self.write_journal(&journal, from));
        if let Err(error) = self.complete(&journal) {
            tracing::warn!(%error, "cannot complete the move of a folder yet");
            let doubtful = [from].into_iter().chain(moved.is_err().then_some(to));
            UNFINISHED.lock().extend(doubtful.map(|folder| (folder.to_owned(), journal.clone())));
            return moved.map_err(fs::as_permanent_error);
        }
        // The last write can take effect despite an error.
        if fs::exists(from)? { moved } else { Ok(()) }
    }

    fn write_journal(&self, journal: &Path, folder: &Path) -> io::Result<()> {
        let relative = folder.strip_prefix(self.root).map_err(io::Error::other)?;
        let path = with_slashes(&relative.to_string_lossy());
        fs::write_atomic(
            journal,
            &[&crc32fast::hash(path.as_bytes()).to_le_bytes(), path.as_bytes()].concat(),
        )
    }

    /// Removes the folder that the journal names, and then the journal.
    fn complete(&self, journal: &Path) -> io::Result<()> {
        if fs::exists(journal)? {
            // Otherwise, a power failure could bring back the version that names the other folder.
            fs::sync_dir(&self.folder())?;
            let folder = self.root.join(read_journal(journal)?);
            fs::remove_dir_if_exists(&folder)?;
            if fs::exists(fs::parent(&folder))? {
                fs::sync_dir(fs::parent(&folder))?;
            }
            self.remove_file(journal)?;
        }
        fs::sync_dir(&self.folder())
    }
}

fn read_journal(journal: &Path) -> io::Result<String> {
    let bytes = fs::read(journal)?;
    let intact =
        bytes.split_first_chunk().filter(|(crc, path)| crc32fast::hash(path) == u32::from_le_bytes(**crc));
    let path = intact.and_then(|(_, path)| str::from_utf8(path).ok());
    let is_within_root = |path: &&str| path.split('/').all(flotilla_platform::names::is_portable);
    let path = path.filter(is_within_root).map(str::to_owned);
    path.ok_or_else(|| io::Error::other(format!("{}: the file is damaged", journal.display())))
}

/// Creates a durable folder with links to all files of another one.
fn link_tree(from: &Path, to: &Path) -> io::Result<()> {
    let tree = fs::read_tree(from)?;
    tree.folders.iter().try_for_each(|folder| fs::create_dir_all(&to.join(folder)))?;
    tree.files.iter().try_for_each(|file| fs::hard_link(&from.join(file), &to.join(file)))?;
    tree.folders.iter().try_for_each(|folder| fs::sync_dir(&to.join(folder)))?;
    fs::sync_dir(fs::parent(to))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::SegmentFile;
    use crate::test_env::{Disk, PowerCut};

    const FILES: [&str; 3] = ["MANIFEST", "seg-1/keys", "seg-1/rows"];

    /// Creates a folder with a mapped file.
    fn folder_in_use(folder: &Path) -> SegmentFile {
        fs::make_dir(&folder.join("seg-1")).unwrap();
        FILES.iter().for_each(|name| fs::write_atomic(&folder.join(name), name.as_bytes()).unwrap());
        SegmentFile::open(&folder.join(FILES[1])).unwrap()
    }

    #[test]
    fn mapped_files_outlive_their_folder() {
        let real = tempfile::tempdir().unwrap();
        let disk = Disk::mount("/simulated/trash", 1).with_windows_rules(true);
        for root in [real.path(), disk.root()] {
            fs::prepare_folder(root).unwrap();
            let mapped = folder_in_use(&root.join("old"));
            fs::rename(&root.join("old"), &root.join("new")).unwrap();
            fs::remove_dir_all(&root.join("new")).unwrap();
            assert!(fs::read_dir(root).unwrap().iter().all(|name| name == FOLDER));
            assert_eq!(&*mapped, FILES[1].as_bytes());
            drop(mapped);
            fs::empty_trash(root);
            assert_eq!(fs::read_tree(root).unwrap().files, [""; 0]);
        }
    }

    #[test]
    fn simulated_disk_enforces_the_rules_without_a_trash() {
        let disk = Disk::mount("/simulated/no-trash", 1).with_windows_rules(true);
        let path = |name: &str| disk.root().join(name);
        let _mapped = folder_in_use(&path("a"));
        fs::hard_link(&path("a/seg-1/keys"), &path("link")).unwrap();
        let results = [
            fs::rename(&path("a"), &path("b")),
            fs::remove_dir_all(&path("a")),
            fs::remove_file(&path("link")),
            fs::write_atomic(&path("link"), b""),
            fs::create(&path("link")).map(drop),
            fs::open(&path("a/MANIFEST")).unwrap().sync_all(),
            fs::append(&path("a/MANIFEST")).unwrap().set_len(0),
            fs::create_dir_all(&path("con/1")),
            fs::create(&path("LINK")).map(drop),
        ];
        assert_eq!(results.map(|result| result.is_err()), [true; 9]);
    }

    #[test]
    fn incomplete_move_blocks_only_its_folder_until_a_retry() {
        let mut blocked_count = 0;
        for step in 0..60 {
            let disk = Disk::mount("/simulated/incomplete-move", step).with_windows_rules(true);
            let [from, to, other] = ["old", "new", "other"].map(|name| disk.root().join(name));
            fs::prepare_folder(disk.root()).unwrap();
            let _mapped = folder_in_use(&from);
            disk.stop_after(step);
            let is_done = fs::rename(&from, &to).is_ok();
            disk.stop_after(u64::MAX);
            fs::make_dir(&other).unwrap();
            if is_done {
                if fs::make_dir(&from).is_err() {
                    blocked_count += 1;
                    fs::empty_trash(disk.root());
                }
                folder_in_use(&from);
                disk.cut_power(PowerCut::Clean);
                fs::prepare_folder(disk.root()).unwrap();
                assert_eq!(disk.files().len(), 2 * FILES.len(), "{step}");
            }
            disk.remove();
        }
        assert!(blocked_count > 5, "{blocked_count}");
    }

    #[test]
    fn crashes_during_a_move_and_its_recovery_leave_one_folder() {
        let mut outcomes = BTreeSet::new();
        for seed in 0..60 * 60 {
            let disk = Disk::mount("/simulated/move", seed).with_windows_rules(true);
            let [from, to] = ["a/old", "b/new"].map(|name| disk.root().join(name));
            fs::prepare_folder(disk.root()).unwrap();
            fs::make_dir(fs::parent(&to)).unwrap();
            let _mapped = folder_in_use(&from);
            disk.stop_after(seed / 60);
            let is_done = fs::rename(&from, &to).is_ok();
            match seed % 3 {
                0 => disk.kill_process(),
                1 => disk.cut_power(PowerCut::Clean),
                _ => disk.cut_power(PowerCut::Torn),
            }
            disk.stop_after(seed % 20);
            let _ = fs::prepare_folder(disk.root());
            disk.cut_power(PowerCut::Torn);
            // The folder can also be copied to another system.
            let disk = disk.with_windows_rules(seed % 7 != 0);
            fs::prepare_folder(disk.root()).unwrap();
            let is_moved = fs::exists(&to).unwrap();
            assert_ne!(fs::exists(&from).unwrap(), is_moved, "{seed}");
            let folder = if is_moved { to } else { from };
            assert_eq!(disk.files(), FILES.map(|name| folder.join(name)), "{seed}");
            outcomes.insert((is_done, is_moved));
            disk.remove();
        }
        assert_eq!(outcomes, [(false, false), (false, true), (true, true)].into());
    }
}
