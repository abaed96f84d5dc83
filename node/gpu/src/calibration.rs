//! Measures the [`Speed`] of the device and of one core at the start. The content of the rows does not matter
//! for it, so they are zeros, which need no upload.

use std::hint::black_box;
use std::time::Instant;

use flotilla_index::byte_vectors::{BoundTerms, ByteVectors};
use flotilla_index::distance::matrix::PackedMatrix;
use flotilla_index::residency::{CHUNK_ROWS, code_bytes};

use crate::fallback::Fallback;
use crate::hardware::Hardware;
use crate::pages::Page;
use crate::speed::Speed;
use crate::task::{Task, finalist_count};

const WIDTH: usize = 768;
const QUERIES: usize = 256;
const FEW_ROWS: usize = 256;
const PAGES: usize = 5;
/// A page grows until a batch takes this long, or until it has [`ROWS_MAX`] rows. It then exceeds the caches.
const SECONDS_MIN: f64 = 0.004;
const ROWS_MAX: usize = 1 << 19;
/// The first run clears the buffers, and the fastest one counts.
const RUNS: usize = 4;

pub(crate) struct Calibrator<'a> {
    pub hardware: &'a Hardware,
    pub clock: fn() -> Instant,
}

impl Calibrator<'_> {
    pub fn run(&self) -> Result<Speed, Fallback> {
        let lone = self.device_seconds(1, FEW_ROWS, 1)?;
        // A difference is mostly noise on a fast device, so it has a lower limit.
        let beyond = |seconds: f64, base: f64| (seconds - base).max(seconds / 16.0);
        let page = beyond(self.device_seconds(PAGES, FEW_ROWS, 1)?, lone) / (PAGES - 1) as f64;
        let small_batch = self.device_seconds(1, FEW_ROWS, QUERIES)?;
        let rows_max = ROWS_MAX.min(Page::rows_max(&self.hardware.driver, WIDTH));
        let mut rows = FEW_ROWS;
        let mut batch = small_batch;
        while batch < SECONDS_MIN + small_batch
            && 2 * rows <= rows_max
            && code_bytes(2 * rows, WIDTH) <= self.hardware.resident_bytes_max
        {
            match self.device_seconds(1, 2 * rows, QUERIES) {
                Err(Fallback::OverBudget) => break,
                seconds => batch = seconds?,
            }
            rows *= 2;
        }
        let bytes = (rows * WIDTH) as f64;
        Ok(Speed {
            latency: beyond(lone, page),
            page,
            query: beyond(small_batch, lone) / QUERIES as f64,
            byte: beyond(self.device_seconds(1, rows, 1)?, lone) / bytes,
            multiplication: beyond(batch, small_batch) / (bytes * QUERIES as f64),
            processor_multiplication: self.processor_multiplication()?,
        })
    }

    fn seconds<T>(&self, mut work: impl FnMut() -> Result<T, Fallback>) -> Result<f64, Fallback> {
        let mut fastest = f64::INFINITY;
        for _ in 0..RUNS {
            let start = (self.clock)();
            black_box(work()?);
            fastest = fastest.min(((self.clock)() - start).as_secs_f64());
        }
        Ok(fastest)
    }

    fn device_seconds(&self, pages: usize, rows: usize, queries: usize) -> Result<f64, Fallback> {
        let zeros = ByteVectors {
            width: WIDTH,
            bytes: vec![0; queries * WIDTH],
            terms: vec![BoundTerms::default(); queries],
        };
        let mut tasks = Vec::new();
        for _ in 0..pages {
            let page = Page::allocate(&self.hardware.driver, 0..rows, WIDTH)?;
            tasks.extend(Task::for_each_query(&page, zeros.clone(), finalist_count(10)));
        }
        if !self.hardware.fits(&tasks[0]) {
            return Err(Fallback::OverBudget);
        }
        self.seconds(|| self.hardware.select(&tasks))
    }

    fn processor_multiplication(&self) -> Result<f64, Fallback> {
        let bytes = vec![1; CHUNK_ROWS * WIDTH];
        let matrix = PackedMatrix::new(&bytes, WIDTH);
        let left: Vec<&[i8]> = bytes.chunks(WIDTH).take(64).collect();
        let mut products = Vec::new();
        let seconds = self.seconds(|| {
            matrix.multiply(&left, black_box(&mut products));
            Ok(())
        })?;
        Ok(seconds / (left.len() * bytes.len()) as f64)
    }
}
