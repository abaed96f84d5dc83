//! Reads and writes the blocks of objects, and counts all calls to the store.
//!
//! A read that takes three times as long as usual is sent a second time, and the first answer counts (hedged
//! requests: Dean & Barroso, "The Tail at Scale", CACM 2013).

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::block_cipher::{BlockCipher, ObjectKey, TAG_BYTES};
use super::location::{CHUNK_BLOCKS, ObjectLayout};
use super::store::{ObjectError, ObjectResult, ObjectStore};
use crate::clock::{self, Instant};

const HEDGE_FACTOR: u32 = 3;
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(20);
/// At most this fraction (1/n) of the requests are hedges, so that they cannot overload a slow store.
const HEDGE_DIVISOR: u64 = 20;
/// The usual speed of one response, in bytes per microsecond.
const BYTES_PER_MICROSECOND: u64 = 50;
const INITIAL_LATENCY_MICROS: u64 = 100_000;
/// A missing or damaged object is reported for this time after its last read.
const DAMAGE_REPORT_TIME: Duration = Duration::from_secs(600);
/// The store is down if all calls have failed for this time.
const OUTAGE_TIME_MIN: Duration = Duration::from_secs(2);
/// For this time after a failed call, an outage is assumed to continue.
const OUTAGE_EVIDENCE_TIME: Duration = Duration::from_secs(2);

/// Returns the key with a name, or the reason why it is not available.
pub type KeyLookup = Box<dyn Fn(&str) -> Result<ObjectKey, String> + Send + Sync>;

/// Totals since the start of the node.
#[derive(Debug, Default)]
pub struct ObjectCounters {
    /// Calls that the store has answered.
    pub succeeded: AtomicU64,
    /// Calls that have failed after their retries.
    pub failed: AtomicU64,
    /// Reads that were sent a second time.
    pub hedged: AtomicU64,
    /// Size of the responses, in bytes.
    pub read_bytes: AtomicU64,
    /// Size of the uploads, in bytes.
    pub written_bytes: AtomicU64,
    /// Reads and checks that have found a missing or damaged chunk.
    pub damaged: AtomicU64,
    /// Chunks that were written again from the cache.
    pub restored: AtomicU64,
}

/// The connection of a node to its store.
pub struct ObjectClient {
    store: Arc<dyn ObjectStore>,
    keys: KeyLookup,
    counters: ObjectCounters,
    health: Mutex<StoreHealth>,
    /// The last read that has found a missing or damaged chunk.
    damage: Mutex<Option<(Instant, ObjectError)>>,
    /// Moving average of the duration of reads.
    latency_micros: AtomicU64,
}

#[derive(Default)]
struct StoreHealth {
    answered_at: Option<Instant>,
    /// The calls since the last useful answer.
    failures: Option<FailedCalls>,
}

struct FailedCalls {
    first_start: Instant,
    last_end: Instant,
    last_error: String,
}

/// A store that has failed in all calls for some time.
pub(super) struct StoreOutage {
    pub reason: String,
    /// Whether a call has just confirmed it. Otherwise the store may be back.
    pub is_confirmed: bool,
}

impl fmt::Debug for ObjectClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

impl ObjectClient {
    /// Makes no call.
    pub fn new(store: Arc<dyn ObjectStore>, keys: KeyLookup) -> ObjectClient {
        let latency_micros = AtomicU64::new(INITIAL_LATENCY_MICROS);
        ObjectClient {
            store,
            keys,
            counters: ObjectCounters::default(),
            health: Mutex::default(),
            damage: Mutex::default(),
            latency_micros,
        }
    }

    /// Returns the totals of all calls.
    pub fn counters(&self) -> &ObjectCounters {
        &self.counters
    }

    /// Whether the last call has received no useful answer.
    pub fn is_failing(&self) -> bool {
        self.health.lock().failures.is_some()
    }

    pub(super) fn outage(&self) -> Option<StoreOutage> {
        let health = self.health.lock();
        let calls =
            health.failures.as_ref().filter(|calls| calls.last_end - calls.first_start >= OUTAGE_TIME_MIN)?;
        let is_confirmed = calls.last_end.elapsed() < OUTAGE_EVIDENCE_TIME;
        Some(StoreOutage { reason: calls.last_error.clone(), is_confirmed })
    }

    /// Returns why the last call has failed, or else the error of a recent read of a lost chunk.
    pub fn recent_error(&self) -> Option<String> {
        let damage = self.damage.lock().clone().filter(|(at, _)| at.elapsed() < DAMAGE_REPORT_TIME);
        let failure = self.health.lock().failures.as_ref().map(|calls| calls.last_error.clone());
        failure.or(damage.map(|(_, error)| error.to_string()))
    }

    async fn counted<T>(&self, call: ObjectResult<'_, T>) -> Result<T, ObjectError> {
        let started = clock::now();
        let result = call.await;
        let has_failed = matches!(result, Err(ObjectError::Denied(_) | ObjectError::Unavailable(_)));
        let mut health = self.health.lock();
        match result.as_ref().err().filter(|_| has_failed) {
            None => *health = StoreHealth { answered_at: Some(clock::now()), failures: None },
            // The calls from an outage can still time out after its end.
            Some(_) if health.answered_at > Some(started) => {}
            Some(error) => {
                let first_start = health.failures.as_ref().map_or(started, |calls| calls.first_start);
                let last_error = error.to_string();
                health.failures = Some(FailedCalls { first_start, last_end: clock::now(), last_error });
            }
        }
        let counter = if has_failed { &self.counters.failed } else { &self.counters.succeeded };
        counter.fetch_add(1, Ordering::Relaxed);
        result
    }

    /// See [`ObjectStore::put`].
    pub async fn put(&self, name: &str, content: Bytes) -> Result<(), ObjectError> {
        self.counters.written_bytes.fetch_add(content.len() as u64, Ordering::Relaxed);
        self.counted(self.store.put(name, content)).await
    }

    /// See [`ObjectStore::get`].
    pub async fn get(&self, name: &str, range: Range<u64>) -> Result<Bytes, ObjectError> {
        let bytes = self.counted(self.store.get(name, range)).await?;
        self.counters.read_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Ok(bytes)
    }

    /// See [`ObjectStore::list`].
    pub async fn list(&self, folder: &str) -> Result<Vec<String>, ObjectError> {
        self.counted(self.store.list(folder)).await
    }

    /// See [`ObjectStore::delete`].
    pub async fn delete(&self, names: Vec<String>) -> Result<(), ObjectError> {
        if names.is_empty() { Ok(()) } else { self.counted(self.store.delete(names)).await }
    }

    fn cipher(&self, layout: &ObjectLayout) -> Result<BlockCipher, ObjectError> {
        let Some(name) = &layout.key else { return Ok(BlockCipher::plain(layout)) };
        let key = (self.keys)(name).map_err(ObjectError::Denied)?;
        BlockCipher::encrypting(layout, &key).ok_or_else(cipher_failure)
    }

    /// Returns the content for [`ObjectClient::put`] of all blocks of a chunk.
    pub fn seal_chunk(&self, layout: &ObjectLayout, chunk: u32, blocks: &[u8]) -> Result<Bytes, ObjectError> {
        let numbers = layout.chunk_blocks(chunk);
        assert_eq!(
            blocks.len() as u64,
            layout.bytes_of(numbers.len() as u32),
            "a chunk is written as a whole"
        );
        self.cipher(layout)?.seal(numbers.start, blocks).map(Bytes::from).ok_or_else(cipher_failure)
    }

    /// Returns the stored form of consecutive blocks of one chunk, for [`ObjectClient::open_blocks`].
    pub(super) async fn get_blocks(
        &self,
        layout: &ObjectLayout,
        blocks: Range<u32>,
    ) -> Result<Bytes, ObjectError> {
        let chunk = blocks.start / CHUNK_BLOCKS;
        assert!(blocks.end <= layout.chunk_blocks(chunk).end, "a request reads one chunk");
        let stored_bytes = u64::from(layout.block_bytes) + TAG_BYTES as u64;
        let offset = u64::from(blocks.start % CHUNK_BLOCKS) * stored_bytes;
        self.get(&layout.id.chunk_name(chunk), offset..offset + blocks.len() as u64 * stored_bytes).await
    }

    /// Like [`ObjectClient::get_blocks`], with a second request if the first one is slow.
    pub(super) async fn get_hedged(
        &self,
        layout: &ObjectLayout,
        blocks: Range<u32>,
    ) -> Result<Bytes, ObjectError> {
        let started = clock::now();
        let usual_micros = self.latency_micros.load(Ordering::Relaxed);
        let transfer_micros = layout.bytes_of(blocks.len() as u32) / BYTES_PER_MICROSECOND;
        let delay =
            (Duration::from_micros(usual_micros + transfer_micros) * HEDGE_FACTOR).max(HEDGE_DELAY_MIN);
        let second = async {
            clock::sleep(delay).await;
            let ObjectCounters { succeeded, hedged, .. } = &self.counters;
            if hedged.load(Ordering::Relaxed) > succeeded.load(Ordering::Relaxed) / HEDGE_DIVISOR {
                return None;
            }
            hedged.fetch_add(1, Ordering::Relaxed);
            self.get_blocks(layout, blocks.clone()).await.ok()
        };
        let bytes = tokio::select! {
            result = self.get_blocks(layout, blocks.clone()) => result?,
            Some(bytes) = second => bytes,
        };
        let micros = (started.elapsed().as_micros() as u64).saturating_sub(transfer_micros);
        self.latency_micros.store((15 * usual_micros + micros) / 16, Ordering::Relaxed);
        Ok(bytes)
    }

    /// Verifies and decrypts the response for these blocks.
    pub(super) fn open_blocks(
        &self,
        layout: &ObjectLayout,
        blocks: Range<u32>,
        response: Result<Bytes, ObjectError>,
    ) -> Result<Vec<u8>, ObjectError> {
        let name = layout.id.chunk_name(blocks.start / CHUNK_BLOCKS);
        let opened = response
            .and_then(|stored| self.cipher(layout)?.open(blocks, &stored).ok_or(ObjectError::Damaged(name)));
        if let Err(error @ (ObjectError::Missing(_) | ObjectError::Damaged(_))) = &opened {
            self.counters.damaged.fetch_add(1, Ordering::Relaxed);
            *self.damage.lock() = Some((clock::now(), error.clone()));
        }
        opened
    }

    /// Writes a chunk again that was missing or damaged.
    pub(super) async fn restore(&self, name: &str, content: Bytes) -> Result<(), ObjectError> {
        self.put(name, content).await?;
        self.counters.restored.fetch_add(1, Ordering::Relaxed);
        self.damage.lock().take_if(|(_, error)| {
            matches!(error, ObjectError::Missing(lost) | ObjectError::Damaged(lost) if lost == name)
        });
        Ok(())
    }

    /// Checks that this node can read the last block of an object. Its chunk is the last one to be written.
    pub async fn probe(&self, layout: &ObjectLayout) -> Result<(), ObjectError> {
        let last = layout.blocks.saturating_sub(1)..layout.blocks;
        self.open_blocks(layout, last.clone(), self.get_blocks(layout, last).await).map(drop)
    }
}

fn cipher_failure() -> ObjectError {
    ObjectError::Denied("cannot derive or apply the key of an object".to_owned())
}
