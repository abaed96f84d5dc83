use parking_lot::Mutex;

use super::*;
use crate::test_env::Disk;

/// Serializes the tests that keep descriptors, because their number is global.
pub(super) static DESCRIPTORS: Mutex<()> = Mutex::new(());

fn create(path: &Path, content: &[u8]) -> SegmentFile {
    fs::write_atomic(path, content).unwrap();
    SegmentFile::open(path).unwrap()
}

/// Reads three bytes at each offset with one call, and joins them.
fn read(ranges: &[(&SegmentFile, usize)]) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; 3 * ranges.len()];
    let reads = ranges.iter().zip(bytes.chunks_mut(3));
    read_ranges(reads.map(|(&(file, offset), buffer)| RangeRead { file, offset, buffer }).collect())?;
    Ok(bytes)
}

#[test]
fn all_kinds_of_files_return_the_same_bytes() {
    let _guard = DESCRIPTORS.lock();
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::mount("/simulated/segment-file", 1);
    let content = b"twelve bytes";
    let [mapped, removed, replaced] =
        ["mapped", "removed", "replaced"].map(|name| create(&dir.path().join(name), content));
    for name in ["removed", "replaced"] {
        fs::remove_file(&dir.path().join(name)).unwrap();
    }
    let other = create(&dir.path().join("replaced"), b"OTHER CONTENT");
    let simulated = create(&disk.root().join("file"), content);
    disk.remove();
    assert!(simulated.is_in_memory() && !mapped.is_in_memory());

    for file in [mapped, removed, replaced, simulated, content.to_vec().into()] {
        file.disable_read_ahead();
        for range in [0..12, 3..7, 12..13, 0..usize::MAX, usize::MAX - 1..usize::MAX] {
            file.prefetch(range.clone());
            file.release(range);
        }
        assert_eq!(read(&[(&file, 9), (&other, 0), (&file, 0), (&file, 1)]).unwrap(), b"tesOTHtwewel");
        for offset in [10, 13, 1 << 40] {
            let error = read(&[(&file, 0), (&file, offset)]).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        }
        let bytes = file.bytes();
        assert_eq!(bytes.as_ptr(), file.as_ptr(), "the content is not copied");
        drop(file);
        assert_eq!(&bytes[..], content);
    }
}

#[test]
fn empty_file_opens_and_missing_file_does_not() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("empty");
    assert_eq!(SegmentFile::open(&path).unwrap_err().kind(), io::ErrorKind::NotFound);
    assert!(create(&path, b"").is_empty());
}

#[test]
fn writes_to_mapped_files_are_reported_for_each_link() {
    use std::io::Write as _;
    if flotilla_platform::watch::Watcher::new().unwrap().is_none() {
        return;
    }
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let [path, link, other] = dirs.each_ref().map(|dir| dir.path().join("file"));
    let last_writes = || dirs.each_ref().map(|dir| last_write_in(dir.path()));
    let write = || std::fs::File::options().write(true).open(&path).unwrap().write_all(b"x").unwrap();
    let file = create(&path, b"sealed");
    let _other = create(&other, b"sealed");
    fs::hard_link(&path, &link).unwrap();
    let linked = SegmentFile::open(&link).unwrap().bytes();
    assert_eq!(last_writes(), [0; 3]);
    write();
    let [first, ..] = last_writes();
    assert!(first > 0);
    assert_eq!(last_writes(), [first, first, 0]);
    drop(file);
    write();
    assert!(matches!(last_writes(), [0, second, 0] if second > first));
    drop(linked);
    assert_eq!(last_writes(), [0; 3]);
}
