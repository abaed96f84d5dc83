//! Tests of the transfers, the budget and the eviction.

use std::ops::Range;
use std::sync::atomic::AtomicUsize;

use flotilla_index::rows::RowReader;

use super::*;

#[derive(Debug, Default)]
struct ScanCounter(AtomicUsize);

impl RowReader for ScanCounter {
    fn vectors<'a>(&self, _: &[u32], _: &dyn Fn(u32) -> &'a [f32]) -> Option<Vec<Arc<[f32]>>> {
        None
    }
    fn record_short_scan(&self) {
        self.0.fetch_add(1, Relaxed);
    }
    fn will_read(&self, _: Range<usize>) {}
    fn release(&self, _: Range<usize>) {}
}

#[test]
fn file_of_the_vectors_learns_of_each_scan() {
    let gpu = open(16);
    let sample = Sample::random(1_000, 32, Distance::Dot, 1);
    let block = sample.block().unwrap();
    let file = ScanCounter::default();
    let block = VectorBlock { rows: block.rows.with_file(Some(&file)), ..block };
    assert!(answers(&gpu, block) && answers(&gpu, block));
    assert_eq!(file.0.into_inner(), 2);
}

#[test]
fn batch_is_one_submission_of_queries_filter_and_finalists() {
    let gpu = open(16);
    let samples = [6_400, 1_000].map(|rows| Sample::random(rows, 50, Distance::Dot, rows as u64));
    let blocks = samples.each_ref().map(|sample| sample.block().unwrap());
    let vectors = Sample::random(8, 50, Distance::Dot, 2);
    let even = [(); 8].map(|()| Bitset::with_rows(6_400, (0..6_400).step_by(2)));
    let mut queries = vectors.queries(10);
    queries.iter_mut().zip(&even).for_each(|(query, even)| query.accepted = vec![Some(even), None]);
    for calls in 1..=3 {
        assert!(blocks.iter().all(|block| gpu.load(*block, 8, usize::MAX)));
        gpu.scan(&blocks, &queries);
        let stats = gpu.stats();
        assert_eq!((stats.scans, stats.submissions), (calls * 16, calls));
        assert_eq!(stats.block_bytes, (6_400 + 1_024) * (64 + 16), "uploaded once");
        assert_eq!(stats.query_bytes, calls * (16 * (64 + 16) + 6_400 / 8));
        assert_eq!(stats.finalist_bytes, calls * 16 * (8 + 64 * 12));
    }
}

#[test]
fn searches_continue_an_upload() {
    let gpu = open(16);
    let sample = Sample::random(3_000, 64, Distance::Dot, 1);
    let block = sample.block().unwrap();
    assert!(!gpu.load(block, 1, 1_000));
    assert_eq!(gpu.scan(&[block], &sample.queries(1)[..1]), [None]);
    assert!(gpu.load(block, 1, 1_000) && answers(&gpu, block));
    assert_eq!(gpu.stats().block_bytes, 3_072 * (64 + 16));
}

#[test]
fn most_used_blocks_stay_within_the_budget() {
    let gpu = open(4);
    // Two of them fit.
    let samples = [15_000, 16_000, 17_000].map(|rows| Sample::random(rows, 64, Distance::Dot, 1));
    let blocks = samples.each_ref().map(|sample| sample.block().unwrap());
    let is_loaded = |block| gpu.load(block, 1, usize::MAX);
    for _ in 0..200 {
        assert_eq!(blocks.map(is_loaded), [true, true, false], "no thrashing");
    }
    assert!(!gpu.load(blocks[2], 0, usize::MAX), "a block without searches evicts none");
    assert_eq!(gpu.stats().block_bytes, (15_104 + 16_128) * (64 + 16));
    assert!((0..200).any(|_| is_loaded(blocks[0]) && is_loaded(blocks[2])));
    assert_eq!(blocks.map(|block| answers(&gpu, block)), [true, false, true]);
    let submissions = gpu.stats().submissions;
    let queries = &samples[1].queries(400)[..9];
    let expected: Vec<_> = queries.iter().map(|query| Some(naive(&blocks[..1], query))).collect();
    assert_eq!(gpu.scan(&blocks[..1], queries), expected);
    assert!(gpu.stats().submissions > submissions + 1, "the buffers hold only some of the queries");
    assert!(gpu.stats().allocated_bytes <= 4 << 20);
    drop(samples);
    assert_eq!(gpu.stats().resident_bytes, 0);
}

#[test]
fn refused_allocation_does_not_harm_the_device() {
    let gpu = Gpu::open(&Options { memory_bytes: None, shared_memory_bytes: 1 << 30, ..options(0) });
    let hardware = gpu.working().unwrap();
    let samples = [1, 2].map(|seed| Sample::random(1_000, 64, Distance::Dot, seed));
    let [first, second] = samples.each_ref().map(|sample| sample.block().unwrap());
    assert!(answers(&gpu, first));
    let admission = flotilla_index::residency::Admission { queries: 1, bytes_max: u64::MAX };
    assert!(hardware.residency.admit(second, admission, |_| None).is_none());
    assert!(!answers(&gpu, second) && answers(&gpu, first), "the memory of that moment is the limit");
    assert!((0..10).any(|_| answers(&gpu, second)), "a block with more searches takes the place");
}
