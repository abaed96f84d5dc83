//! The syntax of a search box. Each input is valid: a character that is not in the place of an operator is
//! ordinary text.
//!
//! ```text
//! item = [ + | - ] [ field: ] ( "phrase" | word ) [ * ]
//! ```
//!
//! White space separates the items, and the end of the input closes a phrase. An item can name only a field
//! that the query searches, so that the user of an application cannot search or highlight other fields.

use std::collections::BTreeSet;

use super::{SearchedField, TextOptions, TextWarning};
use crate::fulltext::{MatchMode, Role};
use crate::limits::TEXT_QUERY_BYTES_MAX;
use crate::schema::CollectionSpec;

/// The keyboards of phones replace straight quotes by typographic ones. Those for Chinese, Japanese and
/// Korean write corner brackets, and the full-width form of each operator.
const QUOTES: [char; 17] =
    ['"', '“', '”', '„', '‟', '«', '»', '＂', '「', '」', '『', '』', '｢', '｣', '〝', '〞', '〟'];
const SIGNS: [char; 4] = ['+', '＋', '-', '－'];
const PLUS_SIGNS: [char; 2] = ['+', '＋'];
const COLONS: [char; 2] = [':', '：'];
const STARS: [char; 2] = ['*', '＊'];

/// A phrase, or adjacent words with the same operators.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct InputPart<'a> {
    pub(super) text: &'a str,
    /// The meaning of its sign, if it has one.
    pub(super) role: Option<Role>,
    /// The position of the field that it names.
    pub(super) field: Option<usize>,
    pub(super) is_phrase: bool,
    pub(super) is_last_prefix: bool,
}

impl<'a> InputPart<'a> {
    /// Returns the only part of an input without syntax.
    pub(super) fn whole(text: &'a str, options: TextOptions) -> InputPart<'a> {
        let is_phrase = options.match_mode == MatchMode::Phrase;
        InputPart { text, is_phrase, is_last_prefix: options.is_last_prefix, ..InputPart::default() }
    }

    /// Whether it has no sign, field or quotes.
    pub(super) fn is_plain(&self) -> bool {
        self.role.is_none() && self.field.is_none() && !self.is_phrase
    }
}

/// Returns the parts of an input. Exclusions are first, then required parts, so that a limit cuts optional
/// words first.
pub(super) fn parse<'a>(
    input: &'a str,
    spec: &CollectionSpec,
    fields: &[SearchedField<'_>],
    options: TextOptions,
    warnings: &mut BTreeSet<TextWarning>,
) -> Vec<InputPart<'a>> {
    warnings.extend((input.len() > TEXT_QUERY_BYTES_MAX).then_some(TextWarning::LongInput));
    let mut rest = input[..input.floor_char_boundary(TEXT_QUERY_BYTES_MAX)].trim();
    let mut parts: Vec<InputPart<'_>> = Vec::new();
    let mut from_last_part = rest;
    while !rest.is_empty() {
        let (mut part, after) = next_item(rest, fields);
        // A closed phrase is complete, and a prefix would exclude more than the user wrote.
        let is_open = after.is_empty() && !rest.ends_with(QUOTES) && part.role != Some(Role::Excluded);
        part.is_last_prefix |= options.is_last_prefix && is_open;
        if let Some((name, _)) = part.text.split_once(COLONS)
            && spec.fields.contains_key(name)
            && fields.iter().all(|field| field.name != name)
        {
            warnings.insert(TextWarning::OtherField(name.to_owned()));
        }
        // A synonym can span adjacent words.
        if part.is_plain() && parts.pop_if(|last| last.is_plain() && !last.is_last_prefix).is_some() {
            part.text = &from_last_part[..from_last_part.len() - after.len()];
        } else {
            from_last_part = rest;
        }
        parts.push(part);
        rest = after.trim_start();
    }
    parts.sort_by_key(|part| (part.role != Some(Role::Excluded), part.role.is_none()));
    parts
}

/// Returns the item at the start of `input`, and the text after it.
fn next_item<'a>(input: &'a str, fields: &[SearchedField<'_>]) -> (InputPart<'a>, &'a str) {
    let mut part = InputPart::default();
    let mut rest = input;
    // `--force` is a word.
    if let Some(after) = input.strip_prefix(SIGNS).filter(|after| !after.starts_with(SIGNS)) {
        part.role = Some(if input.starts_with(PLUS_SIGNS) { Role::Required } else { Role::Excluded });
        rest = after;
    }
    let mut named = fields.iter().enumerate().filter_map(|(position, field)| {
        Some((position, rest.strip_prefix(field.name)?.strip_prefix(COLONS)?))
    });
    if let Some((position, after)) =
        named.find(|(_, after)| after.starts_with(|char: char| !char.is_whitespace()))
    {
        part.field = Some(position);
        rest = after;
    }
    if let Some(quoted) = rest.strip_prefix(QUOTES) {
        (part.text, rest) = quoted.split_once(QUOTES).unwrap_or((quoted, ""));
        part.is_phrase = true;
    } else {
        (part.text, rest) = rest.split_at(rest.find(char::is_whitespace).unwrap_or(rest.len()));
        // `-e-mail` must not exclude each record with `mail`.
        part.is_phrase = part.role == Some(Role::Excluded);
    }
    let has_star = part.text.ends_with(STARS) || rest.starts_with(STARS);
    part.is_last_prefix = has_star && part.text.contains(char::is_alphanumeric);
    (part, rest)
}
