//! Reads stored payloads in place: skips, copies or passes on values without decoding them. The format is
//! postcard, as serde derives it for [`Value`](crate::record::Value).
//!
//! A payload contains its number of fields, then the name and value of each field. A value contains its type
//! number, then its content: integers in zigzag encoding, text after its length, lists and maps after their
//! number of elements.

use flotilla_meter as meter;

use crate::limits::NESTING_MAX;

/// Maximum nesting depth of values.
pub const DEPTH_MAX: usize = NESTING_MAX + 1;

/// The bytes are not a valid payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the bytes are not a valid payload")]
pub struct InvalidPayload;

/// The start of a value: its type, and its content except for nested values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ValueHead<'a> {
    /// Null, which has no content.
    Null,
    /// A boolean.
    Bool(bool),
    /// An integer.
    Int(i64),
    /// A float.
    Float(f64),
    /// A text, borrowed from the payload.
    Text(&'a str),
    /// A list with this number of values, which follow.
    List(u64),
    /// A map with this number of fields, which follow as name and value.
    Map(u64),
    /// An integer above `i64::MAX`.
    Unsigned(u64),
}

/// Charges for reading and decoding a stored payload of this size.
#[inline]
pub fn charge_payload(bytes: usize) {
    meter::read(bytes);
    meter::charge(100 + bytes);
}

/// Reads the head of a value and advances `input` past it.
#[inline]
pub fn read_head<'a>(input: &mut &'a [u8]) -> Result<ValueHead<'a>, InvalidPayload> {
    Ok(match read_varint(input)? {
        0 => ValueHead::Null,
        1 => match take_bytes(input, 1)? {
            [0] => ValueHead::Bool(false),
            [1] => ValueHead::Bool(true),
            _ => return Err(InvalidPayload),
        },
        2 => {
            let zigzag = read_varint(input)?;
            ValueHead::Int((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
        }
        3 => ValueHead::Float(f64::from_le_bytes(
            take_bytes(input, 8)?.try_into().map_err(|_| InvalidPayload)?,
        )),
        4 => ValueHead::Text(read_text(input)?),
        5 => ValueHead::List(read_varint(input)?),
        6 => ValueHead::Map(read_varint(input)?),
        7 => ValueHead::Unsigned(read_varint(input)?),
        _ => return Err(InvalidPayload),
    })
}

/// Callback for a field. Receives the name, and the bytes that start with its value; must advance them past
/// the value.
pub type FieldCallback<'a> = dyn FnMut(&str, &mut &[u8]) -> Result<(), InvalidPayload> + 'a;

/// Passes the wanted fields of a payload to `each`.
///
/// # Errors
/// If the payload is invalid, or if other bytes follow it.
pub fn for_each_field(
    mut payload: &[u8],
    is_wanted: impl Fn(&str) -> bool,
    each: &mut FieldCallback<'_>,
) -> Result<(), InvalidPayload> {
    let input = &mut payload;
    for _ in 0..read_varint(input)? {
        let name = read_text(input)?;
        if is_wanted(name) {
            each(name, input)?;
        } else {
            skip_value(input)?;
        }
    }
    if input.is_empty() { Ok(()) } else { Err(InvalidPayload) }
}

/// Advances `input` past a value and everything nested in it.
#[inline]
pub fn skip_value(input: &mut &[u8]) -> Result<(), InvalidPayload> {
    if let Some((_, rest)) = short_text(input) {
        *input = rest;
        return Ok(());
    }
    skip_nested(input, DEPTH_MAX)
}

/// Returns the text and the bytes after it, if `input` starts with a text shorter than 128 bytes. This is a
/// fast path, because most values are short texts. Does not check for valid UTF-8.
#[inline]
pub fn short_text(input: &[u8]) -> Option<(&[u8], &[u8])> {
    match input {
        [4, len @ ..0x80, rest @ ..] => rest.split_at_checked(usize::from(*len)),
        _ => None,
    }
}

#[inline]
fn skip_nested(input: &mut &[u8], depth: usize) -> Result<(), InvalidPayload> {
    let depth = depth.checked_sub(1).ok_or(InvalidPayload)?;
    match read_varint(input)? {
        0 => Ok(()),
        1 => take_bytes(input, 1).map(drop),
        2 | 7 => read_varint(input).map(drop),
        3 => take_bytes(input, 8).map(drop),
        4 => skip_text(input),
        5 => {
            let count = read_varint(input)?;
            (0..count).try_for_each(|_| skip_nested(input, depth))
        }
        6 => {
            let count = read_varint(input)?;
            (0..count).try_for_each(|_| {
                skip_text(input)?;
                skip_nested(input, depth)
            })
        }
        _ => Err(InvalidPayload),
    }
}

/// Skips a text without checking for valid UTF-8; only readers of a text check it.
#[inline]
fn skip_text(input: &mut &[u8]) -> Result<(), InvalidPayload> {
    let len = read_varint(input)?;
    take_bytes(input, len).map(drop)
}

/// Reads a text that follows its length.
#[inline]
pub fn read_text<'a>(input: &mut &'a [u8]) -> Result<&'a str, InvalidPayload> {
    let len = read_varint(input)?;
    std::str::from_utf8(take_bytes(input, len)?).map_err(|_| InvalidPayload)
}

/// Reads a varint: a count or a length.
#[inline]
pub fn read_varint(input: &mut &[u8]) -> Result<u64, InvalidPayload> {
    // Fast path: most values take one byte.
    if let [byte @ ..0x80, rest @ ..] = *input {
        *input = rest;
        return Ok(u64::from(*byte));
    }
    let mut value = 0_u64;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = input.split_first().ok_or(InvalidPayload)?;
        *input = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(InvalidPayload)
}

/// Returns the next `len` bytes, and advances `input` past them.
#[inline]
pub fn take_bytes<'a>(input: &mut &'a [u8], len: u64) -> Result<&'a [u8], InvalidPayload> {
    let len = usize::try_from(len).map_err(|_| InvalidPayload)?;
    let (taken, rest) = input.split_at_checked(len).ok_or(InvalidPayload)?;
    *input = rest;
    Ok(taken)
}
