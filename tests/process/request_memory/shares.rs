//! Unread responses and unfinished requests stay within the budget, and those of one key do not block other
//! keys.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_qdrant::messages::with_payload_selector::SelectorOptions;
use flotilla_qdrant::messages::{SearchPoints, WithPayloadSelector};
use flotilla_tests::api;
use flotilla_tests::process::{command, run};
use flotilla_tests::wait::eventually;
use prost::Message as _;
use serde_json::{Value, json};
use tonic::Code;

use super::{COLLECTION, MeasuredServer, RawCall, framed, send_json};

const HEAP_MIB: usize = 320;
const TIMEOUT: Duration = Duration::from_secs(60);

/// A server with a collection, an administrator's key and a read key.
struct SharedServer {
    server: MeasuredServer,
    admin_key: String,
    read_key: String,
}

impl SharedServer {
    fn start(dir: &Path) -> SharedServer {
        let keys = dir.join("keys.json");
        let keys = keys.to_str().unwrap();
        let [admin_key, read_key] = ["admin", "read"].map(|role| {
            let arguments = ["keys", "create", "--file", keys, "--name", role, "--grant", role];
            run(command(crate::binary(), &arguments)).unwrap().stdout.trim().to_owned()
        });
        let settings = format!(
            "security:\n  api_keys_file: {keys}\nmemory:\n  max_heap_mb: {HEAP_MIB}\nqdrant:\n  body_bytes_max: 8388608\n\
             server:\n  connection_timeout_ms: 600000\n"
        );
        let shared = SharedServer { server: MeasuredServer::start(dir, &settings), admin_key, read_key };
        shared.put("", &json!({"vectors": {"size": 2, "distance": "Dot"}}));
        shared
    }

    fn put(&self, path: &str, body: &Value) {
        let key = format!("api-key: {}\r\n", self.admin_key);
        let request = format!("PUT /collections/{COLLECTION}{path}");
        let response = send_json(self.server.address, &request, &key, body.to_string().as_bytes());
        assert!(response.starts_with("HTTP/1.0 200"), "{response}");
    }

    /// Writes 6 MB as the administrator.
    fn upsert(&self, first_id: u64) {
        let point = |id| json!({"id": id, "vector": [1, 0], "payload": {"t": "x".repeat(60_000)}});
        self.put("/points", &json!({"points": (first_id..first_id + 100).map(point).collect::<Vec<_>>()}));
    }

    async fn call(&self, method: &str, key: &str) -> RawCall {
        RawCall::start(self.server.address, method, &[("api-key", key)]).await
    }
}

/// Starts a request with a body of `declared` bytes, and sends `sent` of them.
fn unfinished_body(address: SocketAddr, key: &str, declared: usize, sent: usize) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    let headers = format!("api-key: {key}\r\ncontent-type: application/json\r\ncontent-length: {declared}");
    write!(stream, "POST /collections/{COLLECTION}/points/count HTTP/1.0\r\n{headers}\r\n\r\n").unwrap();
    // The server may refuse the request and close the connection.
    let _ = stream.write_all(&vec![b' '; sent]);
    stream
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn unread_responses_stay_within_the_share_of_their_key() {
    let dir = crate::folder();
    let shared = SharedServer::start(dir.path());
    shared.upsert(0);
    shared.upsert(100);
    let search = |limit| {
        let request =
            v1::SearchRequest { with_payload: true, ..api::search(COLLECTION, vec![1.0, 0.0], limit) };
        framed(false, &request.encode_to_vec())
    };
    let qdrant_search = SearchPoints {
        collection_name: COLLECTION.into(),
        vector: vec![1.0, 0.0],
        limit: 200,
        with_payload: Some(WithPayloadSelector { selector_options: Some(SelectorOptions::Enable(true)) }),
        ..Default::default()
    };
    let own_method = "flotilla.v1.Search/Search";
    for (method, body) in
        [(own_method, search(200)), ("qdrant.Points/Search", framed(false, &qdrant_search.encode_to_vec()))]
    {
        let first = eventually("the memory is free", TIMEOUT, async || {
            shared.call(method, &shared.read_key).await.finish(body.clone()).await.ok()
        });
        let first = first.await.unwrap();
        let searches = async {
            let mut results = Vec::new();
            for _ in 0..20 {
                results.push(shared.call(method, &shared.read_key).await.finish(body.clone()).await);
            }
            results
        };
        let (results, growth) = shared.server.peak_growth(searches).await;
        assert!(growth < (HEAP_MIB / 2) << 20, "{method}: {growth} bytes");
        let refusal = results.iter().find_map(|result| result.as_ref().err()).unwrap();
        assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal:?}");
        assert!(
            refusal.message().contains("(read)") && refusal.message().contains("try again in"),
            "{refusal:?}"
        );
        shared.call(method, &shared.admin_key).await.finish(body.clone()).await.unwrap();
        shared.call(own_method, &shared.read_key).await.finish(search(1)).await.unwrap();
        drop((first, results));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_bodies_of_one_key_do_not_block_other_keys() {
    let dir = crate::folder();
    let shared = SharedServer::start(dir.path());
    let start = |sent| unfinished_body(shared.server.address, &shared.read_key, 8 << 20, sent);
    // These declare five times the budget, but hold only their few bytes.
    let _declared: Vec<TcpStream> = (0..100).map(|_| start(10)).collect();
    let mut complete = start(8 << 20);
    let mut response = String::new();
    complete.read_to_string(&mut response).unwrap();
    assert!(response.contains("EOF while parsing"), "{response}");
    // These send more than the budget.
    let (_sent, growth) =
        shared.server.peak_growth(async { Vec::from_iter((0..25).map(|_| start(7 << 20))) }).await;
    assert!(growth < (HEAP_MIB / 3) << 20, "{growth} bytes");
    shared.upsert(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_requests_time_out() {
    let dir = crate::folder();
    let (server, _) =
        MeasuredServer::with_collection(dir.path(), "server:\n  connection_timeout_ms: 2000\n").await;
    let mut stream = unfinished_body(server.address, "", 1 << 20, 10);
    let mut calls = Vec::new();
    for method in ["flotilla.v1.Records/Count", "flotilla.v1.Records/UpsertStream", "qdrant.Points/Count"] {
        let mut call = RawCall::start(server.address, method, &[]).await;
        call.request.send_data(framed(false, &[0; 100])[..50].to_vec().into(), false).unwrap();
        calls.push(call);
    }
    for call in calls {
        let status = tokio::time::timeout(TIMEOUT, call.head()).await.unwrap().unwrap_err();
        assert_eq!(status.code(), Code::DeadlineExceeded, "{status:?}");
        assert!(status.message().contains("server.connection_timeout_ms"), "{status:?}");
    }
    // The server answers after the rest of the body, or after a further timeout.
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.0 408"), "{response}");
}
