//! Distance functions on one pair of vectors in the cache, and an exact scan of data beyond the cache.

use std::hint::black_box;

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use flotilla_node::index::{Distance, Rows, VectorQuery};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const DISTANCES: [Distance; 2] = [Distance::Cosine, Distance::Euclidean];

fn values(seed: u64, len: usize) -> Vec<f32> {
    let mut rng = SmallRng::seed_from_u64(seed);
    (0..len).map(|_| rng.random_range(-1.0..1.0)).collect()
}

fn between(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("between");
    for dims in [96, 384, 768, 1536] {
        let a = values(1, dims);
        let b = values(2, dims);
        group.throughput(Throughput::Elements(dims as u64));
        for distance in DISTANCES {
            group.bench_function(BenchmarkId::new(format!("{distance:?}"), dims), |bencher| {
                bencher.iter(|| distance.between(black_box(&a), black_box(&b)));
            });
        }
    }
}

fn exact_scan(criterion: &mut Criterion) {
    let dims = 384;
    let len = 20_000;
    let data = values(3, dims * len);
    let query = values(4, dims);
    let Ok(rows) = Rows::new(&data, dims) else { return };
    let mut group = criterion.benchmark_group("scan of 20,000 x 384");
    group.throughput(Throughput::Bytes(size_of_val(&data[..]) as u64));
    for distance in DISTANCES {
        group.bench_function(format!("{distance:?}"), |bencher| {
            bencher.iter(|| VectorQuery::new(rows, distance, black_box(&query)).exact(10));
        });
    }
}

criterion_group!(distance, between, exact_scan);
criterion_main!(distance);
