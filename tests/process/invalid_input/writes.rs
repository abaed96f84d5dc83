//! Invalid writes. Each invalid record follows a valid one, because a batch is written completely or not at
//! all.

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use tonic::Code;

use super::{InvalidCase, OPEN, Request, STRICT, failing_with, invalid};

fn valid() -> v1::Record {
    api::record(api::key("good"), vec![1.0, 0.0, 0.0, 0.0], vec![("n", api::int(1))])
}

/// Upserts a valid record and then this one.
fn upsert_after_valid(collection: &str, bad: v1::Record) -> Request {
    Request::Upsert(v1::UpsertRequest {
        collection: collection.to_owned(),
        records: vec![valid(), bad],
        ..Default::default()
    })
}

fn vector(values: Vec<f32>) -> Request {
    upsert_after_valid(OPEN, api::record(api::key("bad"), values, vec![]))
}

fn other_vector(name: &str, values: Vec<f32>) -> Request {
    let mut record = valid();
    record.vectors.insert(name.to_owned(), api::dense(values));
    upsert_after_valid(OPEN, record)
}

/// Upserts a record with a vector of any form.
fn upsert_vector(name: &str, vector: v1::Vector) -> Request {
    let mut record = valid();
    record.vectors.insert(name.to_owned(), vector);
    upsert_after_valid(OPEN, record)
}

/// Returns vectors that are invalid for narrow datatypes, sparse vectors or multi vectors, with the name of
/// the vector field.
pub(super) fn invalid_vectors() -> Vec<(&'static str, &'static str, v1::Vector, Vec<&'static str>)> {
    let sparse = |indices: Vec<u32>, values: Vec<f32>| v1::Vector { values, indices, ..Default::default() };
    let multi = |members: Vec<Vec<f32>>| v1::Vector {
        members: members.into_iter().map(|values| v1::MultivectorMember { values }).collect(),
        ..Default::default()
    };
    let both = v1::Vector { values: vec![1.0; 2], ..multi(vec![vec![1.0; 2]]) };
    let many: Vec<u32> = (0..16_385).collect();
    let ones = vec![1.0; many.len()];
    vec![
        (
            "beyond f16",
            "half",
            api::dense(vec![1.0, 65_505.0]),
            vec!["component 1 is 65505", "-65504 to 65504"],
        ),
        ("f16 zero", "half", api::dense(vec![1e-9, 0.0]), vec!["rounded to f16", "no direction"]),
        ("beyond i8", "byte", api::dense(vec![1.0, -129.0]), vec!["component 1 is -129", "-128 to 127"]),
        ("NaN as i8", "byte", api::dense(vec![f32::NAN, 1.0]), vec!["component 0 is NaN"]),
        ("0.5 as bit", "bit", api::dense(vec![0.0, 0.5]), vec!["component 1 is 0.5", "0 or 1"]),
        ("3 bits", "bit", api::dense(vec![0.0; 3]), vec!["expected 2 dimensions, got 3"]),
        ("unsorted", "sparse", sparse(vec![7, 3], vec![1.0; 2]), vec!["must ascend", "7 comes before 3"]),
        ("duplicate", "sparse", sparse(vec![7, 7], vec![1.0; 2]), vec!["each once", "7 comes before 7"]),
        ("NaN in sparse", "sparse", sparse(vec![7], vec![f32::NAN]), vec!["index 7 is NaN"]),
        ("too many", "sparse", sparse(many, ones), vec!["16385 indices", "limit is 16384"]),
        ("uneven", "sparse", sparse(vec![7, 8], vec![1.0]), vec!["2 indices and 1 values"]),
        (
            "dense for sparse",
            "sparse",
            api::dense(vec![1.0]),
            vec!["expected a sparse vector, got a dense one"],
        ),
        (
            "an empty sparse one",
            "sparse",
            sparse(vec![], vec![]),
            vec!["a sparse vector needs at least 1 index"],
        ),
        ("an empty multi one", "multi", multi(vec![]), vec!["a multivector needs at least 1 vector"]),
        (
            "sparse for dense",
            "second",
            sparse(vec![0, 1], vec![1.0; 2]),
            vec!["expected a dense", "a sparse one"],
        ),
        ("dense for multi", "multi", api::dense(vec![1.0; 2]), vec!["expected a multi vector, got a dense"]),
        ("a short member", "multi", multi(vec![vec![1.0; 2], vec![1.0]]), vec!["[1]", "expected 2", "got 1"]),
        ("a zero member", "multi", multi(vec![vec![0.0; 2]]), vec!["[0]", "zero vector"]),
        ("an empty member", "multi", multi(vec![vec![]]), vec!["[0]", "expected 2 dimensions, got 0"]),
        ("2,049 members", "multi", multi(vec![vec![1.0; 2]; 2_049]), vec!["2049 vectors", "limit is 2048"]),
        ("two forms", "multi", both, vec!["has members and also values"]),
    ]
}

fn upsert_field(collection: &str, name: &str, value: v1::Value) -> Request {
    upsert_after_valid(collection, api::record(api::key("bad"), vec![1.0; 4], vec![(name, value)]))
}

fn upsert_key(key: v1::Key) -> Request {
    upsert_after_valid(OPEN, api::record(key, vec![1.0; 4], vec![]))
}

fn delete(target: Option<v1::delete_request::Target>) -> Request {
    Request::Delete(v1::DeleteRequest {
        permanent: false,
        sync_term: 0,
        undo_step: 0,
        collection: OPEN.to_owned(),
        target,
        request: None,
    })
}

fn delete_keys(keys: Vec<v1::Key>) -> Request {
    delete(Some(v1::delete_request::Target::Keys(v1::KeyList { keys })))
}

fn nested(levels: usize) -> v1::Value {
    (0..levels).fold(api::int(1), |inner, _| api::list(vec![inner]))
}

pub(super) fn cases() -> Vec<InvalidCase> {
    let mut cases = vectors();
    cases.extend(invalid_vectors().into_iter().map(|(description, name, vector, words)| {
        let path = format!("records[1].vectors[{name}");
        let words: Vec<&str> = words.into_iter().chain([path.as_str()]).collect();
        invalid(description, upsert_vector(name, vector), &words)
    }));
    cases.extend(keys());
    cases.extend(payloads());
    cases.extend(deletes());
    cases
}

fn vectors() -> Vec<InvalidCase> {
    let path = "records[1].vectors[default]";
    vec![
        invalid("3 dimensions", vector(vec![1.0; 3]), &[path, "expected 4 dimensions, got 3"]),
        invalid("5 dimensions", vector(vec![1.0; 5]), &[path, "expected 4 dimensions, got 5"]),
        invalid("NaN", vector(vec![1.0, f32::NAN, 0.0, 0.0]), &[path, "component 1 is NaN"]),
        invalid("infinite", vector(vec![1.0, 0.0, f32::INFINITY, 0.0]), &[path, "component 2 is inf"]),
        invalid(
            "minus infinite",
            vector(vec![f32::NEG_INFINITY, 0.0, 0.0, 0.0]),
            &[path, "component 0 is -inf"],
        ),
        invalid("zero under cosine", vector(vec![0.0; 4]), &[path, "zero vector", "cosine"]),
        invalid("beyond 32 bits", vector(vec![f32::MAX; 4]), &[path, "exceeds the range"]),
        invalid(
            "unknown vector",
            other_vector("third", vec![1.0]),
            &["records[1].vectors[third]", "no vector"],
        ),
        invalid(
            "second vector",
            other_vector("second", vec![1.0]),
            &["vectors[second]", "expected 2", "got 1"],
        ),
        invalid(
            "an empty vector",
            other_vector("second", vec![]),
            &["vectors[second]", "expected 2", "got 0"],
        ),
    ]
}

fn keys() -> Vec<InvalidCase> {
    let no_key = v1::Record { key: None, ..valid() };
    let batch = |n: u64| {
        Request::Upsert(v1::UpsertRequest {
            collection: OPEN.to_owned(),
            records: (0..n).map(|n| v1::Record { key: Some(api::number_key(n)), ..valid() }).collect(),
            ..Default::default()
        })
    };
    let mode = |mode: i32| {
        let records = vec![valid()];
        Request::Upsert(v1::UpsertRequest {
            collection: OPEN.to_owned(),
            records,
            mode,
            ..Default::default()
        })
    };
    let expires =
        |time_ms: u64| upsert_after_valid(OPEN, v1::Record { expires_at_ms: Some(time_ms), ..valid() });
    let ttl_ms = 3_155_760_000_001;
    let collection = OPEN.to_owned();
    let ttl = v1::UpsertRequest { collection, records: vec![valid()], ttl_ms, ..Default::default() };
    let in_collection = |name: &str| upsert_after_valid(name, valid());
    vec![
        invalid("expiry time 0", expires(0), &["records[1].expires_at_ms", "1 to", "got 0"]),
        invalid("expiry too late", expires(u64::MAX), &["records[1].expires_at_ms", "253402300799999"]),
        invalid("long lifetime", Request::Upsert(ttl), &["ttl_ms", "3155760000000", "3155760000001"]),
        invalid("unknown mode", mode(5), &["mode", "0 to 4", "got 5"]),
        invalid("negative mode", mode(-1), &["mode", "0 to 4", "got -1"]),
        invalid("no key", upsert_after_valid(OPEN, no_key), &["records[1].key", "a key is needed"]),
        invalid(
            "key without kind",
            upsert_key(v1::Key { kind: None }),
            &["records[1].key", "a key is needed"],
        ),
        invalid("empty key", upsert_key(api::key("")), &["records[1].key", "at least 1 byte"]),
        invalid(
            "key of 1,025 bytes",
            upsert_key(api::key("k".repeat(1_025))),
            &["records[1].key", "1025 bytes", "1024"],
        ),
        invalid(
            "key of 1 MB",
            upsert_key(api::key("k".repeat(1 << 20))),
            &["records[1].key", "1048576 bytes", "1024"],
        ),
        invalid("1,001 records", batch(1_001), &["records", "1001 records", "limit is 1000"]),
        failing_with(
            "unknown collection",
            in_collection("nope"),
            Code::NotFound,
            &["collection `nope` does not exist"],
        ),
        failing_with("no collection", in_collection(""), Code::NotFound, &["collection `` does not exist"]),
        failing_with(
            "path as name",
            in_collection("../../etc"),
            Code::NotFound,
            &["collection `../../etc` does not exist"],
        ),
    ]
}

fn payloads() -> Vec<InvalidCase> {
    let inner = || api::map(vec![("ner", api::text("seven"))]);
    vec![
        invalid(
            "text for integer",
            upsert_field(OPEN, "n", api::text("7")),
            &["records[1].payload.n", "integer", "text"],
        ),
        invalid(
            "float for integer",
            upsert_field(OPEN, "n", api::float(7.5)),
            &["payload.n", "integer", "float"],
        ),
        invalid(
            "bool for integer",
            upsert_field(OPEN, "n", api::boolean(true)),
            &["payload.n", "integer", "bool"],
        ),
        invalid("text for float", upsert_field(OPEN, "x", api::text("1")), &["payload.x", "float", "text"]),
        invalid(
            "integer for keyword",
            upsert_field(OPEN, "word", api::int(1)),
            &["payload.word", "keyword", "integer"],
        ),
        invalid(
            "integer for bool",
            upsert_field(OPEN, "is", api::int(1)),
            &["payload.is", "bool", "integer"],
        ),
        invalid(
            "no datetime",
            upsert_field(OPEN, "at", api::text("yesterday")),
            &["payload.at", "datetime", "RFC 3339"],
        ),
        invalid(
            "map for integer",
            upsert_field(OPEN, "n", api::map(vec![])),
            &["payload.n", "integer", "map"],
        ),
        invalid(
            "wrong list item",
            upsert_field(OPEN, "n", api::list(vec![api::int(1), api::text("x")])),
            &["payload.n", "integer", "text"],
        ),
        invalid("a nested field", upsert_field(OPEN, "in", inner()), &["payload.in.ner", "integer", "text"]),
        invalid(
            "undeclared in strict",
            upsert_field(STRICT, "other", api::int(1)),
            &["payload.other", "strict"],
        ),
        invalid("NaN field", upsert_field(OPEN, "y", api::float(f64::NAN)), &["payload.y", "NaN"]),
        invalid("infinite field", upsert_field(OPEN, "x", api::float(f64::INFINITY)), &["payload.x", "inf"]),
        invalid("40 levels", upsert_field(OPEN, "deep", nested(40)), &["payload", "levels", "limit is 32"]),
        invalid(
            "2 MB of payload",
            upsert_field(OPEN, "big", api::text("x".repeat(2 << 20))),
            &["payload", "bytes", "1048576"],
        ),
        invalid(
            "a long name",
            upsert_field(OPEN, &"f".repeat(300), api::int(1)),
            &["payload", "300", "limit is 255"],
        ),
    ]
}

fn deletes() -> Vec<InvalidCase> {
    let by_filter = |filter| delete(Some(v1::delete_request::Target::Filter(filter)));
    let many = (0..1_001).map(api::number_key).collect();
    let unknown_collection = Request::Delete(v1::DeleteRequest {
        permanent: false,
        sync_term: 0,
        undo_step: 0,
        collection: "nope".to_owned(),
        target: Some(v1::delete_request::Target::Keys(v1::KeyList { keys: vec![api::key("a")] })),
        request: None,
    });
    vec![
        invalid("delete without a target", delete(None), &["target", "keys or a filter"]),
        invalid("1,001 keys", delete_keys(many), &["keys", "1001 keys", "limit is 1000"]),
        invalid(
            "delete of an empty key",
            delete_keys(vec![api::key("a"), api::key("")]),
            &["keys[1]", "at least 1 byte"],
        ),
        invalid(
            "delete without a key",
            delete_keys(vec![v1::Key { kind: None }]),
            &["keys[0]", "a key is needed"],
        ),
        invalid(
            "delete without a condition",
            by_filter(v1::Filter { kind: None }),
            &["filter", "a condition is needed"],
        ),
        invalid(
            "delete by a wrong type",
            by_filter(api::equal("n", api::text("x"))),
            &["filter.n", "integer", "text"],
        ),
        failing_with(
            "delete in unknown",
            unknown_collection,
            Code::NotFound,
            &["collection `nope` does not exist"],
        ),
    ]
}

/// Empty writes succeed and change nothing.
pub(super) async fn check_empty_writes(client: &Api) -> Option<String> {
    let upserted = client.upsert_records(OPEN, vec![]).await.map(|response| response.upserted);
    let deleted = client.delete_keys(OPEN, vec![]).await;
    match (&upserted, &deleted) {
        (Ok(0), Ok(0)) => None,
        _ => Some(format!("empty writes failed: {upserted:?}, {deleted:?}")),
    }
}
