//! Tests of the transfers, the budget and the eviction.

use super::*;

#[test]
fn batch_transfers_only_queries_filter_and_finalists() {
    let gpu = open(16);
    let sample = Sample::random(6_400, 50, Distance::Dot, 1);
    let vectors = Sample::random(8, 50, Distance::Dot, 2);
    let even = Bitset::with_rows(6_400, (0..6_400).step_by(2));
    // The planner adds 16 rows to the limit of 10, to detect ties.
    let mut queries = vectors.queries(10 + 16);
    queries.iter_mut().for_each(|query| query.accepted = Some(&even));
    let mut allocated_bytes = None;
    for calls in 1..=3 {
        gpu.scan(sample.block().unwrap(), &queries);
        let stats = gpu.stats();
        assert_eq!(stats.scans, calls * 8);
        assert_eq!(stats.block_bytes, 8 + 6_400 * 50 * 4, "uploaded once");
        assert_eq!(stats.query_bytes, calls * (16 + 8 * (16 + 50 * 4) + 6_400 / 8));
        assert_eq!(stats.finalist_bytes, calls * 8 * (8 + (2 * 10 + 32) * 4));
        assert_eq!(*allocated_bytes.get_or_insert(stats.allocated_bytes), stats.allocated_bytes, "pooled");
    }
}

#[test]
fn most_used_blocks_stay_within_the_budget() {
    let gpu = open(1);
    // Two of them fit.
    let samples = [1_100, 1_200, 1_300].map(|rows| Sample::random(rows, 64, Distance::Dot, 1));
    let blocks = samples.each_ref().map(|sample| sample.block().unwrap());
    for _ in 0..40 {
        assert_eq!(blocks.map(|block| answers(&gpu, block)), [true, true, false], "no thrashing");
    }
    assert_eq!(gpu.stats().block_bytes, 2 * 8 + 2_300 * 64 * 4);
    assert!((0..100).any(|_| answers(&gpu, blocks[0]) && answers(&gpu, blocks[2])));
    assert_eq!(blocks.map(|block| answers(&gpu, block)), [true, false, true]);
    let many = gpu.scan(blocks[0], &samples[1].queries(400)[..32]);
    assert!(many.iter().all(Option::is_some), "several passes");
    assert!(gpu.stats().allocated_bytes <= 1 << 20);
    drop(samples);
    assert_eq!(gpu.stats().resident_bytes, 0);
}
