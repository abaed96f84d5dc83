//! Tests that compare a store with a simple map of records.

mod adoption;
mod cancelled_reads;
mod clusters;
mod compat;
mod copies;
mod crash;
mod damage;
mod digest;
mod edge_cases;
mod expiry;
mod fields;
mod load;
mod long_words;
mod offloading;
mod parts;
mod past;
mod patches;
mod power_cuts;
mod quantized;
mod random_history;
mod reclaim;
mod rest;
mod vector_forms;
mod write_stall;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use flotilla_env::objects;
use flotilla_index::{Distance, Progress, Stats};
use flotilla_model::filter::CompiledFilter;
use flotilla_model::ids::LogIndex;
use flotilla_model::record::{Key, Record, Vector};
use flotilla_model::schema::CollectionSpec;

use super::*;
use crate::test_data::{self, TestRandom};
use crate::{FilterMatches, Method, NearestQuery, SegmentView, StoredRow, VectorSource};

const DIMS: usize = 8;
const KEYS: usize = 60;

fn spec() -> Arc<CollectionSpec> {
    Arc::new(test_data::spec(DIMS as u32))
}

fn options() -> Options {
    Options {
        seal_rows: 40,
        graph_rows_min: 25,
        index_threads: 1,
        fan_in: 3,
        part_bytes_min: 128,
        ..Options::default()
    }
}

fn open(dir: &Path) -> (Store, RestoredState) {
    Store::open(dir, spec(), options()).unwrap()
}

/// A command of the Raft log.
#[derive(Clone, Debug)]
enum Command {
    Upsert(Vec<Record>),
    Delete(Vec<Key>),
    /// Gives the existing ones of these records a new payload and expiry time, in place. Also sets their
    /// vectors, and removes those that are empty.
    Patch(Vec<Record>),
}

fn patch(rng: &mut TestRandom, rows: usize) -> Command {
    let record = |rng: &mut TestRandom| {
        let key = test_data::key(rng, KEYS);
        let mut record = Record { payload: test_data::payload(rng), ..Record::new(key) };
        record.expires_at_ms = rng.one_in(4).then(|| 1 + rng.below(9) as u64);
        match rng.below(12) {
            0..3 => record.vector("a", rng.floats(DIMS)),
            3 | 4 => record.vector("b", rng.floats(2)),
            5 => record.vector(["a", "b"][rng.below(2)], Vec::<f32>::new()),
            _ => record,
        }
    };
    Command::Patch((0..rows).map(|_| record(rng)).collect())
}

fn is_removal(vector: &Vector) -> bool {
    vector.dense().is_some_and(<[f32]>::is_empty)
}

/// Patches with the values of the vectors at odd log indexes, and without them at even ones.
fn apply_patch(store: &Store, index: LogIndex, records: &[Record]) -> Result<WriteCount, Fault> {
    let in_place = InPlace { omits_values: index.is_multiple_of(2), ..InPlace::new(true) };
    let view = store.view();
    let mut patched = Vec::new();
    for (new, record) in rows(records).into_iter().zip(records) {
        if let Some((segment, row)) = view.locate(&new.key)? {
            let mut row = StoredRow { vectors: in_place.copy(&view, segment, row)?.vectors, ..new.clone() };
            for (vector, values) in new.vectors.into_iter().zip(record.vectors.values()) {
                row.set_vector(vector.ordinal, (!is_removal(values)).then_some(vector));
            }
            patched.push(row);
        }
    }
    store.upsert_with(index, patched, Some(&in_place))
}

fn upsert(rng: &mut TestRandom, rows: usize) -> Command {
    let record = |rng: &mut TestRandom| {
        let key = test_data::key(rng, KEYS);
        test_data::record(rng, key, DIMS)
    };
    Command::Upsert((0..rows).map(|_| record(rng)).collect())
}

fn delete(rng: &mut TestRandom, keys: usize) -> Command {
    Command::Delete((0..keys).map(|_| test_data::key(rng, KEYS)).collect())
}

fn rows(records: &[Record]) -> Vec<StoredRow> {
    records.iter().map(|record| StoredRow::from_domain(record, &spec()).unwrap()).collect()
}

/// The expected content of the store.
#[derive(Clone, Debug, Default)]
struct Oracle(BTreeMap<Key, Record>);

impl Oracle {
    fn apply(&mut self, index: LogIndex, command: &Command) -> WriteCount {
        match command {
            Command::Upsert(records) => {
                let mut keys: Vec<&Key> = records.iter().map(|record| &record.key).collect();
                keys.sort();
                keys.dedup();
                let inserted = keys.iter().filter(|key| !self.0.contains_key(key)).count() as u64;
                for record in records {
                    self.0.insert(record.key.clone(), Record { version: index, ..record.clone() });
                }
                WriteCount { affected: keys.len() as u64, inserted }
            }
            Command::Patch(records) => {
                let with_vectors = records.iter().filter_map(|new| {
                    let mut vectors = self.0.get(&new.key)?.vectors.clone();
                    vectors.extend(new.vectors.clone());
                    vectors.retain(|_, vector| !is_removal(vector));
                    Some(Record { vectors, ..new.clone() })
                });
                self.apply(index, &Command::Upsert(with_vectors.collect()))
            }
            Command::Delete(keys) => {
                (keys.iter().filter(|key| self.0.remove(key).is_some()).count() as u64).into()
            }
        }
    }
}

fn apply(store: &Store, index: LogIndex, command: &Command) -> WriteCount {
    let result = match command {
        Command::Upsert(records) => store.upsert(index, rows(records)),
        Command::Patch(records) => apply_patch(store, index, records),
        Command::Delete(keys) => store.delete(index, keys).map(WriteCount::from),
    };
    let result = result.unwrap();
    store.publish(index);
    result
}

/// Checks that every kind of read on the view returns the oracle's content.
fn compare(view: &View, oracle: &Oracle, rng: &mut TestRandom) {
    assert_eq!(view.live(), oracle.0.len() as u64);
    compare_gets(view, oracle);
    compare_order(view, oracle, rng);
    compare_columns(view, oracle);
    let filter = CompiledFilter::new(&test_data::filter(rng, 2), &spec()).unwrap();
    compare_matching(view, oracle, &filter);
    let slice = CompiledFilter::Slice(flotilla_model::filter::KeySlice { index: 1, total: 3 });
    compare_matching(view, oracle, &CompiledFilter::Any(vec![slice, filter.clone()]));
    for vector in ["a", "b"] {
        compare_nearest(view, oracle, vector, None, rng);
        compare_nearest(view, oracle, vector, Some(&filter), rng);
    }
}

fn compare_gets(view: &View, oracle: &Oracle) {
    for n in 0..KEYS {
        let key = if n.is_multiple_of(2) { Key::Number(n as u64) } else { Key::Text(format!("key-{n}")) };
        let found = view.find(&key).unwrap();
        let Some(record) = oracle.0.get(&key) else {
            assert_eq!(found, None, "{key}");
            continue;
        };
        let (segment, row) = found.unwrap_or_else(|| panic!("{key} is missing at {}", view.at));
        let segment = view.segment(segment).unwrap();
        assert!(segment.is_live(row));
        assert_eq!(segment.key(row).unwrap(), key);
        assert_eq!(segment.version(row), record.version);
        assert_eq!(segment.payload(row).unwrap(), record.payload);
        assert_eq!(segment.expires_at_ms(row).unwrap(), record.expires_at_ms);
        let stored = crate::row::encode_expiring(&record.payload, record.expires_at_ms).unwrap();
        assert_eq!(segment.stored_without_values(row).unwrap().payload, stored);
        let row_of_record = StoredRow::from_domain(record, &spec()).unwrap();
        assert_eq!(segment.stored(row).unwrap(), row_of_record);
        assert_eq!(segment.stored_without_values(row).unwrap(), row_of_record.without_values());
        for name in ["a", "b"] {
            let actual = segment.vector(name, row).unwrap();
            let expected = record.vectors.get(name);
            assert_eq!(actual.is_some(), expected.is_some(), "{name} of {key}");
            let dense = |vector: Option<&Vector>| vector.and_then(Vector::dense).unwrap_or_default().to_vec();
            let pairs = dense(actual.as_ref()).into_iter().zip(dense(expected));
            pairs.for_each(|(a, b)| assert!((a - b).abs() < 1e-6, "{name} of {key}: {a} {b}"));
        }
    }
}

fn compare_columns(view: &View, oracle: &Oracle) {
    for segment in view.segments() {
        let Some(column) = segment.column("n").unwrap() else { continue };
        let rows: Vec<u32> = segment.live_rows().collect();
        let mut cells = vec![Vec::new(); rows.len()];
        column.read(&rows, &mut Default::default(), |position, cell| cells[position as usize].push(cell));
        let mut singles = Vec::new();
        if column.is_complete() && column.read_singles(&rows, &mut Default::default(), &mut singles) {
            assert_eq!(singles, cells.concat());
        }
        for (row, cells) in rows.into_iter().zip(cells).filter(|(row, _)| !column.is_unindexed(*row)) {
            let value = oracle.0[&segment.key(row).unwrap()].payload.get("n").and_then(|n| n.integer());
            assert_eq!(cells, Vec::from_iter(value.map(|n| crate::ColumnValue::Integer(n as i64))));
        }
    }
}

fn compare_order(view: &View, oracle: &Oracle, rng: &mut TestRandom) {
    let after = (!rng.one_in(3)).then(|| test_data::key(rng, KEYS));
    let mut all = Vec::new();
    for segment in view.segments() {
        let keys: Vec<(Key, u32)> = segment.by_key(after.as_ref()).map(Result::unwrap).collect();
        assert!(keys.is_sorted_by(|a, b| a.0 < b.0));
        assert!(keys.iter().all(|(key, row)| segment.key(*row).unwrap() == *key && segment.is_live(*row)));
        all.extend(keys.into_iter().map(|(key, _)| key));
    }
    all.sort();
    let expected = oracle.0.keys().filter(|key| after.as_ref().is_none_or(|after| *key > after));
    assert_eq!(all.iter().collect::<Vec<_>>(), expected.collect::<Vec<_>>());
}

fn matching(view: &View, filter: &CompiledFilter) -> Vec<FilterMatches> {
    view.segments().map(|segment| segment.matching(filter).unwrap()).collect()
}

fn compare_matching(view: &View, oracle: &Oracle, filter: &CompiledFilter) {
    let mut actual = Vec::new();
    for (segment, rows) in view.segments().zip(matching(view, filter)) {
        assert_eq!(rows.len(), segment.rows() as usize);
        assert!(rows.iter().all(|row| segment.is_live(row)));
        actual.extend(rows.iter().map(|row| segment.key(row).unwrap()));
    }
    actual.sort();
    let expected = oracle.0.values().filter(|record| matches(filter, record));
    assert_eq!(actual, expected.map(|record| record.key.clone()).collect::<Vec<_>>(), "{filter:?}");
}

fn matches(filter: &CompiledFilter, record: &Record) -> bool {
    filter.matches_record(&record.key, &record.payload, &|name| record.vectors.contains_key(name))
}

fn compare_nearest<'a>(
    view: &'a View,
    oracle: &Oracle,
    vector: &str,
    filter: Option<&CompiledFilter>,
    rng: &mut TestRandom,
) {
    let distance = if vector == "a" { Distance::Cosine } else { Distance::Euclidean };
    let query = rng.floats(if vector == "a" { DIMS } else { 2 });
    let stored = |values: &[f32]| match distance {
        Distance::Cosine => crate::vectors::normalized(values).0,
        _ => values.to_vec(),
    };
    let query = stored(&query);
    let passes = |record: &&Record| filter.is_none_or(|filter| matches(filter, record));
    let candidates =
        oracle.0.values().filter(passes).filter_map(|record| record.vectors.get(vector)?.dense());
    let mut expected: Vec<f32> = candidates.map(|values| distance.between(&query, &stored(values))).collect();
    expected.sort_by(f32::total_cmp);
    let limit = 1 + rng.below(30);
    expected.truncate(limit);
    let of = |segment: &'a dyn SegmentView| {
        segment.has_vector_layers(vector).then(|| VectorSource::of(segment, vector))
    };
    let layered: Vec<_> = view.segments().map(|segment| of(segment).transpose().unwrap()).collect();
    let mut sources = Vec::new();
    for (segment, layered) in view.segments().zip(&layered) {
        let rows = filter.map(|filter| segment.matching(filter).unwrap());
        match layered {
            Some(own) => sources.extend(
                own.iter().map(|source| (&*source.view, rows.as_ref().map(|rows| source.select(rows)))),
            ),
            None => sources.push((segment, rows)),
        }
    }
    for method in [Method::Exact, Method::Codes, Method::Graph { ef: 500 }] {
        let mut actual = Vec::new();
        for (segment, rows) in sources.iter().map(|(segment, rows)| (*segment, rows.as_ref())) {
            let request = NearestQuery {
                vector,
                query: &query,
                limit,
                method,
                // The error bounds of clusters are statistical, so only re-ranking all rows makes their
                // result exact.
                rerank_count: segment.clusters(vector).map(|_| segment.rows() as usize),
                rows,
                distance_max: f32::INFINITY,
                sums_squares: false,
            };
            let found = objects::reading(|| segment.nearest(&request, &mut Stats::default())).unwrap();
            assert!(found.is_sorted() && found.len() <= limit);
            assert!(found.iter().all(|n| segment.is_live(n.row)));
            assert!(found.iter().all(|n| rows.is_none_or(|rows| rows.contains(n.row))));
            actual.extend(found.iter().map(|n| n.distance));
        }
        actual.sort_by(f32::total_cmp);
        actual.truncate(limit);
        assert_eq!(actual.len(), expected.len(), "{vector} {method:?} {filter:?}");
        let mismatches = actual.iter().zip(&expected).filter(|(a, b)| (*a - *b).abs() > 1e-5).count();
        // With a candidate list larger than the segment, a graph search is exact.
        assert_eq!(mismatches, 0, "{vector} {method:?}: {actual:?} instead of {expected:?}");
    }
}
