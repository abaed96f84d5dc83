//! Tests for the conditions under which writers must wait for the background.

use super::*;
use crate::store::apply::FROZEN_MAX;

const ROWS: usize = 10;

/// Returns a store with a full queue of frozen states, and the index of its last command.
fn full(dir: &Path, spec: CollectionSpec) -> (Store, LogIndex) {
    let options = Options { seal_rows: ROWS, seal_bytes: 64 << 10, ..Options::default() };
    let (store, _) = Store::open(dir, Arc::new(spec), options).unwrap();
    let mut index = 0;
    for _ in 0..FROZEN_MAX {
        index = write(&store, index, ROWS);
        assert_eq!(store.write_stall(), None);
        assert!(store.freeze(index, vec![]));
    }
    (store, index)
}

/// Writes new rows without vectors.
fn write(store: &Store, before: LogIndex, rows: usize) -> LogIndex {
    let record = |n: usize| Record::new(format!("{before}/{n}"));
    let rows = (0..rows).map(|n| StoredRow::from_domain(&record(n), &spec()).unwrap()).collect();
    store.upsert(before + 1, rows).unwrap();
    before + 1
}

#[test]
fn writers_stall_when_sealing_is_behind() {
    let dir = tempfile::tempdir().unwrap();
    let (store, index) = full(dir.path(), test_data::spec(DIMS as u32));
    write(&store, index, ROWS);
    assert_eq!(store.write_stall(), Some(WriteStall::Sealing));
    store.seal().unwrap();
    assert_eq!(store.write_stall(), None);
}

#[test]
fn records_without_vectors_stall_later() {
    let dir = tempfile::tempdir().unwrap();
    let spec = CollectionSpec { vectors: BTreeMap::new(), ..test_data::spec(DIMS as u32) };
    let (store, mut index) = full(dir.path(), spec);
    let rows = ROWS * Options::default().fan_in;
    for _ in (0..rows).step_by(ROWS) {
        assert_eq!(store.write_stall(), None);
        index = write(&store, index, ROWS);
    }
    assert_eq!(store.write_stall(), Some(WriteStall::Sealing));
    store.seal().unwrap();
    assert_eq!(store.write_stall(), None);
    assert!(store.freeze(index, vec![]));
    while store.seal().unwrap().is_some() {}
    assert_eq!(store.view().segments().map(|segment| segment.rows()).max(), Some(rows as u32));
}

#[test]
fn table_load_is_sealed_late_until_a_query_arrives() {
    let dir = tempfile::tempdir().unwrap();
    let spec = CollectionSpec { vectors: BTreeMap::new(), ..test_data::spec(DIMS as u32) };
    let (store, _) = Store::open(dir.path(), Arc::new(spec), Options::default()).unwrap();
    store.publish(write(&store, 0, Options::default().seal_rows));
    assert!(store.needs_seal());
    store.replace_conditions(WorkConditions { workload: Workload::BulkLoad, ..Default::default() });
    assert!(!store.needs_seal());
    let view = store.view();
    for segment in view.segments() {
        segment.matching(&CompiledFilter::All(Vec::new())).unwrap();
    }
    assert!(store.needs_seal());
}

#[test]
fn one_large_seal_only_delays_writers() {
    let dir = tempfile::tempdir().unwrap();
    let spec = CollectionSpec { vectors: BTreeMap::new(), ..test_data::spec(DIMS as u32) };
    let options = Options::default();
    let (store, _) = Store::open(dir.path(), Arc::new(spec), options).unwrap();
    assert!(store.freeze(write(&store, 0, options.stage_rows), vec![]));
    write(&store, 1, options.seal_rows * options.fan_in);
    assert_eq!(store.write_stall(), Some(WriteStall::LargeSeal));
}

#[test]
fn large_records_stall_by_size() {
    let dir = tempfile::tempdir().unwrap();
    let spec = CollectionSpec { vectors: BTreeMap::new(), ..test_data::spec(DIMS as u32) };
    let (store, index) = full(dir.path(), spec);
    let mut record = Record::new("large");
    record.payload.insert("text".to_owned(), "x".repeat(64 << 10).into());
    store.upsert(index + 1, rows(&[record])).unwrap();
    assert_eq!(store.write_stall(), Some(WriteStall::Sealing));
}
