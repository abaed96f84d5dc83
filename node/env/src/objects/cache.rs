//! The cache of a node: fetches missing blocks in parallel, and evicts others to stay within its size.
//!
//! The cache is empty after a start. Pinned blocks can exceed its size.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use flotilla_meter::{self as meter, ObjectReads};
use flotilla_platform::file::{FileExt as _, disk_space, punch_hole};
use futures::FutureExt as _;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::cached_object::{BlockClaim, BlockPin, CachedObject};
use super::client::ObjectClient;
use super::location::{ObjectId, ObjectLayout};
use super::pins;
use super::store::ObjectError;
use crate::{Fault, task};

/// Default size of a block. A smaller range of a store takes about as long, and costs as much.
pub const BLOCK_BYTES: u32 = 64 << 10;
/// One request reads within an aligned window of this many blocks. A smaller object is read as a whole.
const WINDOW_BLOCKS: u32 = 128;
/// Reads beyond the requested blocks use at most this fraction (1/n) of the cache.
const READ_AHEAD_DIVISOR: u64 = 16;
/// A miss after this number of used blocks counts as a part of a sequential pass.
const SEQUENTIAL_BLOCKS_MIN: u32 = 4;
const READ_AHEAD_BLOCKS_MAX: u32 = 4 * WINDOW_BLOCKS;
/// Limit of the blocks in transit, which are in memory. Each request counts as at least 4.
const BLOCKS_IN_TRANSIT_MAX: usize = 1_024;
const REQUEST_BLOCKS_MIN: u32 = 4;
/// By default, the cache may use this fraction (1/n) of its disk.
const DISK_DIVISOR: u64 = 2;
/// The cache shrinks to keep this fraction (1/n) of its disk free, but at most 8 GiB.
const FREE_DIVISOR: u64 = 10;
const FREE_BYTES_MAX: u64 = 8 << 30;
/// Interval between the checkpoints of a waiting computation.
const WAIT_STEP: Duration = Duration::from_millis(10);
/// Number of steps before a patient reader repeats a failed fetch.
const RETRY_STEPS: usize = 100;
/// Number of steps that other readers wait for a store that may be back after an outage.
const OUTAGE_STEPS_MAX: usize = 100;
const UNAVAILABLE: &str = "the object store is not available";

/// The cache for the stubs below each data folder. The simulator has several in one process.
static MOUNTED: RwLock<Vec<(PathBuf, Weak<ObjectCache>)>> = RwLock::new(Vec::new());
static NEXT_FILE: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Whether this thread has sent requests since it last waited.
    static HAS_NEW_REQUESTS: Cell<bool> = const { Cell::new(false) };
}

/// The settings of a cache.
#[derive(Clone, Debug)]
pub struct CacheOptions {
    /// A folder of its own on a real disk.
    pub dir: PathBuf,
    /// Maximum size in bytes; 0: half of the disk.
    pub bytes_max: u64,
    /// Size of the blocks of new objects, in bytes: a multiple of 4.
    pub block_bytes: u32,
}

/// The result of [`ObjectCache::check_chunk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkCheck {
    /// The store has returned all of its blocks.
    Intact,
    /// It was missing or damaged, and was written again.
    Restored,
}

/// See the module.
#[derive(Debug)]
pub struct ObjectCache {
    options: CacheOptions,
    /// Runs the fetches. Without it, as in the simulator, the store must answer reads at once.
    runtime: Option<Handle>,
    client: OnceLock<ObjectClient>,
    objects: Mutex<BTreeMap<ObjectId, Weak<CachedObject>>>,
    /// The present blocks, in the order in which eviction visits them.
    queue: Mutex<VecDeque<(Arc<CachedObject>, u32)>>,
    used_bytes: AtomicU64,
    capacity: OnceLock<u64>,
    in_transit: Semaphore,
    hits: AtomicU64,
    misses: AtomicU64,
}

impl ObjectCache {
    /// Creates the cache for all stubs below `root`, and removes the files of a former process.
    pub fn mount(root: &Path, options: CacheOptions) -> Arc<ObjectCache> {
        let entries = std::fs::read_dir(&options.dir).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| entry.file_name().to_string_lossy().parse::<u64>().is_ok()) {
            if let Err(error) = std::fs::remove_file(entry.path()) {
                tracing::warn!(file = %entry.path().display(), %error, "cannot remove a file of the cache");
            }
        }
        let cache = Arc::new(ObjectCache {
            options,
            runtime: Handle::try_current().ok().filter(|_| !task::is_simulated()),
            client: OnceLock::new(),
            objects: Mutex::default(),
            queue: Mutex::default(),
            used_bytes: AtomicU64::new(0),
            capacity: OnceLock::new(),
            in_transit: Semaphore::new(BLOCKS_IN_TRANSIT_MAX),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        });
        let mut mounted = MOUNTED.write();
        mounted.retain(|(other, cache)| other != root && cache.strong_count() > 0);
        mounted.push((root.to_owned(), Arc::downgrade(&cache)));
        cache
    }

    /// Returns the cache for a path.
    pub fn of(path: &Path) -> Option<Arc<ObjectCache>> {
        MOUNTED
            .read()
            .iter()
            .filter(|(root, _)| path.starts_with(root))
            .find_map(|(_, cache)| cache.upgrade())
    }

    /// Whether the folder of the cache exists, so that a former process has used a store.
    pub fn was_used(&self) -> bool {
        self.options.dir.is_dir()
    }

    /// Sets the store. Ignores further calls.
    ///
    /// # Errors
    /// If the folder cannot be written, or its file system cannot free parts of a file.
    pub fn connect(&self, client: ObjectClient) -> io::Result<()> {
        flotilla_platform::private::create_dir_all(&self.options.dir)?;
        let path = self.options.dir.join("probe");
        let freed = std::fs::File::create(&path).and_then(|file| punch_hole(&file, 0, 1));
        let _ = std::fs::remove_file(&path);
        freed?;
        self.client.get_or_init(|| client);
        Ok(())
    }

    /// Returns `None` before [`ObjectCache::connect`].
    pub fn client(&self) -> Option<&ObjectClient> {
        self.client.get()
    }

    fn connected_client(&self) -> Result<&ObjectClient, ObjectError> {
        self.client().ok_or_else(|| ObjectError::Unavailable("this node has no object store yet".to_owned()))
    }

    /// Size of the blocks of new objects, in bytes.
    pub fn block_bytes(&self) -> u32 {
        self.options.block_bytes
    }

    /// Returns the size of the present blocks in bytes, the number of loads that needed no request, and the
    /// number of the others.
    pub fn stats(&self) -> [u64; 3] {
        [&self.used_bytes, &self.hits, &self.misses].map(|counter| counter.load(Ordering::Relaxed))
    }

    /// Whether a file of the object is open on this node.
    pub fn is_held(&self, id: ObjectId) -> bool {
        let object = self.objects.lock().get(&id).and_then(Weak::upgrade);
        object.is_some_and(|object| object.holders.load(Ordering::SeqCst) > 0)
    }

    pub(super) fn object(&self, layout: &ObjectLayout) -> Arc<CachedObject> {
        let mut objects = self.objects.lock();
        let entry = objects.entry(layout.id).or_default();
        entry.upgrade().filter(|object| object.layout == *layout).unwrap_or_else(|| {
            let path = self.options.dir.join(NEXT_FILE.fetch_add(1, Ordering::Relaxed).to_string());
            let object = Arc::new(CachedObject::new(layout.clone(), path));
            *entry = Arc::downgrade(&object);
            object
        })
    }

    /// Returns the free and the total bytes of the disk. The simulator must not depend on a real one.
    fn disk_space(&self) -> Option<(u64, u64)> {
        let disk = disk_space(&self.options.dir).ok().filter(|_| !task::is_simulated())?;
        Some((disk.free_bytes, disk.total_bytes))
    }

    fn capacity(&self) -> u64 {
        *self.capacity.get_or_init(|| match self.options.bytes_max {
            0 => self.disk_space().map_or(u64::MAX, |(_, total)| total / DISK_DIVISOR),
            bytes => bytes,
        })
    }

    /// Returns the bytes to evict before this many are added.
    pub(super) fn excess_bytes(&self, added: u64) -> u64 {
        let lacking = self.disk_space().map_or(0, |(free, total)| {
            ((total / FREE_DIVISOR).min(FREE_BYTES_MAX) + added).saturating_sub(free)
        });
        (self.used_bytes.load(Ordering::Relaxed) + added).saturating_sub(self.capacity()).max(lacking)
    }

    fn make_room(&self, added: u64) {
        let mut excess = self.excess_bytes(added);
        let mut victims = Vec::new();
        let mut queue = self.queue.lock();
        // The first round can clear the marks of all blocks.
        for _ in 0..2 * queue.len() {
            let Some((object, block)) = queue.pop_front_if(|_| excess > 0) else { break };
            if object.claim_present(block, true) {
                excess = excess.saturating_sub(object.layout.bytes_of(1));
                victims.push((object, block));
            } else {
                queue.push_back((object, block));
            }
        }
        drop(queue);
        self.free(&victims);
    }

    fn free(&self, victims: &[(Arc<CachedObject>, u32)]) {
        for run in victims.chunk_by(|a, b| Arc::ptr_eq(&a.0, &b.0) && a.1 + 1 == b.1) {
            let (object, first) = &run[0];
            object.free(*first..first + run.len() as u32);
            self.used_bytes.fetch_sub(object.layout.bytes_of(run.len() as u32), Ordering::Relaxed);
        }
    }

    /// Returns the partitions with open files or cached blocks.
    pub fn partitions(&self) -> BTreeSet<u64> {
        self.objects.lock().keys().map(|id| id.partition).collect()
    }

    /// Evicts the objects of a partition that have no open file. They may contain deleted records.
    pub fn evict_unused(&self, partition: u64) {
        let first = ObjectId { partition, log_index: 0, random: 0 };
        let last = ObjectId { partition, log_index: u64::MAX, random: u64::MAX };
        let is_unused = |object: &CachedObject| {
            object.layout.id.partition == partition && object.holders.load(Ordering::SeqCst) == 0
        };
        let mut objects = self.objects.lock();
        objects.extract_if(first..=last, |_, object| object.strong_count() == 0).for_each(drop);
        if !objects
            .range(first..=last)
            .filter_map(|(_, object)| object.upgrade())
            .any(|object| is_unused(&object))
        {
            return;
        }
        drop(objects);
        let mut victims = Vec::new();
        self.queue.lock().retain(|(object, block)| {
            let is_evicted = is_unused(object) && object.claim_present(*block, false);
            victims.extend(is_evicted.then(|| (object.clone(), *block)));
            !is_evicted
        });
        self.free(&victims);
    }

    /// Writes the claimed blocks from `content`, which starts at the block `first`.
    pub(super) fn insert(
        &self,
        claim: BlockClaim,
        first: u32,
        content: &[u8],
        is_fetched: bool,
    ) -> io::Result<()> {
        let object = claim.object.clone();
        let bytes = object.layout.bytes_of(claim.blocks.len() as u32);
        self.make_room(bytes);
        if let Err(error) = claim.write(first, content) {
            let dir = self.options.dir.display();
            claim.fail(Fault::Unavailable(format!("cannot write the cache in {dir}: {error}")));
            return Err(error);
        }
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        let blocks = claim.complete(is_fetched);
        self.queue.lock().extend(blocks.into_iter().map(|block| (object.clone(), block)));
        Ok(())
    }

    /// Starts to fetch those of the blocks that are absent. Returns whether all of them are present.
    pub(super) fn request(self: &Arc<Self>, object: &Arc<CachedObject>, blocks: Range<u32>) -> bool {
        if object.contains(&blocks) {
            return true;
        }
        let Range { mut start, end } = if self.is_small(object) { 0..object.layout.blocks } else { blocks };
        while start < end {
            let window = start..end.min((start + 1).next_multiple_of(WINDOW_BLOCKS));
            start = window.end;
            if let Some(claim) = BlockClaim::of_absent(object, window) {
                let bytes = object.layout.bytes_of(claim.span().len() as u32);
                meter::count_object_reads(ObjectReads { requests: 1, bytes, ..ObjectReads::default() });
                HAS_NEW_REQUESTS.set(true);
                self.fetch(claim);
            }
        }
        false
    }

    /// Whether one request fetches the whole object.
    pub(super) fn is_small(&self, object: &CachedObject) -> bool {
        object.layout.blocks <= WINDOW_BLOCKS.min(self.read_ahead_blocks_max(object))
    }

    fn read_ahead_blocks_max(&self, object: &CachedObject) -> u32 {
        let blocks = self.capacity() / READ_AHEAD_DIVISOR / object.layout.bytes_of(1);
        blocks.min(READ_AHEAD_BLOCKS_MAX.into()) as u32
    }

    fn fetch(self: &Arc<Self>, claim: BlockClaim) {
        let Some(runtime) = &self.runtime else {
            let get = async { self.connected_client()?.get_blocks(&claim.object.layout, claim.span()).await };
            let late = || Err(ObjectError::Unavailable("the store has not answered at once".to_owned()));
            let response = get.now_or_never().unwrap_or_else(late);
            return self.receive(claim, response);
        };
        let cache = self.clone();
        runtime.spawn(async move {
            let span = claim.span();
            let _permits = cache.in_transit.acquire_many(REQUEST_BLOCKS_MIN.max(span.len() as u32)).await;
            let is_short = span.len() <= REQUEST_BLOCKS_MIN as usize;
            let response =
                async { cache.connected_client()?.get_hedged(&claim.object.layout, span).await }.await;
            if is_short {
                return cache.receive(claim, response);
            }
            let receiver = cache.clone();
            // If the work is lost, the readers fetch the blocks again.
            let _ = task::spawn_cpu(move || receiver.receive(claim, response)).await;
        });
    }

    fn receive(&self, claim: BlockClaim, response: Result<Bytes, ObjectError>) {
        let span = claim.span();
        let layout = &claim.object.layout;
        match self.connected_client().and_then(|client| client.open_blocks(layout, span.clone(), response)) {
            // After an error, the claim has passed its reason to the readers.
            Ok(content) => _ = self.insert(claim, span.start, &content, true),
            Err(error @ (ObjectError::Missing(_) | ObjectError::Damaged(_))) => {
                let advice = "`flotilla verify --deep` restores it if a cache has it";
                claim.fail(Fault::ObjectStore(format!("{error}; {advice}")));
            }
            Err(error) => claim.fail(Fault::Unavailable(format!("{UNAVAILABLE}: {error}"))),
        }
    }

    /// Makes the blocks present, and returns their pin. A sequential pass reads ahead up to the block `end`.
    pub(super) fn load(
        self: &Arc<Self>,
        object: &Arc<CachedObject>,
        blocks: Range<u32>,
        end: u32,
    ) -> Result<BlockPin, Fault> {
        let pin = BlockPin::new(object, blocks.clone());
        if !object.contains(&blocks) {
            let run = object.read_before(blocks.start, self.read_ahead_blocks_max(object));
            let ahead = if run >= SEQUENTIAL_BLOCKS_MIN { run } else { 0 };
            self.request(object, blocks.start..end.min(blocks.end + ahead));
            // An earlier computation on this thread may have ended without a wait.
            if HAS_NEW_REQUESTS.take() && meter::usage().objects.requests > 0 {
                meter::count_object_reads(ObjectReads { round_trips: 1, ..ObjectReads::default() });
            }
            self.wait(object, &blocks)?;
        }
        if object.mark_read(&blocks) {
            self.misses.fetch_add(1, Ordering::Relaxed);
        } else {
            self.hits.fetch_add(1, Ordering::Relaxed);
            meter::count_object_reads(ObjectReads { cache_hits: 1, ..ObjectReads::default() });
        }
        Ok(pin)
    }

    /// Waits until pinned blocks are present. Fails after a second fetch, because the first one may have
    /// started long before.
    fn wait(self: &Arc<Self>, object: &Arc<CachedObject>, blocks: &Range<u32>) -> Result<(), Fault> {
        let failures = object.failures();
        let mut has_retried = false;
        loop {
            if self.runtime.is_some() {
                // This ends an attempt to compute on a thread of the runtime.
                meter::wait();
                task::block_in_place(|| self.wait_for_claims(object, blocks))?;
            }
            if object.contains(blocks) {
                // The computation needs a core again.
                meter::checkpoint();
                return Ok(());
            }
            if has_retried && object.failures() > failures {
                if !pins::is_patient() {
                    return self.check_outage(false).and(Err(object.last_failure()));
                }
                tracing::warn!(reason = %object.last_failure(), "a write waits for the object store");
                self.pause_before_retry();
            }
            has_retried = true;
            self.request(object, blocks.clone());
        }
    }

    /// During an outage, it does not wait for the fetches: the reader would keep its thread and its permit
    /// from reads of other data. The fetches continue, and the first success ends the outage.
    fn wait_for_claims(&self, object: &CachedObject, blocks: &Range<u32>) -> Result<(), Fault> {
        let mut steps = 0;
        while object.wait_for_claims(blocks, WAIT_STEP) {
            meter::wait();
            steps += 1;
            if !pins::is_patient() {
                self.check_outage(steps >= OUTAGE_STEPS_MAX)?;
            }
        }
        Ok(())
    }

    /// Fails during a confirmed outage of the store, or with `is_overdue` during any.
    pub fn check_outage(&self, is_overdue: bool) -> Result<(), Fault> {
        match self.client().and_then(ObjectClient::outage).filter(|outage| outage.is_confirmed || is_overdue)
        {
            Some(outage) => Err(Fault::ObjectStore(format!("{UNAVAILABLE}: {}", outage.reason))),
            None => Ok(()),
        }
    }

    fn pause_before_retry(&self) {
        if self.runtime.is_some() {
            task::block_in_place(|| {
                for _ in 0..RETRY_STEPS {
                    std::thread::sleep(WAIT_STEP);
                    meter::wait();
                }
            });
        }
    }

    /// Reads a whole chunk from the store. If it is missing or damaged, writes it again from the cache.
    ///
    /// # Errors
    /// [`ObjectError::Missing`] or [`ObjectError::Damaged`] if the cache lacks one of its blocks.
    pub async fn check_chunk(
        self: &Arc<Self>,
        layout: &ObjectLayout,
        chunk: u32,
    ) -> Result<ChunkCheck, ObjectError> {
        let client = self.connected_client()?;
        let blocks = layout.chunk_blocks(chunk);
        let response = client.get_blocks(layout, blocks.clone()).await;
        let cache = self.clone();
        let pin = BlockPin::new(&self.object(layout), blocks);
        let replacement = task::spawn_cpu(move || {
            let BlockPin { object, blocks } = &pin;
            let client = cache.connected_client()?;
            match client.open_blocks(&object.layout, blocks.clone(), response) {
                Err(ObjectError::Missing(_) | ObjectError::Damaged(_)) if object.contains(blocks) => {
                    let mut content = vec![0; object.layout.bytes_of(blocks.len() as u32) as usize];
                    let offset = object.layout.bytes_of(blocks.start);
                    let read = object.open().and_then(|file| file.read_exact_at(&mut content, offset));
                    read.map_err(|error| {
                        ObjectError::Unavailable(format!("cannot read the cache: {error}"))
                    })?;
                    client.seal_chunk(&object.layout, chunk, &content).map(Some)
                }
                opened => opened.map(|_| None),
            }
        });
        let replacement = replacement.await.map_err(|lost| ObjectError::Unavailable(lost.to_string()))?;
        let Some(content) = replacement? else { return Ok(ChunkCheck::Intact) };
        client.restore(&layout.id.chunk_name(chunk), content).await?;
        Ok(ChunkCheck::Restored)
    }
}
