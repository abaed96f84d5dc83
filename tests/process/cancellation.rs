//! Long requests end at their timeout, and when their client has left. Each request here would compute for
//! minutes.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually_blocking;
use serde_json::{Value, json};

use crate::qdrant::Rest;

const TIMEOUT: Duration = Duration::from_secs(20);
/// Period over which the CPU time of the server is compared.
const PERIOD: Duration = Duration::from_millis(500);

/// Returns the CPU time of the server in ticks of 10 ms.
fn cpu_ticks(server: &Server) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", server.id())).unwrap();
    let (_, fields) = stat.rsplit_once(") ").unwrap();
    fields.split(' ').skip(11).take(2).map(|ticks| ticks.parse::<u64>().unwrap()).sum()
}

fn wait_until_idle(server: &Server, name: &str) {
    let mut period = (Instant::now(), cpu_ticks(server));
    let is_idle = || {
        let (start, ticks) = period;
        if start.elapsed() < PERIOD {
            return None;
        }
        period = (Instant::now(), cpu_ticks(server));
        (period.1 - ticks <= 2).then_some(())
    };
    eventually_blocking(&format!("the server is idle after {name}"), TIMEOUT, is_idle).unwrap();
}

/// Sends a request, and closes the connection once the server computes.
fn send_and_leave(server: &Server, path: &str, body: &str) {
    let before = cpu_ticks(server);
    let mut stream = TcpStream::connect(server.address()).unwrap();
    let head = format!("Host: localhost\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
    write!(stream, "POST {path} HTTP/1.1\r\n{head}\r\n\r\n{body}").unwrap();
    eventually_blocking("the server computes", TIMEOUT, || (cpu_ticks(server) > before + 40).then_some(()))
        .unwrap();
}

#[test]
#[ignore = "slow"]
#[cfg(target_os = "linux")]
fn long_requests_end_with_their_timeout_or_their_client() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let rest = Rest(server.address());
    let vectors = json!({"size": 1, "distance": "Dot", "multivector_config": {"comparator": "max_sim"}});
    rest.result("PUT /collections/c", json!({"vectors": vectors}));
    let members = vec![[1]; 1_000];
    let text = format!("{}needle", "Ä ".repeat(2_500));
    let point = |id: u64| json!({"id": id, "vector": members, "payload": {"t": text}});
    rest.write("PUT /collections/c/points", json!({"points": (0..200).map(point).collect::<Vec<_>>()}));
    wait_until_idle(&server, "the upsert");

    let absent = json!({"key": "t", "match": {"text": "absent"}});
    // Each condition converts all words of the text.
    let slow = json!({"key": "t", "match": {"phrase": "ä needle"}});
    let filter = json!({"must": vec![&slow; 900], "must_not": absent});
    let formula =
        json!({"query": {"formula": {"sum": vec![&slow; 400]}}, "prefetch": {"query": [[1]], "limit": 200}});
    let requests: [(&str, &str, Value); 4] = [
        ("MMR", "query", json!({"query": {"nearest": [[1]], "mmr": {}}, "limit": 200})),
        ("a formula", "query", formula),
        ("a count", "count", json!({"filter": filter})),
        ("a search with a filter", "query", json!({"query": [[1]], "filter": filter})),
    ];
    for (name, endpoint, body) in requests {
        let path = format!("/collections/c/points/{endpoint}");
        let (code, response) = rest.send(&format!("POST {path}?timeout=1"), &body.to_string());
        assert_eq!(code, 408, "{name}: {response:.300}");
        wait_until_idle(&server, name);
        send_and_leave(&server, &path, &body.to_string());
        wait_until_idle(&server, name);
    }
    let filter = json!({"any": vec![json!({"phrase": {"field": "t", "query": "needle ä"}}); 15_000]});
    send_and_leave(&server, "/v1/records/replace", &json!({"collection": "c", "filter": filter}).to_string());
    wait_until_idle(&server, "a replacement");
    server.terminate().unwrap();
}
