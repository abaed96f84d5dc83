//! Reads the notations of numbers in CSV files, and finds unsupported ones.

use std::borrow::Cow;

const UNITS: [char; 11] = ['%', '$', '€', '£', '¥', '₹', '₽', '₩', '₺', '₪', '₴'];
const GROUP_MARKS: [char; 6] = [' ', '\u{a0}', '\u{202f}', '\u{2009}', '\'', '’'];
const NUMBER_BYTES_MAX: usize = 48;

/// Character between the integer part and the fraction of a number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DecimalMark {
    /// `1234.56`
    #[default]
    Point,
    /// `1234.56`, optionally with commas between groups of three digits: `1,234.56`
    GroupedPoint,
    /// `1234,56`, optionally with points between groups of three digits: `1.234,56`
    Comma,
}

impl DecimalMark {
    /// Converts a number in this notation to a number with a decimal point and without groups. Returns `None`
    /// for other text.
    pub fn normalized(self, number: &str) -> Option<Cow<'_, str>> {
        match self {
            DecimalMark::GroupedPoint if number.contains(',') => without_groups(number, '.', ','),
            DecimalMark::Point | DecimalMark::GroupedPoint => Some(Cow::Borrowed(number)),
            DecimalMark::Comma => with_decimal_point(number),
        }
    }
}

/// Parses a decimal mark from the command line.
pub fn decimal_mark(word: &str) -> Result<DecimalMark, String> {
    match word {
        "." => Ok(DecimalMark::GroupedPoint),
        "," => Ok(DecimalMark::Comma),
        _ => Err(format!("the decimal mark must be `.` or `,`, got {word:?}")),
    }
}

/// Converts a number with a decimal comma to a number with a decimal point. Returns `None` for other text.
pub fn with_decimal_point(text: &str) -> Option<Cow<'_, str>> {
    if text.contains([',', '.']) { without_groups(text, ',', '.') } else { Some(Cow::Borrowed(text)) }
}

/// Replaces the mark `decimal` by a point, and removes the marks between groups of three digits. Returns
/// `None` for other text.
fn without_groups(text: &str, decimal: char, group_mark: char) -> Option<Cow<'_, str>> {
    let (integer, fraction) =
        text.split_once(decimal).map_or((text, None), |(integer, rest)| (integer, Some(rest)));
    let digits = integer.trim_prefix(['-', '+']);
    let first = digits.split(group_mark).next()?;
    let has_groups = digits.contains(group_mark);
    let is_valid = (is_digits(first) || digits.is_empty() && fraction.is_some())
        && digits.split(group_mark).skip(1).all(|group| group.len() == 3 && is_digits(group))
        && (!has_groups || first.len() <= 3 && !first.starts_with('0'))
        && fraction.is_none_or(|fraction| {
            fraction.starts_with(|c: char| c.is_ascii_digit()) && !fraction.contains([',', '.'])
        });
    is_valid.then(|| {
        let integer = integer.replace(group_mark, "");
        Cow::Owned(fraction.map_or(integer.clone(), |fraction| format!("{integer}.{fraction}")))
    })
}

/// Returns whether a number can only have a decimal comma. `1,234` could also be 1234 in English notation.
pub fn has_certain_comma(number: &str) -> bool {
    number.split_once(',').is_some_and(|(integer, fraction)| {
        let digits = integer.trim_start_matches(['-', '+']);
        fraction.len() != 3 || digits.contains('.') || matches!(digits, "" | "0") || digits.len() > 3
    })
}

/// Removes what spreadsheets display around a number, and the spaces or apostrophes between its groups.
/// Returns the digits with their points, commas and sign, and the unit. Returns `None` for other text, and
/// for a plain number.
pub fn undecorated(text: &str) -> Option<(String, Option<char>)> {
    let is_plain = |byte: u8| matches!(byte, b'0'..=b'9' | b'.' | b',');
    if text.len() > NUMBER_BYTES_MAX || text.trim_prefix(['-', '+']).bytes().all(is_plain) {
        return None;
    }
    let start = text.find(|c: char| c.is_ascii_digit() || c == '.')?;
    let end = text.rfind(|c: char| c.is_ascii_digit())? + 1;
    let (digits, around) = (text.get(start..end)?, [&text[..start], &text[end..]]);
    let (integer, fraction) = digits.split_at(digits.find(['.', ',']).unwrap_or(digits.len()));
    let mut groups = integer.split(GROUP_MARKS);
    let first = groups.next()?;
    if !first.bytes().chain(fraction.bytes()).all(is_plain)
        || !groups.all(|group| group.len() == 3 && is_digits(group) && first.len() <= 3)
    {
        return None;
    }
    let unit = text.chars().find(|c| UNITS.contains(c));
    let mut signs = around.concat().replacen(UNITS, "", 1);
    signs.retain(|c| !c.is_whitespace());
    let sign = match signs.as_str() {
        "" => "",
        // Without a unit, it is a phone number.
        "+" if unit.is_some() && text.starts_with('+') => "",
        "-" | "\u{2212}" | "()" => "-",
        _ => return None,
    };
    Some((format!("{sign}{}", digits.replace(GROUP_MARKS, "")), unit))
}

/// Returns whether a text that can be a number is more often a phone number, an address or a label.
pub fn resembles_code(text: &str) -> bool {
    let has_groups = |mark| text.matches(mark).count() > 1 && text.split(mark).all(is_digits);
    has_groups('.')
        || has_groups(' ')
        || text.strip_prefix('(').is_some_and(|rest| is_digits(rest.trim_suffix(')')))
}

/// Returns whether a text looks like a number or a date that an import stores as text: with the name of a
/// unit, with other marks between its digits, or without a day.
pub fn has_unsupported_notation(text: &str) -> bool {
    let is_number = |text: &str| {
        [DecimalMark::GroupedPoint, DecimalMark::Comma]
            .into_iter()
            .any(|mark| mark.normalized(text).is_some_and(|number| number.parse::<f64>().is_ok()))
    };
    let is_unit = |word: &str| word.len() <= 4 && word.chars().all(|c| c.is_alphabetic() || c == '°');
    match text.split_once([' ', '\u{a0}']) {
        Some((number, unit)) => is_unit(unit) && is_number(number),
        None => text.contains([',', '.']) && is_number(text) || is_month(text),
    }
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns whether a text is a month such as `2026-01`.
fn is_month(text: &str) -> bool {
    text.split_once('-').is_some_and(|(year, month)| {
        year.len() == 4
            && month.len() == 2
            && [year, month].into_iter().all(is_digits)
            && ("01"..="12").contains(&month)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimal_commas_are_converted() {
        for (text, expected) in [
            ("12", Some("12")),
            ("1234,56", Some("1234.56")),
            ("-1.234.567,8", Some("-1234567.8")),
            ("1.234", Some("1234")),
            ("0.125", None),
            ("1,5E+3", Some("1.5E+3")),
            (",5", Some(".5")),
            ("+3,00", Some("+3.00")),
            ("1.5", None),
            (".5", None),
            ("1234.567", None),
            ("1,2,3", None),
            ("1,", None),
            ("31.01.2025", None),
            ("a,b", None),
        ] {
            assert_eq!(with_decimal_point(text).as_deref(), expected, "{text}");
        }
        for (text, expected) in [
            ("1,5", true),
            ("1,234", false),
            ("0,125", true),
            (",125", true),
            ("1.234,567", true),
            ("1234,567", true),
        ] {
            assert_eq!(has_certain_comma(text), expected, "{text}");
        }
    }

    #[test]
    fn commas_between_groups_are_removed() {
        for (text, expected) in [
            ("1,234.56", Some("1234.56")),
            ("-856,096", Some("-856096")),
            ("1,234,567", Some("1234567")),
            ("12.5", Some("12.5")),
            ("12,50", None),
            ("1234,567", None),
            ("0,123.5", None),
            ("1.234,56", None),
        ] {
            assert_eq!(DecimalMark::GroupedPoint.normalized(text).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn decorations_are_removed() {
        for (text, number, unit) in [
            ("1'234.50", "1234.50", None),
            ("1\u{a0}234\u{a0}567,89", "1234567,89", None),
            ("+5 %", "5", Some('%')),
            ("-€ 12.50", "-12.50", Some('€')),
            ("($1,234.50)", "-1,234.50", Some('$')),
            ("\u{2212}3", "-3", None),
            ("1.000,50-", "-1.000,50", None),
        ] {
            assert_eq!(undecorated(text), Some((number.to_owned(), unit)), "{text}");
        }
        for text in
            ["%", "a", "-1.5", "030 123456", "12-34", "A 1.5", "(030) 123", "+49 301 234", "5+", "$5€"]
        {
            assert_eq!(undecorated(text), None, "{text}");
        }
    }
}
