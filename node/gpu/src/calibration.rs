//! Measures the speed of the device and of one core at the start, including all transfers.

use std::hint::black_box;
use std::time::Instant;

use flotilla_index::distance::matrix::PackedMatrix;
use flotilla_index::{Device as _, Processor};

use crate::Hardware;
use crate::fallback::Fallback;
use crate::metric::Format;
use crate::sample::{Sample, random_bytes};
use crate::scan::TILE_QUERIES;

const DIMS: usize = 384;
/// The duration of a call with this number of rows is the latency.
const FEW_ROWS: usize = 64;
const SCAN_ROWS: usize = 16_384;
/// The sizes of a large product in an index build.
const LEFT_ROWS: usize = 2_048;
const RIGHT_ROWS: usize = 256;
/// The first run includes the upload, and the fastest one counts.
const RUNS: usize = 3;

/// Linear models of the duration of a call, in seconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Speed {
    pub latency: f64,
    pub device_per_unit: f64,
    pub processor_per_unit: f64,
}

impl Speed {
    fn new(latency: f64, device_seconds: f64, processor_seconds: f64, units: usize) -> Speed {
        // The difference is mostly noise on a fast device, so it has a lower limit.
        let device_per_unit = (device_seconds - latency).max(device_seconds / 8.0) / units as f64;
        Speed { latency, device_per_unit, processor_per_unit: processor_seconds / units as f64 }
    }

    /// Whether the device finishes first, if it must run `calls_ahead` similar calls before.
    pub fn is_faster(&self, device_units: f64, processor_units: f64, calls_ahead: usize) -> bool {
        let seconds = self.latency + self.device_per_unit * device_units;
        seconds * ((calls_ahead + 1) as f64) < self.processor_per_unit * processor_units
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Calibration {
    /// By format. The unit is one word of a row for one query.
    pub scans: [Speed; 3],
    /// The unit is one multiplication.
    pub product: Speed,
}

pub(crate) struct Calibrator<'a> {
    pub hardware: &'a Hardware,
    pub clock: fn() -> Instant,
}

impl Calibrator<'_> {
    pub fn run(&self) -> Result<Calibration, Fallback> {
        let mut scans = [Speed::default(); 3];
        for format in Format::ALL {
            scans[format as usize] = self.scan_speed(format)?;
        }
        Ok(Calibration { scans, product: self.product_speed()? })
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

    fn scan_speed(&self, format: Format) -> Result<Speed, Fallback> {
        let fitting_rows = self.hardware.pool.resident_bytes_max() as usize / 2 / (DIMS * size_of::<f32>());
        let [vectors, few, many] = [TILE_QUERIES, FEW_ROWS, SCAN_ROWS.min(fitting_rows)]
            .map(|rows| Sample::random(rows, DIMS, format.dot_product(), rows as u64));
        let few = few.block().map_err(|_| Fallback::Unsupported)?;
        let many = many.block().map_err(|_| Fallback::Unsupported)?;
        let queries = vectors.queries(26);
        Ok(Speed::new(
            self.seconds(|| self.hardware.scan(few, &queries))?,
            self.seconds(|| self.hardware.scan(many, &queries))?,
            self.seconds(|| Ok(Processor.scan(many, &queries)))?,
            many.rows.len() * many.rows.dims() * queries.len(),
        ))
    }

    fn product_speed(&self) -> Result<Speed, Fallback> {
        let bytes = random_bytes(LEFT_ROWS * DIMS, 1);
        let matrix = PackedMatrix::new(&bytes[..RIGHT_ROWS * DIMS], DIMS);
        let left: Vec<&[i8]> = bytes.chunks(DIMS).collect();
        let mut products = Vec::new();
        Ok(Speed::new(
            self.seconds(|| self.hardware.multiply(&matrix, &left[..1], &mut products))?,
            self.seconds(|| self.hardware.multiply(&matrix, &left, &mut products))?,
            self.seconds(|| {
                // Builds multiply few rows at a time, so that their products stay in the cache.
                left.chunks(FEW_ROWS).for_each(|left| Processor.multiply(&matrix, left, &mut products));
                Ok(())
            })?,
            LEFT_ROWS * RIGHT_ROWS * DIMS,
        ))
    }
}
