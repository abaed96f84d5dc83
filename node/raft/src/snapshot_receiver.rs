//! Receiver of a Raft snapshot. It writes the files to a staging folder next to the replica's folder, and
//! then replaces that folder as a whole.
//!
//! ```text
//! <folder>                    state of the replica
//! <folder>.incoming/          staged files; an interrupted transfer continues with them
//! <folder>.incoming/COMPLETE  marker: all files are complete, checked and synced
//! <folder>.old                previous state, exists only between two renames
//! ```
//!
//! The node stops the replica before [`SnapshotReceiver::install`] and opens it again afterwards. After a
//! crash in between, [`recover`] completes the replacement at the next start. An installed state is always
//! committed and never older than the replica's own state: during the transfer, the replica may receive and
//! apply entries from the log.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use flotilla_env::fs;
use flotilla_env::names::is_portable;
use flotilla_env::transfer::{self, IncomingFile, checksum};
use flotilla_model::ids::LogIndex;
use flotilla_proto::peer;

use super::snapshot_sender::{FILES_MAX, LINKS_INFIX, PIECE_BYTES};

const COMPLETE: &str = "COMPLETE";

fn with_suffix(folder: &Path, suffix: &str) -> PathBuf {
    let mut name = folder.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

/// Returns the staging folder for the state that replaces `folder`.
pub fn staging_folder(folder: &Path) -> PathBuf {
    with_suffix(folder, ".incoming")
}

/// A running transfer into a staging folder.
#[derive(Debug)]
pub struct SnapshotReceiver {
    staging: PathBuf,
    files: Vec<peer::SnapshotFile>,
    is_verified: bool,
}

fn invalid_input(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, message.into())
}

/// Rejects paths outside the folder and paths that conflict with the marker file.
fn check_path(path: &str) -> io::Result<()> {
    let top = path.split('/').next().unwrap_or_default();
    let is_marker = top.strip_prefix(COMPLETE).is_some_and(|rest| rest.is_empty() || rest == ".new");
    if path.len() > 512 || is_marker || !path.split('/').all(is_portable) {
        return Err(invalid_input(format!("`{path}` is not a valid path of a snapshot file")));
    }
    Ok(())
}

impl SnapshotReceiver {
    /// Starts or continues the transfer of `files` as the replacement for `folder`. Links the files that the
    /// replica already has. Returns, for each file, the offset from which the sender must continue.
    pub fn open(folder: &Path, files: Vec<peer::SnapshotFile>) -> io::Result<(SnapshotReceiver, Vec<u64>)> {
        if files.len() > FILES_MAX {
            return Err(invalid_input(format!(
                "the snapshot has {} files, the limit is {FILES_MAX}",
                files.len()
            )));
        }
        let mut paths = BTreeSet::new();
        for file in &files {
            check_path(&file.path)?;
            if !paths.insert(file.path.as_str()) {
                return Err(invalid_input(format!("the snapshot contains `{}` twice", file.path)));
            }
        }
        let staging = staging_folder(folder);
        fs::create_dir_all(&staging)?;
        let mut offsets = Vec::with_capacity(files.len());
        for file in &files {
            let staged = staging.join(&file.path);
            if let Some(parent) = staged.parent() {
                fs::create_dir_all(parent)?;
            }
            offsets.push(Self::existing_bytes(&folder.join(&file.path), &staged, file)?);
        }
        // An earlier offer may have had other files.
        for path in fs::read_tree(&staging)?.files.iter().filter(|path| !paths.contains(path.as_str())) {
            fs::remove_file(&staging.join(path))?;
        }
        assert!(
            files.iter().zip(&offsets).all(|(file, offset)| *offset <= file.bytes),
            "the sender continues within each file"
        );
        Ok((SnapshotReceiver { staging, files, is_verified: false }, offsets))
    }

    /// Returns the number of bytes that exist: the whole file if the replica or an earlier transfer has it,
    /// or the part that an interrupted transfer received.
    fn existing_bytes(own: &Path, staged: &Path, file: &peer::SnapshotFile) -> io::Result<u64> {
        if fs::exists(staged)? {
            let length = fs::open(staged)?.len()?;
            // A shorter file is the result of an interrupted transfer. But if it has a second hard link, it
            // belongs to the replica and was linked for an earlier offer. Appending to it would change the
            // replica's file.
            if length < file.bytes && fs::link_count(staged)? == 1 || has_content(staged, file)? {
                return Ok(length.min(file.bytes));
            }
            fs::remove_file(staged)?;
        }
        if has_content(own, file)? {
            fs::hard_link(own, staged)?;
            return Ok(file.bytes);
        }
        Ok(0)
    }

    /// Appends a piece to its file.
    pub fn write(&mut self, piece: &peer::SnapshotPiece) -> io::Result<()> {
        if piece.bytes.is_empty() {
            return Ok(());
        }
        let n = piece.file as usize;
        let file = self.files.get(n).ok_or_else(|| {
            invalid_input(format!("received a piece of file {n}, which is not part of the offer"))
        })?;
        let end = piece.offset.saturating_add(piece.bytes.len() as u64);
        if piece.bytes.len() > PIECE_BYTES || end > file.bytes {
            return Err(invalid_input(format!(
                "a piece of `{}` has {} bytes and ends at byte {end}; a piece has at most {PIECE_BYTES} bytes, the file {}",
                file.path,
                piece.bytes.len(),
                file.bytes
            )));
        }
        let path = self.staging.join(&file.path);
        let incoming = IncomingFile::open(&path)?;
        let received = incoming.received()?;
        if received != piece.offset {
            return Err(invalid_input(format!(
                "a piece of {} starts at byte {}, but must start at byte {received}, the end of the received data",
                path.display(),
                piece.offset
            )));
        }
        incoming.write(piece.offset, &piece.bytes)?;
        if end == file.bytes { incoming.finish() } else { Ok(()) }
    }

    /// Checks the checksums of all files and makes them durable.
    pub fn verify(&mut self) -> io::Result<()> {
        if self.is_verified {
            return Ok(());
        }
        for file in &self.files {
            let path = self.staging.join(&file.path);
            if file.bytes == 0 && !fs::exists(&path)? {
                fs::create(&path)?;
            }
            if checksum(&path)? != (file.bytes, file.crc) {
                fs::remove_file(&path)?;
                return Err(io::Error::other(format!(
                    "the received file `{}` does not match its checksum",
                    file.path
                )));
            }
        }
        transfer::sync_tree(&self.staging)?;
        self.is_verified = true;
        Ok(())
    }

    /// Verifies the files and marks the state as complete. From then on, [`recover`] installs it after a
    /// crash, so the replica must not apply entries any more.
    pub fn finish(mut self) -> io::Result<()> {
        self.verify()?;
        fs::write_atomic(&self.staging.join(COMPLETE), b"complete\n")
    }

    /// Replaces the folder of a stopped replica with the received state. Discards the received state instead
    /// if the replica has applied more than its last entry, `end`: the entries after it may be missing from
    /// the log. Returns whether it replaced the folder.
    pub fn install(self, folder: &Path, applied: LogIndex, end: LogIndex) -> io::Result<bool> {
        if applied >= end {
            fs::remove_dir_all(&self.staging)?;
            return Ok(false);
        }
        self.finish()?;
        install(folder)?;
        Ok(true)
    }
}

/// Whether `path` exists and has the length and the checksum of `file`.
fn has_content(path: &Path, file: &peer::SnapshotFile) -> io::Result<bool> {
    Ok(fs::exists(path)? && fs::open(path)?.len()? == file.bytes && checksum(path)? == (file.bytes, file.crc))
}

/// Replaces `folder` with the complete staged state. Readers can keep its files mapped.
pub fn install(folder: &Path) -> io::Result<()> {
    let staging = staging_folder(folder);
    let old = with_suffix(folder, ".old");
    fs::remove_dir_if_exists(&old)?;
    if fs::exists(folder)? {
        fs::rename(folder, &old)?;
    }
    transfer::install(&staging, folder)?;
    // The renames are durable now. Until then, `recover` needs the marker to repeat them.
    fs::remove_file(&folder.join(COMPLETE))?;
    fs::remove_dir_if_exists(&old)?;
    Ok(())
}

/// Completes a replacement that a crash interrupted, and deletes the links of unfinished outgoing snapshots.
pub fn recover(folder: &Path) -> io::Result<()> {
    finish_installation(folder)?;
    remove_links(folder)
}

/// Like [`recover`], without [`remove_links`], which lists all folders next to `folder`.
pub fn finish_installation(folder: &Path) -> io::Result<()> {
    let staging = staging_folder(folder);
    let old = with_suffix(folder, ".old");
    if fs::exists(&staging.join(COMPLETE))? {
        install(folder)?;
    }
    if fs::exists(&folder.join(COMPLETE))? {
        fs::remove_file(&folder.join(COMPLETE))?;
    }
    fs::remove_dir_if_exists(&old)
}

/// Deletes all auxiliary folders of `folder`.
pub fn remove_auxiliary_folders(folder: &Path) -> io::Result<()> {
    remove_installation(folder)?;
    remove_links(folder)
}

/// Like [`remove_auxiliary_folders`], without [`remove_links`].
pub fn remove_installation(folder: &Path) -> io::Result<()> {
    fs::remove_dir_if_exists(&staging_folder(folder))?;
    fs::remove_dir_if_exists(&with_suffix(folder, ".old"))
}

/// Deletes folders with hard links to `folder` that an earlier process created for sending.
pub fn remove_links(folder: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (folder.parent(), folder.file_name()) else { return Ok(()) };
    if !fs::exists(parent)? {
        return Ok(());
    }
    let prefix = format!("{}{LINKS_INFIX}", name.to_string_lossy());
    for link in fs::read_dir(parent)?.iter().filter(|name| name.starts_with(&prefix)) {
        fs::remove_dir_all(&parent.join(link))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::super::snapshot_sender::list;
    use super::*;

    fn sample(folder: &Path) {
        std::fs::create_dir_all(folder.join("seg-1/payload")).unwrap();
        std::fs::write(folder.join("MANIFEST"), vec![1; 5000]).unwrap();
        std::fs::write(folder.join("seg-1/vectors"), vec![2; 3 << 20]).unwrap();
        std::fs::write(folder.join("seg-1/payload/store"), b"").unwrap();
    }

    fn deliver(
        receiver: &mut SnapshotReceiver,
        source: &Path,
        files: &[peer::SnapshotFile],
        offsets: &[u64],
        pieces_max: usize,
    ) -> usize {
        let mut sent = 0;
        for (n, (file, received)) in files.iter().zip(offsets).enumerate() {
            let bytes = std::fs::read(source.join(&file.path)).unwrap();
            for (k, chunk) in bytes[*received as usize..].chunks(PIECE_BYTES).enumerate() {
                if sent == pieces_max {
                    return sent;
                }
                let offset = received + (k * PIECE_BYTES) as u64;
                let bytes = Bytes::copy_from_slice(chunk);
                receiver.write(&peer::SnapshotPiece { to: None, file: n as u32, offset, bytes }).unwrap();
                sent += 1;
            }
        }
        sent
    }

    #[test]
    fn interrupted_transfer_continues_and_replaces_folder() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("source");
        let folder = dir.path().join("7");
        sample(&source);
        std::fs::create_dir_all(folder.join("seg-1")).unwrap();
        std::fs::write(folder.join("MANIFEST"), vec![1; 5000]).unwrap();
        std::fs::write(folder.join("stale"), b"stale").unwrap();
        let files = list(&source).unwrap();
        assert_eq!(files.len(), 3);

        let (mut receiver, offsets) = SnapshotReceiver::open(&folder, files.clone()).unwrap();
        assert_eq!(offsets, [5000, 0, 0], "the replica already has the first file");
        assert_eq!(deliver(&mut receiver, &source, &files, &offsets, 2), 2);
        drop(receiver);
        recover(&folder).unwrap();
        assert!(folder.join("stale").exists(), "an incomplete transfer must not change the replica");

        let (mut receiver, offsets) = SnapshotReceiver::open(&folder, files.clone()).unwrap();
        assert_eq!(offsets, [5000, 0, 2 << 20]);
        assert_eq!(deliver(&mut receiver, &source, &files, &offsets, usize::MAX), 1);
        receiver.finish().unwrap();
        install(&folder).unwrap();
        assert_eq!(list(&folder).unwrap(), files);
        assert!(!staging_folder(&folder).exists());
    }

    #[test]
    fn state_older_than_that_of_the_replica_is_discarded() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("source");
        let folder = dir.path().join("7");
        sample(&source);
        let files = list(&source).unwrap();
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join("newer"), b"newer").unwrap();
        for (applied, is_installed) in [(65, false), (64, false), (63, true)] {
            let (mut receiver, offsets) = SnapshotReceiver::open(&folder, files.clone()).unwrap();
            deliver(&mut receiver, &source, &files, &offsets, usize::MAX);
            receiver.verify().unwrap();
            recover(&folder).unwrap();
            assert!(
                folder.join("newer").exists(),
                "a crash before the replica stops must not install the state"
            );
            assert_eq!(receiver.install(&folder, applied, 64).unwrap(), is_installed);
            assert_eq!(folder.join("newer").exists(), !is_installed);
            assert!(!staging_folder(&folder).exists());
        }
        assert_eq!(list(&folder).unwrap(), files);
    }

    #[test]
    fn recovery_completes_installation_after_crash() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("source");
        let folder = dir.path().join("7");
        sample(&source);
        let files = list(&source).unwrap();
        for crash in 0..3 {
            std::fs::create_dir_all(&folder).unwrap();
            std::fs::write(folder.join("stale"), b"stale").unwrap();
            let (mut receiver, offsets) = SnapshotReceiver::open(&folder, files.clone()).unwrap();
            deliver(&mut receiver, &source, &files, &offsets, usize::MAX);
            receiver.finish().unwrap();
            if crash > 0 {
                std::fs::rename(&folder, with_suffix(&folder, ".old")).unwrap();
            }
            if crash > 1 {
                std::fs::rename(staging_folder(&folder), &folder).unwrap();
            }
            recover(&folder).unwrap();
            assert_eq!(list(&folder).unwrap(), files, "crash {crash}");
            assert!(!with_suffix(&folder, ".old").exists());
        }
    }

    /// Returns all files in a folder, by path.
    fn content(folder: &Path) -> Vec<(String, Vec<u8>)> {
        let mut found = Vec::new();
        for name in fs::read_dir(folder).unwrap_or_default() {
            let path = folder.join(&name);
            if fs::is_dir(&path).unwrap() {
                found.extend(
                    content(&path).into_iter().map(|(path, bytes)| (format!("{name}/{path}"), bytes)),
                );
            } else {
                found.push((name, fs::read(&path).unwrap()));
            }
        }
        found
    }

    /// Receives a whole snapshot, until the disk returns an error.
    fn receive(folder: &Path, new: &[(&str, Vec<u8>)]) -> io::Result<()> {
        let file = |(path, bytes): &(&str, Vec<u8>)| peer::SnapshotFile {
            path: (*path).to_owned(),
            bytes: bytes.len() as u64,
            crc: crc32fast::hash(bytes),
        };
        let (mut receiver, offsets) = SnapshotReceiver::open(folder, new.iter().map(file).collect())?;
        for (n, ((_, bytes), received)) in new.iter().zip(offsets).enumerate() {
            for (k, chunk) in bytes[received as usize..].chunks(700).enumerate() {
                let bytes = Bytes::copy_from_slice(chunk);
                let offset = received + (k * 700) as u64;
                receiver.write(&peer::SnapshotPiece { to: None, file: n as u32, offset, bytes })?;
            }
        }
        receiver.finish()?;
        install(folder)
    }

    #[test]
    fn power_cut_after_any_step_keeps_old_or_new_folder() {
        use flotilla_test_env::{Disk, PowerCut};

        let old = vec![("MANIFEST".to_owned(), vec![1; 900]), ("seg-1/rows".to_owned(), vec![7; 1500])];
        let new = [("MANIFEST", vec![2; 1000]), ("seg-1/rows", vec![7; 1500]), ("seg-2/rows", vec![3; 2000])];
        let expected: Vec<(String, Vec<u8>)> =
            new.iter().map(|(path, bytes)| ((*path).to_owned(), bytes.clone())).collect();
        let mut counts = [0, 0];
        for seed in 0..4 * 200 {
            let step = seed / 4;
            let power_cut = if seed % 2 == 0 { PowerCut::Clean } else { PowerCut::Torn };
            let disk = Disk::mount("/simulated/inbox", seed).with_windows_rules(seed % 4 < 2);
            fs::prepare_folder(disk.root()).unwrap();
            let folder = disk.root().join("7");
            for (path, bytes) in &old {
                fs::make_dir(folder.join(path).parent().unwrap()).unwrap();
                fs::write_atomic(&folder.join(path), bytes).unwrap();
            }
            let _reader = flotilla_env::SegmentFile::open(&folder.join("seg-1/rows")).unwrap();
            disk.stop_after(step);
            let is_done = receive(&folder, &new).is_ok();
            disk.cut_power(power_cut);
            fs::prepare_folder(disk.root()).unwrap();
            recover(&folder).unwrap();
            let found = content(&folder);
            let is_new = found == expected;
            assert!(is_new || found == old && !is_done, "{power_cut:?} after step {step}: {found:?}");
            counts[usize::from(is_new)] += 1;
            // A new transfer succeeds. It may first find and delete files that were torn.
            let attempt = (0..=new.len()).find(|_| receive(&folder, &new).is_ok());
            assert!(attempt.is_some(), "{power_cut:?} after step {step}");
            assert_eq!(content(&folder), expected);
            disk.remove();
        }
        assert!(
            counts[0] > 20 && counts[1] > 20,
            "{counts:?}: the test must cover steps before and after the replacement"
        );
    }

    #[test]
    fn recovery_removes_only_own_links() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        for cleanup in [recover, remove_auxiliary_folders] {
            ["1.out-00ff", "1.out-17", "11.out-00ff", "1"].iter().for_each(|name| sample(&path(name)));
            cleanup(&path("1")).unwrap();
            let remaining = ["1.out-00ff", "1.out-17", "11.out-00ff", "1"].map(|name| path(name).exists());
            assert_eq!(remaining, [false, false, true, true]);
        }
        recover(&path("none/1")).unwrap();
    }

    #[test]
    fn longer_offered_file_does_not_change_linked_file() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("source");
        let folder = dir.path().join("7");
        sample(&source);
        sample(&folder);
        let (receiver, offsets) = SnapshotReceiver::open(&folder, list(&source).unwrap()).unwrap();
        assert_eq!(offsets, [5000, 0, 3 << 20], "the replica already has all files");
        drop(receiver);
        // The transfer is interrupted. Another leader then offers a longer file with the same name and the
        // same beginning.
        std::fs::write(source.join("MANIFEST"), vec![1; 6000]).unwrap();
        let files = list(&source).unwrap();
        let (mut receiver, offsets) = SnapshotReceiver::open(&folder, files.clone()).unwrap();
        deliver(&mut receiver, &source, &files, &offsets, usize::MAX);
        receiver.finish().unwrap();
        assert_eq!(
            std::fs::read(folder.join("MANIFEST")).unwrap(),
            vec![1; 5000],
            "the folder must not be replaced yet"
        );
        install(&folder).unwrap();
        assert_eq!(list(&folder).unwrap(), files);
    }

    #[test]
    fn offer_cannot_contain_the_complete_marker() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("7");
        sample(&folder);
        let before = list(&folder).unwrap();
        let file = |path: &str, bytes| peer::SnapshotFile { path: path.into(), bytes, crc: 0 };
        for path in ["COMPLETE/x", "COMPLETE.new"] {
            assert!(SnapshotReceiver::open(&folder, vec![file(path, 1)]).is_err(), "{path}");
            recover(&folder).unwrap();
            assert_eq!(list(&folder).unwrap(), before, "{path}");
        }
        let error = SnapshotReceiver::open(&folder, vec![file("a", 1), file("a", 2)]).unwrap_err();
        assert!(error.to_string().contains("`a`"), "{error}");
    }

    #[test]
    fn damaged_files_and_outside_paths_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("source");
        let folder = dir.path().join("7");
        sample(&source);
        let mut files = list(&source).unwrap();
        files[2].crc ^= 1;
        let (mut receiver, offsets) = SnapshotReceiver::open(&folder, files.clone()).unwrap();
        deliver(&mut receiver, &source, &files, &offsets, usize::MAX);
        assert!(receiver.finish().unwrap_err().to_string().contains("seg-1/vectors"));
        for path in ["../7", "/etc/passwd", "a//b", r"..\7", "c:7", "nul", "", "COMPLETE", "a/./b"] {
            let file = peer::SnapshotFile { path: path.into(), bytes: 1, crc: 0 };
            assert!(SnapshotReceiver::open(&folder, vec![file]).is_err(), "{path}");
        }
    }
}
