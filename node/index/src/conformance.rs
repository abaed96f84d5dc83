//! The conformance suite for all implementations of [`VectorIndex`].
//!
//! Each implementation calls `check_all::<Index>(params, is_exact)` in one test, and adds tests for its
//! special features. With `is_exact`, the recall must be 1.

use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};

use super::test_vectors::{Sample, SeededRandom, clustered, with_copies};
use super::{
    Bitset, BuildInput, Cancelled, Distance, Neighbor, Progress, RowFilter, Rows, Stats, VectorIndex,
    VectorQuery,
};

const DISTANCES: [Distance; 5] =
    [Distance::Dot, Distance::Cosine, Distance::Euclidean, Distance::Manhattan, Distance::UnnormalizedCosine];

/// Effort that is sufficient to keep every row of the small test sets.
const ALL: usize = 1 << 20;

/// Runs the whole suite.
pub(super) fn check_all<I: VectorIndex>(params: &I::Params, is_exact: bool) {
    tiny_sets_are_exact::<I>(params);
    recall_on_clusters::<I>(params, is_exact);
    equal_rows_are_all_found::<I>(params);
    copies_do_not_hide_other_rows::<I>(params);
    limits::<I>(params);
    hostile_values::<I>(params);
    filtered_by_bits::<I>(params, is_exact);
    filtered_by_log_index::<I>(params);
    mismatched_rows_and_queries::<I>(params);
    round_trip::<I>(params);
    damage::<I>(params);
    progress_and_cancel::<I>(params);
}

fn build<I: VectorIndex>(params: &I::Params, rows: Rows<'_>, distance: Distance) -> I {
    I::build(BuildInput::new(rows, distance, &Progress::new()), params).unwrap()
}

fn ids(neighbors: &[Neighbor]) -> HashSet<u32> {
    neighbors.iter().map(|neighbor| neighbor.row).collect()
}

/// Checks that the result is sorted, contains each row at most once, contains only accepted rows, and has the
/// correct distances.
fn assert_sound(found: &[Neighbor], query: &VectorQuery<'_>) {
    let VectorQuery { rows, distance, vector, filter, .. } = *query;
    assert!(found.is_sorted(), "not sorted");
    assert_eq!(ids(found).len(), found.len(), "duplicate row");
    for neighbor in found {
        assert!((neighbor.row as usize) < rows.len() && filter.contains(neighbor.row));
        let expected = distance.between(vector, rows.row(neighbor.row));
        let tolerance = 1e-4 * (1.0 + expected.abs());
        assert!((neighbor.distance - expected).abs() <= tolerance, "{neighbor:?} should be {expected}");
    }
}

fn tiny_sets_are_exact<I: VectorIndex>(params: &I::Params) {
    for (len, dims) in [(1, 1), (2, 3), (5, 8), (17, 2), (40, 33), (100, 5)] {
        let sample = clustered(len as u64, len, dims, 3);
        for distance in DISTANCES {
            let index = build::<I>(params, sample.rows(), distance);
            assert_eq!((index.len(), index.is_empty()), (len, false));
            for query in 0..len.min(10) as u32 {
                let query = VectorQuery::new(sample.rows(), distance, sample.rows().row(query));
                let found = index.search(&query, 10, ALL, &mut Stats::default());
                assert_sound(&found, &query);
                let expected = query.exact(10);
                let distances = |found: &[Neighbor]| found.iter().map(|x| x.distance).collect::<Vec<_>>();
                let pairs = distances(&found).into_iter().zip(distances(&expected));
                assert_eq!(found.len(), expected.len());
                assert!(pairs.into_iter().all(|(a, b)| (a - b).abs() < 1e-4), "{distance:?} {len} x {dims}");
            }
        }
    }
}

fn recall<I: VectorIndex>(index: &I, sample: &Sample, queries: &Sample, filter: RowFilter<'_>) -> f64 {
    let mut hits = 0;
    let mut total = 0;
    for query in 0..queries.rows().len() as u32 {
        let query = queries.rows().row(query);
        let query = VectorQuery::new(sample.rows(), Distance::Cosine, query).with_filter(filter);
        let mut stats = Stats::default();
        let found = index.search(&query, 10, 100, &mut stats);
        assert_sound(&found, &query);
        assert!(stats.visited > 0 && stats.distances > 0);
        let expected = ids(&query.exact(10));
        hits += ids(&found).intersection(&expected).count();
        total += expected.len();
    }
    hits as f64 / total as f64
}

fn recall_on_clusters<I: VectorIndex>(params: &I::Params, is_exact: bool) {
    let sample = clustered(11, 4000, 24, 40);
    let queries = clustered(11, 50, 24, 40);
    for threads in [1, 3] {
        let index = I::build(
            BuildInput {
                rows: sample.rows(),
                distance: Distance::Cosine,
                threads,
                progress: &Progress::new(),
            },
            params,
        )
        .unwrap();
        let recall = recall(&index, &sample, &queries, RowFilter::All);
        assert!(recall >= if is_exact { 1.0 } else { 0.95 }, "recall {recall} with {threads} threads");
    }
}

fn equal_rows_are_all_found<I: VectorIndex>(params: &I::Params) {
    let other = clustered(5, 300, 6, 10);
    let mut data = other.data.clone();
    for i in 0..300 {
        let offset = (i * 2).min(data.len() / 6) * 6;
        data.splice(offset..offset, [0.5, 0.5, 0.5, 0.5, 0.0, 0.0]);
    }
    let sample = Sample { data, dims: 6 };
    for distance in DISTANCES {
        let index = build::<I>(params, sample.rows(), distance);
        let rows = sample.rows();
        let vector = [0.5, 0.5, 0.5, 0.5, 0.0, 0.0];
        let query = VectorQuery::new(rows, distance, &vector);
        let found = index.search(&query, 600, ALL, &mut Stats::default());
        assert_sound(&found, &query);
        assert_eq!(found.len(), 600, "{distance:?}: every row must be reachable");
        let query = VectorQuery { distance: Distance::Euclidean, ..query };
        let few = index.search(&query, 10, 64, &mut Stats::default());
        assert!(distance != Distance::Euclidean || few.iter().all(|neighbor| neighbor.distance == 0.0));
    }
}

/// Of the 10 nearest rows, returns the fraction of those without copies that the index finds.
pub(super) fn recall_of_others<I: VectorIndex>(
    params: &I::Params,
    distance: Distance,
    sample: &Sample,
    is_copy: &[bool],
) -> f64 {
    let index = build::<I>(params, sample.rows(), distance);
    let queries = clustered(17, 1300, sample.dims, 30);
    let mut hits = 0;
    let mut total = 0;
    // Half of the queries are rows.
    for query in 1100..1300 {
        let query = VectorQuery::new(sample.rows(), distance, queries.rows().row(query));
        let found = index.search(&query, 10, 40, &mut Stats::default());
        assert_sound(&found, &query);
        assert_eq!(found.len(), 10);
        let mut expected = ids(&query.exact(10));
        expected.retain(|row| !is_copy[*row as usize]);
        hits += ids(&found).intersection(&expected).count();
        total += expected.len();
    }
    hits as f64 / total as f64
}

/// With 5 %, 30 % and 90 % copies, the recall of the other rows is the same as without copies.
fn copies_do_not_hide_other_rows<I: VectorIndex>(params: &I::Params) {
    let sample = clustered(17, 1200, 16, 30);
    for distance in DISTANCES {
        let expected = recall_of_others::<I>(params, distance, &sample, &vec![false; 1200]);
        for (copies, sources) in [(63, 1), (514, 1), (514, 40), (10_800, 1), (10_800, 40)] {
            // The largest sets take most of the time of the suite.
            if copies > 1_000
                && (distance != Distance::Cosine || sources == 1)
                && !flotilla_tests::size::is_long()
            {
                continue;
            }
            let (copied, is_copy) = with_copies(&sample, copies, sources, 5);
            let recall = recall_of_others::<I>(params, distance, &copied, &is_copy);
            let context = format!("{distance:?} with {copies} copies of {sources} vectors");
            assert!(recall >= expected - 0.01, "{recall} instead of {expected}: {context}");
        }
    }
}

fn limits<I: VectorIndex>(params: &I::Params) {
    let search = |sample: &Sample, k: usize, effort: usize| {
        let index = build::<I>(params, sample.rows(), Distance::Euclidean);
        let query = VectorQuery::new(sample.rows(), Distance::Euclidean, &[0.25; 4]);
        index.search(&query, k, effort, &mut Stats::default())
    };
    let none = clustered(1, 0, 4, 1);
    let one = clustered(1, 1, 4, 1);
    let some = clustered(1, 50, 4, 4);
    assert!(search(&none, 10, 10).is_empty() && search(&none, 0, 0).is_empty());
    assert_eq!(ids(&search(&one, 10, 10)), HashSet::from([0]));
    assert!(search(&some, 0, 100).is_empty());
    assert_eq!(search(&some, 50, 1).len(), 50);
    assert_eq!(search(&some, usize::MAX, usize::MAX).len(), 50);
    assert_eq!(search(&some, 5, 0).len(), 5);
}

/// NaN, infinities and zeros are valid input: no panic, and NaN sorts last.
fn hostile_values<I: VectorIndex>(params: &I::Params) {
    let mut sample = clustered(9, 120, 5, 4);
    for (row, value) in [(3, f32::NAN), (4, f32::INFINITY), (5, f32::NEG_INFINITY), (6, 0.0), (7, -f32::NAN)]
    {
        sample.data[row * 5..row * 5 + 5].fill(value);
    }
    for distance in DISTANCES {
        let index = build::<I>(params, sample.rows(), distance);
        for query in [[0.3; 5], [f32::NAN; 5], [f32::INFINITY; 5], [0.0; 5]] {
            let query = VectorQuery::new(sample.rows(), distance, &query);
            let all = index.search(&query, 120, ALL, &mut Stats::default());
            assert_eq!(all.len(), 120);
            assert!(
                all.is_sorted() && all.windows(2).all(|x| !x[0].distance.is_nan() || x[1].distance.is_nan())
            );
        }
    }
}

fn filtered_by_bits<I: VectorIndex>(params: &I::Params, is_exact: bool) {
    let sample = clustered(21, 2000, 16, 20);
    let queries = clustered(21, 20, 16, 20);
    let index = build::<I>(params, sample.rows(), Distance::Cosine);
    let mut random = SeededRandom::new(4);
    for one_in in [1, 2, 10, 200, 3000] {
        let bits = Bitset::with_rows(2000, (0..2000).filter(|_| random.below(one_in) == 0));
        let filter = RowFilter::Bits(&bits);
        for query in 0..5 {
            let query = queries.rows().row(query);
            let query = VectorQuery::new(sample.rows(), Distance::Cosine, query).with_filter(filter);
            let found = index.search(&query, 10, 100, &mut Stats::default());
            assert_eq!(found.len(), bits.count().min(10), "one in {one_in}");
        }
        if bits.count() > 0 {
            let recall = recall(&index, &sample, &queries, filter);
            assert!(recall >= if is_exact { 1.0 } else { 0.95 }, "recall {recall} at one in {one_in}");
        }
    }
    let none = Bitset::new(2000);
    let small = Bitset::full(7);
    for (bits, expected) in [(&none, 0), (&small, 7)] {
        let query = VectorQuery::new(sample.rows(), Distance::Cosine, queries.rows().row(0));
        let found = index.search(&query.with_filter(RowFilter::Bits(bits)), 10, 50, &mut Stats::default());
        assert_eq!(found.len(), expected);
    }
}

fn filtered_by_log_index<I: VectorIndex>(params: &I::Params) {
    let sample = clustered(8, 500, 8, 6);
    let index = build::<I>(params, sample.rows(), Distance::Cosine);
    let deleted_at: Vec<_> = (0..500).map(|row| AtomicU64::new(if row % 2 == 0 { 0 } else { row })).collect();
    let query = VectorQuery::new(sample.rows(), Distance::Cosine, sample.rows().row(250));
    let count_live_at = |at| {
        let query = query.with_filter(RowFilter::Live { deleted_at: &deleted_at, at });
        let found = index.search(&query, 500, ALL, &mut Stats::default());
        assert_sound(&found, &query);
        found.len()
    };
    assert_eq!((count_live_at(0), count_live_at(99), count_live_at(1000)), (500, 450, 250));
    deleted_at[0].store(7, Ordering::Relaxed);
    assert_eq!((count_live_at(6), count_live_at(7)), (497, 495), "rows 1, 3, 5 deleted; then rows 0 and 7");
}

/// Rows and queries that do not match the index may return wrong results, but must not panic.
fn mismatched_rows_and_queries<I: VectorIndex>(params: &I::Params) {
    let sample = clustered(2, 200, 8, 6);
    let small = clustered(2, 20, 8, 6);
    let index = build::<I>(params, sample.rows(), Distance::Cosine);
    let mut stats = Stats::default();
    for query in [vec![], vec![1.0], vec![0.5; 100]] {
        index.search(&VectorQuery::new(sample.rows(), Distance::Cosine, &query), 10, 50, &mut stats);
        let found = index.search(&VectorQuery::new(small.rows(), Distance::Dot, &query), 10, 50, &mut stats);
        assert!(found.iter().all(|neighbor| neighbor.row < 20));
        let none = Rows::new(&[], 8).unwrap();
        assert!(index.search(&VectorQuery::new(none, Distance::Dot, &query), 10, 50, &mut stats).is_empty());
    }
}

/// Opens the index from a buffer at an offset of `shift` bytes, so that its words are not aligned.
fn open<I: VectorIndex>(bytes: &[u8], shift: usize) -> Result<I, super::IndexError> {
    struct Shifted(Vec<u8>, usize);
    impl AsRef<[u8]> for Shifted {
        fn as_ref(&self) -> &[u8] {
            &self.0[self.1..]
        }
    }
    I::open(bytes::Bytes::from_owner(Shifted([&vec![0; shift], bytes].concat(), shift)))
}

fn round_trip<I: VectorIndex>(params: &I::Params) {
    for len in [0, 1, 2, 700] {
        let sample = clustered(31, len, 10, 9);
        let index = build::<I>(params, sample.rows(), Distance::Euclidean);
        let second = build::<I>(params, sample.rows(), Distance::Euclidean);
        let bytes = index.to_bytes();
        assert!(bytes == second.to_bytes(), "a build with one thread must be deterministic");
        for shift in 0..5 {
            let opened: I = open(&bytes, shift).unwrap();
            assert!(opened.to_bytes() == bytes && opened.len() == len);
            for query in 0..len.min(20) as u32 {
                let search = |index: &I, stats: &mut Stats| {
                    let rows = sample.rows();
                    let vector = sample.rows().row(query);
                    index.search(&VectorQuery::new(rows, Distance::Euclidean, vector), 10, 30, stats)
                };
                let mut before = Stats::default();
                let mut after = Stats::default();
                assert_eq!(search(&index, &mut before), search(&opened, &mut after));
                assert_eq!(before, after);
            }
        }
    }
}

/// Flips bytes, truncates the file and appends bytes. The index must be rejected, or opened and searched
/// without a panic.
fn damage<I: VectorIndex>(params: &I::Params) {
    let sample = clustered(41, 60, 4, 9);
    damage_of::<I>(params, &sample);
    damage_of::<I>(params, &with_copies(&sample, 30, 3, 1).0);
}

fn damage_of<I: VectorIndex>(params: &I::Params, sample: &Sample) {
    let bytes = build::<I>(params, sample.rows(), Distance::Cosine).to_bytes();
    let check = |bytes: &[u8], context: &str| {
        let result = catch_unwind(AssertUnwindSafe(|| {
            let Ok(index) = open::<I>(bytes, 0) else { return };
            let query = VectorQuery::new(sample.rows(), Distance::Cosine, sample.rows().row(0));
            let found = index.search(&query, 10, 30, &mut Stats::default());
            let is_detected = !index.verify_reads();
            assert!(is_detected || found.len() == 10, "undetected damage must not change the number of hits");
        }));
        assert!(result.is_ok(), "{context}");
    };
    let mut random = SeededRandom::new(77);
    for i in 0..bytes.len() {
        for flip in [1 << random.below(8), 0xff] {
            let mut damaged = bytes.clone();
            damaged[i] ^= flip;
            check(&damaged, &format!("byte {i} of {} xor {flip}", bytes.len()));
        }
    }
    for len in (0..bytes.len()).step_by(7).chain([bytes.len() - 1]) {
        assert!(open::<I>(&bytes[..len], 0).is_err(), "cut to {len}");
    }
    assert!(open::<I>(&[&bytes[..], &[0]].concat(), 0).is_err());
    assert!(open::<I>(&[&bytes[..], &[0; 64]].concat(), 0).is_err());
    for len in [0, 1, 20, 191, 192, 400] {
        let noise: Vec<u8> = (0..len).map(|_| random.next() as u8).collect();
        assert!(open::<I>(&noise, 0).is_err());
    }
}

fn progress_and_cancel<I: VectorIndex>(params: &I::Params) {
    let sample = clustered(3, 300, 8, 6);
    let progress = Progress::new();
    I::build(
        BuildInput { rows: sample.rows(), distance: Distance::Dot, threads: 2, progress: &progress },
        params,
    )
    .unwrap();
    assert_eq!(progress.done(), 300);
    let progress = Progress::new();
    progress.cancel();
    for threads in [0, 1, 4] {
        let result = I::build(
            BuildInput { rows: sample.rows(), distance: Distance::Dot, threads, progress: &progress },
            params,
        );
        assert!(matches!(result, Err(Cancelled)));
    }
}
