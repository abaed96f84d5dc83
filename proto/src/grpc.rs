//! The calls behind the generated clients and servers.
//!
//! tonic's code for a call is generic over both messages, so the compiler would repeat it for each of more
//! than 150 methods. Here, tonic sends boxed messages and receives bytes, so all methods of a kind share
//! one copy. Servers answer [unary] calls without it.

pub(crate) mod codec;
mod unary;

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use prost::Message;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::tokio_stream::{Stream, StreamExt as _};
use tonic::codegen::{Body as HttpBody, BoxFuture, BoxStream, Pin, StdError, http};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};
use tower::service_fn;

use self::codec::{BoxedMessage, SizedCodec, boxed, decode};
use self::unary::Encoder;
pub use self::unary::PREFIX_BYTES;

/// The default of tonic for the size of a received message, in bytes.
const DECODED_BYTES_DEFAULT: usize = 4 << 20;

pub(crate) type CallResult<R> = Result<Response<R>, Status>;
/// The response of a gRPC service.
pub type HttpFuture = BoxFuture<http::Response<Body>, !>;
/// A method of the service `T`.
type Method<T, M, R> = fn(&T, Request<M>) -> Pin<Box<dyn Future<Output = CallResult<R>> + Send + '_>>;
type Handler<R> = Box<dyn Fn(Request<Bytes>) -> BoxFuture<Response<R>, Status> + Send + Sync>;

/// The connection of a generated client.
#[derive(Clone, Debug)]
pub(crate) struct Connection<T>(pub tonic::client::Grpc<T>);

impl<T> Connection<T>
where
    T: GrpcService<Body>,
    T::ResponseBody: Send + 'static,
    <T::ResponseBody as HttpBody>::Error: Into<StdError>,
{
    pub async fn unary<R: Message + Default>(
        &mut self,
        path: &'static str,
        request: Request<impl Message + 'static>,
    ) -> CallResult<R> {
        decode_response(self.send(path, request.map(boxed)).await?)
    }

    async fn send(&mut self, path: &'static str, request: Request<BoxedMessage>) -> CallResult<Bytes> {
        self.ready().await?;
        self.0.unary(request, PathAndQuery::from_static(path), SizedCodec(Ok)).await
    }

    pub async fn client_streaming<R: Message + Default>(
        &mut self,
        path: &'static str,
        request: Request<impl Stream<Item: Message> + Send + 'static>,
    ) -> CallResult<R> {
        self.ready().await?;
        let path = PathAndQuery::from_static(path);
        decode_response(self.0.client_streaming(request.map(boxed_requests), path, SizedCodec(Ok)).await?)
    }

    pub async fn server_streaming<R: Message + Default + 'static>(
        &mut self,
        path: &'static str,
        request: Request<impl Message + 'static>,
    ) -> CallResult<Streaming<R>> {
        self.ready().await?;
        self.0.server_streaming(request.map(boxed), PathAndQuery::from_static(path), SizedCodec(decode)).await
    }

    pub async fn streaming<R: Message + Default + 'static>(
        &mut self,
        path: &'static str,
        request: Request<impl Stream<Item: Message> + Send + 'static>,
    ) -> CallResult<Streaming<R>> {
        self.ready().await?;
        self.0
            .streaming(request.map(boxed_requests), PathAndQuery::from_static(path), SizedCodec(decode))
            .await
    }

    async fn ready(&mut self) -> Result<(), Status> {
        let result = self.0.ready().await;
        result.map_err(|error| Status::unknown(format!("Service was not ready: {}", error.into())))
    }
}

/// The maximum sizes of a server's messages, in bytes. `None`: the default of tonic.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MessageLimits {
    pub decoding: Option<usize>,
    pub encoding: Option<usize>,
}

/// A call that a generated server has received.
pub(crate) struct ServerCall {
    pub request: http::Request<Body>,
    pub limits: MessageLimits,
}

impl ServerCall {
    pub fn unary<T, M, R>(self, service: Arc<T>, method: Method<T, M, R>) -> HttpFuture
    where
        T: Send + Sync + 'static,
        M: Message + Default + 'static,
        R: Message + 'static,
    {
        self.respond(handler(service, method, Encoder::new))
    }

    fn respond(self, handler: Handler<Encoder>) -> HttpFuture {
        let MessageLimits { decoding, encoding } = self.limits;
        let (http::request::Parts { headers, extensions, .. }, body) = self.request.into_parts();
        let response = async move {
            let message = unary::receive(body, decoding.unwrap_or(DECODED_BYTES_DEFAULT)).await?;
            let request = Request::from_parts(MetadataMap::from_headers(headers), extensions, message);
            unary::respond(handler(request).await?, encoding.unwrap_or(usize::MAX))
        };
        Box::pin(response.map(|response| Ok(response.unwrap_or_else(Status::into_http))))
    }

    pub fn server_streaming<T, M, S, R>(self, service: Arc<T>, method: Method<T, M, S>) -> HttpFuture
    where
        T: Send + Sync + 'static,
        M: Message + Default + 'static,
        S: Stream<Item = Result<R, Status>> + Send + 'static,
        R: Message + 'static,
    {
        self.respond_with_stream(handler(service, method, boxed_responses))
    }

    fn respond_with_stream(self, handler: Handler<BoxStream<BoxedMessage>>) -> HttpFuture {
        let mut grpc = self.grpc(Ok);
        Box::pin(async move { Ok(grpc.server_streaming(service_fn(handler), self.request).await) })
    }

    pub fn client_streaming<T, M, R>(self, service: Arc<T>, method: Method<T, Streaming<M>, R>) -> HttpFuture
    where
        T: Send + Sync + 'static,
        M: Message + Default + 'static,
        R: Message + 'static,
    {
        let mut grpc = self.grpc(decode);
        let handler = service_fn(move |request| run(service.clone(), method, Ok(request), boxed));
        Box::pin(async move { Ok(grpc.client_streaming(handler, self.request).await) })
    }

    pub fn streaming<T, M, S, R>(self, service: Arc<T>, method: Method<T, Streaming<M>, S>) -> HttpFuture
    where
        T: Send + Sync + 'static,
        M: Message + Default + 'static,
        S: Stream<Item = Result<R, Status>> + Send + 'static,
        R: Message + 'static,
    {
        let mut grpc = self.grpc(decode);
        let handler = service_fn(move |request| run(service.clone(), method, Ok(request), boxed_responses));
        Box::pin(async move { Ok(grpc.streaming(handler, self.request).await) })
    }

    /// Rejects a call of an unknown method.
    pub fn reject(self) -> HttpFuture {
        Box::pin(std::future::ready(Ok(Status::unimplemented("").into_http())))
    }

    fn grpc<M: Send + 'static>(
        &self,
        decode: fn(Bytes) -> Result<M, Status>,
    ) -> tonic::server::Grpc<SizedCodec<M>> {
        let MessageLimits { decoding, encoding } = self.limits;
        tonic::server::Grpc::new(SizedCodec(decode)).apply_max_message_size_config(decoding, encoding)
    }
}

/// Returns a function that decodes a request, calls the method and converts its response.
fn handler<T, M, R, B>(service: Arc<T>, method: Method<T, M, R>, convert: fn(R) -> B) -> Handler<B>
where
    T: Send + Sync + 'static,
    M: Message + Default + 'static,
    R: 'static,
    B: 'static,
{
    Box::new(move |request| {
        let (metadata, extensions, bytes) = request.into_parts();
        let request = decode(bytes).map(|message| Request::from_parts(metadata, extensions, message));
        run(service.clone(), method, request, convert)
    })
}

fn run<T: Send + Sync + 'static, M: Send + 'static, R: 'static, B: 'static>(
    service: Arc<T>,
    method: Method<T, M, R>,
    request: Result<Request<M>, Status>,
    convert: fn(R) -> B,
) -> BoxFuture<Response<B>, Status> {
    Box::pin(async move { Ok(method(&service, request?).await?.map(convert)) })
}

fn decode_response<R: Message + Default>(response: Response<Bytes>) -> CallResult<R> {
    let (metadata, bytes, extensions) = response.into_parts();
    Ok(Response::from_parts(metadata, decode(bytes)?, extensions))
}

fn boxed_requests(
    messages: impl Stream<Item: Message> + Send + 'static,
) -> impl Stream<Item = BoxedMessage> + Send + 'static {
    messages.map(boxed)
}

fn boxed_responses<R: Message + 'static>(
    messages: impl Stream<Item = Result<R, Status>> + Send + 'static,
) -> BoxStream<BoxedMessage> {
    Box::pin(messages.map(|message| message.map(boxed)))
}
