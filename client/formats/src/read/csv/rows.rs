//! Finds the table in a CSV file: it skips titles above the column names, empty rows, and a total at the end.

use std::collections::VecDeque;

use anyhow::{Context as _, bail, ensure};

use super::column_type::{ColumnType, MissingWords};
use super::dates::DateOrder;
use super::delimiter::separator_line;
use super::notation::DecimalMark;
use super::type_counts::TypeCounts;
use crate::csv::{Cell, CsvReader, CsvRowError, EXPORTED_KEY, Quoting};
use crate::read::encoding::Input;

/// Number of rows that decide which of them has the names.
const START_ROWS: usize = 30;
const TOTAL_LABELS: &str = "total,totals,grand total,sum,summe,gesamt,gesamtsumme,insgesamt,totaal,totale,somme,suma,итого,合计,合計";

/// The options of the same names in `flotilla import`.
#[derive(Clone, Debug, Default)]
pub struct CsvOptions {
    pub(crate) quotes: Option<Quoting>,
    pub(crate) decimal: Option<DecimalMark>,
    pub(crate) missing: Vec<String>,
    pub(crate) date_order: Option<DateOrder>,
    pub(crate) header_line: Option<u64>,
    pub(crate) keep_total: bool,
}

/// A row with its position and its text in the file.
pub struct Row {
    pub line: u64,
    pub cells: Result<Vec<Cell>, CsvRowError>,
    pub text: Vec<u8>,
}

impl Row {
    fn texts(&self) -> impl Iterator<Item = &str> {
        self.cells.iter().flatten().map(|cell| cell.text.trim())
    }

    fn values(&self) -> impl Iterator<Item = &str> {
        self.texts().filter(|text| !text.is_empty())
    }

    fn is_total(&self) -> bool {
        let mut values = self.values();
        let label = values.next().filter(|text| text.len() < 20 && text.starts_with(char::is_alphabetic));
        label.map(str::to_lowercase).is_some_and(|label| {
            TOTAL_LABELS.split(',').any(|known| known == label.trim_end_matches(':'))
                && values.all(|text| !text.starts_with(char::is_alphabetic))
        })
    }
}

/// The rows below the column names.
pub struct Rows {
    reader: CsvReader<Input>,
    ahead: VecDeque<Row>,
    skips_total: bool,
    /// Whether the first name is that of the keys in an export.
    pub is_export: bool,
    /// Names the skipped lines.
    pub notes: Vec<String>,
}

impl Rows {
    /// Also returns the column names and their line.
    pub fn open(input: Input, delimiter: u8, form: &CsvOptions) -> anyhow::Result<(Rows, Vec<Cell>, u64)> {
        let reader = CsvReader::new(input, delimiter).with_quoting(form.quotes);
        let mut rows =
            Rows { reader, ahead: VecDeque::new(), skips_total: false, is_export: false, notes: Vec::new() };
        let mut start = Vec::new();
        while start.len() < START_ROWS
            && let Some(row) = rows.read()?
        {
            let is_first = start.is_empty();
            if row.line >= form.header_line.unwrap_or(0) && !(is_first && separator_line(&row.text).is_some())
            {
                start.push(row);
            }
        }
        let first = start.first().context("is empty; the first row must contain the column names")?;
        // Other programs quote either all names, or only those that need it.
        rows.is_export = first
            .cells
            .iter()
            .flatten()
            .next()
            .is_some_and(|cell| cell.text == EXPORTED_KEY && !cell.is_quoted);
        rows.skips_total = !rows.is_export && !form.keep_total;
        if form.header_line.is_none() && !rows.is_export {
            let first_line = first.line;
            start.drain(..title_rows(&start));
            let line = start[0].line;
            ensure!(
                has_names(&start) != Some(false),
                "line {line} contains values instead of column names: set --header-line 0 if the file has no \
                 names, or --header-line with the number of their line"
            );
            if line > first_line {
                rows.notes.push(format!(
                    "skipped the title above the column names in line {line}; --header-line selects another line"
                ));
            }
        }
        let line = start[0].line;
        let mut names = match start[0].cells.clone() {
            Ok(cells) => cells,
            Err(CsvRowError(error)) => bail!("line {line}, header: {error}"),
        };
        rows.ahead = start.into();
        if form.header_line == Some(0) {
            let numbered = |number| Cell { text: format!("column_{number}"), is_quoted: false };
            names = (1..=names.len()).map(numbered).collect();
        } else {
            rows.ahead.pop_front();
        }
        Ok((rows, names, line))
    }

    /// Returns the next row, or `None` at the end.
    pub fn next_row(&mut self) -> anyhow::Result<Option<Row>> {
        let row = if self.ahead.is_empty() { self.read()? } else { self.ahead.pop_front() };
        if let Some(total) =
            row.as_ref().filter(|row| self.skips_total && self.ahead.is_empty() && row.is_total())
        {
            let Some(following) = self.read()? else {
                self.notes.push(format!("skipped the total in line {}; --keep-total imports it", total.line));
                return Ok(None);
            };
            self.ahead.push_back(following);
        }
        Ok(row)
    }

    fn read(&mut self) -> anyhow::Result<Option<Row>> {
        while let Some(cells) = self.reader.next_row()? {
            let is_empty = |cell: &Cell| cell.text.is_empty() && !cell.is_quoted;
            if !cells.as_ref().is_ok_and(|cells| cells.iter().all(is_empty)) {
                return Ok(Some(Row { line: self.reader.line(), cells, text: self.reader.raw().to_vec() }));
            }
        }
        Ok(None)
    }
}

/// Returns the number of rows above the column names, which are in the first of the fullest rows.
fn title_rows(rows: &[Row]) -> usize {
    let width = rows.iter().map(|row| row.values().count()).max().unwrap_or(0);
    let count = rows.iter().position(|row| row.values().count() == width).unwrap_or(0);
    let followers = |of: &Row| {
        let cells = of.texts().count();
        rows[count + 1..].iter().filter(|row| row.texts().count() == cells).count()
    };
    // If the table continues after that row, the row only has too many cells.
    if count > 0 && followers(&rows[count - 1]) > followers(&rows[count]) {
        return title_rows(&rows[..count]);
    }
    // Everything above an empty line can be a title.
    let gap = (1..=count).rfind(|index| rows[*index].line > rows[index - 1].line + 1).unwrap_or(0);
    let is_title = |row: &Row| {
        // pandas and R write no name for the first column.
        let lacks_only_first_name =
            row.texts().count() == width && row.texts().skip(1).all(|text| !text.is_empty());
        let has_value = row.values().any(|text| kind([text]).is_some());
        row.cells.is_ok() && !lacks_only_first_name && (2 * row.values().count() <= width || has_value)
    };
    let is_table = has_names(&rows[count..]).unwrap_or(count + 1 < rows.len() && (gap > 0 || width > 2));
    if is_table && rows[gap..count].iter().all(is_title) { count } else { 0 }
}

/// Returns whether the first row differs from the values below it, or `None` if all columns are text.
fn has_names(rows: &[Row]) -> Option<bool> {
    let (first, others) = rows.split_first()?;
    let mut numbers = Vec::new();
    for (column, name) in first.texts().enumerate() {
        let below = kind(others.iter().filter_map(|row| row.texts().nth(column)));
        match kind([name]) {
            _ if below.is_none()
                || name.is_empty()
                || MissingWords::default().contains(name, DecimalMark::Point) => {}
            own if own == below => numbers.push((column, name)),
            _ => return Some(true),
        }
    }
    let is_year = |name: &str| name.parse().is_ok_and(|year: u16| (1900..2100).contains(&year));
    // pandas numbers the columns without names.
    let are_positions = numbers.len() > 1 && numbers.iter().all(|(column, name)| name.parse() == Ok(*column));
    (!numbers.is_empty()).then(|| are_positions || numbers.iter().all(|(_, name)| is_year(name)))
}

/// Returns the type of most of these cells, unless it is text. All numbers have one type.
fn kind<'a>(texts: impl IntoIterator<Item = &'a str>) -> Option<ColumnType> {
    let mut counts = TypeCounts::default();
    texts.into_iter().for_each(|text| counts.add(text, &MissingWords::default()));
    counts.prevailing()
}
