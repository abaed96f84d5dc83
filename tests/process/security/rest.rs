//! Access rights in the APIs of Qdrant.

use flotilla_tests::api::Api;
use flotilla_tests::{http, rpc};
use tonic::Code;

use super::*;

const FORBIDDEN: u16 = 403;

#[test]
fn rest_api_requires_the_same_rights() {
    let dir = crate::folder();
    let file = dir.path().join("keys.json");
    let create = |name: &str, grant: &str| create_key(&file, name, &[grant], &[]);
    let read = create("r", "read:docs");
    let write = create("w", "write:docs");
    let admin = create("a", "admin");
    let other = create("o", "admin:other");
    let server = Process::up(dir.path(), &format!("security:\n  api_keys_file: {}\n", path_str(&file)));
    let send = |request: &str, headers: &str, body: &str| {
        let (method, path) = request.split_once(' ').unwrap();
        http::send_json(server.address(), method, path, headers, body).unwrap()
    };
    let code =
        |request: &str, key: &str, body: &str| send(request, &format!("api-key: {key}\r\n"), body).status;
    let vectors = r#"{"vectors": {"size": 2, "distance": "Cosine"}}"#;
    assert_eq!(code("PUT /collections/docs", &write, vectors), FORBIDDEN);
    assert_eq!(code("PUT /collections/docs", &admin, vectors), 200);
    // Clients can also send a bearer token. Collections without access are not listed, and probes need no
    // key.
    let page = send("GET /collections", &format!("Authorization: Bearer {other}\r\n"), "");
    assert!(page.status == 200 && page.body.contains(r#"{"collections":[]}"#), "{page:?}");
    let page = send("GET /collections", "", "");
    assert!(page.status == 401 && page.body.contains(r#"{"status":{"error":"#), "{page:?}");
    assert_eq!(send("GET /healthz", "", "").status, 200);

    let point = r#"{"points": [{"id": 1, "vector": [1, 0]}]}"#;
    let alias = r#"{"actions": [{"create_alias": {"collection_name": "docs", "alias_name": "other"}}]}"#;
    let index = r#"{"field_name": "a", "field_schema": "keyword"}"#;
    for (request, body, [reads, writes, administers]) in [
        ("GET /collections/docs", "", [200, 200, 200]),
        ("POST /collections/docs/points/query", r#"{"query": [1, 0]}"#, [200, 200, 200]),
        ("POST /collections/docs/points/scroll", "{}", [200, 200, 200]),
        ("POST /collections/docs/points/count", "{}", [200, 200, 200]),
        ("PUT /collections/docs/points", point, [FORBIDDEN, 200, 200]),
        ("POST /collections/docs/points/delete", r#"{"points": [2]}"#, [FORBIDDEN, 200, 200]),
        ("PUT /collections/docs/index", index, [FORBIDDEN, FORBIDDEN, 200]),
        ("PUT /collections/docs/vectors/words", r#"{"sparse": {}}"#, [FORBIDDEN, FORBIDDEN, 200]),
        ("DELETE /collections/docs/vectors/words", "", [FORBIDDEN, FORBIDDEN, 200]),
        // An administrator of `other` must not make it an alias of `docs`.
        ("POST /collections/aliases", alias, [FORBIDDEN, FORBIDDEN, 200]),
        ("DELETE /collections/docs", "", [FORBIDDEN, FORBIDDEN, 200]),
    ] {
        // The last request deletes the collection, so its administrator is the last caller.
        let callers = [
            ("", 401),
            (other.as_str(), FORBIDDEN),
            (read.as_str(), reads),
            (write.as_str(), writes),
            (admin.as_str(), administers),
        ];
        for (key, expected) in callers {
            assert_eq!(code(request, key, body), expected, "{request} with the key {key:?}");
        }
    }
    server.terminate();
    server.wait_for_drain();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn qdrant_grpc_api_requires_the_same_rights() {
    let dir = crate::folder();
    let file = dir.path().join("keys.json");
    let read = create_key(&file, "r", &["read"], &[]);
    let admin = create_key(&file, "a", &["admin"], &[]);
    let server = Process::up(dir.path(), &format!("security:\n  api_keys_file: {}\n", path_str(&file)));
    let channel = Api::connect(&server.url()).await.unwrap().channel();
    // The messages are empty, so the last caller gets another error.
    for (method, key, expected) in [
        ("qdrant.Qdrant/HealthCheck", None, None),
        ("qdrant.Points/Upsert", None, Some(Code::Unauthenticated)),
        ("qdrant.Points/Upsert", Some(&read), Some(Code::PermissionDenied)),
        ("qdrant.Points/Upsert", Some(&admin), Some(Code::InvalidArgument)),
        ("qdrant.Collections/Create", Some(&read), Some(Code::PermissionDenied)),
        ("qdrant.Collections/List", Some(&read), None),
    ] {
        let key = key.map(String::as_str);
        let response = rpc::call_with_key(&channel, method, vec![], key, CALL_TIMEOUT).await;
        assert_eq!(response.err().map(|status| status.code()), expected, "{method}");
    }
    server.terminate();
    server.wait_for_drain();
}
