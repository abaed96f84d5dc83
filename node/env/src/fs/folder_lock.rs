//! The lock of a folder, and the check that a locked folder is still at its path.
//!
//! Open files follow a folder that a user moves, but new files are created by path. A node would then write a
//! segment to the old path, and remove its entries from the log at the new one. So all changes by path fail
//! as soon as that path no longer leads to the locked file.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::{File, Inner, system};
use crate::fs;

const LOCK_FILE: &str = "LOCK";

/// The real folders that this process has locked, each with the device and the inode of its lock file.
static LOCKED: Mutex<BTreeMap<PathBuf, (u64, u64)>> = Mutex::new(BTreeMap::new());

/// An exclusive lock on a folder. Dropping it releases the lock; so does the end of the process.
#[derive(Debug)]
pub struct FolderLock {
    file: File,
    dir: PathBuf,
}

/// Locks the folder `dir` exclusively through its file `LOCK`. Creates the folder if necessary.
///
/// Returns `WouldBlock` with the path if the folder is already locked, by this or another process.
pub fn lock_folder(dir: &Path) -> io::Result<FolderLock> {
    fs::create_dir_all(dir)?;
    let file = fs::append(&dir.join(LOCK_FILE))?;
    if !file.try_lock().map_err(|error| fs::unsupported(dir, &format!("locks ({error})")))? {
        let reason = format!("{}: the folder is in use by another process", dir.display());
        return Err(io::Error::new(io::ErrorKind::WouldBlock, reason));
    }
    if file.real().is_some() {
        let id = fs::info(file.path())?.id;
        LOCKED.lock().insert(dir.to_owned(), id);
    }
    Ok(FolderLock { file, dir: dir.to_owned() })
}

/// Fails if `path` is in a folder that was deleted, moved or replaced while this process has locked it.
pub fn check_in_place(path: &Path) -> io::Result<()> {
    let locked = path.ancestors().find_map(|dir| Some((dir, *LOCKED.lock().get(dir)?)));
    let Some((dir, id)) = locked else { return Ok(()) };
    let is_gone = match system::info_at(&dir.join(LOCK_FILE)) {
        Ok(found) => found.id != id,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    if is_gone {
        let reason = "the folder or its file `LOCK` was deleted or moved while it was open";
        return Err(fs::with_path(dir, io::Error::other(reason)));
    }
    Ok(())
}

impl Drop for FolderLock {
    fn drop(&mut self) {
        match &self.file.file {
            // The operating system releases the lock when the file is closed.
            Inner::Real(_) => {
                LOCKED.lock().remove(&self.dir);
            }
            Inner::Simulated(file) => file.unlock(),
        }
    }
}
