//! The segments of a page that may form one cell of a table.

use std::ops::Range;

use super::geometry::{Interval, Region, hull, overlap};

/// Horizontal positions increase in the direction of reading.
#[derive(Clone)]
pub struct Cell {
    pub segments: Range<usize>,
    pub start: f32,
    pub end: f32,
    pub top: f32,
    pub bottom: f32,
    pub size: f32,
}

impl Cell {
    pub fn overlaps(&self, (start, end): (f32, f32)) -> bool {
        self.start < end && start < self.end
    }

    pub fn is_in(&self, [horizontal, vertical]: &Region) -> bool {
        self.overlaps(*horizontal) && overlap((self.bottom, self.top), *vertical)
    }

    pub fn add(&mut self, next: &Cell) {
        self.segments.end = next.segments.end;
        self.start = self.start.min(next.start);
        self.end = self.end.max(next.end);
        self.bottom = next.bottom;
    }
}

pub fn heights(row: &[Cell]) -> Interval {
    hull(row.iter().map(|cell| (cell.bottom - 0.1 * cell.size, cell.top + 0.5 * cell.size)))
}

pub fn bottom(row: &[Cell]) -> f32 {
    row.iter().map(|cell| cell.bottom).fold(f32::MAX, f32::min)
}
