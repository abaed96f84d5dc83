//! Tests for sealed segments with quantized codes: a search by codes returns the same rows as a scan.

use flotilla_index::Neighbor;
use flotilla_model::filter::{Bounds, Filter};
use flotilla_model::record::Value;
use flotilla_model::schema::{Distance, Hnsw, IndexKind, Quantization, VectorSpec};

use super::*;
use crate::SegmentView;

const DIMS: usize = 64;
const ROWS: u64 = 1_500;

fn coded_spec() -> Arc<CollectionSpec> {
    let hnsw = Hnsw { m: 8, ef_construction: 40, ef_search: 40 };
    let index = IndexKind::Quantized(hnsw, Quantization::Scalar);
    let vector = VectorSpec::new(DIMS as u32, Distance::Cosine, index);
    Arc::new(CollectionSpec { vectors: [("a".to_owned(), vector)].into(), ..test_data::spec(4) })
}

/// Creates a sealed segment with a graph. If `is_partial`, every fifth record lacks the vector.
fn sealed(dir: &Path, is_partial: bool) -> Store {
    let (store, _) = Store::open(dir, coded_spec(), options()).unwrap();
    let record = |n: u64| {
        let record = Record::new(n).field("n", n as i64 % 100);
        let lacks_vector = is_partial && n.is_multiple_of(5);
        if lacks_vector { record } else { record.vector("a", TestRandom::new(n + 1).floats(DIMS)) }
    };
    let rows = (0..ROWS).map(|n| StoredRow::from_domain(&record(n), &coded_spec()).unwrap()).collect();
    store.upsert(1, rows).unwrap();
    store.publish(1);
    assert!(store.freeze(1, Vec::new()));
    store.seal().unwrap();
    assert!(store.build_graph(&Progress::new()).unwrap());
    store
}

fn below(bound: i64) -> CompiledFilter {
    let bounds = Bounds { lt: Some(Value::from(bound)), ..Bounds::default() };
    CompiledFilter::new(&Filter::Range("n".into(), bounds), &coded_spec()).unwrap()
}

fn nearest(
    segment: &dyn SegmentView,
    query: &[f32],
    method: Method,
    rows: Option<&FilterMatches>,
) -> Vec<Neighbor> {
    let request = NearestQuery {
        vector: "a",
        query,
        limit: 10,
        method,
        rerank_count: None,
        rows,
        distance_max: f32::INFINITY,
        sums_squares: false,
    };
    segment.nearest(&request, &mut Stats::default()).unwrap()
}

/// Returns how many of the exact results the codes also find, the number of exact results, and whether the
/// filter's codes were packed.
fn agreement(view: &View, filter: Option<&CompiledFilter>, uses: usize) -> (usize, usize, bool) {
    let segment = view.segment(0).unwrap();
    assert!(segment.has_codes("a"));
    let mut common = 0;
    let mut total = 0;
    let mut is_repeated = false;
    for query in 0..20 {
        let query = crate::vectors::normalized(&TestRandom::new(10_000 + query).floats(DIMS)).0;
        let mut rows = None;
        for _ in 0..uses {
            rows = filter.map(|filter| segment.matching(filter).unwrap());
        }
        let rows = rows.as_ref();
        is_repeated = rows.is_some_and(FilterMatches::is_repeated);
        let found = nearest(segment, &query, Method::Codes, rows);
        let expected = nearest(segment, &query, Method::Exact, rows);
        assert!(found.is_sorted() && found.len() == expected.len());
        let is_accepted = |neighbor: &&Neighbor| {
            segment.is_live(neighbor.row) && rows.is_none_or(|r| r.contains(neighbor.row))
        };
        assert_eq!(found.iter().filter(is_accepted).count(), found.len());
        common += expected.iter().filter(|neighbor| found.contains(neighbor)).count();
        total += expected.len();
    }
    (common, total, is_repeated)
}

#[test]
fn code_search_matches_scan() {
    for is_partial in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let store = sealed(dir.path(), is_partial);
        for has_deletions in [false, true] {
            if has_deletions {
                let keys: Vec<Key> = (0..ROWS).filter(|n| n % 3 == 1).map(Key::Number).collect();
                store.delete(2, &keys).unwrap();
                store.publish(2);
            }
            let view = store.view();
            for (bound, uses) in [(100, 1), (40, 1), (39, 2), (39, 3), (8, 2), (2, 2)] {
                let (common, total, is_repeated) = agreement(&view, Some(&below(bound)), uses);
                let context = format!("{is_partial} {has_deletions} n < {bound}, {uses} uses");
                // For so few rows, the query planner uses full vectors instead of codes.
                let percent_min = if bound == 2 { 95 } else { 99 };
                assert!(common * 100 >= total * percent_min, "{common} of {total}: {context}");
                assert!(is_repeated, "not cached after 20 queries: {context}");
            }
            let (common, total, _) = agreement(&view, None, 1);
            assert!(
                common * 100 >= total * 99,
                "{common} of {total}: {is_partial} {has_deletions}, no filter"
            );
        }
    }
}

#[test]
fn packed_codes_and_patched_rows_are_searched_together() {
    let dir = tempfile::tempdir().unwrap();
    let store = sealed(dir.path(), false);
    let patched = |n: u64| {
        let record =
            Record::new(n).field("n", 99 - n as i64 % 100).vector("a", TestRandom::new(n + 1).floats(DIMS));
        StoredRow::from_domain(&record, &coded_spec()).unwrap()
    };
    let in_place = InPlace::new(true);
    // The second round must not use the codes that the first one has packed for its added rows.
    for index in [2, 3] {
        store.upsert_with(index, (index..ROWS).step_by(3).map(patched).collect(), Some(&in_place)).unwrap();
        store.publish(index);
        let view = store.view();
        let (common, total, _) = agreement(&view, Some(&below(8)), 2);
        assert!(common * 100 >= total * 99, "{common} of {total}");
        let rows = view.segment(0).unwrap().matching(&below(8)).unwrap();
        let added = rows.added_rows().unwrap();
        assert!([&rows, &added].iter().all(|rows| rows.packed(0, |_| None).is_some()));
    }
}

/// After a few scans, rows without a graph are searched by codes, which reads few of the vectors.
#[test]
fn rows_without_graph_are_searched_by_codes() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = Store::open(dir.path(), coded_spec(), options()).unwrap();
    let record =
        |n: u64| Record::new(n).vector("a", TestRandom::new(n + 1).floats(DIMS)).field("n", n as i64 % 100);
    let rows = (0..ROWS).map(|n| StoredRow::from_domain(&record(n), &coded_spec()).unwrap()).collect();
    store.upsert(1, rows).unwrap();
    store.publish(1);
    let query = crate::vectors::normalized(&TestRandom::new(9_999).floats(DIMS)).0;
    for state in ["growing", "frozen", "sealed"] {
        let view = store.view();
        let segment = view.segment(0).unwrap();
        assert!(!segment.is_indexed("a"), "{state}");
        assert_eq!(segment.creates_codes("a"), state != "frozen", "{state}");
        agreement(&view, None, 1);
        for filter in [None, Some(&below(50))] {
            let (common, total, _) = agreement(&view, filter, 1);
            assert!(common * 100 >= total * 98, "{common} of {total}: {state}, {filter:?}");
        }
        let distances = |method, rerank_count| {
            let mut stats = Stats::default();
            let request = NearestQuery {
                vector: "a",
                query: &query,
                limit: 10,
                method,
                rerank_count,
                rows: None,
                distance_max: f32::INFINITY,
                sums_squares: false,
            };
            segment.nearest(&request, &mut stats).unwrap();
            stats.distances
        };
        assert!(!segment.creates_codes("a"), "{state}");
        assert_eq!(distances(Method::Exact, None), ROWS);
        let by_codes = distances(Method::Codes, None);
        assert!(by_codes < ROWS * 2 / 3, "{state}: {by_codes}");
        let reranked = distances(Method::Codes, Some(ROWS as usize));
        assert!(reranked > ROWS, "{state}: {reranked} distances, although all rows are requested");
        if state == "growing" {
            assert!(store.freeze(1, Vec::new()));
        } else {
            store.seal().unwrap();
        }
    }
}

#[test]
fn index_progress_ignores_small_segments() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = Store::open(dir.path(), coded_spec(), options()).unwrap();
    let write = |index, keys: std::ops::Range<u64>| {
        let record = |n: u64| Record::new(n).vector("a", TestRandom::new(n + 1).floats(DIMS));
        let rows = keys.map(|n| StoredRow::from_domain(&record(n), &coded_spec()).unwrap());
        store.upsert(index, rows.collect()).unwrap();
        store.publish(index);
        store.status().index_progress
    };
    assert_eq!(write(1, 0..ROWS), 0.0, "the segment grows");
    assert!(store.freeze(1, Vec::new()));
    assert_eq!(store.status().index_progress, 0.0, "the segment is frozen");
    store.seal().unwrap();
    assert_eq!(store.status().index_progress, 0.0, "the segment has no graph yet");
    assert!(store.build_graph(&Progress::new()).unwrap());
    assert_eq!(write(2, ROWS..ROWS + 1), 1.0, "a single row needs no index");
    assert_eq!(write(3, ROWS + 1..2 * ROWS), 0.5);
}

#[test]
fn progress_is_complete_only_without_waiting_vectors() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = Store::open(dir.path(), coded_spec(), options()).unwrap();
    let freeze = |index, keys: std::ops::Range<u64>| {
        let record = |n: u64| Record::new(n).vector("a", TestRandom::new(n + 1).floats(DIMS));
        let rows = keys.map(|n| StoredRow::from_domain(&record(n), &coded_spec()).unwrap());
        store.upsert(index, rows.collect()).unwrap();
        store.publish(index);
        assert!(store.freeze(index, Vec::new()));
        let status = store.status();
        (status.waiting_vectors, status.index_progress)
    };
    assert_eq!(freeze(1, 0..3), (0, 1.0), "three rows are too few for an index");
    store.seal().unwrap();
    assert_eq!((store.status().waiting_vectors, store.status().index_progress), (0, 1.0));
    assert_eq!(freeze(2, 3..33), (30, 0.0));
    assert!(status::indexed_share(1, 100_000_000) < 1.0, "the share is not rounded up");
}

#[test]
fn lsh_search_matches_scan() {
    let dir = tempfile::tempdir().unwrap();
    let index = IndexKind::Lsh(flotilla_model::schema::Lsh::default());
    let vector = VectorSpec::new(8, Distance::Euclidean, index);
    let spec = Arc::new(CollectionSpec { vectors: [("a".to_owned(), vector)].into(), ..test_data::spec(4) });
    let record =
        |n: u64| Record::new(n).vector("a", TestRandom::new(n + 1).floats(8)).field("n", n as i64 % 100);
    let rows = (0..600).map(|n| StoredRow::from_domain(&record(n), &spec).unwrap()).collect();
    let (store, _) = Store::open(dir.path(), Arc::clone(&spec), options()).unwrap();
    store.upsert(1, rows).unwrap();
    store.publish(1);
    assert!(store.freeze(1, Vec::new()));
    store.seal().unwrap();
    assert!(store.build_graph(&Progress::new()).unwrap());
    drop(store);
    let (store, _) = Store::open(dir.path(), Arc::clone(&spec), options()).unwrap();
    assert_eq!(store.status().unindexed_vectors, 0, "after a restart");
    let view = store.view();
    let segment = view.segment(0).unwrap();
    assert!(segment.is_indexed("a") && !segment.has_codes("a"));
    let matches = segment.matching(&below(30)).unwrap();
    for rows in [None, Some(&matches)] {
        let mut common = 0;
        let mut total = 0;
        for query in 0..20 {
            let query = TestRandom::new(10_000 + query).floats(8);
            let found = nearest(segment, &query, Method::Graph { ef: 20 }, rows);
            let expected = nearest(segment, &query, Method::Exact, rows);
            assert!(found.is_sorted() && found.len() == expected.len());
            assert!(found.iter().all(|neighbor| rows.is_none_or(|rows| rows.contains(neighbor.row))));
            common += expected.iter().filter(|neighbor| found.contains(neighbor)).count();
            total += expected.len();
        }
        assert!(common * 10 >= total * 6, "{common} of {total}");
    }
}
