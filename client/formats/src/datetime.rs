//! Formats timestamps as RFC 3339 text, the format used in payloads, and parses durations from the command
//! line.

use std::time::Duration;

use flotilla_model::limits::TTL_MS_MAX;
use flotilla_table::scalars::rfc3339_from_nanos;

/// Formats microseconds since 1970 in UTC, such as `2026-01-31T07:08:09Z`, with a fraction if it is not 0.
/// Returns `None` outside the years 0 to 9999, which RFC 3339 cannot represent.
pub fn rfc3339(micros: i64) -> Option<String> {
    rfc3339_from_nanos(i128::from(micros) * 1_000)
}

/// Parses a duration: an integer and a unit `s`, `m`, `h`, `d` or `w`. Can be used as clap value parser.
pub fn span(word: &str) -> Result<Duration, String> {
    let units = [('s', 1), ('m', 60), ('h', 3_600), ('d', 86_400), ('w', 604_800)];
    let unit = units.iter().find(|(unit, _)| word.ends_with(*unit));
    let number =
        unit.and_then(|(unit, _)| word.strip_suffix(*unit)).and_then(|digits| digits.parse::<u64>().ok());
    let (Some((_, seconds)), Some(number)) = (unit, number) else {
        return Err(format!("`{word}` is not a duration; use an integer with s, m, h, d or w, such as 30d"));
    };
    let span = number.checked_mul(*seconds).filter(|span| (1..=TTL_MS_MAX / 1_000).contains(span));
    span.map(Duration::from_secs)
        .ok_or_else(|| format!("`{word}` must be 1s to {}d", TTL_MS_MAX / 86_400_000))
}

#[cfg(test)]
mod tests {
    use flotilla_model::record::Value;
    use flotilla_model::schema::datetime_micros;

    use super::*;

    const SECOND: i64 = 1_000_000;
    const DAY: i64 = 86_400 * SECOND;

    #[test]
    fn known_timestamps_are_formatted() {
        for (micros, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (-1, "1969-12-31T23:59:59.999999Z"),
            (951_782_400 * SECOND, "2000-02-29T00:00:00Z"),
            (1_767_225_599_500_000, "2025-12-31T23:59:59.500Z"),
        ] {
            assert_eq!(rfc3339(micros).as_deref(), Some(text));
        }
        assert_eq!(rfc3339(i64::MAX), None);
        assert_eq!(rfc3339(i64::MIN), None);
    }

    #[test]
    fn durations_are_parsed() {
        for (word, seconds) in
            [("45s", 45), ("90m", 5_400), ("12h", 43_200), ("30d", 2_592_000), ("2w", 1_209_600)]
        {
            assert_eq!(span(word), Ok(Duration::from_secs(seconds)));
        }
        for word in ["", "30", "d", "-1d", "1.5h", "0s", "1 d", "5é", "36526d", "99999999999999999999w"] {
            assert!(span(word).is_err(), "{word}");
        }
    }

    #[test]
    fn formatted_timestamps_are_valid_datetimes() {
        for step in -700..700 {
            let micros = step * 31 * DAY + step * 1_234_567;
            let text = rfc3339(micros).unwrap();
            assert_eq!(datetime_micros(&Value::Text(text)), Some(micros));
        }
    }
}
