//! Reads records from CSV. The first row contains the column names; each following row is a record.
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
//! **Datetimes** are text in payloads, as written in the file. A quoted empty cell among them is a missing
//! value.
//!
//! **Numbers** have a decimal point or a decimal comma ([`notation`]). If `1.500` could be both 1.5 and 1500,
//! the other columns decide it ([`decimal_marks`]); otherwise the file is rejected.
//!
//! Rows in which all cells are empty are skipped.
//!
//! **Lists** are JSON, as in exported files. Cells of number and boolean columns may contain lists. Plain
//! text may also start with a bracket, so a text column is parsed as lists only if all its cells are lists;
//! if the collection declares it as text, only if all are lists of text. In a file that starts with the key
//! column of an export, a column can also contain both text and lists of text.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use anyhow::ensure;
use flotilla_model::record::{Key, Payload, Value};
use flotilla_model::schema::FieldType;

use super::encoding::Input;
use super::field_paths::{column_path, insert_at_path, without_final_dots};
use super::row::{InvalidRow, RowResult};
pub use crate::csv::EXPORTED_KEY;
use crate::csv::{Cell, CsvReader, CsvRowError, Quoting};
use crate::json;
use crate::text_width::truncate;

mod column_notes;
mod column_type;
mod decimal_marks;
mod delimiter;
mod header;
mod notation;
mod type_counts;

use column_type::ColumnType;
pub use column_type::{MissingWords, is_certain_text};
pub use delimiter::{delimiter_beside, delimiter_name, detect_delimiter};
pub use header::can_mark_as_text;
use header::header;
pub use notation::{DecimalMark, decimal_mark};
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
    /// The decimal mark of the file; `None`: inferred.
    decimal: Option<DecimalMark>,
    missing: MissingWords,
    quoting: Option<Quoting>,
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
    decimal: DecimalMark,
    /// Whether a word such as `NA` occurs several times.
    repeats_missing_word: bool,
}

/// A column with its field path and type.
#[derive(Debug)]
struct CsvColumn {
    name: String,
    steps: Vec<String>,
    kind: ColumnType,
    decimal: DecimalMark,
    repeats_missing_word: bool,
}

/// A row with its position and its text in the file.
struct BufferedRow {
    line: u64,
    cells: Result<Vec<Cell>, CsvRowError>,
    text: Vec<u8>,
}

/// Streaming CSV reader.
pub struct CsvRecordReader {
    rows: CsvReader<Input>,
    columns: Vec<CsvColumn>,
    /// Rows buffered for type inference.
    buffered: VecDeque<BufferedRow>,
    /// The line number at which the last row started.
    pub line: u64,
    /// Index of the column that contains the keys.
    key_column: Option<usize>,
    /// The key of the last row; `None` if it is missing or no column contains the keys.
    pub key: Option<Key>,
    missing: MissingWords,
    /// The notes about the columns, see [`ColumnTypes::notes`].
    pub notes: Vec<String>,
}

impl ColumnTypes {
    /// Uses the types declared by the collection.
    pub fn declared(fields: &BTreeMap<String, FieldType>) -> ColumnTypes {
        let declared = fields.iter().map(|(path, field_type)| (path.clone(), declared_type(field_type)));
        ColumnTypes { declared: declared.collect(), ..ColumnTypes::default() }
    }

    /// Sets the decimal mark of the file instead of inferring it.
    pub fn with_decimal(self, decimal: Option<DecimalMark>) -> ColumnTypes {
        ColumnTypes { decimal, ..self }
    }

    /// Adds words for missing values.
    pub fn with_missing(self, missing: MissingWords) -> ColumnTypes {
        ColumnTypes { missing, ..self }
    }

    /// Sets the meaning of quotes.
    pub fn with_quoting(self, quoting: Option<Quoting>) -> ColumnTypes {
        ColumnTypes { quoting, ..self }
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
        self.inferred.iter().any(|column| column.decimal == DecimalMark::Comma)
    }

    /// Reads all rows to infer the column types. Returns the number of rows, including invalid ones.
    pub fn infer(&mut self, input: Input, delimiter: u8) -> anyhow::Result<u64> {
        let mut reader = CsvReader::new(input, delimiter).with_quoting(self.quoting);
        let (names, notes) = header(&mut reader, &mut self.declared)?;
        self.notes = notes;
        let mut counts = vec![TypeCounts::default(); names.len()];
        let mut rows = 0;
        while let Some(row) = next_cells(&mut reader)? {
            rows += 1;
            if let Ok(cells) = row {
                count_types(&mut counts, &cells, &self.missing);
            }
        }
        self.set_inferred(&names, &counts, delimiter)?;
        Ok(rows)
    }

    fn set_inferred(&mut self, names: &[String], counts: &[TypeCounts], delimiter: u8) -> anyhow::Result<()> {
        for (index, (name, count)) in names.iter().zip(counts).enumerate() {
            let advice = match index {
                0 => "add one, or write the file without an index (`index=False` in pandas)",
                _ => "add one, or remove the lines above the column names, such as a title",
            };
            ensure!(
                !name.is_empty() || !count.has_values(),
                "column {} has values, but no name in the header; {advice}",
                index + 1
            );
        }
        let (marks, mark_notes) = self.decimal_marks(names, counts, delimiter)?;
        let inferred = counts.iter().zip(marks).map(|(count, mark)| {
            let (kind, decimal) = count.kind(mark);
            InferredColumn { kind, decimal, repeats_missing_word: count.repeats_missing_word }
        });
        self.inferred = inferred.collect();
        let columns =
            names.iter().zip(counts).zip(&self.inferred).filter(|((_, count), _)| count.has_cells());
        self.found = columns.map(|((name, _), column)| (name.clone(), column.kind)).collect();
        let column_notes = self.column_notes(names, counts);
        self.notes.extend(mark_notes.into_iter().chain(column_notes));
        Ok(())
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

/// Returns the next row, or `None` at the end. Skips rows in which all cells are empty, as spreadsheets write
/// them.
fn next_cells(rows: &mut CsvReader<Input>) -> anyhow::Result<Option<Result<Vec<Cell>, CsvRowError>>> {
    loop {
        match rows.next_row()? {
            Some(Ok(cells)) if cells.iter().all(|cell| cell.text.is_empty() && !cell.is_quoted) => {}
            row => return Ok(row),
        }
    }
}

fn count_types(counts: &mut [TypeCounts], cells: &[Cell], missing: &MissingWords) {
    counts.iter_mut().zip(cells).for_each(|(count, cell)| count.add(&cell.text, missing));
}

impl CsvRecordReader {
    /// Opens an input and reads its header. If `sample` is above 0, infers the column types from that many
    /// rows instead of `kinds`.
    ///
    /// # Errors
    /// Returns read errors, and an error if the header is invalid.
    pub fn open(input: Input, delimiter: u8, mut kinds: ColumnTypes, sample: usize) -> anyhow::Result<Self> {
        let mut rows = CsvReader::new(input, delimiter).with_quoting(kinds.quoting);
        let (names, notes) = header(&mut rows, &mut kinds.declared)?;
        let mut csv = CsvRecordReader {
            rows,
            columns: Vec::new(),
            buffered: VecDeque::new(),
            line: 0,
            key_column: None,
            key: None,
            missing: kinds.missing.clone(),
            notes: Vec::new(),
        };
        if sample > 0 {
            kinds.notes = notes;
            kinds.set_inferred(&names, &csv.sample(names.len(), sample)?, delimiter)?;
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
            decimal: inferred.decimal,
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
            let Some(cells) = next_cells(&mut self.rows)? else { break };
            if let Ok(cells) = &cells {
                count_types(&mut counts, cells, &self.missing);
                bytes += cells.iter().map(|cell| cell.text.len() + size_of::<Cell>()).sum::<usize>();
            }
            let text = self.rows.raw().to_vec();
            bytes += text.len();
            self.buffered.push_back(BufferedRow { line: self.rows.line(), cells, text });
        }
        Ok(counts)
    }

    /// Returns whether numbers have a decimal comma.
    pub fn has_decimal_comma(&self) -> bool {
        self.columns.iter().any(|column| column.decimal == DecimalMark::Comma)
    }

    /// Returns the next row, or `None` at the end.
    pub fn next_row(&mut self) -> anyhow::Result<Option<RowResult>> {
        let (line, cells, text): (u64, _, Cow<'_, [u8]>) = match self.buffered.pop_front() {
            Some(BufferedRow { line, cells, text }) => (line, cells, Cow::Owned(text)),
            None => {
                let Some(cells) = next_cells(&mut self.rows)? else { return Ok(None) };
                (self.rows.line(), cells, Cow::Borrowed(self.rows.raw()))
            }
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
                1 => "; if the first line is a title, remove it",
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
                    column.kind.value(cell, column.decimal, &self.missing)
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
            && match self.kind.value(cell, self.decimal, missing) {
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
            || missing.contains(trimmed, self.decimal) && (self.repeats_missing_word || !is_text)
        {
            return None;
        }
        match self.kind {
            _ if self.is_text_among_integers(cell, missing) => Some(Key::from_cell(text)),
            ColumnType::Integer | ColumnType::Float => {
                let value = self.kind.value(cell, self.decimal, missing).ok()??;
                json::key_of(&value).or_else(|| Some(Key::from_cell(&self.decimal.normalized(text)?)))
            }
            _ if self.decimal == DecimalMark::Comma => Some(text.into()),
            _ => Some(Key::from_cell(text)),
        }
    }
}

#[cfg(test)]
mod tests;
