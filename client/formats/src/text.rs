//! Converts bytes to text, for tables, documents and mail.

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
pub use encoding_rs::{Encoding, UTF_8};

/// Returns the encoding of bytes without a byte order mark. They can end within a character.
pub fn guess_encoding(bytes: &[u8]) -> &'static Encoding {
    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    detector.feed(bytes, false);
    detector.guess(None, Utf8Detection::Allow)
}

/// Returns the text, and its encoding if that is a guess, which the caller must report.
///
/// A byte order mark and valid UTF-8 override the `declared` encoding, which is often wrong.
pub fn decode(bytes: &[u8], declared: Option<&'static Encoding>) -> (String, Option<&'static Encoding>) {
    let marked = Encoding::for_bom(bytes).map(|(encoding, _)| encoding);
    // ISO-2022-JP and UTF-16 can consist of ASCII bytes.
    let utf8 = (declared.is_none() || !bytes.is_ascii()).then_some(UTF_8);
    for encoding in [marked, utf8, declared].into_iter().flatten() {
        let (text, _, has_errors) = encoding.decode(bytes);
        if !has_errors || marked.is_some() {
            return (text.into_owned(), None);
        }
    }
    let encoding = guess_encoding(bytes);
    (encoding.decode(bytes).0.into_owned(), Some(encoding))
}

#[cfg(test)]
mod tests {
    use encoding_rs::{SHIFT_JIS, WINDOWS_1251, WINDOWS_1252};

    use super::*;

    #[test]
    fn only_unknown_encodings_are_guessed() {
        for (encoding, text) in [
            (WINDOWS_1251, "Москва, Санкт-Петербург"),
            (WINDOWS_1252, "Größe: 20 µg"),
            (SHIFT_JIS, "社員には毎年三十日の有給休暇があります。"),
        ] {
            let bytes = encoding.encode(text).0;
            assert_eq!(decode(&bytes, None), (text.to_owned(), Some(encoding)));
            assert_eq!(decode(&bytes, Some(UTF_8)), (text.to_owned(), Some(encoding)));
            assert_eq!(decode(&bytes, Some(encoding)), (text.to_owned(), None));
            assert_eq!(decode(text.as_bytes(), Some(encoding)), (text.to_owned(), None));
        }
        assert_eq!(decode(b"\xff\xfe\xe4\0", Some(WINDOWS_1251)), ("ä".to_owned(), None));
    }
}
