//! The tests run the real shaders on Mesa's software device, or on the device in `FLOTILLA_TEST_GPU`.

mod conformance;
mod faults;
mod memory;

use std::sync::LazyLock;

use flotilla_index::{Bitset, Distance};

use super::*;
use crate::calibration::Speed;
use crate::sample::{DISTANCES, Sample, random_bytes, random_values};

fn options(memory_mb: u64) -> Options<'static> {
    static NAME: LazyLock<String> =
        LazyLock::new(|| std::env::var("FLOTILLA_TEST_GPU").unwrap_or_else(|_| "llvmpipe".to_owned()));
    Options { name: Some(&NAME), memory_bytes: memory_mb << 20, is_forced: true, clock: Instant::now }
}

fn open(memory_mb: u64) -> Gpu {
    let gpu = Gpu::open(&options(memory_mb));
    assert_eq!(gpu.failure(), None, "the tests need the package mesa-vulkan-drivers");
    gpu
}

/// Whether the device answers a query. An answer must be that of the processor.
fn answers(gpu: &Gpu, block: VectorBlock<'_>) -> bool {
    let queries = [BlockQuery { vector: block.rows.row(0), k: 10, accepted: None }];
    let found = gpu.scan(block, &queries);
    assert!(found == [None] || found == Processor.scan(block, &queries));
    found != [None]
}

#[test]
fn software_device_is_used_only_if_named() {
    use wgpu::DeviceType::{Cpu, DiscreteGpu, IntegratedGpu};
    let devices = [("llvmpipe (LLVM)", Cpu), ("Intel UHD", IntegratedGpu), ("NVIDIA L4", DiscreteGpu)]
        .map(|(name, kind)| (name.to_owned(), kind));
    assert_eq!(driver::choose(&devices, None), Ok(2));
    assert_eq!(driver::choose(&devices[..2], None), Ok(1));
    assert_eq!(driver::choose(&devices[..1], None), Err(Fallback::NoDevice));
    assert_eq!(driver::choose(&devices, Some("LLVMpipe")), Ok(0));
}

#[test]
fn calibration_decides_which_work_uses_the_device() {
    let mut gpu = Gpu::open(&Options { is_forced: false, ..options(4) });
    let calibration = gpu.hardware.as_mut().unwrap().calibration.as_mut().unwrap();
    for speed in calibration.scans.iter_mut().chain([&mut calibration.product]) {
        assert!(speed.latency > 0.0 && speed.device_per_unit > 0.0 && speed.processor_per_unit > 0.0);
        *speed = Speed { latency: 1e5, device_per_unit: 1.0, processor_per_unit: 4.0 };
    }
    let sample = Sample::random(1_000, 32, Distance::Dot, 1);
    let block = sample.block().unwrap();
    let batch = DeviceWork::Scan { block, queries: 8, processor_rows: 8_000 };
    assert!(gpu.is_faster(batch));
    assert!(!gpu.is_faster(DeviceWork::Scan { block, queries: 1, processor_rows: 1_000 }), "one query");
    assert!(!gpu.is_faster(DeviceWork::Scan { block, queries: 8, processor_rows: 800 }), "a cheap index");
    let matrix = &PackedMatrix::new(&random_bytes(32 * 32, 1), 32);
    assert!(gpu.is_faster(DeviceWork::Product { matrix, left_rows: 1_000 }));
    assert!(!gpu.is_faster(DeviceWork::Product { matrix, left_rows: 10 }));
    gpu.working().unwrap().calls.store(3, Relaxed);
    assert!(!gpu.is_faster(batch), "other calls wait for the device");
}
