//! Tests of the cache with a store in memory.

// The cache of objects requires Linux.
#![cfg(target_os = "linux")]

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use flotilla_meter as meter;
use futures::FutureExt as _;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::{Fault, SegmentFile, fs};

const BLOCK: usize = 4_096;
const BLOCKS: usize = 300;
const LEN: usize = BLOCKS * BLOCK - 100;
/// The first and the last block are local.
const REMOTE: Range<u64> = 10..LEN as u64 - 10;

/// One file that is in the store, and its stub.
struct Fixture {
    dir: tempfile::TempDir,
    cache: Arc<ObjectCache>,
    content: Vec<u8>,
    layout: ObjectLayout,
}

impl Fixture {
    fn new(store: Arc<dyn ObjectStore>, cache_blocks: usize, key: Option<&str>) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let bytes_max = (cache_blocks * BLOCK) as u64;
        let options = CacheOptions { dir: dir.path().join("cache"), bytes_max, block_bytes: BLOCK as u32 };
        let cache = ObjectCache::mount(dir.path(), options);
        cache.connect(ObjectClient::new(store, Box::new(|_| Ok(ObjectKey::from([7; 32]))))).unwrap();
        // No byte is zero, so a read of an absent block cannot succeed by chance.
        let content: Vec<u8> = (0..LEN).map(|position| (position % 251) as u8 + 1).collect();
        let id = ObjectId { partition: 1, log_index: 2, random: 3 };
        let layout =
            ObjectLayout { id, blocks: BLOCKS as u32, block_bytes: BLOCK as u32, key: key.map(Into::into) };
        let fixture = Fixture { dir, cache, content, layout };
        let client = fixture.cache.client().unwrap();
        let padded = [&fixture.content[..], &[0; 100]].concat();
        for (chunk, blocks) in (0..).zip(padded.chunks(256 * BLOCK)) {
            let sealed = client.seal_chunk(&fixture.layout, chunk, blocks).unwrap();
            client.put(&id.chunk_name(chunk), sealed).now_or_never().unwrap().unwrap();
        }
        fs::write_atomic(&fixture.path(), &fixture.content).unwrap();
        fixture.object().write_stub(&fixture.path(), std::slice::from_ref(&REMOTE)).unwrap();
        fs::remove_file(&fixture.path()).unwrap();
        fixture
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("file")
    }

    fn object(&self) -> ObjectFile {
        let crc = crc32fast::hash(&self.content);
        ObjectFile::new(
            &self.cache,
            FileLocation { object: self.layout.clone(), first_block: 0, len: LEN as u64, crc },
        )
    }

    fn open(&self) -> SegmentFile {
        SegmentFile::open(&self.path()).unwrap()
    }

    fn check(&self, file: &SegmentFile, range: Range<usize>) -> Result<(), Fault> {
        reading(|| {
            file.load_or_stop(range.clone());
            assert!(file[range.clone()] == self.content[range.clone()], "bytes {range:?} differ");
            Ok(())
        })
    }

    fn cached_blocks(&self) -> usize {
        self.cache.stats()[0] as usize / BLOCK
    }
}

#[test]
fn local_blocks_need_no_store() {
    let store = Arc::new(MemoryStore::default());
    let fixture = Fixture::new(store.clone(), 20, None);
    store.objects.lock().clear();
    let file = fixture.open();
    assert_eq!((file.len(), &file[..BLOCK]), (LEN, &fixture.content[..BLOCK]));
    assert_eq!(file[LEN - 10..], fixture.content[LEN - 10..]);
    let error = fixture.check(&file, BLOCK..BLOCK + 1).unwrap_err().to_string();
    assert!(error.contains("partitions/1/2-0000000000000003.0 is missing"), "{error}");
}

#[test]
fn pinned_blocks_stay_while_others_pass_through_the_cache() {
    let fixture = Fixture::new(Arc::new(MemoryStore::default()), 20, None);
    let file = fixture.open();
    pinned(|| {
        let kept = 5 * BLOCK..8 * BLOCK;
        file.load(kept.clone()).unwrap();
        for start in (0..LEN).step_by(BLOCK / 2) {
            fixture.check(&file, start..LEN.min(start + BLOCK)).unwrap();
            assert!(fixture.cached_blocks() <= 20);
        }
        assert!(file[kept.clone()] == fixture.content[kept]);
    });
    let on_disk = fs::read_dir(&fixture.dir.path().join("cache")).unwrap();
    let bytes = fs::info(&fixture.dir.path().join("cache").join(&on_disk[0])).unwrap().allocated_bytes;
    assert!(bytes <= 24 * BLOCK as u64, "{bytes} bytes remain after the eviction");
    drop(file);
    fixture.cache.evict_unused(1);
    assert_eq!(
        (fixture.cached_blocks(), fs::read_dir(&fixture.dir.path().join("cache")).unwrap()),
        (0, vec![])
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_readers_of_a_small_cache_get_the_content() {
    let fixture = Fixture::new(Arc::new(MemoryStore::default()), 16, Some("tenant"));
    let file = fixture.open();
    let read = |seed| {
        let mut rng = SmallRng::seed_from_u64(seed);
        for _ in 0..400 {
            let start = rng.random_range(0..40 * BLOCK);
            fixture.check(&file, start..start + rng.random_range(1..4 * BLOCK)).unwrap();
        }
    };
    let read = &read;
    tokio::task::block_in_place(|| {
        std::thread::scope(|threads| (0..4).for_each(|seed| _ = threads.spawn(move || read(seed))));
    });
    assert!(fixture.cached_blocks() <= 16 + 4 * 5, "only pins can exceed the size");
    assert_eq!(
        meter::within(usize::MAX / 2, || fixture.check(&file, 200 * BLOCK..201 * BLOCK).is_ok()),
        None
    );
}

#[test]
fn changed_and_exchanged_blocks_are_rejected() {
    for key in [None, Some("tenant")] {
        let store = Arc::new(MemoryStore::default());
        let fixture = Fixture::new(store.clone(), 20, key);
        let name = fixture.layout.id.chunk_name(0);
        let mut stored = store.objects.lock()[&name].to_vec();
        assert_eq!(stored.starts_with(&fixture.content[..BLOCK]), key.is_none());
        let stored_block = BLOCK + 16;
        stored[10 * stored_block + 7] ^= 1;
        stored.copy_within(30 * stored_block..31 * stored_block, 20 * stored_block);
        stored.truncate(41 * stored_block - 1);
        store.objects.lock().insert(name, stored.into());
        let file = fixture.open();
        let results =
            [10, 20, 30, 40].map(|block| fixture.check(&file, block * BLOCK..block * BLOCK + 1).is_ok());
        assert_eq!(results, [false, false, true, false]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_chunk_is_restored_only_from_a_complete_cache() {
    let store = Arc::new(MemoryStore::default());
    let fixture = Fixture::new(store.clone(), 2 * BLOCKS, Some("tenant"));
    let file = fixture.open();
    fixture.check(&file, 256 * BLOCK..LEN).unwrap();
    let intact = std::mem::take(&mut *store.objects.lock());
    let check = |chunk| fixture.cache.check_chunk(&fixture.layout, chunk);
    assert_eq!(check(0).await, Err(ObjectError::Missing(fixture.layout.id.chunk_name(0))));
    assert_eq!((check(1).await, check(1).await), (Ok(ChunkCheck::Restored), Ok(ChunkCheck::Intact)));
    assert_eq!(store.objects.lock().last_key_value(), intact.last_key_value());
}

/// Never answers its first read.
#[derive(Debug, Default)]
struct StallingStore(MemoryStore, AtomicUsize);

impl ObjectStore for StallingStore {
    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> ObjectResult<'a, ()> {
        self.0.put(name, content)
    }

    fn get<'a>(&'a self, name: &'a str, range: Range<u64>) -> ObjectResult<'a, Bytes> {
        if self.1.fetch_add(1, Ordering::SeqCst) == 0 {
            std::future::pending().boxed()
        } else {
            self.0.get(name, range)
        }
    }

    fn list<'a>(&'a self, folder: &'a str) -> ObjectResult<'a, Vec<String>> {
        self.0.list(folder)
    }

    fn delete(&self, names: Vec<String>) -> ObjectResult<'_, ()> {
        self.0.delete(names)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_read_is_hedged() {
    let fixture = Fixture::new(Arc::new(StallingStore::default()), 20, None);
    fixture.check(&fixture.open(), BLOCK..2 * BLOCK).unwrap();
    assert_eq!(fixture.cache.client().unwrap().counters().hedged.load(Ordering::SeqCst), 1);
}

#[test]
fn stub_is_written_only_for_equal_content_and_downloads_it_again() {
    let fixture = Fixture::new(Arc::new(MemoryStore::default()), 20, None);
    fixture.object().download(&fixture.path(), &|| Ok(())).unwrap();
    assert!(fs::read(&fixture.path()).unwrap() == fixture.content && fixture.open().remote().is_none());
    fs::write_atomic(&fixture.path(), &vec![0; LEN]).unwrap();
    assert!(matches!(fixture.object().write_stub(&fixture.path(), &[]), Err(Fault::Damaged { .. })));
    let intact = fs::read(&stub_path(&fixture.path())).unwrap();
    for position in [0, 9, 25, intact.len() / 2, intact.len() - 1] {
        let mut damaged = intact.clone();
        damaged[position] ^= 1;
        fs::write_atomic(&stub_path(&fixture.path()), &damaged).unwrap();
        assert!(
            matches!(ObjectFile::verify_stub(&fixture.path()), Err(Fault::Damaged { .. })),
            "byte {position}"
        );
    }
}

#[test]
fn wrapped_key_opens_only_with_its_master_key_and_name() {
    let [master, other] = [1, 2].map(|byte| ObjectKey::from([byte; 32]));
    let wrapped = master.wrap("a", &ObjectKey::random()).unwrap();
    assert!(master.wrapped_test()(&wrapped) && !other.wrapped_test()(&wrapped));
    let opens =
        [(&master, "a"), (&master, "b"), (&other, "a")].map(|(key, name)| key.open_wrapped(name, &wrapped));
    assert_eq!(opens.map(|key| key.is_some()), [true, false, false]);
}
