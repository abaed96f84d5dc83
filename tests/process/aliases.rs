//! A request of several steps uses the collection that its alias had at the start.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::Stdio;
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_proto::v1::records_client::RecordsClient;
use flotilla_tests::api;
use flotilla_tests::process::command;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;
use serde_json::{Value, json};
use tokio_stream::wrappers::ReceiverStream;

use crate::qdrant::Rest;

const TIMEOUT: Duration = Duration::from_secs(60);

fn create(rest: &Rest, name: &str, value: u32) {
    rest.result(&format!("PUT /collections/{name}"), json!({"vectors": {"size": 1, "distance": "Dot"}}));
    let points = [1, 2].map(|id| json!({"id": id, "vector": [value], "payload": {"home": name}}));
    rest.write(&format!("PUT /collections/{name}/points"), json!({"points": points}));
}

fn switch(rest: &Rest, collection: &str) {
    let action = json!({"create_alias": {"alias_name": "live", "collection_name": collection}});
    rest.result("POST /collections/aliases", json!({"actions": [action]}));
}

/// Starts a server with the collections `old` and `new`, and with the alias `live` for `old`.
fn start(dir: &tempfile::TempDir) -> (Server, Rest) {
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    create(&rest, "old", 1);
    create(&rest, "new", 2);
    switch(&rest, "old");
    (server, rest)
}

/// Sends a request. Calls `interrupt` after its first step, when the server asks for the body. Returns the
/// response as text.
fn send_interrupted(rest: &Rest, request: &str, body: Value, interrupt: impl FnOnce()) -> String {
    let body = body.to_string();
    let mut stream = BufReader::new(TcpStream::connect(rest.0).unwrap());
    stream.get_ref().set_read_timeout(Some(TIMEOUT)).unwrap();
    let headers =
        "Host: localhost\r\nConnection: close\r\nContent-Type: application/json\r\nExpect: 100-continue";
    write!(stream.get_mut(), "{request} HTTP/1.1\r\n{headers}\r\nContent-Length: {}\r\n\r\n", body.len())
        .unwrap();
    let mut response = String::new();
    stream.read_line(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 100"), "{response}");
    interrupt();
    stream.get_mut().write_all(body.as_bytes()).unwrap();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn qdrant_requests_keep_their_collection() {
    let dir = crate::folder();
    let (server, rest) = start(&dir);
    let query = json!({"prefetch": {"query": [1]}, "query": {"fusion": "rrf"}, "with_payload": true});
    let found =
        send_interrupted(&rest, "POST /collections/live/points/query", query, || switch(&rest, "new"));
    assert!(found.contains(r#"{"home":"old"}"#) && !found.contains(r#"{"home":"new"}"#), "{found}");

    switch(&rest, "old");
    let change = json!({"filter": {}, "payload": {"n": 1}});
    send_interrupted(&rest, "PUT /collections/live/points/payload", change, || switch(&rest, "new"));
    assert_eq!(rest.get("/collections/old/points/1"), json!({"id": 1, "vector": [1.0], "payload": {"n": 1}}));
    let untouched = json!({"id": 1, "vector": [2.0], "payload": {"home": "new"}});
    assert_eq!(rest.get("/collections/new/points/1"), untouched);

    let recreate = || {
        rest.result("DELETE /collections/old", Value::Null);
        create(&rest, "old", 3);
    };
    let response =
        send_interrupted(&rest, "POST /collections/old/points/delete", json!({"filter": {}}), recreate);
    assert!(response.contains("was deleted and recreated during the request"), "{response}");
    assert_eq!(rest.count("old"), 2);
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_of_upserts_keeps_its_collection() {
    let dir = crate::folder();
    let (server, rest) = start(&dir);
    let mut client = RecordsClient::new(server.client().await.unwrap().channel());
    let (batches, receiver) = tokio::sync::mpsc::channel(1);
    let call = tokio::spawn(async move { client.upsert_stream(ReceiverStream::new(receiver)).await });
    let batch = |key| v1::UpsertRequest {
        collection: "live".into(),
        records: vec![api::record(api::number_key(key), vec![1.0], vec![])],
        ..Default::default()
    };
    batches.send(batch(3)).await.unwrap();
    eventually("the first batch is written", TIMEOUT, async || (rest.count("old") == 3).then_some(()))
        .await
        .unwrap();
    switch(&rest, "new");
    batches.send(batch(4)).await.unwrap();
    drop(batches);
    call.await.unwrap().unwrap();
    assert_eq!((rest.count("old"), rest.count("new")), (4, 2));
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_keeps_its_collection() {
    const ROWS: u64 = 25_000;
    let dir = crate::folder();
    let (server, rest) = start(&dir);
    let args = ["import", "--to", &server.url(), "--collection", "live", "--records", "-", "--key", "id"];
    let mut import = command(crate::binary(), &args);
    import.arg("--without-vectors");
    let mut import =
        import.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let mut rows = import.stdin.take().unwrap();
    // The command reads some thousand rows before it writes the first one.
    (1..ROWS).for_each(|id| writeln!(rows, "{}", json!({"id": id})).unwrap());
    let has_written = async || (rest.count("old") > 2).then_some(());
    eventually("the first batch is written", TIMEOUT, has_written).await.unwrap();
    switch(&rest, "new");
    writeln!(rows, "{}", json!({"id": ROWS})).unwrap();
    drop(rows);
    assert!(import.wait().unwrap().success());
    assert_eq!((rest.count("old"), rest.count("new")), (ROWS, 2));
    server.terminate().unwrap();
}
