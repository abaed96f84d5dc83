//! Finds integers with more than 64 bits in a JSON text. The parser returns them as floats, without their
//! digits.

/// The least magnitude of the float of such an integer.
pub(super) const START: f64 = -(i64::MIN as f64);

/// Returns the first integer of valid JSON that neither has 64 bits nor denotes a float.
pub(super) fn find_rounded(json: &[u8]) -> Option<&str> {
    let mut is_in_string = false;
    let mut is_escaped = false;
    let numbers = json.split(move |byte| {
        is_in_string ^= *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        is_in_string || !(byte.is_ascii_digit() || b"+-.eE".contains(byte))
    });
    numbers.filter_map(|number| str::from_utf8(number).ok()).find(|number| is_rounded(number))
}

fn is_rounded(number: &str) -> bool {
    flotilla_meter::charge(10 + 10 * number.len());
    if number.contains(['.', 'e', 'E']) || number.parse::<i64>().is_ok() || number.parse::<u64>().is_ok() {
        return false;
    }
    // JavaScript and Go write floats below 1e21 without an exponent, with their shortest digits and zeros
    // after them.
    number.parse::<f64>().is_ok_and(|float| number != float.to_string() && number != format!("{float:.0}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rounded_integers_outside_of_strings_are_found() {
        let exact =
            r#"["\"18446744073709551617", "\\", true, 123456789012345680000, 18446744073709551616, 1e30"#;
        assert_eq!(find_rounded(format!("{exact}]").as_bytes()), None);
        for integer in ["18446744073709551617", "-9223372036854775809"] {
            assert_eq!(find_rounded(format!("{exact}, {integer}]").as_bytes()), Some(integer));
        }
    }
}
