//! Compares searches of records with passages to a scan of their vectors, in each kind of segment.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_index::Progress;
use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::record::{Key, PassageVector, Record, Vector};
use flotilla_model::schema::{
    CollectionSpec, Datatype, Distance, Hnsw, IndexKind, Quantization, VectorForm, VectorSpec,
};
use flotilla_storage::store::{Options, Store};
use flotilla_storage::test_data::TestRandom;
use flotilla_storage::{SegmentView, StoredRow};

use crate::{PartitionSearch, search};

const DIMS: usize = 64;
const LIMIT: usize = 10;

/// The passages of a record are near each other, so that one record can fill a search of the index.
fn record(n: u64) -> Record {
    let mut random = TestRandom::new(n + 100);
    let centre = moved(&TestRandom::new(n % 20).floats(DIMS), &mut random);
    let record = Record::new(n).field("kept", !n.is_multiple_of(3));
    match [0, 1, 2, 3, 5, 8, 60][n as usize % 7] {
        0 => record,
        1 => record.vector("v", centre),
        count => {
            let passages = (0..count)
                .map(|at| PassageVector { span: [at, at + 1], values: moved(&centre, &mut random) });
            record.vector("v", Vector::Passages(passages.collect()))
        }
    }
}

fn moved(vector: &[f32], random: &mut TestRandom) -> Vec<f32> {
    vector.iter().zip(random.floats(DIMS)).map(|(value, noise)| value + 0.4 * noise).collect()
}

fn nearest<'a>(records: impl Iterator<Item = &'a Record>, query: &[f32]) -> Vec<Key> {
    let mut passages = Vec::new();
    for record in records {
        for passage in record.vectors.values().cloned().flat_map(Vector::into_passages) {
            let distance: f32 = passage.values.iter().zip(query).map(|(a, b)| (a - b) * (a - b)).sum();
            passages.push((distance, &record.key));
        }
    }
    passages.sort_by(|a, b| a.0.total_cmp(&b.0));
    let mut seen = BTreeSet::new();
    passages
        .into_iter()
        .filter(|(_, key)| seen.insert(*key))
        .map(|(_, key)| key.clone())
        .take(LIMIT)
        .collect()
}

/// Returns the names of the plans.
fn check(store: &Store, records: &[Record]) -> BTreeSet<&'static str> {
    let spec = store.spec();
    let view = store.view();
    let segments: Vec<&dyn SegmentView> = view.segments().collect();
    for record in records {
        let stored =
            segments.iter().find_map(|segment| Some(segment.stored(segment.find(&record.key).unwrap()?)));
        assert_eq!(stored.unwrap().unwrap().to_domain(&spec, 0).as_ref(), Some(record));
    }
    let filter = CompiledFilter::new(&Filter::Equal("kept".into(), true.into()), &spec).unwrap();
    let mut plans = BTreeSet::new();
    let mut missed = 0;
    for n in 0..20 {
        let query = moved(&TestRandom::new(n).floats(DIMS), &mut TestRandom::new(n + 50));
        let filter = (n % 2 == 1).then(|| filter.clone());
        let accepted =
            records.iter().filter(|record| filter.is_none() || record.payload["kept"] == true.into());
        let expected = nearest(accepted, &query);
        let request =
            PartitionSearch { vector: "v".into(), query, filter, limit: LIMIT, ef: 60, ..Default::default() };
        let exact = search(&segments, &spec, &PartitionSearch { exact: true, ..request.clone() }).unwrap();
        assert!(exact.hits.iter().map(|hit| &hit.key).eq(&expected));
        let result = search(&segments, &spec, &request).unwrap();
        let keys: BTreeSet<_> = result.hits.iter().map(|hit| &hit.key).collect();
        assert_eq!(keys.len(), LIMIT);
        missed += expected.iter().filter(|key| !keys.contains(key)).count();
        plans.extend(result.plan.steps.iter().map(|step| step.name()));
    }
    assert!(missed <= 6, "{missed} of 200 with {plans:?}");
    plans
}

#[test]
fn nearest_passage_ranks_its_record() {
    for (quantization, plan) in [(Quantization::Scalar, "graph"), (Quantization::Binary, "clusters")] {
        let index = IndexKind::Quantized(Hnsw { ef_construction: 60, ..Hnsw::default() }, quantization);
        let form = VectorForm::Passages(Datatype::F32);
        let vector = VectorSpec { dims: DIMS as u32, distance: Distance::Euclidean, index, form };
        let spec = Arc::new(CollectionSpec { vectors: [("v".into(), vector)].into(), ..Default::default() });
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = Store::open(dir.path(), spec.clone(), Options::default()).unwrap();
        let mut records: Vec<Record> = (0..600).map(record).collect();
        for (end, index) in [(300, 1), (600, 2)] {
            let rows =
                records[end - 300..end].iter().map(|record| StoredRow::from_domain(record, &spec).unwrap());
            store.upsert(index, rows.collect()).unwrap();
            store.publish(index);
            assert!(check(&store, &records[..end]).contains("codes"));
            assert!(store.freeze(index, Vec::new()));
            while store.seal().unwrap().is_some() {}
        }
        let progress = Progress::new();
        while store.compact(&progress).unwrap() || store.build_graph(&progress).unwrap() {}
        assert!(check(&store, &records).contains(plan));
        let deleted: Vec<Key> = records.drain(..100).map(|record| record.key).collect();
        store.delete(3, &deleted).unwrap();
        store.publish(3);
        assert!(check(&store, &records).contains(plan));
    }
}
