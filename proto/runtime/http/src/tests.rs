//! Tests of the translation, with prost as the reference for the binary form. The process tests cover the
//! HTTP side.

use flotilla_proto::PREFIX_BYTES;
use flotilla_proto::access::RULES;
use flotilla_proto::v1;
use flotilla_tests::api;
use flotilla_tests::replay::replay;
use proptest::prelude::*;
use prost::Message;
use serde_json::{Value as Json, json};

use crate::schema::{MessageType, SCHEMA};
use crate::to_json::VectorFormat;
use crate::{from_json, openapi, to_json};

fn message_type<M>() -> &'static MessageType {
    let name = std::any::type_name::<M>().rsplit("::").next().unwrap();
    SCHEMA.messages.iter().find(|message| message.name == name).unwrap()
}

fn parse<M: Message + Default>(json: impl ToString) -> Result<M, String> {
    match from_json::translate(json.to_string().as_bytes(), message_type::<M>(), 0) {
        Ok(framed) => Ok(M::decode(&framed[PREFIX_BYTES..]).unwrap()),
        Err(status) => Err(status.message().to_owned()),
    }
}

fn print<M: Message>(message: &M, vector_format: VectorFormat) -> Json {
    let mut text = Vec::new();
    to_json::translate(&message.encode_to_vec(), message_type::<M>(), vector_format, &mut text).unwrap();
    serde_json::from_slice(&text).unwrap()
}

#[test]
fn each_public_method_has_a_path() {
    let mut served: Vec<&str> = SCHEMA.rpcs.values().map(|rpc| &rpc.grpc_path.path()[1..]).collect();
    served.sort_unstable();
    let public: Vec<&str> =
        RULES.iter().map(|(name, _)| *name).filter(|name| name.starts_with("flotilla.v1.")).collect();
    assert_eq!(served, public, "schema/descriptors.rs may lack the type of a new field");
}

#[test]
fn description_has_comments_and_no_dead_reference() {
    let description = openapi::describe();
    for rest in description.to_string().split(r##""$ref":"#"##).skip(1) {
        let pointer = rest.split('"').next().unwrap();
        assert!(description.pointer(pointer).is_some(), "{pointer}");
    }
    let schemas = &description["components"]["schemas"];
    assert_eq!(schemas["SearchRequest"]["properties"]["vector"]["description"], "the query vector");
    assert_eq!(schemas["WriteMode"]["enum"][1], "insert_only");
}

#[test]
fn records_have_plain_values_and_vectors() {
    let json = json!({
        "key": u64::MAX,
        "version": 0,
        "payload": {"a": 1, "b": 1.0, "": [null, false, {"c": "\"é\n"}]},
        "vectors": {
            "dense": [0.5, -2.0],
            "sparse": {"indices": [7], "values": [0.1]},
            "empty": {"indices": [], "values": []},
            "multi": [[1.0], [2.0]],
        },
    });
    let record: v1::Record = parse(&json).unwrap();
    assert_eq!(record.key, Some(api::number_key(u64::MAX)));
    assert_eq!(record.payload["a"], api::int(1));
    assert_eq!(record.payload["b"], api::float(1.0));
    let nested = vec![api::null(), api::boolean(false), api::map(vec![("c", api::text("\"é\n"))])];
    assert_eq!(record.payload[""], api::list(nested));
    assert_eq!(record.vectors["dense"].values, [0.5, -2.0]);
    assert_eq!(record.vectors["sparse"].indices, [7]);
    assert_eq!(record.vectors["multi"].members[1].values, [2.0]);
    assert_eq!(print(&record, VectorFormat::List), json);
    assert_eq!(print(&record, VectorFormat::Base64)["vectors"]["dense"], "AAAAPwAAAMA=");
}

#[test]
fn columns_equal_rows() {
    let columns = r#"{"records": {"vectors": {"a": "AAAAPwAAAMA=", "b": [null, [[1]]]}, "key": [1, "x"],
        "payload": {"n": [5, null], "m": [[null], {}]}, "expires_at_ms": [null, 0]}, "collection": "c"}"#;
    let rows = json!({"collection": "c", "records": [
        {"key": 1, "vectors": {"a": [0.5]}, "payload": {"n": 5, "m": [null]}},
        {"key": "x", "vectors": {"a": [-2], "b": [[1]]}, "payload": {"m": {}}, "expires_at_ms": 0},
    ]});
    assert_eq!(parse::<v1::UpsertRequest>(columns).unwrap(), parse(rows).unwrap());
}

#[test]
fn empty_lists_select_their_variant() {
    let request: v1::DeleteRequest = parse(json!({"keys": [], "filter": null})).unwrap();
    assert_eq!(request.target, Some(v1::delete_request::Target::Keys(v1::KeyList::default())));
    let expression = api::filter(v1::filter::Kind::Expression("a = 1".into()));
    assert_eq!(
        parse(json!({"all": ["a = 1", {"all": []}]})),
        Ok(api::all(vec![expression, api::all(vec![])]))
    );
}

#[test]
fn integer_keys_of_maps_and_infinite_floats_are_texts() {
    let response =
        v1::CompactCollectionResponse { log_indexes: [(0, 0), (7, 9)].into(), ..Default::default() };
    assert_eq!(print(&response, VectorFormat::List)["log_indexes"], json!({"0": 0, "7": 9}));
    assert_eq!(parse(print(&response, VectorFormat::List)), Ok(response));
    let hit = v1::Hit { score: f32::NEG_INFINITY, ..Default::default() };
    assert_eq!(
        print(&hit, VectorFormat::List),
        json!({"score": "-Infinity", "highlights": [], "highlight_fields": [], "passages": [], "lines": [], "more_lines": 0})
    );
}

#[test]
fn errors_name_the_field_and_the_value() {
    for (json, expected) in [
        ("[]", "message: must be an object, got a list"),
        ("{} {}", "message: is not valid JSON: trailing characters at line 1 column 4"),
        (r#"{"colection": "c"}"#, "colection: is not a field of UpsertRequest; did you mean `collection`?"),
        (r#"{"ttl_ms": 1, "ttl_ms": 2}"#, "ttl_ms: occurs twice"),
        (r#"{"ttl_ms": 1.5}"#, "ttl_ms: must be an integer from 0 to 18446744073709551615, got 1.5"),
        (
            r#"{"mode": "x"}"#,
            r#"mode: must be one of upsert, insert_only, update_only, if_version, merge, got "x""#,
        ),
        (r#"{"condition": {"all": [], "any": []}}"#, "condition.any: cannot be combined with `all`"),
        (r#"{"records": [{}, {"key": -1}]}"#, "records[1].key: must be a text or an integer from 0 to"),
        (r#"{"records": [null]}"#, "records[0]: must be an object, got null"),
        (r#"{"records": [{"vectors": {"v": [1, 1e39]}}]}"#, "records[0].vectors.v[1]: must be a number from"),
        (r#"{"records": [{"vectors": {"v": [[1], 2]}}]}"#, "records[0].vectors.v[1]: must be a list, got 2"),
        (r#"{"records": [{"vectors": {"v": "AAAA"}}]}"#, "records[0].vectors.v: must have 4 bytes for each"),
        (r#"{"records": {"key": [1], "payload": {"a": []}}}"#, "records.payload.a: must have 1 elements"),
        (
            r#"{"records": {"key": [], "vectors": {"v": "AAAAPw=="}}}"#,
            "records.vectors.v: must have 0 equal rows",
        ),
    ] {
        let error = parse::<v1::UpsertRequest>(json).unwrap_err();
        assert!(error.starts_with(expected), "{json}: {error}");
    }
    let error = parse::<v1::Value>("[".repeat(200)).unwrap_err();
    assert!(error.contains("more than 100 levels"), "{error}");
}

#[test]
fn replay_http_json_corpus() {
    replay("http_json", 20_000, crate::fuzz::http_json);
}

fn any_json() -> impl Strategy<Value = Json> {
    let scalar = prop_oneof![
        Just(Json::Null),
        any::<bool>().prop_map(Json::from),
        any::<i64>().prop_map(Json::from),
        any::<u64>().prop_map(Json::from),
        any::<f64>().prop_map(Json::from),
        ".{0,200}".prop_map(Json::from),
    ];
    scalar.prop_recursive(4, 40, 5, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..5).prop_map(Json::from),
            prop::collection::vec((".{0,5}", inner), 0..5).prop_map(Json::from_iter),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn values_round_trip(json in any_json()) {
        prop_assert_eq!(print(&parse::<v1::Value>(&json).unwrap(), VectorFormat::List), json);
    }

    #[test]
    fn vectors_round_trip(components in prop::collection::vec(any::<f32>(), 1..5_000)) {
        let record = api::record(api::key("k"), components, vec![]);
        for vector_format in [VectorFormat::List, VectorFormat::Base64] {
            prop_assert_eq!(&parse::<v1::Record>(print(&record, vector_format)).unwrap(), &record);
        }
    }
}
