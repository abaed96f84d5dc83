//! Tests of the log as a whole: normal operation, recovery, and damage.

mod compaction;
mod damage;
mod disk_full;
mod model;
mod operation;
mod power_cuts;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::{GroupLog, Lanes, LogEntry, Options, RecoveryReport};

/// One lane with small segments, so that little data covers every case.
fn small_options() -> Options {
    Options { lanes: 1, segment_bytes: 4096, cache_bytes: 1024, segments_max: 4, ..Options::default() }
}

fn open(dir: &Path, options: Options) -> (Arc<Lanes>, RecoveryReport) {
    Lanes::open(dir, options).unwrap()
}

/// Creates a folder in memory if possible, for tests with many syncs.
fn memory_dir() -> tempfile::TempDir {
    if !cfg!(target_os = "linux") {
        return tempfile::tempdir().unwrap();
    }
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

/// Returns the end of the last byte that is not zero.
fn used_bytes(file: &Path) -> usize {
    let bytes = std::fs::read(file).unwrap();
    bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1
}

/// Creates an entry with its index and `term` in the body. `term` distinguishes entries with the same index.
fn entry(index: u64, term: u64, len: usize) -> LogEntry {
    let mut body = format!("entry {index} of term {term} ").into_bytes();
    body.resize(body.len().max(len), b'.');
    LogEntry { index, body: Bytes::from(body) }
}

/// Appends entries and waits until they are durable.
async fn append(log: &GroupLog, entries: Vec<LogEntry>) {
    let (sender, receiver) = oneshot::channel();
    log.append(entries, move |result| drop(sender.send(result))).await.unwrap();
    receiver.await.unwrap().unwrap();
}

fn read_all(log: &GroupLog) -> Vec<LogEntry> {
    log.read(0..u64::MAX, u64::MAX).unwrap()
}

fn segment_files(lane: &Path) -> Vec<std::path::PathBuf> {
    let mut files: Vec<_> = std::fs::read_dir(lane).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

/// Copies a log folder in its state after a crash. Starts again if a file disappears during the copy, because
/// its content may have been moved to a file that was copied before.
fn copy_folder(from: &Path, to: &Path) {
    const ATTEMPTS_MAX: usize = 20;
    for _ in 0..ATTEMPTS_MAX {
        match try_copy(from, to) {
            Ok(()) => return,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                std::fs::remove_dir_all(to).unwrap()
            }
            Err(error) => panic!("{}: {error}", from.display()),
        }
    }
    panic!("{}: files are deleted faster than they are copied", from.display());
}

fn try_copy(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let path = entry?.path();
        let Some(name) = path.file_name() else { continue };
        let target = to.join(name);
        if path.is_dir() {
            try_copy(&path, &target)?;
        } else {
            std::fs::copy(&path, &target)?;
        }
    }
    Ok(())
}
