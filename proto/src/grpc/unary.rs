//! Reads the request of a unary call, and creates its response.
//!
//! tonic treats each call as two streams. Their buffers and boxes would cost a get about 10 allocations.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use prost::Message;
use tonic::body::Body;
use tonic::codegen::http::header::CONTENT_TYPE;
use tonic::codegen::http::{self, HeaderMap, HeaderValue};
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Response, Status};

/// Size of the prefix of a gRPC message: the compression flag and the length.
pub const PREFIX_BYTES: usize = 5;
/// A response up to this size is encoded at once. A larger one is encoded when its body is read, which a port
/// can move to another thread.
const EAGER_BYTES_MAX: usize = 64 << 10;

/// Appends a message to a buffer.
type WriteMessage = Box<dyn FnOnce(&mut Vec<u8>) + Send>;

/// A response of any type, with its encoded size in bytes.
pub(super) struct Encoder {
    len: usize,
    write: WriteMessage,
}

impl Encoder {
    pub(super) fn new(message: impl Message + 'static) -> Encoder {
        Encoder { len: message.encoded_len(), write: Box::new(move |out| message.encode_raw(out)) }
    }

    /// Returns the message with its prefix, in a buffer of exactly that size.
    fn finish(self) -> Bytes {
        // Large messages consist of encoded records, so this is one copy.
        flotilla_meter::charge(self.len / 4);
        let mut framed = Vec::with_capacity(PREFIX_BYTES + self.len);
        framed.push(0);
        framed.extend((self.len as u32).to_be_bytes());
        (self.write)(&mut framed);
        debug_assert_eq!(framed.len(), PREFIX_BYTES + self.len, "the prefix contains the length");
        framed.into()
    }
}

/// Returns the only message of a request. Copies it, because its fields can outlive the request, and must not
/// keep a buffer of the connection alive.
pub(super) async fn receive(mut body: Body, bytes_max: usize) -> Result<Bytes, Status> {
    let mut prefix = [0; PREFIX_BYTES];
    let mut prefix_len = 0;
    let mut message = Vec::new();
    let mut missing = None;
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        let part = frame?.into_data().unwrap_or_default();
        let (start, rest) = part.split_at(part.len().min(PREFIX_BYTES - prefix_len));
        prefix[prefix_len..][..start.len()].copy_from_slice(start);
        prefix_len += start.len();
        if prefix_len == PREFIX_BYTES {
            let room = declared_len(prefix, bytes_max)? - message.len();
            if rest.len() > room {
                return Err(Status::internal("the request has several messages, but the method accepts one"));
            }
            message.reserve_exact(room);
            message.extend_from_slice(rest);
            missing = Some(room - rest.len());
        }
    }
    match missing {
        Some(0) => Ok(message.into()),
        _ => Err(Status::internal("the request ends before its message is complete")),
    }
}

fn declared_len([flag, len @ ..]: [u8; PREFIX_BYTES], bytes_max: usize) -> Result<usize, Status> {
    if flag != 0 {
        return Err(Status::unimplemented("this port accepts no compressed messages"));
    }
    checked_len("message", u32::from_be_bytes(len) as usize, bytes_max)
}

fn checked_len(name: &str, len: usize, bytes_max: usize) -> Result<usize, Status> {
    if len > bytes_max {
        return Err(Status::out_of_range(format!("{name}: has {len} bytes, the limit is {bytes_max}")));
    }
    Ok(len)
}

/// Converts the result of a method. The size of the body has an upper bound only if it is already encoded.
pub(super) fn respond(response: Response<Encoder>, bytes_max: usize) -> Result<http::Response<Body>, Status> {
    let (metadata, encoder, extensions) = response.into_parts();
    let body = match checked_len("response", encoder.len, bytes_max.min(u32::MAX as usize))? {
        0..=EAGER_BYTES_MAX => ResponseBody::Encoded(encoder.finish()),
        _ => ResponseBody::Message(encoder),
    };
    let mut headers = metadata.into_headers();
    // A method can return the response of another server, with its trailers among the metadata.
    headers.remove(Status::GRPC_STATUS);
    headers.remove(Status::GRPC_MESSAGE);
    headers.insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    let mut response = http::Response::new(Body::new(body));
    *response.headers_mut() = headers;
    *response.extensions_mut() = extensions;
    Ok(response)
}

/// The next frame of a successful response.
#[derive(Default)]
enum ResponseBody {
    Message(Encoder),
    Encoded(Bytes),
    Trailers,
    #[default]
    End,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let data = match std::mem::take(&mut *self) {
            ResponseBody::Message(encoder) => encoder.finish(),
            ResponseBody::Encoded(data) => data,
            ResponseBody::Trailers => {
                let mut trailers = HeaderMap::with_capacity(1);
                trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
                return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
            }
            ResponseBody::End => return Poll::Ready(None),
        };
        *self = ResponseBody::Trailers;
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, ResponseBody::End)
    }

    /// With an exact size, the HTTP library would add the header `content-length` to each response.
    fn size_hint(&self) -> SizeHint {
        let mut hint = SizeHint::new();
        if let ResponseBody::Encoded(data) = self {
            hint.set_upper(data.len() as u64);
        }
        hint
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use futures::FutureExt as _;
    use tonic::Code;

    use super::*;
    use crate::v1;

    struct Parts(VecDeque<Bytes>);

    impl http_body::Body for Parts {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Ready(self.0.pop_front().map(|part| Ok(Frame::data(part))))
        }
    }

    #[test]
    fn result_does_not_depend_on_the_parts_of_a_request() {
        let cases = [
            (&b"\0\0\0\0\x03abc"[..], Ok(&b"abc"[..])),
            (b"\0\0\0\0\0", Ok(b"")),
            (b"", Err(Code::Internal)),
            (b"\0\0\0\0", Err(Code::Internal)),
            (b"\0\0\0\0\x03ab", Err(Code::Internal)),
            (b"\0\0\0\0\x01a\0\0\0\0\0", Err(Code::Internal)),
            (b"\0\0\0\0\x04abcd", Err(Code::OutOfRange)),
            (b"\x01\0\0\0\x01a", Err(Code::Unimplemented)),
        ];
        for (request, expected) in cases {
            for part_len in 1..12 {
                let parts = request.chunks(part_len).flat_map(|part| [part, &[]]).map(Bytes::from_static);
                let result = receive(Body::new(Parts(parts.collect())), 3).now_or_never().unwrap();
                assert_eq!(result.as_deref().map_err(Status::code), expected, "{request:?}, {part_len}");
            }
        }
    }

    #[test]
    fn response_has_one_message_of_exact_size_and_its_own_status() {
        for bytes in [0, 10, EAGER_BYTES_MAX] {
            let message = v1::GetRequest { collection: "x".repeat(bytes), ..Default::default() };
            let len = message.encoded_len();
            let mut response = Response::new(Encoder::new(message.clone()));
            response.metadata_mut().insert("grpc-status", 0.into());
            let (head, mut body) = respond(response, len).unwrap().into_parts();
            assert_eq!(Vec::from_iter(head.headers.keys()), [CONTENT_TYPE]);
            assert_eq!((body.size_hint().exact(), body.size_hint().upper().is_some()), (None, bytes <= 10));

            let mut next = || poll_fn(|context| Pin::new(&mut body).poll_frame(context)).now_or_never();
            let sent = next().flatten().unwrap().unwrap().into_data().unwrap();
            assert_eq!(v1::GetRequest::decode(&sent[PREFIX_BYTES..]).unwrap(), message);
            assert_eq!(sent.try_into_mut().unwrap().capacity(), PREFIX_BYTES + len);
            assert_eq!(next().flatten().unwrap().unwrap().into_trailers().unwrap()["grpc-status"], "0");
            assert!(next().unwrap().is_none());

            let too_long = respond(Response::new(Encoder::new(message)), len.saturating_sub(1));
            assert_eq!(too_long.err().map(|status| status.code()), (len > 0).then_some(Code::OutOfRange));
        }
    }
}
