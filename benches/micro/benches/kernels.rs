//! Compares the distance functions with those of numkong and simsimd: one query against rows in the cache,
//! and against random rows outside of it. The other libraries compare one pair per call. Flotilla is measured
//! with single pairs and with four rows per call, as in a search.
//!
//! Run it with `cargo bench -p flotilla-micro --features peers --bench kernels`.

use std::hint::black_box;

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use flotilla_node::index::{Distance, PackedMetric};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use simsimd::SpatialSimilarity as _;

const DIMS: usize = 384;
/// Numbers of rows that fit and do not fit into the cache of a core.
const ROWS: [usize; 2] = [64, 200_000];
const PAIRS: usize = 4_096;

/// Rows of one type, a query, and the random order of the row accesses.
struct BenchData<T> {
    rows: Vec<T>,
    query: Vec<T>,
    order: Vec<usize>,
}

impl<T: Copy> BenchData<T> {
    fn new(count: usize, width: usize, value: impl Fn(&mut SmallRng) -> T) -> BenchData<T> {
        let mut rng = SmallRng::seed_from_u64(count as u64);
        let mut values = |len: usize| (0..len).map(|_| value(&mut rng)).collect::<Vec<T>>();
        let rows = values(count * width);
        let query = values(width);
        let mut rng = SmallRng::seed_from_u64(7);
        let order = (0..PAIRS).map(|_| rng.random_range(0..count) * width).collect();
        BenchData { rows, query, order }
    }

    /// Compares four rows per call, like a search. The function is selected once, before the loop.
    fn by_fours(&self, four: impl Fn(&[T], &[&[T]; 4]) -> [f32; 4]) -> f64 {
        let row = |offset: usize| &self.rows[offset..offset + self.query.len()];
        let sum = |[a, b, c, d]: &[usize; 4]| -> f32 {
            four(&self.query, &[row(*a), row(*b), row(*c), row(*d)]).iter().sum()
        };
        self.order.as_chunks::<4>().0.iter().map(|offsets| f64::from(sum(offsets))).sum()
    }

    /// Returns the sum over all pairs, so that the compiler cannot skip any.
    fn sum(&self, between: impl Fn(&[T], &[T]) -> f64) -> f64 {
        let pair = |offset: &usize| between(&self.query, &self.rows[*offset..*offset + self.query.len()]);
        self.order.iter().map(pair).sum()
    }
}

fn kernels(criterion: &mut Criterion) {
    for count in ROWS {
        let mut group = criterion.benchmark_group(format!("{DIMS} values, {count} rows"));
        group.throughput(Throughput::Elements(PAIRS as u64));
        let mut add = |name: &str, library: &str, sum: &dyn Fn() -> f64| {
            group
                .bench_function(BenchmarkId::new(name, library), |bencher| bencher.iter(|| black_box(sum())));
        };
        let floats = BenchData::new(count, DIMS, |rng| rng.random_range(-1.0f32..1.0));
        let ours = |distance: Distance| floats.sum(|a, b| f64::from(distance.between(a, b)));
        add("dot f32", "flotilla", &|| ours(Distance::Dot));
        let fours = |distance: Distance| {
            let kernel = distance.kernel();
            floats.by_fours(|query, rows| kernel.four(query, rows))
        };
        add("dot f32", "flotilla, four", &|| fours(Distance::Dot));
        add("euclidean f32", "flotilla, four", &|| fours(Distance::Euclidean));
        add("dot f32", "numkong", &|| floats.sum(|a, b| numkong::Dot::dot(a, b).unwrap_or_default()));
        add("dot f32", "simsimd", &|| floats.sum(|a, b| f32::dot(a, b).unwrap_or_default()));
        add("euclidean f32", "flotilla", &|| ours(Distance::Euclidean));
        add("euclidean f32", "simsimd", &|| floats.sum(|a, b| f32::sqeuclidean(a, b).unwrap_or_default()));

        // The same bytes, as `f32` words for Flotilla and as bytes for the other libraries.
        let words = BenchData::new(count, DIMS / 4, |rng| f32::from_bits(rng.random()));
        let byte = Distance::Byte(PackedMetric::Dot);
        add("dot i8", "flotilla", &|| words.sum(|a, b| f64::from(byte.between(a, b))));
        add("dot i8", "flotilla, four", &|| {
            let kernel = byte.kernel();
            words.by_fours(|query, rows| kernel.four(query, rows))
        });
        let bytes = |a: &[f32], b: &[f32], f: &dyn Fn(&[i8], &[i8]) -> f64| {
            f(bytemuck::cast_slice(a), bytemuck::cast_slice(b))
        };
        let numkong = |a: &[i8], b: &[i8]| f64::from(numkong::Dot::dot(a, b).unwrap_or_default());
        add("dot i8", "numkong", &|| words.sum(|a, b| bytes(a, b, &numkong)));
        let simsimd = |a: &[i8], b: &[i8]| i8::dot(a, b).unwrap_or_default();
        add("dot i8", "simsimd", &|| words.sum(|a, b| bytes(a, b, &simsimd)));

        let bits = BenchData::new(count, DIMS / 32, |rng| f32::from_bits(rng.random()));
        add("hamming", "flotilla", &|| bits.sum(|a, b| f64::from(Distance::Hamming.between(a, b))));
        add("hamming", "flotilla, four", &|| {
            let kernel = Distance::Hamming.kernel();
            bits.by_fours(|query, rows| kernel.four(query, rows))
        });
        let simsimd = |a: &[f32], b: &[f32]| {
            <u8 as simsimd::BinarySimilarity>::hamming(bytemuck::cast_slice(a), bytemuck::cast_slice(b))
        };
        add("hamming", "simsimd", &|| bits.sum(|a, b| simsimd(a, b).unwrap_or_default()));
        group.finish();
    }
}

criterion_group!(benches, kernels);
criterion_main!(benches);
