//! The memory and disk limits of the node, and its CPU usage.
//!
//! Two tasks of the [`server`](crate::server) take samples several times per second; all other components
//! only read the results. Memory pressure is the used share of the process's memory limit ([`memory`]), from
//! 0 to 1. The [`pressure_step`] defines the countermeasures at each pressure. The disk has a **reserve**:
//! writes are rejected if less space is free, so that seals, merges and deletes, which free space later, can
//! continue. Writes are also rejected if no space would remain for the
//! [`ReserveFile`](reserve_file::ReserveFile), which protects these jobs against other programs that fill the
//! disk.
//!
//! If the limits of the machine are unknown, nothing is restricted.

pub mod load;
pub mod pressure_step;
pub(crate) mod replica_capacity;
pub mod reserve_file;
mod write_allowances;

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

pub use flotilla_env::usage::{self, MemoryPurpose, MemoryUsage};
use flotilla_env::{clock, memory};
use flotilla_proto::api_error::ApiError;
use parking_lot::Mutex;
use smart_default::SmartDefault;
use tokio::sync::watch;

use self::load::NodeLoadStats;
use self::pressure_step::PRESSURE_STEPS;
pub use self::pressure_step::PressureStep;
use self::write_allowances::WriteAllowances;

const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The reserve is at most 1/20 of the disk.
const RESERVE_DISK_DIVISOR: u64 = 20;
/// Writes are accepted again when the free space exceeds the reserve by 1/4.
const RESERVE_HYSTERESIS_DIVISOR: u64 = 4;
/// Size of the reserve file for deletes and manifests alone, in bytes; at most the reserve.
const RESERVE_FILE_BYTES_MIN: u64 = 4 << 20;
/// The reserve file is large enough to rewrite the largest segment if 1/8 of it is live.
const RESERVE_FILE_SEGMENT_DIVISOR: u64 = 8;

/// Returns the time until the next sample of the memory: that in which requests could fill the rest of the
/// limit, at 8 MiB per millisecond. A limit of 0 is unknown.
pub fn sample_interval(used: u64, limit: u64) -> Duration {
    Duration::from_millis(if limit == 0 { 250 } else { (limit.saturating_sub(used) >> 23).clamp(20, 1_000) })
}

/// Memory and disk limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, SmartDefault)]
pub struct Options {
    /// Bytes of memory that the process may use. 0 uses the limit of the system (default).
    pub memory_bytes: u64,
    /// Free bytes of the disk below which writes are rejected (default 1 GiB), but at most 1/20 of the disk.
    #[default(1 << 30)]
    pub reserve_bytes: u64,
}

impl Options {
    /// Returns the memory limit of the process in bytes: the configured one, or that of the system. 0 means
    /// unknown.
    pub fn memory_limit(&self) -> u64 {
        self.memory_limit_or(memory::limit())
    }

    fn memory_limit_or(&self, system_limit: Option<u64>) -> u64 {
        match self.memory_bytes {
            0 => system_limit.unwrap_or(0),
            limit => limit,
        }
    }
}

/// Free space of the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    /// Free bytes.
    pub free: u64,
    /// Bytes reserved for work that frees space, without those that the reserve file contains.
    pub reserve: u64,
    /// Whether writes are rejected.
    pub is_low: bool,
}

impl DiskSpace {
    /// Returns the free bytes at which rejected writes are accepted again. Optional work leaves this much
    /// free.
    pub fn reserve_with_margin(&self) -> u64 {
        self.reserve.saturating_add(self.reserve / RESERVE_HYSTERESIS_DIVISOR)
    }
}

/// A measurement of the disk, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskSample {
    /// Free space.
    pub free: u64,
    /// Size of the disk.
    pub total: u64,
    /// Present size of the reserve file.
    pub reserve_file: u64,
    /// Its size according to [`ResourceLimits::reserve_file_target`].
    pub reserve_file_target: u64,
}

/// CPU time at the last sample.
#[derive(Debug)]
struct CpuSample {
    seconds: f64,
    at: clock::Instant,
    usage: f64,
    /// Exponential moving average of `usage`.
    mean: f64,
}

impl CpuSample {
    /// Time constant of the mean in seconds. A merge or an index build of a few seconds changes it little.
    const MEAN_SECONDS: f64 = 60.0;

    fn update(&mut self, seconds: f64, at: clock::Instant) {
        let elapsed = at.duration_since(self.at).as_secs_f64();
        if elapsed > 0.0 {
            let usage = (seconds - self.seconds).max(0.0) / elapsed;
            let mean = self.mean + (usage - self.mean) * (elapsed / Self::MEAN_SECONDS).min(1.0);
            *self = CpuSample { seconds, at, usage, mean };
        }
    }
}

/// The resources of the node.
#[derive(Debug)]
pub struct ResourceLimits {
    options: Options,
    used: AtomicU64,
    limit: AtomicU64,
    step: AtomicU8,
    replicas: AtomicU64,
    /// The memory at which the system ends the process, in bytes.
    system_limit: AtomicU64,
    allowances: Mutex<WriteAllowances>,
    disk: Mutex<DiskSpace>,
    /// Size of the writes since the last sample of the disk, in bytes.
    written_bytes: AtomicU64,
    /// The smallest number of bytes that blocked work has requested; `u64::MAX` if none has.
    requested_bytes: AtomicU64,
    is_space_claimed: AtomicBool,
    builds_allowed: watch::Sender<bool>,
    cpu: Mutex<CpuSample>,
    load: NodeLoadStats,
}

impl Default for ResourceLimits {
    fn default() -> ResourceLimits {
        ResourceLimits::new(Options::default())
    }
}

impl ResourceLimits {
    /// Creates the limits. Nothing is restricted before the first sample.
    pub fn new(options: Options) -> ResourceLimits {
        ResourceLimits {
            options,
            used: AtomicU64::new(0),
            limit: AtomicU64::new(0),
            step: AtomicU8::new(0),
            replicas: AtomicU64::new(0),
            system_limit: AtomicU64::new(u64::MAX),
            allowances: Mutex::default(),
            disk: Mutex::default(),
            written_bytes: AtomicU64::new(0),
            requested_bytes: AtomicU64::new(u64::MAX),
            is_space_claimed: AtomicBool::new(false),
            builds_allowed: watch::Sender::new(true),
            cpu: Mutex::new(CpuSample {
                seconds: memory::cpu_seconds(),
                at: clock::now(),
                usage: 0.0,
                mean: 0.0,
            }),
            load: NodeLoadStats::default(),
        }
    }

    /// Samples the memory usage. Returns the previous and the new step.
    pub fn sample_memory(&self) -> (PressureStep, PressureStep) {
        let system_limit = memory::limit();
        self.system_limit.store(system_limit.unwrap_or(u64::MAX), Ordering::Relaxed);
        self.apply_memory_sample(memory::used().unwrap_or(0), self.options.memory_limit_or(system_limit))
    }

    /// Applies a sample of the memory usage. A limit of 0 means that the limit is unknown.
    pub(crate) fn apply_memory_sample(&self, used: u64, limit: u64) -> (PressureStep, PressureStep) {
        self.used.store(used, Ordering::Relaxed);
        self.limit.store(limit, Ordering::Relaxed);
        let before = self.pressure_step();
        let now = before.next(self.pressure());
        self.step.store(now as u8, Ordering::Relaxed);
        self.builds_allowed.send_if_modified(|is_allowed| {
            std::mem::replace(is_allowed, now < PressureStep::StopBuilds) != *is_allowed
        });
        (before, now)
    }

    /// Whether this much free space is so close to the reserve that the node needs a reserve file and
    /// frequent samples.
    pub fn is_disk_tight(&self, free: u64) -> bool {
        free / 2 < self.options.reserve_bytes
    }

    /// Returns the size of the reserve file on a disk of `total` bytes: room for deletes, for the seals of
    /// all unsealed rows, and for a rewrite of the largest segment.
    pub fn reserve_file_target(&self, total: u64, unsealed_bytes: u64, largest_segment_bytes: u64) -> u64 {
        let for_deletes = RESERVE_FILE_BYTES_MIN.min(total / RESERVE_DISK_DIVISOR);
        let for_rewrite = largest_segment_bytes / RESERVE_FILE_SEGMENT_DIVISOR;
        (for_deletes + unsealed_bytes + for_rewrite).min(self.options.reserve_bytes)
    }

    /// Requests the space of the reserve file for work that frees space, and that lacks `missing_bytes` (0:
    /// unknown).
    pub fn request_space(&self, missing_bytes: u64) {
        self.requested_bytes.fetch_min(missing_bytes, Ordering::Relaxed);
    }

    /// Returns the smallest [request](ResourceLimits::request_space) since the last call, in bytes.
    pub fn take_space_request(&self) -> Option<u64> {
        Some(self.requested_bytes.swap(u64::MAX, Ordering::Relaxed)).filter(|bytes| *bytes != u64::MAX)
    }

    /// Whether the log, seals or rewrites need all free disk space, so that graph builds and merges must
    /// wait.
    pub fn is_space_claimed(&self) -> bool {
        self.is_space_claimed.load(Ordering::SeqCst)
    }

    /// Sets [`ResourceLimits::is_space_claimed`], and returns the previous value.
    pub fn set_space_claimed(&self, is_claimed: bool) -> bool {
        self.is_space_claimed.swap(is_claimed, Ordering::SeqCst)
    }

    /// Counts a write against the free space until the next sample, because fast writers can fill a small
    /// reserve sooner.
    pub fn count_write(&self, bytes: u64) {
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Applies a sample of the disk. Returns true if writes are now rejected, or accepted again.
    pub fn apply_disk_sample(&self, sample: DiskSample) -> bool {
        let DiskSample { free, total, reserve_file, reserve_file_target } = sample;
        let reserve = self.options.reserve_bytes.min(total / RESERVE_DISK_DIVISOR)
            + reserve_file_target.saturating_sub(reserve_file);
        self.written_bytes.store(0, Ordering::Relaxed);
        let mut disk = self.disk.lock();
        let was_low = disk.is_low;
        disk.free = free;
        disk.reserve = reserve;
        disk.is_low = free < if was_low { disk.reserve_with_margin() } else { reserve };
        disk.is_low != was_low
    }

    /// Returns the used share of the memory limit, from 0 to 1.
    pub fn pressure(&self) -> f64 {
        match self.memory() {
            (_, 0) => 0.0,
            (used, limit) => (used as f64 / limit as f64).min(1.0),
        }
    }

    /// Returns the used memory and the limit in bytes; 0 for unknown values.
    pub fn memory(&self) -> (u64, u64) {
        (self.used.load(Ordering::Relaxed), self.limit.load(Ordering::Relaxed))
    }

    /// Returns the memory limit divided by `parts`, or `u64::MAX` if the limit is unknown.
    pub fn memory_fraction(&self, parts: u64) -> u64 {
        match self.memory() {
            (_, 0) => u64::MAX,
            (_, limit) => limit / parts.max(1),
        }
    }

    pub(crate) fn set_replica_count(&self, count: usize) {
        self.replicas.store(count as u64, Ordering::Relaxed);
    }

    /// Returns the memory limit divided by the number of replicas on this node, in bytes.
    pub(crate) fn memory_per_replica(&self) -> u64 {
        self.memory_fraction(self.replicas.load(Ordering::Relaxed))
    }

    /// Returns the memory that optional work may use, in bytes: at most the memory limit divided by `parts`,
    /// and only as much as does not cause countermeasures against memory pressure. Returns `u64::MAX` if the
    /// limit is unknown.
    pub fn spare_memory(&self, parts: u64) -> u64 {
        let (used, limit) = self.memory();
        if limit == 0 {
            return u64::MAX;
        }
        let usable = (limit as f64 * PressureStep::SealEarly.threshold()) as u64;
        usable.saturating_sub(used).min(self.memory_fraction(parts))
    }

    /// Returns the [`PressureStep`] of the last memory sample.
    pub fn pressure_step(&self) -> PressureStep {
        PRESSURE_STEPS.get(usize::from(self.step.load(Ordering::Relaxed))).copied().unwrap_or_default()
    }

    /// Returns the free space of the disk.
    pub fn disk(&self) -> DiskSpace {
        *self.disk.lock()
    }

    /// Samples the CPU time.
    pub fn sample_cpu(&self) {
        self.cpu.lock().update(memory::cpu_seconds(), clock::now());
    }

    /// Returns the number of busy CPU cores, averaged over about a minute.
    pub fn mean_cpu_usage(&self) -> f64 {
        self.cpu.lock().mean
    }

    /// Returns the average number of busy CPU cores between the last two samples.
    pub fn cpu_usage(&self) -> f64 {
        self.cpu.lock().usage
    }

    /// Returns the durations of recent searches and the number of waiting reads.
    pub fn load(&self) -> &NodeLoadStats {
        &self.load
    }

    /// Rejects a write that needs more memory or disk space, if either is short.
    ///
    /// # Errors
    /// [`ApiError::Exhausted`]. Nothing was written, and deletes are still accepted.
    pub fn check_write_capacity(&self) -> Result<(), ApiError> {
        if self.pressure_step() >= PressureStep::RefuseWrites {
            let (used, limit) = self.memory();
            let what = format!(
                "the node is short of memory: it uses {} of {} MiB, and rejects writes from {:.0} % on; delete records, or add \
                 memory",
                used >> 20,
                limit >> 20,
                PressureStep::RefuseWrites.threshold() * 100.0
            );
            return Err(ApiError::Exhausted { what, retry_after: RETRY_AFTER });
        }
        self.check_disk_space()
    }

    /// Whether a write of this size to this collection continues in spite of memory pressure.
    pub(crate) fn take_allowance(&self, collection: &str, bytes: u64) -> bool {
        let (used, limit) = self.memory();
        let system_limit = self.system_limit.load(Ordering::Relaxed);
        // Unlike the limit of the system, a configured one may be exceeded by 20 %.
        let used_max = (limit + limit / 5).min(system_limit - system_limit / 50);
        used < used_max && self.allowances.lock().take(collection, bytes, limit)
    }

    /// Whether even the committed writes of this collection should wait for memory.
    pub(crate) fn must_delay_applies(&self, collection: &str) -> bool {
        self.pressure() >= PressureStep::StopBuilds.threshold() && self.allowances.lock().excludes(collection)
    }

    /// `unsealed` contains the full name of the collection and the unsealed bytes of each replica.
    pub(crate) fn renew_allowances<'a>(&self, unsealed: impl IntoIterator<Item = (&'a str, u64)>) {
        let allowances = WriteAllowances::new(unsealed, self.memory().1);
        *self.allowances.lock() = allowances;
    }

    /// Rejects a write if the free disk space is below the reserve.
    ///
    /// # Errors
    /// [`ApiError::Exhausted`]; see [`ResourceLimits::check_write_capacity`].
    pub fn check_disk_space(&self) -> Result<(), ApiError> {
        let DiskSpace { free, reserve, is_low } = self.disk();
        // A write needs space in the log, and later in a segment.
        let free = free.saturating_sub(self.written_bytes.load(Ordering::Relaxed).saturating_mul(2));
        if !is_low && free >= reserve {
            return Ok(());
        }
        let what = format!(
            "the node is short of disk space: {} MiB are free, {} MiB are reserved for seals and merges (storage.reserve_bytes); \
             delete records, or enlarge the disk",
            free >> 20,
            reserve >> 20
        );
        Err(ApiError::Exhausted { what, retry_after: RETRY_AFTER })
    }

    /// Waits until memory pressure permits graph builds and merges.
    pub async fn wait_until_builds_allowed(&self) {
        // The sender is a field of `self`, so it cannot be dropped during the wait.
        let _ = self.builds_allowed.subscribe().wait_for(|is_allowed| *is_allowed).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn mean_cpu_usage_follows_a_load_but_not_a_peak() {
        let mut cpu = CpuSample { seconds: 0.0, at: clock::now(), usage: 0.0, mean: 0.0 };
        let mut run = |cores: f64, seconds: u32| {
            for _ in 0..seconds {
                cpu.update(cpu.seconds + cores, cpu.at + std::time::Duration::from_secs(1));
            }
            cpu.mean
        };
        assert!(run(2.0, 3) < 0.1);
        assert!((1.9..2.0).contains(&run(2.0, 180)));
    }

    fn sample(free: u64, total: u64) -> DiskSample {
        DiskSample { free, total, ..DiskSample::default() }
    }

    #[test]
    fn writes_are_rejected_under_memory_pressure() {
        let limits = ResourceLimits::default();
        assert!(limits.check_write_capacity().is_ok(), "no sample yet");
        limits.apply_memory_sample(79 * MIB, 100 * MIB);
        assert!(limits.check_write_capacity().is_ok());
        assert_eq!(
            limits.apply_memory_sample(81 * MIB, 100 * MIB),
            (PressureStep::SealEarly, PressureStep::RefuseWrites)
        );
        let Err(ApiError::Exhausted { what, retry_after }) = limits.check_write_capacity() else {
            panic!("the write was accepted")
        };
        assert!(what.contains("81 of 100 MiB") && what.contains("80 %"), "{what}");
        assert_eq!(retry_after, RETRY_AFTER);
        limits.apply_memory_sample(75 * MIB, 100 * MIB);
        assert!(limits.check_write_capacity().is_err(), "too early");
        limits.apply_memory_sample(69 * MIB, 100 * MIB);
        assert!(limits.check_write_capacity().is_ok());
        limits.apply_memory_sample(u64::MAX, 0);
        assert_eq!(
            (limits.pressure(), limits.pressure_step()),
            (0.0, PressureStep::Normal),
            "the limit is unknown"
        );
    }

    #[test]
    fn only_small_writes_of_small_owners_continue_under_pressure() {
        let limits = ResourceLimits::default();
        limits.apply_memory_sample(100 * MIB, 100 * MIB);
        limits.renew_allowances([("a/x", 12 * MIB), ("a/y", 0), ("b/x", MIB)]);
        assert_eq!(["a/y", "b/x", "new"].map(|name| limits.take_allowance(name, 100)), [false, true, true]);
        assert_eq!(["a/y", "b/x"].map(|name| limits.must_delay_applies(name)), [true, false]);
        let accepted = [MIB, 40_000, 40_000, 100].map(|bytes| limits.take_allowance("b/x", bytes));
        assert_eq!(accepted, [false, true, false, true]);
        limits.renew_allowances([("a/x", MIB)]);
        assert!(limits.take_allowance("a/x", 100) && limits.take_allowance("b/x", 40_000));
        limits.apply_memory_sample(120 * MIB, 100 * MIB);
        assert!(!limits.take_allowance("b/x", 100));
    }

    #[test]
    fn optional_work_causes_no_memory_pressure() {
        let limits = ResourceLimits::default();
        assert_eq!(limits.spare_memory(4), u64::MAX, "no sample yet");
        let spare_memory = |used| {
            limits.apply_memory_sample(used, 1_000);
            limits.spare_memory(4)
        };
        assert_eq!([0, 600, 800].map(spare_memory), [250, 100, 0]);
    }

    #[test]
    fn writes_are_rejected_below_disk_reserve() {
        let limits = ResourceLimits::new(Options { reserve_bytes: 10 * MIB, ..Options::default() });
        assert!(!limits.apply_disk_sample(sample(10 * MIB, 1_000 * MIB)));
        assert!(limits.check_write_capacity().is_ok());
        assert!(limits.apply_disk_sample(sample(10 * MIB - 1, 1_000 * MIB)));
        let Err(ApiError::Exhausted { what, .. }) = limits.check_write_capacity() else {
            panic!("the write was accepted")
        };
        assert!(what.contains("9 MiB are free") && what.contains("10 MiB are reserved"), "{what}");
        assert!(!limits.apply_disk_sample(sample(12 * MIB, 1_000 * MIB)), "too early");
        assert!(limits.apply_disk_sample(sample(13 * MIB, 1_000 * MIB)));
        assert!(limits.check_write_capacity().is_ok());
        limits.apply_disk_sample(sample(6 * MIB, 100 * MIB));
        assert_eq!(limits.disk(), DiskSpace { free: 6 * MIB, reserve: 5 * MIB, is_low: false });
        let none = ResourceLimits::new(Options { reserve_bytes: 0, ..Options::default() });
        none.apply_disk_sample(sample(0, 100 * MIB));
        assert!(none.check_write_capacity().is_ok());
    }

    #[test]
    fn margin_for_optional_work_does_not_grow_with_a_large_disk() {
        let limits = ResourceLimits::default();
        for (total, margin) in [(1_600 * MIB, 100 * MIB), (4_000_000 * MIB, 1_280 * MIB)] {
            limits.apply_disk_sample(sample(total / 2, total));
            assert_eq!(limits.disk().reserve_with_margin(), margin);
        }
    }

    #[test]
    fn writes_leave_room_for_reserve_file_and_earlier_writes() {
        let limits = ResourceLimits::default();
        assert_eq!(limits.reserve_file_target(400 * MIB, 10 * MIB, 80 * MIB), 24 * MIB);
        let released = DiskSample { reserve_file_target: 24 * MIB, ..sample(40 * MIB, 400 * MIB) };
        limits.apply_disk_sample(released);
        assert_eq!(limits.disk(), DiskSpace { free: 40 * MIB, reserve: 44 * MIB, is_low: true });
        limits.apply_disk_sample(DiskSample { reserve_file: 24 * MIB, ..released });
        limits.count_write(10 * MIB);
        assert!(limits.check_disk_space().is_ok());
        limits.count_write(1);
        assert!(limits.check_disk_space().is_err());
    }

    #[tokio::test]
    async fn builds_wait_under_memory_pressure() {
        let limits = ResourceLimits::default();
        limits.wait_until_builds_allowed().await;
        limits.apply_memory_sample(90, 100);
        assert_eq!(
            futures::poll!(std::pin::pin!(limits.wait_until_builds_allowed())),
            std::task::Poll::Pending
        );
        limits.apply_memory_sample(10, 100);
        limits.wait_until_builds_allowed().await;
    }
}
