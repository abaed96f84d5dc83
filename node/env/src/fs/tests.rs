use super::*;

#[test]
fn atomic_write_replaces_file_without_leftovers() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("manifest");
    write_atomic(&path, b"old").unwrap();
    write_atomic(&path, b"newer").unwrap();
    assert_eq!(read(&path).unwrap(), b"newer");
    assert_eq!(read_dir(dir.path()).unwrap(), ["manifest"]);
}

#[test]
fn read_data_skips_unwritten_space() {
    let dir = tempfile::tempdir().unwrap();
    let len = 40 * READ_CHUNK_BYTES;
    // The last case has a gap of many blocks before the data.
    for offset in
        [None, Some(0), Some(READ_CHUNK_BYTES - 1), Some(READ_CHUNK_BYTES), Some(30 * READ_CHUNK_BYTES + 7)]
    {
        let file = create(&dir.path().join("f")).unwrap();
        file.preallocate(len as u64).unwrap();
        if let Some(offset) = offset {
            file.write_at(b"a", offset as u64).unwrap();
        }
        let mut bytes = vec![0; len];
        let end = file.read_data(&mut bytes).unwrap();
        let nonzero: Vec<usize> = (0..len).filter(|i| bytes[*i] != 0).collect();
        assert_eq!(nonzero, Vec::from_iter(offset));
        // File systems without such a report return the full length.
        let start = offset.unwrap_or_default();
        assert!(start <= end && (end <= start + 2 * READ_CHUNK_BYTES || end == len), "{end} for {offset:?}");
    }
}

#[test]
fn reads_and_writes_at_offsets() {
    let dir = tempfile::tempdir().unwrap();
    let file = create(&dir.path().join("f")).unwrap();
    file.preallocate(8192).unwrap();
    file.write_at(b"abc", 4096).unwrap();
    file.sync_data().unwrap();
    let mut bytes = [9; 4];
    file.read_exact_at(&mut bytes, 4096).unwrap();
    assert_eq!(&bytes, b"abc\0");
    assert_eq!(file.len().unwrap(), 8192);
    file.set_len(4097).unwrap();
    let error = file.read_exact_at(&mut bytes, 4096).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    assert!(error.to_string().contains(&format!("{}: ", file.path().display())), "{error}");
    assert_eq!(file.read_at(&mut bytes, 9999).unwrap(), 0);
}

#[test]
fn append_continues_at_end_of_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    append(&path).unwrap().write_all(b"one ").unwrap();
    append(&path).unwrap().write_all(b"two").unwrap();
    assert_eq!(read(&path).unwrap(), b"one two");
    assert_eq!(create_new(&path).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
}

#[test]
fn second_lock_fails_and_names_the_folder() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("data");
    let lock = lock_folder(&folder).unwrap();
    let error = lock_folder(&folder).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
    assert!(error.to_string().contains("data: the folder is in use by another process"), "{error}");
    drop(lock);
    lock_folder(&folder).unwrap();
}

#[test]
fn read_dir_is_sorted_and_hard_links_share_content() {
    let dir = tempfile::tempdir().unwrap();
    create_dir_all(&dir.path().join("b/c")).unwrap();
    write_atomic(&dir.path().join("a"), b"x").unwrap();
    hard_link(&dir.path().join("a"), &dir.path().join("c")).unwrap();
    sync_dir(dir.path()).unwrap();
    assert_eq!(read_dir(dir.path()).unwrap(), ["a", "b", "c"]);
    assert_eq!(link_count(&dir.path().join("c")).unwrap(), 2);
    remove_file(&dir.path().join("a")).unwrap();
    remove_dir_all(&dir.path().join("b")).unwrap();
    assert_eq!(read(&dir.path().join("c")).unwrap(), b"x");
    assert!(!exists(&dir.path().join("a")).unwrap());
    let free = free_bytes(dir.path()).unwrap();
    let total = total_bytes(dir.path()).unwrap();
    assert!(0 < free && free <= total, "{free} of {total}");
}

#[test]
fn new_files_are_synced_in_steps() {
    use crate::test_env::fault_injection::{Failure, inject};

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f");
    let bytes: Vec<u8> = (0..=SYNC_STEP_BYTES).map(|offset| (offset % 251) as u8).collect();
    create(&path).unwrap().write_at(&bytes, 1).unwrap();
    assert!(read(&path).unwrap()[1..] == bytes);

    let _fault = inject(path.to_str().unwrap(), FileOp::Sync, Failure::Io, None);
    assert!(create(&path).unwrap().write_at(&bytes, 0).is_err());
    let mut file = create(&path).unwrap();
    file.write_all(&bytes[1..]).unwrap();
    assert!(file.write(b"a").is_err());
    // The log repeats failed writes, so they must not contain a sync.
    open_write(&path).unwrap().write_at(&bytes, 0).unwrap();
}

#[test]
fn locked_folder_rejects_changes_after_it_is_moved_or_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("data");
    let lock = lock_folder(&folder).unwrap();
    if let Err(error) = real::rename(&folder, dir.path().join("moved")) {
        assert!(protects_open_files(&folder), "{error}");
        return;
    }
    create_dir_all(&folder.join("segment")).unwrap_err();
    assert!(!folder.exists());

    let file = folder.join("LOCK");
    real::create_dir(&folder).unwrap();
    real::write(&file, "of another database").unwrap();
    for result in [
        create(&file).map(drop),
        hard_link(&file, &folder.join("link")),
        rename(&file, &dir.path().join("outside")),
        rename(&dir.path().join("moved/LOCK"), &file),
        remove_file(&file),
        remove_dir_all(&folder),
        sync_dir(&folder),
        lock_folder(&folder).map(drop),
    ] {
        assert!(result.unwrap_err().to_string().contains("was deleted or moved"));
    }
    assert_eq!(read(&file).unwrap(), b"of another database");
    drop(lock);
    lock_folder(&folder).unwrap();
}
