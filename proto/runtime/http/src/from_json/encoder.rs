//! Writes a message in the binary form, while its JSON text is parsed.

use std::fmt::Display;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_port::decoded_size::DEPTH_MAX;
use flotilla_port::receive::ReservedBuffer;
use flotilla_proto::PREFIX_BYTES;
use flotilla_proto::api_error::invalid;
use prost::encoding::{WireType, encode_varint, encoded_len_varint};
use serde::de::Error;
use tonic::Status;

/// Number of base64 characters that are decoded in one step; a multiple of 4.
const BASE64_STEP: usize = 4 << 10;

/// The methods return errors of the parser, which contain only a text. The encoder stores the other parts of
/// an error.
pub(super) struct Encoder {
    pub buffer: ReservedBuffer,
    /// The position of the first record in errors.
    pub first_record: usize,
    /// Whether a `Value` is a float that can be a rounded integer.
    pub has_large_float: bool,
    depth: usize,
    /// The reason why the buffer cannot grow.
    refusal: Option<Status>,
    /// The path of the invalid value, innermost step first.
    error_path: Vec<String>,
}

impl Encoder {
    pub fn new(first_record: usize) -> Encoder {
        let buffer = ReservedBuffer::new(PREFIX_BYTES + MESSAGE_BYTES_MAX);
        Encoder {
            buffer,
            first_record,
            has_large_float: false,
            depth: 0,
            refusal: None,
            error_path: Vec::new(),
        }
    }

    pub fn len(&self) -> usize {
        self.buffer.as_ref().len()
    }

    #[inline(always)]
    pub fn bytes<E: Error>(&mut self, bytes: &[u8]) -> Result<(), E> {
        if bytes.len() > self.buffer.room() {
            return Err(self.refuse_length());
        }
        self.buffer.append(bytes).map_err(|error| self.refuse(error.into()))
    }

    #[cold]
    fn refuse_length<E: Error>(&mut self) -> E {
        let reason =
            format!("message: has more than {MESSAGE_BYTES_MAX} bytes in binary form, which is the limit");
        self.refuse(Status::out_of_range(reason))
    }

    pub fn varint<E: Error>(&mut self, number: u64) -> Result<(), E> {
        let mut bytes = [0; 10];
        encode_varint(number, &mut &mut bytes[..]);
        self.bytes(&bytes[..encoded_len_varint(number)])
    }

    pub fn tag<E: Error>(&mut self, number: u32, wire_type: WireType) -> Result<(), E> {
        self.varint(u64::from(number) << 3 | wire_type as u64)
    }

    /// Writes the decoded bytes of `text`, and returns their number.
    pub fn base64<E: Error>(&mut self, text: &str) -> Result<usize, E> {
        let start = self.len();
        let mut bytes = [0; BASE64_STEP];
        for part in text.as_bytes().chunks(BASE64_STEP) {
            let len = STANDARD
                .decode_slice(part, &mut bytes)
                .map_err(|_| E::custom(format_args!("must be base64 with padding, got \"{text:.64}\"")))?;
            self.bytes(&bytes[..len])?;
        }
        Ok(self.len() - start)
    }

    /// Writes the field `number` with a length, and with the bytes that `content` writes.
    pub fn delimited<T, E: Error>(
        &mut self,
        number: u32,
        content: impl FnOnce(&mut Encoder) -> Result<T, E>,
    ) -> Result<T, E> {
        if self.depth > DEPTH_MAX {
            return Err(E::custom(format_args!("has more than {DEPTH_MAX} levels in binary form")));
        }
        self.tag(number, WireType::LengthDelimited)?;
        self.bytes(&[0])?;
        let start = self.len();
        self.depth += 1;
        let result = content(self)?;
        self.depth -= 1;
        self.insert_length(start)?;
        Ok(result)
    }

    /// Most lengths fit in the byte before `start`. The content moves to make room for a longer one.
    fn insert_length<E: Error>(&mut self, start: usize) -> Result<(), E> {
        let len = self.len() - start;
        let shift = encoded_len_varint(len as u64) - 1;
        if shift > 0 {
            meter::charge(len / 16);
            self.bytes(&[0; 9][..shift])?;
            self.buffer.as_mut().copy_within(start..start + len, start + shift);
        }
        encode_varint(len as u64, &mut &mut self.buffer.as_mut()[start - 1..]);
        Ok(())
    }

    /// Ends the translation with `status` instead of an error of a field.
    pub fn refuse<E: Error>(&mut self, status: Status) -> E {
        self.refusal = Some(status);
        E::custom("refused")
    }

    /// Records that the error is within this field or entry.
    pub fn fail_in(&mut self, name: impl Display) {
        self.error_path.push(format!(".{name:.64}"));
    }

    /// Records that the error is within this element of a list.
    pub fn fail_at(&mut self, index: usize) {
        self.error_path.push(format!("[{index}]"));
    }

    pub fn into_status(self, error: &serde_json::Error) -> Status {
        if let Some(refusal) = self.refusal {
            return refusal;
        }
        let path: String = self.error_path.into_iter().rev().collect();
        let text = error.to_string();
        let description = match text.rsplit_once(" at line ") {
            // The path replaces the position.
            Some((description, _)) if error.is_data() => description.to_owned(),
            _ => format!("is not valid JSON: {text}"),
        };
        invalid(Violation::new(path.strip_prefix('.').unwrap_or("message"), description))
    }
}
