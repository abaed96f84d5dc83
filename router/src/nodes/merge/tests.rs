//! Compares the merge with a simple sort of all values.

use proptest::prelude::*;

use super::*;

fn partial(list: usize, key: u64, distance: f32) -> CandidateHit {
    CandidateHit { key: Key::Number(key), distance, version: key, source: list }
}

fn naive(lists: &[Vec<CandidateHit>], offset: usize, limit: usize) -> Vec<CandidateHit> {
    let mut all: Vec<CandidateHit> = lists.iter().flatten().cloned().collect();
    all.sort_by(CandidateHit::order);
    all.into_iter().skip(offset).take(limit).collect()
}

fn same(a: &[CandidateHit], b: &[CandidateHit]) -> bool {
    let bits = |p: &CandidateHit| (p.key.clone(), p.distance.to_bits(), p.source);
    a.iter().map(bits).eq(b.iter().map(bits))
}

/// Lists of different lengths with unique keys and few distinct distances, so that ties, both zeros and NaN
/// are frequent.
fn lists() -> impl Strategy<Value = Vec<Vec<CandidateHit>>> {
    let distance = prop::sample::select(vec![0.0, -0.0, 0.5, 1.0, 2.0, f32::NAN, f32::INFINITY, -1.0]);
    prop::collection::vec(prop::collection::vec(distance, 0..30), 0..7).prop_map(|lists| {
        let mut key = 0u64;
        let mut number = |list: usize, distance: f32| {
            key = key.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            partial(list, key, distance)
        };
        let mut lists: Vec<Vec<CandidateHit>> = lists
            .into_iter()
            .enumerate()
            .map(|(n, list)| list.into_iter().map(|d| number(n, d)).collect())
            .collect();
        lists.iter_mut().for_each(|list| list.sort_by(CandidateHit::order));
        lists
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn merged_hits_match_full_sort(lists in lists(), offset in 0usize..40, limit in 0usize..40) {
        let expected = naive(&lists, offset, limit);
        prop_assert!(same(&hits(lists, offset, limit), &expected));
    }

    #[test]
    fn unsorted_lists_are_sorted(mut lists in lists(), limit in 0usize..40) {
        let expected = naive(&lists, 0, limit);
        lists.iter_mut().for_each(|list| list.reverse());
        prop_assert!(same(&hits(lists, 0, limit), &expected));
    }

    #[test]
    fn pages_cover_all_records_in_order(
        owners in prop::collection::vec(0usize..4, 0..80), fetch in 1usize..9, limit in 1usize..13,
    ) {
        let mut rests: Vec<VecDeque<(Vec<u8>, u64)>> = vec![VecDeque::new(); 4];
        for (key, owner) in owners.iter().enumerate() {
            rests[*owner].push_back((Key::Number(key as u64).to_bytes(), key as u64));
        }
        let mut runs: Vec<FetchedRecords<Vec<u8>, u64>> = vec![FetchedRecords::default(); 4];
        let mut records = Vec::new();
        loop {
            let mut page_records = Vec::new();
            let mut capacity = PageCapacity { records: limit, bytes: usize::MAX };
            let status = loop {
                match page(&mut runs, &mut page_records, &mut capacity, |_| 8) {
                    PageStatus::NeedsMore => {
                        for (run, rest) in runs.iter_mut().zip(&mut rests) {
                            if run.records.is_empty() && run.more {
                                let count = fetch.min(rest.len());
                                run.records.extend(rest.drain(..count));
                                run.more = !rest.is_empty();
                            }
                        }
                    }
                    status => break status,
                }
            };
            prop_assert!(page_records.len() <= limit);
            prop_assert!(status == PageStatus::Complete || page_records.len() == limit);
            records.extend(page_records.into_iter().map(|(_, record)| record));
            if status == PageStatus::Complete {
                break;
            }
        }
        prop_assert_eq!(records, (0..owners.len() as u64).collect::<Vec<u64>>());
    }
}

#[test]
fn empty_inputs_give_no_hits() {
    assert!(hits(Vec::new(), 0, 10).is_empty());
    assert!(hits(vec![vec![partial(0, 1, 0.5)]], 0, 0).is_empty());
    assert!(hits(vec![vec![partial(0, 1, 0.5)], Vec::new()], 1, 10).is_empty());
    assert_eq!(hits(vec![vec![partial(0, 1, 0.5)]], 0, usize::MAX).len(), 1);
}

#[test]
fn page_contains_at_least_one_record() {
    let mut runs = vec![FetchedRecords { records: [(vec![1], 1), (vec![2], 2)].into(), more: false }];
    let mut capacity = PageCapacity { records: 10, bytes: 4 };
    let mut page_records = Vec::new();
    assert_eq!(page(&mut runs, &mut page_records, &mut capacity, |_| 100), PageStatus::Full);
    assert_eq!(page_records, [(vec![1], 1)]);
}
