//! Finds numbers with more digits than a record can store.
//!
//! A record stores integers of 64 bits, and other numbers as floats of 64 bits. A float keeps at least 15
//! digits. Its value is the shortest decimal that denotes it, in JSON as well as in sums. An amount of money
//! with more digits can thus change: `99999999999999.99` and `99999999999999.98` are the same float.
//!
//! Many numbers with more digits are not exact, because programs write floats with up to 17 digits, and
//! computed values such as averages with even more. These numbers have many decimal places, and the last of
//! them have no meaning.

/// Minimum number of digits that a float keeps.
const FLOAT_DIGITS: usize = 15;
/// Maximum number of decimal places of the exact value of a float.
const FLOAT_PLACES_MAX: usize = 1_074;
/// Maximum number of decimal places of an exact number, such as a price. Longer fractions are computed.
const EXACT_PLACES_MAX: usize = 4;
/// Number of decimal places of most amounts of money. Computed values keep them as well.
const MONEY_PLACES: usize = 2;

/// Returns whether a record would contain another number. Ignores changes after the second place of a
/// fraction with more than four places. `number` has a decimal point and no groups.
pub fn is_rounded(number: &str) -> bool {
    let (integer, fraction) = parts(number);
    let places = if fraction.len() > EXACT_PLACES_MAX { MONEY_PLACES } else { fraction.len() };
    // Programs write an exponent only for floats.
    if integer.len() + places <= FLOAT_DIGITS || number.contains(['e', 'E']) {
        return false;
    }
    let is_integer = number.parse::<i64>().is_ok() || number.parse::<u64>().is_ok();
    let Some(float) = number.parse::<f64>().ok().filter(|_| !is_integer) else { return false };
    // Some programs write more digits of a float than necessary, such as 18446744073709551616 for 2^64.
    let written_places = number.split_once('.').map_or(0, |(_, fraction)| fraction.len());
    let can_have_all_digits =
        (fraction.is_empty() || written_places > MONEY_PLACES) && written_places <= FLOAT_PLACES_MAX;
    !(parts(&float.to_string()) == (integer, fraction)
        || can_have_all_digits && parts(&format!("{float:.written_places$}")) == (integer, fraction))
}

/// Returns the digits before the decimal point, and those after it without zeros at the end.
fn parts(number: &str) -> (&str, &str) {
    let digits = number.trim_start_matches(['-', '+']);
    let (integer, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    (integer, fraction.trim_end_matches('0'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_numbers_are_found() {
        for number in [
            "99999999999999.99",
            "99999999999999.9900000000",
            "-12345678901234567.89",
            "9007199254740993.00",
            "150000000000000.09",
            "1234567890123.4567",
            "18446744073709551617",
            "12345678901234567.123456789",
        ] {
            assert!(is_rounded(number), "{number}");
        }
        assert!(is_rounded(&"123456789".repeat(20_000)));
        assert!(is_rounded(&format!("99999999999999.99{}", "0".repeat(100_000))));
    }

    #[test]
    fn unchanged_and_computed_numbers_are_accepted() {
        for number in [
            "1234567890123.41",
            "99999999999999.98",
            "9007199254740993",
            "18446744073709551615",
            "0.30000000000000004",
            "0.1234567890123456789",
            "3.6666666666666667",
            "333333333.33333333333333333333",
            "1.2345678901234567e+30",
            // More digits of a float than necessary.
            "1767225600123.4561",
            "2228056223631593.7500000000",
            "18446744073709551616",
            // A float as JavaScript writes it.
            "123456789012345680000",
        ] {
            assert!(!is_rounded(number), "{number}");
        }
    }
}
