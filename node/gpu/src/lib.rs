//! Exact vector search and matrix products on a GPU: the implementation of `flotilla_index::Device` with
//! wgpu.
//!
//! ```text
//! start:  driver (select, compile)  ->  self_test  ->  calibration
//! scan:   residency (upload once)  ->  distances.wgsl  ->  select.wgsl  ->  the CPU scores the finalists
//! ```
//!
//! Invariants:
//!
//! * **Equal results.** A result is that of the processor, bit for bit. If the error bound in `metric` does
//!   not prove this for a query, the device does not answer it.
//! * **No errors.** Every failure is a `Fallback` to the processor. A failed device is not used again.
//! * **Bounded memory.** All buffers belong to one `pool`, and the device runs one call at a time.
//!
//! The crate is empty without its feature `wgpu`.

#![cfg(feature = "wgpu")]

mod calibration;
mod driver;
mod fallback;
mod metric;
mod pool;
mod product;
mod residency;
pub mod sample;
mod scan;
mod self_test;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Instant;

use flotilla_index::distance::matrix::PackedMatrix;
use flotilla_index::{BlockQuery, Device, DeviceStats, DeviceWork, Neighbor, Processor, VectorBlock};
use parking_lot::Mutex;

use self::calibration::{Calibration, Calibrator};
use self::driver::{Driver, SHADERS, Shaders, catch_panic};
use self::fallback::Fallback;
use self::metric::Metric;
use self::pool::BufferPool;
use self::residency::{Residency, resident_bytes};
use self::scan::{BlockScan, TILE_QUERIES};

/// The settings of a [`Gpu`].
#[derive(Clone, Copy, Debug)]
pub struct Options<'a> {
    /// A part of the name of the device, in any case. `None` selects the best device that is not software.
    pub name: Option<&'a str>,
    /// Maximum size of all buffers.
    pub memory_bytes: u64,
    /// Whether to skip the calibration, and to prefer the device for all work that it supports.
    pub is_forced: bool,
    /// Returns the current time, for the calibration.
    pub clock: fn() -> Instant,
}

/// A GPU, or the reason why the processor replaces it.
#[derive(Debug)]
pub struct Gpu {
    hardware: Result<Hardware, Fallback>,
    fallbacks: Mutex<BTreeMap<&'static str, u64>>,
}

/// An open device. Unlike [`Gpu`], it returns its failures.
#[derive(Debug)]
struct Hardware {
    driver: Driver,
    pool: Arc<BufferPool>,
    /// Locked for the duration of a call.
    residency: Mutex<Residency>,
    /// Number of calls that run or wait.
    calls: AtomicUsize,
    /// `None` if the device is forced.
    calibration: Option<Calibration>,
    is_disabled: AtomicBool,
    stats: Mutex<DeviceStats>,
}

impl Hardware {
    fn open(options: &Options<'_>, shaders: Shaders<'_>) -> Result<Hardware, Fallback> {
        let driver = Driver::open(options.name, shaders)?;
        let mut hardware = Hardware {
            pool: BufferPool::new(driver.device.clone(), options.memory_bytes),
            driver,
            residency: Mutex::default(),
            calls: AtomicUsize::new(0),
            calibration: None,
            is_disabled: AtomicBool::new(false),
            stats: Mutex::default(),
        };
        self_test::run(&hardware)?;
        if !options.is_forced {
            hardware.calibration = Some(Calibrator { hardware: &hardware, clock: options.clock }.run()?);
        }
        hardware.free_memory();
        hardware.stats = Mutex::default();
        Ok(hardware)
    }

    /// Waits until the device is free, and runs `work`.
    fn call<T>(&self, work: impl FnOnce(&mut Residency) -> Result<T, Fallback>) -> Result<T, Fallback> {
        self.calls.fetch_add(1, Relaxed);
        let result = self.residency.try_lock_for(self.driver.timeout).ok_or(Fallback::Busy).and_then(
            |mut residency| {
                self.driver.check()?;
                // The calls that wait must not use the device after a failure.
                catch_panic(|| work(&mut residency)).inspect_err(|fallback| self.driver.record(fallback))
            },
        );
        self.calls.fetch_sub(1, Relaxed);
        result
    }

    fn scan(
        &self,
        block: VectorBlock<'_>,
        queries: &[BlockQuery<'_>],
    ) -> Result<Vec<Result<Vec<Neighbor>, Fallback>>, Fallback> {
        let scan =
            BlockScan { hardware: self, block, metric: Metric::of(block).ok_or(Fallback::Unsupported)? };
        let finalists = self.call(|residency| scan.select(residency, queries))?;
        Ok(queries.iter().zip(finalists).map(|(query, finalists)| scan.rescore(query, finalists)).collect())
    }

    fn multiply(
        &self,
        matrix: &PackedMatrix,
        left: &[&[i8]],
        products: &mut Vec<i32>,
    ) -> Result<(), Fallback> {
        self.call(|_| product::multiply(self, matrix, left, products))
    }

    fn free_memory(&self) {
        let Some(residency) = self.residency.try_lock_for(self.driver.timeout) else { return };
        residency.blocks().for_each(|block| block.evict());
        while catch_panic(|| Ok(self.pool.free_oldest())) == Ok(true) {}
    }
}

impl Gpu {
    /// Selects, tests and calibrates a device. It blocks the thread meanwhile.
    pub fn open(options: &Options<'_>) -> Gpu {
        Gpu::with_shaders(options, SHADERS)
    }

    fn with_shaders(options: &Options<'_>, shaders: Shaders<'_>) -> Gpu {
        let hardware = catch_panic(|| Hardware::open(options, shaders));
        let fallbacks = hardware.as_ref().err().map(|fallback| (fallback.label(), 1)).into_iter().collect();
        Gpu { hardware, fallbacks: Mutex::new(fallbacks) }
    }

    /// Returns the reason why the device does not work, if any.
    pub fn failure(&self) -> Option<String> {
        let state =
            self.hardware.as_ref().map_err(Fallback::clone).and_then(|hardware| hardware.driver.check());
        state.err().map(|fallback| fallback.to_string())
    }

    fn working(&self) -> Option<&Hardware> {
        self.hardware.as_ref().ok().filter(|hardware| !hardware.is_disabled.load(Relaxed))
    }

    /// Counts a fallback. Logs the failure of the device, and the first lack of memory.
    fn fall_back(&self, hardware: &Hardware, fallback: &Fallback) {
        let count =
            *self.fallbacks.lock().entry(fallback.label()).and_modify(|count| *count += 1).or_insert(1);
        if fallback.is_permanent() && !hardware.is_disabled.swap(true, Relaxed) {
            tracing::warn!("{fallback}; using the processor until the next start");
            hardware.driver.record(fallback);
            hardware.free_memory();
        } else if *fallback == Fallback::OverBudget && count == 1 {
            tracing::warn!("{fallback}; using the processor for such data");
        }
    }
}

impl Device for Gpu {
    fn accelerator(&self) -> Option<&str> {
        Some(&self.working()?.driver.name)
    }

    fn is_faster(&self, work: DeviceWork<'_>) -> bool {
        let Some(hardware) = self.working() else { return false };
        let calls_ahead = hardware.calls.load(Relaxed);
        match work {
            DeviceWork::Scan { block, queries, processor_rows } => {
                let Some(metric) = Metric::of(block) else { return false };
                let words = block.rows.dims() as f64;
                let device_rows = block.rows.len() * queries.next_multiple_of(TILE_QUERIES);
                let is_faster = hardware.calibration.is_none_or(|calibration| {
                    let speed = calibration.scans[metric.format as usize];
                    speed.is_faster(device_rows as f64 * words, processor_rows as f64 * words, calls_ahead)
                });
                if is_faster && resident_bytes(block.rows) > hardware.pool.resident_bytes_max() {
                    self.fall_back(hardware, &Fallback::OverBudget);
                    return false;
                }
                is_faster
            }
            DeviceWork::Product { matrix, left_rows } => {
                let units = (left_rows * matrix.stride() * matrix.width()) as f64;
                product::is_supported(matrix)
                    && hardware
                        .calibration
                        .is_none_or(|calibration| calibration.product.is_faster(units, units, calls_ahead))
            }
        }
    }

    fn scan(&self, block: VectorBlock<'_>, queries: &[BlockQuery<'_>]) -> Vec<Option<Vec<Neighbor>>> {
        if let Some(hardware) = self.working()
            && let Ok(results) =
                hardware.scan(block, queries).inspect_err(|fallback| self.fall_back(hardware, fallback))
        {
            for fallback in results.iter().filter_map(|result| result.as_ref().err()) {
                self.fall_back(hardware, fallback);
            }
            // After one wrong result, the others of the call may be wrong too.
            if self.working().is_some() {
                return results.into_iter().map(Result::ok).collect();
            }
        }
        vec![None; queries.len()]
    }

    fn multiply(&self, matrix: &PackedMatrix, left: &[&[i8]], products: &mut Vec<i32>) {
        if let Some(hardware) = self.working()
            && self.is_faster(DeviceWork::Product { matrix, left_rows: left.len() })
        {
            match hardware.multiply(matrix, left, products) {
                Ok(()) => return,
                Err(fallback) => self.fall_back(hardware, &fallback),
            }
        }
        Processor.multiply(matrix, left, products);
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
        let Ok(Hardware { pool, stats, .. }) = &self.hardware else {
            return DeviceStats { fallbacks, ..DeviceStats::default() };
        };
        DeviceStats {
            resident_bytes: pool.resident_bytes.load(Relaxed),
            allocated_bytes: pool.allocated_bytes.load(Relaxed),
            fallbacks,
            ..*stats.lock()
        }
    }
}
