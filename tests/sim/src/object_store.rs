//! An object store that delays, reorders and fails calls, and the invariants of its objects.
//!
//! A write or a deletion takes effect at its own time, also if its caller has received an error or has died.
//! A read can fail, be damaged, or be late. A computation of the simulator cannot wait, so a late read fails
//! it.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_node::env::objects::{MemoryStore, ObjectError, ObjectId, ObjectKey, ObjectResult, ObjectStore};
use flotilla_node::objects::{Options, StoreOpener};
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::system_calls::next_below;

/// In each period of this length, the store is down or not.
const PERIOD_MS: u64 = 600;
const DELAY_MS_MAX: u64 = 60;
/// The delay of a call that has timed out.
const LATE_DELAY_MS_MAX: u64 = 2_500;

#[derive(Debug)]
enum Change {
    Put(String, Bytes),
    Delete(Vec<String>),
}

#[derive(Debug, Default)]
struct Conditions {
    now_ms: u64,
    has_faults: bool,
    is_down: bool,
    /// Each change with the time of its effect, and its waiting caller.
    pending: Vec<(u64, Change, Option<oneshot::Sender<()>>)>,
    deleted: u64,
}

impl Conditions {
    /// Even an outage lets some calls pass, because a state machine repeats its reads without a pause.
    fn fails(&self) -> bool {
        self.has_faults && next_below(100) < if self.is_down { 90 } else { 3 }
    }
}

/// See the module. Clones share the objects.
#[derive(Clone, Debug, Default)]
pub struct SimulatedStore {
    content: Arc<MemoryStore>,
    conditions: Arc<Mutex<Conditions>>,
}

fn failure() -> ObjectError {
    ObjectError::Unavailable("the simulated store has failed".to_owned())
}

fn object_of(name: &str) -> Option<ObjectId> {
    let [_, partition, chunk] = name.split('/').collect::<Vec<_>>()[..] else { return None };
    ObjectId::of_chunk(partition.parse().ok()?, chunk)
}

/// Returns the real folder for the caches of this process.
pub fn cache_folder() -> PathBuf {
    std::env::temp_dir().join(format!("flotilla-sim-{}", std::process::id()))
}

impl SimulatedStore {
    /// Returns the settings of a member. Blocks and cache are so small that most reads need the store.
    pub fn options(&self, member: &str, is_encrypted: bool) -> Options {
        let cache_dir = cache_folder().join(member);
        // With this folder, a new node also starts during an outage.
        let _ = std::fs::create_dir_all(&cache_dir);
        Options {
            url: Some("simulated".to_owned()),
            opener: Some(Arc::new(self.clone())),
            master_keys: Vec::from_iter(is_encrypted.then(|| ObjectKey::from([1; 32]))),
            cache_bytes: 16 << 10,
            cache_dir: Some(cache_dir),
            block_bytes: 64,
            interval: Duration::from_millis(200),
        }
    }

    /// Applies the changes that are due. Returns the deleted objects.
    pub fn step(&self, now: Duration, has_faults: bool) -> Vec<ObjectId> {
        let mut conditions = self.conditions.lock();
        let now_ms = now.as_millis() as u64;
        if now_ms / PERIOD_MS != conditions.now_ms / PERIOD_MS {
            conditions.is_down = next_below(5) == 0;
        }
        conditions.now_ms = now_ms;
        conditions.has_faults = has_faults;
        let mut objects = self.content.objects.lock();
        let mut deleted = Vec::new();
        for (_, change, caller) in conditions.pending.extract_if(.., |(due_ms, ..)| *due_ms <= now_ms) {
            match change {
                Change::Put(name, content) => drop(objects.insert(name, content)),
                Change::Delete(names) => {
                    let existing = names.iter().filter(|name| objects.remove(*name).is_some());
                    deleted.extend(existing.filter_map(|name| object_of(name)));
                }
            }
            caller.into_iter().for_each(|caller| _ = caller.send(()));
        }
        conditions.deleted += deleted.len() as u64;
        deleted
    }

    /// Returns the objects with a chunk in the store, or on its way there.
    pub fn objects(&self) -> BTreeSet<ObjectId> {
        let conditions = self.conditions.lock();
        let arriving = conditions.pending.iter().filter_map(|(_, change, _)| match change {
            Change::Put(name, _) => object_of(name),
            Change::Delete(_) => None,
        });
        self.content.objects.lock().keys().filter_map(|name| object_of(name)).chain(arriving).collect()
    }

    /// Returns the number of chunks that were deleted so far.
    pub fn deleted_chunks(&self) -> u64 {
        self.conditions.lock().deleted
    }

    fn change(&self, change: Change) -> ObjectResult<'_, ()> {
        let mut conditions = self.conditions.lock();
        let (sender, applied) = oneshot::channel();
        if !conditions.fails() {
            let due_ms = conditions.now_ms + next_below(DELAY_MS_MAX);
            conditions.pending.push((due_ms, change, Some(sender)));
        } else if next_below(2) == 0 {
            let due_ms = conditions.now_ms + next_below(LATE_DELAY_MS_MAX);
            conditions.pending.push((due_ms, change, None));
        }
        applied.map(|result| result.map_err(|_| failure())).boxed()
    }
}

impl StoreOpener for SimulatedStore {
    fn open(&self, _: &str) -> Result<Arc<dyn ObjectStore>, String> {
        Ok(Arc::new(self.clone()))
    }
}

impl ObjectStore for SimulatedStore {
    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> ObjectResult<'a, ()> {
        self.change(Change::Put(name.to_owned(), content))
    }

    fn get<'a>(&'a self, name: &'a str, range: Range<u64>) -> ObjectResult<'a, Bytes> {
        let conditions = self.conditions.lock();
        if conditions.fails() {
            return std::future::ready(Err(failure())).boxed();
        }
        let is_flipped = conditions.has_faults && next_below(100) == 0;
        let is_late = conditions.has_faults && next_below(20) == 0;
        Box::pin(async move {
            let mut bytes = self.content.get(name, range).await?.to_vec();
            if is_late {
                tokio::time::sleep(Duration::from_millis(1 + next_below(LATE_DELAY_MS_MAX))).await;
            }
            if is_flipped && !bytes.is_empty() {
                let position = next_below(bytes.len() as u64) as usize;
                bytes[position] ^= 1;
            }
            Ok(bytes.into())
        })
    }

    /// The names are outdated when they arrive.
    fn list<'a>(&'a self, folder: &'a str) -> ObjectResult<'a, Vec<String>> {
        let fails = self.conditions.lock().fails();
        Box::pin(async move {
            let names = self.content.list(folder).await;
            tokio::time::sleep(Duration::from_millis(next_below(DELAY_MS_MAX))).await;
            if fails { Err(failure()) } else { names }
        })
    }

    fn delete(&self, names: Vec<String>) -> ObjectResult<'_, ()> {
        self.change(Change::Delete(names))
    }
}
