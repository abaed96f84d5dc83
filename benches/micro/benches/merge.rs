//! Merges hits and pages of several partitions.

use std::hint::black_box;

use criterion::{BatchSize, BenchmarkId, Criterion, criterion_group, criterion_main};
use flotilla_model::record::Key;
use flotilla_router::nodes::merge;
use flotilla_router::nodes::merge::{CandidateHit, FetchedRecords, PageCapacity};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

fn lists(partitions: usize, length: usize) -> Vec<Vec<CandidateHit>> {
    let mut rng = SmallRng::seed_from_u64(7);
    (0..partitions)
        .map(|source| {
            let hit = |_| CandidateHit {
                key: Key::Number(rng.random()),
                distance: rng.random(),
                version: 1,
                source,
            };
            let mut list: Vec<CandidateHit> = (0..length).map(hit).collect();
            list.sort_by(CandidateHit::order);
            list
        })
        .collect()
}

fn hits(c: &mut Criterion) {
    let mut group = c.benchmark_group("merge/hits");
    for (partitions, limit) in [(4, 10), (4, 1_000), (32, 100), (32, 10_000)] {
        let lists = lists(partitions, limit);
        let id = BenchmarkId::from_parameter(format!("{partitions}x{limit}"));
        group.bench_function(id, |b| {
            let merge = |lists| merge::hits(black_box(lists), 0, limit);
            b.iter_batched(|| lists.clone(), merge, BatchSize::SmallInput);
        });
    }
    group.finish();
}

fn pages(c: &mut Criterion) {
    let run = |offset: u64| FetchedRecords {
        records: (0..1_000).map(|n| (Key::Number(n * 4 + offset).to_bytes(), n)).collect(),
        more: false,
    };
    let runs: Vec<FetchedRecords<Vec<u8>, u64>> = (0..4).map(run).collect();
    c.bench_function("merge/page/4x1000", |b| {
        let page = |mut runs: Vec<FetchedRecords<Vec<u8>, u64>>| {
            let mut capacity = PageCapacity { records: 4_000, bytes: usize::MAX };
            let mut page = Vec::new();
            merge::page(&mut runs, &mut page, &mut capacity, |_| 8);
            page
        };
        b.iter_batched(|| runs.clone(), page, BatchSize::SmallInput);
    });
}

criterion_group!(benches, hits, pages);
criterion_main!(benches);
