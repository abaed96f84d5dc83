//! The memory of requests and responses in a real server: decoding, the budget, the shares of
//! callers, and compression.

mod compression;
mod dense_json;
mod dense_messages;
mod large_requests;
mod shares;

use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use axum::http::{Request, Response};
use bytes::Bytes;
use flotilla_model::parse_memory::TOO_MANY_ELEMENTS;
use flotilla_proto::api_error::OVER_BUDGET_ADVICE;
use flotilla_tests::api::{self, Api};
use flotilla_tests::process::{Service, command};
use tokio::net::TcpStream;
use tonic::Status;

const COLLECTION: &str = "c";
/// Allows the budget, and a quarter of it for the allocator.
const SMALL_BUDGET: DenseLoad = DenseLoad {
    request_bytes: 1 << 20,
    settings: "memory:\n  max_heap_mb: 96\n",
    growth_bytes_max: 60 << 20,
};

/// The size of dense requests, the settings of their server, and the growth that each may cause.
#[derive(Clone, Copy)]
struct DenseLoad {
    request_bytes: usize,
    settings: &'static str,
    growth_bytes_max: usize,
}

/// Whether a smaller request of the same kind would be decoded.
fn is_too_large(error: &str) -> bool {
    error.contains(OVER_BUDGET_ADVICE) || error.contains(TOO_MANY_ELEMENTS)
}

/// A server whose resident memory follows its allocations.
struct MeasuredServer {
    service: Service,
    address: SocketAddr,
}

impl MeasuredServer {
    fn start(dir: &Path, settings: &str) -> MeasuredServer {
        let config = dir.join("flotilla.yaml");
        std::fs::write(&config, format!("storage:\n  seal_rows: 1000000\n{settings}")).unwrap();
        let mut up = command(crate::binary(), &["up", "--port", "0"]);
        up.arg("--data").arg(dir.join("data")).arg("--config").arg(config);
        // Otherwise a request could reuse the freed memory of the previous one, and seem to need none.
        up.env("MIMALLOC_PURGE_DELAY", "0");
        let mut service = Service::spawn(up).unwrap();
        let line = service.ready_line().unwrap();
        let address = line.split("http://").nth(1).and_then(|rest| rest.split(',').next()).unwrap();
        MeasuredServer { address: address.parse().unwrap(), service }
    }

    /// Starts a server without authentication, with one collection for vectors with two dimensions.
    async fn with_collection(dir: &Path, settings: &str) -> (MeasuredServer, Api) {
        let server = MeasuredServer::start(dir, settings);
        let client = Api::connect(&format!("http://{}", server.address)).await.unwrap();
        let spec = Some(api::collection(COLLECTION, 2, vec![]));
        client.create(flotilla_proto::v1::CreateCollectionRequest { spec, exist_ok: false }).await.unwrap();
        (server, client)
    }

    fn status_bytes(&self, name: &str) -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.service.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() << 10
    }

    /// Returns the result of `work`, and by how many bytes the server grew at most. Pages of the program's
    /// file do not count.
    async fn peak_growth<T>(&self, work: impl Future<Output = T>) -> (T, usize) {
        std::fs::write(format!("/proc/{}/clear_refs", self.service.id()), "5").unwrap();
        let before = self.status_bytes("RssAnon:");
        let result = work.await;
        (result, self.status_bytes("VmHWM:").saturating_sub(self.status_bytes("RssFile:") + before))
    }
}

/// Sends a request with a body of any content and size. Returns the whole response. Each line of `headers`
/// ends with `\r\n`.
fn send_json(address: SocketAddr, request: &str, headers: &str, body: &[u8]) -> String {
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
    let length = body.len();
    write!(
        stream,
        "{request} HTTP/1.0\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n{headers}\r\n"
    )
    .unwrap();
    stream.write_all(body).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// Returns a message with its gRPC prefix.
fn framed(is_compressed: bool, message: &[u8]) -> Vec<u8> {
    [&[u8::from(is_compressed)], &(message.len() as u32).to_be_bytes()[..], message].concat()
}

/// A gRPC call on its own connection. The client reads the response only on demand.
struct RawCall {
    request: h2::SendStream<Bytes>,
    response: h2::client::ResponseFuture,
}

impl RawCall {
    async fn start(address: SocketAddr, method: &str, headers: &[(&str, &str)]) -> RawCall {
        let (client, connection) =
            h2::client::handshake(TcpStream::connect(address).await.unwrap()).await.unwrap();
        tokio::spawn(connection);
        let mut head =
            Request::post(format!("http://{address}/{method}")).header("content-type", "application/grpc");
        for (name, value) in headers {
            head = head.header(*name, *value);
        }
        let mut client = client.ready().await.unwrap();
        let (response, request) = client.send_request(head.body(()).unwrap(), false).unwrap();
        RawCall { request, response }
    }

    /// Sends the rest of the request. Returns the unread response, or the error in its head.
    async fn finish(mut self, body: Vec<u8>) -> Result<Response<h2::RecvStream>, Status> {
        // The server may already have refused the call.
        let _ = self.request.send_data(body.into(), true);
        self.head().await
    }

    async fn head(self) -> Result<Response<h2::RecvStream>, Status> {
        let response = self.response.await.unwrap();
        Status::from_header_map(response.headers()).map_or(Ok(response), Err)
    }
}
