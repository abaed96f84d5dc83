use bytes::Bytes;
use flotilla_model::record::{Payload, Value};

use super::super::VerifyMode;
use super::super::block_checksums::BlockChecksums;
use super::*;
use crate::row::{encode_expiring, encode_payload};
use crate::test_data::TestRandom;
use crate::{Compression, test_data};

const COMPRESSIONS: [Compression; 3] = [Compression::None, Compression::Lz4, Compression::Zstd(3)];

fn write_file(dir: &Path, compression: Compression, payloads: &[Bytes]) {
    let mut writer = PayloadWriter::create(dir, compression).unwrap();
    payloads.iter().for_each(|payload| writer.add(payload).unwrap());
    writer.finish().unwrap();
    BlockChecksums::seal(dir).unwrap();
}

impl PayloadFile {
    fn get(&self, row: u32) -> Result<Bytes, Fault> {
        let mut payload = Vec::new();
        self.read(row, &mut payload).map(|()| payload.into())
    }
}

fn open_file(dir: &Path, rows: usize) -> Result<PayloadFile, Fault> {
    PayloadFile::open(
        dir,
        &TantivyFolder::sealed(dir, BlockChecksums::open(dir)?, VerifyMode::OnFirstRead),
        rows as u32,
    )
}

fn payloads(count: usize) -> Vec<Bytes> {
    let mut rng = TestRandom::new(5);
    let long =
        |n: usize| Payload::from([("long".to_owned(), Value::from("lorem ipsum ".repeat(n).as_str()))]);
    let payload = |n: usize| match n % 7 {
        0 => encode_expiring(&test_data::payload(&mut rng), Some(n as u64)).unwrap(),
        1 => encode_payload(&long(n)).unwrap(),
        2 => encode_expiring(&Payload::new(), (n.is_multiple_of(2)).then_some(u64::MAX)).unwrap(),
        _ => encode_payload(&test_data::payload(&mut rng)).unwrap(),
    };
    (0..count).map(payload).collect()
}

#[test]
fn payloads_round_trip() {
    for compression in COMPRESSIONS {
        for rows in [0, 1, GROUP, 2 * GROUP + 3] {
            let dir = tempfile::tempdir().unwrap();
            let payloads = payloads(rows);
            write_file(dir.path(), compression, &payloads);
            let file = open_file(dir.path(), rows).unwrap();
            for (row, payload) in payloads.iter().enumerate() {
                assert_eq!(file.get(row as u32).unwrap(), payload, "row {row}, {compression:?}");
            }
            assert!(file.get(rows as u32).is_err() && file.get(u32::MAX).is_err());
        }
    }
}

#[test]
fn field_names_are_stored_once_and_long_payloads_compressed() {
    let record = |n: usize| Payload::from([("a_name_of_a_field".to_owned(), Value::from(n as i64))]);
    let short: Vec<Bytes> = (0..1_000).map(|n| encode_payload(&record(n)).unwrap()).collect();
    let long =
        [encode_payload(&Payload::from([("text".to_owned(), "x".repeat(5_000).as_str().into())])).unwrap()];
    let size = |compression, payloads: &[Bytes]| {
        let dir = tempfile::tempdir().unwrap();
        write_file(dir.path(), compression, payloads);
        std::fs::metadata(dir.path().join(ROWS)).unwrap().len()
    };
    assert!(size(Compression::None, &short) < 1_000 * 14);
    assert!(size(Compression::None, &long) > 5_000);
    assert!(size(Compression::Lz4, &long) < 200 && size(Compression::Zstd(19), &long) < 200);
}

#[test]
fn payloads_beyond_shape_limit_keep_names() {
    let dir = tempfile::tempdir().unwrap();
    let payload = |n: usize| Payload::from([(format!("field {n}"), Value::from(n as i64))]);
    let mut payloads: Vec<Bytes> =
        (0..SHAPES_MAX + 9).map(|n| encode_payload(&payload(n)).unwrap()).collect();
    // Invalid payloads are stored unchanged, too.
    payloads.extend([
        Bytes::from_static(b""),
        Bytes::from_static(&[3, 200]),
        Bytes::from_static(&[0x80, 0x00]),
    ]);
    write_file(dir.path(), Compression::Lz4, &payloads);
    let file = open_file(dir.path(), payloads.len()).unwrap();
    assert_eq!(file.shapes.len(), SHAPES_MAX);
    for (row, payload) in payloads.iter().enumerate() {
        assert_eq!(file.get(row as u32).unwrap(), payload);
    }
}

#[test]
#[ignore = "slow"]
fn damage_is_detected_without_panic() {
    let payloads = payloads(40);
    for compression in COMPRESSIONS {
        let dir = tempfile::tempdir().unwrap();
        write_file(dir.path(), compression, &payloads);
        let path = dir.path().join(ROWS);
        let intact = std::fs::read(&path).unwrap();
        for offset in (0..intact.len()).step_by(17).chain(intact.len() - FOOTER_BYTES..intact.len()) {
            let mut damaged = intact.clone();
            damaged[offset] ^= 0x41;
            // Must not be changed in place, because the opened file is mapped.
            std::fs::remove_file(&path).unwrap();
            std::fs::write(&path, &damaged).unwrap();
            let read =
                |rows: PayloadFile| (0..40).map(|row| rows.get(row)).collect::<Result<Vec<Bytes>, Fault>>();
            assert!(open_file(dir.path(), 40).and_then(read).is_err(), "byte {offset}");
            BlockChecksums::seal(dir.path()).unwrap();
            let _ = open_file(dir.path(), 40).and_then(read);
            std::fs::write(&path, &intact).unwrap();
            BlockChecksums::seal(dir.path()).unwrap();
        }
        assert!(open_file(dir.path(), 41).is_err());
    }
}

/// Returns texts with `words` words in the field `name`. The vocabulary depends on the seed.
fn passages(seed: u64, name: &str, words: usize, count: usize) -> Vec<Bytes> {
    let mut rng = TestRandom::new(seed);
    let vocabulary: Vec<String> =
        (0..100).map(|_| (0..6).map(|_| char::from(b'a' + rng.below(26) as u8)).collect()).collect();
    let payloads = (0..count).map(|_| {
        let text: Vec<&str> = (0..words).map(|_| vocabulary[rng.below(100)].as_str()).collect();
        encode_payload(&Payload::from([(name.to_owned(), text.join(" ").into())])).unwrap()
    });
    payloads.collect()
}

fn open_and_compare(dir: &Path, payloads: &[Bytes]) -> PayloadFile {
    let file = open_file(dir, payloads.len()).unwrap();
    for (row, payload) in payloads.iter().enumerate() {
        assert_eq!(file.get(row as u32).unwrap(), payload, "row {row}");
    }
    file
}

#[test]
fn only_short_texts_get_symbol_table() {
    let cases = [
        (Compression::Lz4, 50, 1_000, true),
        (Compression::Zstd(3), 50, 1_000, true),
        (Compression::None, 50, 1_000, false),
        (Compression::Lz4, 50, 100, false),
        (Compression::Lz4, 25, 2_000, false),
        (Compression::Lz4, 1_000, 50, false),
    ];
    for (compression, words, count, has_table) in cases {
        let dir = tempfile::tempdir().unwrap();
        let payloads = passages(1, "text", words, count);
        write_file(dir.path(), compression, &payloads);
        let file = open_and_compare(dir.path(), &payloads);
        assert_eq!(file.tables.count(), usize::from(has_table), "{compression:?}, {count} of {words} words");
        assert!(!has_table || file.total_bytes() < payloads.concat().len() / 2);
    }
}

#[test]
fn each_run_has_its_own_table() {
    let dir = tempfile::tempdir().unwrap();
    let all = [passages(1, "text", 50, 20_000), payloads(500), passages(2, "text", 50, 5_000)].concat();
    write_file(dir.path(), Compression::Lz4, &all);
    assert_eq!(open_and_compare(dir.path(), &all).tables.count(), 2);
}

#[test]
fn binary_payloads_round_trip_with_symbol_table() {
    for seed in 1..20 {
        let mut rng = TestRandom::new(seed);
        // Zeros pad the symbols, and 255 is the escape code.
        let alphabet = [0, 0, 255, 1, 2, 3, rng.below(256) as u8];
        let mut all: Vec<Bytes> =
            (0..500).map(|n| (0..256 + n % 90).map(|_| alphabet[rng.below(7)]).collect()).collect();
        for last in 0..=255 {
            all.push([&all[0][..], &[last; 3]].concat().into());
        }
        let dir = tempfile::tempdir().unwrap();
        write_file(dir.path(), Compression::Lz4, &all);
        assert_eq!(open_and_compare(dir.path(), &all).tables.count(), 1);
    }
}

#[test]
fn merge_copies_large_files_with_same_shapes() {
    let parts = [
        passages(1, "text", 50, 10),
        [passages(2, "text", 50, 16_000), payloads(500)].concat(),
        passages(3, "text", 50, 500),
        passages(3, "text", 50, 500),
        Vec::new(),
        passages(4, "text", 50, 16_000),
        passages(5, "other", 50, 16_000),
    ];
    let dirs = parts.each_ref().map(|payloads| {
        let dir = tempfile::tempdir().unwrap();
        write_file(dir.path(), Compression::Lz4, payloads);
        dir
    });
    let sources = dirs.each_ref().map(|dir| dir.path().to_owned());
    // The two small files share a new table. Without copies, the rows would form three runs.
    for (compression, tables) in [(Compression::Lz4, 4), (Compression::None, 0)] {
        let dir = tempfile::tempdir().unwrap();
        merge(dir.path(), compression, &sources, &|| Ok(())).unwrap();
        BlockChecksums::seal(dir.path()).unwrap();
        assert_eq!(open_and_compare(dir.path(), &parts.concat()).tables.count(), tables);
    }
    let dir = tempfile::tempdir().unwrap();
    let result = merge(dir.path(), Compression::Lz4, &sources[1..2], &|| Err(Fault::Cancelled));
    assert!(matches!(result, Err(Fault::Cancelled)));
}

#[test]
fn invalid_tables_and_codes_cause_no_panic() {
    let mut rng = TestRandom::new(3);
    let mut stored = 5_u64.to_le_bytes().to_vec();
    stored.extend((0..255 * 8).map(|_| rng.below(3) as u8));
    assert!(SymbolTables::of(&stored[1..], 9).is_none() && SymbolTables::of(&stored, 5).is_none());
    let tables = SymbolTables::of(&stored, 9).unwrap();
    assert_eq!(tables.decompress(4, &[1]), None, "the row precedes the table");
    assert_eq!(tables.decompress(5, &[255, 255]), Some(vec![255]));
    assert_eq!(tables.decompress(5, &[255, 255, 255]), None);
    for n in 0..20_000 {
        let codes: Vec<u8> = (0..n % 40).map(|_| rng.below(512).min(255) as u8).collect();
        assert!(tables.decompress(5, &codes).is_none_or(|packed| packed.len() <= 8 * codes.len()));
    }
}
