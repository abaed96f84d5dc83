//! Selects the decimal mark of each column.
//!
//! Only columns that can contain numbers are evidence: a keyword such as `7,5` is not. In the ambiguous
//! numbers `1.500` and `1,500`, the mark can precede the fraction or separate thousands. The other columns
//! decide this if they agree, and a note contains the number that the import reads.

use anyhow::bail;

use super::ColumnTypes;
use super::column_type::ColumnType;
use super::notation::DecimalMark;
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
        if let Some(decimal) = self.form.decimal {
            let mark = |(name, count): (&String, &TypeCounts)| match count.has_plain_cells && self.is_sheet {
                true => DecimalMark::Point,
                false => column_mark(name, count, decimal),
            };
            return Ok((names.iter().zip(counts).map(mark).collect(), Vec::new()));
        }
        let is_default = b",\t".contains(&delimiter);
        if self.is_sheet || self.is_export && is_default {
            return Ok((vec![DecimalMark::Point; counts.len()], Vec::new()));
        }
        let numeric = names.iter().zip(counts).filter(|(name, _)| self.may_have_numbers(name));
        let has_point = numeric.clone().any(|(_, count)| count.has_decimal_point());
        // Between commas, a quoted `1,22` can also be a list.
        let has_comma =
            numeric.clone().any(|(_, count)| count.has_decimal_comma()) && !(has_point && delimiter == b',');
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
            let [point, comma] = [DecimalMark::GroupedPoint, DecimalMark::Comma].map(|mark| {
                mark.normalized(number).and_then(|number| number.parse::<f64>().ok()).unwrap_or_default()
            });
            // Files with commas between their cells rarely have decimal commas.
            let is_english = delimiter == b',' && (number.contains(',') || !count.looks_grouped());
            let mark = match (has_comma, has_point) {
                (true, false) => DecimalMark::Comma,
                (false, _) if is_english || has_point => DecimalMark::GroupedPoint,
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
            if has_comma || !is_default || number.contains(',') || count.looks_grouped() {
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
