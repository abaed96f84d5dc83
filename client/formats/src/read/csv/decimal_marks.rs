//! Selects the decimal mark of each column.
//!
//! Only columns that can contain numbers are evidence: a keyword such as `7,5` is not. In the ambiguous
//! number `1.500`, the point can be a decimal point or separate thousands. The other columns decide this if
//! they agree, and a note contains the number that the import reads.

use anyhow::bail;

use super::ColumnTypes;
use super::column_type::ColumnType;
use super::notation::{DecimalMark, with_decimal_point};
use super::type_counts::TypeCounts;

impl ColumnTypes {
    /// Returns the decimal mark of each column, and notes about ambiguous columns.
    ///
    /// # Errors
    /// Names an ambiguous column if the other columns do not decide how to read it.
    pub(super) fn decimal_marks(
        &self,
        names: &[String],
        counts: &[TypeCounts],
        delimiter: u8,
    ) -> anyhow::Result<(Vec<DecimalMark>, Vec<String>)> {
        if let Some(decimal) = self.decimal {
            let marks = names.iter().zip(counts).map(|(name, count)| column_mark(name, count, decimal));
            return Ok((marks.collect(), Vec::new()));
        }
        let numeric = names.iter().zip(counts).filter(|(name, _)| self.may_have_numbers(name));
        let has_comma = numeric.clone().any(|(_, count)| count.has_decimal_comma());
        let has_point = numeric.clone().any(|(_, count)| count.has_decimal_point());
        let file_mark = if has_comma { DecimalMark::Comma } else { DecimalMark::Point };
        let mut marks = Vec::with_capacity(counts.len());
        let mut notes = Vec::new();
        for (name, count) in names.iter().zip(counts) {
            let is_ambiguous = self.may_have_numbers(name) && !count.has_decimal_comma();
            let Some(number) = count.ambiguous_number().filter(|_| is_ambiguous) else {
                // Exports and most other programs write decimal points between tabs.
                let has_tabs = delimiter == b'\t' && count.has_decimal_point();
                let mark = if has_tabs { DecimalMark::Point } else { column_mark(name, count, file_mark) };
                marks.push(mark);
                continue;
            };
            let point = number.parse::<f64>()?.to_string();
            let comma = with_decimal_point(number).unwrap_or_default();
            let mark = match (has_comma, has_point) {
                _ if delimiter == b'\t' => DecimalMark::Point,
                (true, false) => DecimalMark::Comma,
                (false, true) => DecimalMark::Point,
                (has_both, _) => {
                    let reason = if has_both {
                        "the other columns have both decimal points and decimal commas"
                    } else {
                        "no other number in the file shows which"
                    };
                    bail!(
                        "column `{name}`: `{number}` can be {point} or {comma}, and {reason}; set `--decimal .` for {point}, \
                         or `--decimal ,` for {comma}"
                    )
                }
            };
            if has_comma || has_point && delimiter != b'\t' {
                notes.push(match mark {
                    DecimalMark::Point | DecimalMark::GroupedPoint => format!(
                        "column `{name}`: `{number}` is read as {point}; set `--decimal ,` if it is {comma}"
                    ),
                    DecimalMark::Comma => format!(
                        "column `{name}`: `{number}` is read as {comma}; set `--decimal .` if it is {point}"
                    ),
                });
            }
            marks.push(mark);
        }
        Ok((marks, notes))
    }

    fn may_have_numbers(&self, name: &str) -> bool {
        matches!(self.declared.get(name), None | Some(ColumnType::Integer | ColumnType::Float))
    }
}

/// Returns the decimal mark of a column in a file with the mark `decimal`. Coordinates often have decimal
/// points beside decimal commas.
fn column_mark(name: &str, count: &TypeCounts, decimal: DecimalMark) -> DecimalMark {
    let last = name.rsplit('.').next().unwrap_or_default();
    let is_coordinate = ["lat", "lon"].contains(&last);
    if is_coordinate && count.has_decimal_point() { DecimalMark::Point } else { decimal }
}
