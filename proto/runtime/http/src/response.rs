//! Turns the response of a gRPC call into an HTTP response.

use std::future::poll_fn;
use std::io::{self, Write};
use std::pin::Pin;

use axum::body::{Body, HttpBody as _};
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;
use bytes::{Buf as _, Bytes};
use flate2::write::GzEncoder;
use flotilla_meter as meter;
use flotilla_port::budget::Reservation;
use flotilla_port::json_error;
use flotilla_port::receive::ReservedBuffer;
use flotilla_port::schedule;
use flotilla_proto::PREFIX_BYTES;
use flotilla_proto::api_error::limit_trailers;
use flotilla_table::ipc;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use tonic::{Code, Status};

use crate::request::CallOptions;
use crate::schema::{ARROW, JSON, JSON_LINES, MessageType, Rpc};
use crate::table;
use crate::to_json::{self, VectorFormat};

/// Smaller responses are not worth the time to compress them.
const COMPRESSED_BYTES_MIN: usize = 16 << 10;
/// Memory of the state of the compression.
const COMPRESSOR_BYTES: usize = 512 << 10;
const COMPRESSION_BYTE_WORK: usize = 10;

/// Waits for the first message, so that an early error of a stream also has its HTTP status.
pub async fn translate(response: Response, rpc: &Rpc, options: &CallOptions) -> Result<Response, Status> {
    let (head, body) = response.into_parts();
    check_status(head.headers)?;
    let mut lines = ResponseLines {
        body,
        unread: Bytes::new(),
        message_type: rpc.response.get(),
        vector_format: options.vector_format,
        table_field: options.response_table.map(|[_, number]| number),
    };
    let first = lines.next().await?.unwrap_or_default();
    let is_stream = rpc.has_response_stream;
    let is_table = lines.table_field.is_some();
    // The compression of a table would cost more than its scan.
    let is_compressed =
        options.accepts_gzip && !is_table && (is_stream || first.len() >= COMPRESSED_BYTES_MIN);
    let body = if is_compressed {
        compress(lines.into_stream(first))?
    } else if is_stream {
        Body::from_stream(lines.into_stream(first).map(io::Result::Ok))
    } else {
        Body::from(first)
    };
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    let text_type = if is_stream { JSON_LINES } else { JSON };
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(if is_table { ARROW } else { text_type }));
    if is_compressed {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    Ok(response)
}

/// Returns the error in the headers or trailers of a call.
fn check_status(mut headers: HeaderMap) -> Result<(), Status> {
    limit_trailers(&mut headers);
    Status::from_header_map(&headers).filter(|status| status.code() != Code::Ok).map_or(Ok(()), Err)
}

/// Returns each message of a gRPC response as a line of JSON.
struct ResponseLines {
    body: Body,
    /// The rest of a part of the body. The services return only whole messages in each part.
    unread: Bytes,
    message_type: &'static MessageType,
    vector_format: VectorFormat,
    /// Present if the body consists of the bytes in this field instead.
    table_field: Option<u32>,
}

impl ResponseLines {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(message) = self.next_message().await? else { return Ok(None) };
        if let Some(number) = self.table_field {
            return table::field_of(message, number)
                .map(Some)
                .map_err(|error| Status::internal(error.to_string()));
        }
        let mut line = ResponseText(ReservedBuffer::new(usize::MAX));
        let ResponseLines { message_type, vector_format, .. } = *self;
        schedule::process(message.len(), || {
            to_json::translate(&message, message_type, vector_format, &mut line)
        })
        .await
        .map_err(|error| error.downcast().unwrap_or_else(|error| Status::internal(error.to_string())))?;
        Ok(Some(line.0.into_response_part()))
    }

    async fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        while self.unread.is_empty() {
            let Some(frame) = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await else {
                return Ok(None);
            };
            match frame.map_err(|error| Status::from_error(error.into_inner()))?.into_data() {
                Ok(part) => self.unread = part,
                Err(frame) => {
                    self.body = Body::empty();
                    check_status(frame.into_trailers().unwrap_or_default())?;
                }
            }
        }
        // The first byte is the flag for compression, and so 0.
        match self.unread.try_get_uint(PREFIX_BYTES) {
            Ok(len) if len as usize <= self.unread.len() => Ok(Some(self.unread.split_to(len as usize))),
            _ => Err(Status::internal("the service returned a part of a message")),
        }
    }

    /// Returns all lines. An error becomes the last line.
    fn into_stream(self, first: Bytes) -> BoxStream<'static, Bytes> {
        let is_table = self.table_field.is_some();
        let rest =
            stream::try_unfold(self, async |mut lines| Ok(lines.next().await?.map(|line| (line, lines))));
        let rest = rest.map(move |line| {
            line.unwrap_or_else(|error| {
                let line = Bytes::from(json_error::line(&error));
                if is_table { ipc::broken_message(&line).into() } else { line }
            })
        });
        stream::iter([first]).chain(rest).boxed()
    }
}

/// A buffer whose errors contain a [`Status`].
struct ResponseText(ReservedBuffer);

impl Write for ResponseText {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline(always)]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.append(bytes).map_err(|error| io::Error::other(Status::from(error)))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Compresses the lines so that the client can read each one at once.
fn compress(lines: BoxStream<'static, Bytes>) -> Result<Body, Status> {
    let mut memory = Reservation::empty();
    memory.grow(COMPRESSOR_BYTES)?;
    let compressor = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    let parts = stream::try_unfold(Some((lines, compressor, memory)), async |state| {
        let Some((mut lines, mut compressor, memory)) = state else { return io::Result::Ok(None) };
        let Some(line) = lines.next().await else { return Ok(Some((compressor.finish()?, None))) };
        schedule::prepare(line.len() * COMPRESSION_BYTE_WORK).await;
        for part in line.chunks(COMPRESSED_BYTES_MIN) {
            meter::charge(part.len() * COMPRESSION_BYTE_WORK);
            compressor.write_all(part)?;
        }
        compressor.flush()?;
        Ok(Some((std::mem::take(compressor.get_mut()), Some((lines, compressor, memory)))))
    });
    Ok(Body::from_stream(parts))
}
