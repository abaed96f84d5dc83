//! The text form of filters: `power_state = "on" and cpu >= 8 and name ~ "web*"`.
//!
//! [`parse`] reads a [`Filter`], or returns an error with its position. [`print()`] formats one. The
//! semantics of conditions are defined in [`crate::filter`]. The parser does not know the collection: the
//! compiler checks the types of fields.
//!
//! ```text
//! filter    = all { "or" all }
//! all       = term { "and" term }
//! term      = "not" term | "(" filter ")" | condition
//! condition = path ( "=" | "!=" | "<>" ) value
//!           | path order value
//!           | path ( "~" | "!~" | "~*" | "!~*" ) text
//!           | path [ "not" ] "match" [ "all" | "any" ] text
//!           | path [ "not" ] "phrase" text
//!           | path [ "not" ] "in" "(" [ value { "," value } ] ")"
//!           | path [ "not" ] "between" value "and" value
//!           | path "is" [ "not" ] "null"
//!           | "exists" path
//!           | value order path [ order value ]
//!           | "within" "(" path "," number "," number "," number ")"
//!           | "within_box" "(" path "," number "," number "," number "," number ")"
//!           | "within_polygon" "(" path "," ring { "," ring } ")"
//!           | "except" "(" path "," "(" [ value { "," value } ] ")" ")"
//!           | "has_null" "(" path ")"
//!           | "has_vector" "(" text ")"
//!           | "slice" "(" integer "," integer ")"
//!           | "value_count" "(" path "," integer [ "," integer ] ")"
//!           | "element" "(" path "," filter ")"
//!           | "element_at" "(" path "," integer "," filter ")"
//!           | ( "value_at" | "item_at" ) "(" text "," "(" [ type { "," type } ] ")" "," filter ")"
//!           | "at_least" "(" integer { "," filter } ")"
//!           | "as_datetime" "(" filter ")"
//!           | "key" ( "=" | "!=" | "<>" ) key
//!           | "key" [ "not" ] "in" "(" [ key { "," key } ] ")"
//!           | "true" | "false"
//! type      = "bool" | "integer" | "float" | "text" | "list" | "map"
//! ring      = "(" number "," number { "," number "," number } ")"
//! order     = "<" | "<=" | ">" | ">="
//! number    = integer | float
//! value     = text | integer | float | "true" | "false"
//! key       = text | integer
//! path      = name { "." name }
//! name      = ( letter | "_" ) { letter | digit | "_" | "-" }
//!           | "`" { any character but "`", or "``" for one "`" } "`"
//! text      = '"' { any character, or an escape } '"' | "'" { the same } "'"
//! escape    = "\n" | "\r" | "\t" | "\\" | "\"" | "\'" | "\u{" 1 to 6 hexadecimal digits "}"
//! integer   = [ "-" ] digit { digit }
//! float     = integer "." digit { digit } [ exponent ] | integer exponent
//! exponent  = ( "e" | "E" ) [ "+" | "-" ] digit { digit }
//! ```
//!
//! - **Keywords** (`and`, `between`, `exists`, `false`, `in`, `is`, `key`, `not`, `null`, `or`, `true`) are
//!   case-insensitive. Write a field name in backquotes if it equals a keyword or contains other characters:
//!   `` `key` = 7 ``. After a dot, a name may start with a digit and may equal a keyword: `disks.0`, `a.key`.
//!   `match`, `phrase`, `all` and `any` are keywords only where the grammar expects them after a field, and
//!   names of functions, such as `within`, only before a bracket. Elsewhere they are names.
//! - **`a != b` means `not a = b`**, so it also matches records without `a`. The same applies to `!~`,
//!   `not in`, `not between`, `not match` and `not phrase`. `a is not null` means `exists a`.
//! - **`between` includes both bounds.** To exclude a bound, write a chain: `8 <= cpu < 64`. For a field with
//!   several values, a chain requires one value between both bounds, while `cpu >= 8 and cpu < 64` also
//!   matches if two values satisfy one half each. Both signs of a chain point the same way.
//! - **`~`** matches the whole text against a pattern ([`super::Glob`]). In patterns, `\*` and `\?` are
//!   escapes for these characters. A pattern of literal characters and a final `*` becomes a
//!   [`Filter::Prefix`]. **`~*`** ignores case.
//! - **Points** ([`crate::geo`]): `within(f, lat, lon, radius_m)` matches points within a distance in metres.
//!   `within_box(f, top, left, bottom, right)` matches points in a box.
//! - **Keys** are integers from 0 to 2^64 - 1, or text. `key` without backquotes is always the key of the
//!   record, not a field.
//! - **Null** does not equal anything. The parser rejects `a = null` and suggests `a is null`.
//! - White space and new lines are allowed between tokens. Comments are not supported.
//!
//! The parser enforces all limits before it allocates memory: size of the text, levels, conditions, values of
//! a list, and sizes of paths, keys and patterns ([`crate::limits`]). It also limits nested brackets and
//! `not`s, so that no text can overflow the stack.

mod lexer;
mod literal;
mod parser;
mod printer;

use std::fmt;

pub use lexer::backquoted_name;
pub use printer::{print, print_start};

use super::Filter;
use crate::limits::FILTER_TEXT_BYTES_MAX;
use crate::record::Value;
use crate::schema::check_max;

/// Number of characters that [`SyntaxError::snippet`] shows on each side of the error.
const SNIPPET_CHARS: usize = 48;

/// Returns the value of `$token.name`, given the name.
pub type ClaimLookup<'a> = dyn Fn(&str) -> Option<Value> + 'a;

/// Parses a filter. Errors contain the line and column.
pub fn parse(text: &str) -> Result<Filter, SyntaxError> {
    parse_with_claims(text, None)
}

/// With `claims`, `$token.name` can replace a value or a list of values.
pub(crate) fn parse_with_claims(text: &str, claims: Option<&ClaimLookup<'_>>) -> Result<Filter, SyntaxError> {
    let checked = check_max("the text", "bytes", FILTER_TEXT_BYTES_MAX, text.len());
    let parsed = checked
        .map_err(|violation| ParseError::at(0, format!("the text has {}", violation.description)))
        .and_then(|()| parser::filter(text, claims));
    parsed.map_err(|error| SyntaxError::new(text, error))
}

/// An invalid filter text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyntaxError {
    /// Line of the error, from 1.
    pub line: usize,
    /// Column of the error in characters, from 1. If something is missing at the end, the column after the
    /// last character.
    pub column: usize,
    /// Description of the error, with a correction if possible.
    pub what: String,
}

impl SyntaxError {
    fn new(text: &str, error: ParseError) -> SyntaxError {
        let (line, column) = line_and_column(text, error.at);
        SyntaxError { line, column, what: single_line(error.what.chars()) }
    }

    /// Returns the line with the error, and a second line with a caret below the error. Shortens long lines
    /// around the error. The caret is misplaced after characters that are wider than one terminal column.
    pub fn snippet(&self, text: &str) -> String {
        let line = text.split('\n').nth(self.line - 1).unwrap_or_default();
        let first = self.column.saturating_sub(SNIPPET_CHARS + 1);
        let is_cut = line.chars().nth(self.column + SNIPPET_CHARS).is_some();
        let visible = line.chars().take(self.column + SNIPPET_CHARS).skip(first);
        let mut excerpt = String::from(if first > 0 { "…" } else { "" });
        let caret = excerpt.chars().count() + self.column - 1 - first;
        excerpt.push_str(&single_line(visible));
        excerpt.push_str(if is_cut { "…" } else { "" });
        format!("{excerpt}\n{}^", " ".repeat(caret))
    }
}

impl fmt::Display for SyntaxError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.line > 1 {
            write!(f, "line {}, ", self.line)?;
        }
        write!(f, "column {}: {}", self.column, self.what)
    }
}

impl std::error::Error for SyntaxError {}

/// An error and its byte offset.
struct ParseError {
    at: usize,
    what: String,
}

impl ParseError {
    fn at(at: usize, what: impl Into<String>) -> ParseError {
        ParseError { at, what: what.into() }
    }
}

/// Replaces control characters by blanks.
fn single_line(chars: impl Iterator<Item = char>) -> String {
    chars.map(|char| if char.is_control() { ' ' } else { char }).collect()
}

/// Returns the line and the column of the byte at `offset`, both from 1.
fn line_and_column(text: &str, offset: usize) -> (usize, usize) {
    let preceding = text.get(..offset).unwrap_or(text);
    let line = preceding.matches('\n').count() + 1;
    let column = preceding.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
    (line, column)
}

#[cfg(test)]
mod tests;
