//! Bodies that are Arrow IPC streams. Their bytes pass unchanged, as the field `table` of the messages.

use axum::body::Body;
use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_port::receive::{BodyReceiver, ReservedBuffer};
use flotilla_port::schedule;
use flotilla_proto::PREFIX_BYTES;
use flotilla_proto::api_error::invalid;
use flotilla_table::ipc::{Frame, IPC_BYTES_MAX};
use prost::encoding::{self, DecodeContext, WireType};
use tonic::Status;

use crate::from_json;
use crate::schema::Rpc;

/// Returns a message of gRPC that consists of encoded fields and a further field with these bytes. Protobuf
/// merges it with an earlier message in the same field.
pub fn with_field(fields: &[u8], number: u32, bytes: &[u8]) -> Result<Bytes, Status> {
    let mut head = fields.to_vec();
    encoding::encode_key(number, WireType::LengthDelimited, &mut head);
    encoding::encode_varint(bytes.len() as u64, &mut head);
    let len = head.len() + bytes.len();
    let mut message = ReservedBuffer::new(PREFIX_BYTES + len);
    flotilla_meter::charge(len / 4);
    for part in [&(len as u64).to_be_bytes()[8 - PREFIX_BYTES..], &head, bytes] {
        message.append(part)?;
    }
    Ok(Bytes::from_owner(message))
}

/// Returns the bytes in a field of an encoded message.
pub fn field_of(mut message: Bytes, number: u32) -> Result<Bytes, prost::DecodeError> {
    let mut bytes = Bytes::new();
    while !message.is_empty() {
        match encoding::decode_key(&mut message)? {
            (found, kind) if found == number => {
                encoding::bytes::merge(kind, &mut bytes, &mut message, DecodeContext::default())?
            }
            (found, kind) => encoding::skip_field(kind, found, &mut message, DecodeContext::default())?,
        }
    }
    Ok(bytes)
}

/// Reads the messages of a body.
pub struct TableReader {
    rpc: &'static Rpc,
    /// The other fields of the next message, as objects of JSON.
    options: Vec<String>,
    /// `None` after the end of the body.
    receiver: Option<BodyReceiver>,
    unread: Bytes,
    is_first: bool,
}

impl TableReader {
    pub fn new(rpc: &'static Rpc, options: Vec<String>, body: Body) -> TableReader {
        TableReader {
            rpc,
            options,
            receiver: Some(BodyReceiver::new(body)),
            unread: Bytes::new(),
            is_first: true,
        }
    }

    pub fn into_body(self) -> Body {
        Body::from_stream(futures::stream::try_unfold(Box::new(self), async |mut reader| {
            Ok::<_, Status>(reader.next().await?.map(|message| (message, reader)))
        }))
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let table = self.next_part().await?;
        let is_first = std::mem::take(&mut self.is_first);
        if table.as_ref().is_empty() {
            // An empty replacement would delete the records.
            return if is_first {
                Err(invalid(Violation::new("table", "is empty, but must have a schema")))
            } else {
                Ok(None)
            };
        }
        let message_type = self.rpc.request.get();
        let mut fields = Vec::new();
        for object in &self.options {
            let framed =
                schedule::process(object.len(), || from_json::translate(object.as_bytes(), message_type, 0))
                    .await?;
            fields.extend_from_slice(&framed[PREFIX_BYTES..]);
        }
        if message_type.name == "ReplaceRequest" {
            self.options.clear();
        }
        schedule::prepare(table.as_ref().len()).await;
        with_field(&fields, self.rpc.request_table().unwrap_or_default(), table.as_ref()).map(Some)
    }

    /// Returns the whole body, or the next IPC message of a stream. The service reports a message that is
    /// invalid or incomplete, because it counts the batches.
    async fn next_part(&mut self) -> Result<ReservedBuffer, Status> {
        let mut part = ReservedBuffer::new(MESSAGE_BYTES_MAX);
        let mut needed = if self.rpc.has_request_stream { 0 } else { IPC_BYTES_MAX + 1 };
        loop {
            let len = part.as_ref().len();
            if len > IPC_BYTES_MAX {
                return Err(Status::out_of_range(format!(
                    "table: has more than {IPC_BYTES_MAX} bytes, which is the limit of a call"
                )));
            }
            if len == needed {
                needed = schedule::process(len.min(1 << 20), || {
                    Frame::parse(part.as_ref()).map_or(len, |frame| frame.bytes())
                })
                .await;
            }
            let Some(receiver) = &mut self.receiver else { return Ok(part) };
            if len >= needed {
                receiver.finish_message();
                return Ok(part);
            }
            if self.unread.is_empty() {
                let is_between_messages = len == 0 && self.rpc.has_request_stream;
                match if is_between_messages {
                    receiver.first_part().await?
                } else {
                    receiver.next_part().await?
                } {
                    Some(received) => self.unread = received,
                    None => self.receiver = None,
                }
            }
            part.append(&self.unread.split_to(self.unread.len().min(needed - len)))?;
        }
    }
}
