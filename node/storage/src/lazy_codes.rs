//! Quantized codes of vectors that have no graph yet, so that searches during writes cost little more than
//! without writes.
//!
//! A search scans the rows of growing segments, and of sealed segments without a graph yet. For 10,000 rows
//! with 384 dimensions, the scan reads 15 MB of vectors, which takes longer than the search of a large graph.
//! With codes, it reads one bit per value of each row, one byte per value of the rows that may be near, and
//! the vectors of the best candidates.
//!
//! The codes of a block of rows are created after it was scanned [`SCANS_MIN`] times. So an import without
//! searches creates none, and the creation takes about as long as the scans before it. Blocks of growing rows
//! double in size, so the codes of a row are created a few times.

use std::ops::RangeInclusive;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use flotilla_index::codes::scan::CodeScan;
use flotilla_index::codes::{CodeBuildParams, CodeKind};
use flotilla_index::hnsw::HnswBuildParams;
use flotilla_index::{BuildInput, Codes, Distance, Duplicates, Neighbor, Progress, Rows, Stats, VectorQuery};
use parking_lot::Mutex;

/// Number of rows in a block with codes. Fewer are scanned as quickly without codes. A search waits for the
/// creation, which takes about 0.3 s for the maximum.
pub(super) const CODED_ROWS: RangeInclusive<usize> = 1_024..=100_000;
/// Number of scans before the codes are created. A power of two.
const SCANS_MIN: u32 = 16;
/// Factor of the error bound of sketches. With 1.5, as for sealed segments with a graph, scans of uniformly
/// distributed vectors missed up to 3 % of the nearest rows. With 2.5 they missed none, and read the scalar
/// codes of 30 % instead of 15 % of the rows.
const ERROR_FACTOR: f32 = 2.5;

/// The codes of a block of rows, created on demand.
#[derive(Debug, Default)]
pub(super) struct LazyCodes {
    scans: AtomicU32,
    building: Mutex<()>,
    codes: OnceLock<Option<Box<Codes>>>,
}

impl LazyCodes {
    /// Returns the codes of these rows, which must be the same in all calls. Returns `None` until the codes
    /// are created.
    fn get(&self, rows: Rows<'_>, distance: Distance) -> Option<&Codes> {
        if let Some(codes) = self.codes.get() {
            return codes.as_deref();
        }
        // One scan creates the codes, and the others do not wait for it. If it is stopped, further attempts
        // become rarer.
        let scans = self.scans.fetch_add(1, Ordering::Relaxed);
        if scans < SCANS_MIN || !scans.is_power_of_two() {
            return None;
        }
        let _building = self.building.try_lock()?;
        self.codes.get_or_init(|| build(rows, distance)).as_deref()
    }

    /// Whether a scan may have to create the codes first.
    pub fn are_missing(&self) -> bool {
        self.codes.get().is_none()
    }

    /// Returns the `k` nearest of the `accepted` rows by their codes, nearest first. Returns `None` until the
    /// codes are created. `rerank_count` is the number of candidates to re-rank with the full vectors, as in
    /// [`CodeScan`].
    pub fn scan(
        &self,
        query: &VectorQuery<'_>,
        accepted: impl Iterator<Item = u32>,
        k: usize,
        rerank_count: Option<usize>,
        stats: &mut Stats,
    ) -> Option<Vec<Neighbor>> {
        let codes = self.get(query.rows, query.distance)?;
        let duplicates = Duplicates::default();
        let error_factor = ERROR_FACTOR;
        let scan = CodeScan { codes, duplicates, query, k, rerank_count, error_factor };
        Some(scan.scan_rows(accepted, stats))
    }

    /// Memory size, in bytes.
    pub fn bytes(&self) -> usize {
        self.codes.get().and_then(Option::as_deref).map_or(0, |codes| codes.bytes().len())
    }
}

fn build(rows: Rows<'_>, distance: Distance) -> Option<Box<Codes>> {
    let params = CodeBuildParams { kind: CodeKind::Scalar, links: 0, seed: HnswBuildParams::SEED };
    let progress = Progress::new();
    Codes::build(BuildInput::new(rows, distance, &progress), Duplicates::default(), params).ok().map(Box::new)
}
