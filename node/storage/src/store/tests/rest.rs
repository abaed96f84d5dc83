//! Tests that few graphs remain: new rows are merged with a graph of similar size, and all segments are
//! merged when writes pause.

use std::ops::Range;
use std::time::Duration;

use flotilla_model::schema::FieldType;
use flotilla_test_env::Disk;

use super::*;

pub(super) const UNLIMITED: RestBudget = RestBudget { memory_max: u64::MAX, disk_free_min: 0 };

/// Writes and seals records with these keys.
fn write(store: &Store, index: LogIndex, keys: Range<u64>) {
    let record = |key: u64| Record::new(key).vector("a", TestRandom::new(key + 1).floats(DIMS));
    store.upsert(index, rows(&keys.map(record).collect::<Vec<_>>())).unwrap();
    store.publish(index);
    assert!(store.freeze(index, Vec::new()));
    store.seal().unwrap();
}

/// Builds the next graph, and returns the number of rows that were inserted into it.
fn build(store: &Store) -> u64 {
    let progress = Progress::new();
    assert!(store.build_graph(&progress).unwrap());
    progress.done()
}

#[test]
fn new_rows_are_merged_with_graph_of_similar_size() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    write(&store, 1, 0..300);
    assert_eq!(build(&store), 300);
    write(&store, 2, 300..450);
    assert_eq!((build(&store), store.status().segments), (450, 1));
    write(&store, 3, 450..480);
    assert_eq!(
        (build(&store), store.status().segments),
        (30, 2),
        "the old graph is too large to build it again"
    );
    store.delete(4, &[7.into()]).unwrap();
    store.publish(4);
    write(&store, 5, 480..640);
    assert_eq!((build(&store), store.status().segments), (190, 2), "only the smaller graph");
    assert_eq!(store.status().records, 639);
    store.verify().unwrap();
}

#[test]
fn one_graph_remains_at_rest() {
    const PAUSE: Duration = Duration::from_secs(2);
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    let merge = |pause, memory_max| {
        let progress = Progress::new();
        (
            store.merge_at_rest(pause, RestBudget { memory_max, ..UNLIMITED }, &progress).unwrap(),
            progress.done(),
        )
    };
    let nothing = (RestOutcome::NotNeeded, 0);
    assert_eq!(merge(PAUSE, u64::MAX), nothing, "the store is empty");
    write(&store, 1, 0..300);
    assert_eq!(merge(PAUSE, u64::MAX), nothing, "the graph is missing");
    build(&store);
    assert_eq!(merge(PAUSE, u64::MAX), nothing, "there is one segment");
    write(&store, 2, 300..330);
    build(&store);
    write(&store, 3, 330..340);
    assert_eq!(merge(PAUSE / 2, u64::MAX), (RestOutcome::Waiting(PAUSE), 0));
    assert_eq!(merge(PAUSE, 0), (RestOutcome::LacksResources, 0));
    let merged = merge(PAUSE, u64::MAX);
    assert_eq!(merged, (RestOutcome::Merged, 340));
    let status = store.status();
    let view = store.view();
    assert_eq!((status.segments, status.records, status.unindexed_vectors), (1, 340, 0));
    assert!(view.segments().all(|segment| segment.is_indexed("a")));
    assert_eq!(merge(PAUSE, u64::MAX), nothing);
    store.verify().unwrap();
    drop((view, store));
    let (store, _) = open(dir.path());
    assert_eq!((store.status().segments, store.status().records), (1, 340));
}

#[test]
fn merge_at_rest_needs_only_its_budget_of_a_nearly_full_disk() {
    const FREE_BYTES: u64 = 1 << 20;
    let disk = Disk::mount("/simulated/merge-at-rest", 1);
    let (store, _) = open(&disk.root().join("store"));
    write(&store, 1, 0..300);
    build(&store);
    write(&store, 2, 300..330);
    build(&store);
    // Other files use 95 % of the disk.
    flotilla_env::fs::write_atomic(&disk.root().join("other"), &vec![1; 19 * FREE_BYTES as usize]).unwrap();
    disk.set_free_bytes(Some(FREE_BYTES));
    for (disk_free_min, outcome) in
        [(FREE_BYTES, RestOutcome::LacksResources), (FREE_BYTES / 8, RestOutcome::Merged)]
    {
        let budget = RestBudget { disk_free_min, ..UNLIMITED };
        assert_eq!(store.merge_at_rest(Duration::MAX, budget, &Progress::new()).unwrap(), outcome);
    }
}

#[test]
fn segments_without_vectors_are_merged_at_rest_only_for_text() {
    for (kind, segments) in [(FieldType::TEXT, 1), (FieldType::Keyword, 2)] {
        let dir = tempfile::tempdir().unwrap();
        let fields = BTreeMap::from([("t".to_owned(), kind)]);
        let spec = Arc::new(CollectionSpec { name: "c".into(), fields, ..Default::default() });
        let (store, _) = Store::open(dir.path(), Arc::clone(&spec), options()).unwrap();
        for index in 1..=2_u64 {
            let mut row = rows(&[Record::new(index)]).remove(0);
            row.vectors.clear();
            store.upsert(index, vec![row]).unwrap();
            store.publish(index);
            assert!(store.freeze(index, Vec::new()));
            store.seal().unwrap();
        }
        store
            .merge_at_rest(Duration::MAX, RestBudget { memory_max: 0, ..UNLIMITED }, &Progress::new())
            .unwrap();
        assert_eq!(store.status().segments, 2, "there is no memory");
        store.merge_at_rest(Duration::MAX, UNLIMITED, &Progress::new()).unwrap();
        assert_eq!(store.status().segments, segments);
    }
}
