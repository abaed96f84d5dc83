//! Compressed requests in all APIs.

use std::io::Write as _;
use std::net::SocketAddr;

use flate2::Compression;
use flate2::write::{GzEncoder, ZlibEncoder};
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_proto::v1;
use flotilla_qdrant::messages::{CountPoints, CountResponse};
use flotilla_tests::api;
use prost::Message as _;
use tonic::{Code, Status};

use super::{COLLECTION, MeasuredServer, RawCall, framed, send_json};

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn deflate(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// Returns the first message of the response.
async fn call(address: SocketAddr, method: &str, encoding: &str, body: Vec<u8>) -> Result<Vec<u8>, Status> {
    let call = RawCall::start(address, method, &[("grpc-encoding", encoding)]).await;
    Ok(call.finish(body).await?.into_body().data().await.unwrap().unwrap()[5..].to_vec())
}

/// Returns the whole response.
fn post(address: SocketAddr, encoding: &str, body: &[u8]) -> String {
    send_json(address, "POST /collections/c/points/count", &format!("content-encoding: {encoding}\r\n"), body)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compressed_requests_are_accepted() {
    let dir = crate::folder();
    let (server, _) = MeasuredServer::with_collection(dir.path(), "").await;
    let upsert = |n| {
        let records = vec![api::record(
            api::number_key(n),
            vec![1.0, 0.0],
            vec![("t", api::text("x".repeat(100_000)))],
        )];
        v1::UpsertRequest { collection: COLLECTION.into(), records, ..Default::default() }.encode_to_vec()
    };
    call(server.address, "flotilla.v1.Records/Upsert", "gzip", framed(true, &gzip(&upsert(1))))
        .await
        .unwrap();
    // Each message of a stream has its own flag.
    let stream =
        [framed(true, &gzip(&upsert(2))), framed(false, &upsert(3)), framed(true, &gzip(&upsert(4)))];
    call(server.address, "flotilla.v1.Records/UpsertStream", "gzip", stream.concat()).await.unwrap();
    let count = CountPoints { collection_name: COLLECTION.into(), ..Default::default() }.encode_to_vec();
    for (encoding, compress) in [("gzip", gzip as fn(&[u8]) -> Vec<u8>), ("deflate", deflate)] {
        let response =
            call(server.address, "qdrant.Points/Count", encoding, framed(true, &compress(&count))).await;
        assert_eq!(CountResponse::decode(&*response.unwrap()).unwrap().result.unwrap().count, 4);
        let response = post(server.address, encoding, &compress(b"{}"));
        assert!(response.contains(r#""count":4"#), "{response}");
    }
    for (encoding, body, code, text) in [
        ("snappy", framed(true, &count), Code::Unimplemented, "use gzip, deflate or none"),
        ("identity", framed(true, &gzip(&count)), Code::InvalidArgument, "compression flag"),
        ("gzip", framed(true, &gzip(&count)[..15]), Code::InvalidArgument, "cannot be decompressed"),
        ("gzip", framed(false, &count).repeat(2), Code::InvalidArgument, "accepts no stream"),
    ] {
        let status = call(server.address, "qdrant.Points/Count", encoding, body).await.unwrap_err();
        assert!(status.code() == code && status.message().contains(text), "{status:?}");
    }
    assert!(post(server.address, "br", b"{}").starts_with("HTTP/1.0 415"));
    assert!(post(server.address, "gzip", b"{}").starts_with("HTTP/1.0 400"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decompression_stops_at_the_size_limit() {
    let dir = crate::folder();
    let (server, _) = MeasuredServer::with_collection(dir.path(), "").await;
    let gibibyte = gzip(&vec![b' '; 1 << 20]).repeat(1 << 10);
    for method in ["flotilla.v1.Records/Count", "qdrant.Points/Count"] {
        let (result, growth) =
            server.peak_growth(call(server.address, method, "gzip", framed(true, &gibibyte))).await;
        let status = result.unwrap_err();
        assert!(status.code() == Code::OutOfRange && status.message().contains("67108864"), "{status:?}");
        assert!(growth < 2 * MESSAGE_BYTES_MAX, "{method}: {growth} bytes");
    }
    let (response, growth) = server.peak_growth(async { post(server.address, "gzip", &gibibyte) }).await;
    assert!(response.contains("is larger than allowed (limit: 67108864 bytes)"), "{response}");
    assert!(growth < 2 * MESSAGE_BYTES_MAX, "{growth} bytes");
}
