use bytes::Bytes;
use flotilla_model::record::{Payload, Value};

use super::super::VerifyMode;
use super::super::block_checksums::BlockChecksums;
use super::*;
use crate::row::{encode_expiring, encode_payload};
use crate::test_data;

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
    let mut rng = test_data::TestRandom::new(5);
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
