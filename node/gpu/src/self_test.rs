//! Compares every kernel with the processor before the device is used.

use flotilla_index::{Bitset, Distance, RowFilter, VectorQuery};

use crate::fallback::Fallback;
use crate::hardware::Hardware;
use crate::sample::Sample;
use crate::scan::BlockScan;

// The rows have far more groups than a query has finalists, and leave the last tile incomplete.
const ROWS: usize = 4_201;
const DIMS: usize = 67;
const K: usize = 10;

pub(crate) fn run(hardware: &Hardware) -> Result<(), Fallback> {
    let accepted = Bitset::with_rows(ROWS, (0..ROWS as u32).filter(|row| row % 3 > 0));
    let rows = Sample::random(ROWS, DIMS, Distance::Euclidean, 1);
    let block = rows.block().map_err(|_| Fallback::Unsupported)?;
    hardware.load(block, 0, ROWS)?;
    for kernel in &hardware.driver.kernels.scans {
        let vectors = Sample::random(kernel.queries, DIMS, Distance::Euclidean, 2);
        let mut queries = vectors.queries(K);
        queries.iter_mut().step_by(2).for_each(|query| query.accepted = vec![Some(&accepted)]);
        let results = BlockScan::new(hardware, &[block], &queries)?.run()?;
        for (query, found) in queries.iter().zip(results) {
            let filter = query.accepted[0].map_or(RowFilter::All, RowFilter::Bits);
            let expected =
                VectorQuery::new(block.rows, block.distance, query.vector).with_filter(filter).exact(K);
            match found {
                Ok(found) if found[0].starts_with(&expected) => {}
                Err(Fallback::OverBudget) => return Err(Fallback::OverBudget),
                _ => {
                    return Err(Fallback::WrongResult(format!(
                        "the self-test with {} queries",
                        kernel.queries
                    )));
                }
            }
        }
    }
    Ok(())
}
