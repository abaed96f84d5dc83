use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use prost::Message as _;
use tonic::Code;
use tonic::codegen::{Service, http};

use super::*;

fn service_methods() -> BTreeSet<String> {
    let files = prost_types::FileDescriptorSet::decode(crate::DESCRIPTORS).unwrap().file;
    let mut methods = BTreeSet::new();
    for file in files {
        for service in &file.service {
            let name = |method: &prost_types::MethodDescriptorProto| {
                format!("{}.{}/{}", file.package(), service.name(), method.name())
            };
            methods.extend(service.method.iter().map(name));
        }
    }
    methods
}

#[test]
fn rules_match_the_service_methods() {
    let methods = service_methods();
    assert!(methods.len() > 40, "{methods:?}");
    let methods_with_rule: BTreeSet<String> = RULES.iter().map(|(method, _)| (*method).to_owned()).collect();
    let without: Vec<&String> = methods.difference(&methods_with_rule).collect();
    assert!(without.is_empty(), "methods without a row in RULES: {without:?}");
    let foreign: Vec<&String> =
        methods_with_rule.difference(&methods).filter(|m| !m.starts_with("grpc.")).collect();
    assert!(foreign.is_empty(), "rows in RULES without a method: {foreign:?}");
}

#[test]
fn rules_are_sorted_and_unique() {
    assert!(RULES.windows(2).all(|pair| pair[0].0 < pair[1].0));
    assert!(RULES.iter().all(|(method, right)| check_port(method, Rights::CLUSTER) == Ok((*method, *right))));
}

#[test]
fn rules_use_peer_and_open_only_where_allowed() {
    for (method, right) in RULES {
        assert_eq!(*right == Peer, method.starts_with("flotilla.peer."), "{method}");
        assert_eq!(*right == Open, method.starts_with("grpc."), "{method}");
    }
}

#[test]
fn unknown_methods_are_rejected() {
    for caller in [Rights::DATA, Rights::PEER] {
        for method in ["", "flotilla.v1.Records", "flotilla.v1.Records/", "flotilla.v1.Records/upsert", "x/y"]
        {
            assert!(matches!(check_port(method, caller), Err(ApiError::Unimplemented(_))), "{method}");
        }
        check_port("grpc.health.v1.Health/Check", caller).unwrap();
    }
    check_port("flotilla.v1.Records/Upsert", Rights::DATA).unwrap();
    check_port("flotilla.peer.v2.Raft/Vote", Rights::PEER).unwrap();
    let error = check_port("flotilla.v1.Records/Upsert", Rights::PEER).unwrap_err().to_string();
    assert!(error.contains("clients use the port of a router"), "{error}");
    let error = check_port("flotilla.peer.v2.Raft/Vote", Rights::DATA).unwrap_err().to_string();
    assert!(error.contains("use the peer port"), "{error}");
    for method in ["flotilla.peer.v1.Raft/Append", "flotilla.shard.v1.Meta/Watch"] {
        let error = check_port(method, Rights::CLUSTER).unwrap_err().to_string();
        assert!(error.contains("older version") && error.contains("stop all nodes and routers"), "{error}");
    }
}

/// A service that answers every call with "accepted", or with the name and right of the authorized caller.
#[derive(Clone)]
struct InnerService;

impl Service<http::Request<()>> for InnerService {
    type Response = http::Response<String>;
    type Error = !;
    type Future = std::future::Ready<Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<()>) -> Self::Future {
        let authorized = request.extensions().get::<AuthorizedCall>();
        let response = authorized.map_or("accepted".to_owned(), |authorized| {
            format!("{}: {:?}", authorized.caller.name, authorized.right)
        });
        std::future::ready(Ok(http::Response::new(response)))
    }
}

/// Calls `path` on a port with these rights. Returns the body and the gRPC status code, if any.
fn call_as(path: &str, caller: Rights) -> (String, Option<Code>) {
    call_gate(Gate::new(InnerService, caller, None), path, None)
}

/// Calls `path` through this gate, with the header `name` if given.
fn call_gate(gate: Gate<InnerService>, path: &str, name: Option<&str>) -> (String, Option<Code>) {
    let request = http::Request::builder().uri(path).header("content-type", "application/grpc");
    let request = name.into_iter().fold(request, |request, name| request.header("name", name));
    send(gate, request.body(()).unwrap())
}

fn send(mut gate: Gate<InnerService>, request: http::Request<()>) -> (String, Option<Code>) {
    let mut future = gate.call(request);
    let mut context = Context::from_waker(std::task::Waker::noop());
    let Poll::Ready(Ok(response)) = future.as_mut().poll(&mut context) else {
        panic!("the future is not ready")
    };
    let code = response.headers().get("grpc-status").map(|code| Code::from_bytes(code.as_bytes()));
    (response.into_body(), code)
}

#[test]
fn requests_of_web_pages_are_rejected() {
    for content_type in ["text/plain", "application/json", ""] {
        let request = http::Request::builder().uri("/flotilla.v1.Collections/Delete");
        let request = request.header("content-type", content_type).body(()).unwrap();
        let response = send(Gate::new(InnerService, Rights::DATA, None), request);
        assert_eq!(response, (String::new(), Some(Code::Unimplemented)), "{content_type}");
    }
}

#[test]
fn gate_enforces_the_rules() {
    let open = ("accepted".to_owned(), None);
    let denied = (String::new(), Some(Code::PermissionDenied));
    assert_eq!(call_as("/flotilla.v1.Search/Search", Rights::DATA), open);
    assert_eq!(call_as("/flotilla.peer.v2.Peer/Join", Rights::PEER), open);
    assert_eq!(call_as("/flotilla.peer.v2.Peer/Join", Rights::DATA), denied);
    assert_eq!(call_as("/flotilla.v1.Search/Search", Rights::PEER), denied);
    let unimplemented = (String::new(), Some(Code::Unimplemented));
    assert_eq!(call_as("/flotilla.v1.Search/Nothing", Rights::DATA), unimplemented);
    assert_eq!(call_as("/", Rights::DATA), unimplemented);
}

/// Accepts the role in the header `name` without a check, and collects the audit records.
#[derive(Debug, Default)]
struct TestAuthenticator(Mutex<Vec<String>>);

fn caller_with_role(role: Role, patterns: &[&str]) -> Caller {
    let collections = Collections::Named(patterns.iter().map(|name| (*name).to_owned()).collect());
    Caller {
        name: role.name().to_owned(),
        tenant: None,
        class: Default::default(),
        grants: vec![Grant { rights: role.rights(), collections }],
        expires: None,
        token_id: None,
        restriction: None,
    }
}

impl Authenticator for TestAuthenticator {
    fn caller(&self, headers: &http::HeaderMap, _: &http::Extensions) -> Result<Arc<Caller>, ApiError> {
        let name = headers.get("name").and_then(|name| name.to_str().ok());
        let role =
            name.and_then(Role::from_name).ok_or_else(|| ApiError::Unauthenticated("who?".to_owned()))?;
        Ok(Arc::new(Caller::with_all_collections(role.name(), role.rights())))
    }

    fn record(&self, record: &AuditRecord<'_>) {
        let caller = record.caller.map_or("-", |caller| caller.name.as_str());
        self.0.lock().unwrap().push(format!("{caller} {} {:?}", record.method, record.outcome));
    }
}

#[test]
fn rights_are_limited_by_role_and_port() {
    let authenticator = Arc::new(TestAuthenticator::default());
    for (method, right) in RULES {
        for name in ["nobody", "monitor", "read", "write", "admin"] {
            let gate = Gate::new(InnerService, Rights::DATA, Some(authenticator.clone()));
            let role = Role::from_name(name);
            let expected = match (right, role) {
                (Open, _) => ("accepted".to_owned(), None),
                (Peer, _) => (String::new(), Some(Code::PermissionDenied)),
                (_, None) => (String::new(), Some(Code::Unauthenticated)),
                (right, Some(role)) if role.rights().include(*right) => (format!("{name}: {right:?}"), None),
                _ => (String::new(), Some(Code::PermissionDenied)),
            };
            assert_eq!(call_gate(gate, &format!("/{method}"), Some(name)), expected, "{method} by {name}");
        }
    }
    let records = std::mem::take(&mut *authenticator.0.lock().unwrap());
    assert!(records.contains(&"- flotilla.v1.Records/Get Unauthenticated".to_owned()));
    assert!(records.contains(&"read flotilla.v1.Records/Upsert PermissionDenied".to_owned()));
    assert!(
        records.iter().all(|line| !line.ends_with("Ok")),
        "accepted calls are recorded when they end, not here"
    );
}

#[test]
fn roles_include_lower_roles_but_not_peer() {
    let includes = |role: Role| [Monitor, Read, Write, Admin, Peer].map(|right| role.rights().include(right));
    assert_eq!(includes(Role::Monitor), [true, false, false, false, false]);
    assert_eq!(includes(Role::Read), [true, true, false, false, false]);
    assert_eq!(includes(Role::Write), [true, true, true, false, false]);
    assert_eq!(includes(Role::Admin), [true, true, true, true, false]);
    assert!(Role::ALL.iter().all(|role| Role::from_name(role.name()) == Some(*role)));
    assert_eq!(Role::from_name("Admin"), None);
}

#[test]
fn grants_cover_only_their_collections() {
    let mut caller = caller_with_role(Role::Read, &["docs", "logs-*"]);
    caller.grants.extend(caller_with_role(Role::Write, &["docs"]).grants);
    for (right, name, is_granted) in [
        (Read, "docs", true),
        (Read, "logs-", true),
        (Read, "logs-1", true),
        (Read, "logs", false),
        (Read, "docs2", false),
        (Read, "", false),
        (Write, "docs", true),
        (Write, "logs-1", false),
        (Admin, "docs", false),
    ] {
        assert_eq!(caller.check(right, Some(name)).is_ok(), is_granted, "{right:?} on {name}");
    }
    assert!(caller.check(Read, None).is_err() && !caller.has_right_on_all(Read) && caller.has_right(Write));
    let admin = Caller::with_all_collections("x", Rights::DATA);
    assert!(admin.check(Admin, None).is_ok() && admin.check(Admin, Some("any")).is_ok());
}
