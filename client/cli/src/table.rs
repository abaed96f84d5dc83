//! Formats terminal tables with aligned columns. Long cells are truncated with an ellipsis.
//!
//! Widths are terminal columns: wide East Asian characters and emoji use two, combining marks zero.

use std::fmt::Display;

use flotilla_formats::text_width::{truncate, width};

/// Alignment of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Align {
    /// For text.
    Left,
    /// For numbers.
    Right,
}

/// A table with a header.
#[derive(Debug)]
pub struct Table {
    columns: Vec<(String, Align, usize)>,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Creates a table from the name, alignment and maximum width of each column.
    pub fn new(columns: &[(&str, Align, usize)]) -> Table {
        let columns =
            columns.iter().map(|(name, align, max_width)| (truncate(name, usize::MAX), *align, *max_width));
        Table { columns: columns.collect(), rows: Vec::new() }
    }

    /// Adds a row. Missing cells are empty; surplus cells are ignored.
    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        let mut cells: Vec<String> = cells.into_iter().take(self.columns.len()).collect();
        cells.resize(self.columns.len(), String::new());
        for (cell, (_, _, max_width)) in cells.iter_mut().zip(&self.columns) {
            *cell = truncate(cell, *max_width);
        }
        self.rows.push(cells);
    }

    /// Formats the table as lines. Each line starts with two spaces and ends with a line break.
    pub fn render(&self) -> String {
        let widths: Vec<usize> = (0..self.columns.len()).map(|i| self.width_of(i)).collect();
        let header: Vec<String> = self.columns.iter().map(|(name, _, _)| name.clone()).collect();
        let rule: Vec<String> = widths.iter().map(|width| "─".repeat(*width)).collect();
        [header, rule].iter().chain(&self.rows).map(|row| self.line(&widths, row)).collect()
    }

    fn width_of(&self, column: usize) -> usize {
        let cells = self.rows.iter().map(|row| width(&row[column]));
        cells.chain([width(&self.columns[column].0)]).max().unwrap_or(0)
    }

    fn line(&self, widths: &[usize], cells: &[String]) -> String {
        let mut line = String::new();
        for ((cell, width_of_column), (_, align, _)) in cells.iter().zip(widths).zip(&self.columns) {
            let gap = " ".repeat(width_of_column.saturating_sub(width(cell)));
            line += &match align {
                Align::Left => format!("  {cell}{gap}"),
                Align::Right => format!("  {gap}{cell}"),
            };
        }
        format!("{}\n", line.trim_end())
    }
}

/// Builds a table with one row per item. Each column has a name, a maximum width, and a function that returns
/// its cell for an item.
#[derive(Debug)]
pub struct ItemTable<'a, T> {
    items: &'a [T],
    table: Table,
}

impl<'a, T> ItemTable<'a, T> {
    /// Creates a table without columns.
    pub fn new(items: &'a [T]) -> Self {
        ItemTable { items, table: Table { columns: Vec::new(), rows: vec![Vec::new(); items.len()] } }
    }

    /// Adds a column for text.
    pub fn left<C: Display>(self, name: &str, max_width: usize, cell: impl Fn(&'a T) -> C) -> Self {
        self.column(name, Align::Left, max_width, &|item| cell(item).to_string())
    }

    /// Adds a column for numbers.
    pub fn right<C: Display>(self, name: &str, max_width: usize, cell: impl Fn(&'a T) -> C) -> Self {
        self.column(name, Align::Right, max_width, &|item| cell(item).to_string())
    }

    fn column(mut self, name: &str, align: Align, max_width: usize, cell: &dyn Fn(&'a T) -> String) -> Self {
        self.table.columns.push((name.to_owned(), align, max_width));
        for (row, item) in self.table.rows.iter_mut().zip(self.items) {
            row.push(truncate(&cell(item), max_width));
        }
        self
    }

    /// Formats the table like [`Table::render`].
    pub fn render(&self) -> String {
        self.table.render()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_without_trailing_spaces() {
        let mut table = Table::new(&[("name", Align::Left, 8), ("cpu", Align::Right, 5)]);
        table.row(["web".to_owned(), "8".to_owned()]);
        table.row(["日本語サーバー".to_owned(), "128".to_owned(), "dropped".to_owned()]);
        table.row(["é\tx".to_owned()]);
        assert_eq!(table.render(), "  name     cpu\n  ───────  ───\n  web        8\n  日本語…  128\n  é x\n");
    }
}
