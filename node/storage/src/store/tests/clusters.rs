//! Tests for the choice between graphs and clusters, and for the indexes of a bulk load.

use std::ops::Range;
use std::time::Duration;

use flotilla_env::fs::FileOp;
use flotilla_index::Clusters;
use flotilla_model::schema;
use flotilla_model::schema::{Datatype, Hnsw, IndexKind, Quantization, VectorForm, VectorSpec};
use flotilla_test_env::fault_injection::{Failure, inject};

use super::*;
use crate::store::reclaim::ReclaimGoal;

/// Returns a spec with the vector `a`.
fn spec_with(vector: VectorSpec) -> Arc<CollectionSpec> {
    Arc::new(CollectionSpec {
        vectors: [("a".to_owned(), vector)].into(),
        partitions: 1,
        ..test_data::spec(4)
    })
}

fn default_vector() -> VectorSpec {
    VectorSpec::new(DIMS as u32, schema::Distance::Euclidean, IndexKind::default())
}

fn open_with(dir: &Path, spec: Arc<CollectionSpec>) -> Store {
    Store::open(dir, spec, Options { graph_vectors_max: 500, backlog_max: 1_600, ..options() }).unwrap().0
}

fn vector(key: u64) -> Vec<f32> {
    TestRandom::new(key + 1).floats(DIMS)
}

/// Writes and seals records with these keys.
fn write(store: &Store, keys: Range<u64>) {
    let index = store.durable_index() + 1;
    let row =
        |key: u64| StoredRow::from_domain(&Record::new(key).vector("a", vector(key)), &store.spec()).unwrap();
    store.upsert(index, keys.map(row).collect()).unwrap();
    store.publish(index);
    assert!(store.freeze(index, Vec::new()));
    store.seal().unwrap();
}

/// Builds all indexes that are due, and returns the number of indexed rows.
fn settle(store: &Store) -> u64 {
    let progress = Progress::new();
    while store.build_graph(&progress).unwrap() || store.compact(&progress).unwrap() {}
    progress.done()
}

/// Returns for each segment whether it has clusters.
fn kinds(store: &Store) -> Vec<bool> {
    store.view().segments().map(|segment| segment.clusters("a").is_some()).collect()
}

#[test]
fn growing_collection_changes_from_graphs_to_clusters() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with(dir.path(), spec_with(default_vector()));
    write(&store, 0..500);
    settle(&store);
    assert_eq!((kinds(&store), store.status().clustered_bytes), (vec![false], 0));
    write(&store, 500..600);
    settle(&store);
    assert_eq!(kinds(&store), [false, true]);
    store.merge_at_rest(Duration::MAX, super::rest::UNLIMITED, &Progress::new()).unwrap();
    drop(store);
    let store = open_with(dir.path(), spec_with(default_vector()));
    assert_eq!((kinds(&store), store.status().clustered_bytes), (vec![true], 600 * DIMS as u64 * 4));
    assert_rows_find_themselves(&store);
}

/// Searches the first segment, which must contain the keys below 600.
fn assert_rows_find_themselves(store: &Store) {
    let view = store.view();
    let segment = view.segment(0).unwrap();
    for key in (0..600).step_by(7) {
        let method = Method::Clusters { ef: 2 };
        let request = NearestQuery {
            vector: "a",
            query: &vector(key),
            limit: 1,
            method,
            rerank_count: None,
            rows: None,
            distance_max: f32::INFINITY,
            sums_squares: false,
        };
        let found = segment.nearest(&request, &mut Stats::default()).unwrap();
        assert_eq!(segment.key(found[0].row).unwrap(), key.into());
    }
}

#[test]
fn full_disk_during_a_build_leaves_no_file_and_correct_searches() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with(dir.path(), spec_with(default_vector()));
    write(&store, 0..600);
    let number = store.view().segment(0).unwrap().identity().unwrap();
    let staged = dir.path().join(format!("seg-{number}/graph.0.new"));
    for op in [FileOp::Create, FileOp::Write, FileOp::Sync] {
        let fault = inject(staged.display().to_string(), op, Failure::Full, Some(1));
        let error = store.build_graph(&Progress::new()).unwrap_err();
        assert!(matches!(error, Fault::Io { is_full: true, .. }), "{error}");
        assert!(fault.failed_calls() == 1 && !staged.exists());
        assert_rows_find_themselves(&store);
    }
    assert_eq!((settle(&store), kinds(&store)), (600, vec![true]));
    assert_rows_find_themselves(&store);
}

#[test]
fn search_that_reads_damaged_codes_scans_and_has_the_index_removed() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with(dir.path(), spec_with(default_vector()));
    write(&store, 0..600);
    settle(&store);
    assert!(store.drop_damaged_indexes().unwrap().is_empty());
    let number = store.view().segment(0).unwrap().identity().unwrap();
    drop(store);
    let file = dir.path().join(format!("seg-{number}/graph.0"));
    let mut bytes = std::fs::read(&file).unwrap();
    let len = bytes.len();
    bytes[len / 2..len - 64].fill(0);
    std::fs::write(&file, bytes).unwrap();
    let store = open_with(dir.path(), spec_with(default_vector()));
    assert_eq!(kinds(&store), [true], "opening does not read the lists");
    assert_rows_find_themselves(&store);
    assert_eq!(store.drop_damaged_indexes().unwrap().len(), 1);
    assert_eq!((settle(&store), kinds(&store)), (600, vec![true]));
    store.verify().unwrap();
}

#[test]
fn kind_of_index_follows_the_spec_and_the_memory() {
    let has_clusters = |vector: VectorSpec, partitions: u32, rows: u64, memory_bytes: Option<u64>| {
        let dir = tempfile::tempdir().unwrap();
        let store =
            open_with(dir.path(), Arc::new(CollectionSpec { partitions, ..(*spec_with(vector)).clone() }));
        store.replace_conditions(WorkConditions {
            remote: None,
            workload: Workload::Searches,
            memory_bytes,
            is_closing: false,
        });
        write(&store, 0..rows);
        settle(&store);
        kinds(&store) == [true]
    };
    let with_index = |index| VectorSpec { index, ..default_vector() };
    assert!(!has_clusters(default_vector(), 1, 100, Some(1 << 20)));
    assert!(
        has_clusters(default_vector(), 1, 100, Some(50_000)),
        "the graph exceeds a quarter of the memory"
    );
    assert!(has_clusters(default_vector(), 6, 100, None), "all partitions count");
    assert!(has_clusters(
        with_index(IndexKind::Quantized(Hnsw::default(), Quantization::Binary)),
        1,
        100,
        None
    ));
    let plain = with_index(IndexKind::Hnsw(Hnsw::default()));
    assert!(!has_clusters(plain, 1, 600, None), "the user has disabled the quantization");
    assert!(has_clusters(VectorSpec { form: VectorForm::Dense(Datatype::F16), ..plain }, 1, 600, None));
}

#[test]
fn pairs_of_sparse_vectors_do_not_make_a_collection_large() {
    let dir = tempfile::tempdir().unwrap();
    let mut spec = (*spec_with(default_vector())).clone();
    let sparse =
        VectorSpec { form: VectorForm::Sparse, ..VectorSpec::new(0, schema::Distance::Dot, IndexKind::Flat) };
    spec.vectors.insert("words".to_owned(), sparse);
    let store = open_with(dir.path(), Arc::new(spec));
    let row = |key: u64| {
        let mut record = Record::new(key).vector("a", vector(key));
        record
            .vectors
            .insert("words".to_owned(), Vector::Sparse((0..50).map(|index| (index, 1.0)).collect()));
        StoredRow::from_domain(&record, &store.spec()).unwrap()
    };
    store.upsert(1, (0..100).map(row).collect()).unwrap();
    store.publish(1);
    assert!(store.freeze(1, Vec::new()));
    store.seal().unwrap();
    assert_eq!((settle(&store), kinds(&store)), (100, vec![false]));
}

#[test]
fn bulk_load_indexes_each_row_once_before_the_rest() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with(dir.path(), spec_with(default_vector()));
    store.replace_conditions(WorkConditions { workload: Workload::BulkLoad, ..Default::default() });
    let mut indexed = Vec::new();
    for start in (0..1_700).step_by(100) {
        write(&store, start..start + 100);
        indexed.extend(Some(settle(&store)).filter(|rows| *rows > 0));
        assert_eq!(store.write_stall(), None);
    }
    assert_eq!((indexed, store.status().waiting_vectors), (vec![400; 4], 100));
}

#[test]
fn merge_updates_the_clusters_of_its_largest_source() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with(dir.path(), spec_with(default_vector()));
    // Rows without the vector and deleted rows shift the others.
    let records = (0..3_000)
        .rev()
        .map(|key| if key % 7 == 1 { Record::new(key) } else { Record::new(key).vector("a", vector(key)) });
    store
        .upsert(1, records.map(|record| StoredRow::from_domain(&record, &store.spec()).unwrap()).collect())
        .unwrap();
    store.publish(1);
    assert!(store.freeze(1, Vec::new()));
    store.seal().unwrap();
    settle(&store);
    let calibration = store.view().segment(0).unwrap().calibration("a");
    write(&store, 500..600);
    settle(&store);
    store.merge_at_rest(Duration::MAX, super::rest::UNLIMITED, &Progress::new()).unwrap();
    assert_eq!((kinds(&store), store.view().segment(0).unwrap().calibration("a")), (vec![true], calibration));
    assert_rows_find_themselves(&store);

    assert!(!store.is_erased(2), "the replaced vectors have formed the centroids");
    store.reclaim(ReclaimGoal::Erase(2), &Progress::new()).unwrap();
    assert!(store.is_erased(2) && kinds(&store) == [true]);
}

/// Returns the number of segments with such clusters.
fn count_clusters(store: &Store, property: fn(&Clusters) -> bool) -> usize {
    store.view().segments().filter(|segment| segment.clusters("a").is_some_and(property)).count()
}

/// The source of a slot move frees its space in this way.
#[test]
fn rewrite_without_dead_rows_updates_the_clusters() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with(dir.path(), spec_with(default_vector()));
    write(&store, 0..1_500);
    settle(&store);
    write(&store, 1_000..1_500);
    store.reclaim(ReclaimGoal::DeadShare(32), &Progress::new()).unwrap();
    assert_eq!(count_clusters(&store, Clusters::has_removed_rows), 1);
}

#[test]
fn coarse_clusters_of_a_load_last_until_the_rest_or_the_first_search() {
    for is_searched in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let store = open_with(dir.path(), spec_with(default_vector()));
        store.replace_conditions(WorkConditions { workload: Workload::BulkLoad, ..Default::default() });
        for (keys, coarse) in [(0..1_500, 0), (1_500..1_900, 1)] {
            write(&store, keys);
            settle(&store);
            assert_eq!(count_clusters(&store, Clusters::is_coarse), coarse);
        }
        if is_searched {
            store.replace_conditions(WorkConditions::default());
            assert_eq!(settle(&store), 400);
        } else {
            store.merge_at_rest(Duration::MAX, super::rest::UNLIMITED, &Progress::new()).unwrap();
        }
        assert_eq!(count_clusters(&store, Clusters::is_coarse), 0);
    }
}
