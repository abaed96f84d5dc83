//! Reads end within a segment when their callers have left.

use std::sync::Weak;

use flotilla_model::filter::text;
use flotilla_model::fulltext::Analyzer;

use super::*;
use crate::{SegmentView, TextField, cancellation};

/// Returns the results of a filter, an exact search and a text search.
fn reads(segment: &dyn SegmentView) -> [Result<(), Fault>; 3] {
    let filter = CompiledFilter::new(&text::parse("not undeclared = 1").unwrap(), &spec()).unwrap();
    let query = [1.0; DIMS];
    let nearest = NearestQuery {
        vector: "a",
        query: &query,
        limit: 3,
        method: Method::Exact,
        rerank_count: None,
        rows: None,
        sums_squares: false,
    };
    let passing = segment.matching(&filter).map(|rows| assert_eq!(rows.count(), segment.live() as usize));
    [
        passing,
        segment.nearest(&nearest, &mut Stats::default()).map(drop),
        segment.words(&TextField::new("undeclared", &Analyzer::default())).map(drop),
    ]
}

#[test]
fn cancelled_reads_fail_and_leave_no_partial_results() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    let mut rng = TestRandom::new(1);
    for index in 1..=2 {
        let records: Vec<Record> =
            (0..20).map(|n| test_data::record(&mut rng, (index * 20 + n).into(), DIMS)).collect();
        store.upsert(index, rows(&records)).unwrap();
        store.publish(index);
        if index == 1 {
            assert!(store.freeze(index, Vec::new()));
            store.seal().unwrap();
        }
    }
    let view = store.view();
    assert_eq!(view.segments().map(|segment| segment.live()).collect::<Vec<_>>(), [20, 20]);
    for segment in view.segments() {
        for result in cancellation::while_awaited(Weak::new(), || reads(segment)) {
            assert!(matches!(result, Err(Fault::Cancelled)), "{result:?}");
        }
        assert!(reads(segment).iter().all(Result::is_ok));
    }
}
