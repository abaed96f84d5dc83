//! Calls any method by its name with an encoded message, for tests that cover all methods.

use std::time::Duration;

use anyhow::Context as _;
use flotilla_proto::DESCRIPTORS;
use prost::Message as _;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// Returns every method of the descriptors as `package.Service/Method`.
///
/// # Errors
/// Returns an error if the descriptors cannot be decoded.
pub fn methods() -> anyhow::Result<Vec<String>> {
    let files =
        prost_types::FileDescriptorSet::decode(DESCRIPTORS).context("cannot decode the descriptors")?.file;
    let mut methods = Vec::new();
    for file in &files {
        for service in &file.service {
            let path = |name: &str| format!("{}.{}/{name}", file.package(), service.name());
            methods.extend(service.method.iter().map(|method| path(method.name())));
        }
    }
    Ok(methods)
}

/// Calls a method with one message and returns the first message of the response. Returns `None` if the
/// stream ends without a message or sends none before the timeout.
///
/// # Errors
/// Returns the server's error status, or a connection error.
pub async fn call(
    channel: &Channel,
    method: &str,
    message: Vec<u8>,
    timeout: Duration,
) -> Result<Option<Vec<u8>>, Status> {
    call_with_key(channel, method, message, None, timeout).await
}

/// Like [`call`], with an API key.
///
/// # Errors
/// Returns the server's error status, or a connection error.
pub async fn call_with_key(
    channel: &Channel,
    method: &str,
    message: Vec<u8>,
    key: Option<&str>,
    timeout: Duration,
) -> Result<Option<Vec<u8>>, Status> {
    let path = PathAndQuery::try_from(format!("/{method}")).map_err(|e| Status::internal(e.to_string()))?;
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.map_err(|e| Status::unavailable(e.to_string()))?;
    let mut request = Request::new(futures::stream::iter([message]));
    if let Some(key) = key {
        let key = format!("Bearer {key}").parse();
        request.metadata_mut().insert("authorization", key.map_err(|_| Status::internal("no header"))?);
    }
    let first_message = async {
        let response = grpc.streaming(request, path, RawCodec).await?;
        response.into_inner().message().await
    };
    match tokio::time::timeout(timeout, first_message).await {
        Ok(Err(status)) if status.code() == Code::DeadlineExceeded => Ok(None),
        Ok(response) => response,
        Err(_) => Ok(None),
    }
}

/// A codec that passes encoded messages through.
#[derive(Clone, Copy, Debug, Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        bytes::BufMut::put_slice(into, &message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        let mut message = vec![0; bytes::Buf::remaining(from)];
        bytes::Buf::copy_to_slice(from, &mut message);
        Ok(Some(message))
    }
}
