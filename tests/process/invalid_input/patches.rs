//! Invalid patches. Each one follows a valid patch, because a batch with an invalid patch must have no
//! effect.

use std::collections::BTreeMap;

use flotilla_proto::v1::patch_request::Target;
use flotilla_proto::v1::{self};
use flotilla_tests::api;
use tonic::Code;

use super::{InvalidCase, OPEN, Request, failing_with, invalid};

type Set = Vec<(&'static str, v1::Value)>;

fn patch(set: Set, unset: &[&str]) -> v1::Patch {
    v1::Patch {
        key: Some(api::number_key(1)),
        set: set.into_iter().map(|(path, value)| (path.to_owned(), value)).collect(),
        unset: unset.iter().map(|path| (*path).to_owned()).collect(),
        ..Default::default()
    }
}

fn valid() -> v1::Patch {
    patch(vec![("n", api::int(1))], &[])
}

fn request(target: Option<Target>) -> Request {
    Request::Patch(v1::PatchRequest {
        undo_step: 0,
        sync_term: 0,
        collection: OPEN.to_owned(),
        target,
        request: None,
    })
}

fn after_valid(bad: v1::Patch) -> Request {
    request(Some(Target::Patches(v1::PatchList { patches: vec![valid(), bad], ..Default::default() })))
}

fn matching(filter: Option<v1::Filter>, change: v1::Patch) -> Request {
    let v1::Patch { set, unset, .. } = change;
    request(Some(Target::Matching(v1::PatchMatching { filter, set, unset })))
}

fn deep(levels: usize) -> v1::Value {
    (0..levels).fold(api::int(1), |value, _| {
        let list = v1::ListValue { values: vec![value] };
        v1::Value { kind: Some(v1::value::Kind::List(list)) }
    })
}

pub(super) fn cases() -> Vec<InvalidCase> {
    let float = |f| v1::Value { kind: Some(v1::value::Kind::Float(f)) };
    let text = |bytes: usize| v1::Value { kind: Some(v1::value::Kind::Text("x".repeat(bytes))) };
    let vectors = BTreeMap::from([("zz".to_owned(), api::dense(vec![1.0]))]);
    let paths: Vec<String> = (0..257).map(|n| format!("f{n}")).collect();
    let many = v1::Patch { unset: paths, ..valid() };
    let batch = (0..1_001).map(|_| valid()).collect();
    let unknown_collection = v1::PatchRequest {
        sync_term: 0,
        undo_step: 0,
        collection: "nowhere".to_owned(),
        target: Some(Target::Patches(v1::PatchList { patches: vec![valid()], ..Default::default() })),
        request: None,
    };
    let long = "p".repeat(256);
    vec![
        invalid("no target", request(None), &["target", "patches or matching"]),
        failing_with("unknown collection", Request::Patch(unknown_collection), Code::NotFound, &["nowhere"]),
        invalid(
            "1,001 patches",
            request(Some(Target::Patches(v1::PatchList { patches: batch, ..Default::default() }))),
            &["1001", "1000"],
        ),
        invalid("no key", after_valid(v1::Patch { key: None, ..valid() }), &["patches[1].key"]),
        invalid("no change", after_valid(patch(vec![], &[])), &["patches[1]", "changes nothing"]),
        invalid(
            "empty path step",
            after_valid(patch(vec![("a..b", api::int(1))], &[])),
            &["patches[1].set", "step is empty"],
        ),
        invalid("long path", after_valid(patch(vec![], &[&long])), &["patches[1].unset", "256 bytes", "255"]),
        invalid(
            "path in path",
            after_valid(patch(vec![("a.b", api::int(1))], &["a"])),
            &["`a.b` lies within `a`"],
        ),
        invalid("257 paths", after_valid(many), &["258 paths", "256"]),
        invalid(
            "not a number",
            after_valid(patch(vec![("x", float(f64::NAN))], &[])),
            &["patches[1].set.x", "finite"],
        ),
        invalid("too deep", after_valid(patch(vec![("a", deep(40))], &[])), &["patches[1].set", "32"]),
        invalid(
            "too large",
            after_valid(patch(vec![("a", text(1 << 20))], &[])),
            &["patches[1].set", "1048576"],
        ),
        invalid("unknown vector", after_valid(v1::Patch { vectors, ..valid() }), &["patches[1].vectors[zz]"]),
        invalid("no filter", matching(None, valid()), &["matching.filter", "missing"]),
        invalid(
            "filter without change",
            matching(Some(api::exists("n")), patch(vec![], &[])),
            &["changes nothing"],
        ),
    ]
}
