//! Tests that compare merged indexes of complete segments with a newly written index.

use super::*;

/// Writes one segment for each run of payloads, and returns their folders.
fn segments(fields: &BTreeMap<String, FieldType>, runs: &[&[Payload]]) -> (tempfile::TempDir, Vec<PathBuf>) {
    let root = tempfile::tempdir().unwrap();
    let write = |(n, payloads): (usize, &&[Payload])| {
        let dir = root.path().join(n.to_string());
        write(&dir, fields, Compression::Lz4, &mut encoded(payloads)).unwrap();
        dir
    };
    let dirs = runs.iter().enumerate().map(write).collect();
    (root, dirs)
}

/// Writes the payloads of complete segments to a new folder with this name.
fn write_merged(root: &tempfile::TempDir, name: &str, sources: &[PathBuf]) -> (PathBuf, Result<bool, Fault>) {
    let dir = root.path().join(name);
    std::fs::create_dir(&dir).unwrap();
    let result = merge_complete(&dir, &declared(), Compression::Lz4, sources, &|| Ok(()));
    (dir, result)
}

proptest! {
    #![proptest_config(config(flotilla_tests::size::default_or_long(8, 24)))]

    #[test]
    #[ignore = "slow"]
    fn merged_index_equals_new_index(
        payloads in prop::collection::vec(payload(), 1..30),
        run in 1_usize..12,
        filters in prop::collection::vec(filter(), 60),
    ) {
        let (root, sources) = segments(&declared(), &payloads.chunks(run).collect::<Vec<_>>());
        let (dir, result) = write_merged(&root, "all", &sources);
        prop_assert!(result.unwrap(), "the indexes are merged");
        let index = PayloadIndex::open(&dir, &declared(), payloads.len() as u32, VerifyMode::OnFirstRead).unwrap();
        agree(&index, &filters, &payloads)?;
        groups_agree(&index, &payloads)?;
        for (row, payload) in (0..).zip(&payloads) {
            prop_assert_eq!(&index.payload(row).unwrap(), payload);
        }
    }
}

#[test]
fn word_index_has_the_same_bytes_after_any_merges() {
    let payloads: Vec<Payload> = (0..700).map(record).collect();
    let (root, sources) = segments(&declared(), &[&payloads[..1], &payloads[1..300], &payloads[300..]]);
    let (merged, result) = write_merged(&root, "all", &sources);
    assert!(result.unwrap());
    let [whole, in_parts] =
        [1 << 30, 60_000].map(|bytes_max| write_index(&declared(), &payloads, bytes_max).0);
    let names: Vec<String> = fs::read_dir(in_parts.path())
        .unwrap()
        .into_iter()
        .filter(|name| name.starts_with("words."))
        .collect();
    assert_eq!(names.len(), 2, "no temporary file remains: {names:?}");
    for name in names {
        let [whole, merged, in_parts] =
            [whole.path(), &merged, in_parts.path()].map(|dir| fs::read(&dir.join(&name)).unwrap());
        assert!(whole == merged && whole == in_parts, "{name}");
    }
}

#[test]
fn segments_with_other_fields_are_not_merged() {
    let payloads: Vec<Payload> = (0..20).map(record).collect();
    let mut old_fields = declared();
    old_fields.remove("whole");
    let (root, sources) = segments(&old_fields, &[&payloads[..7], &payloads[7..]]);
    let (dir, result) = write_merged(&root, "all", &sources);
    assert!(!result.unwrap());
    assert!(fs::read_dir(&dir).unwrap().is_empty());
}

#[test]
fn damage_is_detected_before_merge() {
    let payloads: Vec<Payload> = (0..2_000).map(record).collect();
    let (root, sources) = segments(&declared(), &[&payloads[..900], &payloads[900..]]);
    let mut files = 0;
    for (n, entry) in std::fs::read_dir(&sources[1]).unwrap().enumerate() {
        let path = entry.unwrap().path();
        let intact = std::fs::read(&path).unwrap();
        // Rows are copied with a checksum per payload, so damage to their file is detected there.
        if intact.is_empty()
            || path.ends_with(payload_file::ROWS)
            || path.ends_with(block_checksums::CHECKSUMS_FILE)
        {
            continue;
        }
        let mut damaged = intact.clone();
        damaged[intact.len() / 2] ^= 4;
        std::fs::write(&path, damaged).unwrap();
        let (dir, result) = write_merged(&root, &format!("damaged-{n}"), &sources);
        let name = path.file_name().unwrap().to_str().unwrap();
        match result {
            // Merging does not read every file, and damage in an unread file has no effect.
            Ok(_) => assert!(read_all(&dir, &payloads).is_ok(), "{name}"),
            Err(fault) => {
                assert!(matches!(fault, Fault::Damaged { .. }), "{name}: {fault}");
                files += 1;
            }
        }
        std::fs::write(&path, intact).unwrap();
    }
    assert!(files >= 5, "only {files} damaged files were detected");
}
