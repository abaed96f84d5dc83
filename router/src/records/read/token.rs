//! The opaque token that continues a scan at the next page.
//!
//! It contains the last position, the id of the collection, a fingerprint of filter, order and key prefix,
//! the views that the pages show (partition, node, log index and completeness as varints), a hash of the
//! partition layout, and a checksum. A token of another collection, filter, order, prefix or program is
//! rejected. The router stores no state for a token, so any router can continue the scan. Encoding: URL-safe
//! base64 without padding.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::ids::{CollectionId, LogIndex, NodeId, PartitionId};
use flotilla_model::limits::{KEY_BYTES_MAX, ORDER_BYTES_MAX, ORDER_FIELDS_MAX, PARTITIONS_MAX};
use flotilla_model::record::Key;
use flotilla_proto::shard::ScanRequest;
use flotilla_proto::v1;
use prost::Message as _;
use prost::encoding::{decode_varint, encode_varint};

const VERSION: u8 = 3;
const HEADER_BYTES: usize = 1 + 16 + 8;
const CHECKSUM_BYTES: usize = 4;
/// Maximum size of the views in bytes: four varints per partition, two lengths and a flag.
const SHOWN_BYTES_MAX: usize = (PARTITIONS_MAX as usize + 1) * 4 * 10;
const BYTES_MAX: usize = HEADER_BYTES
    + ORDER_FIELDS_MAX * (3 + 2 * ORDER_BYTES_MAX)
    + 9
    + KEY_BYTES_MAX
    + SHOWN_BYTES_MAX
    + CHECKSUM_BYTES;

/// The view of each partition that the pages show.
pub(super) type ShownViews = BTreeMap<PartitionId, ShownView>;

/// The view of a partition that the pages show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ShownView {
    /// The node that has the view.
    pub(super) node: NodeId,
    pub(super) log_index: LogIndex,
    /// Whether the pages so far contain all records of the partition, so that further pages do not call it.
    pub(super) is_complete: bool,
}

/// The position after a page, and the views that it showed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ScanPosition {
    /// The position of the last record.
    pub(super) last: Vec<u8>,
    /// The assignment of keys to partitions at that time: see
    /// [`PinnedPlacement::layout`](crate::nodes::placement::PinnedPlacement::layout).
    pub(super) layout: u64,
    /// The view of each partition.
    pub(super) shown: ShownViews,
    /// Whether a page showed a newer state than the first one.
    pub(super) has_changed: bool,
}

/// Returns a key below `key` without any valid key between them. Returns `None` for the smallest key.
pub(super) fn predecessor(key: &Key) -> Option<Key> {
    let mut text = match key {
        Key::Number(number) => return number.checked_sub(1).map(Key::Number),
        Key::Text(text) => text.clone(),
    };
    let before = match text.pop() {
        // All numbers precede the texts.
        None => return Some(Key::Number(u64::MAX)),
        Some('\0') => {
            let shorter = Key::from(text.as_str());
            let is_valid = matches!(&shorter, Key::Text(text) if !text.is_empty());
            return if is_valid { Some(shorter) } else { predecessor(&Key::Text(text)) };
        }
        // Surrogates are not characters.
        Some('\u{e000}') => '\u{d7ff}',
        Some(last) => char::from_u32(u32::from(last) - 1)?,
    };
    text.push(before);
    // The greatest character of each length, up to the maximum length of a key.
    for greatest in ['\u{10ffff}', '\u{ffff}', '\u{7ff}', '\u{7f}'] {
        while text.len() + greatest.len_utf8() <= KEY_BYTES_MAX {
            text.push(greatest);
        }
    }
    Some(Key::Text(text))
}

/// Creates the token for the page after `position`.
pub(super) fn encode(collection: CollectionId, scan: &ScanRequest, position: &ScanPosition) -> String {
    let ScanPosition { last, layout, shown, has_changed } = position;
    let mut bytes = vec![VERSION];
    bytes.extend_from_slice(collection.as_bytes());
    bytes.extend_from_slice(&fingerprint(scan).to_le_bytes());
    encode_varint(last.len() as u64, &mut bytes);
    bytes.extend_from_slice(last);
    bytes.extend_from_slice(&layout.to_le_bytes());
    encode_varint(u64::from(*has_changed), &mut bytes);
    encode_varint(shown.len() as u64, &mut bytes);
    for (partition, ShownView { node, log_index, is_complete }) in shown {
        let numbers = [partition.0, node.0, *log_index, u64::from(*is_complete)];
        numbers.into_iter().for_each(|number| encode_varint(number, &mut bytes));
    }
    let checksum = checksum(&bytes);
    bytes.extend_from_slice(&checksum);
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Decodes a token.
///
/// # Errors
/// A violation of `next` if the token is invalid or belongs to another collection or scan.
pub(super) fn decode(
    token: &str,
    collection: CollectionId,
    scan: &ScanRequest,
) -> Result<ScanPosition, Violation> {
    if token.len() > BYTES_MAX * 4 / 3 + 4 {
        return Err(invalid_token());
    }
    let bytes = URL_SAFE_NO_PAD.decode(token).map_err(|_| invalid_token())?;
    let body = bytes
        .len()
        .checked_sub(CHECKSUM_BYTES)
        .filter(|len| *len > HEADER_BYTES)
        .ok_or_else(invalid_token)?;
    let (body, sum) = bytes.split_at(body);
    if sum != checksum(body) || body[0] != VERSION {
        return Err(invalid_token());
    }
    if body[1..17] != *collection.as_bytes() {
        return Err(Violation::new("next", "is a token of a collection with another id"));
    }
    if body[17..HEADER_BYTES] != fingerprint(scan).to_le_bytes() {
        return Err(Violation::new("next", "is a token of a scan with another filter, order or key prefix"));
    }
    decode_body(&body[HEADER_BYTES..]).ok_or_else(invalid_token)
}

/// Returns the error for a text that no scan has returned.
pub(super) fn invalid_token() -> Violation {
    Violation::new("next", "invalid page token; use the one that the previous page returned")
}

/// Decodes the part after the header.
fn decode_body(mut rest: &[u8]) -> Option<ScanPosition> {
    let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
    let (last, rest) = rest.split_at_checked(length)?;
    let (layout, mut rest) = rest.split_first_chunk::<8>()?;
    let has_changed = decode_varint(&mut rest).ok()? != 0;
    let count = decode_varint(&mut rest).ok()?;
    let mut shown = ShownViews::new();
    for _ in 0..count.min(u64::from(PARTITIONS_MAX)) {
        let partition = PartitionId(decode_varint(&mut rest).ok()?);
        let node = NodeId(decode_varint(&mut rest).ok()?);
        let log_index = decode_varint(&mut rest).ok()?;
        let is_complete = decode_varint(&mut rest).ok()? != 0;
        shown.insert(partition, ShownView { node, log_index, is_complete });
    }
    let last = last.to_vec();
    let layout = u64::from_le_bytes(*layout);
    (rest.is_empty() && !last.is_empty()).then_some(ScanPosition { last, layout, shown, has_changed })
}

/// Hashes the parameters that all pages of a scan share.
fn fingerprint(scan: &ScanRequest) -> u64 {
    let ScanRequest { shared_filter, order_by, descending, order_from, then_by, key_prefix, .. } = scan;
    let filter = shared_filter.as_ref().map_or(0, |filter| fnv(&filter.to_wire().encode_to_vec()));
    let ordered = match order_by.as_str() {
        "" if !*descending => filter,
        field => {
            let start = order_from.as_ref().map(v1::Value::encode_to_vec).unwrap_or_default();
            fnv(&[&filter.to_le_bytes(), field.as_bytes(), &start, &[u8::from(*descending)]].concat())
        }
    };
    let ordered = then_by
        .iter()
        .fold(ordered, |hash, sort| fnv(&[&hash.to_le_bytes()[..], &sort.encode_to_vec(), b","].concat()));
    match key_prefix.as_str() {
        "" => ordered,
        // The encoding of an order never ends with this byte.
        prefix => fnv(&[&ordered.to_le_bytes(), prefix.as_bytes(), b"*"].concat()),
    }
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let sum = fnv(bytes);
    ((sum ^ (sum >> 32)) as u32).to_le_bytes()
}

/// FNV-1a, 64 bits.
fn fnv(bytes: &[u8]) -> u64 {
    let bytes = bytes.chunks(1 << 16).inspect(|chunk| meter::charge(2 * chunk.len())).flatten();
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, b| (hash ^ u64::from(*b)).wrapping_mul(0x0100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use flotilla_proto::shared_query::SharedFilter;
    use proptest::prelude::*;

    use super::*;

    fn position(last: &[u8]) -> ScanPosition {
        ScanPosition { last: last.to_vec(), ..ScanPosition::default() }
    }

    fn identity(filter: Option<&SharedFilter>) -> ScanRequest {
        ScanRequest { shared_filter: filter.cloned(), ..Default::default() }
    }

    #[test]
    fn no_key_lies_between_a_key_and_its_predecessor() {
        let longest = |start: &str| {
            let fill = "\u{10ffff}".repeat((KEY_BYTES_MAX - start.len()) / 4);
            let rest = ["", "\u{7f}", "\u{7ff}", "\u{ffff}"][(KEY_BYTES_MAX - start.len()) % 4];
            Some(Key::Text(format!("{start}{fill}{rest}")))
        };
        assert_eq!(predecessor(&Key::Number(0)), None);
        assert_eq!(predecessor(&Key::Number(7)), Some(Key::Number(6)));
        assert_eq!(predecessor(&"b".into()), longest("a"));
        assert_eq!(predecessor(&"x\u{e000}".into()), longest("x\u{d7ff}"));
        assert_eq!(predecessor(&"ab\0".into()), Some("ab".into()));
        // The text `42` is a number, so it is no text key.
        assert_eq!(predecessor(&"42\0".into()), longest("41"));
        assert_eq!(predecessor(&"\0".into()), Some(Key::Number(u64::MAX)));
        for text in ["b", "ä", "x\u{10000}", "0191d2a4-7b3c-7def-8abc-0123456789ab"] {
            let key = Key::from(text);
            let before = predecessor(&text.into()).unwrap();
            assert!(before < key && before.to_bytes().len() == KEY_BYTES_MAX + 1, "{text}");
        }
    }

    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    const ID: CollectionId = CollectionId::from_u128(7);

    fn exists(field: &str) -> SharedFilter {
        SharedFilter(flotilla_model::filter::Filter::Exists(field.into()).into())
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn token_round_trips_key(text in "\\PC{1,40}", number: u64) {
            for key in [Key::Text(text.clone()), Key::Number(number)] {
                let filter = exists("a");
                let token = encode(ID, &identity(Some(&filter)), &position(&key.to_bytes()));
                prop_assert_eq!(decode(&token, ID, &identity(Some(&filter))), Ok(position(&key.to_bytes())));
            }
        }

        #[test]
        fn token_round_trips_views(
            states in proptest::collection::btree_map(any::<u64>(), any::<(u64, u64, bool)>(), 0..9),
            has_changed: bool,
        ) {
            let state = |(partition, (node, log_index, is_complete))| {
                (PartitionId(partition), ShownView { node: NodeId(node), log_index, is_complete })
            };
            let shown: ShownViews = states.into_iter().map(state).collect();
            let expected = ScanPosition { last: b"last".to_vec(), layout: 5, shown, has_changed };
            let token = encode(ID, &identity(None), &expected);
            prop_assert_eq!(decode(&token, ID, &identity(None)), Ok(expected));
        }

        #[test]
        fn garbage_token_is_rejected(garbage in "\\PC{0,60}") {
            prop_assert!(decode(&garbage, ID, &identity(None)).is_err());
        }
    }

    #[test]
    fn foreign_and_garbled_tokens_are_rejected() {
        let token = encode(ID, &identity(None), &position(&Key::Number(5).to_bytes()));
        let error = decode(&token, CollectionId::from_u128(8), &identity(None)).unwrap_err();
        assert!(error.description.contains("with another id"));
        let error = decode(&token, ID, &identity(Some(&exists("a")))).unwrap_err();
        assert!(error.description.contains("another filter"));
        let ordered = ScanRequest { order_by: "a".into(), ..identity(None) };
        let error = decode(&token, ID, &ordered).unwrap_err();
        assert!(error.description.contains(", order or"));
        let descending = ScanRequest { descending: true, ..ordered.clone() };
        assert!(decode(&encode(ID, &ordered, &position(b"x")), ID, &descending).is_err());
        let with_prefix = |prefix: &str| ScanRequest { key_prefix: prefix.into(), ..identity(None) };
        let token = encode(ID, &with_prefix("a/"), &position(b"x"));
        assert!(decode(&token, ID, &with_prefix("a/")).is_ok());
        for another in [with_prefix("a"), with_prefix("a/1"), identity(None)] {
            let error = decode(&token, ID, &another).unwrap_err();
            assert!(error.description.contains("or key prefix"));
        }
        assert!(decode(&encode(ID, &identity(None), &position(b"x")), ID, &with_prefix("a")).is_err());
        // Keys of three lengths: the last digit of a token then has none, two or four spare bits.
        for key in ["a", "ab", "abc"] {
            let token = encode(ID, &identity(None), &position(&Key::Text(key.into()).to_bytes()));
            for index in 0..token.len() {
                for digit in ALPHABET.iter().filter(|digit| **digit != token.as_bytes()[index]) {
                    let mut garbled = token.clone().into_bytes();
                    garbled[index] = *digit;
                    assert!(
                        decode(std::str::from_utf8(&garbled).unwrap(), ID, &identity(None)).is_err(),
                        "byte {index}"
                    );
                }
            }
        }
        assert!(decode(&"A".repeat(1 << 20), ID, &identity(None)).is_err());
    }
}
