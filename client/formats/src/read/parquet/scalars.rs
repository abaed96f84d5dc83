//! Converts narrow floats, decimals, UUIDs, dates and times, which records store as numbers or text.
//!
//! The packages for Python and TypeScript store the same values. `tests/packages/values.py` contains the
//! table that compares them.

use flotilla_model::record::Value;
use half::f16;
use parquet::data_type::Decimal;

use crate::json;
use flotilla_table::scalars::rfc3339_from_nanos;

/// Maximum number of digits of a decimal. Parquet files of common tools have at most 76.
const DIGITS_MAX: usize = 100;
const SECOND_NANOS: u64 = 1_000_000_000;
pub const DAY_NANOS: u64 = 86_400 * SECOND_NANOS;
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

/// Formats nanoseconds since 1970 as RFC 3339 text in UTC.
pub fn timestamp(nanos: i128) -> Result<Value, String> {
    let text = rfc3339_from_nanos(nanos).ok_or("a timestamp outside the years 0 to 9999")?;
    Ok(Value::Text(text))
}

/// Formats days since 1970, such as `2026-01-31`.
pub fn date(days: i32) -> Result<Value, String> {
    let midnight = rfc3339_from_nanos(i128::from(days) * i128::from(DAY_NANOS));
    let midnight = midnight.ok_or("a date outside the years 0 to 9999")?;
    Ok(midnight.trim_end_matches("T00:00:00Z").into())
}

/// Converts a decimal to an integer if its scale is 0, otherwise to a float.
///
/// # Errors
/// Returns an error if the number has more digits than the value can contain, instead of rounding it. Unlike
/// in text formats, this includes the last digits of long fractions, since the type of the column is exact.
pub fn decimal(decimal: &Decimal) -> Result<Value, String> {
    let scale = usize::try_from(decimal.scale()).ok().filter(|scale| *scale <= DIGITS_MAX);
    let scale = scale.ok_or_else(|| format!("a decimal with scale {}", decimal.scale()))?;
    let text = decimal_text(decimal.data(), scale)?;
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

/// Formats a big-endian integer in two's complement, divided by 10^`scale`, with all `scale` digits of the
/// fraction.
fn decimal_text(bytes: &[u8], scale: usize) -> Result<String, String> {
    let is_negative = bytes.first().is_some_and(|byte| byte & 0x80 != 0);
    let mut digits = vec![0_u8];
    // The magnitude of a negative number is its complement plus 1.
    for byte in bytes {
        let byte = if is_negative { !byte } else { *byte };
        multiply_add(&mut digits, 256, byte.into());
        if digits.len() > DIGITS_MAX {
            return Err(format!("a decimal with more than {DIGITS_MAX} digits"));
        }
    }
    if is_negative {
        multiply_add(&mut digits, 1, 1);
    }
    digits.resize(digits.len().max(scale + 1), 0);
    let mut text: String = digits.iter().rev().map(|digit| char::from(b'0' + digit)).collect();
    if scale > 0 {
        text.insert(text.len() - scale, '.');
    }
    Ok(if is_negative { format!("-{text}") } else { text })
}

/// Multiplies a number by `factor` and adds `addend`. The lowest decimal digit comes first.
fn multiply_add(digits: &mut Vec<u8>, factor: u32, addend: u32) {
    let mut carry = addend;
    for digit in digits.iter_mut() {
        carry += u32::from(*digit) * factor;
        *digit = (carry % 10) as u8;
        carry /= 10;
    }
    while carry > 0 {
        digits.push((carry % 10) as u8);
        carry /= 10;
    }
}

/// Formats the 16 bytes of a UUID.
pub fn uuid(bytes: &[u8]) -> Result<Value, String> {
    let uuid = uuid::Uuid::from_slice(bytes).map_err(|_| format!("a UUID of {} bytes", bytes.len()))?;
    Ok(Value::Text(uuid.to_string()))
}

/// Formats a time of day, such as `07:08:09` or `07:08:09.123456`.
pub fn time_of_day(nanos: Option<u64>) -> Result<Value, String> {
    let nanos = nanos.filter(|nanos| *nanos < DAY_NANOS).ok_or("a time of day outside 0 to 24 hours")?;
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
        let wide = |value: i128, scale| Decimal::from_bytes(value.to_be_bytes().to_vec().into(), 38, scale);
        for (number, expected) in [
            (Decimal::from_i32(123_456, 9, 2), Value::Float(1234.56)),
            (Decimal::from_i32(-5, 9, 2), Value::Float(-0.05)),
            (Decimal::from_i64(500, 18, 2), Value::Float(5.0)),
            (Decimal::from_i64(i64::MIN, 19, 0), Value::Int(i64::MIN)),
            (wide(0, 0), Value::Int(0)),
            (wide(100_000_000_000_000_000, 18), Value::Float(0.1)),
            (wide(-2_300_000_000_000_000_000, 18), Value::Float(-2.3)),
            (wide(-1_234_567_890_123_456, 3), Value::Float(-1_234_567_890_123.456)),
        ] {
            assert_eq!(decimal(&number), Ok(expected));
        }
        let error = decimal(&wide(12_345_678_901_234_567_891, 2)).unwrap_err();
        assert_eq!(error, "the decimal 123456789012345678.91 would be rounded; convert the column to text");
        assert!(decimal(&wide(15_000_000_000_000_009, 2)).unwrap_err().contains("150000000000000.09"));
        assert!(
            decimal(&wide(i128::MAX, 0)).unwrap_err().contains("170141183460469231731687303715884105727")
        );
        assert!(decimal(&wide(1, -2)).unwrap_err().contains("scale -2"));
        let long = Decimal::from_bytes(vec![0x7f; 1_000].into(), 38, 0);
        assert!(decimal(&long).unwrap_err().contains("more than 100 digits"));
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
            assert_eq!(time_of_day(Some(nanos)), Ok(text.into()));
        }
        assert!(time_of_day(Some(DAY_NANOS)).is_err() && time_of_day(None).is_err());
    }
}
