//! Fuzz target for the page token of a scan.

use flotilla_model::ids::CollectionId;
use flotilla_model::record::Key;
use flotilla_proto::shard::ScanRequest;

use super::token;

const COLLECTION: CollectionId = CollectionId::from_u128(7);

/// Input: `t` and a token, or any other byte and the text of a key.
///
/// **Invariants.** Decoding any token returns an error or a position, and never panics. Only one token
/// decodes to a given position. The token of a key decodes to this key, and is rejected by a scan of another
/// collection.
pub fn scan_token(bytes: &[u8]) {
    let Some((kind, rest)) = bytes.split_first() else { return };
    let by_key = ScanRequest::default();
    let text = String::from_utf8_lossy(rest);
    if *kind == b't' {
        if let Ok(position) = token::decode(&text, COLLECTION, &by_key) {
            let encoded = token::encode(COLLECTION, &by_key, &position);
            assert_eq!(token::decode(&encoded, COLLECTION, &by_key), Ok(position));
        }
        return;
    }
    // Records have no longer keys, and the length check would reject the token.
    let end = text.floor_char_boundary(flotilla_model::limits::KEY_BYTES_MAX);
    let key = Key::Text(text[..end].to_owned());
    let position = token::ScanPosition { last: key.to_bytes(), ..Default::default() };
    let token = token::encode(COLLECTION, &by_key, &position);
    assert_eq!(token::decode(&token, COLLECTION, &by_key), Ok(position));
    assert!(token::decode(&token, CollectionId::from_u128(8), &by_key).is_err());
}

/// Returns the token of a key, for the corpus.
#[cfg(test)]
pub fn sample(key: &str) -> String {
    let last = Key::Text(key.to_owned()).to_bytes();
    token::encode(COLLECTION, &ScanRequest::default(), &token::ScanPosition { last, ..Default::default() })
}
