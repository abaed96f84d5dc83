//! Checks each gRPC message of a request before the service decodes it.
//!
//! The reader collects a message, decompresses it, computes the memory of its decoded form
//! ([`decoded_size`](crate::decoded_size)), and reserves this memory. The service receives only complete,
//! uncompressed messages, one at a time. Responses are not compressed.

use axum::body::Body;
use axum::http::{HeaderName, Request};
use bytes::{Buf as _, Bytes};
use flotilla_model::Violation;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_proto::PREFIX_BYTES;
use flotilla_proto::api_error::{self, ApiError};
use futures::stream;
use tonic::Status;

use crate::budget::{Owner, RequestAccount, Reservation};
use crate::decoded_size::{MethodLayout, ServiceLayouts};
use crate::receive::{BodyReceiver, Compression, DECOMPRESSION_WORK_FACTOR, ReservedBuffer};
use crate::schedule;

/// Maximum size of a message for a method without a layout. These are the methods for health and reflection.
const UNKNOWN_MESSAGE_BYTES_MAX: usize = 16 << 10;
static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// An extension of a request that another API has translated to gRPC. Each part of its body is a whole
/// message, and that API applies the timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Translated;

/// Assigns a gRPC call to its owner and adds the checks to its body. The service receives any refusal as an
/// error of the body.
pub fn check_messages(
    request: Request<Body>,
    layouts: &'static ServiceLayouts,
    owner: Owner<'_>,
) -> Request<Body> {
    let (mut head, body) = request.into_parts();
    let encoding = head.headers.remove(&ENCODING);
    let compression = RequestAccount::open(owner).and_then(|()| Compression::from_header(encoding.as_ref()));
    let body = match compression {
        Ok(compression) => {
            let reader = Box::new(MessageReader {
                receiver: BodyReceiver::new(body),
                method: layouts.method(head.uri.path()),
                compression,
                is_translated: head.extensions.get::<Translated>().is_some(),
                unread: Bytes::new(),
                next_part: None,
                is_finished: false,
                service_buffer: Reservation::default(),
            });
            Body::from_stream(stream::try_unfold(reader, |mut reader| async move {
                let part = reader.next().await;
                // The reserved memory decides which thread decodes the message. Invalid messages wait for
                // their turn too.
                schedule::prepare(0).await;
                Ok::<_, Status>(part?.map(|part| (part, reader)))
            }))
        }
        Err(error) => Body::from_stream(stream::iter([Err::<Bytes, Status>(error.into())])),
    };
    Request::from_parts(head, body)
}

struct MessageReader {
    receiver: BodyReceiver,
    method: Option<MethodLayout>,
    compression: Option<Compression>,
    is_translated: bool,
    /// The rest of the last part of the body.
    unread: Bytes,
    /// A checked message whose prefix the service has already received.
    next_part: Option<Bytes>,
    is_finished: bool,
    /// The service copies each message into a buffer, and keeps this buffer as long as a stream is open.
    service_buffer: Reservation,
}

impl MessageReader {
    fn is_stream(&self) -> bool {
        self.method.is_none_or(|method| method.signature.has_request_stream)
    }

    fn message_bytes_max(&self) -> usize {
        if self.method.is_some() { MESSAGE_BYTES_MAX } else { UNKNOWN_MESSAGE_BYTES_MAX }
    }

    /// Returns the next bytes for the service.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if self.next_part.is_some() || self.is_finished {
            return Ok(self.next_part.take());
        }
        if self.is_stream() {
            // The service asks for a message when it has finished the previous one, or has taken over its
            // memory.
            drop(RequestAccount::take_request_memory());
        }
        while self.unread.is_empty() {
            let part = if self.is_stream() || self.is_translated {
                self.receiver.first_part().await
            } else {
                self.receiver.next_part().await
            };
            let Some(part) = part? else { return Ok(None) };
            self.unread = part;
        }
        // Usually a small message arrives in one part, and needs no copy.
        if let [0, a, b, c, d, rest @ ..] = &*self.unread
            && let len = u32::from_be_bytes([*a, *b, *c, *d]) as usize
            && len <= rest.len().min(self.message_bytes_max())
        {
            let framed = self.unread.split_to(PREFIX_BYTES + len);
            self.finish_message().await?;
            schedule::process(len, || self.reserve(&framed[PREFIX_BYTES..])).await?;
            return Ok(Some(framed));
        }
        // Boxed, so that small requests do not allocate space for this future.
        let message = Box::pin(self.collect_message()).await?;
        // With a separate prefix, the service allocates exactly the size of the message.
        let mut prefix = vec![0];
        prefix.extend((message.len() as u32).to_be_bytes());
        self.next_part = Some(message);
        Ok(Some(prefix.into()))
    }

    /// Receives, decompresses and checks a message of any size.
    async fn collect_message(&mut self) -> Result<Bytes, Status> {
        let mut prefix = self.receive(PREFIX_BYTES).await?;
        let flag = prefix.get_u8();
        let len = prefix.get_u32() as usize;
        let bytes_max = self.message_bytes_max();
        let compression = match (flag, self.compression) {
            (0, _) => None,
            (1, Some(compression)) => Some(compression),
            _ => {
                return Err(invalid(format!(
                    "has the compression flag {flag}, which grpc-encoding does not allow"
                )));
            }
        };
        if len > bytes_max {
            return Err(Status::out_of_range(format!("message: has {len} bytes, the limit is {bytes_max}")));
        }
        let mut message = self.receive(len).await?;
        self.finish_message().await?;
        if let Some(compression) = compression {
            let work_bytes = len * DECOMPRESSION_WORK_FACTOR;
            message =
                schedule::process(work_bytes, move || decompress(compression, &message, bytes_max)).await?;
        }
        schedule::process(message.len(), || self.reserve(&message)).await?;
        Ok(message)
    }

    /// Returns the next `len` bytes of the body. Copies them, because a tiny part can keep a large buffer of
    /// the connection alive.
    async fn receive(&mut self, len: usize) -> Result<Bytes, Status> {
        let mut buffer = ReservedBuffer::new(len);
        loop {
            buffer.append(&self.unread.split_to(buffer.room().min(self.unread.len())))?;
            if buffer.room() == 0 {
                return Ok(Bytes::from_owner(buffer));
            }
            let missing = buffer.room();
            let part = self.receiver.next_part().await?;
            self.unread =
                part.ok_or_else(|| invalid(format!("ends {missing} bytes before its declared length")))?;
        }
    }

    /// Waits for the end of a call with one message. Until then, the call is unfinished and holds only its
    /// received message.
    async fn finish_message(&mut self) -> Result<(), Status> {
        while !self.is_stream() && !self.is_finished {
            if !self.unread.is_empty() {
                return Err(invalid(
                    "is followed by another one, but the method accepts no stream".to_owned(),
                ));
            }
            match self.receiver.next_part().await? {
                Some(part) => self.unread = part,
                None => self.is_finished = true,
            }
        }
        self.receiver.finish_message();
        Ok(())
    }

    /// Reserves the memory for the service's copy of the message, and for its decoded form.
    fn reserve(&mut self, message: &[u8]) -> Result<(), ApiError> {
        let decoded_bytes = self.method.map_or(Ok(message.len()), |method| method.decoded_bytes(message))?;
        // The translation from JSON rejects unknown fields itself.
        if let Some(method) = self.method.filter(|_| !self.is_translated) {
            method.check_known(message)?;
        }
        if !self.is_stream() {
            return RequestAccount::reserve_for_request(decoded_bytes.saturating_add(message.len()));
        }
        if self.service_buffer.bytes() == 0 {
            self.service_buffer = Reservation::empty();
        }
        self.service_buffer.grow(message.len().saturating_sub(self.service_buffer.bytes()))?;
        RequestAccount::reserve_for_request(decoded_bytes)
    }
}

fn decompress(compression: Compression, message: &[u8], bytes_max: usize) -> Result<Bytes, Status> {
    let mut buffer = ReservedBuffer::new(bytes_max);
    compression.decompress(message, |part| {
        if part.len() > buffer.room() {
            let reason =
                format!("message: has more than {bytes_max} bytes after decompression, which is the limit");
            return Err(Status::out_of_range(reason));
        }
        Ok(buffer.append(part)?)
    })?;
    Ok(Bytes::from_owner(buffer))
}

fn invalid(reason: String) -> Status {
    api_error::invalid(Violation::new("message", reason))
}
