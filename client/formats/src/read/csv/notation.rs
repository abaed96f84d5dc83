//! Reads numbers with a decimal comma in CSV files, and finds unsupported notations.

use std::borrow::Cow;

/// First letters of the months in English and German.
const MONTHS: [&str; 16] = [
    "jan", "feb", "mar", "mär", "apr", "may", "mai", "jun", "jul", "aug", "sep", "oct", "okt", "nov", "dec",
    "dez",
];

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

/// Returns whether a text looks like a number or a date that an import stores as text: with a currency, a
/// percent sign, or marks between groups of digits, with the day or the month first, with the name of a
/// month, or without a day.
pub fn has_unsupported_notation(text: &str) -> bool {
    let trimmed = text.trim_matches(|c: char| c.is_whitespace() || "€$£¥%-()".contains(c));
    // Texts that only have a plus sign are phone numbers.
    let number = if trimmed == text { text } else { trimmed.trim_start_matches('+') };
    let has_sign = trimmed != text && is_digits(number);
    has_sign || is_grouped_number(number) || is_other_date(text) || is_month(text) || has_month_name(text)
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns whether a text consists of groups of three digits, and at most one other group at each end.
fn is_grouped_number(number: &str) -> bool {
    let groups: Vec<&str> = number.split(is_mark).collect();
    let marks: Vec<char> = number.chars().filter(|c| is_mark(*c)).collect();
    let ([first, inner @ .., last], [other_marks @ .., last_mark]) = (groups.as_slice(), marks.as_slice())
    else {
        return false;
    };
    let has_fraction = ".,".contains(*last_mark) && !other_marks.contains(last_mark);
    groups.iter().all(|group| is_digits(group))
        && (*first == "0" || !first.starts_with('0'))
        && inner.iter().all(|group| group.len() == 3)
        && (has_fraction || last.len() == 3)
}

fn is_mark(c: char) -> bool {
    ".,'’\u{a0}\u{202f} ".contains(c)
}

/// Returns whether a text starts with a date such as `1/31/2026`, `31-01-2026`, `1.2.2026` or `2026/1/31`.
fn is_other_date(text: &str) -> bool {
    let date = text.split([' ', 'T']).next().unwrap_or_default();
    // `0000-00-00` is a missing value.
    let has_value = date.contains(|c: char| matches!(c, '1'..='9'));
    has_value
        && ['/', '-', '.'].into_iter().any(|mark| {
            let parts: Vec<&str> = date.split(mark).collect();
            let [first, second, last] = parts.as_slice() else { return false };
            let has_short_year = match mark {
                '/' => true,
                // `10.2.11` is usually a version, and `31.01.24` a date.
                '.' => first.len() == 2 && second.len() == 2 && *first <= "31" && *second <= "12",
                _ => false,
            };
            let has_last_year = last.len() == 4 || last.len() == 2 && has_short_year;
            // `2026.1.3` is usually a version.
            let has_first_year = first.len() == 4
                && is_up_to(second, 12)
                && is_up_to(last, 31)
                && (mark != '.' || second.len() == 2 && last.len() == 2);
            (has_first_year || first.len() <= 2 && second.len() <= 2 && has_last_year)
                && parts.iter().all(|part| is_digits(part))
        })
}

fn is_up_to(part: &str, max: u8) -> bool {
    part.parse().is_ok_and(|number: u8| number <= max)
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

/// Returns whether a text starts with a date such as `31-Jan-2026` or `Jan 31, 2026`.
fn has_month_name(text: &str) -> bool {
    let mut parts = text.split(|c: char| !c.is_alphanumeric()).filter(|part| !part.is_empty());
    let (Some(first), Some(second), Some(year)) = (parts.next(), parts.next(), parts.next()) else {
        return false;
    };
    is_digits(year)
        && matches!(year.len(), 2 | 4)
        && (is_day(first) && is_month_name(second) || is_day(second) && is_month_name(first))
}

fn is_day(part: &str) -> bool {
    part.len() <= 2 && is_digits(part)
}

fn is_month_name(part: &str) -> bool {
    let start: String = part.chars().take(3).flat_map(char::to_lowercase).collect();
    MONTHS.contains(&start.as_str())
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
    fn unsupported_notations_are_found() {
        for text in [
            "1,234.50",
            "1'234.50",
            "1’234",
            "1 234,5",
            "1\u{a0}234\u{a0}567,89",
            "12 %",
            "+5 %",
            "-€ 12.50",
            "$1,234",
            "1/31/2026",
            "31/01/26 08:00",
            "1.2.2026",
            "31-12-2026",
            "31.01.24",
            "2026/1/31",
            "2026-01-31 07:00 PM",
            "2026-01",
            "31-Jan-2026",
            "31-OCT-26 08:00",
            "Jan 31, 2026",
            "1. März 2026",
            "(12.50)",
        ] {
            assert!(has_unsupported_notation(text), "{text}");
        }
        for text in [
            "",
            "%",
            "a",
            "10.0.0.1",
            "1.2.3",
            "10.2.11",
            "10.20.11",
            "030 123456",
            "555 1234",
            "12-34",
            "1,2,3",
            "A 1.5",
            "2026-W01",
            "2026-13",
            "0000-00-00",
            "00.00.0000",
            "2026.1.3",
            "1234-56-78",
            "5 Jahre 20 Tage",
            "(030) 123456",
            "+49 301 234 567",
        ] {
            assert!(!has_unsupported_notation(text), "{text}");
        }
    }
}
