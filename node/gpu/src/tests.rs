//! The tests run the real shaders on Mesa's software device, or on the device in `FLOTILLA_TEST_GPU`.

mod conformance;
mod faults;
mod matrix_units;
mod memory;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use flotilla_index::{Bitset, Distance, Neighbor, Processor};

use super::*;
use crate::sample::{DISTANCES, Sample, random_bytes, random_values};
use crate::speed::Speed;

fn options(memory_mb: u64) -> Options<'static> {
    static NAME: LazyLock<String> =
        LazyLock::new(|| std::env::var("FLOTILLA_TEST_GPU").unwrap_or_else(|_| "llvmpipe".to_owned()));
    Options {
        name: Some(&NAME),
        memory_bytes: Some(memory_mb << 20),
        shared_memory_bytes: 0,
        is_forced: true,
        clock: Instant::now,
    }
}

fn open(memory_mb: u64) -> Gpu {
    let gpu = Gpu::open(&options(memory_mb));
    assert_eq!(gpu.failure(), None, "the tests need the package mesa-vulkan-drivers");
    gpu
}

/// Sorts all accepted rows, and keeps the first `k` and their ties.
fn naive(blocks: &[VectorBlock<'_>], query: &ScanQuery<'_>) -> ScanHits {
    let rows = blocks.iter().zip(&query.accepted).map(|(block, accepted)| {
        let kernel = block.distance.kernel();
        let mut all: Vec<Neighbor> = (0..block.rows.len() as u32)
            .filter(|row| accepted.is_none_or(|bits| bits.contains(*row)))
            .map(|row| Neighbor { row, distance: kernel.four(query.vector, &[block.rows.row(row); 4])[0] })
            .collect();
        all.sort();
        all
    });
    let mut rows: ScanHits = rows.collect();
    let without_row = |hit: &Neighbor| Neighbor { row: 0, ..*hit };
    let mut all: Vec<Neighbor> = rows.iter().flatten().map(without_row).collect();
    all.sort();
    all.truncate(query.k);
    rows.iter_mut()
        .for_each(|rows| rows.retain(|hit| all.last().is_some_and(|last| without_row(hit) <= *last)));
    rows
}

/// Whether the device answers a query. An answer must be right.
fn answers(gpu: &Gpu, block: VectorBlock<'_>) -> bool {
    let queries = [ScanQuery { vector: block.rows.row(0), k: 10, accepted: vec![None] }];
    let found = gpu.load(block, 1, usize::MAX).then(|| gpu.scan(&[block], &queries).remove(0)).flatten();
    found.inspect(|found| assert_eq!(*found, naive(&[block], &queries[0]))).is_some()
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
fn calibration_measures_each_part_of_the_model() {
    let gpu = Gpu::open(&Options { is_forced: false, ..options(16) });
    let Speed { latency, page, query, byte, multiplication, processor_multiplication } =
        gpu.working().unwrap().speed.unwrap();
    for seconds in [latency, page, query, byte, multiplication, processor_multiplication] {
        assert!(seconds > 0.0 && seconds.is_finite());
    }
    assert_eq!(gpu.stats().resident_bytes, 0);
}

#[test]
fn speed_decides_which_blocks_use_the_device() {
    let speed = Speed {
        latency: 1e-4,
        page: 3e-5,
        query: 1e-6,
        byte: 3e-13,
        multiplication: 6e-15,
        processor_multiplication: 5e-12,
    };
    let indexed = |rows, queries: usize, micros| {
        let other_time = Duration::from_micros(micros * queries as u64);
        ScanWork { rows, width: 768, queries, k: 10, scans: 0, other_time }
    };
    let large = indexed(1_000_000, 1, 800);
    let small = indexed(20_000, 1, 90);
    assert_eq!(speed.is_faster(&[large], 0.0), [true]);
    assert_eq!(speed.is_faster(&[large], 1e-3), [true], "it joins the calls that wait for the device");
    assert_eq!(speed.is_faster(&[large], 1e-2), [false], "the device is overloaded");
    assert_eq!(speed.is_faster(&[small], 0.0), [false], "the latency exceeds the gain");
    assert_eq!(speed.is_faster(&[small, large, indexed(100, 1, 10)], 0.0), [true, true, false]);
    assert_eq!(speed.is_faster(&[indexed(20_000, 8, 90)], 0.0), [true], "a batch shares the latency");
    assert_eq!(speed.is_faster(&[indexed(30_000_000, 1, 2_000)], 0.0), [false], "the index reads fewer rows");
    assert_eq!(speed.is_faster(&[ScanWork { scans: 1, ..indexed(30_000_000, 1, 0) }], 0.0), [true]);
}

#[test]
fn waiting_calls_form_one_batch() {
    let gpu = open(16);
    let sample = Sample::random(1_000, 32, Distance::Dot, 1);
    let block = sample.block().unwrap();
    assert!(answers(&gpu, block));
    assert_eq!(gpu.stats().submissions, 1, "a lone call runs at once");
    let queue = &gpu.working().unwrap().queue;
    std::thread::scope(|scope| {
        let occupied = queue.run(&[], 0.0, |_| {
            for query in sample.queries(10).into_iter().take(5) {
                let gpu = &gpu;
                scope.spawn(move || {
                    assert_eq!(
                        gpu.scan(&[block], std::slice::from_ref(&query)),
                        [Some(naive(&[block], &query))]
                    );
                });
            }
            while queue.waiting_tasks() < 5 {
                std::thread::sleep(Duration::from_millis(1));
            }
            Ok(Vec::new())
        });
        occupied.unwrap();
    });
    assert_eq!((gpu.stats().scans, gpu.stats().submissions), (6, 2));
}
