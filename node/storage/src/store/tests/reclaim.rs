//! Tests of the removal of dead data, also on a full disk.

use flotilla_model::record::Value;
use flotilla_test_env::Disk;

use super::*;
use crate::store::apply::FROZEN_MAX;

const TEXT_BYTES: usize = 100_000;

fn open_uncompressed(dir: &Path) -> Store {
    let options = Options { compression: Compression::None, ..options() };
    Store::open(dir, Arc::default(), options).unwrap().0
}

fn write(store: &Store, index: LogIndex, keys: std::ops::Range<u64>, text_bytes: usize) {
    let row = |key: u64| {
        let mut record = Record::new(key);
        record.payload.insert("text".into(), Value::from("x".repeat(text_bytes)));
        StoredRow::from_domain(&record, &CollectionSpec::default()).unwrap()
    };
    store.upsert(index, keys.map(row).collect()).unwrap();
}

fn delete_keys(store: &Store, index: LogIndex, keys: impl Iterator<Item = u64>) {
    store.delete(index, &keys.map(Key::Number).collect::<Vec<_>>()).unwrap();
}

fn checkpoint(store: &Store, index: LogIndex) {
    assert!(store.freeze(index, vec![]));
    assert_eq!(store.seal().unwrap(), Some(index));
}

#[test]
fn dead_share_counts_bytes_and_not_rows() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_uncompressed(dir.path());
    let reclaim = |goal| store.reclaim(goal, &Progress::new()).unwrap();
    write(&store, 1, 0..2, TEXT_BYTES);
    write(&store, 2, 2..100, 10);
    checkpoint(&store, 2);
    delete_keys(&store, 3, 50..100);
    checkpoint(&store, 3);
    assert_eq!(reclaim(ReclaimGoal::DeadShare(6)), ReclaimOutcome::Reached);
    delete_keys(&store, 4, 0..1);
    assert_eq!(reclaim(ReclaimGoal::DeadShare(6)), ReclaimOutcome::Reached, "the deletion is not durable");
    checkpoint(&store, 4);
    let view = store.view();
    assert_eq!(reclaim(ReclaimGoal::DeadShare(6)), ReclaimOutcome::Rewritten);
    assert!(store.status().disk_bytes < TEXT_BYTES as u64 * 11 / 10);
    assert!(store.is_erased(4) && store.retains_dead_data(4));
    drop(view);
    assert!(!store.retains_dead_data(4));
}

#[test]
fn full_disk_seals_frozen_rows_together_with_their_deletions() {
    let disk = Disk::mount("/simulated/full-store", 1);
    let dir = disk.root().join("store");
    let store = open_uncompressed(&dir);
    let last = FROZEN_MAX as u64;
    for index in 1..=last {
        write(&store, index, (index - 1) * 10..index * 10, TEXT_BYTES);
        assert!(store.freeze(index, vec![]));
    }
    disk.set_free_bytes(Some(0));
    assert!(matches!(store.seal(), Err(Fault::Io { is_full: true, .. })));
    // Less than one frozen state needs.
    disk.set_free_bytes(Some(5 * TEXT_BYTES as u64));
    delete_keys(&store, last + 1, (0..last * 10).filter(|key| key % 10 != 0));
    checkpoint(&store, last + 1);
    assert_eq!((store.view().live(), store.write_stall()), (last, None));

    delete_keys(&store, last + 2, 0..1);
    checkpoint(&store, last + 2);
    let outcome = store.reclaim(ReclaimGoal::Erase(last + 2), &Progress::new()).unwrap();
    assert!(matches!(outcome, ReclaimOutcome::LacksSpace(_)), "{outcome:?}");
    drop(store);
    assert_eq!(open_uncompressed(&dir).view().live(), last - 1);
    disk.remove();
}
