//! Fuzzes the receiver of a snapshot with arbitrary senders.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use flotilla_proto::peer::{SnapshotFile, SnapshotPiece};
use flotilla_test_env::fuzz::{self, Input};

use super::super::snapshot_receiver::{self, SnapshotReceiver};
use super::super::snapshot_sender::list;

/// Maximum number of files in an offer.
const FILES_MAX: usize = 6;
/// File names of a correct sender, and names that escape the folder or are reserved for the receiver.
const NAMES: [&str; 16] = [
    "MANIFEST",
    "seg-1/keys",
    "seg-1/payload/store",
    "a",
    "a/b",
    "COMPLETE",
    "COMPLETE/x",
    "COMPLETE.new",
    "../7/MANIFEST",
    "seg-1/../../beside",
    "/dev/null",
    "seg-1",
    ".",
    "",
    "a//b",
    "a\0b",
];
const REPLICA_FILES: [(&str, &[u8]); 2] = [("MANIFEST", b"the replica's own"), ("seg-1/keys", b"its keys")];
const UNRELATED_CONTENT: &[u8] = b"somebody else's";

/// Fuzzes the receiver of a snapshot. The input selects the offered files, the received pieces, and whether
/// the transfer completes.
///
/// **Property.** Before the transfer is complete, it changes only the staging folder; afterwards only the
/// replica's folder. An interrupted transfer changes nothing, even after a restart. After a complete transfer
/// the folder contains exactly the offered files with their lengths and checksums. The receiver never panics,
/// and it does not allocate memory for a length that is only announced.
pub fn snapshot(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    let root = fuzz::temp_folder();
    let folder = root.path().join("7");
    for (name, bytes) in REPLICA_FILES {
        let path = folder.join(name);
        path.parent().map(std::fs::create_dir_all).transpose().expect("the folder is writable");
        std::fs::write(path, bytes).expect("the folder is writable");
    }
    std::fs::write(root.path().join("beside"), UNRELATED_CONTENT).expect("the folder is writable");
    let (files, contents) = offer(&mut input);
    let completes = input.read_u8().is_multiple_of(2);
    let is_complete = SnapshotReceiver::open(&folder, files.clone()).and_then(|(receiver, offsets)| {
        assert!(
            offsets.len() == files.len()
                && offsets.iter().zip(&files).all(|(offset, file)| *offset <= file.bytes)
        );
        let receiver = send(receiver, &files, &contents, offsets, &mut input);
        if completes { receiver.finish().map(|()| true) } else { Ok(false) }
    });
    assert_eq!(read_files(&folder), replica_files(), "an incomplete transfer must not change the replica");
    match is_complete {
        Ok(true) => {
            snapshot_receiver::install(&folder).expect("cannot install a complete transfer");
            let mut offered = files;
            offered.sort_by(|a, b| a.path.cmp(&b.path));
            offered.dedup();
            assert_eq!(list(&folder).expect("the folder is writable"), offered);
        }
        _ => {
            snapshot_receiver::recover(&folder).expect("recovery must not fail");
            assert_eq!(
                read_files(&folder),
                replica_files(),
                "an interrupted transfer must not change the replica"
            );
        }
    }
    assert_eq!(std::fs::read(root.path().join("beside")).ok().as_deref(), Some(UNRELATED_CONTENT));
    snapshot_receiver::remove_auxiliary_folders(&folder).expect("the folder is writable");
    let remaining = std::fs::read_dir(root.path()).expect("the folder is writable").count();
    assert_eq!(remaining, 2, "only the replica's folder and the unrelated file remain");
}

/// Generates the offered files and their contents.
fn offer(input: &mut Input<'_>) -> (Vec<SnapshotFile>, Vec<Vec<u8>>) {
    let mut files = Vec::new();
    let mut contents = Vec::new();
    for _ in 0..usize::from(input.read_u8()).min(FILES_MAX) {
        let name = input.read_u8();
        let corruption = input.read_u8();
        let len = usize::from(input.read_u8());
        let path = match NAMES.get(usize::from(name)) {
            Some(name) => (*name).to_owned(),
            None => String::from_utf8_lossy(input.read_bytes(usize::from(name) % 24)).into_owned(),
        };
        let existing = REPLICA_FILES.iter().find(|(own_path, _)| *own_path == path && len % 4 == 0);
        let content = existing.map_or(vec![len as u8; len], |(_, bytes)| bytes.to_vec());
        let mut file = SnapshotFile { path, bytes: content.len() as u64, crc: crc32fast::hash(&content) };
        match corruption % 8 {
            6 => file.crc ^= 1,
            7 => file.bytes = input.read_u64(),
            _ => {}
        }
        files.push(file);
        contents.push(content);
    }
    (files, contents)
}

/// Sends the pieces that the input selects, then all missing bytes.
fn send(
    mut receiver: SnapshotReceiver,
    files: &[SnapshotFile],
    contents: &[Vec<u8>],
    mut offsets: Vec<u64>,
    input: &mut Input<'_>,
) -> SnapshotReceiver {
    for _ in 0..usize::from(input.read_u8() % 16) {
        let n = usize::from(input.read_u8());
        let kind = input.read_u8();
        let len = usize::from(input.read_u8());
        let expected = offsets.get(n).copied().unwrap_or_default();
        let offset = match kind % 4 {
            0 => input.read_u64(),
            1 => expected.wrapping_add(1),
            _ => expected,
        };
        let content = contents.get(n).map(Vec::as_slice).unwrap_or_default();
        let start = usize::try_from(expected).unwrap_or(usize::MAX).min(content.len());
        let bytes = content[start..].iter().chain(&[kind; 256]).take(len).copied().collect();
        if receiver.write(&SnapshotPiece { to: None, file: n as u32, offset, bytes }).is_ok()
            && n < offsets.len()
        {
            offsets[n] += len as u64;
        }
    }
    for (n, (content, offset)) in contents.iter().zip(offsets).enumerate() {
        let rest = usize::try_from(offset).ok().and_then(|offset| content.get(offset..)).unwrap_or_default();
        if files[n].bytes == content.len() as u64 && !rest.is_empty() {
            let bytes = Bytes::copy_from_slice(rest);
            drop(receiver.write(&SnapshotPiece { to: None, file: n as u32, offset, bytes }));
        }
    }
    receiver
}

fn replica_files() -> BTreeMap<String, Vec<u8>> {
    REPLICA_FILES.map(|(name, bytes)| (name.to_owned(), bytes.to_vec())).into()
}

fn read_files(folder: &Path) -> BTreeMap<String, Vec<u8>> {
    let files = list(folder).expect("the folder is writable").into_iter();
    files
        .map(|file| (file.path.clone(), std::fs::read(folder.join(file.path)).expect("the file is readable")))
        .collect()
}

/// Inputs for the corpus: a complete transfer, an interrupted one, and one with unusual file names.
pub fn samples() -> [Vec<u8>; 3] {
    [
        vec![3, 0, 0, 4, 1, 0, 9, 2, 0, 100, 0, 3, 1, 2, 4, 2, 2, 60, 2, 2, 40],
        vec![2, 0, 0, 7, 2, 0, 80, 1, 1, 1, 2, 30],
        vec![4, 3, 0, 5, 5, 0, 1, 8, 7, 1, 255, 0, 0, 0, 0, 0, 0, 0, 9, 6, 3, 0, 2, 0, 0, 3, 1, 2, 3],
    ]
}
