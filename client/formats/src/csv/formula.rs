//! Keeps spreadsheets from running a text as a formula: such a text gets an apostrophe as its first
//! character.
//!
//! A text that already looks escaped gets a further one, so the import restores every text.

/// The first characters of formulas, with their full-width forms.
const STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

/// Returns whether a text needs an apostrophe. The result does not depend on the apostrophes at its start.
pub fn needs_escape(text: &str) -> bool {
    let text = text.trim_start_matches('\'');
    let is_negative_number = || {
        let digits = text.strip_prefix('-').filter(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
        digits.is_some_and(|digits| digits.parse::<f64>().is_ok())
    };
    text.starts_with(['\t', '\r']) || text.trim_start().starts_with(STARTS) && !is_negative_number()
}

/// Returns whether a spreadsheet finds a formula in a text without quotes, if it expects another delimiter.
pub fn follows_delimiter(text: &str) -> bool {
    text.split([',', ';', '\t']).skip(1).any(needs_escape)
}

/// Removes the apostrophe of an escaped text.
pub fn restore(text: &mut String) {
    if text.starts_with('\'') && needs_escape(text) {
        text.remove(0);
    }
}
