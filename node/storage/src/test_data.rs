//! Seeded records, payloads and filters for the tests of the crates of the node.

use std::collections::BTreeMap;

use flotilla_model::filter::generator::{self, Vocabulary};
use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::record::{Key, Payload, Record, Value};
use flotilla_model::schema::{CollectionSpec, Distance, FieldType, Hnsw, IndexKind, VectorSpec};

/// A seeded random generator (splitmix64). It must never change, because stored fixtures were created with
/// it.
pub struct TestRandom(u64);

impl TestRandom {
    pub fn new(seed: u64) -> TestRandom {
        TestRandom(seed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    pub fn below(&mut self, n: usize) -> usize {
        (self.next() % n as u64) as usize
    }

    pub fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }

    /// Returns values between -1 and 1.
    pub fn floats(&mut self, dims: usize) -> Vec<f32> {
        (0..dims).map(|_| (self.next() >> 40) as f32 / (1 << 23) as f32 - 1.0).collect()
    }
}

/// Returns a collection with a cosine vector `a` of `dims` dimensions, a vector `b` without index, and a few
/// declared fields.
pub(super) fn spec(dims: u32) -> CollectionSpec {
    let hnsw = IndexKind::Hnsw(Hnsw { m: 8, ef_construction: 60, ef_search: 60 });
    let a = VectorSpec::new(dims, Distance::Cosine, hnsw);
    let b = VectorSpec::new(2, Distance::Euclidean, IndexKind::Flat);
    let fields = [("n", FieldType::Integer), ("t", FieldType::Keyword), ("deep.x", FieldType::Float)];
    CollectionSpec {
        name: "c".into(),
        vectors: BTreeMap::from([("a".into(), a), ("b".into(), b)]),
        fields: fields.map(|(path, kind)| (path.to_owned(), kind)).into(),
        partitions: 1,
        strict: false,
        ..Default::default()
    }
}

/// Returns one of `keys` keys, half of them text.
pub(super) fn key(rng: &mut TestRandom, keys: usize) -> Key {
    match rng.below(keys) {
        n if n.is_multiple_of(2) => Key::Number(n as u64),
        n => Key::Text(format!("key-{n}")),
    }
}

pub fn payload(rng: &mut TestRandom) -> Payload {
    let mut payload = Payload::new();
    if !rng.one_in(4) {
        payload.insert("n".into(), Value::Int(rng.below(10) as i64));
    }
    if !rng.one_in(4) {
        let word = |rng: &mut TestRandom| Value::Text(["ab", "abc", "b", "c"][rng.below(4)].into());
        let words = Value::List((0..rng.below(3)).map(|_| word(rng)).collect());
        let value = if rng.one_in(3) { words } else { word(rng) };
        payload.insert("t".into(), value);
    }
    if rng.one_in(2) {
        let x = Value::Float(rng.below(8) as f64 / 2.0);
        payload.insert("deep".into(), Value::Map(Payload::from([("x".into(), x)])));
    }
    if rng.one_in(2) {
        payload.insert("free".into(), if rng.one_in(2) { Value::Null } else { Value::Bool(rng.one_in(2)) });
    }
    payload
}

impl Vocabulary for TestRandom {
    fn below(&mut self, end: usize) -> usize {
        TestRandom::below(self, end)
    }

    fn path(&mut self) -> String {
        ["n", "t", "deep.x", "deep", "free"][self.below(5)].into()
    }

    fn value(&mut self, path: &str) -> Value {
        match path {
            "t" => ["ab", "abc", "c"][self.below(3)].into(),
            "free" => Value::Bool(self.one_in(2)),
            _ => Value::Int(self.below(10) as i64),
        }
    }

    fn key(&mut self) -> Key {
        key(self, 40)
    }

    fn prefix(&mut self) -> String {
        "ab".into()
    }

    fn pattern(&mut self) -> String {
        ["?", "*b", "a*c", "a?*"][self.below(4)].into()
    }

    fn words(&mut self) -> String {
        ["ab", "abc", "b c"][self.below(3)].into()
    }

    fn vector(&mut self) -> String {
        ["a", "b"][self.below(2)].into()
    }

    fn accepts(&self, condition: &Filter) -> bool {
        CompiledFilter::new(condition, &spec(1)).is_ok()
    }
}

/// Returns a filter that fits [`spec`].
pub fn filter(rng: &mut TestRandom, depth: usize) -> Filter {
    generator::filter(rng, depth)
}

/// Returns a record; some of its vectors may be missing.
pub fn record(rng: &mut TestRandom, key: Key, dims: usize) -> Record {
    let mut record = Record::new(key);
    record.payload = payload(rng);
    if !rng.one_in(5) {
        record = record.vector("a", rng.floats(dims));
    }
    if rng.one_in(2) {
        record = record.vector("b", rng.floats(2));
    }
    record
}
