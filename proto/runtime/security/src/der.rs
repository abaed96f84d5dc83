//! Reads two X.509 values that *rustls* does not provide: the common name of a subject, and the key of a
//! public key file.
//!
//! Supports DER with one-byte tags and definite lengths in their shortest form, up to 65,535. Returns `None`
//! for other input.

use std::iter::from_fn;
use std::str::from_utf8;

const BIT_STRING: u8 = 0x03;
const OBJECT_IDENTIFIER: u8 = 0x06;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
/// Tags of UTF8String, NumericString, PrintableString and IA5String. All are UTF-8 or a subset of it.
const TEXTS: [u8; 4] = [0x0c, 0x12, 0x13, 0x16];
/// Object identifier of the common name: 2.5.4.3
const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];

/// Removes the first value from `bytes`. Returns its tag and its content.
fn next<'a>(bytes: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let (tag, len, rest) = match **bytes {
        [tag, len @ ..=0x7f, ref rest @ ..] => (tag, usize::from(len), rest),
        [tag, 0x81, len @ 0x80..=0xff, ref rest @ ..] => (tag, usize::from(len), rest),
        [tag, 0x82, high @ 1..=0xff, low, ref rest @ ..] => {
            (tag, usize::from(high) << 8 | usize::from(low), rest)
        }
        _ => return None,
    };
    let (contents, rest) = rest.split_at_checked(len)?;
    *bytes = rest;
    Some((tag, contents))
}

/// Like [`next`], but only for a value with this tag.
fn next_of<'a>(bytes: &mut &'a [u8], tag: u8) -> Option<&'a [u8]> {
    next(bytes).filter(|(found, _)| *found == tag).map(|(_, contents)| contents)
}

/// Returns the first common name that is a text. `subject` is the content of an `RDNSequence` (RFC 5280).
pub(crate) fn common_name(mut subject: &[u8]) -> Option<&str> {
    let sets = from_fn(|| next_of(&mut subject, SET));
    let mut attributes = sets.flat_map(|mut set| from_fn(move || next_of(&mut set, SEQUENCE)));
    attributes.find_map(|mut attribute| {
        let is_common_name = next_of(&mut attribute, OBJECT_IDENTIFIER)? == COMMON_NAME;
        let (tag, text) = next(&mut attribute).filter(|_| is_common_name)?;
        from_utf8(text).ok().filter(|_| TEXTS.contains(&tag))
    })
}

/// Returns the object identifier of the algorithm and the bits of a `SubjectPublicKeyInfo` (RFC 5280).
pub(crate) fn public_key(mut file: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut info = next_of(&mut file, SEQUENCE)?;
    let mut algorithm = next_of(&mut info, SEQUENCE)?;
    let algorithm = next_of(&mut algorithm, OBJECT_IDENTIFIER)?;
    // The first byte is the number of unused bits in the last byte.
    let bits = next_of(&mut info, BIT_STRING)?.strip_prefix(&[0])?;
    Some((algorithm, bits))
}
