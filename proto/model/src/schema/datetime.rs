//! Datetimes in records and in the conditions of requests.
//!
//! A datetime is text in one of several forms ([`datetime_text_micros`]), a year or month (`2026`,
//! `2026-01`), or integer milliseconds since 1970. An integer of four digits is a year. As milliseconds, it
//! would be a time within the first ten seconds of 1970.
//!
//! In a record, a value without a time is the start of its day, month or year. In a condition, it covers the
//! whole period ([`datetime_period`]).

use std::ops::RangeInclusive;

use flotilla_meter as meter;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use time::util::days_in_year;

use crate::record::Value;

/// Integers that are years.
const YEARS: RangeInclusive<i64> = 1_000..=9_999;
/// Length of a year such as `2026`.
const YEAR_BYTES: usize = 4;
/// Length of a month such as `2026-01`.
const MONTH_BYTES: usize = 7;
/// Length of a date such as `2026-01-31`.
const DATE_BYTES: usize = 10;
/// Maximum length of a datetime that is not in RFC 3339 form.
const DATETIME_BYTES_MAX: usize = 64;
const DAY_MICROS: i64 = 86_400_000_000;
/// Milliseconds since 1970 at the start of the years 1971 and 10000.
const YEAR_1971_MILLIS: i64 = 31_536_000_000;
const YEAR_10000_MILLIS: i64 = 253_402_300_800_000;

/// Converts a datetime value to microseconds since 1970-01-01T00:00:00Z. Returns `None` for other values, and
/// if the result does not fit 64 bits.
pub fn datetime_micros(value: &Value) -> Option<i64> {
    match value {
        Value::Int(year) if YEARS.contains(year) => partial_date_micros(&year.to_string()),
        Value::Int(millis) => millis.checked_mul(1_000),
        Value::Text(text) => datetime_text_micros(text).or_else(|| partial_date_micros(text)),
        _ => None,
    }
}

/// Returns the first and the last microsecond that a datetime value covers in a condition. Without a time,
/// this is a whole day, month or year in UTC. Returns `None` in the same cases as [`datetime_micros`].
pub fn datetime_period(value: &Value) -> Option<RangeInclusive<i64>> {
    let first = datetime_micros(value)?;
    let date = OffsetDateTime::from_unix_timestamp(first.div_euclid(1_000_000)).ok();
    let days = match (value, date) {
        (Value::Int(year), Some(date)) if YEARS.contains(year) => days_in_year(date.year()),
        (Value::Text(text), Some(date)) => match text.len() {
            YEAR_BYTES => days_in_year(date.year()),
            MONTH_BYTES => date.month().length(date.year()).into(),
            DATE_BYTES => 1,
            _ => 0,
        },
        _ => 0,
    };
    let last = if days > 0 { first + i64::from(days) * DAY_MICROS - 1 } else { first };
    Some(first..=last)
}

/// Returns a description of the problem if an integer is probably not a number of milliseconds. Seconds,
/// microseconds and digits such as `20260131` are valid milliseconds, but mean another time.
pub fn implausible_millis(integer: i64) -> Option<&'static str> {
    if integer == 0 || YEARS.contains(&integer) {
        None
    } else if integer.unsigned_abs() < YEAR_1971_MILLIS as u64 {
        Some("is a time around 1970 in milliseconds")
    } else if integer >= YEAR_10000_MILLIS {
        Some("is a time after the year 9999 in milliseconds")
    } else {
        is_compact_time(integer)
            .then_some("looks like a date and a time, but integers are milliseconds since 1970")
    }
}

/// Returns whether the digits are a time between 1900 and 2099, such as `202601310800` or `20260131080000`.
fn is_compact_time(integer: i64) -> bool {
    let digits = match integer {
        190_000_000_000..210_000_000_000 => format!("{integer}00"),
        19_000_000_000_000..21_000_000_000_000 => integer.to_string(),
        _ => return false,
    };
    let [year, month, day, hour, minute, second] =
        [0..4, 4..6, 6..8, 8..10, 10..12, 12..14].map(|at| &digits[at]);
    datetime_text_micros(&format!("{year}-{month}-{day}T{hour}:{minute}:{second}Z")).is_some()
}

/// Parses a datetime to microseconds since 1970-01-01T00:00:00Z. Drops the digits after microseconds.
///
/// The text is RFC 3339, or one of the forms that pandas, polars, DuckDB and Spark write: `2026-01-31`, or a
/// date and a time, separated by `T` or a blank. Seconds and the zone are optional; without a zone, the time
/// is in UTC. The zone is `Z`, `UTC`, or an offset such as `+01:00`, `+0100` or `+01`. The date can also have
/// the form `2026/01/31`, or `31.01.2026`, which spreadsheets write in many European countries. Years and
/// months are not accepted, because other text looks like them, such as postal codes.
pub fn datetime_text_micros(text: &str) -> Option<i64> {
    i64::try_from(datetime_text_nanos(text)?.div_euclid(1_000)).ok()
}

fn datetime_text_nanos(text: &str) -> Option<i128> {
    meter::charge(100 + text.len());
    let parse = |text: &str| OffsetDateTime::parse(text, &Rfc3339).ok();
    Some(parse(text).or_else(|| parse(&complete_datetime(text)?))?.unix_timestamp_nanos())
}

/// Returns the notation of a [datetime](datetime_text_micros) that sorts by bytes: in UTC, without the zone,
/// and without the zeros at its end. Midnight is only a date.
pub fn sortable_datetime(text: &str) -> Option<String> {
    let nanos = datetime_text_nanos(text)?;
    let formatted;
    let mut utc = match text.as_bytes() {
        // The clients write this notation.
        [_, _, _, _, b'-', _, _, _, _, _, b'T', _, _, _, _, _, b':', .., b'0'..=b'9', b'Z'] => {
            text.trim_suffix('Z')
        }
        _ => {
            let time = OffsetDateTime::from_unix_timestamp_nanos(nanos).ok()?;
            let (hour, minute, second, fraction) = time.to_hms_nano();
            formatted = format!("{}T{hour:02}:{minute:02}:{second:02}.{fraction:09}", time.date());
            &formatted
        }
    };
    if utc.contains('.') {
        utc = utc.trim_end_matches('0').trim_suffix('.');
    }
    Some(utc.trim_suffix("T00:00:00").to_owned())
}

/// Like [`sortable_datetime`], but only for a text with a time, which it keeps at midnight.
pub fn sortable_instant(text: &str) -> Option<String> {
    let sortable = text.contains(':').then(|| sortable_datetime(text))??;
    Some(if sortable.contains('T') { sortable } else { sortable + "T00:00:00" })
}

/// Parses `2026` or `2026-01` to the start of the year or month.
fn partial_date_micros(text: &str) -> Option<i64> {
    let first_day = match text.len() {
        YEAR_BYTES => "-01-01",
        MONTH_BYTES => "-01",
        _ => return None,
    };
    datetime_text_micros(&format!("{text}{first_day}"))
}

/// Adds the parts to a date or datetime that RFC 3339 requires. Returns `None` for most other texts; the
/// caller parses the result.
fn complete_datetime(text: &str) -> Option<String> {
    if text.len() > DATETIME_BYTES_MAX {
        return None;
    }
    let (date, rest) = text.split_at_checked(DATE_BYTES)?;
    let date = match date.as_bytes() {
        [_, _, _, _, b'-', ..] => date.to_owned(),
        [_, _, _, _, b'/', _, _, b'/', ..] => date.replace('/', "-"),
        [_, _, b'.', _, _, b'.', ..] => {
            format!("{}-{}-{}", date.get(6..)?, date.get(3..5)?, date.get(..2)?)
        }
        _ => return None,
    };
    if rest.is_empty() {
        return Some(format!("{date}T00:00:00Z"));
    }
    let time = rest.strip_prefix(['T', 't', ' '])?;
    let clock_end = time.find(|char: char| !matches!(char, '0'..='9' | ':' | '.')).unwrap_or(time.len());
    let (clock, zone) = time.split_at(clock_end);
    let seconds = if clock.len() == "08:00".len() { ":00" } else { "" };
    let zone = match zone.strip_prefix(' ').filter(|zone| !zone.is_empty()).unwrap_or(zone) {
        "" | "Z" | "z" | "UTC" => "Z".to_owned(),
        offset => {
            let (hours, minutes) = offset.split_at_checked("+01".len())?;
            let minutes = if minutes.is_empty() { "00" } else { minutes.trim_prefix(':') };
            format!("{hours}:{minutes}")
        }
    };
    Some(format!("{date}T{clock}{seconds}{zone}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const DAY: i64 = 1_767_312_000_000_000;

    #[test]
    fn datetime_forms_of_files() {
        const TIME: i64 = DAY + (3 * 3_600 + 4 * 60 + 5) * 1_000_000;
        for (text, micros) in [
            ("2026-01-02", DAY),
            ("2026-01-02 03:04", TIME - 5_000_000),
            ("2026-01-02 03:04:05", TIME),
            ("2026-01-02T03:04:05", TIME),
            ("2026-01-02 03:04:05.123456", TIME + 123_456),
            ("2026-01-02T03:04:05.123456789", TIME + 123_456),
            ("2026-01-02 03:04:05.1", TIME + 100_000),
            ("2026-01-02 03:04:05Z", TIME),
            ("2026-01-02 03:04:05 UTC", TIME),
            ("2026-01-02 03:04:05.000001+00", TIME + 1),
            ("2026-01-02 04:34:05+01:30", TIME),
            ("2026-01-02T04:34:05.000001+0130", TIME + 1),
            ("2026-01-01 22:04:05 -0500", TIME),
            ("2026/01/02", DAY),
            ("2026/01/02 03:04:05", TIME),
            ("02.01.2026", DAY),
            ("02.01.2026 03:04:05", TIME),
        ] {
            assert_eq!(datetime_micros(&text.into()), Some(micros), "{text}");
        }
        for invalid in [
            "",
            "2026-02-30",
            "20260102",
            "2.1.2026",
            "2026/1/2",
            "2026/01-02",
            "02/01/2026",
            "01.13.2026",
            "02.01.26",
            "ä.01.2026",
            "2026-01-02 ",
            "2026-01-02T",
            "2026-01-02 3:04:05",
            "2026-01-02 24:00:00",
            "2026-01-02 03:04:05 ",
            "2026-01-02 03:04:05.",
            "2026-01-02 03:04:05 CET",
            "2026-01-02 03:04:05+1",
            "2026-01-02 03:04:05+01:",
            "2026-01-02 03:04:05+25",
            "2026-01-02 to 2026-01-03",
            "2026-01-0ä",
        ] {
            assert_eq!(datetime_micros(&invalid.into()), None, "{invalid}");
        }
    }

    #[test]
    fn years_and_months_are_datetimes() {
        const START: i64 = DAY - DAY_MICROS;
        for value in [Value::Int(2026), "2026".into(), "2026-01".into(), "2026-01-01".into()] {
            assert_eq!(datetime_micros(&value), Some(START), "{value:?}");
        }
        // Type inference must not take such text for a date.
        assert_eq!((datetime_text_micros("2026"), datetime_text_micros("2026-01")), (None, None));
        for millis in [-2_026, 0, 999, 10_000, 1_767_225_600_000] {
            assert_eq!(datetime_micros(&Value::Int(millis)), Some(millis * 1_000));
        }
        for invalid in ["26", "02026", "2026-13", "2026-1", "01.2026", "2026-", "202a", "ä26", "20-2026"] {
            assert_eq!(datetime_micros(&invalid.into()), None, "{invalid}");
        }
    }

    #[test]
    fn values_without_time_cover_their_period() {
        let period = |value: Value| datetime_period(&value).map(RangeInclusive::into_inner);
        let days = |value: Value| period(value).map(|(first, last)| (last + 1 - first) / DAY_MICROS);
        assert_eq!(period(2026.into()), period("2026".into()));
        assert_eq!(period("2026-01-02".into()), Some((DAY, DAY + DAY_MICROS - 1)));
        assert_eq!(period("02.01.2026".into()), Some((DAY, DAY + DAY_MICROS - 1)));
        for (value, expected) in [
            (Value::Int(2024), 366),
            (Value::Int(2100), 365),
            (Value::Int(9999), 365),
            ("0000".into(), 366),
            ("2024-02".into(), 29),
            ("2025-02".into(), 28),
            ("9999-12".into(), 31),
            ("2024-02-29".into(), 1),
        ] {
            assert_eq!(days(value.clone()), Some(expected), "{value:?}");
        }
        for value in ["2026-01-02 00:00", "2026-01-02T00:00:00Z"].map(Value::from) {
            assert_eq!(period(value), Some((DAY, DAY)));
        }
        assert_eq!(period((DAY / 1_000).into()), Some((DAY, DAY)));
        assert_eq!(
            period(9_000_000_000_000_000.into()),
            Some((9_000_000_000_000_000_000, 9_000_000_000_000_000_000))
        );
        assert_eq!((period("soon".into()), period(true.into())), (None, None));
    }

    #[test]
    fn other_units_are_implausible_milliseconds() {
        for millis in [0, 2026, 1_767_225_600_000, -1_000_000_000_000, 202_513_310_800] {
            assert_eq!(implausible_millis(millis), None, "{millis}");
        }
        for (integer, problem) in [
            (20_250_131, "around 1970"),
            (1_738_310_400, "around 1970"),
            (-45_000, "around 1970"),
            (202_501_310_800, "a date and a time"),
            (20_250_131_080_000, "a date and a time"),
            (1_738_310_400_000_000, "after the year 9999"),
        ] {
            assert!(implausible_millis(integer).is_some_and(|text| text.contains(problem)), "{integer}");
        }
    }

    proptest! {
        #[test]
        fn datetime_parser_never_panics(text in "[0-9]{4}(-[0-9ä]{2}){0,2}[T ]?[0-9:.ä +Z-]{0,20}") {
            let _ = datetime_period(&text.into());
        }
    }
}
