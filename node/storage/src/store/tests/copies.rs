//! Tests that many records with equal vectors do not hide other records from a search.

use flotilla_model::schema::{
    Datatype, Distance, Hnsw, IndexKind, Lsh, Quantization, VectorForm, VectorSpec,
};

use super::*;
use crate::vectors;

/// Number of records without copies.
const OTHERS: u64 = 400;
/// Key of the first copy.
const COPIES: u64 = 1_000_000;
const QUERIES: u64 = 60;

/// Returns a collection with a vector for each kind of index.
fn spec() -> Arc<CollectionSpec> {
    let hnsw = Hnsw { m: 8, ef_construction: 60, ef_search: 60 };
    let dense = |dims, distance| VectorSpec::new(dims, distance, IndexKind::Hnsw(hnsw));
    let form = |form, dims, distance| VectorSpec { form, ..dense(dims, distance) };
    let quantized =
        |quantization| VectorSpec::new(64, Distance::Cosine, IndexKind::Quantized(hnsw, quantization));
    let vectors = [
        ("binary", quantized(Quantization::Binary)),
        ("bit", form(VectorForm::Dense(Datatype::Bit), 64, Distance::Hamming)),
        ("byte", form(VectorForm::Dense(Datatype::I8), 8, Distance::Euclidean)),
        ("cosine", dense(8, Distance::Cosine)),
        ("dot", dense(8, Distance::Dot)),
        ("euclidean", dense(8, Distance::Euclidean)),
        ("half", form(VectorForm::Dense(Datatype::F16), 8, Distance::Cosine)),
        ("lsh", VectorSpec::new(8, Distance::Cosine, IndexKind::Lsh(Lsh { coarse: 6, ..Lsh::default() }))),
        ("manhattan", dense(8, Distance::Manhattan)),
        ("multi", form(VectorForm::Multi(Datatype::F32), 8, Distance::Cosine)),
        ("product", quantized(Quantization::Product)),
        ("scalar", quantized(Quantization::Scalar)),
        (
            "sparse",
            VectorSpec { form: VectorForm::Sparse, ..VectorSpec::new(0, Distance::Dot, IndexKind::Flat) },
        ),
    ];
    let vectors = vectors.map(|(name, vector)| (name.to_owned(), vector)).into();
    Arc::new(CollectionSpec { name: "c".into(), vectors, partitions: 1, ..Default::default() })
}

fn vector(rng: &mut TestRandom, spec: &VectorSpec) -> Vector {
    let dims = spec.dims as usize;
    match spec.form {
        VectorForm::Sparse => {
            let mut pairs = vec![(0, 1.0)];
            for index in 1..20 {
                if rng.one_in(3) {
                    pairs.push((index, 1.5 + rng.floats(1)[0]));
                }
            }
            Vector::Sparse(pairs)
        }
        VectorForm::Multi(_) => Vector::Multi((0..3).map(|_| rng.floats(dims)).collect()),
        VectorForm::Dense(datatype) | VectorForm::Passages(datatype) => {
            let component = |value: f32| match datatype {
                Datatype::Bit => f32::from(u8::from(value > 0.0)),
                Datatype::I8 => (value * 127.0).round(),
                Datatype::F16 | Datatype::F32 => value,
            };
            Vector::Dense(rng.floats(dims).into_iter().map(component).collect())
        }
    }
}

/// Returns a record. All copies have the vectors of the record 0.
fn record(key: u64, spec: &CollectionSpec) -> Record {
    let mut rng = TestRandom::new(if key < COPIES { key } else { 0 });
    spec.vectors
        .iter()
        .fold(Record::new(key), |record, (name, shape)| record.vector(name, vector(&mut rng, shape)))
}

fn upsert(store: &Store, index: LogIndex, keys: &[u64]) {
    let spec = spec();
    let rows = keys.iter().map(|key| StoredRow::from_domain(&record(*key, &spec), &spec).unwrap()).collect();
    store.upsert(index, rows).unwrap();
    store.publish(index);
}

fn build_all(store: &Store) {
    let progress = Progress::new();
    while store.build_graph(&progress).unwrap() || store.compact(&progress).unwrap() {}
}

/// Returns the keys and distances of the 10 nearest records.
fn nearest(view: &View, name: &str, query: &[f32], method: Method) -> Vec<(f32, Key)> {
    let mut found = Vec::new();
    for segment in view.segments() {
        let request = NearestQuery {
            vector: name,
            query,
            limit: 10,
            method,
            rerank_count: None,
            rows: None,
            distance_max: f32::INFINITY,
            sums_squares: false,
        };
        let neighbors = segment.nearest(&request, &mut Stats::default()).unwrap();
        found.extend(neighbors.iter().map(|n| (n.distance, segment.key(n.row).unwrap())));
    }
    found.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
    found.truncate(10);
    found
}

/// For each vector and method: of the 10 nearest records, the fraction of those without copies that a search
/// finds.
fn recalls(view: &View) -> Vec<(String, f64)> {
    let spec = spec();
    let mut recalls = Vec::new();
    for (name, shape) in &spec.vectors {
        // Without quantized codes, `Method::Codes` compares all vectors.
        let has_codes = matches!(shape.index, IndexKind::Quantized(..));
        let methods = if has_codes {
            &[Method::Graph { ef: 100 }, Method::Codes][..]
        } else {
            &[Method::Graph { ef: 100 }]
        };
        let mut hits = vec![0; methods.len()];
        let mut total = 0;
        for query in 0..QUERIES {
            // Every other query is a stored vector.
            let seed = if query % 2 == 0 { 1 + query * 6 } else { 500_000 + query };
            let query = &record(seed, &spec).vectors[name];
            let (words, _) = vectors::pack(shape, query);
            let expected = nearest(view, name, &words, Method::Exact);
            let furthest = expected[9].0 + 1e-5;
            let count = |found: &[(f32, Key)]| {
                let is_other = |key: &Key| matches!(key, Key::Number(1..COPIES));
                found.iter().filter(|(distance, key)| *distance <= furthest && is_other(key)).count()
            };
            total += count(&expected);
            for (method, hits) in methods.iter().zip(&mut hits) {
                let found = nearest(view, name, &words, *method);
                assert_eq!(found.len(), 10);
                *hits += count(&found).min(count(&expected));
            }
        }
        let recall = |(method, hits)| (format!("{name} {method:?}"), f64::from(hits as u32) / total as f64);
        recalls.extend(methods.iter().zip(hits).map(recall));
    }
    recalls
}

/// Writes the records with this many copies, and returns the recalls in different states of the store.
fn recalls_with_copies(copies: u64) -> Vec<(String, f64)> {
    let dir = tempfile::tempdir().unwrap();
    let options =
        Options { graph_rows_min: 25, index_threads: 1, fan_in: 2, segments_max: 1, ..Options::default() };
    let (store, _) = Store::open(dir.path(), spec(), options).unwrap();
    let mut keys: Vec<u64> = (0..OTHERS).chain(COPIES..COPIES + copies).collect();
    let mut rng = TestRandom::new(3);
    (1..keys.len()).for_each(|i| keys.swap(i, rng.below(i + 1)));
    let (sealed, growing) = keys.split_at(keys.len() * 3 / 4);
    upsert(&store, 1, sealed);
    assert!(store.freeze(1, Vec::new()));
    store.seal().unwrap();
    build_all(&store);
    upsert(&store, 2, growing);
    let mut all = vec![("sealed and growing", recalls(&store.view()))];
    // Also deletes the record 0 and the first copy.
    let deleted: Vec<Key> = keys.iter().filter(|key| *key % 5 == 0).map(|key| Key::Number(*key)).collect();
    store.delete(3, &deleted).unwrap();
    store.publish(3);
    all.push(("after deletes", recalls(&store.view())));
    assert!(store.freeze(3, Vec::new()));
    store.seal().unwrap();
    build_all(&store);
    assert_eq!(store.status().segments, 1, "merged");
    all.push(("merged", recalls(&store.view())));
    let named = |(state, recalls): (&str, Vec<(String, f64)>)| {
        recalls.into_iter().map(move |(name, recall)| (format!("{name} {state}"), recall)).collect::<Vec<_>>()
    };
    all.into_iter().flat_map(named).collect()
}

#[test]
#[ignore = "slow"]
fn copies_do_not_hide_other_records() {
    let expected = recalls_with_copies(0);
    // 5 %, 30 % and 90 % of all records.
    for copies in [OTHERS / 19, OTHERS * 3 / 7, OTHERS * 9] {
        for ((name, recall), (_, expected)) in recalls_with_copies(copies).into_iter().zip(&expected) {
            assert!(recall >= expected - 0.01, "{name} with {copies} copies: {recall} instead of {expected}");
        }
    }
}
