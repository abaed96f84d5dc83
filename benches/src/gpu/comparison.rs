//! Runs the same scans on both devices. Any difference is an error.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use flotilla_formats::vector_file;
use flotilla_gpu::sample::{DISTANCES, Sample, random_values};
use flotilla_gpu::{Gpu, Options};
use flotilla_node::index::{Device, Processor, ScanQuery, VectorBlock};

use super::GpuArgs;

const RANDOM_DIMS: usize = 384;

impl GpuArgs {
    pub(crate) fn run(&self) -> Result<()> {
        let gpu = Gpu::open(&Options {
            name: self.device.as_deref(),
            memory_bytes: None,
            shared_memory_bytes: u64::MAX,
            is_forced: true,
            clock: Instant::now,
        });
        check(&gpu)?;
        Processor::set_memory_limit(u64::MAX);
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
            self.compare_scans(&gpu, rows.block()?, &queries.queries(usize::from(self.limit)))?;
        }
        println!(
            "All results are equal. A ratio above 1 means that the device is faster. Bytes are per query."
        );
        Ok(())
    }

    fn compare_scans(&self, gpu: &Gpu, block: VectorBlock<'_>, queries: &[ScanQuery<'_>]) -> Result<()> {
        Processor.load(block, self.batch.get(), usize::MAX);
        let is_loaded = gpu.load(block, 0, usize::MAX);
        check(gpu)?;
        ensure!(is_loaded, "the vectors exceed the free memory of the device, or have too many dimensions");
        let before = gpu.stats();
        let mut times = [Duration::ZERO; 2];
        let mut fallbacks = 0;
        for batch in queries.chunks(self.batch.get()) {
            let start = Instant::now();
            let expected = Processor.scan(&[block], batch);
            times[0] += start.elapsed();
            let start = Instant::now();
            let mut found = gpu.scan(&[block], batch);
            for (found, query) in found.iter_mut().zip(batch).filter(|(found, _)| found.is_none()) {
                *found = Processor.scan(&[block], std::slice::from_ref(query)).pop().flatten();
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

fn timing(kernel: &str, times: [Duration; 2]) -> String {
    let [processor_ms, device_ms] = times.map(|time| time.as_secs_f64() * 1e3);
    format!("{kernel:19} {processor_ms:11.1} {device_ms:11.1} {:9.3}", processor_ms / device_ms)
}
