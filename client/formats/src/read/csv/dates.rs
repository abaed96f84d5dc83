//! Converts the spellings of dates and times to ISO 8601.

use std::borrow::Cow;

use clap::ValueEnum;
use flotilla_model::schema::datetime_text_micros;

/// The months in English, German, French and Spanish. Three letters of a name suffice.
const MONTHS: [&str; 12] = [
    "january januar janvier enero",
    "february februar février febrero",
    "march märz mrz mars marzo",
    "april avril abril",
    "may mai mayo",
    "june juni juin junio",
    "july juli juillet julio",
    "august août agosto",
    "september septembre septiembre",
    "october oktober octobre octubre",
    "november novembre noviembre",
    "december dezember décembre diciembre",
];
/// A year with two digits belongs to the century that starts here.
const FIRST_SHORT_YEAR: u32 = 1950;
const BYTES_MAX: usize = 64;

/// The order in a date such as `2/3/2026`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum DateOrder {
    /// The day is first
    Dmy,
    /// The month is first
    Mdy,
}

/// Returns a date as `2026-01-31`, with a time as `2026-01-31T19:05:00`. Keeps fractions and zones.
pub fn to_iso(text: &str, order: DateOrder) -> Option<Cow<'_, str>> {
    if text.len() > BYTES_MAX {
        return None;
    }
    if let [_, _, _, _, b'-', _, _, b'-', _, _, time @ ..] = text.as_bytes()
        && matches!(time, [] | [b'T', _, _, b':', _, _, b':', ..])
    {
        return Some(text.into());
    }
    let hour = text.find(':').map(|colon| text[..colon].trim_end_matches(|c: char| c.is_ascii_digit()));
    let date = hour.unwrap_or(text);
    let (year, month, day) = date_parts(date.trim_end_matches([' ', ',', 'T']), order)?;
    let time = if hour.is_some() { iso_time(&text[date.len()..])? } else { String::new() };
    let iso = format!("{year:04}-{month:02}-{day:02}{time}");
    datetime_text_micros(&iso).map(|_| iso.into())
}

/// Returns whether a date states its century.
pub fn has_century(text: &str) -> bool {
    text.split(|c: char| !c.is_ascii_digit()).any(|digits| digits.len() == 4)
}

fn date_parts(date: &str, order: DateOrder) -> Option<(u32, u32, u32)> {
    let mut parts = date.split([' ', '/', '-', '.', ',']).filter(|part| !part.is_empty());
    let (Some(a), Some(b), Some(c), None) = (parts.next(), parts.next(), parts.next(), parts.next()) else {
        return None;
    };
    let mark = date.strip_prefix(a)?.chars().next()?;
    let (year, month, day) = match (month_of(a), month_of(b)) {
        (Some(month), _) => (c, month, b),
        (_, Some(month)) if a.len() == 4 => (a, month, c),
        (_, Some(month)) => (c, month, a),
        _ if matches!(mark, ' ' | ',') || date.matches(mark).count() != 2 => return None,
        // `2026.1.3` and `10.2.11` are usually versions, and `10-11-12` is a part number.
        _ if mark == '.' && date.len() < 10 && a.len() == 4 => return None,
        _ if a.len() == 4 => (a, number(b, 2)?, c),
        _ if c.len() == 2 && (mark == '-' || mark == '.' && date.len() < 8) => return None,
        _ if mark == '.' || order == DateOrder::Dmy => (c, number(b, 2)?, a),
        _ => (c, number(a, 2)?, b),
    };
    let year = match year.len() {
        2 => FIRST_SHORT_YEAR + (number(year, 2)? + 100 - FIRST_SHORT_YEAR % 100) % 100,
        4 => number(year, 4).filter(|year| *year >= 1000)?,
        _ => return None,
    };
    Some((year, month, number(day, 2)?))
}

fn iso_time(text: &str) -> Option<String> {
    let (hour, rest) = text.split_once(':')?;
    let (clock, rest) =
        rest.split_at(rest.find(|c| !matches!(c, '0'..='9' | ':' | '.')).unwrap_or(rest.len()));
    let (hour, zone) = match (number(hour, 2)?, rest.trim_start().split_at_checked(2)) {
        (hour @ 1..=12, Some(("AM" | "am", zone))) => (hour % 12, zone),
        (hour @ 1..=12, Some(("PM" | "pm", zone))) => (hour % 12 + 12, zone),
        (hour, _) => (hour, rest),
    };
    let seconds = if clock.contains(':') { "" } else { ":00" };
    Some(format!("T{hour:02}:{clock}{seconds}{}", zone.trim_start().replace("UTC", "Z")))
}

fn number(digits: &str, len_max: usize) -> Option<u32> {
    digits.parse().ok().filter(|_| digits.len() <= len_max && !digits.starts_with('+'))
}

fn month_of(name: &str) -> Option<u32> {
    let name = (name.len() >= 3 && name.starts_with(char::is_alphabetic)).then(|| name.to_lowercase())?;
    (1..).zip(MONTHS).find(|(_, names)| names.split(' ').any(|full| full.starts_with(&name))).map(|(n, _)| n)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_become_one_notation() {
        for (text, expected) in [
            ("1/31/2026", "2026-01-31"),
            ("31.01.26", "2026-01-31"),
            ("31.1.2026 8:05", "2026-01-31T08:05:00"),
            ("2026/1/31", "2026-01-31"),
            ("31-OCT-86", "1986-10-31"),
            ("Jan 31, 2026, 12:05 AM", "2026-01-31T00:05:00"),
            ("1/31/2026 12:05:09\u{202f}PM", "2026-01-31T12:05:09"),
            ("1. März 2026", "2026-03-01"),
            ("2026-01-31 19:05:00.25 +01:00", "2026-01-31T19:05:00.25+01:00"),
        ] {
            assert_eq!(to_iso(text, DateOrder::Mdy).as_deref(), Some(expected), "{text}");
        }
        assert_eq!(to_iso("2/3/2026", DateOrder::Dmy).as_deref(), Some("2026-03-02"));
        for text in
            ["31/1/2026", "2/30/2026", "10.2.11", "2026.1.3", "10-11-12", "1 2 2026", "Mark 1 2026", ":"]
        {
            assert_eq!(to_iso(text, DateOrder::Mdy), None, "{text}");
        }
    }
}
