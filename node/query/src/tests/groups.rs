//! Compares grouped searches of one partition with a simple implementation that assigns all hits to their
//! groups.

use std::collections::BTreeMap;

use flotilla_model::group::{GroupBy, GroupKey};

use super::*;

fn by() -> GroupBy {
    GroupBy::new("group", &spec(Distance::Dot)).unwrap()
}

/// Creates a search for `groups` groups with `size` hits each.
fn in_groups(
    request: PartitionSearch,
    groups: usize,
    size: usize,
    only: Option<BTreeSet<GroupKey>>,
) -> PartitionSearch {
    PartitionSearch { limit: groups, grouping: Some(Grouping { by: by(), size, only }), ..request }
}

/// Assigns the records to a few groups of very different sizes. Some records are in several groups, some in
/// none.
fn regrouped(mut segments: Vec<NaiveSegment>) -> Vec<NaiveSegment> {
    for row in segments.iter_mut().flat_map(|segment| &mut segment.rows) {
        let value = match row.version % 101 {
            0 => Value::from("rare"),
            1..4 => Value::List(vec!["b".into(), 7.into(), "b".into()]),
            4..8 => Value::List(vec![7.0.into(), true.into()]),
            8..12 => Value::Null,
            12..16 => 0.5.into(),
            16..24 => "c".into(),
            24..27 => "2026-03-01T12:00:00Z".into(),
            27..30 => "2026-03-01 13:00+01:00".into(),
            n => Value::from((n % 2) as i64),
        };
        row.payload.insert("group".into(), value);
    }
    segments
}

/// Returns all groups in order, each with all of its hits.
fn naive_groups(segments: &[NaiveSegment], request: &PartitionSearch) -> Vec<(GroupKey, Vec<PartialHit>)> {
    let rows = segments.iter().flat_map(|segment| &segment.rows);
    let payloads: BTreeMap<&Key, &Payload> =
        rows.filter(|row| row.is_live).map(|row| (&row.key, &row.payload)).collect();
    let mut groups: Vec<(GroupKey, Vec<PartialHit>)> = Vec::new();
    for hit in naive_hits(segments, &PartitionSearch { limit: usize::MAX, ..request.clone() }) {
        for key in by().groups(payloads[&hit.key]).into_keys() {
            match groups.iter_mut().find(|(existing, _)| *existing == key) {
                Some((_, hits)) => hits.push(hit.clone()),
                None => groups.push((key, vec![hit.clone()])),
            }
        }
    }
    groups
}

proptest! {
    #![proptest_config(config(flotilla_tests::size::default_or_long(100, 300)))]

    #[test]
    fn exact_grouped_search_matches_naive_search(
        segments in segments(700).prop_map(regrouped),
        query in vector(),
        filter in filter(),
        (wanted, size) in (1_usize..8, 1_usize..40),
        max_distance in prop::option::weighted(0.2, component()),
        only in any::<bool>(),
    ) {
        let request = PartitionSearch { max_distance, exact: true, query, ..new_search(0, filter.as_ref()) };
        let naive = naive_groups(&segments, &request);
        let last_two: BTreeSet<GroupKey> = naive.iter().rev().take(2).map(|(key, _)| key.clone()).collect();
        let only = (only && !last_two.is_empty()).then_some(last_two);
        let wanted = only.as_ref().map_or(wanted, BTreeSet::len);
        let request = in_groups(request, wanted, size, only.clone());
        let result = search(&views(&segments), &spec(segments[0].distance), &request).unwrap();
        prop_assert!(result.hits.is_empty());
        let found: Vec<_> = result.groups.into_iter().map(|group| (group.key, group.hits)).collect();
        let expected: Vec<_> = naive
            .into_iter()
            .filter(|(key, _)| only.as_ref().is_none_or(|only| only.contains(key)))
            .take(wanted)
            .map(|(key, hits)| (key, hits.into_iter().take(size).collect::<Vec<_>>()))
            .collect();
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn poor_graph_search_loses_no_groups_or_hits(
        segments in segments(700).prop_map(regrouped),
        query in vector(),
        (wanted, size) in (1_usize..8, 1_usize..20),
    ) {
        let request = in_groups(PartitionSearch { query, ..new_search(0, None) }, wanted, size, None);
        let result = search(&views(&segments), &spec(segments[0].distance), &request).unwrap();
        let naive: BTreeMap<GroupKey, Vec<PartialHit>> = naive_groups(&segments, &request).into_iter().collect();
        prop_assert_eq!(result.groups.len(), naive.len().min(wanted));
        for group in result.groups {
            prop_assert_eq!(group.hits.len(), naive[&group.key].len().min(size));
            prop_assert!(group.hits.is_sorted() && group.hits.iter().all(|hit| naive[&group.key].contains(hit)));
        }
    }
}

#[test]
fn excluded_records_are_replaced() {
    let segments = [segment(0..100, true)];
    let excluded: Vec<Key> = [0_u64, 10, 1].map(Key::Number).to_vec();
    let plain = PartitionSearch { excluded, ..new_search(3, None) };
    let request = in_groups(plain.clone(), 2, 2, None);
    let result = search(&views(&segments), &spec(Distance::Euclidean), &request).unwrap();
    let found: Vec<(GroupKey, Vec<Key>)> = result
        .groups
        .into_iter()
        .map(|group| (group.key, group.hits.into_iter().map(|hit| hit.key).collect()))
        .collect();
    let number = |n: u64| Key::Number(n);
    let expected =
        [(GroupKey::Int(2), vec![number(2), number(12)]), (GroupKey::Int(3), vec![number(3), number(13)])];
    assert_eq!(found, expected);
    let plain = search(&views(&segments), &spec(Distance::Euclidean), &plain);
    let keys: Vec<Key> = plain.unwrap().hits.into_iter().map(|hit| hit.key).collect();
    assert_eq!(keys, [2, 3, 4].map(Key::Number));
}

#[test]
fn distant_groups_are_found() {
    let mut far = segment(0..0, false);
    for n in 0..20_000 {
        let mut row = row(n, [n as f32, 1.0]);
        row.payload.insert("group".into(), Value::from((n / 1_000) as i64));
        far.rows.push(row);
    }
    let segments = [&far as &dyn SegmentView];
    let spec = spec(Distance::Euclidean);
    let request = in_groups(new_search(0, None), 20, 2, None);
    let result = search(&segments, &spec, &request).unwrap();
    let keys: Vec<GroupKey> = result.groups.iter().map(|group| group.key.clone()).collect();
    assert_eq!(keys, (0..20).map(GroupKey::Int).collect::<Vec<_>>());
    assert!(result.groups.iter().all(|group| group.hits.len() == 2));
    assert!(result.plan.rounds > 2 && result.plan.steps.len() as u64 == result.plan.rounds);
}
