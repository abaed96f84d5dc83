//! Runs the same scans and matrix products on both devices. Any difference is an error.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use flotilla_formats::vector_file;
use flotilla_gpu::sample::{DISTANCES, Sample, random_bytes, random_values};
use flotilla_gpu::{Gpu, Options};
use flotilla_node::index::distance::matrix::PackedMatrix;
use flotilla_node::index::{BlockQuery, Device, Processor, VectorBlock};
use flotilla_node::query::TIES_CHECKED;

use super::GpuArgs;

const RANDOM_DIMS: usize = 384;
const PRODUCT_RUNS: usize = 5;

impl GpuArgs {
    pub(crate) fn run(&self) -> Result<()> {
        let gpu = Gpu::open(&Options {
            name: self.device.as_deref(),
            memory_bytes: u64::from(self.memory_mb) << 20,
            is_forced: true,
            clock: Instant::now,
        });
        check(&gpu)?;
        let (vectors, dims) = read(self.vectors.as_deref(), self.rows.get(), 1)?;
        let (queries, query_dims) = read(self.queries.as_deref(), self.query_count.get(), 2)?;
        ensure!(dims == query_dims, "vectors have {dims} dims and queries {query_dims}");
        println!("device: {}", gpu.accelerator().unwrap_or_default());
        println!(
            "{} vectors of {dims} dims, {} queries in batches of {}",
            vectors.len() / dims,
            queries.len() / dims,
            self.batch
        );
        println!("kernel              one core ms   device ms     ratio  fallbacks  bytes up  bytes down");
        for distance in DISTANCES {
            let rows = Sample::new(&vectors, dims, distance);
            let queries = Sample::new(&queries, dims, distance);
            self.compare_scans(
                &gpu,
                rows.block()?,
                &queries.queries(usize::from(self.limit) + TIES_CHECKED),
            )?;
        }
        compare_products(&gpu)?;
        println!(
            "All results are equal. A ratio above 1 means that the device is faster. Bytes are per query."
        );
        Ok(())
    }

    fn compare_scans(&self, gpu: &Gpu, block: VectorBlock<'_>, queries: &[BlockQuery<'_>]) -> Result<()> {
        upload(gpu, block)?;
        let before = gpu.stats();
        let mut times = [Duration::ZERO; 2];
        let mut fallbacks = 0;
        for batch in queries.chunks(self.batch.get()) {
            let start = Instant::now();
            let expected = Processor.scan(block, batch);
            times[0] += start.elapsed();
            let start = Instant::now();
            let mut found = gpu.scan(block, batch);
            for (found, query) in found.iter_mut().zip(batch).filter(|(found, _)| found.is_none()) {
                *found = Processor.scan(block, &[*query]).pop().flatten();
                fallbacks += 1;
            }
            times[1] += start.elapsed();
            ensure!(found == expected, "the results for {:?} differ: please report this bug", block.distance);
        }
        check(gpu)?;
        let after = gpu.stats();
        let up = after.query_bytes + after.block_bytes - before.query_bytes - before.block_bytes;
        let [up, down] =
            [up, after.finalist_bytes - before.finalist_bytes].map(|bytes| bytes / queries.len() as u64);
        println!("{} {fallbacks:10} {up:9} {down:11}", timing(&format!("{:?}", block.distance), times));
        Ok(())
    }
}

/// Returns the values of up to `rows` vectors, and their number of dimensions.
fn read(file: Option<&Path>, rows: usize, seed: u64) -> Result<(Vec<f32>, usize)> {
    let Some(file) = file else { return Ok((random_values(rows * RANDOM_DIMS, seed), RANDOM_DIMS)) };
    let mut matrix = vector_file::read_f32_matrix(file)?;
    ensure!(!matrix.data.is_empty(), "{} contains no vectors", file.display());
    matrix.data.truncate(rows.saturating_mul(matrix.columns));
    Ok((matrix.data, matrix.columns))
}

fn check(gpu: &Gpu) -> Result<()> {
    gpu.failure().map_or(Ok(()), |failure| Err(anyhow::Error::msg(failure)))
}

/// Makes the block resident. Each scan uploads a part of it.
fn upload(gpu: &Gpu, block: VectorBlock<'_>) -> Result<()> {
    let mut uploaded = None;
    while uploaded != Some(gpu.stats().block_bytes) {
        uploaded = Some(gpu.stats().block_bytes);
        gpu.scan(block, &[]);
    }
    check(gpu)?;
    ensure!(
        gpu.stats().resident_bytes > 0,
        "the vectors exceed --memory-mb, or the kernels do not support them"
    );
    Ok(())
}

/// Multiplies 2,048 rows with 256 rows, as an index build does.
fn compare_products(gpu: &Gpu) -> Result<()> {
    let bytes = random_bytes(2_048 * RANDOM_DIMS, 3);
    let matrix = PackedMatrix::new(&bytes[..256 * RANDOM_DIMS], RANDOM_DIMS);
    let left: Vec<&[i8]> = bytes.chunks(RANDOM_DIMS).collect();
    let devices: [&dyn Device; 2] = [&Processor, gpu];
    let [(expected, processor_time), (found, device_time)] = devices.map(|device| {
        let mut products = Vec::new();
        let start = Instant::now();
        (0..PRODUCT_RUNS).for_each(|_| device.multiply(&matrix, &left, &mut products));
        (products, start.elapsed())
    });
    check(gpu)?;
    ensure!(found == expected, "the matrix products differ: please report this bug");
    println!("{}", timing("Matrix product", [processor_time, device_time]));
    Ok(())
}

fn timing(kernel: &str, times: [Duration; 2]) -> String {
    let [processor_ms, device_ms] = times.map(|time| time.as_secs_f64() * 1e3);
    format!("{kernel:19} {processor_ms:11.1} {device_ms:11.1} {:9.3}", processor_ms / device_ms)
}
