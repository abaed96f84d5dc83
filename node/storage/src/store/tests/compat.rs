//! Tests that a partition's folder written by an earlier version opens with the same content.
//!
//! `tests/compat/<version>/` contains such a folder, with vectors of every kind, fields with every kind of
//! index, deleted records and expiring records. A release that changes the format must still read it or
//! replace it: `cargo test -p flotilla-storage --lib -- --ignored write_a_fixture` writes a new one.

use std::path::PathBuf;

use super::*;

fn fixture() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/compat/0.1.0")
}

fn spec() -> Arc<CollectionSpec> {
    let mut spec = (*vector_forms::spec()).clone();
    // The recorded folders are older than passages.
    spec.vectors.remove("passages");
    spec.embeddings.clear();
    spec.fields = fields::declared().fields.clone();
    Arc::new(spec)
}

fn record(rng: &mut TestRandom, spec: &CollectionSpec) -> Record {
    let key = test_data::key(rng, KEYS);
    let mut record = vector_forms::record(rng, key, spec);
    record.payload.extend(fields::record(rng, 0).payload);
    if rng.one_in(4) { record.expires_at(1 + rng.below(1_000) as u64) } else { record }
}

/// Applies the commands that the folder contains, and returns the expected content.
fn history(store: Option<&Store>) -> Oracle {
    let mut rng = TestRandom::new(2_026);
    let mut oracle = Oracle::default();
    let spec = spec();
    for index in 1..=6 {
        let command = match index % 3 {
            2 => delete(&mut rng, 12),
            _ => Command::Upsert((0..50).map(|_| record(&mut rng, &spec)).collect()),
        };
        oracle.apply(index, &command);
        let Some(store) = store else { continue };
        match &command {
            Command::Upsert(records) => {
                let row = |record: &Record| StoredRow::from_domain(record, &spec).unwrap();
                store.upsert(index, records.iter().map(row).collect()).unwrap()
            }
            Command::Patch(_) => unreachable!("the older versions have no patches in place"),
            Command::Delete(keys) => store.delete(index, keys).unwrap().into(),
        };
        store.publish(index);
        if index % 3 == 0 {
            assert!(store.freeze(index, b"machine".to_vec()));
            store.seal().unwrap();
            store.build_graph(&Progress::new()).unwrap();
        }
    }
    oracle
}

pub(super) fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

#[test]
fn fixture_of_earlier_version_opens() {
    let dir = tempfile::tempdir().unwrap();
    copy(&fixture(), dir.path());
    let (store, restored) = Store::open(dir.path(), spec(), options()).unwrap();
    assert_eq!(restored, RestoredState { applied: 6, machine: b"machine".to_vec() });
    store.verify().unwrap();
    let view = store.view();
    let oracle = history(None);
    assert!(["bit", "late-graph"].into_iter().all(|name| view.segments().any(|s| s.is_indexed(name))));
    vector_forms::check(&view, &oracle, &spec(), &mut TestRandom::new(2));
    for filter in fields::filters() {
        compare_matching(&view, &oracle, &CompiledFilter::new(&filter, &spec()).unwrap());
    }
    let expires = oracle.0.values().filter(|record| record.expires_at_ms.is_some());
    let mut due = expiry::due(&store, u64::MAX);
    due.sort();
    assert_eq!(due, expires.map(|record| record.key.clone()).collect::<Vec<_>>());
}

#[test]
#[ignore = "writes the fixture of a new format"]
fn manual_write_a_fixture() {
    let dir = fixture();
    assert!(!dir.exists(), "{} is written once and kept", dir.display());
    let (store, _) = Store::open(&dir, spec(), options()).unwrap();
    history(Some(&store));
}
