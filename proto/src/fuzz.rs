//! Entry points for fuzzing the decoders of wire messages.
//!
//! Compiled only for tests and with the feature `fuzz`. Each function accepts arbitrary bytes and panics if a
//! promise is broken. The targets in `tests/fuzz` call them, and the tests below replay their corpora.

use std::fmt::Debug;

use flotilla_model::Violation;
use flotilla_model::filter::{CompiledFilter, Filter, text};
use flotilla_model::fulltext::Language;
use flotilla_model::limits::FILTER_TEXT_BYTES_MAX;
use flotilla_model::placement::CollectionPlacement;
use flotilla_model::record::{Key, Record, Value};
use flotilla_model::schema::{CollectionSpec, Distance, FieldType, Hnsw, IndexKind, VectorSpec};
use prost::Message;

use crate::convert::*;
use crate::{peer, shard, v1};

/// Number of messages that [`wire`] supports. The first byte selects one.
const MESSAGES: u8 = 26;

/// Decodes and uses a message. The first byte selects the type, the others are the encoded message.
///
/// **Invariants.** The result is an error or a value, never a panic. Converting a value to a message and back
/// returns the same value. The key of a valid record survives its stored form. A compiled filter and its
/// negation never agree. In a valid collection, each key has a partition, and the area of the partition
/// contains the key.
pub fn wire(bytes: &[u8]) {
    let Some((kind, message)) = bytes.split_first() else { return };
    match kind % MESSAGES {
        0 => record(message),
        1 => filter(message),
        2 => spec(message),
        3 => placement(message),
        4 => drop(convert_round_trip(message, map_from_wire, map_to_wire)),
        5 => drop(convert_round_trip(message, node_from_wire, node_to_wire)),
        6 => message_round_trip::<v1::UpsertRequest>(message),
        7 => message_round_trip::<v1::GetRequest>(message),
        8 => message_round_trip::<v1::DeleteRequest>(message),
        9 => message_round_trip::<v1::ScanRequest>(message),
        10 => message_round_trip::<v1::CountRequest>(message),
        11 => message_round_trip::<v1::SearchRequest>(message),
        12 => message_round_trip::<v1::SearchResponse>(message),
        13 => message_round_trip::<v1::UpdateCollectionRequest>(message),
        14 => message_round_trip::<v1::PlanRequest>(message),
        15 => message_round_trip::<v1::ControlRequest>(message),
        16 => message_round_trip::<shard::WriteRequest>(message),
        17 => message_round_trip::<shard::SearchResponse>(message),
        18 => message_round_trip::<shard::ImportRequest>(message),
        19 => message_round_trip::<peer::Appends>(message),
        20 => message_round_trip::<peer::SnapshotOffer>(message),
        21 => message_round_trip::<peer::SnapshotPiece>(message),
        22 => message_round_trip::<peer::JoinRequest>(message),
        23 => message_round_trip::<peer::StatusResponse>(message),
        24 => text_stats(message),
        _ => text(message),
    }
}

/// Checks that a decoded message is unchanged after encoding and decoding.
fn message_round_trip<W: Message + Default + Debug>(bytes: &[u8]) {
    if let Ok(message) = W::decode(bytes) {
        let again = W::decode(message.encode_to_vec().as_slice());
        assert_eq!(again.map(|again| format!("{again:?}")), Ok(format!("{message:?}")));
    }
}

/// Converts a message to a domain value. Checks that converting it back and forth returns the same value.
/// Compares debug output, because NaN does not equal itself.
fn convert_round_trip<W: Message + Default, D: Debug>(
    bytes: &[u8],
    from_wire: impl Fn(W) -> Result<D, Violation>,
    to_wire: impl Fn(&D) -> W,
) -> Option<D> {
    let value = from_wire(W::decode(bytes).ok()?).ok()?;
    let encoded = to_wire(&value).encode_to_vec();
    let again = W::decode(encoded.as_slice()).map(&from_wire);
    assert_eq!(again.map(|again| format!("{again:?}")), Ok(format!("{:?}", Ok::<_, Violation>(&value))));
    Some(value)
}

/// Returns a collection with a vector and a field of each type.
fn collection() -> CollectionSpec {
    let vector = VectorSpec::new(2, Distance::Cosine, IndexKind::Hnsw(Hnsw::default()));
    let fields = [
        ("k", FieldType::Keyword),
        ("i", FieldType::Integer),
        ("f.x", FieldType::Float),
        ("b", FieldType::Bool),
        ("d", FieldType::Datetime),
        ("t", FieldType::TEXT),
        ("u", FieldType::Uuid),
        ("g", FieldType::Geo),
        ("e", FieldType::text(Language::English)),
    ];
    CollectionSpec {
        name: "c".into(),
        vectors: [("v".to_owned(), vector)].into(),
        fields: fields.map(|(path, kind)| (path.to_owned(), kind)).into(),
        partitions: 4,
        ..Default::default()
    }
}

/// Decodes a request for text statistics.
fn text_stats(bytes: &[u8]) {
    message_round_trip::<shard::TextStatsRequest>(bytes);
    let Ok(request) = shard::TextStatsRequest::decode(bytes) else { return };
    for source in request.sources {
        for expansion in expansions_from_wire("expand", source.expand).iter().flatten() {
            assert_eq!(expansion.edits_to(expansion.word()), Some(0));
        }
        if let Ok(words) = words_from_wire(source.words) {
            assert_eq!(words_from_wire(words.iter().map(word_to_wire).collect()), Ok(words));
        }
    }
}

/// Decodes a full-text query. A node accepts each valid query, and each of its words matches itself.
fn text(bytes: &[u8]) {
    let Ok(query) = v1::TextQuery::decode(bytes) else { return };
    let spec = collection();
    let Ok(checked) = text_query_from_wire(&query, &spec, false) else { return };
    assert!(checked.has_words() || query.syntax);
    assert!(checked.expansions(0).all(|expansion| expansion.edits_to(expansion.word()) == Some(0)));
    if checked.has_words() {
        assert_eq!(
            term_query_from_wire(term_query_to_wire(&checked.terms), &spec).as_ref(),
            Ok(&*checked.terms)
        );
    }
}

fn record(bytes: &[u8]) {
    let from_wire = |wire| record_from_wire("record", wire);
    let direct = record_from_encoded(|| "record".to_owned(), bytes);
    let via_message = decode_record("record", bytes).and_then(from_wire);
    assert_eq!(format!("{direct:?}"), format!("{via_message:?}"), "both decoders must return the same");
    let Some(record) = convert_round_trip(bytes, from_wire, |record: &Record| record_to_wire(record.clone()))
    else {
        return;
    };
    if collection().check_record("record", &record).is_ok() {
        assert_eq!(Key::from_bytes(&record.key.to_bytes()).as_ref(), Some(&record.key));
        assert!(record.vectors.values().flat_map(|v| v.dense()).flatten().all(|x| x.is_finite()));
    }
}

/// Returns records to evaluate filters on.
fn samples() -> [Record; 3] {
    let nested = Value::Map([("x".to_owned(), Value::Float(2.5))].into());
    let day = "2026-11-21T12:00:00Z";
    let full = Record::new("key").field("k", "ab").field("i", 7).field("f", nested).field("b", true);
    let lists = Value::List(vec![Value::Int(1), Value::Null, Value::Text("ab".into()), Value::List(vec![])]);
    let point = Value::List(vec![13.4.into(), 52.5.into()]);
    let full = full.field("u", "0191d2a47b3c7def8abc0123456789ab").field("g", point).field("e", "words run");
    [full.field("d", day).field("t", "some text"), Record::new(7).field("k", lists), Record::new(0)]
}

fn filter(bytes: &[u8]) {
    let Some(filter) = convert_round_trip(bytes, filter_from_wire, filter_to_wire) else { return };
    let spec = collection();
    let Ok(compiled) = CompiledFilter::new(&filter, &spec) else { return };
    let negated = CompiledFilter::Not(Box::new(compiled.clone()));
    for record in samples() {
        let is_match = compiled.matches(&record.key, &record.payload);
        assert_eq!(negated.matches(&record.key, &record.payload), !is_match);
    }
    // The double negation may exceed a limit. Otherwise it must compile.
    let twice = Filter::Not(Box::new(Filter::Not(Box::new(filter))));
    if let Ok(twice) = CompiledFilter::new(&twice, &spec) {
        let agrees = |r: Record| twice.matches(&r.key, &r.payload) == compiled.matches(&r.key, &r.payload);
        assert!(samples().into_iter().all(agrees));
    }
}

/// Parses a filter text.
///
/// **Invariants.** The parser never panics. An error contains a valid position. A parsed filter survives
/// printing and parsing, conversion to a message and back, and never exceeds a limit of the compiler.
pub fn filter_text(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let filter = match text::parse(&text) {
        Ok(filter) => filter,
        Err(error) => {
            let line = text.split('\n').nth(error.line - 1).map(|line| line.chars().count());
            assert!(line.is_some_and(|chars| (1..=chars + 1).contains(&error.column)), "{error}");
            assert_eq!(error.snippet(&text).split('\n').count(), 2);
            return;
        }
    };
    let printed = text::print(&filter);
    if printed.len() <= FILTER_TEXT_BYTES_MAX {
        assert_eq!(format!("{:?}", text::parse(&printed)), format!("{:?}", Ok::<_, Violation>(&filter)));
    }
    let converted = filter_from_wire(filter_to_wire(&filter));
    assert_eq!(format!("{converted:?}"), format!("{:?}", Ok::<_, Violation>(&filter)));
    if let Err(error) = CompiledFilter::new(&filter, &CollectionSpec::default()) {
        assert!(!error.description.contains("limit"), "{error}");
    }
}

fn spec(bytes: &[u8]) {
    let Some(spec) = convert_round_trip(bytes, spec_from_wire, spec_to_wire) else { return };
    if spec.check().is_ok() {
        let slots = spec.strategy.slots();
        assert!(samples().iter().all(|record| spec.strategy.slot(&record.key) < slots));
        assert!(spec.partitions as usize <= slots);
        samples().iter().for_each(|record| drop(spec.check_record("record", record)));
    }
}

fn placement(bytes: &[u8]) {
    let Some(placement) = convert_round_trip(bytes, placement_from_wire, placement_to_wire) else { return };
    let CollectionPlacement { spec, partitions, .. } = &placement;
    let mut ids: Vec<_> = partitions.iter().map(|partition| partition.id).collect();
    ids.sort_unstable();
    ids.dedup();
    partitions
        .iter()
        .for_each(|partition| drop((partition.target_replicas(), partition.replica_nodes().count())));
    let moving = placement.moving_keys();
    if spec.check().is_ok() && ids.len() == partitions.len() {
        for Record { key, .. } in samples() {
            let owner = placement.partition_of(&key).map(|partition| partition.id);
            assert!(owner.is_some(), "no partition owns {key}");
            let owned_keys = placement.owned_keys(owner.unwrap_or_default());
            assert!(owned_keys.contains(&key.to_bytes()), "{key} in {owned_keys:?}");
            assert_eq!(
                owned_keys.difference(&moving).contains(&key.to_bytes()),
                !moving.contains(&key.to_bytes())
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_tests::replay::{replay, store_input};

    use super::*;

    #[test]
    fn wire_corpus_passes() {
        replay("wire", 4_000, wire);
    }

    #[test]
    fn filter_text_corpus_passes() {
        replay("filter_text", 4_000, filter_text);
    }

    #[test]
    #[ignore = "writes the corpus anew"]
    fn manual_seeds_of_filter_text() {
        for (n, text) in [
            r#"power_state = "on" and cpu >= 8 and name ~ "web*""#,
            "not (a != -1.5e3 or `b c`.0 not in (1, 'x', true)) and 8 <= cpu < 64 and load between 0 and 1",
            r"name !~ 'w\*\u{e4}?\\' or owner is null",
            "key in (1, \"a\") or exists b\n  and key != 7 or false",
            "a == (\"",
            "within(at.`b c`, 52.5, -13, 1e3) or not within_box(at, 10, 170, -10, -170.5) and within = 1",
        ]
        .iter()
        .enumerate()
        {
            store_input("filter_text", &format!("seed-{n}"), text.as_bytes());
        }
    }

    #[test]
    #[ignore = "writes the corpus anew"]
    fn manual_seeds() {
        let vector = [("v".to_owned(), v1::Vector { values: vec![0.6, 0.8], ..Default::default() })];
        let [full, lists, _] = samples();
        let mut records = [record_to_wire(full), record_to_wire(lists)];
        records[0].vectors = vector.clone().into();
        let seed = |name: &str, kind: u8, message: &dyn Fn() -> Vec<u8>| {
            store_input("wire", &format!("seed-{name}"), &[vec![kind], message()].concat());
        };
        seed("record", 0, &|| records[0].encode_to_vec());
        seed("lists", 0, &|| records[1].encode_to_vec());
        let field = |f: &str| f.to_owned();
        let range = flotilla_model::filter::Bounds {
            gt: Some(1.into()),
            lte: Some(2.5.into()),
            ..Default::default()
        };
        let filter = Filter::All(vec![
            Filter::Any(vec![Filter::Equal(field("b"), true.into()), Filter::Exists(field("f.x"))]),
            Filter::Not(Box::new(Filter::In(field("k"), vec!["ab".into(), "c".into()]))),
            Filter::Range(field("i"), range),
            Filter::Equal(field("d"), "2026-11-21T13:00:00+01:00".into()),
            Filter::Prefix(field("t"), "some".into()),
            Filter::Glob(field("k"), "a*\\?".into()),
            Filter::Keys(vec![7.into(), "key".into()]),
            Filter::Match { field: field("t"), query: "some words".into(), any: true },
            Filter::Phrase(field("t"), "some text".into()),
            Filter::Equal(field("u"), "{0191D2A4-7B3C-7DEF-8ABC-0123456789AB}".into()),
            Filter::Match { field: field("e"), query: "running words".into(), any: false },
            Filter::Within { field: field("g"), lat: 52.5, lon: 13.4, radius_m: 1e3 },
            Filter::WithinBox { field: field("g"), top: 1.0, left: 170.0, bottom: -1.0, right: -170.0 },
        ]);
        let filter = filter_to_wire(&filter);
        seed("filter", 1, &|| filter.encode_to_vec());
        let mut spec = collection();
        seed("spec", 2, &|| spec_to_wire(&spec).encode_to_vec());
        let one = |id: u64| {
            flotilla_model::placement::Partition::new(
                flotilla_model::ids::PartitionId(id),
                vec![flotilla_model::ids::NodeId(1)],
            )
        };
        spec.strategy =
            flotilla_model::schema::Strategy::Range { splits: vec![5.into(), "a".into(), "k".into()] };
        let ranges = CollectionPlacement {
            id: flotilla_model::ids::CollectionId::from_u128(7),
            spec,
            epoch: flotilla_model::ids::Epoch(3),
            partitions: (1..=4).map(one).collect(),
            slots: vec![0, 1, 2, 3].into(),
            slot_move: Some(flotilla_model::placement::SlotMove {
                id: 9,
                from: flotilla_model::ids::PartitionId(1),
                to: flotilla_model::ids::PartitionId(2),
                slots: vec![0],
            }),
            replacements: Default::default(),
            tenancy: None,
        };
        seed("placement", 3, &|| placement_to_wire(&ranges).encode_to_vec());
        let node = flotilla_model::placement::Node::new(
            flotilla_model::ids::NodeId(1),
            uuid::Uuid::from_u128(5),
            "http://127.0.0.1:1",
        );
        let map = flotilla_model::placement::PlacementMap {
            aliases: Default::default(),
            entries: Default::default(),
            epoch: flotilla_model::ids::Epoch(4),
            nodes: vec![node.clone()],
            collections: [ranges].into(),
            meta: vec![flotilla_model::ids::NodeId(1)],
        };
        seed("map", 4, &|| map_to_wire(&map).encode_to_vec());
        seed("node", 5, &|| node_to_wire(&node).encode_to_vec());
        let upsert =
            v1::UpsertRequest { collection: "c".into(), records: records.into(), ..Default::default() };
        seed("upsert", 6, &|| upsert.encode_to_vec());
        let search = v1::SearchRequest {
            collection: "c".into(),
            vector: Some(vector[0].1.clone()),
            filter: Some(filter),
            limit: Some(3),
            ..Default::default()
        };
        seed("search", 11, &|| search.encode_to_vec());
        let expansion = shard::TextExpansion {
            word: "so".into(),
            prefix: true,
            edits: 1,
            forms: true,
            ..Default::default()
        };
        let source = shard::StatsSource {
            name: "t".into(),
            words: vec![shard::Word { text: "some".into(), ..Default::default() }],
            expand: vec![expansion],
            ..Default::default()
        };
        let request = shard::TextStatsRequest { sources: vec![source], ..Default::default() };
        seed("text_stats", 24, &|| request.encode_to_vec());
        let query = v1::TextQuery { field: "t".into(), query: "some te".into(), ..Default::default() };
        let query = v1::TextQuery { prefix_last: true, fuzzy_edits: 2, ..query };
        seed("text", 25, &|| query.encode_to_vec());
        let file = peer::SnapshotFile { path: "MANIFEST".into(), bytes: 70, crc: 9 };
        let offer = peer::SnapshotOffer { files: vec![file], ..Default::default() };
        seed("offer", 20, &|| offer.encode_to_vec());
        let piece =
            peer::SnapshotPiece { bytes: b"piece".as_slice().into(), offset: 4, ..Default::default() };
        seed("piece", 21, &|| piece.encode_to_vec());
    }
}
