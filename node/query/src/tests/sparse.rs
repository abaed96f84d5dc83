//! Compares searches by a sparse vector, and their inverse document frequencies, with a simple implementation
//! over all records.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_model::filter::{CompiledFilter, text};
use flotilla_model::fulltext::bm25;
use flotilla_model::record::{Key, Record, Vector};
use flotilla_model::schema::{CollectionSpec, Distance, IndexKind, VectorForm, VectorSpec};
use flotilla_storage::test_data::TestRandom;
use flotilla_storage::{InPlace, Options, SegmentView, Store, StoredRow, vectors};

use crate::{PartitionSearch, Statistics, search};

type Pairs = BTreeMap<u32, f32>;

/// Low indices are frequent, and few values cause many ties.
fn pairs(rng: &mut TestRandom) -> Pairs {
    let pairs = (0..1 + rng.below(8)).map(|_| {
        let range = 1 << rng.below(9);
        (rng.below(range) as u32, [-0.7, 0.3, 1.0, 1.0][rng.below(4)])
    });
    pairs.collect()
}

fn filter(rng: &mut TestRandom, spec: &CollectionSpec) -> Option<CompiledFilter> {
    let below = text::parse(&format!("n < {}", [1, 10, 150][rng.below(3)])).unwrap();
    rng.one_in(2).then(|| CompiledFilter::new(&below, spec).unwrap())
}

fn passing<'a>(
    records: &'a BTreeMap<Key, (Record, Pairs)>,
    filter: &Option<CompiledFilter>,
) -> Vec<(&'a Key, &'a Pairs)> {
    let passing = records.values().filter(|(record, pairs)| {
        !pairs.is_empty() && filter.as_ref().is_none_or(|filter| filter.matches(&record.key, &record.payload))
    });
    passing.map(|(record, pairs)| (&record.key, pairs)).collect()
}

fn exhaustive(searched: &[(&Key, &Pairs)], counted: &[(&Key, &Pairs)], mut query: Pairs) -> Vec<(f32, Key)> {
    for (index, value) in &mut query {
        let containing = counted.iter().filter(|(_, pairs)| pairs.contains_key(index)).count();
        *value *= bm25::weight(counted.len() as u64, containing as u64) as f32;
    }
    let hits = searched.iter().filter_map(|(key, pairs)| {
        let products = query.iter().filter_map(|(index, value)| Some(value * pairs.get(index)?));
        Some((-products.reduce(|a, b| a + b)?, (*key).clone()))
    });
    let mut hits: Vec<(f32, Key)> = hits.collect();
    hits.sort_by(|a, b| a.partial_cmp(b).unwrap());
    hits
}

#[test]
fn pruned_sparse_search_equals_exhaustive_scoring() {
    let vector =
        VectorSpec { form: VectorForm::Sparse, ..VectorSpec::new(0, Distance::Dot, IndexKind::Flat) };
    let spec = Arc::new(CollectionSpec {
        vectors: [("s".to_owned(), vector), ("t".to_owned(), vector)].into(),
        partitions: 1,
        ..Default::default()
    });
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = Store::open(dir.path(), spec.clone(), Options::default()).unwrap();
    let mut rng = TestRandom::new(1);
    let mut records = BTreeMap::new();
    // Later writes replace records of the first two, which are sealed. The last three patch them instead.
    for (index, step) in (1..).zip([1, 7, 31, 53, 5, 11, 13]) {
        let rows = (0..7_000_u64).rev().step_by(step).map(|key| {
            let pairs = if rng.one_in(6) { Pairs::new() } else { pairs(&mut rng) };
            let mut record = Record::new(key)
                .field("n", rng.below(300) as i64)
                .vector("t", Vector::Sparse(vec![(1, 1.0)]));
            if !pairs.is_empty() {
                record = record.vector("s", Vector::Sparse(pairs.clone().into_iter().collect()));
            }
            let row = StoredRow::from_domain(&record, &spec).unwrap();
            records.insert(record.key.clone(), (record, pairs));
            row
        });
        store.upsert_with(index, rows.collect(), (index > 4).then(|| InPlace::new(true)).as_ref()).unwrap();
        store.publish(index);
        if [1, 2, 5, 6].contains(&index) && store.freeze(index, Vec::new()) {
            store.seal().unwrap();
            while store.fold_patches(std::time::Duration::MAX, &Default::default()).unwrap() {}
        }
        let view = store.view();
        let segments: Vec<&dyn SegmentView> = view.segments().collect();
        for _ in 0..20 {
            let query = pairs(&mut rng);
            let counted = filter(&mut rng, &spec);
            let request = PartitionSearch {
                vector: "s".into(),
                query: vectors::query(&vector, &Vector::Sparse(query.clone().into_iter().collect())),
                filter: filter(&mut rng, &spec),
                statistics: Statistics::Local(counted.clone()),
                limit: 1 + rng.below(30),
                ..PartitionSearch::default()
            };
            let mut expected =
                exhaustive(&passing(&records, &request.filter), &passing(&records, &counted), query);
            expected.truncate(request.limit);
            let hits = search(&segments, &spec, &request).unwrap().hits;
            for hit in &hits {
                let segment = segments[hit.segment];
                assert_eq!(
                    (&hit.key, hit.version),
                    (&segment.key(hit.row).unwrap(), segment.version(hit.row))
                );
            }
            assert_eq!(
                hits.into_iter().map(|hit| (hit.distance, hit.key)).collect::<Vec<_>>(),
                expected,
                "{request:?}"
            );
        }
    }
}
