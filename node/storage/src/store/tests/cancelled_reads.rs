//! Reads can stop at any checkpoint within a segment.

use flotilla_meter as meter;
use flotilla_model::filter::text;
use flotilla_model::fulltext::Analyzer;

use super::*;
use crate::{SegmentView, TextField};

/// More than one part of a lazy index.
const ROWS: u64 = 10_000;

/// A filter, an exact search and a text search. Each returns the number of rows that it has covered.
const READS: [fn(&dyn SegmentView) -> u64; 3] = [
    |segment| {
        let filter = CompiledFilter::new(&text::parse("not undeclared = 1").unwrap(), &spec()).unwrap();
        segment.matching(&filter).unwrap().count() as u64
    },
    |segment| {
        let mut stats = Stats::default();
        segment.nearest(&NearestQuery::new("a", &[1.0; DIMS], 3, Method::Exact), &mut stats).unwrap();
        stats.visited
    },
    |segment| {
        let parts = segment.words(&TextField::new("undeclared", &Analyzer::default())).unwrap();
        parts.iter().map(|part| u64::from(part.index.rows())).sum()
    },
];

fn add_rows(store: &Store, index: u64) {
    let mut rng = TestRandom::new(1);
    let record = std::iter::repeat_with(|| test_data::record(&mut rng, 0_u64.into(), DIMS))
        .find(|record| record.vectors.contains_key("a"))
        .unwrap();
    let records: Vec<Record> =
        (0..ROWS).map(|n| Record { key: (index * ROWS + n).into(), ..record.clone() }).collect();
    store.upsert(index, rows(&records)).unwrap();
    store.publish(index);
}

#[test]
fn stopped_reads_leave_no_partial_results() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    add_rows(&store, 1);
    assert!(store.freeze(1, Vec::new()));
    store.seal().unwrap();
    add_rows(&store, 2);
    let view = store.view();
    assert_eq!(view.len(), 2);
    for segment in view.segments() {
        for read in READS {
            assert_eq!(meter::within(0, || read(segment)), None);
            assert_eq!(read(segment), ROWS);
        }
    }
}

#[test]
fn stopped_reads_continue_the_lazy_indexes_of_each_other() {
    for read in [READS[0], READS[2]] {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [first, second] = dirs.each_ref().map(|dir| {
            let (store, _) = open(dir.path());
            add_rows(&store, 1);
            store.view()
        });
        let work = meter::uninterrupted(|| {
            read(first.segment(0).unwrap());
            meter::usage().work as usize
        });
        let attempts = [(); 2].map(|()| meter::within(work * 3 / 4, || read(second.segment(0).unwrap())));
        assert_eq!(attempts, [None, Some(ROWS)]);
    }
}
