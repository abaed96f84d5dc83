//! Formats a filter as text that the parser reads back.

use std::fmt::{self, Write as _};

use flotilla_meter as meter;

use super::lexer::{Keyword, is_in_name, starts_path};
use crate::filter::glob::is_special;
use crate::filter::{Bounds, Filter};
use crate::record::{Key, Value};

/// Formats `filter` as text.
///
/// Parsing the text returns an equivalent filter. It can differ in three ways: a [`Filter::All`] or
/// [`Filter::Any`] with one part becomes that part, a [`Filter::Glob`] that matches a prefix becomes a
/// [`Filter::Prefix`], and patterns lose unnecessary backslashes.
///
/// Filters that are invalid for every collection are formatted for people and may not parse: for example a
/// range without bounds, a comparison with null or a list, or an empty path. The text of a filter close to
/// the limits can exceed the maximum text size.
pub fn print(filter: &Filter) -> String {
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = write(&mut text, filter, Parent::Alone);
    text
}

/// Returns at most the first `chars_max` characters of the text, and `...` if it has more. Takes a few
/// milliseconds at most, and never stops a request.
pub fn print_start(filter: &Filter, chars_max: usize) -> String {
    let mut text = String::new();
    let written = meter::uninterrupted(|| {
        meter::within(3 * meter::MILLISECOND, || write(&mut text, filter, Parent::Alone))
    });
    let end = text.char_indices().nth(chars_max).map(|(end, _)| end);
    if end.is_some() || written.is_none() {
        text.truncate(end.unwrap_or(text.len()));
        text.push_str("...");
    }
    text
}

/// The parent of a condition.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Parent {
    Alone,
    Any,
    All,
    Not,
}

fn write(text: &mut String, filter: &Filter, parent: Parent) -> fmt::Result {
    meter::charge(200);
    match filter {
        Filter::All(parts) => write_joined(text, parts, "true", " and ", Parent::All, parent),
        Filter::Any(parts) => write_joined(text, parts, "false", " or ", Parent::Any, parent),
        Filter::Not(part) => write_negated(text, part),
        Filter::Equal(field, value) => write!(text, "{} = {}", path_text(field), value_text(value)),
        Filter::In(field, values) => write!(text, "{} in {}", path_text(field), list(values, value_text)),
        Filter::Range(field, bounds) => write_range(text, &path_text(field), bounds),
        Filter::Prefix(field, prefix) => write!(text, "{} ~ {}", path_text(field), prefix_text(prefix)),
        Filter::Glob(field, pattern) => write!(text, "{} ~ {}", path_text(field), pattern_text(pattern)),
        Filter::GlobIgnoringCase(field, pattern) => {
            write!(text, "{} ~* {}", path_text(field), pattern_text(pattern))
        }
        Filter::Match { field, query, any } => {
            let quantifier = if *any { " any" } else { "" };
            write!(text, "{} match{quantifier} {}", path_text(field), quoted(query))
        }
        Filter::Phrase(field, query) => write!(text, "{} phrase {}", path_text(field), quoted(query)),
        Filter::Regex(field, pattern) => write!(text, "{} regex {}", path_text(field), regex_text(pattern)),
        Filter::Words(field, _) => write!(text, "words({})", path_text(field)),
        Filter::Exists(field) => write!(text, "exists {}", path_text(field)),
        Filter::Within { field, lat, lon, radius_m } => {
            write_region(text, "within", field, &[*lat, *lon, *radius_m])
        }
        Filter::WithinBox { field, top, left, bottom, right } => {
            write_region(text, "within_box", field, &[*top, *left, *bottom, *right])
        }
        Filter::Keys(keys) => match keys.as_slice() {
            [key] => write!(text, "key = {}", key_text(key)),
            keys => write!(text, "key in {}", list(keys, key_text)),
        },
        Filter::WithinPolygon(field, rings) => {
            write!(text, "within_polygon({}", path_text(field))?;
            for ring in rings {
                write!(text, ", {}", list(ring.as_flattened(), |degrees| format!("{degrees:?}")))?;
            }
            text.write_str(")")
        }
        Filter::Except(field, values) => {
            write!(text, "except({}, {})", path_text(field), list(values, value_text))
        }
        Filter::HasNull(field) => write!(text, "has_null({})", path_text(field)),
        Filter::Slice(slice) => write!(text, "slice({}, {})", slice.index, slice.total),
        Filter::HasVector(name) => write!(text, "has_vector({})", quoted(name)),
        Filter::ValueCount { field, min, max: None } => {
            write!(text, "value_count({}, {min})", path_text(field))
        }
        Filter::ValueCount { field, min, max: Some(max) } => {
            write!(text, "value_count({}, {min}, {max})", path_text(field))
        }
        Filter::Element { field, index: None, filter } => {
            write!(text, "element({}, {})", path_text(field), print(filter))
        }
        Filter::Element { field, index: Some(index), filter } => {
            write!(text, "element_at({}, {index}, {})", path_text(field), print(filter))
        }
        Filter::ValueAt(selector, filter) => {
            let name = if selector.enters_list { "item_at" } else { "value_at" };
            let types = list(&selector.types, ToString::to_string);
            write!(text, "{name}({}, {types}, {})", quoted(&selector.path), print(filter))
        }
        Filter::AtLeast(count, parts) => {
            write!(text, "at_least({count}")?;
            parts.iter().try_for_each(|part| write!(text, ", {}", print(part)))?;
            text.write_str(")")
        }
        Filter::DatetimeRange(field, bounds) => {
            text.push_str("as_datetime(");
            write_range(text, &path_text(field), bounds)?;
            text.write_str(")")
        }
    }
}

fn write_negated(text: &mut String, part: &Filter) -> fmt::Result {
    match part {
        Filter::Equal(field, value) => write!(text, "{} != {}", path_text(field), value_text(value)),
        Filter::In(field, values) => write!(text, "{} not in {}", path_text(field), list(values, value_text)),
        Filter::Prefix(field, prefix) => write!(text, "{} !~ {}", path_text(field), prefix_text(prefix)),
        Filter::Glob(field, pattern) => write!(text, "{} !~ {}", path_text(field), pattern_text(pattern)),
        Filter::GlobIgnoringCase(field, pattern) => {
            write!(text, "{} !~* {}", path_text(field), pattern_text(pattern))
        }
        Filter::Match { field, query, any } => {
            let quantifier = if *any { " any" } else { "" };
            write!(text, "{} not match{quantifier} {}", path_text(field), quoted(query))
        }
        Filter::Phrase(field, query) => write!(text, "{} not phrase {}", path_text(field), quoted(query)),
        Filter::Exists(field) => write!(text, "{} is null", path_text(field)),
        Filter::Keys(keys) => match keys.as_slice() {
            [key] => write!(text, "key != {}", key_text(key)),
            keys => write!(text, "key not in {}", list(keys, key_text)),
        },
        _ => {
            text.push_str("not ");
            write(text, part, Parent::Not)
        }
    }
}

fn write_joined(
    text: &mut String,
    parts: &[Filter],
    empty: &str,
    separator: &str,
    operator: Parent,
    parent: Parent,
) -> fmt::Result {
    match parts {
        [] => text.write_str(empty),
        [only] => write(text, only, parent),
        [first, others @ ..] => {
            // `and` has a higher precedence than `or`.
            let is_bare = parent == Parent::Alone || operator == Parent::All && parent == Parent::Any;
            text.push_str(if is_bare { "" } else { "(" });
            write(text, first, operator)?;
            for part in others {
                text.push_str(separator);
                write(text, part, operator)?;
            }
            text.write_str(if is_bare { "" } else { ")" })
        }
    }
}

fn write_region(text: &mut String, name: &str, field: &str, numbers: &[f64]) -> fmt::Result {
    write!(text, "{name}({}", path_text(field))?;
    numbers.iter().try_for_each(|number| write!(text, ", {number:?}"))?;
    text.write_str(")")
}

fn write_range(text: &mut String, field: &str, bounds: &Bounds) -> fmt::Result {
    let Bounds { gt, gte, lt, lte } = bounds;
    // A lower bound before the field needs the mirrored sign.
    let lower = gt.as_ref().map(|from| (from, ">", "<")).or(gte.as_ref().map(|from| (from, ">=", "<=")));
    let upper = lt.as_ref().map(|to| (to, "<")).or(lte.as_ref().map(|to| (to, "<=")));
    match (lower, upper) {
        (Some((from, ">=", _)), Some((to, "<="))) => {
            write!(text, "{field} between {} and {}", value_text(from), value_text(to))
        }
        (Some((from, _, mirrored)), Some((to, sign))) => {
            write!(text, "{} {mirrored} {field} {sign} {}", value_text(from), value_text(to))
        }
        (Some((from, sign, _)), None) => write!(text, "{field} {sign} {}", value_text(from)),
        (None, Some((to, sign))) => write!(text, "{field} {sign} {}", value_text(to)),
        (None, None) => text.write_str(field),
    }
}

fn list<T>(items: &[T], item: impl Fn(&T) -> String) -> String {
    meter::charge(50 * items.len());
    let items: Vec<String> = items.iter().map(item).collect();
    format!("({})", items.join(", "))
}

/// Formats a path, with backquotes where necessary.
pub(super) fn path_text(path: &str) -> String {
    meter::charge(10 * path.len());
    let steps: Vec<&str> = path.split('.').collect();
    let is_word = steps.len() == 1 && Keyword::of(path).is_some();
    let names = steps.iter().enumerate().map(|(index, name)| {
        let is_valid_start = name.chars().next().is_some_and(|first| index > 0 || starts_path(first));
        if is_valid_start && !is_word && name.chars().all(is_in_name) {
            (*name).to_owned()
        } else {
            format!("`{}`", name.replace('`', "``"))
        }
    });
    names.collect::<Vec<_>>().join(".")
}

fn value_text(value: &Value) -> String {
    match value {
        Value::Null => "null".to_owned(),
        Value::Bool(boolean) => boolean.to_string(),
        Value::Int(int) => int.to_string(),
        Value::Unsigned(int) => int.to_string(),
        // The debug format always writes a fraction or an exponent, and enough digits to parse the same
        // value.
        Value::Float(float) => format!("{float:?}"),
        Value::Text(text) => quoted(text),
        Value::List(items) => list(items, value_text),
        Value::Map(fields) => {
            let fields =
                fields.iter().map(|(name, value)| format!("{}: {}", quoted(name), value_text(value)));
            format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
        }
    }
}

fn key_text(key: &Key) -> String {
    match key {
        Key::Number(number) => number.to_string(),
        Key::Text(text) => quoted(text),
    }
}

fn quoted(text: &str) -> String {
    let mut quoted = String::from("\"");
    text.chars().for_each(|char| push_char(&mut quoted, char));
    quoted.push('"');
    quoted
}

/// Escapes only the quotes that the expression has not escaped itself.
fn regex_text(pattern: &str) -> String {
    let mut quoted = String::from('"');
    let mut is_escaped = false;
    for char in pattern.chars() {
        quoted.extend((char == '"' && !is_escaped).then_some('\\').into_iter().chain([char]));
        is_escaped = char == '\\' && !is_escaped;
    }
    quoted + "\""
}

fn prefix_text(prefix: &str) -> String {
    let mut quoted = String::from("\"");
    for char in prefix.chars() {
        // `push_char` escapes the backslash itself.
        quoted.push_str(if is_special(char) && char != '\\' { "\\" } else { "" });
        push_char(&mut quoted, char);
    }
    quoted.push_str("*\"");
    quoted
}

/// Formats a pattern. Keeps the escapes `\*`, `\?` and `\\`, and removes the backslash before any other
/// character.
fn pattern_text(pattern: &str) -> String {
    let mut quoted = String::from("\"");
    let mut chars = pattern.chars();
    while let Some(char) = chars.next() {
        match char {
            '\\' => match chars.next() {
                Some(char @ ('*' | '?')) => quoted.extend(['\\', char]),
                Some(char) => push_char(&mut quoted, char),
                None => quoted.push('\\'),
            },
            char => push_char(&mut quoted, char),
        }
    }
    quoted.push('"');
    quoted
}

fn push_char(quoted: &mut String, char: char) {
    meter::charge(2);
    match char {
        '"' => quoted.push_str("\\\""),
        '\\' => quoted.push_str("\\\\"),
        '\n' => quoted.push_str("\\n"),
        '\r' => quoted.push_str("\\r"),
        '\t' => quoted.push_str("\\t"),
        char if char.is_control() => {
            quoted.push_str(&format!("\\u{{{:x}}}", u32::from(char)));
        }
        char => quoted.push(char),
    }
}
