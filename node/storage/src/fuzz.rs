//! Fuzzing entry points for the parsers of a partition's folder: manifest, segments and stored payloads.

// The setup may panic: if it fails, nothing can be fuzzed.
#![allow(clippy::expect_used)]

mod folder;

use std::path::Path;
use std::sync::Arc;

use flotilla_model::filter::CompiledFilter;
use flotilla_model::record::Key;
use flotilla_model::schema::CollectionSpec;
use flotilla_test_env::fuzz::Input;
pub use folder::samples;
pub use folder::segment;

use super::manifest::{self, MANIFEST, Manifest};
use super::payload_filter::PayloadFilter;
use super::row::{StoredRow, decode_payload, encode_payload};
use super::store::{Options, Store};
use super::test_data::{self, TestRandom};

/// Dimensions of the larger sample vector.
const DIMS: usize = 8;

/// If the first byte is even, the rest is the manifest file. If it is odd, the rest is the manifest's body,
/// and gets a valid header.
///
/// **Property.** The manifest is read or reported as damaged, without a panic. If it is read and written
/// again, it reads the same. A store with this manifest opens only if every segment in it exists.
pub fn manifest(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    let is_body = input.read_u8() % 2 == 1;
    let folder = flotilla_test_env::fuzz::temp_folder();
    let dir = folder.path();
    let bytes = input.read_rest();
    if is_body {
        manifest::FORMAT.write(&dir.join(MANIFEST), bytes).expect("usable temp folder");
    } else {
        std::fs::write(dir.join(MANIFEST), bytes).expect("usable temp folder");
    }
    let Ok(parsed) = Manifest::read(dir) else {
        assert!(open(dir).is_err(), "a store opens with an unreadable manifest");
        return;
    };
    for segment in &parsed.segments {
        let tombstones = segment.tombstones(dir);
        assert!(
            tombstones.is_err()
                || tombstones.is_ok_and(|tombstones| tombstones.max().is_none_or(|row| row < segment.rows))
        );
    }
    match open(dir) {
        Ok(store) => {
            assert!(parsed.segments.is_empty() && store.view().live() == parsed.rows.len() as u64);
            assert_eq!((store.durable_index(), &*store.durable_machine()), (parsed.applied, &parsed.machine));
        }
        Err(_) => assert!(
            !parsed.segments.is_empty() || !parsed.rows.is_empty(),
            "a store does not open although nothing is missing"
        ),
    }
    parsed.write(dir).expect("usable temp folder");
    assert_eq!(Manifest::read(dir).ok(), Some(parsed));
}

fn open(dir: &Path) -> Result<Store, super::Fault> {
    // With these parts, the larger vector of the sample has several files.
    let options = Options {
        seal_rows: 40,
        graph_rows_min: 25,
        index_threads: 1,
        part_bytes_min: 32,
        ..Options::default()
    };
    Store::open(dir, Arc::new(spec()), options).map(|(store, _)| store)
}

/// The input is the seed of a filter, followed by bytes to read as a stored payload.
///
/// **Property.** The payload is decoded or rejected without a panic, at any nesting depth. A decoded payload
/// stays the same after it is encoded again, and a filter gives the same result on its bytes as on the
/// decoded payload.
pub fn payload(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    let spec = spec();
    let filter = test_data::filter(&mut TestRandom::new(u64::from(input.read_u8())), 2);
    let filter = CompiledFilter::new(&filter, &spec).expect("the sample's filters fit its collection");
    let key = Key::Number(4);
    let bytes = input.read_rest();
    let result = PayloadFilter::of(&filter).decode(bytes).map(|fields| filter.matches(&key, &fields));
    if let Ok(payload) = decode_payload(bytes) {
        assert_eq!(result.ok(), Some(filter.matches(&key, &payload)), "{filter:?} of {payload:?}");
        let stored = encode_payload(&payload).expect("a decoded payload");
        let decoded = decode_payload(&stored).expect("an encoded payload");
        assert_eq!(encode_payload(&decoded).ok(), Some(stored));
    }
}

/// Returns the schema of the sample collection.
pub fn spec() -> CollectionSpec {
    test_data::spec(DIMS as u32)
}

/// Returns rows for the sample collection.
pub fn rows(count: usize) -> Vec<StoredRow> {
    let spec = spec();
    let mut rng = TestRandom::new(21);
    let row = |n: usize| {
        let key = if n.is_multiple_of(2) { (n as u64).into() } else { format!("key-{n}").into() };
        let record = test_data::record(&mut rng, key, DIMS);
        StoredRow::from_domain(&record, &spec).expect("the sample's records fit its collection")
    };
    (0..count).map(row).collect()
}

/// Returns stored payloads for the corpus.
pub fn payload_samples() -> Vec<Vec<u8>> {
    let mut rng = TestRandom::new(5);
    let mut stored = || encode_payload(&test_data::payload(&mut rng)).expect("the sample encodes");
    (0..8).map(|n| [&[n], &stored()[..]].concat()).collect()
}

#[cfg(test)]
mod tests {
    use flotilla_tests::replay::{replay, store_input};

    use super::*;

    #[test]
    fn replay_manifest_corpus() {
        replay("manifest", 2_000, manifest);
    }

    #[test]
    fn replay_segment_corpus() {
        replay("segment", 400, segment);
    }

    #[test]
    fn replay_payload_corpus() {
        replay("payload", 4_000, payload);
    }

    #[test]
    #[ignore = "rewrites the seed files of the corpora"]
    fn manual_seeds() {
        let [file, header] = samples();
        store_input("manifest", "seed-file", &[&[0], &file[..]].concat());
        store_input("manifest", "seed-body", &[&[1], &file[20..]].concat());
        store_input("segment", "seed-header", &[&[2], &header[..]].concat());
        for variant in 0..2 {
            for file in [0, 3, 6, 9, 12, 15, 18] {
                store_input(
                    "segment",
                    &format!("seed-{variant}-{file}"),
                    &[variant, 0, file, 40, 0, 3, 2, file + 1, 9, 0, 77],
                );
            }
        }
        store_input("segment", "seed-whole", &[0]);
        for (n, bytes) in payload_samples().iter().enumerate() {
            store_input("payload", &format!("seed-{n}"), bytes);
        }
    }
}
