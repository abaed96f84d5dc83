//! Interprets literals: numbers, keys, texts and patterns.

use super::ParseError;
use super::lexer::shorten;
use crate::filter::glob::is_special;
use crate::record::{Key, Value};

/// Parses a number: an integer if it has neither a fraction nor an exponent, otherwise a float.
pub(super) fn number(start: usize, token: &str) -> Result<Value, ParseError> {
    if token.contains(['.', 'e', 'E']) {
        match token.parse::<f64>() {
            Ok(float) if float.is_finite() => Ok(Value::Float(float)),
            _ => Err(ParseError::at(start, format!("{} is too large for a float", shorten(token)))),
        }
    } else {
        let int = token.parse().map(Value::Int).or_else(|_| token.parse().map(Value::unsigned));
        int.map_err(|_| {
            let message = format!(
                "{} is out of range for an integer, {} to {}; append `.0` for a float",
                shorten(token),
                i64::MIN,
                u64::MAX
            );
            ParseError::at(start, message)
        })
    }
}

pub(super) fn number_key(start: usize, token: &str) -> Result<Key, ParseError> {
    match Key::from_cell(token) {
        Key::Text(text) if text.contains(['.', 'e', 'E']) => {
            let message = format!("a key is an integer, or a text in quotes, got {}", shorten(token));
            Err(ParseError::at(start, message))
        }
        key => Ok(key),
    }
}

/// Unescapes the text between two quotes. `start` is the byte offset after the opening quote.
pub(super) fn text(start: usize, content: &str) -> Result<String, ParseError> {
    unescape(start, content, false)
}

/// Unescapes the pattern between two quotes. An escaped special character keeps one backslash, whichever
/// escape the text used.
pub(super) fn pattern(start: usize, content: &str) -> Result<String, ParseError> {
    unescape(start, content, true)
}

/// Replaces the escapes. In a pattern, an escaped character with a special meaning keeps its backslash.
fn unescape(start: usize, content: &str, is_pattern: bool) -> Result<String, ParseError> {
    let mut text = String::with_capacity(content.len());
    let mut chars = content.char_indices();
    while let Some((offset, char)) = chars.next() {
        if char != '\\' {
            text.push(char);
            continue;
        }
        let position = start + offset;
        let escaped = match chars.next().map(|(_, escaped)| escaped) {
            Some('n') => '\n',
            Some('r') => '\r',
            Some('t') => '\t',
            Some(char @ ('*' | '?')) if !is_pattern => {
                let message = format!("\\{char} is an escape only in patterns, after `~`");
                return Err(ParseError::at(position, message));
            }
            Some(char @ ('"' | '\'' | '\\' | '*' | '?')) => char,
            Some('u') => {
                let (char, len) = code_point(chars.as_str())
                    .ok_or_else(|| ParseError::at(position, "write a character code as \\u{1f600}"))?;
                // The digits and braces are one byte each.
                chars.nth(len - 1);
                char
            }
            other => {
                let name = other.map_or(String::new(), String::from);
                let message =
                    format!("unknown escape \\{name}; valid are \\n \\r \\t \\\" \\' \\\\ and \\u{{…}}");
                return Err(ParseError::at(position, message));
            }
        };
        if is_pattern && is_special(escaped) {
            text.push('\\');
        }
        text.push(escaped);
    }
    Ok(text)
}

/// Parses `{1f600}` at the start of `rest`. Returns the character and the length in bytes.
fn code_point(rest: &str) -> Option<(char, usize)> {
    let rest = rest.strip_prefix('{')?;
    let end = rest.bytes().take(7).position(|byte| byte == b'}')?;
    let digits = rest.get(..end)?;
    let is_number = (1..=6).contains(&digits.len()) && digits.chars().all(|char| char.is_ascii_hexdigit());
    let number = is_number.then(|| u32::from_str_radix(digits, 16).ok())??;
    Some((char::from_u32(number)?, digits.len() + 2))
}
