mod growth;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use half::f16;
use parking_lot::Mutex;

use super::*;
use crate::any_index::IndexBuildParams;
use crate::test_vectors::{SeededRandom, clustered};
use crate::{AnyIndex, Bitset, PackedMetric, Progress, RowFilter, Rows, VectorQuery, conformance};

const ROWS: usize = 6_000;
const QUERIES: usize = 60;
const DIMS: usize = 64;
const TARGET: f32 = 0.95;

#[test]
#[ignore = "slow"]
fn passes_conformance_suite() {
    conformance::check_all::<Clusters>(&(), false);
}

/// Returns [`ROWS`] rows and then the queries: 12 independent values in 64 dimensions, changed by `change`
/// with their number.
fn vectors(change: impl Fn(usize, &mut [f32])) -> Vec<f32> {
    let mut random = SeededRandom::new(3);
    let basis: Vec<f32> = (0..DIMS * 12).map(|_| random.signed()).collect();
    let mut data = vec![0.0; (ROWS + QUERIES) * DIMS];
    for (number, vector) in data.chunks_mut(DIMS).enumerate() {
        let weights: [f32; 12] = std::array::from_fn(|_| random.signed());
        for (value, basis) in vector.iter_mut().zip(basis.chunks(12)) {
            *value = basis.iter().zip(weights).map(|(a, b)| a * b).sum();
        }
        change(number, vector);
    }
    data
}

fn shift(vector: &mut [f32], offset: f32) {
    vector.iter_mut().for_each(|value| *value += offset);
}

fn scale(vector: &mut [f32], factor: f32) {
    vector.iter_mut().for_each(|value| *value *= factor);
}

/// An index with its calibration, its rows and queries.
struct Fixture {
    index: AnyIndex,
    data: Vec<f32>,
    distance: Distance,
}

impl Fixture {
    fn new(data: Vec<f32>, distance: Distance) -> Fixture {
        let words = data.len() / (ROWS + QUERIES);
        let rows = Rows::new(&data[..ROWS * words], words).unwrap();
        let progress = Progress::new();
        let mut built =
            AnyIndex::build(BuildInput::new(rows, distance, &progress), &IndexBuildParams::Clusters).unwrap();
        built.calibrate(BuildInput::new(rows, distance, &progress)).unwrap();
        Fixture { index: AnyIndex::open(built.to_bytes().into()).unwrap(), data, distance }
    }

    fn queries(&self) -> impl Iterator<Item = VectorQuery<'_>> {
        let words = self.data.len() / (ROWS + QUERIES);
        let (rows, queries) = self.data.split_at(ROWS * words);
        let rows = Rows::new(rows, words).unwrap();
        queries.chunks(words).map(move |vector| VectorQuery::new(rows, self.distance, vector))
    }

    /// Returns the recall of searches with the calibrated effort, and their mean statistics.
    fn recall(&self, filter: RowFilter<'_>) -> (f32, Stats) {
        self.recall_with(filter, self.index.calibration().effort(TARGET, 10).unwrap())
    }

    fn recall_with(&self, filter: RowFilter<'_>, effort: usize) -> (f32, Stats) {
        let mut stats = Stats::default();
        let mut hits = 0;
        for query in self.queries().map(|query| query.with_filter(filter)) {
            let tenth = query.exact(10)[9].distance;
            let found = self.index.search(&query, 10, effort, &mut stats);
            hits += found.iter().filter(|found| found.distance <= tenth + 1e-6 * tenth.abs()).count();
        }
        let mean =
            Stats { visited: stats.visited / QUERIES as u64, distances: stats.distances / QUERIES as u64 };
        (hits as f32 / (10 * QUERIES) as f32, mean)
    }

    /// Checks the recall, and that a search compares at most `distances_max` centroids and vectors.
    #[track_caller]
    fn check(&self, distances_max: u64) {
        let (recall, stats) = self.recall(RowFilter::All);
        assert!(
            recall >= TARGET && stats.distances <= distances_max,
            "{:?}: {recall} with {stats:?}",
            self.distance
        );
    }
}

#[test]
fn calibrated_search_reads_few_vectors_at_any_offset() {
    Fixture::new(vectors(|_, _| ()), Distance::Euclidean).check(200);
    Fixture::new(vectors(|_, vector| shift(vector, 1e3)), Distance::Euclidean).check(200);
    Fixture::new(vectors(|n, vector| shift(vector, 30.0 * (n % 2) as f32)), Distance::Euclidean).check(300);
    Fixture::new(vectors(|n, vector| shift(vector, 1e4 * (n % 3) as f32)), Distance::Euclidean).check(2_500);
    Fixture::new(vectors(|n, vector| vector[3] += if n == 17 { 1e6 } else { 0.0 }), Distance::Euclidean)
        .check(200);
}

/// The search reads all lists, so only a wrong bound can lose a neighbour.
#[test]
fn screening_of_long_sketches_loses_no_neighbours() {
    const LONG_DIMS: usize = 768;
    let sample = clustered(7, 3_000 + QUERIES, LONG_DIMS, 30);
    for (distance, offset) in [(Distance::Euclidean, 0.0), (Distance::Dot, 0.0), (Distance::Euclidean, 9.0)] {
        let mut data = sample.rows().values(0..3_000 + QUERIES).to_vec();
        data.chunks_mut(LONG_DIMS).step_by(3).for_each(|vector| shift(vector, offset));
        let (rows, queries) = data.split_at(3_000 * LONG_DIMS);
        let rows = Rows::new(rows, LONG_DIMS).unwrap();
        let progress = Progress::new();
        let index = Clusters::build(BuildInput::new(rows, distance, &progress), &()).unwrap();
        let mut hits = 0;
        for vector in queries.chunks(LONG_DIMS).chain([&[0.0; LONG_DIMS][..]]) {
            let query = VectorQuery::new(rows, distance, vector);
            let tenth = query.exact(10)[9].distance;
            let found = index.search(&query, 10, 1_024, &mut Stats::default());
            hits += found.iter().filter(|found| found.distance <= tenth + 1e-5 * tenth.abs()).count();
        }
        assert!(hits >= 10 * QUERIES + 6, "{distance:?} with the offset {offset}: {hits}");
    }
}

#[test]
fn dot_product_works_for_all_lengths() {
    for query_factor in [1e-20, 1e6] {
        let lengths = |n: usize, vector: &mut [f32]| {
            shift(vector, 0.5);
            scale(vector, if n < ROWS { 0.5 + 0.1 * (n % 16) as f32 } else { query_factor });
        };
        Fixture::new(vectors(lengths), Distance::Dot).check(250);
    }
    Fixture::new(vectors(|n, vector| scale(vector, 10f32.powi(n as i32 % 7 - 3))), Distance::Dot).check(300);
}

#[test]
fn narrow_values_and_all_distances_reach_the_target() {
    let data = vectors(|_, _| ());
    let halves: Vec<u16> = data.iter().map(|value| f16::from_f32(*value).to_bits()).collect();
    let bytes: Vec<i8> = data.iter().map(|value| (value * 20.0) as i8).collect();
    let bits: Vec<u8> = data
        .chunks(8)
        .map(|eight| eight.iter().fold(0, |byte, value| byte << 1 | u8::from(*value > 0.0)))
        .collect();
    let words =
        |bytes: &[u8]| bytes.as_chunks::<4>().0.iter().map(|word| f32::from_ne_bytes(*word)).collect();
    Fixture::new(words(bytemuck::cast_slice(&halves)), Distance::Half(PackedMetric::Angle)).check(250);
    Fixture::new(words(bytemuck::cast_slice(&bytes)), Distance::Byte(PackedMetric::Dot)).check(250);
    Fixture::new(words(&bits), Distance::Hamming).check(300);
    Fixture::new(data, Distance::Manhattan).check(400);
}

/// Rows near the queries are rejected, so a fixed number of lists would contain almost no accepted row.
#[test]
fn filters_and_deletions_extend_the_search_to_further_lists() {
    let fixture = Fixture::new(
        vectors(|n, vector| vector[0] += if n >= ROWS { 4.0 } else { 0.0 }),
        Distance::Euclidean,
    );
    let is_accepted = |row: &u32| fixture.data[*row as usize * DIMS] < -0.8;
    let bits = Bitset::with_rows(ROWS, (0..ROWS as u32).filter(is_accepted));
    let deleted_at: Vec<AtomicU64> =
        (0..ROWS as u32).map(|row| u64::from(!is_accepted(&row)).into()).collect();
    for filter in [RowFilter::Bits(&bits), RowFilter::Live { deleted_at: &deleted_at, at: 1 }] {
        // The calibration of so few lists ends with the first round. A collection never uses less than 79.
        let (recall, _) = fixture.recall_with(filter, 46);
        assert!(recall >= TARGET, "{recall} with {} rows", bits.count());
    }
    for query in fixture.queries().map(|query| query.with_filter(RowFilter::Bits(&bits))).take(5) {
        let mut stats = Stats::default();
        let found = fixture.index.scan_codes(&query, 3, None, &mut stats).unwrap();
        assert_eq!(found[0].row, query.exact(1)[0].row);
        assert_eq!(stats.visited, bits.count() as u64, "a scan reads only the sketches of accepted rows");
    }
}

#[test]
fn bound_of_other_segments_saves_reads() {
    let fixture = Fixture::new(vectors(|_, _| ()), Distance::Euclidean);
    let mut stats = [Stats::default(); 2];
    for query in fixture.queries() {
        let nearest = fixture.index.search(&query, 10, 32, &mut stats[0])[0];
        let bounded = VectorQuery { distance_max: nearest.distance * 1.3, ..query };
        assert_eq!(fixture.index.search(&bounded, 10, 32, &mut stats[1])[0].row, nearest.row);
    }
    assert!(stats[1].distances < stats[0].distances, "{stats:?}");
}

#[test]
fn index_does_not_depend_on_threads() {
    let sample = clustered(5, 20_000, 16, 50);
    let [one, three] = [1, 3].map(|threads| {
        Clusters::build(
            BuildInput {
                rows: sample.rows(),
                distance: Distance::Cosine,
                threads,
                progress: &Progress::new(),
            },
            &(),
        )
        .unwrap()
    });
    assert!(one.to_bytes() == three.to_bytes());
}

#[derive(Debug, Default)]
struct RecordingFile(Mutex<Vec<Range<usize>>>);

impl IndexFile for RecordingFile {
    fn begin_search(&self) -> bool {
        false
    }

    fn request(&self, bytes: Range<usize>) -> bool {
        self.0.lock().push(bytes);
        true
    }
}

/// The search has the same result if all bytes that it has not requested are zero.
#[test]
fn search_requests_all_bytes_that_it_reads() {
    let fixture = Fixture::new(vectors(|_, _| ()), Distance::Euclidean);
    let bytes = fixture.index.to_bytes();
    let query = fixture.queries().next().unwrap();
    for (effort, share_max) in [(16, 0.3), (usize::MAX, 0.8)] {
        let file = Arc::new(RecordingFile::default());
        let mut index = Clusters::open(bytes.clone().into()).unwrap();
        index.set_file(file.clone());
        let expected = index.search(&query, 10, effort, &mut Stats::default());
        let mut is_read = vec![false; bytes.len()];
        let codes_start = index.header.duplicates().end;
        // Opening verifies whole pages.
        let tables_end = (HEADER + index.layout.links.end).next_multiple_of(4_096);
        let read_on_open =
            [0..tables_end, codes_start..codes_start + 64, index.header.row_codes().end..bytes.len()];
        file.0.lock().iter().cloned().chain(read_on_open).for_each(|range| is_read[range].fill(true));
        let partial: Vec<u8> =
            bytes.iter().zip(&is_read).map(|(byte, is_read)| if *is_read { *byte } else { 0 }).collect();
        assert_eq!(
            Clusters::open(partial.into()).unwrap().search(&query, 10, effort, &mut Stats::default()),
            expected
        );
        let share = is_read.iter().filter(|is_read| **is_read).count() as f32 / bytes.len() as f32;
        assert!(share < share_max, "{share} of the file with the effort {effort}");
    }
}

/// Every page after the tables is damaged in turn.
#[test]
fn damage_that_changes_a_result_is_reported() {
    let fixture = Fixture::new(vectors(|_, _| ()), Distance::Euclidean);
    let bytes = fixture.index.to_bytes();
    let query = fixture.queries().next().unwrap();
    let third = Bitset::with_rows(ROWS, (0..ROWS as u32).step_by(3));
    let run = |index: &AnyIndex, method| match method {
        0 => index.search(&query, 10, 16, &mut Stats::default()),
        1 => index.scan_codes(&query, 10, None, &mut Stats::default()).unwrap(),
        _ => index
            .scan_codes(&query.with_filter(RowFilter::Bits(&third)), 10, None, &mut Stats::default())
            .unwrap(),
    };
    for method in 0..3 {
        let expected = run(&fixture.index, method);
        assert!(fixture.index.verify_reads());
        let mut changed = 0;
        for start in (4_096..bytes.len() - 4_096).step_by(4_096) {
            let mut damaged = bytes.clone();
            damaged[start..start + 4_096].fill(0x55);
            let Ok(index) = AnyIndex::open(damaged.into()) else { continue };
            if run(&index, method) != expected {
                assert!(!index.verify_reads(), "method {method}, offset {start}");
                changed += 1;
            }
        }
        assert!(changed > 0, "method {method}");
    }
}
