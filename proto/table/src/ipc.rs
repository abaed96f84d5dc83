//! The messages of an Arrow IPC stream. Each one consists of a marker, the length of its header, the header
//! as a FlatBuffer, and a body.

use arrow_array::RecordBatch;
use arrow_ipc::Message;
use arrow_ipc::writer::{StreamEncoder, StreamWriter};
use arrow_schema::Schema;
use flatbuffers::VerifierOptions;
use flotilla_model::Violation;
use flotilla_model::limits::MESSAGE_BYTES_MAX;

use crate::layout::COLUMNS_MAX;

/// The media type of a stream.
pub const CONTENT_TYPE: &str = "application/vnd.apache.arrow.stream";
/// The last message of a stream.
pub const END: [u8; 8] = [0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0];
/// Maximum size of a message. The other fields of its request also need room.
pub const IPC_BYTES_MAX: usize = MESSAGE_BYTES_MAX - (64 << 10);

const MARKER: [u8; 4] = [0xff; 4];
const PREFIX_BYTES: usize = END.len();
const HEADER_BYTES_MAX: usize = 8 << 20;

/// The start of a message.
pub enum Frame<'a> {
    /// Its length is known after this number of bytes.
    Incomplete(usize),
    /// [`END`].
    End,
    /// The header, and the position of the body. The body can be incomplete.
    Message(Message<'a>, std::ops::Range<usize>),
}

impl Frame<'_> {
    /// Parses the start of `bytes`.
    ///
    /// # Errors
    /// The header is invalid, or the message is too large.
    pub fn parse(bytes: &[u8]) -> Result<Frame<'_>, String> {
        let Some(([marker, header_len], rest)) =
            bytes.split_first_chunk::<PREFIX_BYTES>().map(|(prefix, rest)| (split_prefix(prefix), rest))
        else {
            return Ok(Frame::Incomplete(PREFIX_BYTES));
        };
        if bytes.starts_with(b"ARROW1") {
            return Err("has the file format of Arrow; send the stream format".to_owned());
        }
        if marker != MARKER {
            return Err("is not a message of an Arrow IPC stream".to_owned());
        }
        let header_len = u32::from_le_bytes(header_len) as usize;
        if header_len == 0 {
            return Ok(Frame::End);
        }
        if header_len > HEADER_BYTES_MAX {
            return Err(format!("has a header of {header_len} bytes, the limit is {HEADER_BYTES_MAX}"));
        }
        let start = PREFIX_BYTES + header_len;
        let Some(header) = rest.get(..header_len) else { return Ok(Frame::Incomplete(start)) };
        // Parts of a FlatBuffer can be shared, so a short header could describe a huge schema.
        let limits = VerifierOptions {
            max_tables: 16 * COLUMNS_MAX,
            max_apparent_size: 4 * HEADER_BYTES_MAX,
            ..VerifierOptions::default()
        };
        flotilla_meter::charge(10 * header_len);
        let message = arrow_ipc::root_as_message_with_opts(&limits, header).map_err(|error| {
            format!("has a damaged header: {}", error.to_string().lines().next().unwrap_or_default())
        })?;
        let len = i128::from(message.bodyLength()) + start as i128;
        if message.bodyLength() < 0 || len > IPC_BYTES_MAX as i128 {
            return Err(format!(
                "has {len} bytes, the limit is {IPC_BYTES_MAX}: send smaller record batches"
            ));
        }
        Ok(Frame::Message(message, start..len as usize))
    }

    /// Returns the length of the message. For an incomplete header, it is a lower bound.
    pub fn bytes(&self) -> usize {
        match self {
            Frame::Incomplete(len) => *len,
            Frame::End => END.len(),
            Frame::Message(_, body) => body.end,
        }
    }
}

fn split_prefix(&[a, b, c, d, e, f, g, h]: &[u8; PREFIX_BYTES]) -> [[u8; 4]; 2] {
    [[a, b, c, d], [e, f, g, h]]
}

/// Returns the first message of a stream.
pub fn encode_schema(schema: &Schema) -> Result<Vec<u8>, Violation> {
    Ok(std::mem::take(StreamWriter::try_new(Vec::new(), schema).map_err(failure)?.get_mut()))
}

/// Returns a whole stream with one batch.
pub fn encode_stream(batch: &RecordBatch) -> Result<Vec<u8>, Violation> {
    let mut writer = StreamWriter::try_new(Vec::new(), batch.schema_ref()).map_err(failure)?;
    writer.write(batch).and_then(|()| writer.into_inner()).map_err(failure)
}

/// Returns the messages of a batch without those of its schema.
pub fn encode_batch(batch: &RecordBatch) -> Result<Vec<u8>, Violation> {
    let mut skipped = encode_schema(batch.schema_ref())?.len();
    let buffers = StreamEncoder::try_new(batch.schema_ref())
        .and_then(|mut encoder| encoder.encode(batch))
        .map_err(failure)?;
    let parts = buffers.iter().map(|buffer| {
        let start = skipped.min(buffer.len());
        skipped -= start;
        &buffer[start..]
    });
    Ok(parts.collect::<Vec<_>>().concat())
}

/// Returns a message that is too short for its length, and contains `error`. Readers of Arrow accept a stream
/// that ends between two messages, so they would not notice that it has failed.
pub fn broken_message(error: &[u8]) -> Vec<u8> {
    let header_len = (error.len() as u32 + 1).next_multiple_of(8);
    [&MARKER[..], &header_len.to_le_bytes(), error].concat()
}

/// Converts an error that valid records cannot cause.
pub(crate) fn failure(error: impl std::error::Error) -> Violation {
    Violation::new("table", error.to_string())
}
