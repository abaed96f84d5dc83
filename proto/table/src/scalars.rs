//! Converts narrow floats, decimals, UUIDs, dates and times, which records store as numbers or text.
//!
//! The packages for Python and TypeScript store the same values. `tests/packages/values.py` contains the
//! table that compares them.

use flotilla_model::record::Value;
use half::f16;
use time::OffsetDateTime;

use crate::json;

const SECOND_NANOS: i128 = 1_000_000_000;
const DAY_NANOS: i128 = 86_400 * SECOND_NANOS;
/// Number of digits that distinguish all 16-bit floats.
const F16_DIGITS: usize = 5;

/// Returns the shortest decimal that denotes `x`, so that 19.99 stays 19.99 instead of 19.989999771118164.
pub fn shortest_f32(x: f32) -> f64 {
    // Of two decimals at the same distance, `serde_json` selects the even one, as NumPy does. `format!` does
    // not.
    serde_json::to_string(&x).ok().and_then(|text| text.parse().ok()).unwrap_or_else(|| x.into())
}

/// Like [`shortest_f32`], for 16 bits.
pub fn shortest_f16(x: f16) -> f64 {
    let exact = x.to_f64();
    // Above a power of two, the floats are twice as far apart as below it. So the nearest decimal can denote
    // the previous float while a larger one denotes `x`.
    let larger = exact * (1.0 + f16::EPSILON.to_f64() / 8.0);
    (0..F16_DIGITS)
        .flat_map(|places| [format!("{exact:.places$e}"), format!("{larger:.places$e}")])
        .filter_map(|text| text.parse().ok())
        .find(|decimal| f16::from_f64(*decimal) == x)
        .unwrap_or(exact)
}

/// Formats nanoseconds since 1970 in UTC, with a fraction of 0, 3, 6 or 9 digits. Returns `None` outside the
/// years 0 to 9999, which RFC 3339 cannot represent.
pub fn rfc3339_from_nanos(nanos: i128) -> Option<String> {
    let datetime = OffsetDateTime::from_unix_timestamp_nanos(nanos).ok()?;
    if !(0..=9999).contains(&datetime.year()) {
        return None;
    }
    let (hour, minute, second, fraction) = datetime.to_hms_nano();
    let fraction = format!(".{fraction:09}");
    let fraction = fraction.trim_end_matches("000").trim_end_matches('.');
    Some(format!("{}T{hour:02}:{minute:02}:{second:02}{fraction}Z", datetime.date()))
}

/// Formats nanoseconds since 1970 as RFC 3339 text in UTC.
pub fn timestamp(nanos: i128) -> Result<Value, String> {
    let text = rfc3339_from_nanos(nanos).ok_or("a timestamp outside the years 0 to 9999")?;
    Ok(Value::Text(text))
}

/// Formats days since 1970, such as `2026-01-31`.
pub fn date(days: i64) -> Result<Value, String> {
    let midnight = rfc3339_from_nanos(i128::from(days) * DAY_NANOS);
    let midnight = midnight.ok_or("a date outside the years 0 to 9999")?;
    Ok(midnight.trim_end_matches("T00:00:00Z").into())
}

/// Converts the integer `digits`, divided by 10^`scale`, to an integer if the scale is at most 0, otherwise
/// to a float.
///
/// # Errors
/// Returns an error if the number has more digits than the value can contain, instead of rounding it. Unlike
/// in text formats, this includes the last digits of long fractions, since the type of the column is exact.
pub fn decimal(digits: &str, scale: i8) -> Result<Value, String> {
    let zeros =
        if scale < 0 && digits != "0" { "0".repeat(scale.unsigned_abs().into()) } else { String::new() };
    let scale = usize::try_from(scale).unwrap_or(0);
    let (sign, digits) = digits.split_at(digits.starts_with('-').into());
    let mut text = format!("{sign}{digits:0>width$}{zeros}", width = scale + 1);
    if scale > 0 {
        text.insert(text.len() - scale, '.');
    }
    let value = serde_json::from_str(&text).map(json::value_from).map_err(|error| error.to_string())?;
    let is_exact = match &value {
        Value::Float(float) => format!("{float:.scale$}") == text || padded(*float, scale) == text,
        value => value.integer().is_some_and(|integer| integer.to_string() == text),
    };
    if is_exact && !json::is_rounded(&text) {
        Ok(value)
    } else {
        Err(format!("the decimal {text} would be rounded; convert the column to text"))
    }
}

/// Formats a float with as few digits as distinguish it from others, and adds zeros up to `scale` digits of
/// the fraction.
fn padded(float: f64, scale: usize) -> String {
    let shortest = float.to_string();
    let (integer, fraction) = shortest.split_once('.').unwrap_or((shortest.as_str(), ""));
    format!("{integer}.{fraction:0<scale$}")
}

/// Formats the 16 bytes of a UUID.
pub fn uuid(bytes: &[u8]) -> Result<Value, String> {
    let uuid = uuid::Uuid::from_slice(bytes).map_err(|_| format!("a UUID of {} bytes", bytes.len()))?;
    Ok(Value::Text(uuid.to_string()))
}

/// Formats a time of day, such as `07:08:09` or `07:08:09.123456`.
pub fn time_of_day(nanos: i128) -> Result<Value, String> {
    let nanos = Some(nanos)
        .filter(|nanos| (0..DAY_NANOS).contains(nanos))
        .ok_or("a time of day outside 0 to 24 hours")?;
    let seconds = nanos / SECOND_NANOS;
    let fraction = nanos % SECOND_NANOS;
    let hour = seconds / 3_600;
    let minute = seconds / 60 % 60;
    let second = seconds % 60;
    let fraction = if fraction == 0 { String::new() } else { format!(".{fraction:09}") };
    Ok(Value::Text(format!("{hour:02}:{minute:02}:{second:02}{}", fraction.trim_end_matches('0'))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimals_are_exact_or_rejected() {
        for (digits, scale, expected) in [
            ("123456", 2, Value::Float(1234.56)),
            ("-5", 2, Value::Float(-0.05)),
            ("500", 2, Value::Float(5.0)),
            ("-9223372036854775808", 0, Value::Int(i64::MIN)),
            ("0", -2, Value::Int(0)),
            ("-7", -2, Value::Int(-700)),
            ("100000000000000000", 18, Value::Float(0.1)),
            ("-2300000000000000000", 18, Value::Float(-2.3)),
            ("-1234567890123456", 3, Value::Float(-1_234_567_890_123.456)),
        ] {
            assert_eq!(decimal(digits, scale), Ok(expected));
        }
        let error = decimal("12345678901234567891", 2).unwrap_err();
        assert_eq!(error, "the decimal 123456789012345678.91 would be rounded; convert the column to text");
        assert!(decimal("15000000000000009", 2).unwrap_err().contains("150000000000000.09"));
        assert!(decimal(&i128::MAX.to_string(), 0).unwrap_err().contains(&i128::MAX.to_string()));
    }

    #[test]
    fn uuids_and_times_are_text() {
        let bytes: Vec<u8> = (0..16).collect();
        assert_eq!(uuid(&bytes), Ok("00010203-0405-0607-0809-0a0b0c0d0e0f".into()));
        assert!(uuid(&bytes[1..]).is_err());
        for (nanos, text) in [
            (0, "00:00:00"),
            (25_689 * SECOND_NANOS, "07:08:09"),
            (25_689 * SECOND_NANOS + 120_000_000, "07:08:09.12"),
            (DAY_NANOS - 1, "23:59:59.999999999"),
        ] {
            assert_eq!(time_of_day(nanos), Ok(text.into()));
        }
        assert!(time_of_day(DAY_NANOS).is_err() && time_of_day(-1).is_err());
    }
}
