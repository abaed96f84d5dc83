//! A store returns the same answers while its files move between the disk and an object store.

// The cache of objects requires Linux.
#![cfg(target_os = "linux")]

use std::collections::BTreeSet;

use flotilla_env::objects::{CacheOptions, MemoryStore, ObjectCache, ObjectClient, ObjectFile, ObjectId};
use flotilla_index::Bitset;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::schema::{IndexKind, Quantization};

use super::adoption::adopt;
use super::random_history::{RandomHistory, machine};
use super::*;

const BLOCK_BYTES: u32 = 16;

/// The part of the worker, with a cache that keeps only pinned blocks.
struct TestOffloader {
    cache: Arc<ObjectCache>,
    objects: Arc<MemoryStore>,
    placed: Vec<StoredFile>,
    live: BTreeSet<ObjectId>,
    uploads: u64,
}

impl TestOffloader {
    fn new(dir: &Path, block_bytes: u32) -> TestOffloader {
        let cache =
            ObjectCache::mount(dir, CacheOptions { dir: dir.join("cache"), bytes_max: 1, block_bytes });
        let objects = Arc::new(MemoryStore::default());
        cache.connect(ObjectClient::new(objects.clone(), Box::new(|_| Err(String::new())))).unwrap();
        TestOffloader { cache, objects, placed: Vec::new(), live: BTreeSet::new(), uploads: 0 }
    }

    fn offload(&mut self, store: &Store) {
        let block_bytes = self.cache.block_bytes();
        for mut upload in store.uploads(&self.placed, block_bytes) {
            self.uploads += 1;
            let (layout, files) =
                upload.locate(ObjectId { partition: 1, log_index: self.uploads, random: 0 }, None);
            for chunk in 0..layout.chunks() {
                let blocks = upload.read_blocks(layout.chunk_blocks(chunk).len() as u32).unwrap();
                let content = self.cache.client().unwrap().seal_chunk(&layout, chunk, &blocks).unwrap();
                self.objects.objects.lock().insert(layout.id.chunk_name(chunk), content);
            }
            self.live.insert(layout.id);
            self.placed.extend(files);
        }
        self.placed = store.stored_files(&self.placed, block_bytes);
        for StoredFile { segment, file, location } in store.files_to_offload(&self.placed, block_bytes) {
            store.offload(segment, &[(file, Arc::new(ObjectFile::new(&self.cache, location)))]).unwrap();
        }
    }

    /// Deletes all objects that nothing holds.
    fn release(&mut self) {
        for id in self.live.extract_if(.., |id| !self.cache.is_held(*id)) {
            self.placed.retain(|file| file.location.object.id != id);
            let prefix = id.chunk_name(0);
            self.objects.objects.lock().retain(|name, _| !name.starts_with(prefix.trim_end_matches('0')));
        }
    }
}

fn use_objects(store: &Store) {
    let remote = Some(RemoteConditions { segment_bytes_max: u64::MAX, is_store_down: false });
    store.replace_conditions(WorkConditions { remote, ..WorkConditions::default() });
}

#[test]
#[ignore = "slow"]
fn random_histories_with_objects_match_the_map() {
    let mut remote_checks = 0;
    for seed in 0..4 {
        let mut history = RandomHistory::new(seed);
        let mut offloader = TestOffloader::new(history.dir.path(), BLOCK_BYTES);
        let mut rng = TestRandom::new(seed);
        for _ in 0..120 {
            if seed % 2 == 0 {
                use_objects(history.store());
            }
            history.step();
            match rng.below(12) {
                0..=3 => offloader.offload(history.store()),
                4 => drop(history.store().restore_files(0, &Progress::new()).unwrap()),
                _ => {}
            }
            offloader.release();
            history.check();
            remote_checks += usize::from(history.store().status().remote_bytes > 0);
        }
        history.store().verify().unwrap();
        while history.store().restore_files(0, &Progress::new()).unwrap() {}
        history.reopen();
        offloader.release();
        history.check();
        assert_eq!(offloader.objects.objects.lock().len(), 0, "seed {seed}");
    }
    assert!(remote_checks > 150, "only {remote_checks} checks have read from the store");
}

fn freeze_rows(store: &Store, index: LogIndex, keys: std::ops::Range<u64>) {
    let mut rng = TestRandom::new(index);
    let records = keys.map(|key| Record::new(Key::Number(key)).vector("a", rng.floats(64)));
    let rows = records.map(|record| StoredRow::from_domain(&record, &store.spec()).unwrap());
    store.upsert(index, rows.collect()).unwrap();
    assert!(store.freeze_with_others(index, machine(index)));
}

/// Writes one segment with clusters and sketches in row order.
fn write_segment(store: &Store, index: LogIndex, keys: std::ops::Range<u64>) {
    freeze_rows(store, index, keys);
    store.seal().unwrap();
    while store.build_graph(&Progress::new()).unwrap() {}
}

fn open_with_clusters(dir: &Path) -> Store {
    let mut spec = test_data::spec(64);
    let index = &mut spec.vectors.get_mut("a").unwrap().index;
    *index = IndexKind::Quantized(*index.hnsw().unwrap(), Quantization::Scalar);
    let (store, _) = Store::open(dir, Arc::new(spec), options()).unwrap();
    use_objects(&store);
    store
}

#[test]
fn searches_of_remote_clusters_load_all_bytes_that_they_read() {
    let dir = tempfile::tempdir().unwrap();
    let mut offloader = TestOffloader::new(dir.path(), 256);
    let store = open_with_clusters(dir.path());
    write_segment(&store, 1, 0..1_500);
    let query = crate::vectors::normalized(&TestRandom::new(9).floats(64)).0;
    let some = FilterMatches::from(Bitset::with_rows(1_500, (0..1_500).step_by(211)));
    // The codes for a repeated filter are packed.
    let filters = crate::filter_cache::FilterCache::new(1_500, 1);
    let rows = || Ok(Bitset::with_rows(1_500, (0..1_500).step_by(7)));
    let [_, repeated] = [(); 2]
        .map(|()| FilterMatches::live(filters.get(&CompiledFilter::All(Vec::new()), rows).unwrap(), None));
    let search = |(method, rows): (Method, Option<&FilterMatches>)| {
        let request = NearestQuery {
            vector: "a",
            query: &query,
            limit: 5,
            method,
            rerank_count: None,
            rows,
            distance_max: f32::INFINITY,
            sums_squares: false,
        };
        objects::reading(|| store.view().segment(0).unwrap().nearest(&request, &mut Stats::default()))
    };
    let methods =
        [Method::Exact, Method::Codes, Method::Clusters { ef: 1_000 }, Method::Clusters { ef: 5_000 }];
    let cases = methods
        .into_iter()
        .flat_map(|method| [(method, None), (method, Some(&some)), (method, Some(&repeated))]);
    let expected: Vec<_> = cases.clone().map(|case| search(case).unwrap()).collect();
    offloader.offload(&store);
    assert!(store.view().segment(0).unwrap().clusters("a").unwrap().is_remote());
    assert_eq!(cases.clone().map(|case| search(case).unwrap()).collect::<Vec<_>>(), expected);
    offloader.objects.objects.lock().clear();
    offloader.cache.evict_unused(1);
    assert!(
        cases
            .into_iter()
            .all(|case| matches!(search(case), Err(Fault::Unavailable(_) | Fault::ObjectStore(_))))
    );
}

#[test]
fn merge_uploads_no_linked_vectors_again_and_a_snapshot_has_only_stubs() {
    let dir = tempfile::tempdir().unwrap();
    let mut offloader = TestOffloader::new(dir.path(), 256);
    let store = open_with_clusters(&dir.path().join("store"));
    let parts = |offloader: &TestOffloader| -> BTreeSet<ObjectId> {
        let parts = offloader.placed.iter().filter(|file| file.file.starts_with("vectors."));
        parts.map(|file| file.location.object.id).collect()
    };
    write_segment(&store, 1, 0..60);
    offloader.offload(&store);
    let before = parts(&offloader);
    // The index of these rows includes the first segment.
    write_segment(&store, 2, 60..120);
    offloader.offload(&store);
    offloader.release();
    assert_eq!(store.view().len(), 1);
    assert!(!before.is_empty() && before.is_subset(&parts(&offloader)));

    let copy = dir.path().join("copy");
    store.link_into(&copy).unwrap();
    let files = flotilla_env::fs::read_tree(&copy).unwrap().files;
    assert!(files.iter().all(|file| !file.contains("vectors.0") || file.ends_with(".object")), "{files:?}");
    let key = Key::Number(70).to_bytes();
    assert_eq!(open_with_clusters(&copy).row_of(&key).unwrap(), store.row_of(&key).unwrap());
}

#[test]
fn follower_replaces_its_own_index_only_for_object_storage() {
    let dir = tempfile::tempdir().unwrap();
    let [leader, follower] = ["leader", "follower"].map(|name| open_with_clusters(&dir.path().join(name)));
    follower.replace_conditions(WorkConditions::default());
    [&leader, &follower].into_iter().for_each(|store| freeze_rows(store, 1, 0..60));
    leader.seal().unwrap();
    adopt(&leader, &follower).unwrap();
    assert!([&leader, &follower].iter().all(|store| store.build_graph(&Progress::new()).unwrap()));
    assert!(follower.has_adopted(&leader.segment_list()));
    use_objects(&follower);
    assert!(!follower.has_adopted(&leader.segment_list()));
    adopt(&leader, &follower).unwrap();
    assert!(follower.view().segment(0).unwrap().clusters("a").is_some());
}
