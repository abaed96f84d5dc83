//! Reads records from CSV. Each row below the column names is a record ([`rows`]).
//!
//! A column name is a field path: `owner.team` is the field `team` in the map `owner`. If there is also a
//! column `owner`, `owner.team` is a field with this name instead. Empty cells are omitted, except that a
//! quoted empty cell (`""`) in a text column is empty text. In an exported file, a name in quotes marks a
//! text column. Otherwise, quotes do not affect the type.
//!
//! **Each column has one type.** If the collection declares the field, this is the declared type. Otherwise
//! it is the type that fits all cells of the column: integer, float, boolean (`true` and `false` in any
//! case), datetime or text. Numbers with leading zeros, integers with a plus sign, and integers beyond 64
//! bits are text: they are usually part, house or phone numbers, and a conversion would change them. A cell
//! that does not fit its column makes the row invalid, and so does a number with leading zeros if the
//! collection declares a number. Among numbers, booleans and datetimes, words such as `NA` and `-` are
//! missing values ([`MissingWords`]).
//!
//! **Keys** equal the value of their field. In a text column, words such as `NA` are missing keys if one of
//! them occurs several times. A single one can be a key, such as the country code of Namibia.
//!
//! [`ColumnTypes::notes`] names text columns that look like numbers or dates, and numbers that lose digits
//! ([`column_notes`]).
//!
//! **Datetimes** are text in payloads, in the notation of ISO 8601 ([`dates`]). A quoted empty cell among
//! them is a missing value.
//!
//! **Numbers** have a decimal point or a decimal comma ([`notation`]). If `1.500` could be both 1.5 and 1500,
//! the other columns decide it ([`decimal_marks`]); otherwise the file is rejected.
//!
//! **Lists** are JSON, as in exported files. Cells of number and boolean columns may contain lists. Plain
//! text may also start with a bracket, so a text column is parsed as lists only if all its cells are lists;
//! if the collection declares it as text, only if all are lists of text. In a file that starts with the key
//! column of an export, a column can also contain both text and lists of text.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use anyhow::{bail, ensure};
use flotilla_model::record::{Key, Payload, Value};
use flotilla_model::schema::FieldType;
use itertools::Itertools as _;

use super::encoding::Input;
use super::field_paths::{column_path, insert_at_path, without_final_dots};
use super::row::{InvalidRow, RowResult};
pub use crate::csv::EXPORTED_KEY;
use crate::csv::{Cell, CsvRowError};
use crate::json;
use crate::text_width::truncate;

mod column_notes;
mod column_type;
mod dates;
mod decimal_marks;
mod delimiter;
mod header;
mod notation;
mod rows;
mod type_counts;

pub use column_type::is_certain_text;
use column_type::{ColumnType, MissingWords, Notation};
pub use dates::{DateOrder, to_iso};
pub use delimiter::{delimiter_beside, delimiter_name, detect_delimiter};
pub use header::can_mark_as_text;
use header::header;
pub use notation::{DecimalMark, decimal_mark};
pub use rows::CsvOptions;
use rows::{Row, Rows};
use type_counts::TypeCounts;

/// Maximum size of the rows buffered to infer column types from standard input.
const SAMPLE_BYTES: usize = 32 << 20;
/// Maximum number of characters of an invalid cell in error messages.
const SHOWN_CHARS_MAX: usize = 64;
/// Start of the names of the columns with vectors in exported files.
pub const VECTOR_PREFIX: &str = "vector:";

/// Column types: declared ones by name, and inferred ones in header order.
#[derive(Clone, Debug, Default)]
pub struct ColumnTypes {
    declared: BTreeMap<String, ColumnType>,
    inferred: Vec<InferredColumn>,
    form: CsvOptions,
    missing: MissingWords,
    /// Whether the file is a converted sheet, in which exactly the texts have quotes.
    pub is_sheet: bool,
    is_export: bool,
    /// The inferred types of the columns with values, by name.
    found: BTreeMap<String, ColumnType>,
    /// Describes changed names, columns with ambiguous numbers, and text columns that look like numbers or
    /// dates.
    pub notes: Vec<String>,
}

/// The properties of a column that fit its cells.
#[derive(Clone, Copy, Debug)]
struct InferredColumn {
    kind: ColumnType,
    notation: Notation,
    /// Whether a sheet stores all numbers of the column as text.
    has_numbers_as_text: bool,
    /// Whether a word such as `NA` occurs several times.
    repeats_missing_word: bool,
}

/// A column with its field path and type.
#[derive(Debug)]
struct CsvColumn {
    name: String,
    steps: Vec<String>,
    kind: ColumnType,
    notation: Notation,
    repeats_missing_word: bool,
}

/// Streaming CSV reader.
pub struct CsvRecordReader {
    rows: Rows,
    columns: Vec<CsvColumn>,
    /// Rows buffered for type inference.
    buffered: VecDeque<Row>,
    /// The line number at which the last row started.
    pub line: u64,
    /// Index of the column that contains the keys.
    key_column: Option<usize>,
    /// The key of the last row; `None` if it is missing or no column contains the keys.
    pub key: Option<Key>,
    missing: MissingWords,
    /// Whether no earlier pass has read the whole input.
    is_sampled: bool,
    /// The notes about the columns, see [`ColumnTypes::notes`].
    pub notes: Vec<String>,
}

impl ColumnTypes {
    /// Uses the types declared by the collection, and the options of the user.
    pub fn new(fields: &BTreeMap<String, FieldType>, form: &CsvOptions) -> ColumnTypes {
        let declared = fields.iter().map(|(path, field_type)| (path.clone(), declared_type(field_type)));
        let missing = MissingWords::new(form.missing.clone());
        ColumnTypes { declared: declared.collect(), form: form.clone(), missing, ..ColumnTypes::default() }
    }

    /// Returns the rows below the column names, and these names.
    fn open(&mut self, input: Input, delimiter: u8) -> anyhow::Result<(Rows, Vec<String>)> {
        let (mut rows, cells, line) = Rows::open(input, delimiter, &self.form)?;
        let names = header(&mut rows, &cells, line, &mut self.declared)?;
        self.is_export = rows.is_export;
        Ok((rows, names))
    }

    /// Selects text for the undeclared columns whose types differ between files, as if the files were one.
    /// Returns their names.
    pub fn unify(files: &mut [&mut ColumnTypes]) -> BTreeSet<String> {
        let mut first_types = BTreeMap::new();
        let mut texts = BTreeSet::new();
        for file in files.iter() {
            for (name, kind) in file.found.iter().filter(|(name, _)| !file.declared.contains_key(*name)) {
                let family = match kind {
                    ColumnType::Integer => ColumnType::Float,
                    // Other columns can contain lists too.
                    ColumnType::Lists | ColumnType::TextLists => continue,
                    other => *other,
                };
                if *first_types.entry(name).or_insert(family) != family {
                    texts.insert(name.clone());
                }
            }
        }
        for file in files {
            file.declared.extend(texts.iter().map(|name| (name.clone(), ColumnType::Text)));
        }
        texts
    }

    /// Returns whether numbers of the file have a decimal comma.
    pub fn has_decimal_comma(&self) -> bool {
        self.inferred.iter().any(|column| column.notation.decimal == DecimalMark::Comma)
    }

    /// Reads all rows to infer the column types. Returns the number of rows, including invalid ones.
    pub fn infer(&mut self, input: Input, delimiter: u8) -> anyhow::Result<u64> {
        let (mut reader, names) = self.open(input, delimiter)?;
        let mut counts = vec![TypeCounts::default(); names.len()];
        let mut rows = 0;
        while let Some(row) = reader.next_row()? {
            rows += 1;
            count_types(&mut counts, &row, &self.missing);
        }
        self.notes = reader.notes;
        self.set_inferred(&names, &counts, delimiter)?;
        Ok(rows)
    }

    fn set_inferred(&mut self, names: &[String], counts: &[TypeCounts], delimiter: u8) -> anyhow::Result<()> {
        for (index, (name, count)) in names.iter().zip(counts).enumerate() {
            let advice = match index {
                0 => "add one, or write the file without an index (`index=False` in pandas)",
                _ => "add one, or set --header-line to the line with the names",
            };
            ensure!(
                !name.is_empty() || !count.has_values(),
                "column {} has values, but no name in the header; {advice}",
                index + 1
            );
        }
        let (marks, mark_notes) = self.decimal_marks(names, counts, delimiter)?;
        let mut inferred = Vec::new();
        for ((name, count), mark) in names.iter().zip(counts).zip(marks) {
            let (kind, decimal) = count.kind(mark);
            let date_order = self.date_order(name, count, kind, counts)?;
            let has_numbers_as_text = self.is_sheet
                && self.form.decimal.is_none()
                && !count.has_plain_cells
                && matches!(kind, ColumnType::Integer | ColumnType::Float);
            inferred.push(InferredColumn {
                kind: if has_numbers_as_text { ColumnType::Text } else { kind },
                notation: Notation {
                    decimal,
                    date_order,
                    has_mixed_units: count.has_mixed_units(),
                    is_export: self.is_export,
                },
                has_numbers_as_text,
                repeats_missing_word: count.repeats_missing_word,
            });
        }
        self.inferred = inferred;
        let columns =
            names.iter().zip(counts).zip(&self.inferred).filter(|((_, count), _)| count.has_cells());
        self.found = columns.map(|((name, _), column)| (name.clone(), column.kind)).collect();
        let column_notes = self.column_notes(names, counts);
        self.notes.extend(mark_notes.into_iter().chain(column_notes));
        Ok(())
    }

    /// Returns the order of a column's dates. If they do not prove one, the other columns can.
    fn date_order(
        &self,
        name: &str,
        count: &TypeCounts,
        kind: ColumnType,
        all: &[TypeCounts],
    ) -> anyhow::Result<Option<DateOrder>> {
        if !matches!(
            self.declared.get(name).unwrap_or(&kind),
            ColumnType::Datetime | ColumnType::DatetimeText
        ) {
            return Ok(None);
        }
        let others = all.iter().filter(|other| other.prevailing() == Some(ColumnType::DatetimeText));
        let order = count.date_order().or(self.form.date_order);
        let order = order.or_else(|| others.filter_map(TypeCounts::date_order).all_equal_value().ok());
        match (&count.ambiguous_date, order) {
            (Some(date), None) => bail!(
                "column `{name}`: no date shows the order of `{date}`; set `--date-order dmy` if the day is first, or \
                 `--date-order mdy` if the month is"
            ),
            (Some(date), _) if self.form.date_order.is_some_and(|set| Some(set) != order) => {
                bail!("column `{name}`: other dates contradict --date-order for `{date}`; remove the option")
            }
            _ => Ok(order),
        }
    }
}

fn declared_type(field_type: &FieldType) -> ColumnType {
    match field_type {
        FieldType::Integer => ColumnType::Integer,
        FieldType::Float => ColumnType::Float,
        FieldType::Bool => ColumnType::Bool,
        FieldType::Datetime => ColumnType::Datetime,
        FieldType::Geo => ColumnType::Point,
        FieldType::Keyword | FieldType::Text(_) | FieldType::Uuid => ColumnType::Text,
    }
}

fn count_types(counts: &mut [TypeCounts], row: &Row, missing: &MissingWords) {
    let cells = row.cells.as_deref().ok().filter(|cells| cells.len() == counts.len());
    for (count, cell) in counts.iter_mut().zip(cells.unwrap_or_default()) {
        count.has_plain_cells |= !cell.is_quoted && !cell.text.is_empty();
        count.add(&cell.text, missing);
    }
}

impl CsvRecordReader {
    /// Opens an input and reads its header. If `sample` is above 0, infers the column types from that many
    /// rows instead of `kinds`.
    ///
    /// # Errors
    /// Returns read errors, and an error if the header is invalid.
    pub fn open(input: Input, delimiter: u8, mut kinds: ColumnTypes, sample: usize) -> anyhow::Result<Self> {
        let (rows, names) = kinds.open(input, delimiter)?;
        let mut csv = CsvRecordReader {
            rows,
            columns: Vec::new(),
            buffered: VecDeque::new(),
            line: 0,
            key_column: None,
            key: None,
            missing: kinds.missing.clone(),
            is_sampled: sample > 0,
            notes: Vec::new(),
        };
        if sample > 0 {
            let counts = csv.sample(names.len(), sample)?;
            kinds.notes = std::mem::take(&mut csv.rows.notes);
            kinds.set_inferred(&names, &counts, delimiter)?;
        }
        let ColumnTypes { declared, inferred, notes, .. } = kinds;
        csv.notes = notes;
        ensure!(inferred.len() == names.len(), "the header changed during the import");
        let all_names: BTreeSet<String> = names.iter().cloned().collect();
        let columns = names.into_iter().zip(inferred).map(|(name, inferred)| CsvColumn {
            steps: column_path(&name, |parent| all_names.contains(parent)),
            kind: match declared.get(&name) {
                None => inferred.kind,
                Some(ColumnType::Text) if inferred.kind == ColumnType::TextLists => inferred.kind,
                Some(declared) => *declared,
            },
            notation: inferred.notation,
            repeats_missing_word: inferred.repeats_missing_word,
            name,
        });
        csv.columns = columns.collect();
        Ok(csv)
    }

    fn sample(&mut self, columns: usize, rows: usize) -> anyhow::Result<Vec<TypeCounts>> {
        let mut counts = vec![TypeCounts::default(); columns];
        let mut bytes = 0;
        while self.buffered.len() < rows && bytes < SAMPLE_BYTES {
            let Some(row) = self.rows.next_row()? else { break };
            count_types(&mut counts, &row, &self.missing);
            bytes += 2 * row.text.len() + columns * size_of::<Cell>();
            self.buffered.push_back(row);
        }
        Ok(counts)
    }

    /// Returns whether numbers have a decimal comma.
    pub fn has_decimal_comma(&self) -> bool {
        self.columns.iter().any(|column| column.notation.decimal == DecimalMark::Comma)
    }

    /// Returns the next row, or `None` at the end.
    pub fn next_row(&mut self) -> anyhow::Result<Option<RowResult>> {
        let row = if self.buffered.is_empty() { self.rows.next_row()? } else { self.buffered.pop_front() };
        let Some(Row { line, cells, text }) = row else {
            for note in self.rows.notes.drain(..).filter(|_| self.is_sampled) {
                eprintln!("{note}");
            }
            return Ok(None);
        };
        self.line = line;
        self.key = self
            .key_column
            .and_then(|index| self.columns.get(index)?.key(cells.as_ref().ok()?.get(index)?, &self.missing));
        let payload = cells.map_err(|CsvRowError(reason)| reason).and_then(|cells| self.payload(&cells));
        // Lists can contain maps.
        let payload = payload.and_then(without_final_dots);
        Ok(Some(payload.map_err(|reason| InvalidRow::new(reason, &text))))
    }

    /// Returns the names of the columns, in the order of the file.
    pub fn column_names(&self) -> Vec<String> {
        self.columns.iter().map(|column| column.name.clone()).collect()
    }

    /// Reads the record keys from the first column with this name, if there is one.
    pub fn set_key_column(&mut self, name: &str) {
        self.key_column = self.columns.iter().position(|column| column.name == name);
    }

    /// Returns whether the first column has the name of the keys in exported files.
    pub fn starts_with_exported_key(&self) -> bool {
        self.columns.first().is_some_and(|column| column.name == EXPORTED_KEY)
    }

    /// Returns the columns with vectors if the file has the columns of an export. Such a file contains the
    /// keys in [`EXPORTED_KEY`].
    pub fn exported_vectors(&self) -> Vec<&str> {
        let names = self.columns.iter().map(|column| column.name.as_str());
        let is_export = names.clone().any(|name| name == EXPORTED_KEY);
        names.filter(|name| is_export && name.starts_with(VECTOR_PREFIX)).collect()
    }

    /// Returns the list in a text column of an export, if the cell has exactly the form in which exports
    /// write lists of text.
    fn exported_list(&self, index: usize, cell: &Cell) -> Option<Value> {
        let is_text = index > 0 && self.columns.get(index)?.kind == ColumnType::Text;
        if !is_text || !cell.text.starts_with('[') || !self.starts_with_exported_key() {
            return None;
        }
        let list = serde_json::Value::from(serde_json::from_str::<Vec<Option<String>>>(&cell.text).ok()?);
        let written = list.to_string();
        (written == cell.text).then(|| json::value_from(list))
    }

    /// Converts the cells of a row. Returns the reason if the row is invalid.
    fn payload(&self, cells: &[Cell]) -> Result<Payload, String> {
        if cells.len() != self.columns.len() {
            let has_quoted_tab = cells.iter().any(|cell| cell.is_quoted && cell.text.contains('\t'));
            let advice = match self.columns.len() {
                1 => "; if the first line is a title, set --header-line",
                _ if has_quoted_tab => "; if quotes are part of the text, set --quotes none",
                _ => "",
            };
            return Err(format!("{} cells, but the header has {}{advice}", cells.len(), self.columns.len()));
        }
        let mut payload = Payload::new();
        for (index, (column, cell)) in self.columns.iter().zip(cells).enumerate() {
            let name = &column.name;
            let is_missing_key = self.key_column == Some(index) && self.key.is_none();
            let value =
                if self.key_column == Some(index) && column.is_text_among_integers(cell, &self.missing) {
                    Ok(Some(Value::Text(cell.text.trim_matches(' ').to_owned())))
                } else if let Some(list) = self.exported_list(index, cell) {
                    Ok(Some(list))
                } else {
                    column.kind.value(cell, column.notation, &self.missing)
                };
            match value {
                Ok(Some(_)) if name.is_empty() && !cell.text.trim().is_empty() => {
                    return Err(format!("column {} has a value, but no name in the header", index + 1));
                }
                Ok(Some(_)) if name.is_empty() || is_missing_key => {}
                // The header contains no conflicting paths, so this always succeeds.
                Ok(Some(value)) => _ = insert_at_path(&mut payload, &column.steps, value),
                Ok(None) => {}
                Err(problem) => {
                    let shown = truncate(&cell.text, SHOWN_CHARS_MAX);
                    return Err(format!("column `{name}`: {shown:?} {problem}"));
                }
            }
        }
        Ok(payload)
    }
}

impl CsvColumn {
    /// Returns whether a cell in a column of integer keys is a text key, such as `X9`, `0042`, `+49` or
    /// `1E3`.
    fn is_text_among_integers(&self, cell: &Cell, missing: &MissingWords) -> bool {
        self.kind == ColumnType::Integer
            && match self.kind.value(cell, self.notation, missing) {
                Ok(value) => value.is_some() && cell.text.contains(['+', 'e', 'E']),
                Err(_) => true,
            }
    }

    /// Converts a cell to a key, or returns `None` if it is a missing value. Numbers with a fraction keep
    /// their digits, and with decimal commas, `1.000` is 1000 in a column of numbers, and text elsewhere.
    fn key(&self, cell: &Cell, missing: &MissingWords) -> Option<Key> {
        let trimmed = cell.text.trim_matches(' ');
        let is_text = self.kind == ColumnType::Text;
        let text = if is_text { cell.text.as_str() } else { trimmed };
        if text.is_empty()
            || missing.contains(trimmed, self.notation.decimal) && (self.repeats_missing_word || !is_text)
        {
            return None;
        }
        let is_exported = self.notation.is_export && self.name == EXPORTED_KEY;
        match self.kind {
            // An export writes a number as plain digits, so `$5` and `1 234` are texts.
            _ if is_exported && notation::undecorated(text).is_some() => Some(Key::from_cell(text)),
            _ if self.is_text_among_integers(cell, missing) => Some(Key::from_cell(text)),
            ColumnType::Integer | ColumnType::Float => {
                let value = self.kind.value(cell, self.notation, missing).ok()??;
                json::key_of(&value)
                    .or_else(|| Some(Key::from_cell(&self.notation.decimal.normalized(text)?)))
            }
            _ if self.notation.decimal == DecimalMark::Comma => Some(text.into()),
            _ => Some(Key::from_cell(text)),
        }
    }
}

#[cfg(test)]
mod tests;
