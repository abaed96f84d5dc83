//! The HTTP side of the API with JSON: streams, compression, browsers, limits and broken connections. The
//! cases in `tests/packages` call each method.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

use flate2::read::{GzDecoder, GzEncoder};
use flotilla_tests::http::{self, Page};
use flotilla_tests::server::Server;
use serde_json::{Value as Json, json};

/// A server with the collection `c`.
struct JsonServer {
    server: Server,
    _dir: tempfile::TempDir,
}

impl JsonServer {
    fn start(settings: &str) -> JsonServer {
        let dir = crate::folder();
        let config = dir.path().join("flotilla.yaml");
        std::fs::write(&config, settings).unwrap();
        let arguments = ["--config", config.to_str().unwrap()];
        let server = Server::start(crate::binary(), &dir.path().join("data"), &arguments).unwrap();
        let server = JsonServer { server, _dir: dir };
        server
            .call("collections/create", json!({"spec": {"name": "c", "vectors": {"default": {"dims": 2}}}}));
        server
    }

    fn post(&self, method: &str, body: impl ToString) -> Page {
        http::send_json(self.server.address(), "POST", &format!("/v1/{method}"), "", &body.to_string())
            .unwrap()
    }

    fn call(&self, method: &str, body: impl ToString) -> Json {
        let page = self.post(method, body);
        assert_eq!(page.status, 200, "{}", page.body);
        serde_json::from_str(&page.body).unwrap()
    }

    fn count(&self) -> Json {
        self.call("records/count", json!({"collection": "c"}))["count"].take()
    }

    /// Sends the head of a request. Each line of `headers` ends with `\r\n`.
    fn begin(&self, method: &str, headers: &str, length: usize) -> TcpStream {
        let mut stream = TcpStream::connect(self.server.address()).unwrap();
        let headers = format!("content-type: application/x-ndjson\r\ncontent-length: {length}\r\n{headers}");
        write!(stream, "POST /v1/{method} HTTP/1.0\r\n{headers}\r\n").unwrap();
        stream
    }

    /// Compresses the request, and accepts a compressed response. Returns whether it was compressed, and its
    /// text.
    fn call_compressed(&self, method: &str, body: &str) -> (bool, String) {
        let mut compressed = Vec::new();
        GzEncoder::new(body.as_bytes(), flate2::Compression::fast()).read_to_end(&mut compressed).unwrap();
        let mut stream =
            self.begin(method, "content-encoding: gzip\r\naccept-encoding: br, gzip\r\n", compressed.len());
        stream.write_all(&compressed).unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).unwrap();
        let (head, body) =
            response.split_at(response.windows(4).position(|end| end == b"\r\n\r\n").unwrap() + 4);
        if String::from_utf8_lossy(head).contains("content-encoding: gzip") {
            return (true, std::io::read_to_string(GzDecoder::new(body)).unwrap());
        }
        (false, String::from_utf8(body.to_vec()).unwrap())
    }
}

fn upsert(keys: std::ops::Range<u64>) -> Json {
    let records: Json = keys
        .map(|key| json!({"key": key, "vectors": {"default": [1, key]}, "payload": {"n": key}}))
        .collect();
    json!({"collection": "c", "records": records})
}

fn lines(text: &str) -> Vec<Json> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn streams_have_one_message_on_each_line() {
    let server = JsonServer::start("");
    let body = format!("{}\r\n\n{}", upsert(0..1_000), upsert(1_000..2_000));
    assert_eq!(server.call("records/upsert_stream", body)["upserted"], 2_000);
    assert_eq!(server.post("records/scan_stream", json!({"collection": "other"})).status, 404);

    let search = json!({"search": {"collection": "c", "vector": [1, 0], "filter": "n >= 3", "limit": 1, "fields": ["n"]}});
    let invalid = json!({"search": {"collection": "c", "vector": [1, 0], "limit": 0}});
    let responses =
        lines(&server.post("records/pipeline", format!("{search}\n{invalid}\n{{\"get\": 1}}\n")).body);
    assert_eq!(responses.len(), 3);
    assert_eq!(responses[0]["search"]["hits"][0]["record"]["payload"], json!({"n": 3}));
    assert_eq!(responses[1]["failure"]["field"], "limit");
    assert_eq!(responses[2]["error"]["message"], "get: must be an object, got 1");
}

#[test]
fn requests_and_large_responses_are_compressed() {
    let server = JsonServer::start("");
    let (is_compressed, text) = server.call_compressed(
        "records/upsert_stream",
        &format!("{}\n{}\n", upsert(0..1_000), upsert(1_000..2_000)),
    );
    assert!(!is_compressed && text.contains(r#""upserted":2000"#), "{text}");
    for method in ["records/scan", "records/scan_stream"] {
        let (is_compressed, text) = server.call_compressed(method, r#"{"collection": "c", "limit": 2000}"#);
        assert!(is_compressed);
        assert_eq!(
            lines(&text).iter().map(|page| page["records"].as_array().unwrap().len()).sum::<usize>(),
            2_000
        );
    }
}

#[test]
fn unfinished_replacement_keeps_the_old_records() {
    let server = JsonServer::start("");
    server.call("records/upsert", upsert(0..5));
    let mut first = upsert(0..1);
    first["filter"] = "n >= 0".into();
    assert_eq!(server.post("records/replace", format!("{first}\n{{\"records\": [")).status, 400);
    let mut stream = server.begin("records/replace", "", 10_000);
    writeln!(stream, "{first}").unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let _ = stream.read_to_end(&mut Vec::new());
    assert_eq!(server.count(), 5);
    assert_eq!(server.call("records/replace", first)["removed"], 4);
}

#[test]
#[ignore = "slow"]
fn slow_and_large_requests_are_rejected() {
    let server = JsonServer::start("server:\n  connection_timeout_ms: 2000\n");
    let mut stream = server.begin("records/count", "", 100);
    // The name of a column is repeated in each record.
    let columns = json!({"key": vec![1; 1_000], "payload": {"x".repeat(100_000): vec![1; 1_000]}});
    let page = server.post("records/upsert", json!({"collection": "c", "records": columns}));
    assert_eq!(page.status, 413, "{}", page.body);
    let mut status_line = [0; 12];
    stream.read_exact(&mut status_line).unwrap();
    assert_eq!(&status_line, b"HTTP/1.0 504");
}

#[test]
fn wrong_requests_receive_advice() {
    let server = JsonServer::start("");
    let address = server.server.address();
    for (page, status, advice) in [
        (server.post("records/upsrt", ""), 404, "did you mean /v1/records/upsert?"),
        (http::get(address, "/v1/collections/list").unwrap(), 405, "must be POST"),
        (http::call(address, "POST", "/v1/collections/list").unwrap(), 415, "must be application/json"),
        (server.post("collections/list?timeout_ms=0", ""), 400, "timeout_ms: must be 1 to 99999999, got 0"),
        (server.post("collections/list?limit=1", ""), 400, "limit: is not a query parameter"),
    ] {
        assert_eq!(page.status, status);
        assert!(lines(&page.body)[0]["error"]["message"].as_str().unwrap().contains(advice), "{}", page.body);
    }
}

#[test]
fn only_configured_origins_are_allowed() {
    for (origins, is_allowed) in
        [("[]", false), ("[http://a]", false), ("[http://a, 'http://b:1']", true), ("'*'", true)]
    {
        let server = JsonServer::start(&format!("server:\n  cors_origins: {origins}\n"));
        let headers = "origin: http://b:1\r\naccess-control-request-method: POST\r\n";
        // The call fails, and the page must be able to read the error.
        for method in ["OPTIONS", "POST"] {
            let page =
                http::send_json(server.server.address(), method, "/v1/records/count", headers, "").unwrap();
            assert_eq!(
                page.head.contains("access-control-allow-origin"),
                is_allowed,
                "{origins}: {}",
                page.head
            );
        }
    }
}
