//! Entry points for fuzzing the log: the record decoder and the recovery of a lane.

// A failed setup makes the run useless, so it panics.
#![allow(clippy::expect_used, clippy::panic)]

mod lane;

pub use lane::log_recovery;
pub use lane::scripts;

use super::record::{self, HEADER_BYTES, RecordFields};

/// Fuzzes the record decoder. The input contains four bytes of salt and a possible record. It is decoded a
/// second time with a valid header checksum, which bit rot does not produce but an attacker can.
///
/// **Property.** Decoding never panics. A decoded record does not exceed the size limit, and encoding it
/// returns the same bytes.
pub fn log_record(bytes: &[u8]) {
    let Some((salt, bytes)) = bytes.split_first_chunk::<4>() else { return };
    let salt = u32::from_le_bytes(*salt);
    check_round_trip(bytes, salt);
    if bytes.len() >= HEADER_BYTES {
        let mut bytes = bytes.to_vec();
        record::write_checksums(&mut bytes, salt);
        check_round_trip(&bytes, salt);
    }
}

fn check_round_trip(bytes: &[u8], salt: u32) {
    let Some(header) = record::decode(bytes, salt) else { return };
    assert!(header.record_len() <= HEADER_BYTES + record::BODY_BYTES_MAX);
    assert!(header.run_start() <= header.seq);
    let Some(body) = bytes.get(HEADER_BYTES..header.record_len()) else { return };
    if header.matches_body(body, salt) {
        let record::RecordHeader { kind, group, index, seq, run, .. } = header;
        let mut encoded = Vec::new();
        assert_eq!(
            record::encode(&mut encoded, RecordFields { kind, group, index, seq, run }, body, salt),
            header
        );
        assert_eq!(encoded, bytes[..header.record_len()]);
    }
}

/// A record with a body, for the corpus.
pub fn record_sample() -> Vec<u8> {
    let mut bytes = 99_u32.to_le_bytes().to_vec();
    let fields = RecordFields { kind: record::RecordKind::Entry, group: 7, index: 9, seq: 40, run: 3 };
    record::encode(&mut bytes, fields, b"a body", 99);
    bytes
}

#[cfg(test)]
mod tests {
    use flotilla_tests::replay::{replay, store_input};

    use super::*;

    #[test]
    fn replay_log_record_corpus() {
        replay("log_record", 4_000, log_record);
    }

    #[test]
    fn replay_log_recovery_corpus() {
        replay("log_recovery", 2_000, log_recovery);
    }

    #[test]
    #[ignore = "rewrites the seed files of the corpora"]
    fn manual_seeds() {
        store_input("log_record", "seed-entry", &record_sample());
        for (n, bytes) in scripts().iter().enumerate() {
            store_input("log_recovery", &format!("seed-{n}"), bytes);
        }
    }
}
