//! Finds the tables of a page, with or without rules.
//!
//! A table is a grid of rules, or consecutive rows of several cells. Most programs write a row cell by cell,
//! so a cell consists of consecutive segments below each other, and a row of consecutive cells beside each
//! other. This order also distinguishes a table from the columns of a page. Rules and positions then correct
//! the rows. The columns follow from the overlaps of the cells, which extend to the vertical rules around
//! them.

use std::ops::Range;
use std::slice::from_ref;

use super::cell::{Cell, bottom, heights};
use super::geometry::{
    Interval, RULE_GAP, Region, add_region, hull, joined_rules, overlap, reaches, touches,
};
use super::lines::{PageContent, Rule, Segment};
use crate::parsers::table::is_year;

/// The largest distances between the lines of a cell, and between rows, relative to the font size.
const CELL_LINE_DISTANCE: f32 = 1.32;
const RULED_LINE_DISTANCE: f32 = 1.8;
const ROW_DISTANCE: f32 = 3.5;
/// Longer cells are the columns of a page.
const CELL_LINES_MAX: usize = 14;
const RULED_CELL_LINES_MAX: usize = 40;
/// The parts of a running header or footer.
const MARGIN_ROWS_MAX: usize = 3;
const COLUMNS_MAX: usize = 64;
/// A longer text above several columns is a caption.
const MERGED_BYTES_MAX: usize = 50;
/// The largest distance of ruled headings from the rows without rules, in points.
const HEADING_GAP: f32 = 30.0;

/// By row and column: the segments of a cell. A merged cell appears in each place that it covers.
pub type PageTable = Vec<Vec<Vec<usize>>>;

struct TableFinder<'a> {
    segments: &'a [Segment],
    horizontal_rules: Vec<Rule>,
    vertical_rules: Vec<Rule>,
    /// -1 on a page from right to left, and otherwise 1.
    direction: f32,
}

/// `open_columns` are those of a table at the end of the previous page, and then of this one.
pub fn find(page: &PageContent, segments: &[Segment], open_columns: &mut Vec<Interval>) -> Vec<PageTable> {
    let direction = if page.is_right_to_left() { -1.0 } else { 1.0 };
    let horizontal = page.horizontal_rules.iter().map(|rule| {
        let [a, b] = [rule.start, rule.end].map(|x| x * direction);
        Rule { start: a.min(b), end: a.max(b), ..*rule }
    });
    let vertical = page.vertical_rules.iter().map(|rule| Rule { at: rule.at * direction, ..*rule });
    let [horizontal_rules, vertical_rules] = [horizontal.collect(), vertical.collect()].map(joined_rules);
    let finder = TableFinder { segments, horizontal_rules, vertical_rules, direction };
    let mut rows = finder.rows();
    let runs = finder.runs(&rows);
    let mut regions = finder.grids();
    // A table can have rules only around its headings.
    for run in &runs {
        let near = [run[0], (run[1].0, run[1].1 + HEADING_GAP)];
        let is_beside =
            |grid: &Region| touches(grid, run) && run[1].1 - run[1].0 < 1.5 * (grid[1].1 - grid[1].0);
        let is_heading = |grid: &Region| touches(grid, &near) && finder.share_of_numbers(&rows, grid) == 0.0;
        if let Some(grid) = regions.iter().find(|grid| is_beside(grid) || is_heading(grid)) {
            let both = [0, 1].map(|axis| hull([grid[axis], run[axis]]));
            if rows.iter().flatten().filter(|cell| cell.is_in(run) && !cell.is_in(grid)).count() > 3 {
                add_region(&mut regions, both);
            }
        }
    }
    regions.extend(runs);
    // Some programs write column by column. Only numbers distinguish this from the columns of a page.
    let mut cells = rows.concat();
    cells.sort_by(|a, b| b.top.midpoint(b.bottom).total_cmp(&a.top.midpoint(a.bottom)));
    let is_beside = |a: &Cell, b: &Cell| overlap(heights(from_ref(a)), heights(from_ref(b)));
    let mut lines: Vec<Vec<Cell>> = cells.chunk_by(is_beside).map(Vec::from).collect();
    lines.iter_mut().for_each(|line| line.sort_by(|a, b| a.start.total_cmp(&b.start)));
    let is_full = |run: &Region| {
        lines.iter().filter(|line| line.iter().filter(|cell| cell.is_in(run)).count() > 2).count() > 3
    };
    regions.extend(
        finder
            .runs(&lines)
            .into_iter()
            .filter(|run| finder.share_of_numbers(&rows, run) > 0.5 && is_full(run)),
    );
    let former_columns = std::mem::take(open_columns);
    let mut tables = Vec::new();
    for region in regions {
        let own =
            rows.iter().map(|row| Vec::from_iter(row.iter().filter(|cell| cell.is_in(&region)).cloned()));
        if let Some((table, columns)) = finder.table(own.filter(|row| !row.is_empty()).collect(), region) {
            tables.push(table);
            rows.iter_mut().for_each(|row| row.retain(|cell| !cell.is_in(&region)));
            if segments.iter().filter(|segment| segment.baseline < region[1].0).count() <= MARGIN_ROWS_MAX {
                *open_columns = columns;
            }
        }
    }
    tables.extend(rows.iter().take(MARGIN_ROWS_MAX).find_map(|row| last_row(row, &former_columns)));
    tables
}

/// Returns a row alone as a table if it fits into the columns of the previous page.
fn last_row(row: &[Cell], columns: &[Interval]) -> Option<PageTable> {
    let mut places = vec![Vec::new(); columns.len()];
    for cell in row {
        let mut covered = columns.iter().zip(&mut places).filter(|(column, _)| cell.overlaps(**column));
        let (Some((_, place)), None) = (covered.next(), covered.next()) else { return None };
        place.extend(cell.segments.clone());
    }
    (row.len() > 2).then(|| vec![places])
}

impl TableFinder<'_> {
    /// Returns the regions in which a vertical rule meets at least three horizontal ones. A frame has only
    /// two.
    fn grids(&self) -> Vec<Region> {
        let mut regions = Vec::new();
        for vertical in &self.vertical_rules {
            let rules = self.rules_between(vertical.start - RULE_GAP, vertical.end + RULE_GAP);
            let met: Vec<_> = rules.iter().filter(|rule| reaches(rule, vertical.at)).collect();
            if met.len() >= 3 {
                let horizontal = hull(met.iter().map(|rule| (rule.start, rule.end)));
                add_region(&mut regions, [horizontal, (vertical.start, vertical.end)]);
            }
        }
        regions
    }

    /// Returns the regions of consecutive rows with several cells.
    fn runs(&self, rows: &[Vec<Cell>]) -> Vec<Region> {
        let is_table_row = |row: &[Cell]| {
            let lines = || row.iter().map(|cell| cell.segments.len());
            row.len() > 1
                && lines().max() <= Some(CELL_LINES_MAX)
                && lines().min() <= Some(CELL_LINES_MAX / 2)
        };
        let is_close = |upper: &[Cell], lower: &[Cell]| {
            let (low, high) = heights(lower);
            let is_title = lower[0].size > 1.15 * upper[0].size
                && lower.len() < 3
                && !self.is_number(&lower[lower.len() - 1]);
            !is_title && low < heights(upper).1 && bottom(upper) - high < ROW_DISTANCE * upper[0].size
        };
        let has_amount = |row: &[Cell]| {
            row.iter().any(|cell| self.is_number(cell) && !is_year(&self.segments[cell.segments.start].text))
        };
        let mut regions = Vec::new();
        let mut first = 0;
        while first < rows.len() {
            let mut end = first + 1;
            // A row with a single short cell can be within a table.
            while is_table_row(&rows[first])
                && let Some(next) = (end..rows.len().min(end + 4))
                    .take_while(|next| is_close(&rows[next - 1], &rows[*next]))
                    .take_while(|next| is_table_row(&rows[*next]) || self.fits(&rows[*next], &rows[end - 1]))
                    .find(|next| is_table_row(&rows[*next]))
                // A caption and new headings start another table.
                && (next == end || has_amount(&rows[next]) || !has_amount(&rows[end - 1]))
            {
                end = next + 1;
            }
            let run = &rows[first..end];
            let horizontal = hull(run.iter().flatten().map(|cell| (cell.start, cell.end)));
            regions.extend((run.len() > 1).then(|| [horizontal, hull(run.iter().map(|row| heights(row)))]));
            first = end;
        }
        regions
    }

    fn rules_between(&self, low: f32, high: f32) -> &[Rule] {
        let rules = &self.horizontal_rules[self.horizontal_rules.partition_point(|rule| rule.at < low)..];
        &rules[..rules.partition_point(|rule| rule.at <= high)]
    }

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
            let is_higher = next.top > heights(row).1 + size * if self.is_number(&next) { 1.0 } else { 10.0 };
            let is_free = row[..count - 1].iter().all(|cell| !cell.overlaps((next.start, next.end)));
            let last = &mut row[count - 1];
            if !segment.starts_line && is_label(&self.segments[index - 1]) && count == 1 {
                last.add(&next);
            } else if next.start >= last.end && next.top > lowest - 0.7 * size && !is_higher {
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
        let rules = self.vertical_rules.iter().filter(|rule| (rule.start..rule.end).contains(&cell.top));
        let places = rules.map(|rule| rule.at);
        let before = places.clone().filter(|at| *at <= cell.start + 1.0).reduce(f32::max)?;
        // A long word can extend beyond its cell.
        let end = cell.end - 0.2 * (cell.end - cell.start).min(6.0 * cell.size);
        Some((before, places.filter(|at| *at >= end).reduce(f32::min)?))
    }

    fn is_ruled(&self, cell: &Cell) -> bool {
        self.borders(cell).is_some()
    }

    fn continues(&self, cell: &Cell, next: &Cell) -> bool {
        let distance = (cell.bottom - next.top) / cell.size;
        let middle = next.start.midpoint(next.end);
        let mut rules = self.rules_between(next.top + 0.5 * next.size, cell.bottom - 0.2 * cell.size).iter();
        cell.overlaps((next.start, next.end))
            && (0.5..RULED_LINE_DISTANCE).contains(&distance)
            && !(self.is_number(cell) && self.is_number(next))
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
        let is_below = cell.overlaps((f32::MIN, above[above.len() - 1].end));
        cell.segments.len() <= 3
            && cell.size < 1.1 * above[0].size
            && (covered <= 1 && is_below || self.is_ruled(cell))
    }

    fn is_number(&self, cell: &Cell) -> bool {
        let text = &self.segments[cell.segments.start].text;
        text.contains(char::is_numeric) && !text.contains(char::is_alphabetic) && cell.segments.len() == 1
    }

    fn share_of_numbers(&self, rows: &[Vec<Cell>], region: &Region) -> f32 {
        let cells = rows.iter().flatten().filter(|cell| cell.is_in(region));
        cells.clone().filter(|cell| self.is_number(cell)).count() as f32 / cells.count() as f32
    }

    /// Extends each cell to its borders, and returns the columns.
    fn columns(&self, rows: &mut [Vec<Cell>]) -> Vec<Interval> {
        let middles =
            rows.iter().flatten().map(|cell| (cell.start.midpoint(cell.end), cell.top.midpoint(cell.bottom)));
        let middles: Vec<_> = middles.collect();
        for row in rows.iter_mut() {
            let (low, high) = heights(row);
            let beside =
                Vec::from_iter(middles.iter().filter(|(_, y)| (low..high).contains(y)).map(|(x, _)| *x));
            for cell in row {
                // A frame around the whole table is no border of a cell.
                let is_own = |(start, end): &Interval| {
                    beside.iter().all(|x| !(start..end).contains(&x) || (cell.start..cell.end).contains(x))
                };
                if let Some((start, end)) = self.borders(cell).filter(is_own) {
                    (cell.start, cell.end) = (start + 2.0, end - 2.0);
                }
            }
        }
        let mut cells: Vec<&Cell> = rows.iter().flatten().collect();
        cells.sort_by(|a, b| a.start.total_cmp(&b.start));
        // Columns end where no cell crosses, and then where more rows have a gap than a cell.
        let mut ends = Vec::new();
        for cell in &cells {
            match ends.last_mut() {
                Some(end) if cell.start < *end => *end = cell.end.max(*end),
                _ => ends.push(cell.end),
            }
        }
        let contains = |(start, end): Interval, x: f32| start <= x && x < end;
        let is_open = |interval: Interval, ends: &[f32]| !ends.iter().any(|end| contains(interval, *end));
        let pairs = rows.iter().flat_map(|row| row.windows(2));
        let mut gaps: Vec<Interval> = pairs.map(|pair| (pair[0].end, pair[1].start)).collect();
        while ends.len() < COLUMNS_MAX {
            gaps.retain(|gap| is_open(*gap, &ends));
            let plain = rows.iter().filter(|row| row.len() > 1).flatten().map(|cell| (cell.start, cell.end));
            let plain: Vec<Interval> = plain.filter(|cell| is_open(*cell, &ends)).collect();
            let count =
                |intervals: &[Interval], x| intervals.iter().filter(|own| contains(**own, x)).count() as i32;
            let places =
                cells.iter().map(|cell| cell.end).filter(|x| gaps.iter().any(|gap| contains(*gap, *x)));
            let is_rule = |x: f32| self.vertical_rules.iter().any(|rule| (rule.at - x).abs() < RULE_GAP);
            let scores = places.map(|x| (count(&gaps, x) - if is_rule(x) { 0 } else { count(&plain, x) }, x));
            let Some((1.., end)) = scores.max_by_key(|(score, _)| *score) else { break };
            ends.push(end);
        }
        ends.sort_by(f32::total_cmp);
        let starts = [f32::MIN].into_iter().chain(ends.iter().copied());
        let columns = starts.zip(&ends).map(|(start, end)| {
            let own = cells.iter().filter(|cell| start <= cell.start && cell.end <= *end);
            Some(hull(own.map(|cell| (cell.start, cell.end))))
                .filter(|own| own.0 < own.1)
                .unwrap_or((start, *end))
        });
        columns.collect()
    }

    /// Divides each cell with lines that are beside several numbers. Its program has written it column by
    /// column.
    fn divided_rows(&self, rows: Vec<Vec<Cell>>) -> Vec<Vec<Cell>> {
        let numbers =
            Vec::from_iter(rows.iter().flatten().filter(|cell| self.is_number(cell)).map(|cell| cell.top));
        let has_number =
            |line: &usize| numbers.iter().any(|at| (at - self.segments[*line].baseline).abs() < 1.0);
        let mut divided = Vec::new();
        for mut row in rows {
            let is_column = |cell: &mut Cell| {
                let lines = cell
                    .segments
                    .clone()
                    .filter(|line| *line == cell.segments.start || self.segments[*line].starts_line);
                cell.segments.len() > 1 && lines.filter(has_number).count() > 1
            };
            for column in Vec::from_iter(row.extract_if(.., is_column)) {
                let own = |line| Cell { start: column.start, end: column.end, ..self.cell(line..line + 1) };
                divided.extend(column.segments.clone().map(|line| vec![own(line)]));
            }
            divided.push(row);
        }
        divided
    }

    /// Orders the rows by their positions, and joins those that a reader sees as one. `levels` are the
    /// heights of the rules from the top. Returns each row with the number of levels above it.
    fn corrected_rows(&self, rows: Vec<Vec<Cell>>, levels: &[f32]) -> Vec<(usize, Vec<Cell>)> {
        let band =
            |cell: &Cell| levels.partition_point(|at| *at > cell.top.midpoint(cell.bottom) + 0.3 * cell.size);
        let is_same_row = |a: &Cell, b: &Cell| band(a) == band(b) && b.bottom - a.top < ROW_DISTANCE * a.size;
        let mut parts = Vec::new();
        for mut row in rows {
            row.sort_by_key(band);
            parts.extend(row.chunk_by(is_same_row).map(|part| (band(&part[0]), part.to_vec())));
        }
        parts.sort_by(|a, b| a.0.cmp(&b.0).then(heights(&b.1).1.total_cmp(&heights(&a.1).1)));
        let bands: Vec<_> = parts.chunk_by(|a, b| a.0 == b.0).collect();
        let mut rows: Vec<(usize, Vec<Cell>)> = Vec::new();
        for (number, parts) in bands.iter().enumerate() {
            let cells = || parts.iter().flat_map(|(_, part)| part);
            let column = |cell: &Cell| {
                let own = (cell.start, cell.end);
                cells().filter(move |other| other.overlaps(own))
            };
            let has_values = cells().any(|cell| {
                self.is_number(cell) && column(cell).filter(|cell| self.is_number(cell)).count() > 1
            });
            let is_boxed = cells().all(|cell| self.is_ruled(cell));
            let is_one_row = !has_values
                && bands.len() > if is_boxed { 2 } else { 3 }
                && cells().any(|cell| column(cell).count() < if is_boxed { 4 } else { 2 })
                || number == 0 && bands.len() > 1 && is_boxed && !has_values && parts.len() < 5;
            for (index, (band, part)) in parts.iter().enumerate() {
                match rows.last_mut().filter(|_| index > 0) {
                    Some((_, row)) if is_one_row || self.completes(row, part) => row.extend_from_slice(part),
                    _ => rows.push((*band, part.clone())),
                }
            }
        }
        rows
    }

    /// Whether `part` is beside the cells of `row`, or contains only their further lines.
    fn completes(&self, row: &[Cell], part: &[Cell]) -> bool {
        let above = |next: &Cell| {
            let own = (next.start, next.end);
            row.iter().filter(move |cell| cell.overlaps(own))
        };
        let is_further_line = |next: &Cell| {
            let is_single = above(next)
                .all(|cell| part.iter().filter(|other| other.overlaps((cell.start, cell.end))).count() == 1);
            !self.is_number(next)
                && is_single
                && above(next)
                    .next_back()
                    .is_some_and(|cell| !self.is_number(cell) && self.continues(cell, next))
        };
        let starts_row = part.iter().any(|next| next.overlaps((row[0].start, row[0].end)))
            && !self.segments[part[0].segments.start].text.starts_with(char::is_lowercase);
        let is_partial =
            row.iter().any(|cell| part.iter().all(|next| !next.overlaps((cell.start, cell.end))));
        // A centered row has its values between the lines of a longer cell.
        let shares_line =
            part.iter().any(|next| row.iter().any(|cell| (cell.top - next.top).abs() < 0.1 * cell.size));
        shares_line && part.iter().all(|next| !self.is_number(next) || above(next).count() == 0)
            || overlap(heights(row), heights(part)) && part.iter().all(|next| above(next).count() == 0)
            || !starts_row && is_partial && part.iter().all(is_further_line)
    }

    fn table(
        &self,
        mut rows: Vec<Vec<Cell>>,
        [horizontal, vertical]: Region,
    ) -> Option<(PageTable, Vec<Interval>)> {
        let is_ruled = rows.iter().flatten().filter(|cell| self.is_ruled(cell)).count()
            > rows.iter().flatten().count() / 2;
        let lines_max = if is_ruled { RULED_CELL_LINES_MAX } else { CELL_LINES_MAX };
        if rows.iter().flatten().any(|cell| cell.segments.len() > lines_max) {
            return None;
        }
        let mut columns = self.columns(&mut rows);
        // Shorter rules can underline a text.
        let is_level = |rule: &&Rule| {
            let ends_at = |x: f32| {
                self.vertical_rules
                    .iter()
                    .any(|other| (other.at - x).abs() < RULE_GAP && reaches(other, rule.at))
            };
            rule.end.min(horizontal.1) - rule.start.max(horizontal.0) > 0.7 * (horizontal.1 - horizontal.0)
                || overlap((rule.start, rule.end), horizontal) && (ends_at(rule.start) || ends_at(rule.end))
        };
        let rules = Vec::from_iter(self.rules_between(vertical.0, vertical.1).iter().rev().filter(is_level));
        let rows =
            self.corrected_rows(self.divided_rows(rows), &Vec::from_iter(rules.iter().map(|rule| rule.at)));
        let mut grid = vec![vec![Vec::new(); columns.len()]; rows.len()];
        let covered = |cell: &Cell| {
            let first = columns.partition_point(|column| column.1 <= cell.start).min(columns.len() - 1);
            first..columns.partition_point(|column| column.0 < cell.end).max(first + 1)
        };
        let bytes = |cell: &Cell| {
            self.segments[cell.segments.clone()].iter().map(|line| line.text.len()).sum::<usize>()
        };
        let mut is_heading = true;
        let mut collisions = 0;
        for (number, ((_, row), places)) in rows.iter().zip(&mut grid).enumerate() {
            is_heading &= number == 0 || number < 3 && !row.iter().any(|cell| self.is_number(cell));
            let (single, merged): (Vec<_>, Vec<_>) = row.iter().partition(|cell| covered(cell).len() == 1);
            for cell in single.into_iter().chain(merged) {
                let is_repeated = bytes(cell) <= MERGED_BYTES_MAX && (is_heading || self.is_ruled(cell));
                let free = covered(cell).filter(|column| places[*column].is_empty());
                let mut own: Vec<usize> = free.take(if is_repeated { usize::MAX } else { 1 }).collect();
                own.extend(own.is_empty().then_some(covered(cell).start));
                for column in own {
                    let is_beside = |last: &usize| self.segments[*last].baseline < cell.top + 0.5 * cell.size;
                    collisions += usize::from(places[column].last().is_some_and(is_beside));
                    places[column].extend(cell.segments.clone());
                }
            }
            for place in places {
                place.sort_by_key(|line| (-self.segments[*line].baseline as i32, *line));
            }
        }
        // A merged cell has no rule where the other columns have one.
        for (column, (start, end)) in columns.iter().enumerate() {
            let is_merged = |upper: &usize, lower: &usize| {
                let between = &rules[rows[*upper].0..rows[*lower].0];
                !between.is_empty() && !between.iter().any(|rule| reaches(rule, start.midpoint(*end)))
            };
            for group in Vec::from_iter(0..rows.len()).chunk_by(is_merged) {
                let mut filled =
                    group.iter().map(|row| &grid[*row][column]).filter(|place| !place.is_empty());
                if let (Some(only), None) = (filled.next().cloned(), filled.next()) {
                    group.iter().for_each(|row| grid[*row][column].clone_from(&only));
                }
            }
        }
        let cells: usize = rows.iter().map(|(_, row)| row.len()).sum();
        let full_rows = grid.iter().filter(|row| {
            let mut filled = row.iter().filter(|place| !place.is_empty());
            filled.next().is_some_and(|first| filled.any(|other| other != first))
        });
        // Lines of prose cross the columns that some gaps suggest.
        let (wide, narrow): (Vec<_>, Vec<_>) =
            rows.iter().flat_map(|(_, row)| row).partition(|cell| covered(cell).len() > 1);
        let is_aligned = 8 * collisions < cells
            && wide.into_iter().map(bytes).sum::<usize>() < 2 * narrow.into_iter().map(bytes).sum::<usize>();
        let ends = rows.iter().filter(|(_, row)| row.len() > 1).filter_map(|(_, row)| row.last());
        let (first_end, last_end) = hull(ends.map(|cell| (cell.end, cell.end)));
        let is_justified = last_end - first_end < 0.5
            && !rows
                .iter()
                .flat_map(|(_, row)| row)
                .any(|cell| self.segments[cell.segments.start].text.contains(char::is_numeric));
        let is_table = full_rows.count() > 1 && (is_ruled || is_aligned && !is_justified);
        if is_table && !is_ruled {
            join_headings(&mut grid, &mut columns);
        }
        // Spaces that only align some lines leave most places empty.
        (is_table && (is_ruled || 3 * cells > grid.len() * grid[0].len())).then_some((grid, columns))
    }
}

/// Joins a heading without values with the adjacent values without a heading. They differ in their alignment.
fn join_headings(grid: &mut PageTable, columns: &mut Vec<Interval>) {
    let mut removed = Vec::new();
    for column in 0..columns.len() {
        let lacks_values = grid[1..].iter().all(|row| row[column].is_empty());
        let neighbours = [column.wrapping_sub(1), column + 1].into_iter();
        let gap = |other: &usize| {
            (columns[*other].0 - columns[column].1).max(columns[column].0 - columns[*other].1)
        };
        let free = neighbours
            .filter(|other| grid[0].get(*other).is_some_and(Vec::is_empty) && !removed.contains(other));
        if let Some(values) = free.min_by(|a, b| gap(a).total_cmp(&gap(b))).filter(|_| lacks_values) {
            grid[0].swap(column, values);
            removed.push(column);
        }
    }
    for column in removed.into_iter().rev() {
        grid.iter_mut().for_each(|row| _ = row.remove(column));
        columns.remove(column);
    }
}

/// Whether a segment is the bullet or the number of an item.
fn is_label(segment: &Segment) -> bool {
    let text = &segment.text;
    let is_bullet = text.chars().count() == 1 && !text.contains(char::is_alphanumeric);
    segment.starts_line
        && (is_bullet || text.len() <= 6 && text.ends_with(['.', ')']) || text.starts_with("[^"))
}
