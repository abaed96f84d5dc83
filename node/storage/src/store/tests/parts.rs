//! Tests of vectors in several files, which merges link instead of copying.

use std::path::PathBuf;

use flotilla_model::schema;
use flotilla_model::schema::{Hnsw, IndexKind, VectorSpec};
use flotilla_test_env::{Disk, PowerCut};

use super::*;

const WIDE_DIMS: usize = 512;
const SEGMENT_ROWS: u64 = 48;
const SEGMENTS: u64 = 3;
/// A part has 24 rows.
const PART_BYTES: u64 = 24 * WIDE_DIMS as u64 * 4;
const VECTOR_BYTES: u64 = SEGMENTS * 2 * PART_BYTES;

fn open_wide(dir: &Path, index: IndexKind) -> Store {
    let vectors = [("v".to_owned(), VectorSpec::new(WIDE_DIMS as u32, schema::Distance::Euclidean, index))];
    let spec = CollectionSpec { name: "c".into(), vectors: vectors.into(), ..Default::default() };
    let options = Options { part_bytes_min: PART_BYTES / 12, graph_rows_min: 1_000, ..options() };
    Store::open(dir, Arc::new(spec), options).unwrap().0
}

fn vector_of(key: u64) -> Vec<f32> {
    TestRandom::new(key).floats(WIDE_DIMS)
}

fn seal(store: &Store, index: LogIndex) {
    store.publish(index);
    assert!(store.freeze(index, Vec::new()));
    store.seal().unwrap();
}

/// Returns a store with segments that are due for a merge.
fn filled(dir: &Path, index: IndexKind) -> Store {
    let store = open_wide(dir, index);
    for segment in 0..SEGMENTS {
        let keys = segment * SEGMENT_ROWS..(segment + 1) * SEGMENT_ROWS;
        let records = keys.map(|key| Record::new(key).vector("v", vector_of(key)));
        let rows = records.map(|record| StoredRow::from_domain(&record, &store.spec()).unwrap());
        store.upsert(segment + 1, rows.collect()).unwrap();
        seal(&store, segment + 1);
    }
    store
}

fn merged(dir: &Path, index: IndexKind) -> Store {
    let store = filled(dir, index);
    assert!(store.compact(&Progress::new()).unwrap());
    store
}

fn part_paths(store: &Store) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for segment in &store.state.lock().sealed {
        let parts = segment.files().iter().filter(|file| file.name.starts_with("vectors."));
        paths.extend(parts.map(|file| file.path(segment.dir())));
    }
    paths
}

fn inodes(store: &Store) -> Vec<u64> {
    part_paths(store).iter().map(|path| flotilla_env::fs::info(path).unwrap().id.1).collect()
}

fn assert_complete(store: &Store, deleted: &[u64]) {
    store.verify().unwrap();
    let view = store.view();
    assert_eq!(view.live(), SEGMENTS * SEGMENT_ROWS - deleted.len() as u64);
    for key in (0..SEGMENTS * SEGMENT_ROWS).filter(|key| !deleted.contains(key)) {
        let (segment, row) = view.find(&Key::Number(key)).unwrap().unwrap();
        assert_eq!(view.segment(segment).unwrap().vector("v", row).unwrap(), Some(vector_of(key).into()));
    }
}

fn flip_bit(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[5] ^= 1;
    flotilla_env::fs::remove_file(path).unwrap();
    std::fs::write(path, bytes).unwrap();
}

#[test]
fn merge_writes_no_vectors() {
    let dir = tempfile::tempdir().unwrap();
    let store = filled(dir.path(), IndexKind::Flat);
    let before = inodes(&store);
    assert!(store.compact(&Progress::new()).unwrap());
    assert_eq!((store.status().segments, before.len()), (1, 6));
    assert_eq!(inodes(&store), before);
    drop(store);
    assert_complete(&open_wide(dir.path(), IndexKind::Flat), &[]);
}

#[test]
fn deleted_row_costs_one_part_and_leaves_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let store = merged(dir.path(), IndexKind::Flat);
    let before = inodes(&store);
    store.delete(4, &[Key::Number(50)]).unwrap();
    seal(&store, 4);
    assert_eq!(store.reclaim(ReclaimGoal::Erase(4), &Progress::new()).unwrap(), ReclaimOutcome::Rewritten);
    let is_linked: Vec<bool> = inodes(&store).iter().map(|inode| before.contains(inode)).collect();
    assert_eq!(is_linked, [true, true, false, true, true, true]);
    assert!(!store.retains_dead_data(4));
    let erased = vector_of(50);
    for path in part_paths(&store) {
        // On Windows, the former links of a mapped file can wait in the trash.
        assert!(cfg!(windows) || flotilla_env::fs::link_count(&path).unwrap() == 1);
        assert!(memchr::memmem::find(&std::fs::read(path).unwrap(), bytemuck::cast_slice(&erased)).is_none());
    }
    assert_complete(&store, &[50]);
}

#[test]
fn damage_in_linked_part_is_still_detected() {
    let dir = tempfile::tempdir().unwrap();
    let store = filled(dir.path(), IndexKind::Flat);
    flip_bit(&part_paths(&store)[3]);
    assert!(store.compact(&Progress::new()).unwrap(), "the merge does not read the part");
    let damaged = &part_paths(&store)[3];
    assert!(matches!(store.verify(), Err(Fault::Damaged { file, .. }) if file == *damaged));
    let result = store.view().segment(0).unwrap().vector("v", 3 * 24);
    assert!(matches!(result, Err(Fault::Damaged { file, .. }) if file == *damaged));
    // A copy of the part must not get a valid checksum.
    store.delete(4, &[Key::Number(3 * 24 + 1)]).unwrap();
    seal(&store, 4);
    let result = store.reclaim(ReclaimGoal::Erase(4), &Progress::new());
    assert!(matches!(result, Err(Fault::Damaged { file, .. }) if file == *damaged));
}

#[test]
fn merge_needs_no_space_for_linked_parts() {
    let disk = Disk::mount("/simulated/parts-space", 1);
    let store = filled(&disk.root().join("p"), IndexKind::Flat);
    disk.set_free_bytes(Some(PART_BYTES));
    assert!(store.compact(&Progress::new()).unwrap());
    store.delete(4, &[Key::Number(50)]).unwrap();
    seal(&store, 4);
    disk.set_free_bytes(Some(0));
    let outcome = store.reclaim(ReclaimGoal::Erase(4), &Progress::new()).unwrap();
    let ReclaimOutcome::LacksSpace(bytes) = outcome else { panic!("{outcome:?}") };
    assert!(bytes < (256 << 10) + 2 * PART_BYTES, "{bytes}");
    disk.set_free_bytes(Some(bytes));
    assert_eq!(store.reclaim(ReclaimGoal::Erase(4), &Progress::new()).unwrap(), ReclaimOutcome::Rewritten);
    assert_complete(&store, &[50]);
    drop(store);
    disk.remove();
}

/// Runs a merge that links and copies parts after `interrupt`, and opens the store after `restart`. Returns
/// whether it succeeded.
fn interrupted_merge(name: &str, interrupt: impl Fn(&Disk), restart: impl Fn(&Disk)) -> bool {
    let disk = Disk::mount(format!("/simulated/parts-{name}"), 1);
    let dir = disk.root().join("p");
    let store = filled(&dir, IndexKind::Flat);
    store.delete(4, &[Key::Number(50)]).unwrap();
    seal(&store, 4);
    interrupt(&disk);
    let claim = store.claim(&store.limits(), crate::plan::merge).unwrap().0;
    // This kind of merge does not check the free space first.
    let result = store.merge(claim, background::MergeKind::Reclaim, &Progress::new());
    let is_complete =
        result.is_ok() && disk.files().iter().all(|file| !file.to_string_lossy().contains("seg-3/"));
    drop(store);
    restart(&disk);
    assert_complete(&open_wide(&dir, IndexKind::Flat), &[50]);
    disk.remove();
    is_complete
}

#[test]
fn interrupted_merge_loses_nothing() {
    let restarts: [fn(&Disk); 3] =
        [Disk::kill_process, |disk| disk.cut_power(PowerCut::Clean), |disk| disk.cut_power(PowerCut::Torn)];
    let steps = (1..1_000).find(|step| {
        interrupted_merge("steps", |disk| disk.stop_after(*step), restarts[*step as usize % restarts.len()])
    });
    assert!(steps.unwrap() > 30, "{steps:?}");
    let needed = (0..VECTOR_BYTES).step_by(8 << 10).find(|bytes| {
        interrupted_merge("full", |disk| disk.set_free_bytes(Some(*bytes)), Disk::kill_process)
    });
    assert!((PART_BYTES..2 * PART_BYTES).contains(&needed.unwrap()), "{needed:?}");
}

#[test]
fn limited_check_continues_and_finds_damaged_index_first() {
    let dir = tempfile::tempdir().unwrap();
    let store = merged(dir.path(), IndexKind::Flat);
    let last = part_paths(&store).pop().unwrap();
    flip_bit(&last);
    flip_bit(&last.with_file_name("bloom"));
    let bytes_max = PART_BYTES * 3 / 4;
    for _ in 0..VECTOR_BYTES / bytes_max {
        assert_eq!(store.verify_next(0, Some(bytes_max)).unwrap().unwrap().faults().count(), 1);
    }
    assert!(
        matches!(store.verify_next(0, Some(bytes_max)), Err(Fault::Damaged { file, .. }) if file == last)
    );
}

/// Returns the resident size of the maps of files in `dir`, in KiB.
#[cfg(target_os = "linux")]
fn resident_kib(dir: &Path, name: &str) -> u64 {
    let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
    let mut lines = maps.lines();
    let mut total = 0;
    while lines.any(|line| line.contains(dir.to_str().unwrap()) && line.contains(name)) {
        let resident = lines.find_map(|line| line.strip_prefix("Rss:")).unwrap();
        total += resident.trim_end_matches("kB").trim().parse::<u64>().unwrap();
    }
    total
}

#[cfg(target_os = "linux")]
#[test]
fn vectors_on_disk_are_searched_without_becoming_resident() {
    use flotilla_index::{Bitset, RowFilter, Rows, VectorQuery};

    let dir = tempfile::tempdir().unwrap();
    let index = IndexKind::Quantized(Hnsw::default(), schema::Quantization::Binary);
    let store = merged(dir.path(), index);
    let segment = store.state.lock().sealed[0].clone();
    let rows = segment.column(0).unwrap().rows;
    let data: Vec<f32> = (0..rows.len() as u64).flat_map(vector_of).collect();
    let vector = vector_of(1_000);
    let expected = VectorQuery::new(Rows::new(&data, WIDE_DIMS).unwrap(), Distance::Euclidean, &vector);
    let actual = VectorQuery { rows, ..expected };
    for step in [1, 2, 11] {
        let accepted = Bitset::with_rows(rows.len(), (0..rows.len() as u32).step_by(step));
        let filter = RowFilter::Bits(&accepted);
        let nearest = expected.with_filter(filter).exact(10);
        assert_eq!(actual.with_filter(filter).exact(10), nearest);
        assert_eq!(actual.rescore(10, accepted.iter(), &mut Stats::default()), nearest);
        assert_eq!(resident_kib(dir.path(), "vectors."), 0);
    }
    assert_eq!(rows.row(30), vector_of(30));
    assert!(resident_kib(dir.path(), "vectors.") > 0);
}

#[test]
fn vectors_on_disk_are_read_after_their_folder_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let store = merged(dir.path(), IndexKind::Quantized(Hnsw::default(), schema::Quantization::Binary));
    let segment = store.state.lock().sealed[0].clone();
    flotilla_env::fs::remove_dir_all(segment.dir()).unwrap();
    let rows = segment.column(0).unwrap().rows;
    let vectors = rows.file().unwrap().vectors(&[100, 3, u32::MAX], &|row| rows.row(row)).unwrap();
    assert_eq!(vectors, [vector_of(100).into(), vector_of(3).into(), Arc::from([])]);
}

#[test]
fn repeated_filter_for_few_rows_keeps_their_vectors() {
    let dir = tempfile::tempdir().unwrap();
    let vectors = VectorSpec::new(
        16,
        schema::Distance::Euclidean,
        IndexKind::Quantized(Hnsw::default(), schema::Quantization::Binary),
    );
    let spec = CollectionSpec { vectors: [("v".to_owned(), vectors)].into(), ..Default::default() };
    let store = Store::open(dir.path(), Arc::new(spec), options()).unwrap().0;
    let record = |key: u64| {
        Record::new(key).field("n", (key % 20) as i64).vector("v", TestRandom::new(key).floats(16))
    };
    let rows = (0..400).map(|key| StoredRow::from_domain(&record(key), &store.spec()).unwrap());
    store.upsert(1, rows.collect()).unwrap();
    seal(&store, 1);
    while store.build_graph(&Progress::new()).unwrap() {}
    let filter =
        CompiledFilter::new(&flotilla_model::filter::Filter::Equal("n".into(), 3.into()), &store.spec())
            .unwrap();
    let query = TestRandom::new(43).floats(16);
    let search = |view: &View, method| {
        let segment = view.segments().next().unwrap();
        let rows = segment.matching(&filter).unwrap();
        let request = NearestQuery { rows: Some(&rows), ..NearestQuery::new("v", &query, 5, method) };
        segment.nearest(&request, &mut Stats::default()).unwrap()
    };
    let old = store.view();
    let first = search(&old, Method::Exact);
    let cached_bytes = || store.state.lock().sealed[0].cached_bytes();
    let before = cached_bytes();
    assert_eq!(search(&old, Method::Exact), first);
    assert!(cached_bytes() >= before + 20 * 16 * 4);
    store.delete(2, &[Key::Number(43)]).unwrap();
    store.publish(2);
    assert_eq!(search(&store.view(), Method::Codes)[..4], first[1..]);
    assert_eq!(search(&old, Method::Codes), first);
}

#[test]
fn first_read_of_a_damaged_row_fails_in_each_kind_of_file() {
    let on_disk = IndexKind::Quantized(Hnsw::default(), schema::Quantization::Binary);
    for (index, is_merged) in [(IndexKind::Flat, false), (IndexKind::Flat, true), (on_disk, true)] {
        let dir = tempfile::tempdir().unwrap();
        let store = if is_merged { merged(dir.path(), index) } else { filled(dir.path(), index) };
        let damaged = part_paths(&store).remove(1);
        drop(store);
        flip_bit(&damaged);
        let store = open_wide(dir.path(), index);
        let query = vector_of(0);
        let request = NearestQuery::new("v", &query, 1, Method::Exact);
        let view = store.view();
        let result = view.segment(0).unwrap().nearest(&request, &mut Stats::default());
        assert!(matches!(&result, Err(Fault::Damaged { file, .. }) if *file == damaged), "{result:?}");
        assert_eq!(view.segment(0).unwrap().vector("v", 25).unwrap(), Some(vector_of(25).into()));
    }
}
