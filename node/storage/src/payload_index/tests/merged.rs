//! Tests that compare merged indexes of complete segments with a newly written index.

use super::*;

/// Writes one segment for each run of payloads, and returns their folders.
fn segments(fields: &BTreeMap<String, FieldType>, runs: &[&[Payload]]) -> (tempfile::TempDir, Vec<PathBuf>) {
    let root = tempfile::tempdir().unwrap();
    let write = |(n, payloads): (usize, &&[Payload])| {
        let dir = root.path().join(n.to_string());
        write(&dir, fields, Compression::Lz4, &[], &mut encoded(payloads)).unwrap();
        dir
    };
    let dirs = runs.iter().enumerate().map(write).collect();
    (root, dirs)
}

/// Writes the payloads of complete segments to a new folder with this name.
fn write_merged(
    root: &tempfile::TempDir,
    name: &str,
    sources: &[PathBuf],
    payloads: &[Payload],
) -> (PathBuf, Result<(), Fault>) {
    let dir = root.path().join(name);
    std::fs::create_dir(&dir).unwrap();
    let result = write(&dir, &declared(), Compression::Lz4, sources, &mut encoded(payloads));
    (dir, result)
}

/// Returns the total number of words in a field's texts, as used by scores.
fn words_in(dir: &Path, field: &str, rows: usize) -> u64 {
    let (reader, layout, _) = open_segment(dir, &declared(), rows as u32, VerifyMode::OnFirstRead).unwrap();
    reader.inverted_index(layout.declared[field].field).unwrap().total_num_tokens()
}

proptest! {
    #![proptest_config(config(24))]

    #[test]
    #[ignore = "slow"]
    fn merged_index_equals_new_index(
        payloads in prop::collection::vec(payload(), 1..30),
        run in 1_usize..12,
        filters in prop::collection::vec(filter(), 60),
    ) {
        let (root, sources) = segments(&declared(), &payloads.chunks(run).collect::<Vec<_>>());
        let layout = IndexLayout::new(&declared());
        let merge_dir = root.path().join("apart");
        std::fs::create_dir(&merge_dir).unwrap();
        prop_assert!(write::merge_complete(&merge_dir, &layout, &sources).unwrap(), "the indexes are merged");
        let (dir, result) = write_merged(&root, "all", &sources, &payloads);
        result.unwrap();
        let index = PayloadIndex::open(&dir, &declared(), payloads.len() as u32, VerifyMode::OnFirstRead).unwrap();
        agree(&index, &filters, &payloads)?;
        groups_agree(&index, &payloads)?;
        for (row, payload) in (0..).zip(&payloads) {
            prop_assert_eq!(&index.payload(row).unwrap(), payload);
        }
        let (rewritten, _) = write_index(&declared(), &payloads, 1 << 30);
        for field in ["prose", "said"] {
            let [merged, rewritten] = [&dir, rewritten.path()].map(|dir| words_in(dir, field, payloads.len()));
            prop_assert_eq!(merged, rewritten, "{}", field);
        }
    }
}

#[test]
fn segments_with_other_fields_are_reindexed() {
    let payloads: Vec<Payload> = (0..20).map(record).collect();
    let mut old_fields = declared();
    old_fields.remove("whole");
    let (root, sources) = segments(&old_fields, &[&payloads[..7], &payloads[7..]]);
    let (dir, result) = write_merged(&root, "all", &sources, &payloads);
    result.unwrap();
    let index = PayloadIndex::open(&dir, &declared(), 20, VerifyMode::OnFirstRead).unwrap();
    let filter = CompiledFilter::new(&Filter::Equal("whole".into(), 3.into()), &spec(declared())).unwrap();
    assert!(index.evaluates_cheaply(&filter));
    assert_eq!(index.matching(&filter, &row_of).unwrap().iter().collect::<Vec<_>>(), [3]);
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
        let (dir, result) = write_merged(&root, &format!("damaged-{n}"), &sources, &payloads);
        let name = path.file_name().unwrap().to_str().unwrap();
        match result {
            // Merging does not read every file, and damage in an unread file has no effect.
            Ok(()) => assert!(read_all(&dir, &payloads).is_ok(), "{name}"),
            Err(fault) => {
                assert!(matches!(fault, Fault::Damaged { .. }), "{name}: {fault}");
                files += 1;
            }
        }
        std::fs::write(&path, intact).unwrap();
    }
    assert!(files >= 5, "only {files} damaged files were detected");
}
