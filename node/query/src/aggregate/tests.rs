//! Compares aggregations over growing and sealed segments with a simple implementation over all records.

use std::collections::BTreeMap;

use flotilla_index::{Bitset, Neighbor, Stats};
use flotilla_meter as meter;
use flotilla_model::aggregate::{NamedAggregation, Order};
use flotilla_model::filter::Filter;
use flotilla_model::ids::LogIndex;
use flotilla_model::limits::GROUP_BYTES_MAX;
use flotilla_model::record::{Key, Payload, Value, Vector};
use flotilla_model::schema::{CollectionSpec, FieldType};
use flotilla_proto::convert::{aggregate_response_to_wire, aggregations_from_wire};
use flotilla_proto::v1;
use flotilla_proto::v1::aggregation::{
    Cardinality, DateHistogram, Having, Histogram, Kind as Wire, Metric, OrderBy, Percentiles, Range, Ranges,
    Terms, date_histogram, terms,
};
use flotilla_storage::payload_index::{PayloadIndex, VerifyMode, write};
use flotilla_storage::row::encode_payload;
use flotilla_storage::{
    Compression, FilterMatches, NearestQuery, SparseStats, StoredRow, TermCounts, TextField, WordIndexPart,
};
use flotilla_tests::aggregate::aggregate_naively;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

const FIELDS: [(&str, FieldType); 6] = [
    ("word", FieldType::Keyword),
    ("whole", FieldType::Integer),
    ("float", FieldType::Float),
    ("truth", FieldType::Bool),
    ("time", FieldType::Datetime),
    ("id", FieldType::Uuid),
];

/// Three valid UUIDs in five notations, and one invalid text.
const IDS: [&str; 6] = [
    "0191d2a4-7b3c-7def-8abc-0123456789ab",
    "0191D2A47B3C7DEF8ABC0123456789AB",
    "{0191d2a4-7b3c-7def-8abc-0123456789ac}",
    "urn:uuid:0191D2A4-7B3C-7DEF-8ABC-0123456789AC",
    "ffffffffffffffffffffffffffffffff",
    "0191d2a4-7b3c-7def-8abc-0123456789ab ",
];

fn spec() -> CollectionSpec {
    let fields = FIELDS.map(|(name, kind)| (name.to_owned(), kind)).into();
    CollectionSpec { fields, ..CollectionSpec::default() }
}

/// A segment whose payloads are in a payload index or in memory.
struct TestSegment {
    payloads: Vec<Payload>,
    dead: Vec<bool>,
    /// Key offset, so that the keys of several segments differ.
    first: u32,
    sealed: Option<(tempfile::TempDir, PayloadIndex)>,
}

impl TestSegment {
    fn new(payloads: Vec<Payload>, dead: Vec<bool>, is_sealed: bool) -> TestSegment {
        let sealed = is_sealed.then(|| {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("payloads");
            let encoded: Vec<_> =
                payloads.iter().map(|payload| Ok(encode_payload(payload).unwrap())).collect();
            write(&path, &spec().fields, Compression::default(), &mut encoded.into_iter()).unwrap();
            let index =
                PayloadIndex::open(&path, &spec().fields, payloads.len() as u32, VerifyMode::OnFirstRead)
                    .unwrap();
            (dir, index)
        });
        TestSegment { payloads, dead, first: 0, sealed }
    }

    fn live_payloads(&self) -> impl Iterator<Item = &Payload> {
        self.payloads.iter().zip(&self.dead).filter(|(_, is_dead)| !**is_dead).map(|(payload, _)| payload)
    }
}

impl SegmentView for TestSegment {
    fn rows(&self) -> u32 {
        self.payloads.len() as u32
    }

    fn live(&self) -> u32 {
        self.live_payloads().count() as u32
    }

    fn is_live(&self, row: u32) -> bool {
        self.dead.get(row as usize) == Some(&false)
    }

    fn key(&self, row: u32) -> Result<Key, Fault> {
        // The order of keys must differ from the order of rows.
        Ok(Key::Number(u64::from(self.first + (row ^ 5))))
    }

    fn write_index(&self, row: u32) -> u64 {
        self.version(row)
    }

    fn version(&self, _: u32) -> LogIndex {
        1
    }

    fn expires_at_ms(&self, _: u32) -> Result<Option<u64>, Fault> {
        Ok(None)
    }

    fn find(&self, _: &Key) -> Result<Option<u32>, Fault> {
        Ok(None)
    }

    fn payload(&self, row: u32) -> Result<Payload, Fault> {
        match &self.sealed {
            Some((_, index)) => index.payload(row),
            None => Ok(self.payloads[row as usize].clone()),
        }
    }

    fn stored(&self, _: u32) -> Result<StoredRow, Fault> {
        Err(Fault::Cancelled)
    }

    fn vector(&self, _: &str, _: u32) -> Result<Option<Vector>, Fault> {
        Ok(None)
    }

    fn column(&self, field: &str) -> Result<Option<flotilla_storage::FieldColumn>, Fault> {
        self.sealed.as_ref().map_or(Ok(None), |(_, index)| index.column(field))
    }

    fn term_counts(&self, field: &str, terms_max: usize) -> Result<Option<TermCounts>, Fault> {
        match &self.sealed {
            Some((_, index)) if self.live() == self.rows() => index.term_counts(field, terms_max),
            _ => Ok(None),
        }
    }

    fn matching(&self, filter: &CompiledFilter) -> Result<FilterMatches, Fault> {
        let passes = |row: &u32| {
            self.is_live(*row) && filter.matches(&Key::Number(u64::from(*row)), &self.payloads[*row as usize])
        };
        Ok(Bitset::with_rows(self.payloads.len(), (0..self.rows()).filter(passes)).into())
    }

    fn nearest(&self, _: &NearestQuery<'_>, _: &mut Stats) -> Result<Vec<Neighbor>, Fault> {
        Ok(vec![])
    }

    fn add_sparse_stats(&self, _: &str, _: Option<&FilterMatches>, _: &mut SparseStats) -> Result<(), Fault> {
        unreachable!("aggregations read no vectors")
    }

    fn words(&self, _: &TextField) -> Result<Vec<WordIndexPart>, Fault> {
        unreachable!("aggregations read no words")
    }

    fn identity(&self) -> Option<u64> {
        None
    }

    fn is_indexed(&self, _: &str) -> bool {
        false
    }

    fn by_key<'a>(
        &'a self,
        _: Option<&Key>,
    ) -> Box<dyn Iterator<Item = Result<(Key, u32), Fault>> + Send + 'a> {
        Box::new(std::iter::empty())
    }
}

fn scalar() -> impl Strategy<Value = Value> {
    prop_oneof![
        4 => prop::sample::select(vec!["a", "ab", "abc", "ä", "äb", "", "b", "𝄞", "𝄞x"]).prop_map(Value::from),
        3 => prop::sample::select(IDS.to_vec()).prop_map(Value::from),
        1 => Just(Value::from("x".repeat(1_100))),
        1 => Just(Value::from("y".repeat(40 << 10))),
        6 => (-3i64..4).prop_map(Value::from),
        1 => prop::sample::select(vec![i64::MIN, i64::MAX, (1 << 53) + 1]).prop_map(Value::from),
        1 => prop::sample::select(vec![1 << 63, (1 << 63) + 1, u64::MAX]).prop_map(Value::unsigned),
        4 => prop::sample::select(vec![0.5, -0.0, 2.0, 0.1, 1e300, -1e300, 5e-324]).prop_map(Value::from),
        2 => any::<bool>().prop_map(Value::from),
        4 => (0i64..60).prop_map(|month| {
            Value::from(format!("{}-{:02}-15T10:00:00+02:00", 2020 + month / 12, month % 12 + 1))
        }),
        1 => Just(Value::Null),
        1 => Just(Value::Map(Payload::from([("x".to_owned(), 1.into())]))),
    ]
}

fn value() -> impl Strategy<Value = Value> {
    prop_oneof![5 => scalar(), 1 => prop::collection::vec(scalar(), 0..4).prop_map(Value::List)]
}

fn payload() -> impl Strategy<Value = Payload> {
    let names = FIELDS.map(|(name, _)| name).into_iter().chain(["free"]).collect::<Vec<_>>();
    prop::collection::btree_map(prop::sample::select(names).prop_map(str::to_owned), value(), 0..6)
}

/// Payloads with values that mostly match the declared types.
fn matching_payload() -> impl Strategy<Value = Payload> {
    let typical = (0usize..9, -3i64..4, any::<bool>(), 0i64..40, prop::option::weighted(0.05, payload()));
    typical.prop_map(|(word, integer, truth, day, other)| {
        let words = ["a", "ab", "abc", "b", "ä", "äb", "𝄞", "𝄞x", "zz"];
        let mut payload = Payload::from([
            ("word".to_owned(), words[word].into()),
            ("whole".to_owned(), integer.into()),
            ("float".to_owned(), (integer as f64 / 10.0).into()),
            ("truth".to_owned(), truth.into()),
            ("time".to_owned(), Value::Int(day * 86_400_000 * 9)),
            ("id".to_owned(), IDS[word % 5].into()),
        ]);
        payload.extend(other.unwrap_or_default());
        payload
    })
}

fn wire(field: &str, kind: Wire) -> v1::Aggregation {
    v1::Aggregation { field: field.to_owned(), kind: Some(kind), ..Default::default() }
}

fn metric() -> impl Strategy<Value = v1::Aggregation> {
    let any = prop::sample::select(vec!["word", "whole", "float", "truth", "time", "id", "free"]);
    let numbers = prop::sample::select(vec!["whole", "float", "free"]);
    prop_oneof![
        (any.clone(), prop::sample::select(vec![Metric::Count, Metric::Stats]))
            .prop_map(|(field, metric)| wire(field, Wire::Metric(metric.into()))),
        numbers.clone().prop_map(|field| wire(field, Wire::Metric(Metric::Sum.into()))),
        numbers.prop_map(|field| wire(
            field,
            Wire::Percentiles(Percentiles { percents: vec![0.0, 37.5, 100.0] })
        )),
        (any, prop::bool::ANY)
            .prop_map(|(field, exact)| wire(field, Wire::Cardinality(Cardinality { exact }))),
        Just(wire("", Wire::Metric(Metric::Count.into()))),
    ]
}

fn grouping() -> impl Strategy<Value = v1::Aggregation> {
    let any = prop::sample::select(vec!["word", "whole", "float", "truth", "time", "id", "free"]);
    let terms =
        (any.clone(), 0u32..3, 1u32..5, prop::bool::ANY).prop_map(|(field, prefix_chars, size, by_value)| {
            let order = if by_value { terms::Order::Value } else { terms::Order::Count };
            wire(field, Wire::Terms(Terms { size, order: order.into(), prefix_chars }))
        });
    let bound = |value: i64| Some(flotilla_proto::convert::value_to_wire(&Value::Int(value)));
    let ranges = any.prop_map(move |field| {
        let range = |from, to| Range { name: String::new(), from, to };
        let text = Some(flotilla_proto::convert::value_to_wire(&Value::from("ab")));
        let mut ranges = vec![range(None, bound(1)), range(bound(-1), bound(3)), range(None, None)];
        if field == "id" {
            let wire_id = |id: &str| Some(flotilla_proto::convert::value_to_wire(&Value::from(id)));
            ranges = vec![
                range(None, wire_id(IDS[3])),
                range(wire_id(IDS[1]), wire_id(IDS[2])),
                range(None, None),
            ];
        } else if field != "time" {
            ranges.push(range(text, None));
        }
        wire(field, Wire::Ranges(Ranges { ranges }))
    });
    let histogram =
        (prop::sample::select(vec!["whole", "float", "free"]), prop::sample::select(vec![2.0, 0.3]))
            .prop_map(|(field, interval)| {
                wire(field, Wire::Histogram(Histogram { interval, offset: 1.0, with_empty: false }))
            });
    let dates = prop::sample::select(vec![date_histogram::Unit::Month, date_histogram::Unit::Week]).prop_map(
        |unit| wire("time", Wire::DateHistogram(DateHistogram { unit: unit.into(), ..Default::default() })),
    );
    prop_oneof![terms, ranges, histogram, dates]
}

/// Aggregations with up to three levels.
fn requested() -> impl Strategy<Value = BTreeMap<String, v1::Aggregation>> {
    let named = |list: Vec<v1::Aggregation>| -> BTreeMap<String, v1::Aggregation> {
        list.into_iter()
            .enumerate()
            .map(|(number, aggregation)| (format!("a{number}"), aggregation))
            .collect()
    };
    let nest = move |group: v1::Aggregation, inner: Vec<v1::Aggregation>| v1::Aggregation {
        aggregations: named(inner),
        ..group
    };
    let second = (grouping(), prop::collection::vec(metric(), 0..3)).prop_map(move |(g, f)| nest(g, f));
    let inner = prop::collection::vec(prop_oneof![metric(), second], 0..3);
    let top = (grouping(), inner).prop_map(move |(g, f)| nest(g, f));
    prop::collection::vec(prop_oneof![metric(), top], 1..4).prop_map(named)
}

fn compiled(request: &BTreeMap<String, v1::Aggregation>) -> Vec<NamedAggregation> {
    aggregations_from_wire(request.clone(), &spec()).unwrap()
}

fn count_all(
    segments: &[TestSegment],
    aggregations: &[NamedAggregation],
    filter: Option<&CompiledFilter>,
) -> PartialResult {
    let views: Vec<&dyn SegmentView> = segments.iter().map(|rows| rows as &dyn SegmentView).collect();
    aggregate(&views, aggregations, filter).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: flotilla_tests::size::default_or_long(40, 150),
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(0xa6_6726),
        max_shrink_iters: 300,
        ..ProptestConfig::default()
    })]

    #[test]
    #[ignore = "slow"]
    fn aggregation_matches_naive_implementation(
        rows in prop::collection::vec((prop_oneof![matching_payload(), payload()], prop::bool::weighted(0.1), 0usize..3), 0..60),
        request in requested(),
        is_filtered in any::<bool>(),
    ) {
        let aggregations = compiled(&request);
        let filter = is_filtered.then(|| CompiledFilter::new(&Filter::Exists("whole".into()), &spec()).unwrap());
        // Two sealed segments and a growing one.
        let segments: Vec<TestSegment> = (0..3).map(|number| {
            let own_rows = rows.iter().filter(|(_, _, segment)| *segment == number);
            let (payloads, dead) = own_rows.map(|(payload, is_dead, _)| (payload.clone(), *is_dead)).unzip();
            TestSegment::new(payloads, dead, number < 2)
        }).collect();
        let live: Vec<&Payload> = segments
            .iter()
            .flat_map(TestSegment::live_payloads)
            .filter(|payload| filter.as_ref().is_none_or(|filter| filter.matches(&0.into(), payload)))
            .collect();
        let expected = aggregate_naively(&live, &aggregations);
        let actual = count_all(&segments, &aggregations, filter.as_ref());
        // Compare the final results, because an exact sum has several internal representations.
        let to_response = |result: PartialResult| aggregate_response_to_wire(&aggregations, result).unwrap();
        prop_assert_eq!(to_response(actual.clone()), to_response(expected.clone()));
        // Encoding the results and merging them in another order must not change anything.
        let encoded = |rows: &[TestSegment]| count_all(rows, &aggregations, filter.as_ref()).encode().unwrap();
        let mut merged = PartialResult::decode(&encoded(&segments[1..]), &aggregations).unwrap();
        merged.merge(PartialResult::decode(&encoded(&segments[..1]), &aggregations).unwrap()).unwrap();
        prop_assert_eq!(to_response(merged), to_response(expected));
    }

    #[test]
    fn decode_handles_arbitrary_bytes(bytes in prop::collection::vec(any::<u8>(), 0..200), request in requested()) {
        let aggregations = compiled(&request);
        if let Ok(mut result) = PartialResult::decode(&bytes, &aggregations) {
            let copy = result.clone();
            prop_assert!(result.merge(copy).is_ok());
            aggregate_response_to_wire(&aggregations, result).unwrap();
        }
        let mut good = PartialResult::new(&aggregations).encode().unwrap();
        for (index, byte) in good.iter_mut().enumerate() {
            *byte ^= bytes.get(index).copied().unwrap_or(1);
        }
        if let Ok(result) = PartialResult::decode(&good, &aggregations) {
            aggregate_response_to_wire(&aggregations, result).unwrap();
        }
    }
}

#[test]
fn aggregations_reject_geo_fields() {
    let mut spec = spec();
    spec.fields.insert("at".to_owned(), FieldType::Geo);
    for kind in [
        Wire::Metric(Metric::Count.into()),
        Wire::Metric(Metric::Stats.into()),
        Wire::Cardinality(Cardinality::default()),
        Wire::Terms(Terms::default()),
    ] {
        let error = aggregations_from_wire([("a".to_owned(), wire("at", kind))].into(), &spec).unwrap_err();
        assert!(
            error.to_string().starts_with("aggregations.a.field: `at` is declared as geo and cannot"),
            "{error}"
        );
    }
    let id = Wire::Metric(Metric::Max.into());
    let error = aggregations_from_wire([("a".to_owned(), wire("id", id))].into(), &spec).unwrap_err();
    assert!(error.to_string().contains("it needs numbers, the field is declared as uuid"), "{error}");
}

#[test]
fn omitted_groups_are_reported_as_error() {
    let rows = |from: i64| {
        let payload = |n: i64| Payload::from([("whole".to_owned(), Value::Int(n))]);
        let repeated = (0..500).map(|n| payload(n % 50));
        let payloads: Vec<Payload> = (from..from + 30_000).map(payload).chain(repeated).collect();
        let dead = vec![false; payloads.len()];
        TestSegment::new(payloads, dead, true)
    };
    let kind = Wire::Terms(Terms { size: 50, ..Terms::default() });
    let aggregations = compiled(&[("t".to_owned(), wire("whole", kind))].into());
    let mut merged = count_all(&[rows(1_000)], &aggregations, None);
    merged.merge(count_all(&[rows(100_000)], &aggregations, None)).unwrap();
    let Some(PartialAggregation::Groups(groups)) = merged.aggregations.pop() else { panic!() };
    assert_eq!(groups.count_error_max, 2, "each partition omits groups with one record");
    let first = groups.into_first(50, Order::Count);
    assert!(first.list.iter().all(|group| group.count == 20));
    assert_eq!(first.other_count, 60_000);
}

#[test]
fn records_without_a_group_are_counted() {
    let payloads: Vec<Payload> = [
        ("word", Value::from("a")),
        ("word", Value::Null),
        ("word", Value::List(vec![])),
        ("word", Value::from("x".repeat(GROUP_BYTES_MAX + 1))),
        ("whole", Value::Int(7)),
        ("word", Value::from("a")),
    ]
    .map(|(name, value)| Payload::from([(name.to_owned(), value)]))
    .into();
    let payloads: Vec<Payload> = std::iter::repeat_n(payloads, 10).flatten().collect();
    let ranges =
        vec![Range { to: Some(flotilla_proto::convert::value_to_wire(&5.into())), ..Range::default() }];
    let mut nested = wire("word", Wire::Terms(Terms::default()));
    nested.aggregations.insert("inner".into(), wire("whole", Wire::Terms(Terms::default())));
    let request = [
        ("histogram", wire("whole", Wire::Histogram(Histogram { interval: 2.0, ..Default::default() }))),
        ("nested", nested),
        ("ranges", wire("whole", Wire::Ranges(Ranges { ranges }))),
        ("terms", wire("word", Wire::Terms(Terms::default()))),
        ("time", wire("time", Wire::DateHistogram(DateHistogram { unit: 1, ..Default::default() }))),
    ];
    let request: BTreeMap<String, v1::Aggregation> =
        request.into_iter().map(|(name, aggregation)| (name.to_owned(), aggregation)).collect();
    // The second request can be answered by terms, without reading rows.
    let terms_only = BTreeMap::from([("terms".to_owned(), request["terms"].clone())]);
    for is_sealed in [false, true] {
        let segment = TestSegment::new(payloads.clone(), vec![false; payloads.len()], is_sealed);
        for request in [&request, &terms_only] {
            let aggregations = compiled(request);
            let result = count_all(std::slice::from_ref(&segment), &aggregations, None);
            let missing = |(named, result): (&NamedAggregation, &PartialAggregation)| {
                let PartialAggregation::Groups(groups) = result else { panic!("{result:?}") };
                (named.name.clone(), groups.missing_count, groups.other_count)
            };
            let missing: Vec<_> = aggregations.iter().zip(&result.aggregations).map(missing).collect();
            let expected = [
                ("histogram", 50, 0),
                ("nested", 30, 10),
                ("ranges", 60, 0),
                ("terms", 30, 10),
                ("time", 60, 0),
            ];
            let expected = expected.map(|(name, missing, others)| (name.to_owned(), missing, others));
            let expected: Vec<_> =
                expected.into_iter().filter(|(name, ..)| request.contains_key(name)).collect();
            assert_eq!(missing, expected);
        }
        let aggregations = compiled(&request);
        let result = count_all(std::slice::from_ref(&segment), &aggregations, None);
        let PartialAggregation::Groups(outer) = &result.aggregations[1] else { panic!() };
        let PartialAggregation::Groups(inner) = &outer.list[0].nested[0] else { panic!() };
        assert_eq!((outer.list[0].count, inner.missing_count), (20, 20));
    }
}

#[test]
fn order_by_metric_is_exact_over_partitions() {
    // In each partition, 20,000 groups have more records than the group with the largest sum, and another is
    // larger there.
    let rows = |decoy: i64| {
        let row = |n: i64, x: i64| {
            Payload::from([("whole".to_owned(), Value::Int(n)), ("free".to_owned(), Value::Int(x))])
        };
        let small = (0..20_000).flat_map(|n| [row(n, 1), row(n, 1)]);
        let payloads: Vec<Payload> = small.chain([row(50_000, 60), row(decoy, 100)]).collect();
        let dead = vec![false; payloads.len()];
        TestSegment::new(payloads, dead, true)
    };
    let mut by_whole = wire("whole", Wire::Terms(Terms { size: 2, ..Terms::default() }));
    by_whole.aggregations.insert("sum".into(), wire("free", Wire::Metric(Metric::Sum.into())));
    by_whole.order_by = Some(OrderBy { metric: "sum".into(), ..Default::default() });
    let first = |request: v1::Aggregation| {
        let aggregations = compiled(&[("t".to_owned(), request)].into());
        let mut merged = count_all(&[rows(70_000)], &aggregations, None);
        merged.merge(count_all(&[rows(80_000)], &aggregations, None)).unwrap();
        let Some(PartialAggregation::Groups(groups)) = merged.aggregations.pop() else { panic!() };
        assert_eq!((groups.count_error_max, groups.list.len()), (0, 20_003));
        let selected = aggregations[0].aggregation.select_groups(groups);
        let names = selected.list.iter().map(|group| group.name.value(None)).collect::<Vec<_>>();
        (names, selected.other_count)
    };
    assert_eq!(first(by_whole.clone()), (vec![50_000.into(), 70_000.into()], 80_001));
    let gt = Some(flotilla_proto::convert::value_to_wire(&100.into()));
    by_whole.order_by = None;
    by_whole.having = vec![Having { metric: "sum".into(), gt, ..Default::default() }];
    assert_eq!(first(by_whole), (vec![50_000.into()], 0));
}

#[test]
fn aggregation_reserves_memory_and_can_stop() {
    let payloads: Vec<Payload> =
        (0..2_000).map(|n| Payload::from([("whole".to_owned(), Value::Int(n))])).collect();
    let inner = wire("whole", Wire::Terms(Terms::default()));
    let mut outer = wire("whole", Wire::Terms(Terms::default()));
    outer.aggregations.insert("inner".to_owned(), wire("whole", Wire::Percentiles(Percentiles::default())));
    outer.aggregations.insert("more".to_owned(), inner);
    let aggregations = compiled(&[("t".to_owned(), outer)].into());
    let segment = TestSegment::new(payloads, vec![false; 2_000], false);
    let run = || aggregate(&[&segment], &aggregations, None).unwrap();
    let memory_bytes = meter::uninterrupted(|| {
        run();
        meter::usage().memory_bytes
    });
    assert!(memory_bytes >= 2_000 * 2 * size_of::<PartialAggregation>(), "{memory_bytes}");
    assert!(meter::within(0, run).is_none());
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: flotilla_tests::size::default_or_long(40, 150),
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(0x0bde5),
        max_shrink_iters: 300,
        ..ProptestConfig::default()
    })]

    #[test]
    #[ignore = "slow"]
    fn ordered_pages_return_all_records_in_order(
        rows in prop::collection::vec((prop_oneof![matching_payload(), payload()], prop::bool::weighted(0.1), 0usize..3), 0..60),
        field in prop::sample::select(vec!["word", "whole", "float", "truth", "time", "id", "free"]),
        is_descending in any::<bool>(),
        then_by in prop::collection::vec((prop::sample::select(vec!["word", "truth", "free"]), any::<bool>()), 0..3),
        is_filtered in any::<bool>(),
        limit in 1usize..8,
    ) {
        use flotilla_model::order::OrderBy;
        let then_by = then_by.into_iter().map(|(field, is_descending)| OrderBy::new(field, is_descending, &spec()).unwrap());
        let order = OrderBy { then_by: then_by.collect(), ..OrderBy::new(field, is_descending, &spec()).unwrap() };
        let filter = is_filtered.then(|| CompiledFilter::new(&Filter::Exists("whole".into()), &spec()).unwrap());
        let segments: Vec<TestSegment> = (0..3).map(|number| {
            let own_rows = rows.iter().filter(|(_, _, segment)| *segment == number);
            let (payloads, dead) = own_rows.map(|(payload, is_dead, _)| (payload.clone(), *is_dead)).unzip();
            TestSegment { first: number as u32 * 1_000, ..TestSegment::new(payloads, dead, number < 2) }
        }).collect();
        let mut expected: Vec<(Vec<u8>, usize, u32)> = Vec::new();
        for (number, segment) in segments.iter().enumerate() {
            for row in (0..segment.rows()).filter(|row| segment.is_live(*row)) {
                let payload = &segment.payloads[row as usize];
                let key = segment.key(row).unwrap();
                if filter.as_ref().is_none_or(|filter| filter.matches(&key, payload)) {
                    expected.push((order.position(payload, &key), number, row));
                }
            }
        }
        expected.sort();
        let views: Vec<&dyn SegmentView> = segments.iter().map(|rows| rows as &dyn SegmentView).collect();
        let mut found: Vec<(Vec<u8>, usize, u32)> = Vec::new();
        let mut after: Option<Vec<u8>> = None;
        loop {
            let (page, more) =
                crate::scan_ordered(&views, &order, filter.as_ref(), after.as_deref(), limit).unwrap();
            prop_assert!(page.len() <= limit && (!more || page.len() == limit));
            after = page.last().map(|row| row.sort_key.clone()).or(after);
            found.extend(page.into_iter().map(|row| (row.sort_key, row.segment, row.row)));
            if !more {
                break;
            }
        }
        prop_assert_eq!(found, expected);
    }
}
