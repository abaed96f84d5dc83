//! The number of candidates that a search keeps in each segment, and the estimated duration of a search.

use std::sync::atomic::Ordering;

use super::*;

/// Returns a segment with equal vectors.
fn uniform_segment(keys: std::ops::Range<u64>, vector: [f32; 2], is_indexed: bool) -> NaiveSegment {
    let row = |number| NaiveRow {
        key: Key::Number(number),
        version: 1,
        payload: Payload::default(),
        vector: Some(vector.to_vec()),
        is_live: true,
    };
    NaiveSegment {
        rows: keys.map(row).collect(),
        distance: Distance::Dot,
        is_indexed,
        graph_finds_one_in: 1,
        evaluations: Arc::default(),
    }
}

#[test]
fn segment_with_most_hits_is_searched_with_all_candidates() {
    let segments =
        [uniform_segment(0..18_000, [0.0, 1.0], true), uniform_segment(18_000..20_000, [1.0, 0.0], true)];
    let vector = "v".to_owned();
    let query = vec![1.0, 0.0];
    let request = PartitionSearch { vector, query, limit: 10, ef: 100, ..PartitionSearch::default() };
    let result = search(&views(&segments), &spec(Distance::Dot), &request).unwrap();
    let keys: Vec<Key> = result.hits.into_iter().map(|hit| hit.key).collect();
    assert_eq!(keys, (18_000..18_010).map(Key::Number).collect::<Vec<_>>());
    // 90 % of the rows need 100 * 0.9 ^ 0.4 candidates. The other segment was searched with 40 candidates
    // first.
    assert_eq!(result.plan.steps, [SegmentPlan::Graph { ef: 96 }, SegmentPlan::Graph { ef: 100 }]);

    // The second search of a segment must not count as another use of the filter.
    let filtered = PartitionSearch { filter: Some(CompiledFilter::All(Vec::new())), ..request };
    let result = search(&views(&segments), &spec(Distance::Dot), &filtered).unwrap();
    let steps = [SegmentPlan::FilteredGraph { ef: 96 }, SegmentPlan::FilteredGraph { ef: 100 }];
    assert_eq!(result.plan.steps, steps);
    assert_eq!(segments.each_ref().map(|segment| segment.evaluations.load(Ordering::Relaxed)), [1, 1]);
}

#[test]
fn estimated_time_depends_on_method() {
    let search = PartitionSearch {
        vector: "v".into(),
        query: vec![1.0, 0.0],
        limit: 10,
        ef: 10,
        ..Default::default()
    };
    let estimate = |is_indexed, search: &PartitionSearch| {
        let segments = [uniform_segment(0..10_000, [0.0, 1.0], is_indexed)];
        estimated_time(&views(&segments), &spec(Distance::Dot), search)
    };
    let [graph, scan] = [Duration::from_nanos(22_400), Duration::from_micros(1_400)];
    assert_eq!(estimate(true, &search), Some(graph));
    assert_eq!(estimate(false, &search), Some(scan));
    assert_eq!(estimate(true, &PartitionSearch { exact: true, ..search.clone() }), Some(scan));
    assert_eq!(estimate(true, &PartitionSearch { vector: "other".into(), ..search.clone() }), None);

    // Each of two graphs needs 76 of 100 candidates.
    let halves = [0..5_000, 5_000..10_000].map(|keys| uniform_segment(keys, [0.0, 1.0], true));
    let search = PartitionSearch { ef: 100, ..search };
    let time = estimated_time(&views(&halves), &spec(Distance::Dot), &search);
    assert_eq!(time, Some(Duration::from_nanos(340_480)));
}
