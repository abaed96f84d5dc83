//! Too many connections, and slow, silent and malicious clients. Meanwhile the server must answer a
//! well-behaved client, its memory must stay bounded, and every refusal must contain advice. Also tests
//! connection limits that change at run time.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use flotilla_proto::v1;
use flotilla_proto::v1::records_client::RecordsClient;
use flotilla_tests::api::{self, Api};
use flotilla_tests::http;
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

const TIMEOUT: Duration = Duration::from_secs(120);
const RECORDS: u64 = 1_000;
const CONNECTIONS_MAX: usize = 40;
/// Maximum growth of the process memory: 256 MiB for waiting answers and 128 MiB for everything else.
const MEMORY_MAX_KB: u64 = (256 << 10) + (128 << 10);
/// Each attack continues until the well-behaved client has received this many answers.
const ANSWERS_PER_ATTACK: usize = 1_000;
/// Receive window of a client that does not read, in bytes. It is smaller than an answer.
const RECEIVE_WINDOW: u32 = 65_535;
/// The HTTP/2 preface with an empty SETTINGS frame.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

fn write_settings(dir: &Path, text: &str) -> String {
    let file = dir.join("flotilla.yaml");
    std::fs::write(&file, text).unwrap();
    file.to_str().unwrap().to_owned()
}

/// Short timeouts, so that the test does not wait long.
fn short_timeouts(connections_max: usize) -> String {
    format!(
        "server:\n  max_connections: {connections_max}\n  connection_timeout_ms: 500\n  keep_alive_ms: 500\n  stream_idle_ms: 1000\n"
    )
}

async fn fill(client: &Api) {
    let spec = Some(api::collection("crowd", 4, vec![]));
    client.create(v1::CreateCollectionRequest { spec, exist_ok: false }).await.unwrap();
    let text = "x".repeat(1_000);
    for batch in 0..RECORDS / 500 {
        let record = |n: u64| {
            api::record(api::number_key(n), unit_vector(n, 4), vec![("text", api::text(text.as_str()))])
        };
        client.upsert_records("crowd", (batch * 500..(batch + 1) * 500).map(record).collect()).await.unwrap();
    }
}

/// A well-behaved client that calls the server continuously. Every call must succeed.
struct SteadyClient {
    is_stopped: Arc<AtomicBool>,
    answered: Arc<AtomicUsize>,
    calls: tokio::task::JoinHandle<Vec<Duration>>,
}

impl SteadyClient {
    fn start(client: &Api) -> SteadyClient {
        let client = client.clone();
        let is_stopped = Arc::<AtomicBool>::default();
        let answered = Arc::<AtomicUsize>::default();
        let stop_flag = is_stopped.clone();
        let count = answered.clone();
        let calls = tokio::spawn(async move {
            let mut times = Vec::new();
            while !stop_flag.load(Ordering::Relaxed) {
                let keys = vec![api::number_key(times.len() as u64 % RECORDS)];
                let start = Instant::now();
                let request = v1::GetRequest { collection: "crowd".into(), keys, ..Default::default() };
                let response =
                    client.get(request).await.unwrap_or_else(|error| panic!("the steady client: {error}"));
                times.push(start.elapsed());
                count.fetch_add(1, Ordering::Relaxed);
                assert_eq!(response.records.len(), 1);
            }
            times
        });
        SteadyClient { is_stopped, answered, calls }
    }

    /// Returns whether the client has enough answers for a 99th percentile, or has failed.
    fn has_enough_answers(&self) -> bool {
        self.answered.load(Ordering::Relaxed) >= ANSWERS_PER_ATTACK || self.calls.is_finished()
    }

    /// Stops the client. Returns the number of answers and the 99th percentile of the latency.
    async fn finish(self, label: &str) -> (usize, Duration) {
        self.is_stopped.store(true, Ordering::Relaxed);
        let mut times = self.calls.await.unwrap();
        times.sort_unstable();
        let p99 = times.get(times.len().saturating_sub(1) * 99 / 100).copied().unwrap_or_default();
        println!("{label}: {} answers, p99 {p99:?}", times.len());
        (times.len(), p99)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_connections_end_without_a_failed_call() {
    const GOAWAY: u8 = 7;
    let dir = crate::folder();
    let args = ["--config", &write_settings(dir.path(), "server: {max_connection_age_ms: 200}")];
    let server = Server::start(crate::binary(), &dir.path().join("data"), &args).unwrap();
    let wait_for_goaways = async {
        for _ in 0..5 {
            let mut stream = TcpStream::connect(server.address()).await.unwrap();
            stream.write_all(HTTP2_PREFACE).await.unwrap();
            let mut header = [0; 9];
            while header[3] != GOAWAY {
                // Shorter than the timeouts for idle connections.
                let read = tokio::time::timeout(Duration::from_secs(4), stream.read_exact(&mut header));
                read.await.unwrap().unwrap();
                stream.read_exact(&mut vec![0; usize::from(header[2])]).await.unwrap();
            }
        }
    };
    // The client retries a call that starts while its connection ends.
    let client = flotilla_client::Client::connect(&server.url()).await.unwrap();
    let call_until_failure = async {
        loop {
            if let Err(error) = client.list_collections().await {
                return error;
            }
        }
    };
    tokio::select! {
        () = wait_for_goaways => {}
        error = call_until_failure => panic!("{error}"),
    }
}

fn memory_kb(server: &Server) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.id())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

/// Returns the sum of a metric over all lines that contain `words`.
fn metric(server: &Server, name: &str, words: &[&str]) -> u64 {
    let page = http::get(server.address(), "/metrics").unwrap();
    let lines =
        page.body.lines().filter(|line| line.starts_with(name) && words.iter().all(|w| line.contains(w)));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>() as u64
}

/// Connects, sends `say`, and reads until the server closes the connection.
async fn send_and_wait_for_close(address: SocketAddr, bytes: impl AsRef<[u8]>) {
    let Ok(mut stream) = TcpStream::connect(address).await else { return };
    let _ = stream.write_all(bytes.as_ref()).await;
    let mut sink = Vec::new();
    let read = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut sink)).await;
    // The server may also reset the connection.
    let _ = read
        .unwrap_or_else(|_| panic!("connection still open after {:?}", bytes.as_ref().first_chunk::<16>()));
}

/// Sends one byte at a time until the server closes the connection.
async fn send_slowly(address: SocketAddr, bytes: &'static [u8]) {
    let Ok(mut stream) = TcpStream::connect(address).await else { return };
    let start = Instant::now();
    for byte in bytes.iter().cycle() {
        if stream.write_all(&[*byte]).await.is_err() || stream.flush().await.is_err() {
            return;
        }
        assert!(
            start.elapsed() < TIMEOUT,
            "the server did not close a connection that sends one byte at a time"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Opens streams over a connection with a small receive window and never reads the first stream. Its data
/// fills the window, so the other streams receive nothing until the server closes the connection.
async fn open_unread_streams(url: String, streams: usize) {
    let endpoint = Endpoint::from_shared(url).unwrap();
    let Ok(channel) = endpoint.initial_connection_window_size(RECEIVE_WINDOW).connect().await else { return };
    let mut open = Vec::new();
    for _ in 0..streams {
        let request =
            v1::ScanRequest { collection: "crowd".into(), with_payload: true, ..Default::default() };
        match RecordsClient::new(channel.clone()).scan_stream(request).await {
            Ok(stream) => open.push(stream.into_inner()),
            Err(error) => assert!(is_expected_refusal(&error), "{error:?}"),
        }
    }
    for stream in open.iter_mut().skip(1) {
        while let Ok(Some(_)) = stream.message().await {}
    }
}

/// Returns whether a status contains advice or results from a closed connection.
fn is_expected_refusal(error: &Status) -> bool {
    match error.code() {
        Code::ResourceExhausted => error.message().contains("try again in"),
        code => matches!(code, Code::Unavailable | Code::Cancelled | Code::Unknown | Code::Internal),
    }
}

/// Returns the bytes of a connection that opens calls and resets each of them immediately.
fn reset_calls(calls: u32) -> Vec<u8> {
    let mut head = vec![0x83, 0x86, 0x41, 1, b'p'];
    for (name, value) in [(0x04_u8, "/flotilla.v1.Records/Get"), (0x0f, "application/grpc")] {
        head.push(name);
        // The second name has index 31 in the static table, which is encoded as 15 and 16.
        if name == 0x0f {
            head.push(16);
        }
        head.push(value.len() as u8);
        head.extend_from_slice(value.as_bytes());
    }
    let mut bytes = HTTP2_PREFACE.to_vec();
    for call in 0..calls {
        let id = (2 * call + 1).to_be_bytes();
        bytes.extend_from_slice(&[0, 0, head.len() as u8, 1, 4]);
        bytes.extend_from_slice(&id);
        bytes.extend_from_slice(&head);
        bytes.extend_from_slice(&[0, 0, 4, 3, 0]);
        bytes.extend_from_slice(&id);
        bytes.extend_from_slice(&[0, 0, 0, 8]);
    }
    bytes
}

/// Starts one round of an attack. It ends when the server has closed all of its connections.
fn start_attack(attack: &str, server: &Server) -> JoinSet<()> {
    let address = server.address();
    let mut connections = JoinSet::new();
    match attack {
        "too many connections" => {
            for _ in 0..10 * CONNECTIONS_MAX {
                // A client that sends nothing would not notice that the listener has dropped its connection.
                // The unacknowledged byte reveals it.
                connections.spawn(send_and_wait_for_close(address, b"P"));
            }
        }
        "a byte at a time" => {
            for _ in 0..CONNECTIONS_MAX / 4 {
                connections.spawn(send_slowly(address, b"GET /livez HTTP/1.1\r\nhost: x\r\nx: y\r\n"));
                connections.spawn(send_slowly(address, HTTP2_PREFACE));
            }
        }
        "unread answers" => {
            for _ in 0..CONNECTIONS_MAX / 4 {
                connections.spawn(open_unread_streams(server.url(), 16));
            }
        }
        "resets" => {
            let bytes: Arc<[u8]> = reset_calls(20_000).into();
            for _ in 0..4 {
                connections.spawn(send_and_wait_for_close(address, bytes.clone()));
            }
        }
        "no pong" => {
            for _ in 0..CONNECTIONS_MAX / 2 {
                connections.spawn(send_and_wait_for_close(address, HTTP2_PREFACE));
            }
        }
        other => panic!("unknown attack {other}"),
    }
    connections
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn server_stays_available_under_attack() {
    let dir = crate::folder();
    let args = ["--config", &write_settings(dir.path(), &short_timeouts(CONNECTIONS_MAX))];
    let server = Server::start(crate::binary(), &dir.path().join("data"), &args).unwrap();
    let client = server.client().await.unwrap();
    fill(&client).await;
    let canary = SteadyClient::start(&client);
    eventually("the steady client has enough answers", TIMEOUT, async || {
        canary.has_enough_answers().then_some(())
    })
    .await
    .unwrap();
    let (_, p99_at_rest) = canary.finish("at rest").await;
    let at_rest = memory_kb(&server);

    for attack in ["too many connections", "a byte at a time", "unread answers", "resets", "no pong"] {
        let canary = SteadyClient::start(&client);
        let mut peak = 0;
        let start = Instant::now();
        while peak == 0 || !canary.has_enough_answers() {
            assert!(start.elapsed() < TIMEOUT, "{attack}: the steady client is too slow");
            let mut connections = start_attack(attack, &server);
            while let Some(result) = {
                peak = peak.max(memory_kb(&server));
                tokio::time::timeout(Duration::from_millis(50), connections.join_next())
                    .await
                    .unwrap_or(Some(Ok(())))
            } {
                result.unwrap();
            }
        }
        let (answered, p99) = canary.finish(attack).await;
        assert!(answered >= ANSWERS_PER_ATTACK, "{attack}: the steady client got too few answers");
        println!("{attack}: p99 is {:.2} times that at rest", p99.as_secs_f64() / p99_at_rest.as_secs_f64());
        println!("{attack}: {at_rest} kB at rest, {peak} kB at most");
        assert!(peak < at_rest + MEMORY_MAX_KB, "{attack}: {at_rest} kB at rest, {peak} kB at most");
    }
    assert!(metric(&server, "flotilla_connections_closed_total", &["api", "full"]) > 0);
    assert!(metric(&server, "flotilla_connections_closed_total", &["api", "idle"]) > 0);
    assert!(metric(&server, "flotilla_connections_closed_total", &["api", "stalled"]) > 0);
    assert!(metric(&server, "flotilla_connections_closed_total", &["api", "protocol"]) > 0);
    // Afterwards all connections are closed and no answer waits.
    eventually("all connections are closed", TIMEOUT, async || {
        let open = metric(&server, "flotilla_connections{", &["api"]);
        (open <= 2 && metric(&server, "flotilla_response_bytes_waiting", &[]) == 0).then_some(())
    })
    .await
    .unwrap();
    server.client().await.unwrap().count_matching("crowd", None).await.unwrap();
    let log = server.terminate().unwrap();
    assert!(log.contains("rejecting connections"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn ten_thousand_idle_connections_use_little_memory() {
    let dir = crate::folder();
    let limits = std::fs::read_to_string("/proc/self/limits").unwrap();
    let files = limits.lines().find(|line| line.starts_with("Max open files")).unwrap();
    let files: usize = files.split_whitespace().nth(3).unwrap().parse().unwrap();
    // The server has the same limit of open files as this process, and other tests need some of them.
    let connections = 10_000.min((files - 200) * 2 / 3);
    // The server must not ping early connections while the test is still opening more.
    let text = format!(
        "server:\n  max_connections: {}\n  connection_timeout_ms: 600000\n  keep_alive_ms: 3600000\n",
        connections + 3
    );
    let args = ["--config", &write_settings(dir.path(), &text)];
    let server = Server::start(crate::binary(), &dir.path().join("data"), &args).unwrap();
    let client = server.client().await.unwrap();
    fill(&client).await;
    let at_rest = memory_kb(&server);
    let canary = SteadyClient::start(&client);
    let mut idle = Vec::new();
    for _ in 0..connections {
        let mut stream = TcpStream::connect(server.address()).await.unwrap();
        stream.write_all(HTTP2_PREFACE).await.unwrap();
        idle.push(stream);
    }
    eventually("all connections are open", TIMEOUT, async || {
        (metric(&server, "flotilla_connections{", &["api"]) > connections as u64).then_some(())
    })
    .await
    .unwrap();
    let (answered, _) = canary.finish("beside idle connections").await;
    assert!(answered > 0);
    // Further clients get an error with the reason.
    let mut clients = Vec::new();
    let refused = eventually("the connection limit is reached", TIMEOUT, async || {
        let client = server.client().await.ok()?;
        let result = client.count_matching("crowd", None).await;
        clients.push(client);
        result.err()
    });
    let refused = refused.await.unwrap();
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    assert!(refused.message().contains("max_connections") && is_expected_refusal(&refused), "{refused}");
    drop(clients);
    let peak = memory_kb(&server);
    println!("{connections} idle connections: {at_rest} kB before, {peak} kB with them");
    // 64 KiB for each.
    assert!(
        peak < at_rest + 64 * connections as u64,
        "{at_rest} kB before, {peak} kB with {connections} connections"
    );
    drop(idle);
    eventually("all connections are closed", TIMEOUT, async || {
        (metric(&server, "flotilla_connections{", &["api"]) <= 3).then_some(())
    })
    .await
    .unwrap();
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_limit_changes_at_run_time() {
    let dir = crate::folder();
    let file = write_settings(dir.path(), "server:\n  max_connections: 100\n");
    let server = Server::start(crate::binary(), &dir.path().join("data"), &["--config", &file]).unwrap();
    let client = server.client().await.unwrap();
    fill(&client).await;
    let count_records = async || -> Result<u64, Status> {
        server
            .client()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?
            .count_matching("crowd", None)
            .await
    };
    assert_eq!(count_records().await.unwrap(), RECORDS);

    write_settings(dir.path(), "server:\n  max_connections: 1\n");
    let refused = eventually("new connections are refused", TIMEOUT, async || count_records().await.err())
        .await
        .unwrap();
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    assert!(refused.message().contains("max_connections") && is_expected_refusal(&refused), "{refused}");
    assert_eq!(
        client.count_matching("crowd", None).await.unwrap(),
        RECORDS,
        "existing connections stay open"
    );
    assert!(
        http::get(server.address(), "/livez").unwrap().body.contains("alive"),
        "probes are still answered"
    );

    // An invalid file changes nothing and is logged once. A setting that requires a restart is also logged.
    write_settings(dir.path(), "server:\n  max_connections: none\n");
    let wait_for_log = async |message: &str| {
        eventually(message, TIMEOUT, async || server.log().contains(message).then_some(())).await.unwrap();
    };
    wait_for_log("the previous configuration stays active").await;
    assert_eq!(count_records().await.unwrap_err().code(), Code::ResourceExhausted);
    write_settings(dir.path(), "server:\n  max_connections: 100\nlog:\n  lanes: 8\n");
    eventually("new connections are accepted again", TIMEOUT, async || count_records().await.ok())
        .await
        .unwrap();
    wait_for_log("requires a restart").await;
    let log = server.terminate().unwrap();
    assert_eq!(log.matches("the previous configuration stays active").count(), 1, "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_leave_open_files_for_the_storage() {
    const FILES: usize = 450;
    let dir = crate::folder();
    let settings = "server: {connection_timeout_ms: 600000}\nstorage: {seal_rows: 200}";
    let args = ["--config", &write_settings(dir.path(), settings)];
    let server = Server::start(crate::binary(), &dir.path().join("data"), &args).unwrap();
    let limit = [format!("--pid={}", server.id()), format!("--nofile={FILES}")];
    assert!(std::process::Command::new("prlimit").args(limit).status().unwrap().success());
    let client = server.client().await.unwrap();
    let mut idle = Vec::new();
    for _ in 0..FILES {
        idle.push(TcpStream::connect(server.address()).await.unwrap());
    }
    eventually("the port rejects connections", TIMEOUT, async || {
        server.log().contains("rejecting connections").then_some(())
    })
    .await
    .unwrap();
    fill(&client).await;
    assert_eq!(client.count_matching("crowd", None).await.unwrap(), RECORDS);
    drop(idle);
    let log = server.terminate().unwrap();
    assert!(!log.contains("Too many open files"), "{log}");
}
