//! Invalid searches, filters, scans and gets.

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use tonic::Code;

use super::{InvalidCase, OPEN, Request, STRICT, failing_with, invalid};

fn search(change: impl FnOnce(&mut v1::SearchRequest)) -> Request {
    let mut request = api::search(OPEN, vec![1.0, 0.0, 0.0, 0.0], 10);
    change(&mut request);
    Request::Search(Box::new(request))
}

fn vector(values: Vec<f32>) -> Request {
    search(|s| s.vector = Some(api::dense(values)))
}

/// Returns a count, a scan and a search with this filter. All of them must reject it.
fn filter_cases(name: &str, filter: v1::Filter, words: &[&str]) -> [InvalidCase; 3] {
    let count = v1::CountRequest { collection: OPEN.to_owned(), filter: Some(filter.clone()), read: None };
    let scan =
        v1::ScanRequest { collection: OPEN.to_owned(), filter: Some(filter.clone()), ..Default::default() };
    [
        invalid(&format!("count: {name}"), Request::Count(count), words),
        invalid(&format!("scan: {name}"), Request::Scan(scan), words),
        invalid(&format!("search: {name}"), search(|s| s.filter = Some(filter)), words),
    ]
}

pub(super) fn cases() -> Vec<InvalidCase> {
    let mut cases = searches();
    cases.extend(examples());
    cases.extend(groups());
    cases.extend(filters());
    cases.extend(pages());
    cases.extend(read_options());
    cases
}

/// Invalid read options, sent with each kind of read.
fn read_options() -> Vec<InvalidCase> {
    let read = v1::ReadOptions::default;
    let invalid_options = [
        (v1::ReadOptions { preference: 4, ..read() }, "read.preference: must be 0 to 3, got 4"),
        (v1::ReadOptions { consistency: -1, ..read() }, "read.consistency: must be 0 to 3, got -1"),
        (v1::ReadOptions { partial: i32::MAX, ..read() }, "read.partial: must be 0 to 2, got 2147483647"),
        (v1::ReadOptions { max_lag_ms: 1, ..read() }, "read.max_lag_ms: is 1"),
        (
            v1::ReadOptions { consistency: v1::Consistency::Bounded.into(), max_lag_ms: u64::MAX, ..read() },
            "read.max_lag_ms: must be 1 to 3600000",
        ),
        (v1::ReadOptions { tokens: vec![<_>::default(); 1_025], ..read() }, "read.tokens: 1025 tokens"),
    ];
    let mut cases = Vec::new();
    for (read, words) in invalid_options {
        let collection = OPEN.to_owned();
        let read = Some(read);
        let keys = vec![api::number_key(1)];
        let get =
            v1::GetRequest { collection: collection.clone(), keys, read: read.clone(), ..Default::default() };
        let scan =
            v1::ScanRequest { collection: collection.clone(), read: read.clone(), ..Default::default() };
        let count = v1::CountRequest { collection, filter: None, read: read.clone() };
        let search_request = search(|s| s.read = read);
        for (verb, request) in [
            ("get", Request::Get(get)),
            ("scan", Request::Scan(scan)),
            ("count", Request::Count(count)),
            ("search", search_request),
        ] {
            cases.push(invalid(&format!("{verb}: {words}"), request, &[words]));
        }
    }
    cases
}

fn searches() -> Vec<InvalidCase> {
    let limits = |limit, offset| search(|s| (s.limit, s.offset) = (Some(limit), offset));
    let name = |name: &str| search(|s| s.vector_name = name.to_owned());
    let strict = |filter| {
        search(|s| {
            s.collection = STRICT.to_owned();
            s.filter = Some(filter);
        })
    };
    let forms = super::writes::invalid_vectors().into_iter().map(|(description, name, vector, words)| {
        let words: Vec<&str> = words.into_iter().chain(["vector"]).collect();
        let request = search(|s| (s.vector_name, s.vector) = (name.to_owned(), Some(vector)));
        invalid(&format!("query: {description}"), request, &words)
    });
    let mut cases: Vec<InvalidCase> = forms.collect();
    cases.extend(vec![
        invalid("limit 0", limits(0, 0), &["limit", "1 to 10000", "got 0"]),
        invalid("limit 10,001", limits(10_001, 0), &["limit", "1 to 10000", "got 10001"]),
        invalid("limit max", limits(u32::MAX, 0), &["limit", "1 to 10000"]),
        invalid("offset + limit", limits(10, 9_991), &["offset + limit", "10000", "10001"]),
        invalid("offset max", limits(1, u32::MAX), &["offset + limit", "10000", "4294967296"]),
        invalid("ef", search(|s| s.ef = 65_537), &["ef", "65536", "got 65537"]),
        invalid(
            "oversampling",
            search(|s| s.oversampling = Some(0.5)),
            &["oversampling", "1 to 100", "got 0.5"],
        ),
        invalid(
            "oversampling NaN",
            search(|s| s.oversampling = Some(f32::NAN)),
            &["oversampling", "got NaN"],
        ),
        invalid("threshold NaN", search(|s| s.score_threshold = Some(f32::NAN)), &["score_threshold", "NaN"]),
        invalid("no vector", search(|s| s.vector = None), &["vector", "is missing"]),
        invalid("query of 3", vector(vec![1.0; 3]), &["vector", "expected 4 dimensions, got 3"]),
        invalid("query of none", vector(vec![]), &["vector", "expected 4 dimensions, got 0"]),
        invalid("query with NaN", vector(vec![1.0, 0.0, 0.0, f32::NAN]), &["vector", "component 3 is NaN"]),
        invalid("infinite query", vector(vec![f32::INFINITY; 4]), &["vector", "component 0 is inf"]),
        invalid("zero query", vector(vec![0.0; 4]), &["vector", "zero vector"]),
        invalid("unknown vector", name("third"), &["vector_name", "no vector `third`", "default, half"]),
        invalid("query for another vector", name("second"), &["vector", "expected 2 dimensions, got 4"]),
        invalid("undeclared in strict", strict(api::exists("other")), &["filter.other", "strict"]),
        failing_with(
            "unknown collection",
            search(|s| s.collection = "nope".into()),
            Code::NotFound,
            &["`nope`"],
        ),
    ]);
    cases
}

fn examples() -> Vec<InvalidCase> {
    use v1::example::Kind;
    let key = |key| v1::Example { kind: Some(Kind::Key(key)) };
    let vector =
        |values| v1::Example { kind: Some(Kind::Vector(v1::Vector { values, ..Default::default() })) };
    let like = |positive: Vec<v1::Example>, negative: Vec<v1::Example>| {
        let recommend = Some(v1::Recommend { positive, negative, strategy: 0 });
        search(|s| (s.vector, s.recommend) = (None, recommend))
    };
    let one = || key(api::number_key(1));
    let unknown = v1::Recommend { positive: vec![one()], strategy: i32::MAX, ..Default::default() };
    let unknown = search(|s| (s.vector, s.recommend) = (None, Some(unknown)));
    let both = search(|s| s.recommend = Some(v1::Recommend { positive: vec![one()], ..Default::default() }));
    let opposite = || vec![vector(vec![1.0, 0.0, 0.0, 0.0]), vector(vec![-3.0, 0.0, 0.0, 0.0])];
    vec![
        invalid("no example", like(vec![], vec![]), &["recommend.positive", "at least 1 example", "got 0"]),
        invalid("only negative", like(vec![], vec![one()]), &["recommend.positive", "at least 1 example"]),
        invalid(
            "101 examples",
            like(vec![one(); 101], vec![]),
            &["recommend", "101 examples", "limit is 100"],
        ),
        invalid("1 and 100 examples", like(vec![one()], vec![one(); 100]), &["101 examples", "100"]),
        invalid("example and vector", both, &["recommend", "cannot be combined with vector"]),
        invalid("unknown strategy", unknown, &["recommend.strategy", "0 to 3", "2147483647"]),
        invalid(
            "example without a kind",
            like(vec![one(), v1::Example { kind: None }], vec![]),
            &["recommend.positive[1]", "a key or a vector"],
        ),
        invalid(
            "negative example with an empty key",
            like(vec![one()], vec![key(api::key(""))]),
            &["recommend.negative[0]", "at least 1 byte"],
        ),
        invalid(
            "example with a key without a kind",
            like(vec![key(v1::Key { kind: None })], vec![]),
            &["recommend.positive[0]", "a key is needed"],
        ),
        invalid(
            "example with a long key",
            like(vec![key(api::key("k".repeat(1_025)))], vec![]),
            &["recommend.positive[0]", "1025", "1024"],
        ),
        invalid(
            "example with 3 dimensions",
            like(vec![vector(vec![1.0; 3])], vec![]),
            &["recommend.positive[0]", "expected 4 dimensions, got 3"],
        ),
        invalid(
            "negative example with NaN",
            like(vec![one()], vec![vector(vec![1.0, f32::NAN, 0.0, 0.0])]),
            &["recommend.negative[0]", "component 1 is NaN"],
        ),
        invalid(
            "example with a zero vector",
            like(vec![vector(vec![0.0; 4])], vec![]),
            &["recommend.positive[0]", "zero vector"],
        ),
        invalid("opposite examples", like(opposite(), vec![]), &["recommend", "cancel each other out"]),
        failing_with(
            "example with an unknown key",
            like(vec![one(), key(api::key("nobody"))], vec![]),
            Code::NotFound,
            &["record `nobody` does not exist"],
        ),
    ]
}

fn groups() -> Vec<InvalidCase> {
    let grouped_by = |field: &str, size, limit| {
        search(|s| (s.group_by, s.group_size, s.limit) = (field.to_owned(), size, Some(limit)))
    };
    let strict = search(|s| (s.collection, s.group_by) = (STRICT.to_owned(), "other".to_owned()));
    let paged = search(|s| (s.group_by, s.offset) = ("n".to_owned(), 3_324));
    let size_only = search(|s| s.group_size = 3);
    vec![
        invalid("groups by a float", grouped_by("x", 3, 10), &["group_by", "`x`", "float"]),
        invalid("groups by a bad path", grouped_by("a..b", 3, 10), &["group_by", "a..b", "a step is empty"]),
        invalid(
            "groups by a long path",
            grouped_by(&"n".repeat(256), 3, 10),
            &["group_by", "256 bytes", "255"],
        ),
        invalid("groups by an undeclared field", strict, &["group_by", "strict", "`other`", "word"]),
        invalid("groups of 101", grouped_by("n", 101, 10), &["group_size", "1 to 100", "got 101"]),
        invalid("groups of max", grouped_by("n", u32::MAX, 10), &["group_size", "1 to 100"]),
        invalid(
            "too many hits in groups",
            grouped_by("n", 100, 101),
            &["limit * group_size", "10000", "10100"],
        ),
        invalid("too many groups", grouped_by("n", 1, 10_001), &["limit", "1 to 10000", "10001"]),
        invalid("a late page of groups", paged, &["(offset + limit) * group_size", "10000", "10002"]),
        invalid("a size without groups", size_only, &["group_size", "is 3", "group_by"]),
    ]
}

fn filters() -> Vec<InvalidCase> {
    let deep = |levels| (1..levels).fold(api::exists("n"), |inner, _| api::not(inner));
    // With a short name, the message would exceed the limit for its decoded size first.
    let wide = api::all((0..65_000).map(|_| api::exists(&"n".repeat(40))).collect());
    let values = |n: i64| api::one_of("n", (0..n).map(api::int).collect());
    let range = |range| api::filter(v1::filter::Kind::Range(range));
    let field = || "n".to_owned();
    let empty = v1::filter::Range { field: field(), ..Default::default() };
    let twice = v1::filter::Range {
        field: field(),
        gt: Some(api::int(1)),
        gte: Some(api::int(1)),
        ..Default::default()
    };
    let mixed = api::between("free", Some(api::int(1)), Some(api::text("z")));
    let keys = |keys| api::filter(v1::filter::Kind::Keys(v1::filter::Keys { keys }));
    [
        filter_cases("no condition", v1::Filter { kind: None }, &["filter", "a condition is needed"]),
        filter_cases(
            "no nested condition",
            api::all(vec![v1::Filter { kind: None }]),
            &["filter", "a condition is needed"],
        ),
        filter_cases("33 levels", deep(33), &["filter", "levels", "limit is 32"]),
        filter_cases("40 levels", deep(40), &["filter", "levels", "limit is 32"]),
        filter_cases("65,001 conditions", wide, &["filter", "conditions", "limit is 65000"]),
        filter_cases("10,001 values", values(10_001), &["filter.n.in", "10001 values", "limit is 10000"]),
        filter_cases(
            "equal to null",
            api::equal("n", api::null()),
            &["filter.n.equal", "null equals nothing"],
        ),
        filter_cases("equal to a list", api::equal("n", api::list(vec![])), &["filter.n.equal", "list"]),
        filter_cases("equal to a map", api::equal("n", api::map(vec![])), &["filter.n.equal", "map"]),
        filter_cases("a wrong type", api::equal("n", api::text("7")), &["filter.n.equal", "integer", "text"]),
        filter_cases("NaN", api::equal("x", api::float(f64::NAN)), &["filter.x.equal", "NaN"]),
        filter_cases(
            "null in a list",
            api::one_of("n", vec![api::int(1), api::null()]),
            &["filter.n.in", "null"],
        ),
        filter_cases("no bounds", range(empty), &["filter.n.range", "at least one of"]),
        filter_cases("two lower bounds", range(twice), &["filter.n.range", "one of gt and gte"]),
        filter_cases("mixed bounds", mixed, &["filter.free.range", "different types"]),
        filter_cases(
            "ordered booleans",
            api::between("is", Some(api::boolean(true)), None),
            &["filter.is.gte", "no order"],
        ),
        filter_cases(
            "no datetime",
            api::between("at", Some(api::text("now")), None),
            &["filter.at", "datetime"],
        ),
        filter_cases("prefix of a number", api::prefix("n", "1"), &["filter.n.prefix", "needs text"]),
        filter_cases("glob of a number", api::glob("n", "1*"), &["filter.n.glob", "needs text"]),
        filter_cases("half an escape", api::glob("free", "a\\"), &["filter.free.glob", "lone backslash"]),
        filter_cases(
            "a long pattern",
            api::glob("free", &"*a".repeat(129)),
            &["filter.free.glob", "limit is 256"],
        ),
        filter_cases("an empty step", api::exists("a..b"), &["filter", "a..b", "a step is empty"]),
        filter_cases("an empty path", api::exists(""), &["filter", "a step is empty"]),
        filter_cases("an empty key", keys(vec![api::key("")]), &["filter.keys", "at least 1 byte"]),
        filter_cases(
            "a key of no kind",
            keys(vec![v1::Key { kind: None }]),
            &["filter.keys", "a key is needed"],
        ),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn pages() -> Vec<InvalidCase> {
    let scan = |limit, next: &str| {
        Request::Scan(v1::ScanRequest {
            collection: OPEN.to_owned(),
            limit,
            next: next.to_owned(),
            ..Default::default()
        })
    };
    let prefixed = |name: &str, prefix: &str, order_by: &str, words: &[&str]| {
        let collection = OPEN.to_owned();
        let order_by = order_by.to_owned();
        let key_prefix = Some(prefix.to_owned());
        let request = v1::ScanRequest { collection, key_prefix, order_by, ..Default::default() };
        invalid(name, Request::Scan(request), words)
    };
    let get = |keys| Request::Get(v1::GetRequest { collection: OPEN.to_owned(), keys, ..Default::default() });
    let count_in = |name: &str| {
        Request::Count(v1::CountRequest { collection: name.to_owned(), filter: None, read: None })
    };
    vec![
        invalid("page of 10,001", scan(10_001, ""), &["limit", "1 to 10000", "10001"]),
        invalid("page of all", scan(u32::MAX, ""), &["limit", "1 to 10000"]),
        invalid("token abc", scan(10, "abc"), &["next", "invalid page token"]),
        invalid("token of zeros", scan(10, &"A".repeat(80)), &["next", "invalid page token"]),
        invalid("token of symbols", scan(10, "\u{0}\u{7f}/+=="), &["next", "invalid page token"]),
        prefixed("an empty prefix", "", "", &["key_prefix", "at least 1 byte"]),
        prefixed("a prefix of 1,025 bytes", &"k".repeat(1_025), "", &["key_prefix", "1025", "limit is 1024"]),
        prefixed("prefix and order", "k", "n", &["key_prefix", "cannot be combined with order_by"]),
        invalid("token of 1 MB", scan(10, &"A".repeat(1 << 20)), &["next", "invalid page token"]),
        invalid("get of 1,001", get((0..1_001).map(api::number_key).collect()), &["keys", "1001", "1000"]),
        invalid("get of an empty key", get(vec![api::key("")]), &["keys[0]", "at least 1 byte"]),
        invalid("get without key", get(vec![v1::Key { kind: None }]), &["keys[0]", "a key is needed"]),
        invalid("get of a long key", get(vec![api::key("k".repeat(1_025))]), &["keys[0]", "1025", "1024"]),
        failing_with(
            "count of unknown",
            count_in("nope"),
            Code::NotFound,
            &["collection `nope` does not exist"],
        ),
    ]
}

/// A scan token is valid only for its own scan.
pub(super) async fn check_tokens(client: &Api) -> Option<String> {
    let page = |collection: &str, filter, next| v1::ScanRequest {
        collection: collection.to_owned(),
        filter,
        limit: 5,
        next,
        ..Default::default()
    };
    let first = client.scan(page(OPEN, None, String::new())).await;
    let next = match first {
        Ok(first) if first.records.len() == 5 && !first.next.is_empty() => first.next,
        other => return Some(format!("unexpected first page: {other:?}")),
    };
    let other_collection = invalid(
        "another collection",
        Request::Scan(page(STRICT, None, next.clone())),
        &["next", "collection"],
    );
    let filter = Some(api::exists("n"));
    let other_filter =
        invalid("another filter", Request::Scan(page(OPEN, filter, next.clone())), &["next", "filter"]);
    let other_prefix = v1::ScanRequest { key_prefix: Some("k".to_owned()), ..page(OPEN, None, next.clone()) };
    let other_prefix = invalid("another prefix", Request::Scan(other_prefix), &["next", "key prefix"]);
    let mut damaged = next.into_bytes();
    let last = damaged.last_mut()?;
    *last = if *last == b'A' { b'B' } else { b'A' };
    let damaged = String::from_utf8(damaged).ok()?;
    let damaged =
        invalid("a damaged token", Request::Scan(page(OPEN, None, damaged)), &["next", "invalid page token"]);
    for case in [other_collection, other_filter, other_prefix, damaged] {
        if let Some(error) = case.run(client).await {
            return Some(format!("token: {error}"));
        }
    }
    None
}
