//! Formats the result of `flotilla aggregate` as CSV.

use super::result_cell::ResultCell;
use flotilla_formats::csv::CsvWriter;

/// Returns the header and the rows.
pub(super) fn document(writer: CsvWriter, columns: &[String], rows: &[Vec<ResultCell>]) -> String {
    let header = writer.header(columns, |_| false);
    rows.iter().fold(header, |text, row| text + &writer.row(row.iter().map(ResultCell::exact_text)))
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
