//! Finds the tables of a page, with or without rules.
//!
//! Programs write a table row by row, and a row cell by cell. So a cell consists of consecutive segments below
//! each other, and a row of consecutive cells beside each other. The columns follow from the overlaps of the
//! cells, which extend to the vertical rules around them.

use std::ops::Range;

use super::lines::{PageContent, Segment};
use crate::parsers::table::repeated;

/// The largest distances between the lines of a cell, and between rows, relative to the font size.
const CELL_LINE_DISTANCE: f32 = 1.32;
const RULED_LINE_DISTANCE: f32 = 1.8;
const ROW_DISTANCE: f32 = 4.0;
/// Longer cells are the columns of a page.
const CELL_LINES_MAX: usize = 14;

pub struct PageTable {
    pub segments: Range<usize>,
    /// By row and column: the segments of a cell. A merged cell appears in each of its columns.
    pub cells: Vec<Vec<Range<usize>>>,
}

/// Horizontal positions increase in the direction of reading.
#[derive(Clone)]
struct Cell {
    segments: Range<usize>,
    start: f32,
    end: f32,
    top: f32,
    bottom: f32,
    size: f32,
}

impl Cell {
    fn overlaps(&self, (start, end): (f32, f32)) -> bool {
        self.start < end && start < self.end
    }

    fn add(&mut self, next: &Cell) {
        self.segments.end = next.segments.end;
        self.start = self.start.min(next.start);
        self.end = self.end.max(next.end);
        self.bottom = next.bottom;
    }
}

struct TableFinder<'a> {
    page: &'a PageContent,
    segments: &'a [Segment],
    /// -1 on a page from right to left, and otherwise 1.
    direction: f32,
}

pub fn find(page: &PageContent, segments: &[Segment]) -> Vec<PageTable> {
    let finder = TableFinder { page, segments, direction: if page.is_right_to_left() { -1.0 } else { 1.0 } };
    let rows = finder.rows();
    let is_table_row =
        |row: &[Cell]| row.len() > 1 && row.iter().all(|cell| cell.segments.len() <= CELL_LINES_MAX);
    let is_close = |upper: &[Cell], lower: &[Cell]| {
        let top = lower.iter().map(|cell| cell.top).fold(f32::MIN, f32::max);
        (-upper[0].size..ROW_DISTANCE * upper[0].size).contains(&(bottom(upper) - top))
    };
    let mut tables = Vec::new();
    let mut first = 0;
    while first < rows.len() {
        let mut end = first + 1;
        // A row with a single short cell can be within a table.
        while is_table_row(&rows[first])
            && let Some(next) = (end..rows.len().min(end + 3))
                .take_while(|next| is_close(&rows[next - 1], &rows[*next]))
                .take_while(|next| is_table_row(&rows[*next]) || finder.fits(&rows[*next], &rows[end - 1]))
                .find(|next| is_table_row(&rows[*next]))
        {
            end = next + 1;
        }
        tables.extend((end > first + 1).then(|| finder.table(&rows[first..end])).flatten());
        first = end;
    }
    tables
}

fn bottom(row: &[Cell]) -> f32 {
    row.iter().map(|cell| cell.bottom).fold(f32::MAX, f32::min)
}

impl TableFinder<'_> {
    fn rows(&self) -> Vec<Vec<Cell>> {
        let mut rows: Vec<Vec<Cell>> = Vec::new();
        for (index, segment) in self.segments.iter().enumerate() {
            let [a, b] = [segment.start, segment.end].map(|x| x * self.direction);
            let Segment { baseline, size, .. } = *segment;
            let next = Cell {
                segments: index..index + 1,
                start: a.min(b),
                end: a.max(b),
                top: baseline,
                bottom: baseline,
                size,
            };
            let Some(row) = rows.last_mut() else {
                rows.push(vec![next]);
                continue;
            };
            let lowest = bottom(row);
            let count = row.len();
            let is_free = row[..count - 1].iter().all(|cell| !cell.overlaps((next.start, next.end)));
            let last = &mut row[count - 1];
            if !segment.starts_line && is_label(&self.segments[index - 1]) && count == 1 {
                last.add(&next);
            } else if next.start >= last.end && next.top > lowest - 0.7 * size {
                // The lines of the first cell that are far above the second one precede the table.
                let lines = &self.segments[last.segments.clone()];
                let own = lines
                    .iter()
                    .rev()
                    .take_while(|line| line.end.max(line.start) * self.direction < next.start);
                let kept = own
                    .take_while(|line| {
                        line.baseline - next.top < next.top - lowest + 0.5 * size || self.is_ruled(&next)
                    })
                    .count()
                    .max(1);
                if count == 1 && kept < lines.len() {
                    last.segments.end -= kept;
                    let own = self.cell(last.segments.end..index);
                    last.bottom = self.segments[last.segments.end - 1].baseline;
                    rows.push(vec![own, next]);
                } else {
                    row.push(next);
                }
            } else if is_free && self.continues(last, &next) {
                last.add(&next);
            } else if count == 1
                && !segment.starts_line
                && last.segments.len() > 1
                && next.start >= self.cell(index - 1..index).end
            {
                last.segments.end -= 1;
                last.bottom = self.segments[index - 2].baseline;
                rows.push(vec![self.cell(index - 1..index), next]);
            } else {
                rows.push(vec![next]);
            }
        }
        rows
    }

    fn cell(&self, range: Range<usize>) -> Cell {
        let lines = &self.segments[range.clone()];
        let edges = lines.iter().flat_map(|line| [line.start, line.end]).map(|x| x * self.direction);
        let [start, end] =
            [f32::min, f32::max].map(|choose| edges.clone().reduce(choose).unwrap_or_default());
        Cell {
            segments: range,
            start,
            end,
            top: lines[0].baseline,
            bottom: lines[lines.len() - 1].baseline,
            size: lines[0].size,
        }
    }

    /// Returns the nearest vertical rules before and after a cell.
    fn borders(&self, cell: &Cell) -> Option<(f32, f32)> {
        let rules = self.page.vertical_rules.iter().filter(|rule| (rule.start..rule.end).contains(&cell.top));
        let places = rules.map(|rule| rule.at * self.direction);
        let before = places.clone().filter(|at| *at <= cell.start + 1.0).reduce(f32::max)?;
        Some((before, places.filter(|at| *at >= cell.end - 1.0).reduce(f32::min)?))
    }

    fn is_ruled(&self, cell: &Cell) -> bool {
        self.borders(cell).is_some()
    }

    fn continues(&self, cell: &Cell, next: &Cell) -> bool {
        let distance = (cell.bottom - next.top) / cell.size;
        let middle = next.start.midpoint(next.end) * self.direction;
        let mut rules = self.page.rules_between(next.top + 0.5 * next.size, cell.bottom - 0.2 * cell.size);
        cell.overlaps((next.start, next.end))
            && (0.5..RULED_LINE_DISTANCE).contains(&distance)
            && (0.85..1.18).contains(&(next.size / cell.size))
            && !rules.any(|rule| (rule.start..rule.end).contains(&middle))
            && (distance < CELL_LINE_DISTANCE
                || self.is_ruled(cell)
                || self.segments[next.segments.start].text.starts_with(char::is_lowercase))
    }

    /// Whether a row with one cell belongs to the table of the row `above`.
    fn fits(&self, row: &[Cell], above: &[Cell]) -> bool {
        let [cell] = row else { return false };
        let covered = above.iter().filter(|other| other.overlaps((cell.start, cell.end))).count();
        cell.segments.len() <= 3 && cell.size < 1.1 * above[0].size && (covered <= 1 || self.is_ruled(cell))
    }

    fn table(&self, rows: &[Vec<Cell>]) -> Option<PageTable> {
        let mut cells: Vec<(usize, Cell)> = Vec::new();
        for (number, row) in rows.iter().enumerate() {
            for cell in row {
                // A frame around the whole table is no border of a cell.
                let is_own =
                    |borders: &(f32, f32)| row.iter().filter(|other| other.overlaps(*borders)).count() == 1;
                let (start, end) = self
                    .borders(cell)
                    .filter(is_own)
                    .map_or((cell.start, cell.end), |(start, end)| (start + 2.0, end - 2.0));
                cells.push((number, Cell { start, end, ..cell.clone() }));
            }
        }
        // The narrow cells define the columns, so that a merged one does not join them.
        cells.sort_by(|(_, a), (_, b)| (a.end - a.start).total_cmp(&(b.end - b.start)));
        let mut columns: Vec<(f32, f32)> = Vec::new();
        for (_, cell) in &cells {
            let mut covered = columns.iter_mut().filter(|column| cell.overlaps(**column));
            match (covered.next(), covered.next()) {
                (Some(only), None) => *only = (only.0.min(cell.start), only.1.max(cell.end)),
                (None, _) => columns.push((cell.start, cell.end)),
                _ => {}
            }
        }
        columns.sort_by(|a, b| a.0.total_cmp(&b.0));
        let mut grid = vec![vec![0..0; columns.len()]; rows.len()];
        for (row, cell) in &cells {
            let mut places = grid[*row]
                .iter_mut()
                .zip(&columns)
                .filter(|(_, column)| cell.overlaps(**column))
                .map(|(place, _)| place);
            // Two cells in one place mean that this is no table.
            *places.next().filter(|place| Range::is_empty(place))? = cell.segments.clone();
            let is_short =
                cell.segments.len() == 1 && !repeated(&self.segments[cell.segments.start].text).is_empty();
            for place in places
                .filter(|place| Range::is_empty(place) && is_short && (*row == 0 || self.is_ruled(cell)))
            {
                *place = cell.segments.clone();
            }
        }
        self.join_headings(&mut grid, &columns);
        self.repeat_merged_rows(&mut grid, &columns, rows);
        let filled = grid.iter().flatten().filter(|place| !Range::is_empty(place)).count();
        // Spaces that only align some lines leave most places empty.
        let is_dense = 3 * filled > rows.len() * grid[0].len() || self.is_ruled(&rows[0][0]);
        let segments = rows[0][0].segments.start..rows.last()?.last()?.segments.end;
        (is_dense && grid[0].len() > 1).then_some(PageTable { segments, cells: grid })
    }

    /// Joins a heading without values with the adjacent values without a heading. They differ in their alignment.
    fn join_headings(&self, grid: &mut [Vec<Range<usize>>], columns: &[(f32, f32)]) {
        let mut removed = Vec::new();
        for column in 0..columns.len() {
            let lacks_values = grid[1..].iter().all(|row| row[column].is_empty());
            let neighbours = [column.wrapping_sub(1), column + 1].into_iter();
            let gap = |other: &usize| {
                (columns[*other].0 - columns[column].1).max(columns[column].0 - columns[*other].1)
            };
            let free = neighbours
                .filter(|other| grid[0].get(*other).is_some_and(Range::is_empty) && !removed.contains(other));
            if let Some(values) = free.min_by(|a, b| gap(a).total_cmp(&gap(b))).filter(|_| lacks_values)
                && !self.is_ruled(&self.cell(grid[0][column].clone()))
            {
                grid[0].swap(column, values);
                removed.push(column);
            }
        }
        grid.iter_mut().for_each(|row| removed.iter().rev().for_each(|column| _ = row.remove(*column)));
    }

    /// Fills an empty place with the cell above it, if a rule separates only the other cells of their rows.
    fn repeat_merged_rows(&self, grid: &mut [Vec<Range<usize>>], columns: &[(f32, f32)], rows: &[Vec<Cell>]) {
        let has_all_columns = grid[0].len() == columns.len();
        for row in (1..grid.len()).filter(|_| has_all_columns) {
            let below = rows[row].iter().map(|cell| cell.top).fold(f32::MIN, f32::max);
            let above = rows[row - 1].iter().map(|cell| cell.bottom).fold(f32::MIN, f32::max);
            let is_divided = |(start, end): &(f32, f32)| {
                let middle = start.midpoint(*end) * self.direction;
                self.page.rules_between(below, above).any(|rule| (rule.start..rule.end).contains(&middle))
            };
            if self.is_ruled(&rows[row][0]) && columns.iter().any(is_divided) {
                for column in (0..columns.len()).filter(|column| !is_divided(&columns[*column])) {
                    if grid[row][column].is_empty() {
                        grid[row][column] = grid[row - 1][column].clone();
                    }
                }
            }
        }
    }
}

/// Whether a segment is the bullet or the number of an item.
fn is_label(segment: &Segment) -> bool {
    let text = &segment.text;
    let is_bullet = text.chars().count() == 1 && !text.contains(char::is_alphanumeric);
    segment.starts_line
        && (is_bullet || text.len() <= 6 && text.ends_with(['.', ')']) || text.starts_with("[^"))
}
