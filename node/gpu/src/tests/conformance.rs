//! The conformance suite of [`Device`]. Each test runs for the processor and for the GPU.

use flotilla_index::{BuildInput, Clusters, PackedMetric, Progress, QuantizedGraph, VectorIndex};

use super::*;
use crate::metric::DIMS_MAX;
use crate::pool::BINDING_BYTES_MAX;

static DEVICES: LazyLock<[Arc<dyn Device>; 2]> = LazyLock::new(|| [Arc::new(Processor), Arc::new(open(512))]);

/// Sorts all accepted rows.
fn naive(block: VectorBlock<'_>, query: &BlockQuery<'_>) -> Vec<Neighbor> {
    let kernel = block.distance.kernel();
    let mut all: Vec<Neighbor> = (0..block.rows.len() as u32)
        .filter(|row| query.accepted.is_none_or(|bits| bits.contains(*row)))
        .map(|row| Neighbor { row, distance: kernel.four(query.vector, &[block.rows.row(row); 4])[0] })
        .collect();
    all.sort();
    all.truncate(query.k);
    all
}

/// Checks every answer of every device, and returns the number of queries without an answer.
fn unanswered(sample: &Sample, queries: &[BlockQuery<'_>]) -> usize {
    let block = sample.block().unwrap();
    let mut count = 0;
    for device in &*DEVICES {
        let name = device.accelerator();
        let results = device.scan(block, queries);
        assert_eq!(results.len(), queries.len());
        assert_eq!(device.accelerator(), name, "{:?} {:?}", block.distance, device.stats());
        for (query, found) in queries.iter().zip(results) {
            match found {
                Some(found) => assert_eq!(found, naive(block, query), "{name:?} {:?}", block.distance),
                None => count += 1,
            }
        }
    }
    count
}

#[test]
fn odd_dimensions_and_incomplete_tiles() {
    for distance in DISTANCES {
        for (rows, dims, queries) in
            [(1, 1, 1), (63, 3, 7), (65, 33, 35), (4_099, 13, 2), (130, 385, 9), (70, DIMS_MAX, 1)]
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
        queries.extend(filters.map(|accepted| BlockQuery { vector: &vector, k, accepted }));
    }
    let sample = Sample::random(9_001, 17, Distance::Euclidean, 1);
    assert_eq!(unanswered(&sample, &queries), 0);
    assert_eq!(unanswered(&sample, &[]), 0);
}

#[test]
fn block_larger_than_one_binding() {
    let rows = BINDING_BYTES_MAX as usize / (4 * 509) + 1_000;
    let sample = Sample::random(rows, 509, Distance::Dot, 1);
    let block = sample.block().unwrap();
    let odd = Bitset::with_rows(rows, (1..rows as u32).step_by(2));
    let queries = [(0, None), (rows / 2, Some(&odd)), (rows - 1, None)].map(|(row, accepted)| BlockQuery {
        vector: block.rows.row(row as u32),
        k: 100,
        accepted,
    });
    assert_eq!(unanswered(&sample, &queries), 3, "the upload needs two calls");
    assert_eq!(unanswered(&sample, &queries), 0);
}

#[test]
fn ties_are_ordered_by_row_or_left_to_the_processor() {
    for distance in DISTANCES {
        let vectors = Sample::random(3, 70, distance, 2);
        for (copies, expected) in [(7, 0), (61, 3)] {
            let sample = Sample::new(&random_values(9 * 70, 1).repeat(copies), 70, distance);
            assert_eq!(unanswered(&sample, &vectors.queries(10)), expected, "{distance:?} {copies}");
        }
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
            (0.0, 1e-19),
            (0.0, 1e-40),
            (0.0, 1e14),
            (0.0, 1e30),
        ] {
            let [sample, vectors] = [200, 8].map(|rows| {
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
    let mut values = vec![0.0; 20 * 512];
    // Row 0 has the largest sum, but the smallest if its first value absorbs the others one by one.
    values[..512].fill(0.9);
    for row in 0..20 {
        values[row * 512] = ((1 << 24) + 4 * row) as f32;
    }
    let query = BlockQuery { vector: &[1.0; 512], k: 3, accepted: None };
    assert_eq!(unanswered(&Sample::new(&values, 512, Distance::Dot), &[query]), 1);
}

#[test]
fn zero_infinite_and_nan_vectors() {
    for distance in DISTANCES {
        let ordinary = Sample::random(40, 5, distance, 1);
        for value in [0.0, -0.0, f32::NAN, f32::INFINITY, f32::MIN] {
            let special = Sample::new(&[vec![value; 5], random_values(39 * 5, 2)].concat(), 5, distance);
            unanswered(&special, &ordinary.queries(15)[..4]);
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
fn products_are_exact() {
    let mut products = vec![7; 3];
    for (rows, left_rows, width) in [(0, 3, 32), (5, 0, 32), (1, 1, 32), (83, 300, 160), (17, 2, DIMS_MAX)] {
        let right = random_bytes(rows * width, 1);
        let left = random_bytes(left_rows * width, 1);
        let left: Vec<&[i8]> = left.chunks(width).collect();
        let mut expected: Vec<i32> = Vec::new();
        for left in &left {
            for row in right.chunks(width) {
                expected.push(left.iter().zip(row).map(|(a, b)| i32::from(*a) * i32::from(*b)).sum());
            }
            expected.resize(expected.len().next_multiple_of(16), 0);
        }
        for device in &*DEVICES {
            device.multiply(&PackedMatrix::new(&right, width), &left, &mut products);
            assert_eq!(products, expected, "{:?} {rows} {left_rows} {width}", device.accelerator());
        }
    }
    assert!(DEVICES[1].accelerator().is_some());
}

fn assert_same_index<I: VectorIndex>(gpu: &Arc<Gpu>) {
    let sample = Sample::random(1_200, 128, Distance::Euclidean, 1);
    let rows = sample.block().unwrap().rows;
    let products = gpu.stats().products;
    let [expected, built] = [Progress::new(), Progress::on_device(gpu.clone())].map(|progress| {
        I::build(
            BuildInput { rows, distance: Distance::Euclidean, threads: 2, progress: &progress },
            &I::Params::default(),
        )
        .unwrap()
        .to_bytes()
    });
    assert!(built == expected);
    assert!(gpu.stats().products > products);
    assert_eq!(gpu.stats().fallbacks, []);
}

#[test]
fn graphs_and_clusters_are_identical() {
    // With this budget, large products need several passes.
    let gpu = Arc::new(open(1));
    assert_same_index::<QuantizedGraph>(&gpu);
    assert_same_index::<Clusters>(&gpu);
}
