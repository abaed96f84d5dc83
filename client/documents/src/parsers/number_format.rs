//! Displays the numbers of sheets and charts (ECMA-376, section 18.8.31).

use ssfmt::{DateSystem, FormatOptions};

/// A cell with this format displays nothing.
pub const HIDING_FORMAT: &str = ";;;";

/// Applies the format with this `code`, or else a built-in one. Those for dates depend on the reader's
/// region, so they follow ISO 8601.
pub fn display_number(number: f64, id: usize, code: Option<&str>, starts_in_1904: bool) -> String {
    let code = match (code, id) {
        (Some(code), _) if !code.starts_with("[$-F800]") => code,
        (Some(_), _) | (_, 14 | 27..=31 | 36 | 50..=58) => "yyyy-mm-dd",
        (_, 22) => "yyyy-mm-dd hh:mm",
        // The currency also depends on the region.
        (_, 5 | 6 | 41 | 42) => "#,##0",
        (_, 7 | 8 | 43 | 44) => "#,##0.00",
        (_, 32..=35) => "h:mm:ss",
        (_, 47) => "mm:ss.0",
        _ => ssfmt::format_code_from_id(id as u32).unwrap_or("General"),
    };
    let date_system = if starts_in_1904 { DateSystem::Date1904 } else { DateSystem::Date1900 };
    // Excel keeps 15 digits, so it rounds 2.675 up although the binary number is smaller.
    let rounded: f64 = format!("{number:.14e}").parse().unwrap_or(number);
    if code.eq_ignore_ascii_case("General") {
        return rounded.to_string();
    }
    // The library rounds the time to the displayed digits, but does not carry midnight into the date.
    let decimals = code
        .split_once("s.")
        .map_or(0, |(_, rest)| rest.chars().take(3).filter(|digit| *digit == '0').count());
    let steps = 86_400.0 * 10_f64.powi(decimals as i32);
    let is_midnight =
        (rounded.fract() * steps).round() == steps && code.contains(['h', 'H']) && code.contains(':');
    let rounded = if is_midnight { rounded.round() } else { rounded };
    // The library truncates an integer that a format such as `0,` divides, but rounds other numbers.
    let is_divided = code.split(',').skip(1).any(|rest| !rest.starts_with(['#', '0']));
    let is_exact = rounded.fract() == 0.0 && !is_divided || code.contains(".000000");
    let raised = if is_exact { rounded } else { rounded * (1.0 + 4.0 * f64::EPSILON) };
    let options = FormatOptions { date_system, ..FormatOptions::default() };
    ssfmt::format(raised, code, &options).unwrap_or_else(|_| rounded.to_string())
}
