//! Computes the memory that a message takes after decoding, from its encoded bytes and without allocating.
//!
//! An empty element of a list has 2 bytes on the wire, but hundreds in memory. One pass over the field
//! headers finds all such elements; it skips texts and packed floats in one step. The sizes of the decoded
//! types come from the descriptors ([`layout`]), so a new field or method needs no check of its own. The pass
//! ends at the first element beyond the [`DecodingLimit`].

mod layout;
#[cfg(test)]
mod tests;
mod unknown_fields;

use std::sync::LazyLock;

use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::limits::{BATCH_MAX, PAYLOAD_BYTES_MAX};
use flotilla_model::parse_memory::DecodingLimit;
use flotilla_proto::access::{RULES, Right};
use flotilla_proto::charged_input::ChargedInput;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use rustc_hash::FxHashMap;

use self::layout::{Content, FieldLayout, LIST_COUNTERS, MessageLayout, Storage};

/// A change of collections or aliases exists in up to this number of forms on its way to the meta group.
/// Valid ones are small.
pub const CATALOGUE_CHANGE_COPIES: usize = 8;
/// Number of further forms of the values of a patch on their way to the state machine.
pub const PATCH_COPIES: usize = 5;
/// The decoder rejects deeper messages.
pub const DEPTH_MAX: usize = 100;
/// The base of the [`DecodingLimit`] of a message, without the server's copies.
const DECODED_BASE_BYTES: usize = 24 << 20;
/// Records up to this size are not examined. The densest one takes about 3 MiB, and the server decodes one at
/// a time.
const SMALL_RECORD_BYTES: usize = 16 << 10;
/// Capacity of the smallest list, and of a node of a `BTreeMap`.
const LIST_CAPACITY_MIN: usize = 4;
const MAP_NODE_ENTRIES: usize = 11;
/// Minimum size of an allocation, in bytes.
const ALLOCATION_BYTES_MIN: usize = 8;

/// The layouts of Flotilla's own services.
pub static FLOTILLA_LAYOUTS: LazyLock<ServiceLayouts> =
    LazyLock::new(|| ServiceLayouts::new(flotilla_proto::DESCRIPTORS, is_public_write));

/// Calls between nodes accept unknown fields, because their versions differ during an upgrade.
fn is_public_write(method: &str) -> bool {
    let changes = |right| matches!(right, Right::Write | Right::Admin | Right::Backup);
    method.starts_with("flotilla.v1.") && RULES.iter().any(|(name, right)| *name == method && changes(*right))
}

/// The memory layouts of the requests of some services.
#[derive(Debug, Default)]
pub struct ServiceLayouts {
    messages: Vec<MessageLayout>,
    /// By path. Callers add no entries, so the hash need not resist collisions.
    methods: FxHashMap<String, MethodSignature>,
}

impl ServiceLayouts {
    /// Returns the method with the path `/package.Service/Method`.
    pub fn method(&'static self, path: &str) -> Option<MethodLayout> {
        Some(MethodLayout { messages: &self.messages, signature: *self.methods.get(path)? })
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct MethodSignature {
    /// The index of the layout of its request.
    request: usize,
    pub(crate) has_request_stream: bool,
    pub(crate) has_response_stream: bool,
    /// Whether it [rejects unknown fields](unknown_fields).
    is_strict: bool,
}

/// The memory layout of the requests of a method.
#[derive(Clone, Copy, Debug)]
pub struct MethodLayout {
    messages: &'static [MessageLayout],
    pub(crate) signature: MethodSignature,
}

impl MethodLayout {
    /// Returns the bytes that the server allocates when it decodes this request.
    ///
    /// # Errors
    /// If the message is malformed, or exceeds its [`DecodingLimit`].
    pub fn decoded_bytes(&self, message: &[u8]) -> Result<usize, Violation> {
        let request = &self.messages[self.signature.request];
        // A node must accept every message that a router derives from an accepted request.
        let limit = if request.is_public {
            DecodingLimit::new(DECODED_BASE_BYTES, message.len())
        } else {
            DecodingLimit::NONE
        };
        let mut scan = MessageScan::new(self.messages, limit);
        match scan.message(request, message, request.factor, 0) {
            Ok(()) => Ok(scan.bytes.saturating_add(scan.temporary_bytes)),
            Err(ScanError::Malformed) => {
                Err(Violation::new("message", format!("is not a valid {}", request.name)))
            }
            Err(ScanError::TooDense(violation)) => Err(*violation),
            Err(ScanError::TooDeep) => {
                Err(Violation::new("message", format!("has more than {DEPTH_MAX} levels")))
            }
        }
    }
}

enum ScanError {
    Malformed,
    TooDeep,
    TooDense(Box<Violation>),
}

impl From<prost::DecodeError> for ScanError {
    fn from(_: prost::DecodeError) -> ScanError {
        ScanError::Malformed
    }
}

struct MessageScan {
    messages: &'static [MessageLayout],
    bytes: usize,
    /// The memory of the largest part that exists only for a short time: a decoded record, or the copy of a
    /// message.
    temporary_bytes: usize,
    limit: DecodingLimit,
    /// The part of `bytes` that counts for the limit.
    limited_bytes: usize,
    /// Number of payloads so far.
    payloads: usize,
    /// The stored bytes that the current payload can still have. While this is above 0, allocations are
    /// exempt from the limit.
    payload_room: usize,
}

impl MessageScan {
    fn new(messages: &'static [MessageLayout], limit: DecodingLimit) -> MessageScan {
        MessageScan {
            messages,
            bytes: 0,
            temporary_bytes: 0,
            limit,
            limited_bytes: 0,
            payloads: 0,
            payload_room: 0,
        }
    }

    /// Adds the allocations of a message. Each of them counts `factor` times.
    fn message(
        &mut self,
        layout: &'static MessageLayout,
        mut input: &[u8],
        factor: usize,
        depth: usize,
    ) -> Result<(), ScanError> {
        if depth > DEPTH_MAX {
            return Err(ScanError::TooDeep);
        }
        let bytes_before = self.bytes;
        let mut lengths = [0; LIST_COUNTERS];
        let mut seen_fields = 0_u64;
        let mut payload_room = None;
        while !input.is_empty() {
            meter::charge(10);
            let (number, wire_type) = decode_key(&mut input)?;
            let content = if wire_type == WireType::LengthDelimited {
                let len = usize::try_from(decode_varint(&mut input)?).unwrap_or(usize::MAX);
                Some(input.split_off(..len).ok_or(ScanError::Malformed)?)
            } else {
                skip_field(wire_type, number, &mut ChargedInput(&mut input), DecodeContext::default())?;
                None
            };
            let Some(Some(field)) = layout.fields.get(number as usize) else { continue };
            if field.is_payload {
                // Each entry of a payload is one occurrence of the field.
                self.payload_room = payload_room.unwrap_or_else(|| self.start_payload());
            }
            self.payload_room = self.payload_room.saturating_sub(field.storage.stored_bytes_min());
            let mut factor = factor;
            let bytes = match field.storage {
                Storage::Inline | Storage::Boxed => {
                    // The decoder merges repeated occurrences, so their lists grow beyond the computed
                    // capacities.
                    let bit = 1 << (number % u64::BITS);
                    factor = if seen_fields & bit == 0 { factor } else { factor.saturating_mul(2) };
                    seen_fields |= bit;
                    if field.storage == Storage::Boxed { field.element_bytes } else { 0 }
                }
                Storage::List(counter) => {
                    let before = lengths[counter];
                    lengths[counter] += element_count(field, content);
                    (list_capacity(lengths[counter]) - list_capacity(before)) * field.element_bytes
                }
                Storage::Map(counter) => {
                    lengths[counter] += 1;
                    map_entry_bytes(lengths[counter], field.element_bytes)
                }
            };
            self.add(field, bytes.saturating_mul(factor))?;
            if let Some(content) = content {
                self.content(field, content, factor, depth)?;
            }
            if field.is_payload {
                payload_room = Some(std::mem::take(&mut self.payload_room));
            }
            if layout.copies > 0 {
                let copied_bytes = (self.bytes - bytes_before).saturating_mul(layout.copies);
                self.temporary_bytes = self.temporary_bytes.max(copied_bytes);
            }
        }
        Ok(())
    }

    fn content(
        &mut self,
        field: &'static FieldLayout,
        content: &[u8],
        factor: usize,
        depth: usize,
    ) -> Result<(), ScanError> {
        let messages = self.messages;
        match field.content {
            Content::Fixed(_) | Content::Varint => {}
            Content::Text => self.add(field, text_bytes(content.len()).saturating_mul(factor))?,
            Content::Message(index) => self.message(&messages[index], content, factor, depth + 1)?,
            Content::Record(index) => {
                if content.len() > SMALL_RECORD_BYTES {
                    let mut scan = MessageScan::new(messages, self.limit);
                    scan.message(&messages[index], content, 1, depth + 1)?;
                    self.temporary_bytes = self.temporary_bytes.max(scan.bytes);
                }
                // The server keeps the converted record, which is about as large as the encoded one.
                self.add(field, content.len())?;
            }
        }
        Ok(())
    }

    /// Returns the room of a further payload. Only the payloads of one batch are exempt from the limit.
    fn start_payload(&mut self) -> usize {
        self.payloads += 1;
        if self.payloads <= BATCH_MAX { PAYLOAD_BYTES_MAX } else { 0 }
    }

    fn add(&mut self, field: &FieldLayout, bytes: usize) -> Result<(), ScanError> {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.payload_room == 0 {
            self.limited_bytes = self.limited_bytes.saturating_add(bytes);
        }
        self.limit
            .check(&field.name, self.limited_bytes)
            .map_err(|violation| ScanError::TooDense(violation.into()))
    }
}

/// Returns the number of elements in one occurrence of a repeated field. Numbers can be packed.
fn element_count(field: &FieldLayout, content: Option<&[u8]>) -> usize {
    match (field.content, content) {
        (Content::Fixed(bytes), Some(packed)) => packed.len() / bytes,
        (Content::Varint, Some(packed)) => packed.iter().filter(|byte| **byte < 0x80).count(),
        _ => 1,
    }
}

/// Returns the capacity of a `Vec` after `len` single elements were added.
pub fn list_capacity(len: usize) -> usize {
    if len == 0 { 0 } else { len.next_power_of_two().max(LIST_CAPACITY_MIN) }
}

/// Returns the bytes that a `BTreeMap` allocates for its entry number `len`, counted from 1. Its nodes are at
/// least half full.
pub fn map_entry_bytes(len: usize, entry_bytes: usize) -> usize {
    match len {
        1 => (MAP_NODE_ENTRIES + 1) * entry_bytes,
        2..=MAP_NODE_ENTRIES => 0,
        // The first split allocates a second leaf and their parent.
        12 => 2 * (MAP_NODE_ENTRIES + 1) * entry_bytes,
        _ => 2 * entry_bytes,
    }
}

/// Returns the bytes that a text of this length allocates.
pub fn text_bytes(len: usize) -> usize {
    len.next_multiple_of(ALLOCATION_BYTES_MIN)
}
