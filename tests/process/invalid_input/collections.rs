//! Invalid collection schemas.

use flotilla_proto::v1;
use flotilla_tests::api;
use tonic::Code;

use super::{DIMS, InvalidCase, OPEN, Request, failing_with, invalid};

fn create(spec: v1::CollectionSpec) -> Request {
    Request::Create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false })
}

fn spec() -> v1::CollectionSpec {
    api::collection("new", DIMS as u32, vec![])
}

fn spec_named(name: &str) -> v1::CollectionSpec {
    api::collection(name, DIMS as u32, vec![])
}

/// Creates a collection with a changed vector `default`.
fn vector(change: impl FnOnce(&mut v1::VectorParams)) -> Request {
    let mut spec = spec();
    change(spec.vectors.get_mut("default").expect("spec() contains the vector"));
    create(spec)
}

fn create_with_fields(fields: &[(&str, i32)]) -> Request {
    let mut spec = spec();
    spec.fields = fields.iter().map(|(path, kind)| ((*path).to_owned(), *kind)).collect();
    create(spec)
}

fn update(name: &str, add: &[(&str, i32)], ef: &[(&str, u32)]) -> Request {
    Request::Update(v1::UpdateCollectionRequest {
        name: name.to_owned(),
        add_fields: add.iter().map(|(path, kind)| ((*path).to_owned(), *kind)).collect(),
        ef_search: ef.iter().map(|(vector, ef)| ((*vector).to_owned(), *ef)).collect(),
        ..Default::default()
    })
}

pub(super) fn cases() -> Vec<InvalidCase> {
    let mut cases = names();
    cases.extend(schemas());
    cases.extend(requests());
    cases
}

/// Names never become paths. Still, the server rejects names that look like paths.
fn names() -> Vec<InvalidCase> {
    let hostile = [
        "",
        ".",
        "..",
        "../up",
        "a/b",
        "/etc/passwd",
        "a\\b",
        ".hidden",
        "a b",
        "a\0b",
        "a\nb",
        "%2e%2e/%2f",
        "ü",
        "日本",
        "\u{202e}rtl",
        "a:b",
        "**",
        "*a",
        "../*",
        "?",
        "'; drop",
        "~",
        "$HOME",
        "a\u{feff}",
    ];
    let case =
        |name: &str| invalid(&format!("collection {name:?}"), create(spec_named(name)), &["spec.name"]);
    let mut cases: Vec<InvalidCase> = hostile.iter().map(|name| case(name)).collect();
    let long = "n".repeat(256);
    cases.push(invalid(
        "name of 256 bytes",
        create(spec_named(&long)),
        &["spec.name", "256 bytes", "limit is 255"],
    ));
    let mut spec = spec();
    spec.vectors.insert("a/b".to_owned(), v1::VectorParams { dims: 2, ..Default::default() });
    cases.push(invalid("vector a/b", create(spec), &["spec.vectors", "not allowed"]));
    cases
}

fn schemas() -> Vec<InvalidCase> {
    let many_vectors = || {
        let mut spec = spec();
        for n in 0..17 {
            spec.vectors.insert(format!("v{n}"), v1::VectorParams { dims: 2, ..Default::default() });
        }
        create(spec)
    };
    let many_fields = || {
        let mut spec = spec();
        spec.fields = (0..257).map(|n| (format!("f{n}"), v1::FieldType::Bool.into())).collect();
        create(spec)
    };
    let hnsw = |m, ef_construction, ef_search| {
        let params = v1::HnswParams { m, ef_construction, ef_search, ..Default::default() };
        vector(|v| v.hnsw = Some(params))
    };
    let preset = v1::HnswParams { preset: "quick".to_owned(), ..Default::default() };
    let bit: i32 = v1::Datatype::Bit.into();
    let hamming: i32 = v1::Distance::Hamming.into();
    let sparse: i32 = v1::VectorKind::Sparse.into();
    let multi: i32 = v1::VectorKind::Multi.into();
    let partitions = |n| create(v1::CollectionSpec { partitions: n, ..spec() });
    let delimited = |delimiter: &str, strategy: v1::Strategy| {
        let shard_delimiter = delimiter.to_owned();
        let strategy = strategy.into();
        create(v1::CollectionSpec { shard_delimiter, strategy, ..spec() })
    };
    let hash = v1::Strategy::ConsistentHash;
    let range = v1::Strategy::Range;
    let shard_key = v1::Strategy::ShardKey;
    vec![
        invalid(
            "delimiter of 2 bytes",
            delimited("//", hash),
            &["spec.shard_delimiter", "one printable ASCII character"],
        ),
        invalid(
            "delimiter ü",
            delimited("ü", hash),
            &["spec.shard_delimiter", "one printable ASCII character"],
        ),
        invalid("delimiter 0", delimited("\0", shard_key), &["spec.shard_delimiter", "printable"]),
        invalid("no delimiter", delimited("", shard_key), &["spec.shard_delimiter", "is missing"]),
        invalid(
            "delimiter with ranges",
            delimited("/", range),
            &["spec.shard_delimiter", "with strategy range"],
        ),
        invalid(
            "no spec",
            Request::Create(v1::CreateCollectionRequest { spec: None, exist_ok: false }),
            &["spec", "missing"],
        ),
        failing_with(
            "duplicate",
            create(spec_named(OPEN)),
            Code::AlreadyExists,
            &["collection `open`", "exists"],
        ),
        invalid("dims 0", vector(|v| v.dims = 0), &["spec.vectors[default].dims", "1 to 65536", "got 0"]),
        invalid("dims 65537", vector(|v| v.dims = 65_537), &["dims", "1 to 65536", "got 65537"]),
        invalid("dims max", vector(|v| v.dims = u32::MAX), &["dims", "1 to 65536", "got 4294967295"]),
        invalid("distance 9", vector(|v| v.distance = 9), &["distance", "9 is not a distance"]),
        invalid("datatype 9", vector(|v| v.datatype = 9), &["default].datatype", "9 is not a datatype"]),
        invalid("kind 9", vector(|v| v.kind = 9), &["default].kind", "9 is not a kind"]),
        invalid(
            "hamming for floats",
            vector(|v| v.distance = hamming),
            &["default].distance", "datatype bit"],
        ),
        invalid(
            "dot for bits",
            vector(|v| (v.datatype, v.distance) = (bit, v1::Distance::Dot.into())),
            &["default].distance", "hamming"],
        ),
        invalid(
            "sparse with 4 dims",
            vector(|v| v.kind = sparse),
            &["default].dims", "no dimensions", "got 4"],
        ),
        invalid(
            "sparse with cosine",
            vector(|v| (v.kind, v.dims, v.distance) = (sparse, 0, v1::Distance::Cosine.into())),
            &["default].distance", "only distance dot"],
        ),
        invalid(
            "sparse with bits",
            vector(|v| (v.kind, v.dims, v.datatype) = (sparse, 0, bit)),
            &["default].datatype", "is bit", "datatype f32"],
        ),
        invalid(
            "lsh for multi vectors",
            vector(|v| (v.kind, v.index) = (multi, v1::IndexKind::Lsh.into())),
            &["default].index", "lsh needs"],
        ),
        invalid(
            "multi vector with 0 dims",
            vector(|v| (v.kind, v.dims) = (multi, 0)),
            &["dims", "1 to 65536", "got 0"],
        ),
        invalid(
            "lsh with 21 coarse functions",
            vector(|v| {
                v.index = v1::IndexKind::Lsh.into();
                v.lsh = Some(v1::LshParams { coarse: 21, fine: 64 });
            }),
            &["lsh.coarse", "1 to 20", "21"],
        ),
        invalid("index kind 9", vector(|v| v.index = 9), &["index", "9 is not"]),
        invalid("preset", vector(|v| v.hnsw = Some(preset)), &["quick", "fast, balanced"]),
        invalid("m 1", hnsw(1, 0, 0), &["hnsw.m", "2 to 256", "got 1"]),
        invalid("m 257", hnsw(257, 0, 0), &["hnsw.m", "2 to 256", "got 257"]),
        invalid("ef_construction", hnsw(0, 65_537, 0), &["hnsw.ef_construction", "1 to 65536", "65537"]),
        invalid("ef_search", hnsw(0, 0, u32::MAX), &["hnsw.ef_search", "1 to 65536"]),
        invalid("target 0", vector(|v| v.target_recall = Some(0.0)), &["target_recall", "above 0", "got 0"]),
        invalid(
            "target 95",
            vector(|v| v.target_recall = Some(95.0)),
            &["target_recall", "at most 1", "got 95"],
        ),
        invalid("target NaN", vector(|v| v.target_recall = Some(f32::NAN)), &["target_recall", "got NaN"]),
        invalid("17 vectors and one", many_vectors(), &["spec.vectors", "18 vectors", "limit is 16"]),
        invalid("257 fields", many_fields(), &["spec.fields", "257 fields", "limit is 256"]),
        invalid("257 partitions", partitions(257), &["spec.partitions", "1 to 256", "got 257"]),
        invalid("all partitions", partitions(u32::MAX), &["spec.partitions", "1 to 256"]),
        invalid("field type 0", create_with_fields(&[("f", 0)]), &["spec.fields[f]", "not a field type"]),
        invalid(
            "field type 99",
            create_with_fields(&[("f", 99)]),
            &["spec.fields[f]", "99 is not a field type"],
        ),
        invalid(
            "empty path step",
            create_with_fields(&[("a..b", 1)]),
            &["spec.fields", "a..b", "a step is empty"],
        ),
        invalid("empty path", create_with_fields(&[("", 1)]), &["spec.fields", "a step is empty"]),
        invalid(
            "field in a field",
            create_with_fields(&[("a", 1), ("a.b", 1)]),
            &["spec.fields", "`a`", "`a.b`"],
        ),
    ]
}

fn requests() -> Vec<InvalidCase> {
    let text: i32 = v1::FieldType::Text.into();
    let get = |name: &str| Request::Describe(v1::GetCollectionRequest { name: name.to_owned() });
    let remove = |name: &str| {
        Request::Drop(v1::DeleteCollectionRequest { name: name.to_owned(), ..Default::default() })
    };
    vec![
        failing_with("get of unknown", get("nope"), Code::NotFound, &["collection `nope` does not exist"]),
        failing_with(
            "delete of unknown",
            remove("nope"),
            Code::NotFound,
            &["collection `nope` does not exist"],
        ),
        failing_with("delete without name", remove(""), Code::NotFound, &["collection `` does not exist"]),
        failing_with(
            "update of unknown",
            update("nope", &[("f", text)], &[]),
            Code::NotFound,
            &["collection `nope` does not exist"],
        ),
        invalid("another type", update(OPEN, &[("n", text)], &[]), &["add_fields[n]", "declared as integer"]),
        invalid("no type", update(OPEN, &[("f", 0)], &[]), &["add_fields[f]", "not a field type"]),
        invalid("a nested field", update(OPEN, &[("n.m", text)], &[]), &["fields", "`n`"]),
        invalid("ef 0", update(OPEN, &[], &[("default", 0)]), &["ef_search[default]", "1 to 65536", "got 0"]),
        invalid("ef too large", update(OPEN, &[], &[("default", 65_537)]), &["ef_search[default]", "65537"]),
        invalid("ef of unknown vector", update(OPEN, &[], &[("third", 10)]), &["ef_search[third]", "vector"]),
    ]
}
