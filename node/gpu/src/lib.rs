//! Exact vector search on a GPU: the implementation of `flotilla_index::Device` with wgpu.
//!
//! ```text
//! start:  driver (select) -> kernels (compile) -> self_test -> calibration
//! load:   residency (admit, encode) -> pages
//! scan:   tasks -> queue (all waiting calls together) -> submission -> the processor scores the finalists
//! ```
//!
//! Invariants:
//!
//! * **Equal results.** A result is that of the processor, bit for bit. If the bounds do not prove this for a
//!   query, the device does not answer it. Each distance that the processor computes must confirm its bounds.
//! * **No errors.** Every failure is a `Fallback` to the processor. A failed device is not used again.
//! * **Bounded memory.** The buffers of a submission have a fixed size, and the codes use the rest.
//!
//! The crate is empty without its feature `wgpu`.

#![cfg(feature = "wgpu")]

mod calibration;
mod driver;
mod fallback;
mod hardware;
mod kernels;
mod pages;
mod queue;
pub mod sample;
mod scan;
mod self_test;
mod speed;
mod submission;
mod task;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use flotilla_index::byte_vectors::{ByteVectors, Finalists};
use flotilla_index::residency::code_bytes;
use flotilla_index::{Device, DeviceStats, ScanHits, ScanQuery, ScanWork, VectorBlock};
use flotilla_meter as meter;
use parking_lot::Mutex;

use self::calibration::Calibrator;
use self::driver::{Driver, catch_panic};
use self::fallback::Fallback;
use self::hardware::Hardware;
use self::kernels::{SHADERS, Shaders};
use self::scan::BlockScan;

/// The target for the longest submission. Other searches wait that long.
const SUBMISSION_SECONDS_MAX: f64 = 0.05;

/// The settings of a [`Gpu`].
#[derive(Clone, Copy, Debug)]
pub struct Options<'a> {
    /// A part of the name of the device, in any case. `None` selects the best device that is not software.
    pub name: Option<&'a str>,
    /// Maximum size of all buffers. With `None`, the free memory of the device limits them.
    pub memory_bytes: Option<u64>,
    /// Replaces the free memory for a device that shares the memory of the machine.
    pub shared_memory_bytes: u64,
    /// Whether to skip the calibration, and to prefer the device for all work that it supports.
    pub is_forced: bool,
    /// Returns the current time, for the calibration.
    pub clock: fn() -> Instant,
}

/// A GPU, or the reason why the processor replaces it.
#[derive(Debug)]
pub struct Gpu {
    hardware: Result<Hardware, Fallback>,
    is_disabled: AtomicBool,
    fallbacks: Mutex<BTreeMap<&'static str, u64>>,
}

fn start(options: &Options<'_>, shaders: Shaders<'_>) -> Result<Hardware, Fallback> {
    let driver = Driver::open(options.name, shaders)?;
    let free_bytes = if driver.limits_memory { u64::MAX } else { options.shared_memory_bytes };
    let mut hardware = Hardware::new(driver, options.memory_bytes.unwrap_or(free_bytes))?;
    self_test::run(&hardware)?;
    if !options.is_forced {
        let speed = Calibrator { hardware: &hardware, clock: options.clock }.run()?;
        tracing::debug!(?speed, "measured the GPU");
        hardware.scratch.multiplications_max = (SUBMISSION_SECONDS_MAX / speed.multiplication) as u64;
        hardware.speed = Some(speed);
    }
    *hardware.driver.stats.lock() = DeviceStats::default();
    Ok(hardware)
}

impl Gpu {
    /// Selects, tests and calibrates a device. It blocks the thread meanwhile.
    pub fn open(options: &Options<'_>) -> Gpu {
        Gpu::with_shaders(options, SHADERS)
    }

    fn with_shaders(options: &Options<'_>, shaders: Shaders<'_>) -> Gpu {
        let hardware = catch_panic(|| start(options, shaders)).or_else(|fallback| {
            // Cooperative matrices are experimental in wgpu, so the device may well work without them.
            let plain = Shaders { matrix_features: |_| None, ..shaders };
            let hardware =
                fallback.is_permanent().then(|| catch_panic(|| start(options, plain)).ok()).flatten();
            hardware
                .inspect(|_| tracing::warn!("{fallback}; using the GPU without matrix units"))
                .ok_or(fallback)
        });
        let fallbacks = hardware.as_ref().err().map(|fallback| (fallback.label(), 1)).into_iter().collect();
        Gpu { hardware, is_disabled: AtomicBool::new(false), fallbacks: Mutex::new(fallbacks) }
    }

    /// Returns the reason why the device does not work, if any.
    pub fn failure(&self) -> Option<String> {
        let state =
            self.hardware.as_ref().map_err(Fallback::clone).and_then(|hardware| hardware.driver.check());
        state.err().map(|fallback| fallback.to_string())
    }

    fn working(&self) -> Option<&Hardware> {
        self.hardware.as_ref().ok().filter(|_| !self.is_disabled.load(Relaxed))
    }

    /// Returns `None` if the work fails, or if the device has failed meanwhile. After one wrong result, the
    /// others of its batch may be wrong too.
    fn call<T>(&self, work: impl FnOnce(&Hardware) -> Result<T, Fallback>) -> Option<T> {
        let hardware = self.working()?;
        let result = work(hardware).inspect_err(|fallback| self.fall_back(hardware, fallback));
        result.ok().filter(|_| self.working().is_some())
    }

    /// Counts a fallback. Logs the failure of the device, and the first lack of memory.
    fn fall_back(&self, hardware: &Hardware, fallback: &Fallback) {
        let count =
            *self.fallbacks.lock().entry(fallback.label()).and_modify(|count| *count += 1).or_insert(1);
        if fallback.is_permanent() && !self.is_disabled.swap(true, Relaxed) {
            tracing::warn!("{fallback}; using the processor until the next start");
            hardware.driver.record(fallback);
            hardware.residency.clear();
            hardware.scratch.destroy();
        } else if *fallback == Fallback::OverBudget && count == 1 {
            tracing::warn!("{fallback}; using the processor for such data");
        }
    }
}

impl Device for Gpu {
    fn accelerator(&self) -> Option<&str> {
        Some(&self.working()?.driver.name)
    }

    fn is_faster(&self, work: &[ScanWork]) -> Vec<bool> {
        let Some(hardware) = self.working() else { return vec![false; work.len()] };
        let mut is_faster = match hardware.speed {
            Some(speed) => speed.is_faster(work, hardware.queue.pending_seconds()),
            None => vec![true; work.len()],
        };
        for (is_faster, work) in is_faster.iter_mut().zip(work) {
            if *is_faster && code_bytes(work.rows, work.width) > hardware.resident_bytes_max {
                self.fall_back(hardware, &Fallback::OverBudget);
                *is_faster = false;
            }
        }
        is_faster
    }

    fn load(&self, block: VectorBlock<'_>, queries: usize, rows_max: usize) -> bool {
        let Some(hardware) = self.working() else { return false };
        let result = hardware.load(block, queries, rows_max);
        // Without queries, the processor has no work to take over.
        if let Some(fallback) =
            result.as_ref().err().filter(|fallback| queries > 0 || fallback.is_permanent())
        {
            self.fall_back(hardware, fallback);
        }
        result.is_ok()
    }

    fn scan(&self, blocks: &[VectorBlock<'_>], queries: &[ScanQuery<'_>]) -> Vec<Option<ScanHits>> {
        let results = self.call(|hardware| {
            meter::charge(2_000 * blocks.len() * queries.len());
            let results = BlockScan::new(hardware, blocks, queries)?.run()?;
            for fallback in results.iter().filter_map(|result| result.as_ref().err()) {
                self.fall_back(hardware, fallback);
            }
            Ok(results.into_iter().map(Result::ok).collect())
        });
        results.unwrap_or_else(|| vec![None; queries.len()])
    }

    fn finalists(&self, rows: &ByteVectors, queries: ByteVectors, count: usize) -> Option<Vec<Finalists>> {
        self.call(|hardware| hardware.finalists(rows, queries, count))
    }

    fn log_selection(&self) {
        match &self.hardware {
            Ok(hardware) => tracing::info!(device = hardware.driver.name, "the GPU passed its self-test"),
            Err(fallback @ Fallback::NoDevice) => tracing::info!("{fallback}; using the processor"),
            Err(fallback) => tracing::warn!("{fallback}; using the processor"),
        }
    }

    fn stats(&self) -> DeviceStats {
        let fallbacks = self.fallbacks.lock().clone().into_iter().collect();
        let Ok(Hardware { driver, scratch, residency, .. }) = &self.hardware else {
            return DeviceStats { fallbacks, ..DeviceStats::default() };
        };
        let resident_bytes = residency.resident_bytes();
        let allocated_bytes = resident_bytes + self.working().map_or(0, |_| scratch.bytes());
        DeviceStats { resident_bytes, allocated_bytes, fallbacks, ..*driver.stats.lock() }
    }
}
