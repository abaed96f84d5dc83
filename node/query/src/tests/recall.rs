//! Measures the recall of planned searches over real stores: with filters of different selectivity and
//! correlation with the query, and after many deletions.

mod scans;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use flotilla_index::Progress;
use flotilla_model::filter::{Bounds, CompiledFilter, Filter};
use flotilla_model::record::{Key, Record, Value, Vector};
use flotilla_model::schema::{
    CollectionSpec, Datatype, Distance, FieldType, Hnsw, IndexKind, Quantization, VectorForm, VectorSpec,
};
use flotilla_storage::store::{Options, Store};
use flotilla_storage::test_data::TestRandom;
use flotilla_storage::{SegmentView, StoredRow, View};

use crate::{PartialHit, PartitionSearch, RecallGoal, SearchResult, search};

const DIMS: usize = 64;
const CLUSTERS: u64 = 60;
const QUERIES: u64 = 30;
const LIMIT: usize = 10;
const EF: usize = 100;

/// Returns a random vector near one of the centres.
fn vector(n: u64) -> Vec<f32> {
    let mut centre = TestRandom::new(n * 7_919 % CLUSTERS);
    let mut noise = TestRandom::new(n + 1_000_000);
    centre.floats(DIMS).iter().zip(noise.floats(DIMS)).map(|(centre, noise)| centre + 0.6 * noise).collect()
}

fn spec(index: IndexKind) -> Arc<CollectionSpec> {
    let vector = VectorSpec::new(DIMS as u32, Distance::Cosine, index);
    let fields = ["anywhere", "aside"].map(|name| (name.to_owned(), FieldType::Float));
    let vectors = [("v".to_owned(), vector)].into();
    Arc::new(CollectionSpec { name: "c".into(), vectors, fields: fields.into(), ..Default::default() })
}

fn graph(quantization: Option<Quantization>) -> IndexKind {
    let hnsw = Hnsw { m: 16, ef_construction: 80, ef_search: 100 };
    quantization.map_or(IndexKind::Hnsw(hnsw), |quantization| IndexKind::Quantized(hnsw, quantization))
}

/// The field `anywhere` is independent of the vector; `aside` is its first value.
fn record(n: u64) -> Record {
    let vector = vector(n);
    let anywhere = (n * 40_503 % 65_536) as f64 / 65_536.0;
    Record::new(n).field("anywhere", anywhere).field("aside", f64::from(vector[0])).vector("v", vector)
}

struct RecallFixture {
    store: Store,
    spec: Arc<CollectionSpec>,
    index: u64,
}

fn new_search(query: &[f32], filter: Option<&CompiledFilter>) -> PartitionSearch {
    let vector = "v".to_owned();
    let query = query.to_vec();
    let filter = filter.cloned();
    PartitionSearch { vector, query, filter, limit: LIMIT, ef: EF, ..PartitionSearch::default() }
}

impl RecallFixture {
    fn new(dir: &Path, index: IndexKind) -> RecallFixture {
        let spec = spec(index);
        let options = Options { seal_rows: 1 << 30, seal_bytes: 1 << 40, ..Options::default() };
        let (store, _) = Store::open(dir, spec.clone(), options).unwrap();
        RecallFixture { store, spec, index: 0 }
    }

    fn write(&mut self, keys: impl Iterator<Item = u64>) {
        let rows = keys.map(|n| StoredRow::from_domain(&record(n), &self.spec).unwrap());
        self.index += 1;
        self.store.upsert(self.index, rows.collect()).unwrap();
        self.store.publish(self.index);
    }

    fn delete(&mut self, keys: impl Iterator<Item = u64>) {
        self.index += 1;
        self.store.delete(self.index, &keys.map(Key::Number).collect::<Vec<_>>()).unwrap();
        self.store.publish(self.index);
    }

    fn settle(&self) {
        assert!(self.store.freeze(self.index, Vec::new()));
        while self.store.seal().unwrap().is_some() {}
        let progress = Progress::new();
        while self.store.build_graph(&progress).unwrap() || self.store.compact(&progress).unwrap() {}
        assert_eq!(self.store.status().unindexed_vectors, 0);
    }

    fn search_keys(&self, query: &[f32], filter: Option<&CompiledFilter>, exact: bool) -> Vec<Key> {
        let result = self.search(&PartitionSearch { exact, ..new_search(query, filter) });
        result.hits.into_iter().map(|hit| hit.key).collect()
    }

    fn search(&self, request: &PartitionSearch) -> SearchResult {
        let view: View = self.store.view();
        let segments: Vec<&dyn SegmentView> = view.segments().collect();
        search(&segments, &self.spec, request).unwrap()
    }

    /// Returns the fraction of the exact results that were found. Checks that the number of hits is the same.
    fn recall(&self, queries: &[Vec<f32>], filter: Option<&CompiledFilter>) -> f64 {
        let mut found = 0;
        let mut all = 0;
        for query in queries {
            let hits = self.search_keys(query, filter, false);
            let exact = self.search_keys(query, filter, true);
            assert_eq!(hits.len(), exact.len());
            found += exact.iter().filter(|key| hits.contains(key)).count();
            all += exact.len();
        }
        found as f64 / f64::from(all.max(1) as u32)
    }

    fn below(&self, field: &str, bound: f64) -> CompiledFilter {
        let bounds = Bounds { lt: Some(Value::Float(bound)), ..Bounds::default() };
        CompiledFilter::new(&Filter::Range(field.into(), bounds), &self.spec).unwrap()
    }
}

/// Returns queries distributed like the records, sorted by their first value and cut to this range in
/// thousandths.
fn queries(thousandths: std::ops::Range<usize>) -> Vec<Vec<f32>> {
    let mut all: Vec<Vec<f32>> = (0..QUERIES * 4).map(|n| vector(500_000 + n)).collect();
    all.sort_by(|a, b| a[0].total_cmp(&b[0]));
    let position = |value: usize| all.len() * value / 1_000;
    all[position(thousandths.start)..position(thousandths.end)].to_vec()
}

#[test]
#[ignore = "slow"]
fn filtered_search_has_high_recall() {
    const ROWS: u64 = 8_000;
    let mut aside: Vec<f64> = (0..ROWS).map(|n| f64::from(vector(n)[0])).collect();
    aside.sort_by(f64::total_cmp);
    let quantizations = [Quantization::Scalar, Quantization::Binary, Quantization::Product];
    for quantization in [None].into_iter().chain(quantizations.map(Some)) {
        let dir = tempfile::tempdir().unwrap();
        let mut fixture = RecallFixture::new(dir.path(), graph(quantization));
        fixture.write(0..ROWS);
        fixture.settle();
        for share in [0.5, 0.1, 0.01, 0.001] {
            let aside_bound = aside[(share * ROWS as f64) as usize];
            for (description, field, bound, queries) in [
                ("anywhere", "anywhere", share, queries(0..250)),
                ("near the query", "aside", aside_bound, queries(0..250)),
                ("far from the query", "aside", aside_bound, queries(750..1_000)),
            ] {
                let filter = fixture.below(field, bound);
                let recall = fixture.recall(&queries, Some(&filter));
                assert!(recall >= 0.95, "{quantization:?}, {share} of the records, {description}: {recall}");
                let double_negated = CompiledFilter::All(vec![
                    filter.clone(),
                    CompiledFilter::Not(CompiledFilter::Not(filter.clone().into()).into()),
                ]);
                let [one, other] = [&filter, &double_negated]
                    .map(|filter| fixture.search_keys(&queries[0], Some(filter), false));
                assert_eq!(one, other, "{quantization:?}, {share} of the records, {description}");
            }
        }
    }
}

#[test]
fn graph_changes_to_a_scan_early_if_near_rows_fail_the_filter() {
    const ROWS: u64 = 12_000;
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = RecallFixture::new(dir.path(), graph(Some(Quantization::Scalar)));
    // Two clusters, with 40 % and 60 % of the records.
    let keys = (0..ROWS).map(|n| n * CLUSTERS + u64::from(n % 5 > 1));
    fixture.write(keys.clone());
    fixture.settle();
    let far_keys = Filter::Keys(keys.filter(|key| key % CLUSTERS == 1).map(Key::Number).collect());
    let filter = CompiledFilter::new(&far_keys, &fixture.spec).unwrap();
    let request = PartitionSearch { ef: 24, ..new_search(&vector(ROWS * CLUSTERS), Some(&filter)) };
    let result = fixture.search(&request);
    assert_eq!(result.plan.step_names(), "filtered_graph");
    assert!((ROWS..ROWS + 12).contains(&result.plan.visited), "few vertices, and a scan: {:?}", result.plan);
    let exact = fixture.search_keys(&request.query, Some(&filter), true);
    assert!(result.hits.iter().filter(|hit| exact.contains(&hit.key)).count() >= LIMIT - 1);
}

/// The records form 6 large clusters of random vectors, which are hard for quantized codes: with 1 or 2
/// candidates per hit, the recall of binary and product codes is 0.2 to 0.3 lower than with 10.
#[test]
#[ignore = "slow"]
fn default_search_reaches_the_target_recall_at_every_limit() {
    let queries: Vec<Vec<f32>> = (0..QUERIES).map(|n| vector(600_000 + n * 10)).collect();
    let quantizations = [Quantization::Scalar, Quantization::Binary, Quantization::Product];
    for quantization in [None].into_iter().chain(quantizations.map(Some)) {
        let dir = tempfile::tempdir().unwrap();
        let index = graph(quantization);
        let mut fixture = RecallFixture::new(dir.path(), index);
        fixture.write((0..6_000).map(|n| n * 10));
        fixture.settle();
        let recalls = [10, 50, 100].map(|limit| {
            let recall_goal = RecallGoal::Collection;
            let mut found = 0;
            for query in &queries {
                let request = PartitionSearch { limit, recall_goal, ..new_search(query, None) };
                let hits = fixture.search(&request).hits;
                let exact = fixture.search(&PartitionSearch { exact: true, ..request }).hits;
                assert_eq!((hits.len(), exact.len()), (limit, limit));
                found += exact.iter().filter(|hit| hits.iter().any(|other| other.key == hit.key)).count();
            }
            found as f64 / (queries.len() * limit) as f64
        });
        assert!(recalls.iter().all(|recall| *recall >= 0.97), "{quantization:?}: {recalls:?}");
    }
}

/// After half of the records were deleted and as many inserted, the recall must be that of a newly built
/// graph.
#[test]
fn recall_survives_deletes_and_inserts() {
    const ROWS: u64 = 4_000;
    for quantization in [None, Some(Quantization::Scalar)] {
        let [old, new] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let mut updated = RecallFixture::new(old.path(), graph(quantization));
        updated.write(0..ROWS);
        updated.settle();
        updated.delete((0..ROWS).filter(|n| n % 2 == 0));
        let queries = queries(0..1_000);
        let after_delete = updated.recall(&queries, None);
        updated.write(ROWS..ROWS * 3 / 2);
        let after_write = updated.recall(&queries, None);
        updated.settle();
        let settled = updated.recall(&queries, None);

        let mut fresh = RecallFixture::new(new.path(), graph(quantization));
        fresh.write((0..ROWS).filter(|n| n % 2 == 1).chain(ROWS..ROWS * 3 / 2));
        fresh.settle();
        let recall_min = fresh.recall(&queries, None) - 0.01;
        for (step, recall) in [("deleted", after_delete), ("written", after_write), ("settled", settled)] {
            assert!(
                recall >= recall_min,
                "{quantization:?}: recall {recall} after half {step}, not {recall_min}"
            );
        }
    }
}

/// Returns the recall of searches over all fixtures, which each contain one partition, and the number of
/// computed distances.
fn measure_partitions(fixtures: &[RecallFixture], queries: &[Vec<f32>]) -> (f64, u64) {
    let mut found = 0;
    let mut distances = 0;
    for query in queries {
        let [approximate, exact] = [false, true].map(|exact| {
            let request = PartitionSearch { exact, ..new_search(query, None) };
            let results = fixtures.iter().map(|fixture| fixture.search(&request));
            let mut hits: Vec<PartialHit> = Vec::new();
            let mut computed = 0_u64;
            for result in results {
                computed += result.plan.distances;
                hits.extend(result.hits);
            }
            hits.sort();
            hits.truncate(LIMIT);
            (hits, computed)
        });
        distances += approximate.1;
        let is_found = |hit: &&PartialHit| approximate.0.iter().any(|other| other.key == hit.key);
        found += exact.0.iter().filter(is_found).count();
    }
    (found as f64 / (queries.len() * LIMIT) as f64, distances)
}

#[test]
#[ignore = "slow"]
fn partitions_share_the_candidates() {
    let queries: Vec<Vec<f32>> = (0..QUERIES * 4).map(|n| vector(600_000 + n * 10)).collect();
    let [one, four, sixteen] = [1, 4, 16].map(|partitions: u64| {
        let dirs: Vec<tempfile::TempDir> = (0..partitions).map(|_| tempfile::tempdir().unwrap()).collect();
        let open = |(partition, dir): (u64, &tempfile::TempDir)| {
            let mut fixture = RecallFixture::new(dir.path(), graph(Some(Quantization::Scalar)));
            // Few large clusters, in which a graph search misses some records.
            let keys = (0..32_000).filter(|n| ((n * 2_654_435_761) >> 16) % partitions == partition);
            fixture.write(keys.map(|n| n * 10));
            fixture.settle();
            fixture.spec =
                Arc::new(CollectionSpec { partitions: partitions as u32, ..(*fixture.spec).clone() });
            fixture
        };
        let fixtures: Vec<RecallFixture> = (0..).zip(&dirs).map(open).collect();
        measure_partitions(&fixtures, &queries)
    });
    println!("recall and distances with 1, 4 and 16 partitions: {one:?} {four:?} {sixteen:?}");
    for ((recall, distances), ratio_max) in [(four, 3.0), (sixteen, 7.0)] {
        assert!(recall >= one.0 - 0.005, "recall {recall} instead of {}", one.0);
        assert!(distances as f64 <= one.1 as f64 * ratio_max, "{distances} distances instead of {}", one.1);
    }
}

#[test]
fn batch_returns_the_results_of_single_searches() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = RecallFixture::new(dir.path(), graph(Some(Quantization::Scalar)));
    fixture.write(0..8_000);
    fixture.settle();
    fixture.write(8_000..8_100);
    let filter = fixture.below("anywhere", 0.5);
    let searches = queries(0..100).into_iter().enumerate().map(|(n, query)| PartitionSearch {
        limit: n,
        ef: 10 + n,
        exact: n % 4 == 3,
        excluded: if n == 4 { vec![Key::Number(1)] } else { Vec::new() },
        ..new_search(&query, (n % 5 == 3).then_some(&filter))
    });
    let searches: Vec<PartitionSearch> = searches.collect();
    for deleted in [0..0, 0..50] {
        fixture.delete(deleted);
        let view = fixture.store.view();
        let segments: Vec<&dyn SegmentView> = view.segments().collect();
        let batch: Vec<&PartitionSearch> = searches.iter().collect();
        // Repeated filters have other plans than new ones.
        searches.iter().for_each(|search| drop(fixture.search(search)));
        let results =
            crate::search_batch(&segments, &fixture.spec, &batch, &flotilla_index::Processor).unwrap();
        assert_eq!(results[1].plan.step_names(), "graph,exact");
        assert_eq!(results, searches.iter().map(|search| fixture.search(search)).collect::<Vec<_>>());
    }
}

#[test]
fn batch_in_clusters_returns_the_results_of_single_searches() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut fixtures =
        dirs.each_ref().map(|dir| RecallFixture::new(dir.path(), graph(Some(Quantization::Binary))));
    // A selective filter scans the codes of the smaller segment, so the plans have different indexes.
    for (fixture, keys) in fixtures.iter_mut().zip([0..2_000, 2_000..22_000]) {
        fixture.write(keys);
        fixture.settle();
    }
    let filters = [0.9, 0.3, 0.01].map(|share| fixtures[0].below("anywhere", share));
    let searches = queries(0..100).into_iter().enumerate().map(|(n, query)| PartitionSearch {
        limit: 1 + n,
        ef: 16,
        ..new_search(&query, filters.get(n % 5))
    });
    let searches: Vec<PartitionSearch> = searches.collect();
    let views = fixtures.each_ref().map(|fixture| fixture.store.view());
    let segments: Vec<&dyn SegmentView> = views.iter().flat_map(View::segments).collect();
    let spec = &fixtures[0].spec;
    let alone = || Vec::from_iter(searches.iter().map(|request| search(&segments, spec, request).unwrap()));
    // Repeated filters have other plans than new ones.
    drop(alone());
    let expected = alone();
    let batch: Vec<&PartitionSearch> = searches.iter().collect();
    let results = crate::search_batch(&segments, spec, &batch, &flotilla_index::Processor).unwrap();
    assert_eq!(results, expected);
    let plans: BTreeSet<String> = results.iter().map(|result| result.plan.step_names()).collect();
    assert_eq!(Vec::from_iter(plans), ["clusters,clusters", "codes,clusters", "exact,codes"]);
}

#[test]
fn target_recall_is_reached() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = RecallFixture::new(dir.path(), graph(Some(Quantization::Scalar)));
    fixture.write(0..6_000);
    fixture.settle();
    fixture.write(6_000..6_500);
    let queries = queries(0..1_000);
    let mut last = 0;
    for target in [0.5, 0.9, 0.99, 1.0] {
        let mut found = 0;
        let mut ef = 0;
        for query in &queries {
            let target_recall = Some(target);
            let request = PartitionSearch { ef: 1, target_recall, ..new_search(query, None) };
            let view = fixture.store.view();
            let segments: Vec<&dyn SegmentView> = view.segments().collect();
            let result = search(&segments, &fixture.spec, &request).unwrap();
            let exact = fixture.search_keys(query, None, true);
            found += result.hits.iter().filter(|hit| exact.contains(&hit.key)).count();
            ef = result.plan.ef();
        }
        let recall = found as f32 / (queries.len() * LIMIT) as f32;
        assert!(recall >= target - 0.02, "target {target}: recall {recall} with ef {ef}");
        assert!(ef >= last || ef == 0, "target {target}: ef {ef} after {last}");
        last = ef;
    }
}

/// Records with several vectors each, indexed in one graph.
#[test]
fn multi_vector_search_has_high_recall() {
    const RECORDS: u64 = 2_400;
    let several = |n: u64, count: u64| -> Vec<Vec<f32>> {
        (0..count).map(|member| vector((n * 13 + member * member * 7) % 600 + n * 10_000)).collect()
    };
    for quantization in [None, Some(Quantization::Scalar)] {
        let index = graph(quantization);
        let tokens = VectorSpec {
            form: VectorForm::Multi(Datatype::F32),
            ..VectorSpec::new(DIMS as u32, Distance::Dot, index)
        };
        let spec = CollectionSpec { vectors: [("v".to_owned(), tokens)].into(), ..(*spec(index)).clone() };
        let spec = Arc::new(spec);
        let dir = tempfile::tempdir().unwrap();
        let options = Options { seal_rows: 1 << 30, seal_bytes: 1 << 40, ..Options::default() };
        let (store, _) = Store::open(dir.path(), spec.clone(), options).unwrap();
        let mut fixture = RecallFixture { store, spec, index: 1 };
        let record = |n: u64| {
            let record = Record::new(n).field("anywhere", (n % 100) as f64 / 100.0);
            record.vector("v", Vector::Multi(several(n, 3 + n % 5)))
        };
        let rows = (0..RECORDS).map(|n| StoredRow::from_domain(&record(n), &fixture.spec).unwrap());
        fixture.store.upsert(1, rows.collect()).unwrap();
        fixture.delete((0..RECORDS).filter(|n| n % 7 == 0));
        fixture.settle();
        let most = fixture.below("anywhere", 0.95);
        for (filter, expected_plan) in [(None, "graph"), (Some(&most), "filtered_graph")] {
            let mut found = 0;
            let mut all = 0;
            for n in 0..QUERIES {
                let query = several(RECORDS + n, 4).concat();
                let request = new_search(&query, filter);
                let view = fixture.store.view();
                let segments: Vec<&dyn SegmentView> = view.segments().collect();
                let result = search(&segments, &fixture.spec, &request).unwrap();
                let exact =
                    search(&segments, &fixture.spec, &PartitionSearch { exact: true, ..request }).unwrap();
                assert_eq!(
                    (result.plan.step_names(), exact.plan.step_names()),
                    (expected_plan.to_owned(), "exact".to_owned())
                );
                assert!(result.plan.distances * 2 < exact.plan.distances, "{:?}", result.plan);
                let keys: Vec<Key> = result.hits.into_iter().map(|hit| hit.key).collect();
                found += exact.hits.iter().filter(|hit| keys.contains(&hit.key)).count();
                all += exact.hits.len();
            }
            assert!(found * 10 >= all * 9, "{quantization:?} {expected_plan}: {found} of {all}");
        }
    }
}

/// The best records are moderately similar to all vectors of the query, so the nearest vectors of each miss
/// half of them.
#[test]
#[ignore = "slow"]
fn multivectors_with_unrelated_members_reach_the_target() {
    let members =
        |n: u64| -> Vec<Vec<f32>> { (0..4).map(|i| TestRandom::new(4 * n + i).floats(8)).collect() };
    for quantization in [None, Some(Quantization::Binary)] {
        let index = graph(quantization);
        let tokens = VectorSpec {
            form: VectorForm::Multi(Datatype::F32),
            ..VectorSpec::new(8, Distance::Cosine, index)
        };
        let spec =
            Arc::new(CollectionSpec { vectors: [("v".to_owned(), tokens)].into(), ..(*spec(index)).clone() });
        let dir = tempfile::tempdir().unwrap();
        let options = Options { seal_rows: 1 << 30, seal_bytes: 1 << 40, ..Options::default() };
        let (store, _) = Store::open(dir.path(), spec.clone(), options).unwrap();
        let fixture = RecallFixture { store, spec, index: 1 };
        let records = (0..3_000).map(|n| Record::new(n).vector("v", Vector::Multi(members(n))));
        let rows = records.map(|record| StoredRow::from_domain(&record, &fixture.spec).unwrap());
        fixture.store.upsert(1, rows.collect()).unwrap();
        fixture.store.publish(1);
        fixture.settle();
        let view = fixture.store.view();
        let segments: Vec<&dyn SegmentView> = view.segments().collect();
        let run = |request: &PartitionSearch| search(&segments, &fixture.spec, request).unwrap();
        let mut found = [0; 3];
        for n in 0..QUERIES {
            let fixed = PartitionSearch { ef: 40, ..new_search(&members(10_000 + n).concat(), None) };
            let exact = run(&PartitionSearch { exact: true, ..fixed.clone() }).hits;
            let default = PartitionSearch { recall_goal: RecallGoal::Collection, ..fixed.clone() };
            let low_target = PartitionSearch { target_recall: Some(0.8), ..fixed.clone() };
            for (found, request) in found.iter_mut().zip([&fixed, &default, &low_target]) {
                let hits = run(request).hits;
                *found += exact.iter().filter(|hit| hits.iter().any(|other| other.key == hit.key)).count();
            }
        }
        assert!(found[0] < 240 && found[1] >= 294 && found[2] >= 240, "{quantization:?}: {found:?} of 300");
        let one_vector = new_search(&members(9_999)[0], None);
        let plan = run(&PartitionSearch { recall_goal: RecallGoal::Collection, ..one_vector }).plan;
        assert_ne!(plan.step_names(), "exact", "a query with one vector needs no wider search");
    }
}

#[test]
fn partitions_are_searched_together_for_their_share() {
    for quantization in [Quantization::Scalar, Quantization::Binary] {
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let mut fixtures =
            dirs.each_ref().map(|dir| RecallFixture::new(dir.path(), graph(Some(quantization))));
        for (start, fixture) in (0..).step_by(3_100).zip(&mut fixtures) {
            fixture.write(start..start + 3_000);
            fixture.settle();
            fixture.write(start + 3_000..start + 3_100);
            fixture.delete(start..start + 200);
        }
        let views = fixtures.each_ref().map(|fixture| fixture.store.view());
        let segments: Vec<&dyn SegmentView> = views.iter().flat_map(View::segments).collect();
        let spec = CollectionSpec { partitions: 6, ..(*fixtures[0].spec).clone() };
        let queries = queries(750..1_000);
        for filter in [None, Some(fixtures[0].below("anywhere", 0.2)), Some(fixtures[0].below("aside", 0.0))]
        {
            let mut found = 0;
            for query in &queries {
                let request = PartitionSearch {
                    limit: 100,
                    is_share: true,
                    other_partitions: 2,
                    recall_goal: RecallGoal::Collection,
                    ..new_search(query, filter.as_ref())
                };
                let result = search(&segments, &spec, &request).unwrap();
                assert_eq!((result.hits.len(), result.last_hit.as_ref()), (67, result.hits.last()));
                let exact = search(&segments, &spec, &PartitionSearch { exact: true, ..request }).unwrap();
                found += exact.hits[..50]
                    .iter()
                    .filter(|hit| result.hits.iter().any(|other| other.key == hit.key))
                    .count();
                let parts = [0..2, 2..4, 4..6].map(|segments| result.of_partition(segments));
                assert_eq!(parts.iter().map(|part| part.hits.len()).sum::<usize>(), 67);
                assert_eq!(parts.iter().map(|part| part.plan.visited).sum::<u64>(), result.plan.visited);
                for hit in &parts[1].hits {
                    assert_eq!(views[1].segment(hit.segment).unwrap().key(hit.row).unwrap(), hit.key);
                }
            }
            assert!(found >= queries.len() * 49, "{quantization:?} {filter:?}: {found}");
        }
    }
}

#[test]
fn search_of_clusters_changes_to_codes_if_the_near_lists_have_no_match() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = RecallFixture::new(dir.path(), graph(Some(Quantization::Binary)));
    fixture.write(0..20_000);
    fixture.settle();
    let query = vector(500_000);
    let all =
        fixture.search(&PartitionSearch { limit: 20_000, exact: true, ..new_search(&query, None) }).hits;
    for (accepted, plan) in [(&all[..7_000], "clusters"), (&all[13_000..], "codes")] {
        let keys = Filter::Keys(accepted.iter().map(|hit| hit.key.clone()).collect());
        let filter = CompiledFilter::new(&keys, &fixture.spec).unwrap();
        let result = fixture.search(&PartitionSearch { ef: 50, ..new_search(&query, Some(&filter)) });
        assert_eq!((result.plan.step_names().as_str(), result.hits.len()), (plan, LIMIT));
        assert_eq!(result.hits[0].key, accepted[0].key);
    }
}

#[test]
fn tight_threshold_keeps_the_equal_record() {
    for quantization in [Quantization::Scalar, Quantization::Binary] {
        let dir = tempfile::tempdir().unwrap();
        let mut fixture = RecallFixture::new(dir.path(), graph(Some(quantization)));
        fixture.write(0..3_000);
        fixture.settle();
        for n in 0..500 {
            let request = PartitionSearch { max_distance: Some(1e-5), ..new_search(&vector(n), None) };
            assert_eq!(fixture.search(&request).hits.len(), 1, "{quantization:?}, {n}");
        }
    }
}
