//! The conformance suite of [`Device`]. Each test runs for the processor and for the GPU.

use flotilla_index::byte_vectors::BoundTerms;
use flotilla_index::{BuildInput, Clusters, PackedMetric, Progress, VectorIndex as _};

use super::*;

const DIMS_MAX: usize = ByteVectors::WIDTH_MAX;

static GPU: LazyLock<Gpu> = LazyLock::new(|| open(512));

/// Checks every answer of the GPU, and of the processor without and with codes. Returns the number of queries
/// that the GPU has not answered.
fn unanswered_in(gpu: &Gpu, blocks: &[VectorBlock<'_>], queries: &[ScanQuery<'_>]) -> usize {
    let expected: Vec<ScanHits> = queries.iter().map(|query| naive(blocks, query)).collect();
    let check = |device: &dyn Device| {
        let results = device.scan(blocks, queries);
        assert_eq!(results.len(), queries.len());
        for (found, expected) in results.iter().zip(&expected).filter(|(found, _)| found.is_some()) {
            assert_eq!(found.as_ref(), Some(expected), "{:?} {:?}", device.accelerator(), blocks[0].distance);
        }
        results.iter().filter(|found| found.is_none()).count()
    };
    check(&Processor);
    for block in blocks {
        Processor.load(*block, 64, usize::MAX);
        gpu.load(*block, 1, usize::MAX);
    }
    let [on_processor, on_gpu] = [check(&Processor), check(gpu)];
    assert!(on_processor <= on_gpu, "the processor has no limit on finalists");
    assert_eq!(gpu.failure(), None, "{:?}", blocks[0].distance);
    on_gpu
}

fn unanswered(sample: &Sample, queries: &[ScanQuery<'_>]) -> usize {
    unanswered_in(&GPU, &[sample.block().unwrap()], queries)
}

#[test]
fn odd_dimensions_and_incomplete_tiles() {
    for distance in DISTANCES {
        for (rows, dims, queries) in
            [(1, 1, 1), (63, 3, 7), (265, 33, 135), (4_099, 13, 2), (770, 385, 9), (257, DIMS_MAX, 1)]
        {
            let vectors = Sample::random(queries, dims, distance, 2);
            let sample = Sample::random(rows, dims, distance, 1);
            assert_eq!(unanswered(&sample, &vectors.queries(20)), 0, "{distance:?} {rows} x {dims}");
        }
    }
}

#[test]
fn any_k_with_any_filter() {
    let filters = [
        Bitset::new(0),
        Bitset::new(9_001),
        Bitset::full(70),
        Bitset::full(20_000),
        Bitset::with_rows(9_001, [9_000]),
        Bitset::with_rows(9_001, (0..9_001).filter(|row| row % 3 != 0)),
    ];
    let vector = random_values(17, 2);
    let mut queries = Vec::new();
    for k in [0, 1, 35, 65, 257, 4_200, 10_016] {
        let filters = filters.iter().map(Some).chain([None]);
        queries.extend(filters.map(|accepted| ScanQuery { vector: &vector, k, accepted: vec![accepted] }));
    }
    let sample = Sample::random(9_001, 17, Distance::Euclidean, 1);
    assert_eq!(unanswered(&sample, &queries), 0);
    assert_eq!(unanswered(&sample, &[]), 0);
}

#[test]
fn blocks_of_several_pages_compete_for_the_hits() {
    let mut gpu = open(64);
    Arc::get_mut(&mut gpu.hardware.as_mut().unwrap().driver).unwrap().page_bytes_max = 300_000;
    let samples = [7_000, 40, 3_073].map(|rows| Sample::random(rows, 50, Distance::Cosine, rows as u64));
    let blocks = samples.each_ref().map(|sample| sample.block().unwrap());
    let odd = Bitset::with_rows(7_000, (1..7_000).step_by(2));
    let last = Bitset::with_rows(7_000, 6_990..7_000);
    let none = Bitset::new(0);
    let sets = [None, Some(&odd), Some(&last), Some(&none)];
    let vectors = Sample::random(300, 50, Distance::Cosine, 2);
    let mut queries = vectors.queries(0);
    for (n, query) in queries.iter_mut().enumerate() {
        query.k = [1, 10, 100][n % 3];
        query.accepted = vec![sets[n % 4], sets[n / 4 % 4], sets[n / 2 % 4]];
    }
    assert_eq!(unanswered_in(&gpu, &blocks, &queries), 0);
    assert_eq!(gpu.working().unwrap().residency.codes(blocks[0]).unwrap().store.list.len(), 3);
}

#[test]
fn similar_rows_that_are_stored_together() {
    // The hits of a query fill few groups, and the later rows are nearer than the earlier ones.
    let noise = random_values(5_000 * 40, 1);
    let values: Vec<f32> = (0..).zip(noise).map(|(at, noise)| (at / 40) as f32 / 500.0 + noise).collect();
    let sample = Sample::new(&values, 40, Distance::Euclidean);
    let queries: Vec<_> = sample.queries(30).into_iter().step_by(499).collect();
    assert_eq!(unanswered(&sample, &queries), 0);
}

#[test]
fn all_ties_are_returned_or_left_to_the_processor() {
    for distance in DISTANCES {
        let vectors = Sample::random(3, 70, distance, 2);
        // The second attempt has 1,024 finalists.
        for (copies, expected) in [(7, 0), (161, 0), (1_030, 3)] {
            let sample = Sample::new(&random_values(3 * 70, 1).repeat(copies), 70, distance);
            assert_eq!(unanswered(&sample, &vectors.queries(10)), expected, "{distance:?} {copies}");
        }
    }
}

#[test]
fn processor_gives_up_if_most_rows_are_tied() {
    let sample = Sample::new(&[1.0; 40_000], 1, Distance::Dot);
    let blocks = [sample.block().unwrap()];
    for _ in 0..2 {
        assert_eq!(Processor.scan(&blocks, &sample.queries(10)[..1]), [None]);
        assert!(Processor.load(blocks[0], 64, usize::MAX));
    }
}

#[test]
fn rounding_errors_never_change_a_result() {
    for distance in DISTANCES {
        // Tight clusters far from the origin, subnormal values of both sizes, underflows and overflows.
        for (centre, spread) in [
            (1e3, 1.0),
            (1.0, 1e-6),
            (1.0, 1e-2),
            (0.0, 1e-5),
            (0.0, 1e-13),
            (0.0, 1e-19),
            (1e-11, 1e-12),
            (0.0, 1e-40),
            (0.0, 1e14),
            (0.0, 1e30),
        ] {
            let [sample, vectors] = [1_100, 8].map(|rows| {
                let values = random_values(rows * 70, rows as u64);
                Sample::new(
                    &values.iter().map(|value| centre + spread * value).collect::<Vec<_>>(),
                    70,
                    distance,
                )
            });
            let count = unanswered(&sample, &vectors.queries(5));
            let needs_answers = distance == Distance::Euclidean && centre == 1e3
                || distance == Distance::Half(PackedMetric::Dot) && spread == 1e-5;
            assert!(count == 0 || !needs_answers, "{distance:?} {centre} {spread}");
        }
    }
}

#[test]
fn best_row_is_not_lost_to_the_order_of_a_sum() {
    let mut values = vec![0.0; 300 * 512];
    // Row 0 has the largest sum, but the smallest if its first value absorbs the others one by one.
    values[..512].fill(0.9);
    for row in 0..300 {
        values[row * 512] = ((1 << 24) + row) as f32;
    }
    let query = ScanQuery { vector: &[1.0; 512], k: 3, accepted: vec![None] };
    assert_eq!(unanswered(&Sample::new(&values, 512, Distance::Dot), &[query]), 0);
}

#[test]
fn zero_infinite_and_nan_vectors() {
    for distance in DISTANCES {
        let ordinary = Sample::random(40, 5, distance, 1);
        for value in [0.0, -0.0, f32::NAN, f32::INFINITY, f32::MIN] {
            let special = Sample::new(&[vec![value; 5], random_values(299 * 5, 2)].concat(), 5, distance);
            assert_eq!(unanswered(&special, &ordinary.queries(15)[..4]), 0, "one row has no bound");
            unanswered(&ordinary, &special.queries(15)[..4]);
        }
    }
}

#[test]
fn unsupported_blocks_are_left_to_the_processor() {
    for (rows, dims, distance) in [
        (9, 4, Distance::Manhattan),
        (9, 4, Distance::Hamming),
        (9, DIMS_MAX + 1, Distance::Dot),
        (0, 4, Distance::Dot),
    ] {
        let vectors = Sample::random(1, dims, distance, 2);
        assert_eq!(unanswered(&Sample::random(rows, dims, distance, 1), &vectors.queries(3)), 1);
    }
}

#[test]
fn every_kernel_returns_the_rows_with_the_lowest_products() {
    assert_lowest_products(&GPU);
}

pub(super) fn assert_lowest_products(gpu: &Gpu) {
    for (len, queries, width) in
        [(1, 1, 64), (2_100, 5, 64), (1_083, 31, 192), (1_500, 140, 128), (300, 9, DIMS_MAX)]
    {
        let [rows, queries] = [len, queries].map(|count| ByteVectors {
            width,
            bytes: random_bytes(count * width, count as u64),
            terms: vec![BoundTerms { unit: 1.0, ..BoundTerms::default() }; count],
        });
        let found = gpu.finalists(&rows, queries.clone(), 6).unwrap();
        for (query, Finalists { rows: found, threshold }) in found.into_iter().enumerate() {
            let bounds = (0..len as u32).map(|row| {
                let pairs = queries.vector(query).iter().zip(rows.vector(row as usize));
                (row, -pairs.map(|(a, b)| i32::from(*a) * i32::from(*b)).sum::<i32>() as f32)
            });
            let expected: Vec<_> =
                bounds.filter(|(_, bound)| threshold.is_none_or(|end| *bound < end)).collect();
            assert_eq!(Vec::from_iter(found.iter().map(|row| (row.row, row.lower_bound))), expected);
            assert!((len.min(4)..=6).contains(&found.len()), "{len} {query} {found:?}");
        }
    }
}

#[test]
fn clusters_are_identical() {
    // With this budget, the points of one task need several submissions.
    let gpu = Arc::new(open(4));
    // Copies of rows lead to ties among the centroids.
    let values = [random_values(9_000 * 24, 1), random_values(40 * 24, 2).repeat(10)].concat();
    let sample = Sample::new(&values, 24, Distance::Euclidean);
    let rows = sample.block().unwrap().rows;
    let [expected, built] = [Progress::new(), Progress::on_device(gpu.clone())].map(|progress| {
        let input = BuildInput { rows, distance: Distance::Euclidean, threads: 2, progress: &progress };
        Clusters::build(input, &Default::default()).unwrap().to_bytes()
    });
    assert!(built == expected);
    assert!(gpu.stats().products > 0);
    assert_eq!(gpu.stats().fallbacks, []);
}
