//! Tests that flip a byte in each kind of file, at many positions: the store must detect the damage or return
//! correct data.

use std::fs;
use std::path::PathBuf;

use flotilla_env::fs::FileOp;
use flotilla_model::schema::{Hnsw, IndexKind, Quantization};
use flotilla_test_env::fault_injection::{Failure, inject};

use super::*;

fn files(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { files(&path, found) } else { found.push(path) }
    }
}

/// Runs all kinds of reads. They may report damage, but must not panic.
fn read_everything(view: &View) -> Result<(), Fault> {
    let mut rng = TestRandom::new(1);
    for segment in view.segments() {
        for row in 0..segment.rows() + 1 {
            let _ = (segment.key(row), segment.payload(row), segment.version(row), segment.vector("a", row));
        }
        for item in segment.by_key(None) {
            segment.find(&item?.0)?;
        }
        let filter = CompiledFilter::new(&test_data::filter(&mut rng, 2), &spec()).unwrap();
        segment.matching(&filter)?;
        for method in [Method::Exact, Method::Graph { ef: 100 }] {
            let query = rng.floats(DIMS);
            let request = NearestQuery {
                vector: "a",
                query: &query,
                limit: 5,
                method,
                rerank_count: None,
                rows: None,
                distance_max: f32::INFINITY,
                sums_squares: false,
            };
            segment.nearest(&request, &mut Stats::default())?;
        }
    }
    Ok(())
}

/// Checks that returned rows equal the oracle's; reads may also fail. Returns the number of vectors that
/// could not be read.
fn compare_returned_rows(view: &View, oracle: &Oracle) -> usize {
    let mut unreadable = 0;
    for segment in view.segments() {
        for row in (0..segment.rows()).filter(|row| segment.is_live(*row)) {
            let record = &oracle.0[&segment.key(row).unwrap()];
            if let Ok(payload) = segment.payload(row) {
                assert_eq!(payload, record.payload);
            }
            if let Ok(stored) = segment.stored(row) {
                assert_eq!(stored, rows(std::slice::from_ref(record)).remove(0));
            }
            for name in ["a", "b"] {
                match segment.vector(name, row) {
                    Ok(vector) => assert_eq!(vector.is_some(), record.vectors.contains_key(name)),
                    Err(_) => unreadable += 1,
                }
            }
        }
    }
    unreadable
}

#[test]
fn flipped_bytes_are_detected_or_harmless() {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = TestRandom::new(21);
    let (store, _) = open(dir.path());
    let mut oracle = Oracle::default();
    for index in 1..=9 {
        let command = if index % 4 == 0 { delete(&mut rng, 4) } else { upsert(&mut rng, 14) };
        apply(&store, index, &command);
        oracle.apply(index, &command);
        if index == 7 {
            assert!(store.freeze(index, b"machine".to_vec()));
            store.seal().unwrap();
        }
    }
    assert!(store.build_graph(&Progress::new()).unwrap());
    assert!(store.freeze(9, b"machine".to_vec()));
    store.seal().unwrap();
    drop(store);
    let mut paths = Vec::new();
    files(dir.path(), &mut paths);
    assert!(paths.len() > 10);
    let mut detected = 0;
    let mut detected_late = 0;
    let mut harmless = 0;
    let mut unreadable = 0;
    for path in &paths {
        let intact = fs::read(path).unwrap();
        let offsets = (0..intact.len()).step_by((intact.len() / 24).max(1));
        for offset in offsets {
            let mut bytes = intact.clone();
            bytes[offset] ^= 1 << (offset % 8);
            fs::write(path, &bytes).unwrap();
            match Store::open(dir.path(), spec(), options()) {
                Err(_) => detected += 1,
                Ok((store, _)) => {
                    let result = read_everything(&store.view());
                    if store.verify().is_err() {
                        detected_late += 1;
                        unreadable += compare_returned_rows(&store.view(), &oracle);
                    } else {
                        assert!(result.is_ok(), "{}: {result:?}", path.display());
                        compare(&store.view(), &oracle, &mut TestRandom::new(3));
                        harmless += 1;
                    }
                }
            }
            // The opened file may still be mapped, so it must be replaced instead of overwritten.
            flotilla_env::fs::remove_file(path).unwrap();
            fs::write(path, &intact).unwrap();
        }
        // Truncated and missing files.
        for len in [0, intact.len() / 2] {
            flotilla_env::fs::remove_file(path).unwrap();
            fs::write(path, &intact[..len]).unwrap();
            if let Ok((store, _)) = Store::open(dir.path(), spec(), options()) {
                compare(&store.view(), &oracle, &mut TestRandom::new(3));
            }
        }
        flotilla_env::fs::remove_file(path).unwrap();
        if let Ok((store, _)) = Store::open(dir.path(), spec(), options()) {
            compare(&store.view(), &oracle, &mut TestRandom::new(3));
        }
        fs::write(path, &intact).unwrap();
    }
    assert!(
        detected > 100,
        "{detected} detected on opening, {detected_late} by the full check, {harmless} harmless"
    );
    assert!(unreadable > 10, "only {unreadable} vectors rejected");
}

#[test]
fn failed_hard_links_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = TestRandom::new(5);
    let (store, _) = open(&dir.path().join("store"));
    apply(&store, 1, &upsert(&mut rng, 30));
    assert!(store.freeze(1, Vec::new()));
    store.seal().unwrap();
    let target = dir.path().join("copy");
    for (op, times) in [(FileOp::Link, 1), (FileOp::Create, 1), (FileOp::Sync, 1)] {
        let fault = inject(target.display().to_string(), op, Failure::Full, Some(times));
        let error = store.link_into(&target).unwrap_err();
        assert!(matches!(error, Fault::Io { is_full: true, .. }), "{error}");
        assert!(!target.exists() && fault.failed_calls() == 1);
    }
    store.link_into(&target).unwrap();
    assert_eq!(open(&target).0.view().live(), store.view().live());
}

#[test]
fn store_opens_on_full_disk_and_seals_later() {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = TestRandom::new(7);
    let path = dir.path().join("store");
    let manifest = path.join("MANIFEST").display().to_string();
    let fault = inject(manifest, FileOp::Create, Failure::Full, Some(2));
    let (store, _) = open(&path);
    apply(&store, 1, &upsert(&mut rng, 30));
    assert!(store.freeze(1, Vec::new()));
    assert!(matches!(store.seal().unwrap_err(), Fault::Io { is_full: true, .. }));
    assert_eq!(fault.failed_calls(), 2);
    store.seal().unwrap();
    let live = store.view().live();
    drop(store);
    assert_eq!(open(&path).0.view().live(), live);
}

#[test]
fn verify_next_rebuilds_damaged_graph() {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = TestRandom::new(6);
    // With this limit, a build merges no other segment.
    let (store, _) = Store::open(dir.path(), spec(), Options { seal_rows: 1, ..options() }).unwrap();
    for index in 1..=2 {
        apply(&store, index, &upsert(&mut rng, 45));
        assert!(store.freeze(index, Vec::new()));
        store.seal().unwrap();
        store.build_graph(&Progress::new()).unwrap();
    }
    let first = store.verify_next(0, None).unwrap().unwrap().number;
    let second = store.verify_next(first, None).unwrap().unwrap().number;
    assert!(store.verify_next(second, None).unwrap().is_none());
    let graph = dir.path().join(format!("seg-{second}/graph.0"));
    let mut bytes = fs::read(&graph).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    flotilla_env::fs::remove_file(&graph).unwrap();
    fs::write(&graph, bytes).unwrap();
    let mut check = store.verify_next(first, None).unwrap().unwrap();
    assert_eq!((check.number, check.faults().count()), (second, 1));
    assert!(store.repair(&mut check).unwrap());
    let indexed = |store: &Store| store.view().segments().filter(|segment| segment.is_indexed("a")).count();
    assert_eq!(indexed(&store), 1, "the damaged graph is removed");
    assert!(store.build_graph(&Progress::new()).unwrap());
    assert_eq!(indexed(&store), 2, "the graph is rebuilt");
    store.verify().unwrap();
    // Damaged rows cannot be repaired here.
    let versions = dir.path().join(format!("seg-{second}/versions"));
    let mut bytes = fs::read(&versions).unwrap();
    bytes[3] ^= 1;
    flotilla_env::fs::remove_file(&versions).unwrap();
    fs::write(&versions, bytes).unwrap();
    assert!(matches!(store.verify_next(first, None), Err(Fault::Damaged { file, .. }) if file == versions));
}

/// Changes a file that may be mapped.
fn overwrite(path: &Path, offset: u64, bytes: &[u8]) {
    use std::io::{Seek as _, Write as _};
    let mut file = fs::File::options().write(true).open(path).unwrap();
    file.seek(std::io::SeekFrom::Start(offset)).unwrap();
    file.write_all(bytes).unwrap();
}

/// Returns a store with one segment, whose vector `a` has codes in a graph.
fn with_codes(dir: &Path) -> Store {
    let mut spec = test_data::spec(64);
    spec.vectors.get_mut("a").unwrap().index = IndexKind::Quantized(Hnsw::default(), Quantization::Scalar);
    let (store, _) = Store::open(dir, Arc::new(spec), options()).unwrap();
    if store.view().at == 0 {
        let record = |key| {
            Record::new(key).vector("a", TestRandom::new(key).floats(64)).vector("b", vec![key as f32; 2])
        };
        let rows = (0..60).map(|key| StoredRow::from_domain(&record(key), &store.spec()).unwrap());
        store.upsert(1, rows.collect()).unwrap();
        assert!(store.freeze(1, Vec::new()));
        store.seal().unwrap();
        assert!(store.build_graph(&Progress::new()).unwrap());
    }
    store
}

fn segment_file(store: &Store, name: &str) -> PathBuf {
    store.state.lock().sealed[0].dir().join(name)
}

#[test]
fn damage_after_the_first_read_neither_makes_a_hit_nor_hides_one_from_codes() {
    let dir = tempfile::tempdir().unwrap();
    let store = with_codes(dir.path());
    let query = crate::vectors::normalized(&TestRandom::new(0).floats(64)).0;
    let huge = 1e30_f32.to_le_bytes();
    for (request, name, bytes) in [
        (NearestQuery::new("a", &query, 3, Method::Graph { ef: 50 }), "vectors.0.f32", &[0; 256][..]),
        (NearestQuery::new("a", &query, 3, Method::Codes), "vectors.0.f32", &[0; 256]),
        (NearestQuery::new("b", &[1e30, 0.0], 1, Method::Exact), "vectors.1.f32", &huge),
    ] {
        let search = || store.view().segment(0).unwrap().nearest(&request, &mut Stats::default());
        let path = segment_file(&store, name);
        let intact = fs::read(&path).unwrap();
        search().unwrap();
        overwrite(&path, 0, bytes);
        assert!(matches!(search(), Err(Fault::Damaged { file, .. }) if file == path), "{request:?}");
        overwrite(&path, 0, &intact);
    }
}

#[test]
fn graph_with_damaged_codes_is_built_again() {
    let dir = tempfile::tempdir().unwrap();
    let graph = segment_file(&with_codes(dir.path()), "graph.0");
    overwrite(&graph, fs::metadata(&graph).unwrap().len() - 1_000, &[0x55; 1_000]);
    let store = with_codes(dir.path());
    assert!(!store.view().segment(0).unwrap().is_indexed("a"));
    assert!(store.build_graph(&Progress::new()).unwrap());
    store.verify().unwrap();
}

#[test]
fn rewrite_gives_damaged_keys_and_versions_no_new_checksum() {
    for name in ["keys", "versions"] {
        let dir = tempfile::tempdir().unwrap();
        let store = with_codes(dir.path());
        let path = segment_file(&store, name);
        let offset = fs::metadata(&path).unwrap().len() - if name == "keys" { 1 } else { 8 };
        overwrite(&path, offset, &[0x77]);
        store.state.lock().sealed[0].request_rewrite();
        let result = store.compact(&Progress::new());
        assert!(matches!(&result, Err(Fault::Damaged { file, .. }) if *file == path), "{result:?}");
    }
}
