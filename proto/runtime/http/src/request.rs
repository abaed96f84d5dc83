//! Turns an HTTP request into a gRPC call. The body is read only when the service asks for it, and so after
//! the check of the rights.

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE};
use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_port::messages::Translated;
use flotilla_port::pages::accepts_gzip;
use flotilla_port::receive::{BodyReceiver, Compression, DECOMPRESSION_WORK_FACTOR, ReservedBuffer};
use flotilla_port::schedule;
use flotilla_proto::PREFIX_BYTES;
use flotilla_proto::api_error::invalid;
use futures::stream;
use tonic::Status;

use crate::from_json;
use crate::schema::{ARROW, Rpc};
use crate::table::{self, TableReader};
use crate::to_json::{VectorFormat, record_count};

/// Maximum size of the text of a message, and of a whole compressed stream.
const JSON_BYTES_MAX: usize = 4 * MESSAGE_BYTES_MAX;
/// The header `grpc-timeout` has at most 8 digits.
pub const TIMEOUT_MS_MAX: u32 = 99_999_999;

/// The query parameters and the headers that concern the translation.
#[derive(Default)]
pub struct CallOptions {
    timeout_ms: Option<u32>,
    pub vector_format: VectorFormat,
    pub accepts_gzip: bool,
    /// See [`Rpc::response_table`]. Present if the caller accepts a table.
    pub response_table: Option<[u32; 2]>,
    /// If the body is a table: the other fields of the request, as objects of JSON.
    table_options: Option<Vec<String>>,
}

impl CallOptions {
    pub fn of(request: &Request, rpc: &Rpc, is_table: bool) -> Result<CallOptions, Status> {
        let accepts_gzip = request.headers().get(ACCEPT_ENCODING).is_some_and(accepts_gzip);
        let response_table = rpc.response_table().filter(|_| {
            let mut accepted = request.headers().get_all(ACCEPT).iter();
            accepted.any(|types| types.to_str().is_ok_and(|types| types.contains(ARROW)))
        });
        let table_options = is_table.then(Vec::new);
        let mut options =
            CallOptions { accepts_gzip, response_table, table_options, ..CallOptions::default() };
        for parameter in request.uri().query().unwrap_or_default().split_terminator('&') {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            options.set(name, value).map_err(invalid)?;
        }
        Ok(options)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), Violation> {
        if let (Some(objects), "collection" | "request") = (&mut self.table_options, name) {
            let parameter = format!("={value}");
            let text: String = form_urlencoded::parse(parameter.as_bytes()).map(|(_, text)| text).collect();
            objects.push(if name == "request" { text } else { serde_json::json!({name: text}).to_string() });
            return Ok(());
        }
        match (name, value) {
            ("vectors", "list") => self.vector_format = VectorFormat::List,
            ("vectors", "base64") => self.vector_format = VectorFormat::Base64,
            ("vectors", _) => {
                return Err(Violation::new(name, format!("must be list or base64, got {value}")));
            }
            ("timeout_ms", _) => match value.parse() {
                Ok(timeout_ms @ 1..=TIMEOUT_MS_MAX) => self.timeout_ms = Some(timeout_ms),
                _ => return Err(Violation::range(name, 1, TIMEOUT_MS_MAX, value)),
            },
            _ => {
                return Err(Violation::new(
                    name,
                    "is not a query parameter; they are timeout_ms and vectors",
                ));
            }
        }
        Ok(())
    }
}

pub fn translate(request: Request, rpc: &'static Rpc, options: &CallOptions) -> Result<Request, Status> {
    let (mut head, body) = request.into_parts();
    head.uri = rpc.grpc_path.clone();
    head.extensions.insert(Translated);
    head.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    if let Some(timeout) = options.timeout_ms.and_then(|millis| format!("{millis}m").try_into().ok()) {
        head.headers.insert("grpc-timeout", timeout);
    }
    let compression = Compression::from_header(head.headers.get(CONTENT_ENCODING))?;
    if let Some(objects) = &options.table_options {
        if compression.is_some() {
            return Err(invalid(Violation::new("content-encoding", "is not supported for a table")));
        }
        return Ok(Request::from_parts(head, TableReader::new(rpc, objects.clone(), body).into_body()));
    }
    let reader = Box::new(JsonReader {
        rpc,
        compression,
        table_request: options.response_table.map(|[number, _]| number),
        bytes_max: body.size_hint().upper().unwrap_or(u64::MAX).min(JSON_BYTES_MAX as u64) as usize,
        receiver: Some(BodyReceiver::new(body)),
        unread: Bytes::new(),
        first_record: 0,
    });
    let messages = stream::try_unfold(reader, async |mut reader| {
        Ok::<_, Status>(reader.next().await?.map(|message| (message, reader)))
    });
    Ok(Request::from_parts(head, Body::from_stream(messages)))
}

/// Reads the messages of a body.
struct JsonReader {
    rpc: &'static Rpc,
    compression: Option<Compression>,
    /// The number of the field that requests a table, if the caller accepts one.
    table_request: Option<u32>,
    /// The limit, or the declared length of the body if that is less.
    bytes_max: usize,
    /// `None` after the end of the body.
    receiver: Option<BodyReceiver>,
    /// Text after the last line.
    unread: Bytes,
    /// The position of the next record in errors.
    first_record: usize,
}

impl JsonReader {
    /// Returns the next message in the binary form.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let json = if self.rpc.has_request_stream { self.line().await? } else { self.whole_body().await? };
        let Some(json) = json else { return Ok(None) };
        let message_type = self.rpc.request.get();
        let first_record = self.first_record;
        let framed =
            schedule::process(json.len(), || from_json::translate(&json, message_type, first_record)).await?;
        if let Some(number) = self.table_request {
            return table::with_field(&framed[PREFIX_BYTES..], number, &[]).map(Some);
        }
        // The records of a replacement are one list, and the errors of the service count them over all
        // messages.
        if message_type.name == "ReplaceRequest" {
            self.first_record += record_count(&framed[PREFIX_BYTES..], message_type);
        }
        Ok(Some(framed))
    }

    async fn whole_body(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(mut receiver) = self.receiver.take() else { return Ok(None) };
        let mut body = ReservedBuffer::new(self.bytes_max);
        while let Some(part) = receiver.next_part().await? {
            append(&mut body, &part)?;
        }
        let Some(compression) = self.compression else { return Ok(Some(Bytes::from_owner(body))) };
        let mut json = ReservedBuffer::new(JSON_BYTES_MAX);
        let work_bytes = body.as_ref().len() * DECOMPRESSION_WORK_FACTOR;
        schedule::process(work_bytes, || {
            compression.decompress(body.as_ref(), |part| append(&mut json, part))
        })
        .await?;
        Ok(Some(Bytes::from_owner(json)))
    }

    /// Returns the next line that is not blank. The last one needs no line break.
    async fn line(&mut self) -> Result<Option<Bytes>, Status> {
        if self.compression.is_some()
            && let Some(json) = self.whole_body().await?
        {
            self.unread = json;
        }
        let mut line = ReservedBuffer::new(JSON_BYTES_MAX);
        loop {
            if line.as_ref().is_empty() {
                self.unread = self.unread.slice_ref(self.unread.trim_ascii_start());
            }
            let end = memchr::memchr(b'\n', &self.unread);
            append(&mut line, &self.unread.split_to(end.unwrap_or(self.unread.len())))?;
            let Some(receiver) = &mut self.receiver else { break };
            if end.is_some() {
                receiver.finish_message();
                break;
            }
            let part = if line.as_ref().is_empty() {
                receiver.first_part().await
            } else {
                receiver.next_part().await
            };
            match part? {
                Some(part) => self.unread = part,
                None => self.receiver = None,
            }
        }
        Ok(Some(Bytes::from_owner(line)).filter(|line| !line.is_empty()))
    }
}

fn append(buffer: &mut ReservedBuffer, part: &[u8]) -> Result<(), Status> {
    if part.len() > buffer.room() {
        let reason = format!("message: has more than {JSON_BYTES_MAX} bytes of JSON, which is the limit");
        return Err(Status::out_of_range(reason));
    }
    Ok(buffer.append(part)?)
}
