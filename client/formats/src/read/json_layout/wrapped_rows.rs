//! Recognizes `{"rows": [...]}`, as Milvus writes it. Such files can have gigabytes, so the reader streams
//! their rows.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Cursor, Read as _};

use serde::de::IgnoredAny;

use crate::read::encoding::Input;

/// The start of a document, without white space.
pub const START: &[u8] = b"{\"rows\":[";
/// Number of bytes in which a record with a field `rows` must end. A longer object is a list of rows.
const PROBE_BYTES: u64 = 4 << 20;

/// Returns whether an input starts with an object that has only the field `rows`, a list of objects. Consumes
/// nothing.
pub fn is_next(input: &mut Input) -> io::Result<bool> {
    let mut probe = Vec::new();
    let mut is_wrapped = read_start(input, &mut probe)?;
    if is_wrapped {
        input.take(PROBE_BYTES).read_to_end(&mut probe)?;
        let object = probe.iter().position(|byte| *byte == b'{').map_or(&probe[..], |start| &probe[start..]);
        let mut objects =
            serde_json::Deserializer::from_slice(object).into_iter::<BTreeMap<String, IgnoredAny>>();
        is_wrapped = !matches!(objects.next(), Some(Ok(fields)) if fields.len() > 1);
    }
    let rest = std::mem::replace(input, BufReader::with_capacity(0, Box::new(io::empty())));
    *input = BufReader::with_capacity(rest.capacity(), Box::new(Cursor::new(probe).chain(rest)));
    Ok(is_wrapped)
}

/// Reads into `probe` while the input matches [`START`]. Returns whether an object or the end of the list
/// follows it.
fn read_start(input: &mut Input, probe: &mut Vec<u8>) -> io::Result<bool> {
    let mut expected = START.iter();
    for byte in input.take(PROBE_BYTES).bytes() {
        let byte = byte?;
        probe.push(byte);
        let is_byte_order_mark = probe.len() <= 3 && !byte.is_ascii();
        if byte.is_ascii_whitespace() || is_byte_order_mark {
            continue;
        }
        match expected.next() {
            Some(next) if *next == byte => {}
            Some(_) => return Ok(false),
            None => return Ok(matches!(byte, b'{' | b']')),
        }
    }
    Ok(false)
}
