//! Tests for vectors of every form and distance: compares growing, sealed, merged and reopened segments with
//! a simple implementation.

use flotilla_model::schema::{
    Datatype, Distance, Embedding, FieldType, Hnsw, IndexKind, VectorForm, VectorSpec,
};

use super::*;
use crate::vectors;

/// Returns a collection with a vector for each way to store and compare.
pub(super) fn spec() -> Arc<CollectionSpec> {
    let hnsw = IndexKind::Hnsw(Hnsw { m: 8, ef_construction: 60, ef_search: 60 });
    let dense = |dims, datatype, distance, index| VectorSpec {
        form: VectorForm::Dense(datatype),
        ..VectorSpec::new(dims, distance, index)
    };
    let multi = |dims, datatype, distance| VectorSpec {
        form: VectorForm::Multi(datatype),
        ..VectorSpec::new(dims, distance, IndexKind::Flat)
    };
    let vectors = [
        ("bit", dense(37, Datatype::Bit, Distance::Hamming, hnsw)),
        ("byte-angle", dense(6, Datatype::I8, Distance::Cosine, hnsw)),
        ("byte-l1", dense(9, Datatype::I8, Distance::Manhattan, IndexKind::Flat)),
        ("half-angle", dense(5, Datatype::F16, Distance::Cosine, hnsw)),
        ("half-dot", dense(8, Datatype::F16, Distance::Dot, IndexKind::Flat)),
        ("half-l2", dense(7, Datatype::F16, Distance::Euclidean, hnsw)),
        ("late", multi(4, Datatype::F32, Distance::Cosine)),
        ("late-graph", VectorSpec { index: hnsw, ..multi(4, Datatype::F32, Distance::Dot) }),
        ("late-bits", multi(40, Datatype::Bit, Distance::Hamming)),
        ("late-half", multi(3, Datatype::F16, Distance::Dot)),
        (
            "sparse",
            VectorSpec { form: VectorForm::Sparse, ..VectorSpec::new(0, Distance::Dot, IndexKind::Flat) },
        ),
        (
            "passages",
            VectorSpec {
                form: VectorForm::Passages(Datatype::F32),
                ..VectorSpec::new(4, Distance::Cosine, hnsw)
            },
        ),
        ("l1", dense(3, Datatype::F32, Distance::Manhattan, hnsw)),
    ];
    let vectors = vectors.map(|(name, vector)| (name.to_owned(), vector)).into();
    let fields = [("n".to_owned(), FieldType::Integer)].into();
    let embeddings =
        [("passages".to_owned(), Embedding { fields: vec!["text".into()], ..Default::default() })].into();
    Arc::new(CollectionSpec {
        name: "c".into(),
        vectors,
        fields,
        embeddings,
        partitions: 1,
        ..Default::default()
    })
}

/// Returns a valid vector. Its components have few distinct values, so that there are ties.
fn vector(rng: &mut TestRandom, spec: &VectorSpec) -> Vector {
    let dims = spec.dims as usize;
    let component = |rng: &mut TestRandom| match spec.form.datatype() {
        Datatype::Bit => rng.below(2) as f32,
        Datatype::I8 => rng.below(256) as f32 - 128.0,
        Datatype::F16 | Datatype::F32 if rng.one_in(3) => rng.below(4) as f32,
        Datatype::F16 | Datatype::F32 => rng.floats(1)[0],
    };
    let dense = |rng: &mut TestRandom| {
        let mut values: Vec<f32> = (0..dims).map(|_| component(rng)).collect();
        // Ensures that the vector is not zero.
        values[0] = values[0].abs().clamp(1.0, 100.0);
        values
    };
    match spec.form {
        VectorForm::Passages(_) if rng.one_in(2) => {
            let count = 2 + rng.below(4) as u32;
            Vector::from_spans((0..count).map(|_| dense(rng)).collect(), &Vec::from_iter(count..3 * count))
                .unwrap()
        }
        VectorForm::Dense(_) | VectorForm::Passages(_) => Vector::Dense(dense(rng)),
        VectorForm::Sparse => {
            let indices: std::collections::BTreeSet<u32> = (0..1 + rng.below(6))
                .map(|_| if rng.one_in(9) { u32::MAX - rng.below(3) as u32 } else { rng.below(12) as u32 })
                .collect();
            Vector::Sparse(indices.into_iter().map(|index| (index, rng.below(9) as f32 - 3.0)).collect())
        }
        VectorForm::Multi(_) => {
            let count = 1 + rng.below(6);
            Vector::Multi((0..count).map(|_| dense(rng)).collect())
        }
    }
}

pub(super) fn record(rng: &mut TestRandom, key: Key, spec: &CollectionSpec) -> Record {
    let mut record = Record::new(key).field("n", rng.below(10) as i64);
    for (name, shape) in &spec.vectors {
        if !rng.one_in(5) {
            record = record.vector(name, vector(rng, shape));
        }
    }
    record
}

/// Returns the vector as it is after storing it.
fn rounded(spec: &VectorSpec, vector: &Vector) -> Vector {
    let (words, norm) = vectors::pack(spec, vector);
    vectors::unpack(spec, &words, norm)
}

/// Computes the distance between two dense vectors.
fn between(distance: Distance, a: &[f32], b: &[f32]) -> f64 {
    let sum = |term: &dyn Fn(f64, f64) -> f64| -> f64 {
        a.iter().zip(b).map(|(x, y)| term(f64::from(*x), f64::from(*y))).sum()
    };
    match distance {
        Distance::Cosine => 1.0 - sum(&|x, y| x * y) / (sum(&|x, _| x * x) * sum(&|_, y| y * y)).sqrt(),
        Distance::Dot => -sum(&|x, y| x * y),
        Distance::Euclidean => sum(&|x, y| (x - y) * (x - y)),
        Distance::Manhattan | Distance::Hamming => sum(&|x, y| (x - y).abs()),
    }
}

/// Returns the distance; `None` if two sparse vectors have no common index.
fn naive(spec: &VectorSpec, query: &Vector, vector: &Vector) -> Option<f64> {
    Some(match (query, vector) {
        (Vector::Dense(a), Vector::Dense(b)) => between(spec.distance, a, b),
        (Vector::Dense(a), Vector::Passages(b)) => {
            b.iter().map(|b| between(spec.distance, a, &b.values)).reduce(f64::min)?
        }
        (Vector::Sparse(a), Vector::Sparse(b)) => {
            let value_in_b =
                |index: u32| b.iter().find(|(other, _)| *other == index).map(|(_, value)| *value);
            let products = a
                .iter()
                .filter_map(|(index, value)| Some(f64::from(*value) * f64::from(value_in_b(*index)?)));
            -products.reduce(|a, b| a + b)?
        }
        (Vector::Multi(query), Vector::Multi(record)) => {
            let similarity = |a: &Vec<f32>, b: &Vec<f32>| match between(spec.distance, a, b) {
                distance if spec.distance == Distance::Cosine => 1.0 - distance,
                distance => -distance,
            };
            let best = |a: &Vec<f32>| record.iter().map(|b| similarity(a, b)).fold(f64::MIN, f64::max);
            -query.iter().map(best).sum::<f64>()
        }
        _ => panic!("different forms"),
    })
}

pub(super) fn check(view: &View, oracle: &Oracle, spec: &CollectionSpec, rng: &mut TestRandom) {
    assert_eq!(view.live(), oracle.0.len() as u64);
    for (key, record) in &oracle.0 {
        let (segment, row) = view.find(key).unwrap().unwrap();
        let segment = view.segment(segment).unwrap();
        let stored = segment.stored(row).unwrap();
        let expected = StoredRow::from_domain(record, spec).unwrap();
        assert_eq!(stored, expected, "{key}: other bits");
        for (name, shape) in &spec.vectors {
            let expected_vector = record.vectors.get(name).map(|vector| rounded(shape, vector));
            assert_eq!(segment.vector(name, row).unwrap(), expected_vector, "{name} of {key}");
        }
    }
    let filter = flotilla_model::filter::Filter::Equal("n".into(), (rng.below(10) as i64).into());
    let filter = CompiledFilter::new(&filter, spec).unwrap();
    for (name, shape) in &spec.vectors {
        for filter in [None, Some(&filter)] {
            check_nearest(view, oracle, name, shape, filter, rng);
        }
    }
}

fn check_nearest(
    view: &View,
    oracle: &Oracle,
    name: &str,
    shape: &VectorSpec,
    filter: Option<&CompiledFilter>,
    rng: &mut TestRandom,
) {
    let query_shape = &VectorSpec { form: shape.form.of_query(), ..*shape };
    let query = vector(rng, query_shape);
    let passes = |record: &&Record| filter.is_none_or(|filter| filter.matches(&record.key, &record.payload));
    let mut expected: Vec<(f64, &Key)> = oracle
        .0
        .values()
        .filter(passes)
        .filter_map(|record| Some((record.vectors.get(name)?, &record.key)))
        .filter_map(|(vector, key)| {
            Some((naive(shape, &rounded(shape, &query), &rounded(shape, vector))?, key))
        })
        .collect();
    expected.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(b.1)));
    let (words, _) = vectors::pack(query_shape, &query);
    let limit = 1 + rng.below(30);
    let exact_distance =
        |key: &Key| expected.iter().find(|(_, other)| *other == key).map(|(distance, _)| *distance);
    let rows = filter.map(|filter| matching(view, filter));
    for method in [Method::Exact, Method::Graph { ef: 500 }] {
        let mut actual: Vec<(f32, Key)> = Vec::new();
        for (ordinal, segment) in view.segments().enumerate() {
            let rows = rows.as_ref().map(|rows| &rows[ordinal]);
            let request = NearestQuery {
                vector: name,
                query: &words,
                limit,
                method,
                rerank_count: None,
                rows,
                distance_max: f32::INFINITY,
                sums_squares: false,
            };
            let found = segment.nearest(&request, &mut Stats::default()).unwrap();
            assert!(found.is_sorted() && found.len() <= limit, "{name} {method:?}");
            assert!(found.iter().all(|n| segment.is_live(n.row)));
            actual.extend(found.iter().map(|n| (n.distance, segment.key(n.row).unwrap())));
        }
        actual.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
        actual.truncate(limit);
        assert_eq!(actual.len(), expected.len().min(limit), "{name} {method:?} {filter:?}");
        for ((distance, key), (expected_distance, _)) in actual.iter().zip(&expected) {
            let tolerance = 1e-5 * (1.0 + expected_distance.abs());
            let exact = exact_distance(key).expect("a record that passes and has the vector");
            assert!(
                (f64::from(*distance) - exact).abs() <= tolerance,
                "{name} {method:?}: {distance}, naive {exact}"
            );
            assert!(
                (exact - expected_distance).abs() <= tolerance,
                "{name} {method:?}: {exact} instead of {expected_distance}"
            );
        }
    }
}

#[test]
#[ignore = "slow"]
fn all_vector_forms_match_naive_search() {
    let spec = spec();
    spec.check().unwrap();
    let mut indexed = 0;
    let mut merged = 0;
    for seed in 0..6 {
        let dir = tempfile::tempdir().unwrap();
        let open = || Store::open(dir.path(), Arc::clone(&spec), options()).unwrap().0;
        let mut store = open();
        let mut oracle = Oracle::default();
        let mut rng = TestRandom::new(seed);
        let progress = Progress::new();
        let mut durable = 0;
        for index in 1..=40 {
            let command = if rng.one_in(3) {
                delete(&mut rng, 8)
            } else {
                let rows = 1 + rng.below(14);
                let keys: Vec<Key> = (0..rows).map(|_| test_data::key(&mut rng, KEYS)).collect();
                Command::Upsert(keys.into_iter().map(|key| record(&mut rng, key, &spec)).collect())
            };
            let result = match &command {
                Command::Upsert(records) => {
                    records.iter().for_each(|record| spec.check_record("r", record).unwrap());
                    let row = |record: &Record| StoredRow::from_domain(record, &spec).unwrap();
                    store.upsert(index, records.iter().map(row).collect())
                }
                Command::Patch(_) => unreachable!("not generated"),
                Command::Delete(keys) => store.delete(index, keys).map(WriteCount::from),
            };
            assert_eq!(result.unwrap(), oracle.apply(index, &command));
            store.publish(index);
            match rng.below(8) {
                0 => {
                    assert!(store.freeze(index, Vec::new()));
                    store.seal().unwrap();
                    durable = index;
                }
                1..=2 => merged += usize::from(store.compact(&progress).unwrap()),
                3..=4 => indexed += usize::from(store.build_graph(&progress).unwrap()),
                _ => {}
            }
            check(&store.view(), &oracle, &spec, &mut rng);
            if durable == index {
                drop(store);
                store = open();
                check(&store.view(), &oracle, &spec, &mut rng);
            }
        }
        store.verify().unwrap();
        if indexed > 2 && merged > 2 && !flotilla_tests::size::is_long() {
            break;
        }
    }
    assert!(indexed > 2 && merged > 2, "too few steps: {indexed} indexed, {merged} merged");
}

/// Writes two sealed segments.
fn fill(store: &Store) {
    let mut rng = TestRandom::new(2_027);
    let spec = spec();
    for index in 1..=6 {
        let row = |_| {
            let key = test_data::key(&mut rng, KEYS);
            StoredRow::from_domain(&record(&mut rng, key, &spec), &spec).unwrap()
        };
        store.upsert(index, (0..20).map(row).collect()).unwrap();
        store.publish(index);
        if index % 3 == 0 {
            assert!(store.freeze(index, Vec::new()));
            store.seal().unwrap();
            store.build_graph(&Progress::new()).unwrap();
        }
    }
}

#[test]
fn damaged_lists_are_detected_without_panic() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = Store::open(dir.path(), spec(), options()).unwrap();
    fill(&store);
    drop(store);
    let folders = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
    let folders = folders.filter(|path| path.is_dir());
    let files =
        folders.flat_map(|folder| std::fs::read_dir(folder).unwrap()).map(|entry| entry.unwrap().path());
    let has_lists = |path: &std::path::PathBuf| {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        ["ends.", "spans.", "inverted.", "vectors."].iter().any(|kind| name.starts_with(kind))
    };
    let mut rng = TestRandom::new(5);
    let spec = spec();
    for path in files.filter(has_lists) {
        let intact = std::fs::read(&path).unwrap();
        for _ in 0..12 {
            let mut damaged = intact.clone();
            let offset = rng.below(damaged.len());
            match rng.below(3) {
                0 => damaged[offset] ^= 1 << rng.below(8),
                1 => damaged.truncate(offset),
                _ => damaged[offset..].fill(0xff),
            }
            if damaged == intact {
                continue;
            }
            std::fs::write(&path, &damaged).unwrap();
            let Ok((store, _)) = Store::open(dir.path(), Arc::clone(&spec), options()) else { continue };
            assert!(store.verify().is_err(), "{}", path.display());
            for (name, shape) in &spec.vectors {
                let shape = &VectorSpec { form: shape.form.of_query(), ..*shape };
                let (words, _) = vectors::pack(shape, &vector(&mut rng, shape));
                for segment in store.view().segments() {
                    let request = NearestQuery {
                        vector: name,
                        query: &words,
                        limit: 9,
                        method: Method::Exact,
                        rerank_count: None,
                        rows: None,
                        distance_max: f32::INFINITY,
                        sums_squares: false,
                    };
                    let found = segment.nearest(&request, &mut Stats::default());
                    let is_intact = (0..segment.rows()).all(|row| segment.vector(name, row).is_ok());
                    let is_live_intact = segment.live_rows().all(|row| segment.vector(name, row).is_ok());
                    // A search of a sparse vector reads its inverted index instead.
                    assert!(is_live_intact || found.is_err() || shape.form == VectorForm::Sparse, "{name}");
                    assert!(!is_intact || found.is_ok(), "{name}");
                    (0..segment.rows())
                        .for_each(|row| drop((segment.stored(row), segment.vector(name, row))));
                }
            }
        }
        std::fs::write(&path, &intact).unwrap();
    }
}

#[test]
fn narrow_components_use_less_disk() {
    let bytes = |datatype, distance| {
        let form = VectorForm::Dense(datatype);
        let shape = VectorSpec { form, ..VectorSpec::new(256, distance, IndexKind::Flat) };
        let vectors = [("v".to_owned(), shape)].into();
        let spec = CollectionSpec { name: "c".into(), vectors, partitions: 1, ..Default::default() };
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = Store::open(dir.path(), Arc::new(spec.clone()), Options::default()).unwrap();
        let record = |n: u64| Record::new(n).vector("v", vec![1.0; 256]);
        let rows = (0..100).map(|n| StoredRow::from_domain(&record(n), &spec).unwrap()).collect();
        store.upsert(1, rows).unwrap();
        store.publish(1);
        assert!(store.freeze(1, Vec::new()));
        store.seal().unwrap();
        let name = format!("vectors.0.{datatype}");
        let folders = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
        let files = folders.map(|folder| folder.join(&name)).filter(|file| file.exists());
        files.map(|file| file.metadata().unwrap().len()).sum::<u64>()
    };
    assert_eq!(bytes(Datatype::F32, Distance::Cosine), 100 * 256 * 4);
    assert_eq!(bytes(Datatype::F16, Distance::Cosine), 100 * 256 * 2);
    assert_eq!(bytes(Datatype::I8, Distance::Dot), 100 * 256);
    assert_eq!(bytes(Datatype::Bit, Distance::Hamming), 100 * 256 / 8);
}
