use std::net::SocketAddr;

use axum::body::Body;
use axum::http::{Response, StatusCode};
use axum::routing::{get, post};
use bytes::Bytes;
use flotilla_proto::access::{Caller, Rights};
use h2::client::SendRequest;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);
const LARGE: usize = 8 << 20;

/// A port with these pages: `/livez`; `/large`, a response of 8 MiB; `/read`, which reads the request;
/// `/slow`, which waits for a signal.
struct TestServer {
    address: SocketAddr,
    ports: Ports,
    stop: oneshot::Sender<()>,
    slow_signal: Arc<Notify>,
    serving: tokio::task::JoinHandle<()>,
}

async fn start_server(limits: PortLimits) -> TestServer {
    start_port(limits, PortKind::CLIENTS).await
}

async fn start_port(limits: PortLimits, kind: PortKind) -> TestServer {
    let ports = Ports::new(limits).unwrap();
    let slow_signal = Arc::new(Notify::new());
    let signal = slow_signal.clone();
    let read = |body: Body| async {
        match axum::body::to_bytes(body, LARGE).await {
            Ok(bytes) => (StatusCode::OK, bytes.len().to_string()),
            Err(error) => {
                let mut next: Option<&(dyn std::error::Error + 'static)> = Some(&error);
                let mut status: Option<&tonic::Status> = None;
                while let (Some(error), None) = (next, status) {
                    next = error.source();
                    status = error.downcast_ref();
                }
                let status = status.expect("the error contains a status");
                (StatusCode::REQUEST_TIMEOUT, status.to_string())
            }
        }
    };
    let slow = move || async move {
        signal.notified().await;
        "slow"
    };
    let routes = axum::Router::new()
        .route("/livez", get(|| async { "alive" }))
        .route("/large", post(|| async { vec![7_u8; LARGE] }))
        .route("/read", post(read))
        .route("/owned", post(open_as_named_caller))
        .route("/cancel", post(cancel))
        .route("/v1/cancel", post(cancel_before_response))
        .route("/slow", post(slow));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = oneshot::channel::<()>();
    let port = ports.port(kind);
    let shutdown = async move {
        let _ = stopped.await;
    };
    let serving = tokio::spawn(async move { port.listen(listener, routes, shutdown).await });
    TestServer { address, ports, stop, slow_signal, serving }
}

async fn open_as_named_caller(name: String) -> Response<Body> {
    let opened =
        RequestAccount::open(budget::Owner::Caller(&Caller::with_all_collections(&name, Rights::DATA)));
    opened.map_or_else(|error| tonic::Status::from(error).into_http(), |()| Response::default())
}

async fn cancel() -> Body {
    RequestAccount::current().unwrap().cancel();
    Body::from_stream(futures::stream::pending::<io::Result<Bytes>>())
}

async fn cancel_before_response() {
    RequestAccount::current().unwrap().cancel();
    std::future::pending().await
}

fn short_limits() -> PortLimits {
    let timeout = Duration::from_millis(100);
    PortLimits { connection_timeout: timeout, stream_idle: timeout, ..PortLimits::default() }
}

impl TestServer {
    async fn dial(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    /// Opens an HTTP/2 connection. The task returns how it ended.
    async fn h2(&self) -> (SendRequest<Bytes>, tokio::task::JoinHandle<Result<(), h2::Error>>) {
        let (send, connection) = h2::client::handshake(self.dial().await).await.unwrap();
        (send, tokio::spawn(connection))
    }

    fn closed(&self, reason: &str) -> u64 {
        self.ports.0.closed.with_label_values(&["api", reason]).get()
    }

    fn open(&self) -> i64 {
        self.ports.0.open.with_label_values(&["api"]).get()
    }
}

fn call(path: &str) -> Request<()> {
    let uri = format!("http://port{path}");
    Request::post(uri).header("content-type", "application/grpc").body(()).unwrap()
}

/// Calls `probe` until it returns a value.
async fn eventually<T>(condition: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let polling = async {
        loop {
            if let Some(found) = probe() {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, polling)
        .await
        .unwrap_or_else(|_| panic!("not within {TIMEOUT:?}: {condition}"))
}

/// Reads until the server closes the connection.
async fn read_until_closed(mut stream: TcpStream) -> String {
    let mut bytes = Vec::new();
    let read = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut bytes)).await;
    // A reset also counts as the end.
    let _ = read.expect("the server closes the connection");
    String::from_utf8_lossy_owned(bytes)
}

#[tokio::test]
async fn overflow_connections_get_a_retry_delay() {
    let server = start_server(PortLimits { connections_max: 1, ..PortLimits::default() }).await;
    let (mut first, _) = server.h2().await;
    let alive = first.send_request(call("/livez"), true).unwrap().0.await.unwrap();
    assert_eq!(alive.status(), StatusCode::METHOD_NOT_ALLOWED, "the connection is served");

    let (mut second, ends) = server.h2().await;
    let rejected = second.send_request(call("/livez"), true).unwrap().0.await.unwrap();
    assert_eq!(rejected.headers()["grpc-status"], "8");
    assert!(rejected.headers()["grpc-message"].to_str().unwrap().contains("max_connections"));
    assert!(rejected.headers().contains_key("grpc-status-details-bin"), "with a retry delay");
    tokio::time::timeout(TIMEOUT, ends).await.expect("the connection is closed afterwards").unwrap().unwrap();
    assert_eq!(server.closed("full"), 1);

    let mut probe = server.dial().await;
    probe.write_all(b"GET /livez HTTP/1.1\r\nhost: port\r\n\r\n").await.unwrap();
    let page = read_until_closed(probe).await;
    assert!(page.starts_with("HTTP/1.1 200") && page.ends_with("alive"), "{page}");
    let mut rest = server.dial().await;
    rest.write_all(b"POST /read HTTP/1.1\r\nhost: port\r\ncontent-length: 2\r\n\r\n{}").await.unwrap();
    let rejected = read_until_closed(rest).await;
    for part in ["HTTP/1.1 429", "retry-after: 1\r\n", "max_connections"] {
        assert!(rejected.contains(part), "{rejected}");
    }

    // A higher limit applies to new connections, and a free slot can be used again.
    server.ports.set(PortLimits { connections_max: 2, ..PortLimits::default() });
    let (mut third, _) = server.h2().await;
    let accepted = third.send_request(call("/livez"), true).unwrap().0.await.unwrap();
    assert_eq!(accepted.status(), StatusCode::METHOD_NOT_ALLOWED);
    drop((first, second, third, alive, rejected, accepted));
    eventually("all connections are closed", || (server.open() == 0).then_some(())).await;
}

#[tokio::test]
async fn rejection_waits_for_the_request_to_end() {
    let server = start_server(PortLimits { connections_max: 0, ..PortLimits::default() }).await;
    for end_of_stream in [true, false] {
        let (mut send, mut connection) = h2::client::handshake(server.dial().await).await.unwrap();
        let mut pings = connection.ping_pong().unwrap();
        tokio::spawn(connection);
        let (response, mut body) = send.send_request(call("/read"), false).unwrap();
        // The request head has arrived. A server that answers immediately would have reset the call by now.
        for _ in 0..2 {
            pings.ping(h2::Ping::opaque()).await.unwrap();
        }
        body.send_data(Bytes::from_static(b"all"), end_of_stream).unwrap();
        let rejected =
            tokio::time::timeout(TIMEOUT, response).await.expect("the call gets a response").unwrap();
        assert_eq!(rejected.headers()["grpc-status"], "8");
    }
}

#[tokio::test]
async fn clients_receive_errors_while_they_send_a_large_body() {
    let server = start_server(PortLimits::default()).await;
    let body = vec![b' '; 4 * LARGE];
    let head = format!("POST /nothing HTTP/1.1\r\nhost: port\r\ncontent-length: {}\r\n", body.len());
    let mut upload = server.dial().await;
    upload.write_all(format!("{head}connection: close\r\n\r\n").as_bytes()).await.unwrap();
    upload.write_all(&body).await.unwrap();
    assert!(read_until_closed(upload).await.starts_with("HTTP/1.1 404"));
    // This client waits for permission to send the body, so the server does not read it.
    let mut waiting = server.dial().await;
    waiting.write_all(format!("{head}expect: 100-continue\r\n\r\n").as_bytes()).await.unwrap();
    assert!(read_until_closed(waiting).await.starts_with("HTTP/1.1 404"));
}

#[tokio::test]
async fn further_connections_are_closed_immediately() {
    let server = start_server(PortLimits { connections_max: 1, ..PortLimits::default() }).await;
    let mut accepted = server.dial().await;
    accepted.write_all(b"GET").await.unwrap();
    eventually("the connection is open", || (server.open() == 1).then_some(())).await;
    let mut others = Vec::new();
    for _ in 0..OVERFLOW_MAX + 20 {
        others.push(server.dial().await);
    }
    eventually("some connections are closed immediately", || (server.closed("flood") >= 20).then_some(()))
        .await;
    assert!(server.open() <= 1 + OVERFLOW_MAX as i64);
    assert_eq!(read_until_closed(others.pop().unwrap()).await, "");
    eventually("the others are closed after the timeout", || (server.open() == 1).then_some(())).await;
}

#[tokio::test]
async fn preface_of_http2_can_arrive_in_pieces() {
    let server = start_server(PortLimits::default()).await;
    let mut stream = server.dial().await;
    stream.set_nodelay(true).unwrap();
    for byte in data_frames::PREFACE {
        stream.write_u8(*byte).await.unwrap();
        // The server has the same thread, so it reads this byte before it answers another connection.
        server.h2().await.0.send_request(call("/livez"), true).unwrap().0.await.unwrap();
    }
    let mut frame = [0; 4];
    stream.read_exact(&mut frame).await.unwrap();
    assert_eq!(frame[3], 4, "the answer starts with the frame SETTINGS");
}

#[tokio::test]
async fn silent_connections_are_closed() {
    let server = start_server(short_limits()).await;
    let silent = server.dial().await;
    let mut incomplete = server.dial().await;
    incomplete.write_all(b"PRI * HT").await.unwrap();
    assert_eq!(read_until_closed(silent).await + &read_until_closed(incomplete).await, "");
    assert_eq!(server.closed("idle"), 2);
    // An HTTP/1 head that does not end, and a second request that does not follow.
    for head in ["GET /livez HTTP/1.1\r\nhost: port\r\nx: y\r\n", "GET /livez HTTP/1.1\r\nhost: port\r\n\r\n"]
    {
        let mut stream = server.dial().await;
        stream.write_all(head.as_bytes()).await.unwrap();
        read_until_closed(stream).await;
    }
    // An HTTP/2 connection may be idle, because the server pings it.
    let (mut idle, _) = server.h2().await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(idle.send_request(call("/livez"), true).unwrap().0.await.is_ok());
}

#[tokio::test]
async fn unanswered_pings_close_the_connection() {
    let server =
        start_server(PortLimits { keep_alive: Duration::from_millis(50), ..PortLimits::default() }).await;
    let mut unresponsive = server.dial().await;
    // Send the preface and empty settings, then nothing.
    unresponsive.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    read_until_closed(unresponsive).await;
    eventually("the connection is closed", || (server.open() == 0).then_some(())).await;
}

#[tokio::test]
async fn stalled_clients_are_closed_and_their_responses_freed() {
    let server = start_server(short_limits()).await;
    // The client reads the connection, but not the response.
    let (mut send, ends) = server.h2().await;
    let response = send.send_request(call("/large"), true).unwrap().0.await.unwrap();
    assert!(server.ports.0.waiting.get() > 0);
    let _ = tokio::time::timeout(TIMEOUT, ends).await.expect("the connection is closed").unwrap();
    let mut body = response.into_body();
    while let Some(Ok(_)) = body.data().await {}
    // An HTTP/1 client that reads nothing at all.
    let mut http1 = server.dial().await;
    http1.write_all(b"POST /large HTTP/1.1\r\nhost: port\r\ncontent-length: 0\r\n\r\n").await.unwrap();
    eventually("the connection is closed", || (server.closed("stalled") == 2).then_some(())).await;
    eventually("no bytes are buffered", || (server.ports.0.waiting.get() == 0).then_some(())).await;
    eventually("all connections are closed", || (server.open() == 0).then_some(())).await;
    assert!(read_until_closed(http1).await.len() < LARGE);
}

#[tokio::test]
async fn calls_are_rejected_while_many_responses_are_unread() {
    let server = start_server(PortLimits::default()).await;
    let (mut send, _) = server.h2().await;
    let mut responses = Vec::new();
    let rejected = loop {
        let response = send.send_request(call("/large"), true).unwrap().0.await.unwrap();
        if response.headers().contains_key("grpc-status") {
            break response;
        }
        responses.push(response);
        assert!(responses.len() < 10, "ten responses of {LARGE} bytes are buffered");
    };
    assert_eq!(rejected.headers()["grpc-status"], "8");
    assert!(rejected.headers()["grpc-message"].to_str().unwrap().contains("read"));
    let (mut other, _) = server.h2().await;
    assert_eq!(other.send_request(call("/large"), true).unwrap().0.await.unwrap().status(), StatusCode::OK);
}

#[tokio::test]
async fn slow_clients_receive_the_whole_response() {
    let server =
        start_server(PortLimits { stream_idle: Duration::from_millis(400), ..PortLimits::default() }).await;
    let (mut send, _) = server.h2().await;
    let mut body = send.send_request(call("/large"), true).unwrap().0.await.unwrap().into_body();
    let mut received = 0;
    while let Some(part) = body.data().await {
        let part = part.unwrap();
        received += part.len();
        body.flow_control().release_capacity(part.len()).unwrap();
    }
    assert_eq!(received, LARGE);
    eventually("no bytes are buffered", || (server.ports.0.waiting.get() == 0).then_some(())).await;
    assert_eq!(server.closed("stalled"), 0);
}

#[tokio::test]
async fn idle_request_streams_time_out() {
    let server = start_server(short_limits()).await;
    let (mut send, _) = server.h2().await;
    let (response, mut body) = send.send_request(call("/read"), false).unwrap();
    body.send_data(Bytes::from_static(b"a little"), false).unwrap();
    let response = tokio::time::timeout(TIMEOUT, response).await.unwrap().unwrap();
    assert_eq!(response.status(), StatusCode::REQUEST_TIMEOUT);
    let message = response.into_body().data().await.unwrap().unwrap();
    let message = String::from_utf8_lossy(&message).into_owned();
    assert!(message.contains("stream_idle_ms"), "{message}");
    // The connection remains usable.
    assert!(send.send_request(call("/livez"), true).unwrap().0.await.is_ok());
}

#[tokio::test]
async fn mass_resets_close_the_connection() {
    let server = start_server(PortLimits::default()).await;
    let mut stream = server.dial().await;
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    for call in 0..5_000_u32 {
        let id = (2 * call + 1).to_be_bytes();
        // HEADERS with POST, http, / and an authority of one letter, then RST_STREAM with CANCEL.
        bytes.extend_from_slice(&[0, 0, 6, 1, 5]);
        bytes.extend_from_slice(&id);
        bytes.extend_from_slice(&[0x83, 0x86, 0x84, 0x41, 1, b'p']);
        bytes.extend_from_slice(&[0, 0, 4, 3, 0]);
        bytes.extend_from_slice(&id);
        bytes.extend_from_slice(&[0, 0, 0, 8]);
    }
    let (mut read, mut write) = stream.split();
    // The server may close the connection while the client is still writing.
    let received = async {
        let mut received = Vec::new();
        let _ = read.read_to_end(&mut received).await;
        received
    };
    let (_, received) = tokio::join!(write.write_all(&bytes), tokio::time::timeout(TIMEOUT, received));
    let received = received.expect("the connection ends");
    assert!(received.windows(16).any(|frame| frame[3] == 7 && frame[..9].ends_with(&[0; 4])), "{received:?}");
    eventually("the connection is closed", || (server.open() == 0).then_some(())).await;
    assert_eq!(server.closed("protocol"), 1);
    // The next connection from this address is delayed, then served.
    let (mut send, _) = server.h2().await;
    assert!(send.send_request(call("/livez"), true).unwrap().0.await.is_ok());
}

#[tokio::test]
async fn shutdown_finishes_running_calls() {
    let server = start_server(PortLimits::default()).await;
    let (mut send, _) = server.h2().await;
    let (response, _) = send.send_request(call("/slow"), true).unwrap();
    eventually("the call is in progress", || (server.open() == 1).then_some(())).await;
    send.send_request(call("/livez"), true).unwrap().0.await.unwrap();
    server.stop.send(()).unwrap();
    let address = server.address;
    let refused = async {
        while TcpStream::connect(address).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, refused).await.expect("the port accepts no connections");
    server.slow_signal.notify_one();
    assert_eq!(response.await.unwrap().status(), StatusCode::OK);
    tokio::time::timeout(TIMEOUT, server.serving).await.expect("the port ends").unwrap();
}

#[tokio::test]
async fn clients_receive_the_reason_of_a_stop() {
    let server = start_server(PortLimits::default()).await;
    let (mut send, _) = server.h2().await;
    let mut body = send.send_request(call("/cancel"), true).unwrap().0.await.unwrap().into_body();
    assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "1");
    let mut json = server.dial().await;
    json.write_all(b"POST /v1/cancel HTTP/1.0\r\n\r\n").await.unwrap();
    let response = read_until_closed(json).await;
    assert!(response.starts_with("HTTP/1.0 499") && response.contains("an operator"), "{response}");
}

#[tokio::test]
async fn windows_fill_only_within_the_budget() {
    let server = start_server(PortLimits::default()).await;
    let budget = server.ports.budget();
    budget.set_process_limit(16 << 20);
    let data = Bytes::from(vec![0; 4 << 20]);
    #[expect(clippy::async_yields_async, reason = "the test decides which responses it awaits")]
    let upload = async |path| {
        let (response, mut body) = server.h2().await.0.send_request(call(path), false).unwrap();
        body.send_data(data.clone(), true).unwrap();
        response
    };
    let unread = [upload("/slow").await, upload("/slow").await, upload("/slow").await];
    eventually("the unread bodies count", || (budget.used() > 1 << 20).then_some(())).await;
    let response = tokio::time::timeout(TIMEOUT, upload("/read").await).await.unwrap().unwrap();
    assert_eq!(response.into_body().data().await.unwrap().unwrap(), data.len().to_string());
    assert!(budget.used() < 2 << 20, "{} bytes", budget.used());
    server.slow_signal.notify_waiters();
    drop(unread);
    eventually("the memory is free", || (budget.used() < 512 << 10).then_some(())).await;
}

#[tokio::test]
async fn one_caller_cannot_take_all_connections() {
    let kind = PortKind { has_authentication: true, ..PortKind::CLIENTS };
    let server = start_port(PortLimits { connections_max: 8, ..PortLimits::default() }, kind).await;
    let connect_as = async |name: &'static str| {
        let (mut send, _) = server.h2().await;
        let (response, mut body) = send.send_request(call("/owned"), false).unwrap();
        body.send_data(name.into(), true).unwrap();
        (!response.await.unwrap().headers().contains_key("grpc-status")).then_some(send)
    };
    let mut connections = Vec::new();
    while let Some(connection) = connect_as("greedy").await {
        connections.push(connection);
    }
    assert_eq!(connections.len(), 6);
    for _ in 0..20 {
        connections.push(server.h2().await.0);
    }
    assert!(connect_as("neighbour").await.is_some());
    assert!(server.closed("displaced") > 0);
    assert!(connections[0].send_request(call("/livez"), true).unwrap().0.await.is_ok());
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn request_with_unread_data_ends_when_its_client_leaves() {
    let server = start_server(PortLimits::default()).await;
    let mut stream = server.dial().await;
    // The HTTP library reads no further while it has the start of the next request.
    stream.write_all(b"POST /slow HTTP/1.1\r\nhost: localhost\r\n\r\nPOST").await.unwrap();
    eventually("the connection is open", || (server.open() == 1).then_some(())).await;
    drop(stream);
    eventually("the connection is closed", || (server.open() == 0).then_some(())).await;
}

#[tokio::test]
async fn only_responses_outside_of_grpc_have_a_date() {
    let server = start_server(PortLimits::default()).await;
    let (mut send, _connection) = server.h2().await;
    let page = Request::get("http://port/livez").body(()).unwrap();
    for (request, has_date) in [(page, true), (call("/read"), false)] {
        send = send.ready().await.unwrap();
        let response = send.send_request(request, true).unwrap().0.await.unwrap();
        assert_eq!((response.status(), response.headers().contains_key("date")), (StatusCode::OK, has_date));
    }
}
