//! Formats the result of `flotilla aggregate` as CSV.

use super::result_cell::ResultCell;
use flotilla_formats::csv;

/// Returns the header and the rows.
pub(super) fn document(columns: &[String], rows: &[Vec<ResultCell>]) -> String {
    let header = csv::line(',', columns.iter().cloned().map(Some));
    rows.iter().fold(header, |text, row| text + &csv::line(',', row.iter().map(ResultCell::exact_text)))
}

/// Returns a note for each column with an estimate. A mark in the cell would turn the number into text for
/// other programs.
pub(super) fn estimate_notes(columns: &[String], rows: &[Vec<ResultCell>]) -> Vec<String> {
    let estimated = columns
        .iter()
        .enumerate()
        .filter(|(index, _)| rows.iter().any(|row| matches!(row.get(*index), Some(ResultCell::Estimate(_)))));
    estimated.map(|(_, name)| format!("the column {name} contains estimates")).collect()
}
