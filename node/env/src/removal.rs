//! Frees the space of large files in steps.
//!
//! A file system can discard the blocks of a removed file at once, while each sync waits: 30 ms for 64 MiB,
//! but 3 ms with these steps (2026-12). So the file is unlinked, and then truncated repeatedly, as in the
//! `DeleteScheduler` of RocksDB. A file with another name or with a map is only unlinked.

use std::path::Path;
use std::{fs as real, io, thread};

use flotilla_platform::file::{info, keeps_locks_of_maps};
use parking_lot::Mutex;

use super::{fs, task};

const STEP_BYTES: u64 = 4 << 20;

/// Concurrent removals take turns.
static STEP: Mutex<()> = Mutex::new(());

/// Prevents truncations while this descriptor or one of its maps exists.
pub(super) fn protect(file: &real::File) -> io::Result<()> {
    if keeps_locks_of_maps(file) { file.lock_shared() } else { Ok(()) }
}

/// After an error, closing the file frees the rest.
fn shrink(file: &real::File) -> io::Result<()> {
    if info(file)?.links == 0 && keeps_locks_of_maps(file) && file.try_lock().is_ok() {
        for steps in (0..file.metadata()?.len().div_ceil(STEP_BYTES)).rev() {
            let _turn = STEP.lock();
            file.set_len(steps * STEP_BYTES)?;
        }
    }
    Ok(())
}

/// Closes the last descriptor of a removed file. Another thread frees the space of a large one.
pub fn close_in_background(file: fs::File) {
    if file.real().is_some() && file.len().is_ok_and(|len| len > STEP_BYTES) {
        let _ = thread::Builder::new().name("file-removal".to_owned()).spawn(move || file.real().map(shrink));
    }
}

/// Like [`fs::remove_dir_if_exists`], for a folder with large files. Each [`SegmentFile`](crate::SegmentFile)
/// stays readable, but other open files can lose their content.
pub fn remove_folder(path: &Path) -> io::Result<()> {
    if !task::is_simulated() {
        fs::check_in_place(path)?;
        // The second pass reports any error that matters.
        let _ = remove_large_files(path);
    }
    fs::remove_dir_if_exists(path)
}

fn remove_large_files(path: &Path) -> io::Result<()> {
    let metadata = real::symlink_metadata(path)?;
    if metadata.is_dir() {
        real::read_dir(path)?.try_for_each(|entry| remove_large_files(&entry?.path()))?;
    } else if metadata.is_file()
        && metadata.len() > STEP_BYTES
        && keeps_locks_of_maps(&real::File::open(path)?)
    {
        let file = real::File::options().write(true).open(path)?;
        real::remove_file(path)?;
        shrink(&file)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SegmentFile;

    #[test]
    fn only_files_without_links_and_maps_are_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("segment");
        fs::create_dir_all(&folder).unwrap();
        let files = ["unused", "linked", "mapped"].map(|name| real::File::create(folder.join(name)).unwrap());
        let len = 2 * STEP_BYTES + 1;
        files.iter().for_each(|file| file.set_len(len).unwrap());
        fs::hard_link(&folder.join("linked"), &dir.path().join("link")).unwrap();
        let mapped = SegmentFile::open(&folder.join("mapped")).unwrap();
        remove_folder(&folder).unwrap();
        assert!(!folder.exists());
        let unused_len = if keeps_locks_of_maps(&files[0]) { 0 } else { len };
        let mapped_len = if mapped.is_in_memory() { unused_len } else { len };
        assert_eq!(files.map(|file| file.metadata().unwrap().len()), [unused_len, len, mapped_len]);
        assert_eq!(mapped.last(), Some(&0));
    }
}
