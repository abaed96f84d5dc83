//! Locality-sensitive hashing (LSH) in two levels: vectors with similar directions have similar hashes.
//!
//! Each hash function is a hyperplane through the centre of the rows; its bit is the side on which a row lies
//! (Charikar, 2002). The normals are the axes of random rotations, so those of one rotation are orthogonal
//! (Ji et al., 2012). The 16 **coarse** functions determine the bucket of a row. Each bucket stores its rows
//! with their **fine** hashes of 64 bits.
//!
//! A search visits the buckets in order of the distance between the query and the hyperplanes that separate
//! it from them (multi-probe; Lv et al., 2007). It collects 16 rows per unit of effort, keeps the 4 with the
//! most similar fine hashes, and re-ranks them with the full vectors.
//!
//! A build is a single pass over the rows. The index takes 12 to 20 bytes per row. It is much faster to build
//! and smaller than a graph, but much less exact at the same speed. More effort increases the recall; with
//! enough effort for all rows, a search is exact.
//!
//! ```text
//! 64 bytes  magic (8), version u32, dims u32, rows u32, coarse u32, fine u32, buckets u32, seed u64, a
//!           [`Calibration`], 1 if there are duplicates or 0 as u16, CRC-32 of everything after the header,
//!           CRC-32 of all before
//! centre    dims x f32
//! buckets   u32 each, ascending: the numbers of the buckets that contain rows
//! starts    u32 each: the position of the first row of each bucket
//! rows      u32 each, bucket by bucket, ascending within a bucket
//! fine      u64 each, in the same order
//! duplicates  the groups of equal rows, see [`Duplicates`]
//! ```
//!
//! A search collects only the first of several equal rows, because copies would displace the rows of other
//! buckets.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bytes::Bytes;
use flotilla_meter as meter;

use super::file_format::{IndexFormat, check_header, check_len};
use super::rotation::Rotation;
use super::{
    BuildInput, Calibration, Cancelled, Duplicates, IndexError, IndexSearch, MAX_ROWS, Neighbor, Stats,
    VectorIndex, calibration, duplicates,
};
use crate::metered;

pub(super) const FORMAT: IndexFormat<{ HEADER / 4 }> = IndexFormat { magic: *b"FLLSH\r\n\n", version: 1 };
const HEADER: usize = 64;
/// Offset of the calibration in the header.
const CALIBRATION: usize = 40;
/// Offset of the flag for duplicates.
const HAS_DUPLICATES: usize = CALIBRATION + calibration::SHORT_BYTES;
/// Rows to collect from the buckets per unit of effort.
const COLLECTED_PER_EFFORT: usize = 16;
/// Collected rows to re-rank per unit of effort.
const RERANKED_PER_EFFORT: usize = 4;

/// Build parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LshBuildParams {
    /// Number of hash functions that determine the bucket, 1 to 20.
    pub coarse: u32,
    /// Number of hash functions for the fine hash, 1 to 64.
    pub fine: u32,
    /// Seed of the random rotations.
    pub seed: u64,
}

impl Default for LshBuildParams {
    fn default() -> LshBuildParams {
        LshBuildParams { coarse: 16, fine: 64, seed: 0x666c_6f74_696c_6c61 }
    }
}

impl LshBuildParams {
    fn bounded(self) -> LshBuildParams {
        LshBuildParams { coarse: self.coarse.clamp(1, 20), fine: self.fine.clamp(1, 64), ..self }
    }
}

/// An LSH index; see the module documentation.
#[derive(Debug)]
pub struct Lsh {
    functions: HashFunctions,
    /// The buckets that contain rows, in ascending order; `starts` contains their positions in `rows`.
    buckets: Vec<u32>,
    starts: Vec<u32>,
    rows: Vec<u32>,
    fine: Vec<u64>,
    /// The words of the groups of equal rows.
    duplicates: Vec<u32>,
    pub(super) calibration: Calibration,
}

#[derive(Debug)]
struct HashFunctions {
    params: LshBuildParams,
    centre: Vec<f32>,
    rotations: Vec<Rotation>,
}

impl HashFunctions {
    fn new(params: LshBuildParams, centre: Vec<f32>) -> HashFunctions {
        let function_count = (params.coarse + params.fine) as usize;
        let count = function_count.div_ceil(centre.len().max(1)) as u64;
        let rotations =
            (0..count).map(|number| Rotation::new(centre.len(), params.seed.wrapping_add(number)));
        HashFunctions { params, rotations: rotations.collect(), centre }
    }

    /// Returns the signed distances from a vector to the hyperplanes, coarse functions first.
    fn hyperplane_distances(&self, vector: &[f32]) -> Vec<f32> {
        let mut centred: Vec<f32> =
            vector.iter().zip(&self.centre).map(|(value, mean)| value - mean).collect();
        centred.resize(self.centre.len(), 0.0);
        let mut sides = Vec::with_capacity(self.rotations.len() * centred.len());
        for rotation in &self.rotations {
            let mut rotated = centred.clone();
            rotation.apply(&mut rotated);
            sides.extend(rotated);
        }
        sides.resize((self.params.coarse + self.params.fine) as usize, 0.0);
        sides
    }

    /// Returns the bucket and the fine hash.
    fn hashes(&self, sides: &[f32]) -> (u32, u64) {
        let (coarse, fine) = sides.split_at(self.params.coarse as usize);
        (sign_bits(coarse) as u32, sign_bits(fine))
    }
}

/// Returns one bit per side, set if the side is positive.
fn sign_bits(sides: &[f32]) -> u64 {
    sides.iter().enumerate().fold(0u64, |bits, (i, side)| bits | u64::from(*side > 0.0) << i)
}

/// Iterates over all buckets, nearest to the query first. Each bucket differs from the query's own in some
/// bits.
struct BucketProbes {
    /// The cost of changing each bit of the bucket number, and the bit; cheapest first.
    flips: Vec<(f32, u32)>,
    query_bucket: u32,
    /// Next buckets: the cost as sortable bits, the changed bits, and the last of them as an index into
    /// `flips`.
    queue: BinaryHeap<Reverse<(u32, u32, usize)>>,
    is_started: bool,
}

impl BucketProbes {
    fn new(query_bucket: u32, sides: &[f32]) -> BucketProbes {
        let squares = sides.iter().map(|side| if side.is_finite() { side * side } else { f32::MAX });
        let mut flips: Vec<(f32, u32)> = squares.zip(0..).map(|(square, i)| (square, 1 << i)).collect();
        flips.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
        BucketProbes { flips, query_bucket, queue: BinaryHeap::new(), is_started: false }
    }

    fn push(&mut self, cost: f32, bits: u32, last: usize) {
        // Costs are not negative, so their bits sort like the numbers.
        self.queue.push(Reverse((cost.min(f32::MAX).to_bits(), bits, last)));
    }
}

impl Iterator for BucketProbes {
    type Item = u32;

    fn next(&mut self) -> Option<u32> {
        if !self.is_started {
            self.is_started = true;
            if let Some((cost, bit)) = self.flips.first().copied() {
                self.push(cost, bit, 0);
            }
            return Some(self.query_bucket);
        }
        let Reverse((cost, bits, last)) = self.queue.pop()?;
        // Derives two new sets from each set of flips: one with the next flip added, one with the last flip
        // replaced by the next. This creates every set exactly once.
        if let (Some((old, old_bit)), Some((new, bit))) =
            (self.flips.get(last).copied(), self.flips.get(last + 1).copied())
        {
            let cost = f32::from_bits(cost);
            self.push(cost + new, bits | bit, last + 1);
            self.push((cost - old).max(0.0) + new, bits & !old_bit | bit, last + 1);
        }
        Some(self.query_bucket ^ bits)
    }
}

impl Lsh {
    /// Returns the rows of a bucket with their fine hashes.
    fn bucket(&self, bucket: u32) -> impl Iterator<Item = (u32, u64)> + '_ {
        let range = match self.buckets.binary_search(&bucket) {
            Ok(i) => {
                let [start, end] =
                    [i, i + 1].map(|i| self.starts.get(i).map_or(self.rows.len(), |start| *start as usize));
                start..end
            }
            Err(_) => 0..0,
        };
        let rows = self.rows.get(range.clone()).unwrap_or_default();
        rows.iter().copied().zip(self.fine.get(range).unwrap_or_default().iter().copied())
    }
}

impl VectorIndex for Lsh {
    type Params = LshBuildParams;

    fn build(input: BuildInput<'_>, params: &LshBuildParams) -> Result<Lsh, Cancelled> {
        let BuildInput { rows, progress, .. } = input;
        let params = params.bounded();
        let duplicates = duplicates::find(rows, progress)?;
        let functions = HashFunctions::new(params, Duplicates::new(&duplicates).centre(rows));
        let mut hashed = Vec::with_capacity(rows.len());
        for row in 0..rows.len() as u32 {
            let (bucket, fine) = functions.hashes(&functions.hyperplane_distances(rows.row(row)));
            hashed.push((bucket, row, fine));
            progress.advance(1)?;
        }
        hashed.sort_unstable();
        let mut buckets = Vec::new();
        let mut starts = Vec::new();
        for (i, (bucket, ..)) in hashed.iter().enumerate() {
            if buckets.last() != Some(bucket) {
                buckets.push(*bucket);
                starts.push(i as u32);
            }
        }
        let fine = hashed.iter().map(|(.., fine)| *fine).collect();
        let rows = hashed.into_iter().map(|(_, row, _)| row).collect();
        Ok(Lsh { functions, buckets, starts, rows, fine, duplicates, calibration: Calibration::default() })
    }

    fn search_distinct(&self, search: &IndexSearch<'_>, stats: &mut Stats) -> Vec<Neighbor> {
        let IndexSearch { ref query, k, effort } = *search;
        let sides = self.functions.hyperplane_distances(query.vector);
        let (query_bucket, hash) = self.functions.hashes(&sides);
        let effort = effort.width.max(k).min(self.rows.len());
        let collect_count = effort.saturating_mul(COLLECTED_PER_EFFORT);
        let rerank_count = effort.saturating_mul(RERANKED_PER_EFFORT);
        let duplicates = self.duplicates();
        let mut found: Vec<(u32, u32)> = Vec::new();
        for bucket in BucketProbes::new(query_bucket, &sides[..self.functions.params.coarse as usize]) {
            meter::charge(100);
            for (row, fine) in self.bucket(bucket) {
                stats.visited += 1;
                meter::charge(3);
                if (row as usize) < query.rows.len()
                    && duplicates.is_first(row)
                    && duplicates.any(row, |row| query.filter.contains(row))
                {
                    found.push(((fine ^ hash).count_ones(), row));
                }
            }
            if found.len() >= collect_count {
                break;
            }
        }
        if found.len() > rerank_count && rerank_count > 0 {
            found.select_nth_unstable_by(rerank_count - 1, metered::compare);
            found.truncate(rerank_count);
        }
        let mut rows: Vec<u32> = found.into_iter().map(|(_, row)| row).collect();
        metered::sort(&mut rows);
        query.rescore(k, rows.into_iter(), stats)
    }

    fn duplicates(&self) -> Duplicates<'_> {
        Duplicates::new(&self.duplicates)
    }

    fn len(&self) -> usize {
        self.rows.len()
    }

    fn to_bytes(&self) -> Vec<u8> {
        let HashFunctions { params, centre, .. } = &self.functions;
        let tables = [bytemuck::cast_slice(centre), &self.buckets[..], &self.starts, &self.rows].concat();
        let body = [&tables[..], bytemuck::cast_slice(&self.fine), &self.duplicates].concat();
        let body: &[u8] = bytemuck::cast_slice(&body);
        let mut rest = self.calibration.to_short_bytes().to_vec();
        rest.extend(u16::from(!self.duplicates.is_empty()).to_le_bytes());
        rest.extend(crc32fast::hash(body).to_le_bytes());
        let [dims, len, buckets] =
            [centre.len(), self.rows.len(), self.buckets.len()].map(|count| count as u32);
        let header = FORMAT.encode(&[dims, len, params.coarse, params.fine, buckets], &[params.seed], &rest);
        [&header[..], body].concat()
    }

    fn open(bytes: Bytes) -> Result<Lsh, IndexError> {
        let [_, _, _, dims, len, coarse, fine, buckets, seed, seed_high, .., body_crc, _] =
            FORMAT.decode(&bytes)?;
        let params = LshBuildParams { coarse, fine, seed: u64::from(seed) | u64::from(seed_high) << 32 };
        let has_duplicates = bytes[HAS_DUPLICATES] == 1;
        let [dims, len, buckets] = [dims, len, buckets].map(|count| count as usize);
        check_header(params == params.bounded() && (1..=1 << 16).contains(&dims))?;
        check_header(len <= MAX_ROWS && buckets <= len)?;
        let duplicates = if has_duplicates { 8 * len } else { 0 };
        check_len(&bytes, (HEADER + 4 * (dims + 2 * buckets) + 12 * len + duplicates) as u64)?;
        let body = &bytes[HEADER..];
        if crc32fast::hash(body) != body_crc {
            return Err(IndexError::ChecksumMismatch(0));
        }
        let (centre, rest) = body.split_at(4 * dims);
        let (numbers, rest) = rest.split_at(4 * buckets);
        let (starts, rest) = rest.split_at(4 * buckets);
        let (rows, rest) = rest.split_at(4 * len);
        let (hashes, duplicates) = rest.split_at(8 * len);
        let centre = centre.as_chunks::<4>().0.iter().map(|value| f32::from_le_bytes(*value)).collect();
        let [numbers, starts, rows, duplicates] = [numbers, starts, rows, duplicates].map(read_words);
        let is_sound =
            numbers.is_sorted() && starts.is_sorted() && starts.first().is_none_or(|first| *first == 0);
        let has_invalid_row = rows.iter().chain(&starts).any(|row| *row as usize >= len);
        if !is_sound || has_invalid_row || !Duplicates::new(&duplicates).is_sound() {
            return Err(IndexError::InvalidVertex(0));
        }
        let fine = hashes.as_chunks::<8>().0.iter().map(|hash| u64::from_le_bytes(*hash)).collect();
        let calibration =
            bytes[CALIBRATION..].first_chunk().map(Calibration::from_short_bytes).unwrap_or_default();
        let functions = HashFunctions::new(params, centre);
        Ok(Lsh { functions, buckets: numbers, starts, rows, fine, duplicates, calibration })
    }
}

fn read_words(bytes: &[u8]) -> Vec<u32> {
    bytes.as_chunks::<4>().0.iter().map(|word| u32::from_le_bytes(*word)).collect()
}

#[cfg(test)]
mod tests {
    use super::super::{conformance, test_vectors};
    use super::*;
    use crate::{Distance, Progress, VectorQuery};

    #[test]
    #[ignore = "slow"]
    fn passes_conformance_suite() {
        conformance::check_all::<Lsh>(&LshBuildParams::default(), false);
    }

    #[test]
    fn probes_visit_each_bucket_once_in_order() {
        let sides = [0.5f32, -0.1, 2.0, f32::NAN, 0.0];
        let cost = |bits: u32| -> f32 {
            let changed = (0..5).filter(|bit| bits >> bit & 1 == 1);
            changed.map(|bit| if sides[bit].is_finite() { sides[bit] * sides[bit] } else { 1e30 }).sum()
        };
        let visited: Vec<u32> = BucketProbes::new(0b00101, &sides).collect();
        assert_eq!((visited.len(), visited[0]), (32, 0b00101));
        let mut sorted = visited.clone();
        sorted.sort_unstable();
        assert!(sorted.into_iter().eq(0..32));
        let costs: Vec<f32> = visited.iter().map(|bucket| cost(bucket ^ 0b00101)).collect();
        assert!(costs.is_sorted_by(|a, b| a <= &(b + 1e-5)), "{costs:?}");
    }

    #[test]
    fn more_effort_increases_recall() {
        let sample = test_vectors::clustered(5, 5_000, 64, 200);
        let queries = test_vectors::clustered(5, 50, 64, 200);
        let index = Lsh::build(
            BuildInput::new(sample.rows(), Distance::Cosine, &Progress::new()),
            &LshBuildParams::default(),
        )
        .unwrap();
        let mut last = 0;
        for effort in [10, 40, 160, 5_000] {
            let mut hits = 0;
            for query in 0..50 {
                let query = VectorQuery::new(sample.rows(), Distance::Cosine, queries.rows().row(query));
                let expected = query.exact(10);
                let found = index.search(&query, 10, effort, &mut Stats::default());
                hits += expected.iter().filter(|neighbor| found.contains(neighbor)).count();
            }
            assert!(hits >= last, "effort {effort}: {hits} after {last}");
            last = hits;
        }
        assert_eq!(last, 500, "effort for all rows is exact");
    }
}
