//! The files of the console, the identity of its user, and the protection against foreign web pages.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use flate2::read::GzDecoder;
use flotilla_tests::http::{self, Page};

use super::*;

const LIST: &str = "POST /v1/collections/list";
const ROUTER_REQUESTS: [&str; 4] = [LIST, "GET /collections", "GET /metrics", "GET /dashboard/"];

/// Sends exactly these headers, which `|` separates, and a content type. Decompresses the response.
fn send(server: &Process, request: &str, headers: &str) -> Page {
    let mut stream = TcpStream::connect(server.address()).unwrap();
    let headers = headers.replace('|', "\r\n");
    write!(stream, "{request} HTTP/1.0\r\n{headers}\r\ncontent-type: application/json\r\n\r\n").unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    let (head, body) = response.split_at(response.windows(4).position(|end| end == b"\r\n\r\n").unwrap() + 4);
    let head = String::from_utf8(head.to_vec()).unwrap();
    let body = if head.contains("content-encoding: gzip") {
        std::io::read_to_string(GzDecoder::new(body))
    } else {
        std::io::read_to_string(body)
    };
    Page { status: head[9..12].parse().unwrap(), head, body: body.unwrap() }
}

fn assert_allowed(server: &Process, request: &str, headers: &str) {
    let page = send(server, request, headers);
    assert_eq!(page.status, 200, "{request} with {headers}: {}", page.body);
}

fn assert_denied(server: &Process, request: &str, headers: &str, key: &str) {
    let page = send(server, request, headers);
    assert!(page.status == 403 && page.body.contains(key), "{request} with {headers}: {page:?}");
}

#[test]
fn console_is_served_without_a_key() {
    let dir = crate::folder();
    let keys = dir.path().join("keys.json");
    create_key(&keys, "ops", &["admin"], &[]);
    let server = Process::up(dir.path(), &format!("security: {{api_keys_file: {}}}", path_str(&keys)));
    for request in ["GET /", "GET /dashboard"] {
        let page = send(&server, request, "accept: text/html,application/xhtml+xml,*/*;q=0.8");
        assert!(page.status == 307 && page.head.contains("location: dashboard/\r"), "{page:?}");
    }
    for accept in ["accept: */*", "accept: text/html, image/gif, image/jpeg, */*; q=.2"] {
        assert!(send(&server, "GET /", accept).body.contains("flotilla_version"));
    }
    for name in ["", "console.js", "console.css", "map-worker.js", "icon.svg", "licenses.txt"] {
        let request = format!("GET /dashboard/{name}");
        let plain = send(&server, &request, "accept-encoding: gzip;q=0");
        assert!(plain.status == 200 && !plain.head.contains("gzip"), "{}", plain.head);
        let compressed = send(&server, &request, "accept-encoding: gzip, br");
        assert!(compressed.body == plain.body, "{name}");
        for text in ["encoding: gzip", "default-src 'none'", "frame-ancestors 'none'", "nosniff", "no-cache"]
        {
            assert!(compressed.head.contains(text), "{}", compressed.head);
        }
        let tag = plain.head.lines().find_map(|line| line.strip_prefix("etag: ")).unwrap();
        assert_eq!(send(&server, &request, &format!("if-none-match: {tag}")).status, 304);
        assert_allowed(&server, &request, "if-none-match: W/\"old\"");
    }
    assert_eq!(http::get(server.address(), "/dashboard/../keys.json").unwrap().status, 404);
    let url = format!("{}/dashboard/", server.url());
    server.terminate();
    assert!(server.wait_for_drain().contains(&url));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_receive_their_identity() {
    let dir = crate::folder();
    let keys = dir.path().join("keys.json");
    let key = create_key(&keys, "shop", &["write:docs*", "monitor"], &["--tenant", "acme", "--days", "2"]);
    let server = Process::up(dir.path(), &format!("security: {{api_keys_file: {}}}", path_str(&keys)));
    let caller = client(&server.url(), Some(&key), None).await.unwrap().identify().await.unwrap();
    assert!(caller.has_authentication && caller.name.ends_with("(shop)") && caller.tenant == "acme");
    let file: serde_json::Value = serde_json::from_slice(&std::fs::read(&keys).unwrap()).unwrap();
    assert_eq!(file["keys"][0]["expires"], caller.expires_ms / 1_000);
    assert_eq!(caller.grants[0].rights, ["monitor", "read", "write"]);
    assert_eq!(caller.grants[0].collections, ["docs*"]);
    assert!(caller.grants[1].role == "monitor" && caller.grants[1].has_all_collections);

    // An audit log alone requires no credentials.
    let other = crate::folder();
    let audit = other.path().join("audit.jsonl");
    let server = Process::up(other.path(), &format!("security: {{audit_file: {}}}", path_str(&audit)));
    let caller = client(&server.url(), None, None).await.unwrap().identify().await.unwrap();
    assert!(!caller.has_authentication && caller.grants[0].role == "admin", "{caller:?}");
}

#[test]
fn local_server_rejects_foreign_pages_and_unknown_names() {
    let dir = crate::folder();
    let settings = "server: {allowed_hosts: [DB, '*.corp.test'], cors_origins: ['http://app.test']}";
    let server = Process::up(dir.path(), settings);
    for request in ROUTER_REQUESTS {
        for host in
            ["127.0.0.1:1", "[::1]", "[::1]:1", "Localhost:1", "db.", "a.corp.test", "host.docker.internal"]
        {
            assert_allowed(&server, request, &format!("host: {host}|origin: http://{host}"));
        }
        for host in ["other.test:1", "localhost.test", "127.0.0.1.test", "acorp.test", "db.test"] {
            assert_denied(&server, request, &format!("host: {host}"), "server.allowed_hosts");
        }
        for headers in [
            "origin: http://other.test",
            "origin: http://localhost:2",
            "origin: null",
            "sec-fetch-site: cross-site|sec-fetch-mode: no-cors",
            "sec-fetch-site: same-site|sec-fetch-mode: no-cors",
        ] {
            assert_denied(&server, request, &format!("host: localhost:1|{headers}"), "server.cors_origins");
        }
        assert_allowed(&server, request, "host: any.test|origin: http://app.test|sec-fetch-site: cross-site");
        // A proxy terminates TLS, and keeps or replaces the host.
        for host in ["proxy.test", "backend:1"] {
            let headers = format!("host: {host}|origin: https://proxy.test|sec-fetch-site: same-origin");
            assert_allowed(&server, request, &headers);
        }
    }
    let link = "host: proxy.test|sec-fetch-site: cross-site|sec-fetch-mode: navigate";
    assert_allowed(&server, "GET /dashboard/", link);
    assert_denied(&server, LIST, link, "server.cors_origins");
    let like_grpc = "host: other.test|content-type: application/grpc";
    assert_eq!(send(&server, "GET /metrics", like_grpc).body, "");
}

#[test]
fn members_in_a_network_check_the_name_only_for_browsers() {
    let dir = crate::folder();
    let node = Process::start(&[
        "node",
        "--bootstrap",
        "--data",
        path_str(dir.path()),
        "--port",
        "0",
        "--peer-port",
        "0",
    ]);
    let address = node.address().to_string();
    let router = Process::start(&[
        "router",
        "--node",
        &address,
        "--port",
        "0",
        "--bind",
        "0.0.0.0",
        "--insecure-bind",
    ]);
    for request in ROUTER_REQUESTS {
        for client in [
            "user-agent: Prometheus/3.0",
            "user-agent: Mozilla/5.0 (Windows NT 10.0) PowerShell/7.4",
            "user-agent: node|accept-language: *|sec-fetch-mode: cors",
        ] {
            assert_allowed(&router, request, &format!("host: flotilla.prod:1|{client}"));
        }
    }
    let rebound = "host: other.test:1|origin: http://other.test:1";
    assert_denied(&router, LIST, rebound, "server.allowed_hosts");
    assert_denied(&node, "POST /prepare-downscale", rebound, "server.allowed_hosts");
    assert_denied(&node, "POST /prepare-downscale", "origin: http://other.test", "server.cors_origins");
    let call = send(
        &node,
        "POST /flotilla.shard.v2.Meta/Describe",
        &format!("{rebound}|content-type: application/grpc"),
    );
    assert!(call.head.contains("grpc-status: 7\r"), "{call:?}");
    for browser in ["user-agent: Mozilla/5.0 (KHTML, like Gecko)", "user-agent: node|accept-language: *"] {
        for request in ["GET /collections", "GET /metrics"] {
            assert_denied(&router, request, &format!("host: other.test:1|{browser}"), "server.allowed_hosts");
        }
    }
}
