//! Compares every kernel with the processor before the device is used.

use flotilla_index::distance::matrix::PackedMatrix;
use flotilla_index::{Bitset, Device as _, Processor};

use crate::Hardware;
use crate::fallback::Fallback;
use crate::sample::{DISTANCES, Sample, random_bytes};

// Each size exceeds one tile, and leaves the last tile incomplete.
const ROWS: usize = 301;
const DIMS: usize = 67;
const QUERIES: usize = 9;
const WIDTH: usize = 96;

pub(crate) fn run(hardware: &Hardware) -> Result<(), Fallback> {
    let accepted = Bitset::with_rows(ROWS, (0..ROWS as u32).step_by(3));
    for distance in DISTANCES {
        let rows = Sample::random(ROWS, DIMS, distance, 1);
        let block = rows.block().map_err(|_| Fallback::Unsupported)?;
        let vectors = Sample::random(QUERIES, DIMS, distance, 2);
        let mut queries = vectors.queries(10);
        queries[0].accepted = Some(&accepted);
        let found = hardware.scan(block, &queries)?;
        if !found.into_iter().map(Result::ok).eq(Processor.scan(block, &queries)) {
            return Err(Fallback::WrongResult(format!("the self-test of the distance {distance:?}")));
        }
    }
    let bytes = random_bytes(37 * WIDTH, 3);
    let matrix = PackedMatrix::new(&bytes, WIDTH);
    let left: Vec<&[i8]> = bytes.chunks(WIDTH).skip(2).collect();
    let mut found = Vec::new();
    let mut expected = Vec::new();
    hardware.multiply(&matrix, &left, &mut found)?;
    Processor.multiply(&matrix, &left, &mut expected);
    if found != expected {
        return Err(Fallback::WrongResult("the self-test of matrix products".to_owned()));
    }
    Ok(())
}
