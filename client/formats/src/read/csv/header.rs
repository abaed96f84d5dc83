//! Reads the column names in the first row of a CSV file.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use flotilla_model::schema::check_path;

use super::EXPORTED_KEY;
use super::column_type::ColumnType;
use super::delimiter::separator_line;
use crate::csv::{CsvReader, CsvRowError, needs_quotes};
use crate::read::encoding::Input;
use crate::read::field_paths::{field_name, parent_column};

/// Returns whether quotes around this name mark its column as text, because no common delimiter requires
/// them.
pub fn can_mark_as_text(name: &str) -> bool {
    ![',', ';', '\t', '|'].into_iter().any(|delimiter| needs_quotes(name, delimiter))
}

/// Reads the column names and rejects duplicates. A column without a name has an empty one. Also returns a
/// note for each name that differs from the file, and for each column with a parent that has values.
///
/// Adds the columns that an export has marked as text to `declared`.
pub fn header(
    reader: &mut CsvReader<Input>,
    declared: &mut BTreeMap<String, ColumnType>,
) -> anyhow::Result<(Vec<String>, Vec<String>)> {
    let mut row = reader.next_row()?;
    if separator_line(reader.raw()).is_some() {
        row = reader.next_row()?;
    }
    let row = row.context("is empty; the first row must contain the column names")?;
    let line = reader.line();
    let cells = row.map_err(|CsvRowError(error)| anyhow::anyhow!("line {line}, header: {error}"))?;
    // Otherwise, the whole file would be the header.
    ensure!(
        !cells.iter().any(|cell| !cell.is_quoted && cell.text.contains('\r')),
        "the lines end with CR instead of LF; convert them, for example with tr '\\r' '\\n'"
    );
    let mut names = Vec::with_capacity(cells.len());
    let mut notes = Vec::new();
    // Other programs quote either all names, or only those that need it.
    let is_export = cells.first().is_some_and(|cell| cell.text == EXPORTED_KEY && !cell.is_quoted);
    for cell in &cells {
        let title = cell.text.trim();
        let name = field_name(title);
        if name != title {
            notes.push(format!(
                "column `{title}` becomes the field `{name}`, because names cannot end with a dot"
            ));
        }
        if is_export && cell.is_quoted && can_mark_as_text(&cell.text) {
            declared.entry(name.to_owned()).or_insert(ColumnType::Text);
        }
        names.push(name.to_owned());
    }
    let mut columns_by_name: BTreeMap<&str, usize> = BTreeMap::new();
    for (index, name) in names.iter().enumerate().filter(|(_, name)| !name.is_empty()) {
        let column = index + 1;
        check_path("name", name).map_err(|error| {
            anyhow::anyhow!("line {line}, column {column} of the header: {}", error.description)
        })?;
        if let Some(other) = columns_by_name.insert(name, column) {
            bail!(
                "line {line}: header columns {other} and {column} are both named `{name}`; rename one of them"
            );
        }
    }
    for name in &names {
        if let Some(parent) = parent_column(name, |parent| columns_by_name.contains_key(parent)) {
            notes.push(format!(
                "the columns `{parent}` and `{name}` become separate fields, because `{parent}` cannot have both a value and \
                 subfields; to declare the types of both, rename one of them"
            ));
        }
    }
    Ok((names, notes))
}
