//! Sizes in the notation of Kubernetes, such as `100Gi`.

const BINARY_UNITS: [(&str, u64); 6] =
    [("Ei", 1 << 60), ("Pi", 1 << 50), ("Ti", 1 << 40), ("Gi", 1 << 30), ("Mi", 1 << 20), ("Ki", 1 << 10)];
const DECIMAL_UNITS: [(&str, f64); 7] =
    [("m", 1e-3), ("k", 1e3), ("M", 1e6), ("G", 1e9), ("T", 1e12), ("P", 1e15), ("E", 1e18)];

/// Returns the number of bytes, rounded up, or `None` if the text has another format.
pub fn parse_bytes(text: &str) -> Option<u64> {
    let mut units = BINARY_UNITS.into_iter().map(|(unit, bytes)| (unit, bytes as f64)).chain(DECIMAL_UNITS);
    let (number, factor) =
        units.find_map(|(unit, factor)| Some((text.strip_suffix(unit)?, factor))).unwrap_or((text, 1.0));
    let bytes = number.parse::<f64>().ok()? * factor;
    (0.0..u64::MAX as f64).contains(&bytes).then(|| bytes.ceil() as u64)
}

/// Uses the largest unit that needs no fraction.
pub(super) fn format_bytes(bytes: u64) -> String {
    let (unit, size) =
        BINARY_UNITS.into_iter().find(|(_, size)| bytes.is_multiple_of(*size)).unwrap_or(("", 1));
    format!("{}{unit}", bytes / size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_parsed_and_formatted() {
        for (text, bytes) in [("100Gi", 100 << 30), ("1536Mi", 3 << 29), ("1000", 1_000)] {
            assert_eq!(parse_bytes(text), Some(bytes));
            assert_eq!(format_bytes(bytes), text);
        }
        for (text, bytes) in [("1.5Gi", 3 << 29), ("2G", 2_000_000_000), ("1e3", 1_000), ("1500m", 2)] {
            assert_eq!(parse_bytes(text), Some(bytes), "{text}");
        }
        for text in ["", "Gi", "-1Gi", "10GB", "NaN", "99Ei"] {
            assert_eq!(parse_bytes(text), None, "{text}");
        }
    }
}
