//! Compares searches, counts and pages over several segments with a simple implementation over all records.

mod candidates;
mod groups;
mod passages;
mod recall;
mod sparse;
mod text;

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_index::Stats;
use flotilla_meter as meter;
use flotilla_model::filter::{Bounds, Filter};
use flotilla_model::record::{Payload, Value};
use flotilla_model::schema::{Distance, IndexKind, VectorSpec};
use flotilla_storage::{Method, NearestQuery};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::naive::{NaiveRow, NaiveSegment, distance};
use super::*;

fn config(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(0x71_7565_7279),
        max_shrink_iters: 500,
        ..ProptestConfig::default()
    }
}

fn spec(distance: Distance) -> CollectionSpec {
    CollectionSpec {
        name: "c".into(),
        vectors: [("v".to_owned(), VectorSpec::new(2, distance, IndexKind::Flat))].into(),
        fields: Default::default(),
        partitions: 1,
        strict: false,
        ..Default::default()
    }
}

fn component() -> impl Strategy<Value = f32> {
    prop_oneof![
        20 => (-4_i8..5).prop_map(f32::from),
        1 => Just(-0.0),
        1 => Just(f32::NAN),
        1 => Just(1e38),
    ]
}

fn vector() -> impl Strategy<Value = Vec<f32>> {
    prop::collection::vec(component(), 2)
}

#[derive(Clone, Debug)]
struct Seed {
    vector: Option<Vec<f32>>,
    group: i64,
    is_live: bool,
    is_text: bool,
}

fn seeds(rows_max: usize) -> impl Strategy<Value = Vec<Seed>> {
    let seed = (prop::option::weighted(0.9, vector()), 0_i64..5, prop::bool::weighted(0.85), any::<bool>())
        .prop_map(|(vector, group, is_live, is_text)| Seed { vector, group, is_live, is_text });
    prop::collection::vec(seed, 0..rows_max)
}

fn segments(rows_max: usize) -> impl Strategy<Value = Vec<NaiveSegment>> {
    let kinds = prop_oneof![Just(Distance::Euclidean), Just(Distance::Dot)];
    let shapes = prop::collection::vec((any::<bool>(), 1_usize..6), 1..4);
    (seeds(rows_max), shapes, kinds).prop_map(|(seeds, shapes, distance)| {
        let empty = |(is_indexed, graph_finds_one_in)| NaiveSegment {
            rows: vec![],
            distance,
            is_indexed,
            graph_finds_one_in,
            evaluations: Arc::default(),
        };
        let mut segments: Vec<NaiveSegment> = shapes.into_iter().map(empty).collect();
        for (index, seed) in (0_u64..).zip(seeds) {
            // The order of keys must differ from the order of rows.
            let number = index.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
            let key = if seed.is_text { Key::Text(format!("k{number}")) } else { Key::Number(number) };
            let payload = Payload::from([("group".into(), Value::from(seed.group))]);
            let row =
                NaiveRow { key, version: index + 1, payload, vector: seed.vector, is_live: seed.is_live };
            let segment = (number % 7) as usize % segments.len();
            segments[segment].rows.push(row);
        }
        segments
    })
}

fn filter() -> impl Strategy<Value = Option<CompiledFilter>> {
    prop::option::of((0_i64..6).prop_map(|bound| {
        let below = Filter::Range("group".into(), Bounds { lt: Some(bound.into()), ..Bounds::default() });
        CompiledFilter::new(&below, &spec(Distance::Dot)).unwrap()
    }))
}

fn views(segments: &[NaiveSegment]) -> Vec<&dyn SegmentView> {
    segments.iter().map(|segment| segment as &dyn SegmentView).collect()
}

/// Returns the live records that pass the filter.
fn passing<'a>(segments: &'a [NaiveSegment], filter: &Option<CompiledFilter>) -> Vec<&'a NaiveRow> {
    let rows = segments.iter().flat_map(|segment| &segment.rows);
    let passes =
        |row: &&NaiveRow| filter.as_ref().is_none_or(|filter| filter.matches(&row.key, &row.payload));
    rows.filter(|row| row.is_live).filter(passes).collect()
}

fn naive_hits(segments: &[NaiveSegment], request: &PartitionSearch) -> Vec<PartialHit> {
    let rows = passing(segments, &request.filter);
    let kind = segments[0].distance;
    let mut hits: Vec<PartialHit> = rows
        .into_iter()
        .filter_map(|row| Some((row, row.vector.as_ref()?)))
        .map(|(row, vector)| PartialHit {
            key: row.key.clone(),
            distance: distance(kind, &request.query, vector),
            version: row.version,
            segment: 0,
            row: 0,
        })
        .filter(|hit| request.max_distance.is_none_or(|farthest| hit.distance <= farthest))
        .collect();
    hits.sort_by(|a, b| {
        let nan = a.distance.is_nan().cmp(&b.distance.is_nan());
        nan.then(a.distance.partial_cmp(&b.distance).unwrap_or(nan)).then(a.key.cmp(&b.key))
    });
    hits.truncate(request.limit);
    hits
}

proptest! {
    #![proptest_config(config(flotilla_tests::size::default_or_long(100, 400)))]

    #[test]
    fn exact_search_matches_naive_search(
        segments in segments(120),
        query in vector(),
        filter in filter(),
        limit in 0_usize..60,
        max_distance in prop::option::weighted(0.2, component()),
    ) {
        let request = PartitionSearch { query, max_distance, exact: true, ..new_search(limit, filter.as_ref()) };
        let result = search(&views(&segments), &spec(segments[0].distance), &request).unwrap();
        let naive = naive_hits(&segments, &request);
        prop_assert_eq!(&result.hits, &naive);
        for (hit, naive) in result.hits.iter().zip(&naive) {
            prop_assert_eq!(hit.version, naive.version);
        }
        prop_assert!(result.plan.steps.iter().all(|step| *step == SegmentPlan::Exact));
    }

    #[test]
    fn search_returns_all_possible_hits(
        segments in segments(500),
        query in vector(),
        filter in filter(),
        limit in 1_usize..6,
        ef in 0_usize..6,
    ) {
        let request = PartitionSearch { query, ef, ..new_search(limit, filter.as_ref()) };
        let result = search(&views(&segments), &spec(segments[0].distance), &request).unwrap();
        prop_assert_eq!(result.hits.len(), naive_hits(&segments, &request).len());
        prop_assert!(result.hits.is_sorted());
        let all = naive_hits(&segments, &PartitionSearch { limit: usize::MAX, ..request });
        let all: BTreeSet<&Key> = all.iter().map(|hit| &hit.key).collect();
        let found: BTreeSet<&Key> = result.hits.iter().map(|hit| &hit.key).collect();
        prop_assert!(found.len() == result.hits.len() && found.is_subset(&all));
        prop_assert_eq!(result.plan.steps.len(), segments.len());
        let matches = filter.map(|filter| count(&views(&segments), Some(&filter)).unwrap());
        prop_assert_eq!(result.plan.matches, matches);
    }

    #[test]
    fn pages_counts_and_keys_match_naive_implementation(
        segments in segments(200),
        filter in filter(),
        limit in 1_usize..40,
    ) {
        let views = views(&segments);
        let mut naive: Vec<Key> = passing(&segments, &filter).iter().map(|row| row.key.clone()).collect();
        naive.sort();
        let filter = filter.as_ref();
        prop_assert_eq!(count(&views, filter).unwrap(), naive.len() as u64);
        if let Some(filter) = filter {
            prop_assert_eq!(&matching_keys(&views, filter).unwrap(), &naive);
        }
        let mut paged = Vec::new();
        let mut after = None;
        loop {
            let (page, more) = scan(&views, filter, &KeyRange::after(after), limit).unwrap();
            prop_assert!(page.len() == limit || !more);
            paged.extend(page.into_iter().map(|(key, segment, row)| {
                assert_eq!(views[segment].key(row).unwrap(), key);
                key
            }));
            prop_assert_eq!(more, paged.len() < naive.len());
            if !more {
                break;
            }
            after = paged.last().cloned();
        }
        prop_assert_eq!(paged, naive);
    }
}

proptest! {
    #![proptest_config(config(flotilla_tests::size::default_or_long(100, 400)))]

    #[test]
    fn prefix_pages_match_naive_implementation(
        segments in segments(200),
        filter in filter(),
        prefix in "k[0-9]{0,2}|[0-9]{1,2}|[j-l]|\\PC{1,2}",
        begin in prop::option::of("k?[0-9]{1,3}"),
        limit in 1_usize..40,
    ) {
        let views = views(&segments);
        let begin = begin.map(Key::from);
        let is_wanted =
            |key: &Key| begin.as_ref().is_none_or(|begin| key > begin) && key.has_prefix(&prefix);
        let keys = passing(&segments, &filter).into_iter().map(|row| row.key.clone());
        let mut naive: Vec<Key> = keys.filter(is_wanted).collect();
        naive.sort();
        let mut paged = Vec::new();
        let mut after = begin.clone();
        loop {
            let range = KeyRange { after, prefix: Some(prefix.clone()), before: None };
            let (page, more) = scan(&views, filter.as_ref(), &range, limit).unwrap();
            prop_assert!(page.len() == limit || !more);
            paged.extend(page.into_iter().map(|(key, segment, row)| {
                assert_eq!(views[segment].key(row).unwrap(), key);
                key
            }));
            prop_assert_eq!(more, paged.len() < naive.len());
            if !more {
                break;
            }
            after = paged.last().cloned();
        }
        prop_assert_eq!(paged, naive);
    }
}

#[test]
fn prefix_page_includes_equal_key() {
    let mut segments = [segment(0..3, false), segment(3..6, false)];
    let keys = ["a", "a/", "a/1", "a0", "b/", "a/2"];
    let rows = segments.iter_mut().flat_map(|segment| &mut segment.rows);
    rows.zip(keys).for_each(|(row, key)| row.key = key.into());
    segments[1].rows.push(row(6, [0.0, 0.0]));
    let views = views(&segments);
    let page = |prefix: &str, after: Option<&str>, limit| {
        let range = KeyRange { after: after.map(Key::from), prefix: Some(prefix.to_owned()), before: None };
        let (rows, more) = scan(&views, None, &range, limit).unwrap();
        let keys = rows.iter().map(|(key, ..)| key.to_string());
        (keys.collect::<Vec<String>>().join(" "), more)
    };
    let last_page = |keys: &str| (keys.to_owned(), false);
    assert_eq!(page("a/", None, 9), last_page("a/ a/1 a/2"));
    assert_eq!(page("a/", None, 1), ("a/".to_owned(), true));
    assert_eq!(page("a/", None, 0), (String::new(), true));
    assert_eq!(page("a/", Some("a"), 9), last_page("a/ a/1 a/2"));
    assert_eq!(page("a/", Some("a/"), 9), last_page("a/1 a/2"));
    assert_eq!(page("a/", Some("a/1"), 1), last_page("a/2"));
    assert_eq!(page("a/", Some("a/2"), 9), last_page(""));
    assert_eq!(page("a/", Some("b"), 9), last_page(""));
    assert_eq!(page("a", None, 9), last_page("a a/ a/1 a/2 a0"));
    assert_eq!(page("b", None, 9), last_page("b/"));
    assert_eq!(page("c", None, 9), last_page(""));
}

#[test]
fn prefix_pages_contain_numbers() {
    let mut segments = [segment(0..5, false), segment(5..10, false)];
    let keys =
        ["0", "4", "5", "42", "0042", "49/a", "400", "4999999999999999999", "17999999999999999999", "4a"];
    let rows = segments.iter_mut().flat_map(|segment| &mut segment.rows);
    rows.zip(keys).for_each(|(row, key)| row.key = key.into());
    let views = views(&segments);
    for (prefix, expected) in [
        ("4", "4 42 400 4999999999999999999 49/a 4a"),
        ("42", "42"),
        ("0", "0 0042"),
        ("17", "17999999999999999999"),
        ("18446744073709551615", ""),
    ] {
        for limit in 1..7 {
            let mut found = Vec::new();
            let mut after = None;
            loop {
                let range = KeyRange { after, prefix: Some(prefix.to_owned()), before: None };
                let (rows, more) = scan(&views, None, &range, limit).unwrap();
                found.extend(rows.into_iter().map(|(key, ..)| key));
                if !more {
                    break;
                }
                after = found.last().cloned();
            }
            let found: Vec<String> = found.iter().map(Key::to_string).collect();
            assert_eq!(found.join(" "), expected, "{prefix}, pages of {limit}");
        }
    }
}

fn row(number: u64, vector: [f32; 2]) -> NaiveRow {
    let payload = Payload::from([("group".into(), Value::from((number % 10) as i64))]);
    NaiveRow { key: number.into(), version: number, payload, vector: Some(vector.into()), is_live: true }
}

fn segment(rows: std::ops::Range<u64>, is_indexed: bool) -> NaiveSegment {
    let rows = rows.map(|number| row(number, [number as f32, 1.0])).collect();
    NaiveSegment {
        rows,
        distance: Distance::Euclidean,
        is_indexed,
        graph_finds_one_in: 1,
        evaluations: Arc::default(),
    }
}

fn new_search(limit: usize, filter: Option<&CompiledFilter>) -> PartitionSearch {
    let vector = "v".to_owned();
    let query = vec![0.0, 1.0];
    PartitionSearch { vector, query, filter: filter.cloned(), limit, ef: 10, ..PartitionSearch::default() }
}

fn group_below(bound: i64) -> CompiledFilter {
    let below = Filter::Range("group".into(), Bounds { lt: Some(bound.into()), ..Bounds::default() });
    CompiledFilter::new(&below, &spec(Distance::Dot)).unwrap()
}

#[test]
fn plan_report_describes_search() {
    let segments = [segment(0..2_000, true), segment(2_000..2_100, false)];
    let spec = spec(Distance::Euclidean);
    let run = |request: &PartitionSearch| search(&views(&segments), &spec, request).unwrap();
    let plain = run(&new_search(3, None));
    assert_eq!(plain.hits.iter().map(|hit| hit.version).collect::<Vec<_>>(), [0, 1, 2]);
    assert_eq!(plain.plan.step_names(), "graph,exact");
    assert_eq!((plain.plan.segments, plain.plan.unindexed, plain.plan.matches), (2, 100, None));
    assert_eq!(plain.plan.distances, 2_100);
    let most = group_below(9);
    let few = group_below(1);
    assert_eq!(run(&new_search(3, Some(&most))).plan.step_names(), "filtered_graph,exact");
    assert_eq!(run(&new_search(3, Some(&few))).plan.step_names(), "exact,exact");
    assert_eq!(run(&new_search(3, Some(&few))).plan.matches, Some(210));
    assert_eq!(run(&PartitionSearch { exact: true, ..new_search(3, None) }).plan.step_names(), "exact,exact");
    let blind = [NaiveSegment { graph_finds_one_in: 1_500, ..segments[0].clone() }];
    let short = search(&views(&blind), &spec, &new_search(3, Some(&most))).unwrap();
    assert_eq!((short.plan.step_names().as_str(), short.hits.len()), ("exact", 3));
}

#[test]
fn empty_requests_and_views() {
    let segments = [segment(0..10, true)];
    let spec = spec(Distance::Euclidean);
    let hits = |request: &PartitionSearch| search(&views(&segments), &spec, request).unwrap().hits;
    assert_eq!(hits(&new_search(0, None)), []);
    assert_eq!(hits(&PartitionSearch { vector: "w".to_owned(), ..new_search(5, None) }), []);
    assert_eq!(search(&[], &spec, &new_search(5, None)).unwrap().hits, []);
    assert_eq!(hits(&new_search(usize::MAX, None)).len(), 10);
    assert_eq!(hits(&PartitionSearch { max_distance: Some(4.0), ..new_search(5, None) }).len(), 3);
    assert_eq!(scan(&views(&segments), None, &KeyRange::default(), 0).unwrap(), (vec![], true));
    assert_eq!(scan(&[], None, &KeyRange::default(), 5).unwrap(), (vec![], false));
}

#[test]
fn only_cosine_normalises_query() {
    let mut segment = segment(0..1, false);
    segment.rows = vec![row(1, [0.6, 0.8]), row(2, [1.0, 0.0])];
    segment.distance = Distance::Cosine;
    let request = PartitionSearch { query: vec![3.0, 4.0], ..new_search(2, None) };
    let hits = search(&[&segment], &spec(Distance::Cosine), &request).unwrap().hits;
    assert!(hits[0].distance.abs() < 1e-6 && (hits[1].distance - 0.4).abs() < 1e-6, "{hits:?}");
    segment.distance = Distance::Dot;
    let hits = search(&[&segment], &spec(Distance::Dot), &request).unwrap().hits;
    assert_eq!(hits[0].distance, -5.0);
}

#[test]
fn a_cancelled_search_stops_between_segments() {
    let segments: Vec<_> = (0..200).map(|n| segment(n..n + 1, true)).collect();
    let run = || search(&views(&segments), &spec(Distance::Euclidean), &new_search(5, None));
    assert!(meter::within(0, run).is_none());
}

#[test]
fn ties_at_limit_are_broken_by_key() {
    let mut segment = segment(0..3_000, false);
    for (number, row) in (0_u64..).zip(&mut segment.rows) {
        row.key = Key::Number(3_000 - number);
        row.vector = Some(vec![1.0, 1.0]);
    }
    let spec = spec(Distance::Euclidean);
    let hits = search(&[&segment], &spec, &new_search(4, None)).unwrap().hits;
    assert_eq!(hits.iter().map(|hit| hit.key.clone()).collect::<Vec<_>>(), [1, 2, 3, 4].map(Key::Number));
    let nearest = NearestQuery {
        vector: "v",
        query: &[0.0, 0.0],
        limit: 1,
        method: Method::Exact,
        rerank_count: None,
        rows: None,
        distance_max: f32::INFINITY,
        sums_squares: false,
    };
    assert_eq!(
        segment.nearest(&nearest, &mut Stats::default()).unwrap()[0].row,
        0,
        "a segment breaks ties by row"
    );
}

#[test]
fn page_with_selective_filter() {
    let segments = [segment(0..5_000, true)];
    let rare =
        CompiledFilter::new(&Filter::Keys(vec![4_000.into(), 4_999.into()]), &spec(Distance::Dot)).unwrap();
    let (page, more) = scan(&views(&segments), Some(&rare), &KeyRange::default(), 1).unwrap();
    assert_eq!((page, more), (vec![(4_000.into(), 0, 4_000)], true));
}
