//! Reads the column names of a CSV file.

use std::collections::BTreeMap;

use anyhow::bail;
use flotilla_model::schema::check_path;

use super::column_type::ColumnType;
use super::rows::Rows;
use crate::csv::{Cell, needs_quotes};
use crate::read::field_paths::{field_name, parent_column};

/// Returns whether quotes around this name mark its column as text, because no common delimiter requires
/// them.
pub fn can_mark_as_text(name: &str) -> bool {
    ![',', ';', '\t', '|'].into_iter().any(|delimiter| needs_quotes(name, delimiter))
}

/// Checks the column names in `line`. A column without a name has an empty one. Adds a note to `rows` for
/// each name that differs from the file, and for each column with a parent that has values.
///
/// Adds the columns that an export has marked as text to `declared`.
pub fn header(
    Rows { notes, is_export, .. }: &mut Rows,
    cells: &[Cell],
    line: u64,
    declared: &mut BTreeMap<String, ColumnType>,
) -> anyhow::Result<Vec<String>> {
    let mut names = Vec::with_capacity(cells.len());
    for cell in cells {
        let title = cell.text.trim();
        let name = field_name(title);
        if name != title {
            notes.push(format!(
                "column `{title}` becomes the field `{name}`, because names cannot end with a dot"
            ));
        }
        if *is_export && cell.is_quoted && can_mark_as_text(&cell.text) {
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
    Ok(names)
}
