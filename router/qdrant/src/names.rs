//! Names of collections and vectors. Qdrant allows nearly all characters in them, Flotilla only
//! `A-Z a-z 0-9 _ - .`.
//!
//! Names that Flotilla allows are stored unchanged. Others are stored in an escaped form: `my notes` as
//! `q--my.20notes`. The escaped form starts with [`PREFIX`], and each byte except letters, digits, `_` and
//! `-` is written as a dot and two hexadecimal digits.
//!
//! Qdrant's vector without a name is stored as `default`.

use std::borrow::Cow;

use flotilla_model::schema::check_name;

/// Start of the stored form of escaped names.
const PREFIX: &str = "q--";
/// The stored name of the vector without a name.
pub(crate) const UNNAMED: &str = "default";
/// Maximum size of a name in Qdrant, in bytes.
const BYTES_MAX: usize = 255;
/// Maximum size of the name of a new vector in Qdrant, in bytes.
const VECTOR_BYTES_MAX: usize = 200;
/// Characters that Qdrant does not allow in the name of a collection or of a new vector.
const FORBIDDEN: &[char] = &['<', '>', ':', '"', '/', '\\', '|', '?', '*', '\0', '\u{1f}'];

/// Returns the stored name of a collection.
///
/// # Errors
/// The reason why the name is invalid.
pub(crate) fn stored_collection(name: &str) -> Result<Cow<'_, str>, String> {
    if name.is_empty() || name.len() > BYTES_MAX {
        return Err(format!("must have 1 to {BYTES_MAX} bytes, got {}", name.len()));
    }
    check_characters(name)?;
    let stored = stored(name);
    match check_name("name", &stored) {
        Ok(()) => Ok(stored),
        Err(violation) => Err(format!("its stored form `{stored}` has {}", violation.description)),
    }
}

/// Checks the name of a new vector. The error is the reason why it is invalid.
pub(crate) fn check_vector_name(name: &str) -> Result<(), String> {
    if name.len() > VECTOR_BYTES_MAX {
        return Err(format!("must have at most {VECTOR_BYTES_MAX} bytes, got {}", name.len()));
    }
    if matches!(name, "." | "..") {
        return Err(format!("cannot be {name:?}"));
    }
    check_characters(name)
}

fn check_characters(name: &str) -> Result<(), String> {
    let forbidden = name.chars().find(|c| FORBIDDEN.contains(c));
    forbidden.map_or(Ok(()), |forbidden| Err(format!("cannot contain the character {forbidden:?}")))
}

/// Returns the name of a collection for the client.
pub(crate) fn shown_collection(stored: &str) -> Cow<'_, str> {
    stored.strip_prefix(PREFIX).and_then(unescape).map_or(Cow::Borrowed(stored), Cow::Owned)
}

/// Returns the stored name of a vector.
pub(crate) fn stored_vector(name: &str) -> Cow<'_, str> {
    match name {
        "" => Cow::Borrowed(UNNAMED),
        UNNAMED => Cow::Owned(escape(name)),
        name => stored(name),
    }
}

/// Returns the name of a vector for the client.
pub(crate) fn shown_vector(stored: &str) -> Cow<'_, str> {
    if stored == UNNAMED { Cow::Borrowed("") } else { shown_collection(stored) }
}

fn stored(name: &str) -> Cow<'_, str> {
    match check_name("name", name) {
        Ok(()) if !name.starts_with(PREFIX) => Cow::Borrowed(name),
        _ => Cow::Owned(escape(name)),
    }
}

fn escape(name: &str) -> String {
    let mut stored = PREFIX.to_owned();
    for byte in name.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | b'-' => stored.push(char::from(byte)),
            _ => stored.push_str(&format!(".{byte:02X}")),
        }
    }
    stored
}

/// Decodes an escaped name without its prefix. Returns `None` if no name has this form.
fn unescape(escaped: &str) -> Option<String> {
    let mut parts = escaped.split('.');
    let mut name = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        name.push(u8::from_str_radix(digits, 16).ok()?);
        name.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(name).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_of_a_collection_returns_from_its_stored_form() {
        for (name, expected) in [
            ("docs-1.en_US", "docs-1.en_US"),
            ("my notes", "q--my.20notes"),
            ("Büro", "q--B.C3.BCro"),
            (".hidden", "q--.2Ehidden"),
            ("a@b.c", "q--a.40b.2Ec"),
            ("q--my.20notes", "q--q--my.2E20notes"),
        ] {
            let stored = stored_collection(name).unwrap();
            assert_eq!(stored, expected);
            assert_eq!(check_name("name", &stored), Ok(()));
            assert_eq!(shown_collection(&stored), name);
        }
        assert_eq!(shown_collection("q--a.b"), "q--a.b", "no name has this stored form");
        for invalid in ["", "a/b", "a*", &"x".repeat(256), &"ü".repeat(100)] {
            assert!(stored_collection(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn any_name_of_a_vector_returns_from_its_stored_form() {
        for (name, expected) in
            [("", "default"), ("default", "q--default"), ("text-dense", "text-dense"), ("a b", "q--a.20b")]
        {
            let stored = stored_vector(name);
            assert_eq!(stored, expected);
            assert_eq!(shown_vector(&stored), name);
        }
    }
}
