//! Fills the sections of the codes row by row, on several threads.

use flotilla_meter as meter;
use parking_lot::Mutex;

use crate::{BuildInput, Cancelled};

/// Bytes with a part of the same size for each row.
#[derive(Default)]
pub(super) struct RowParts<'a> {
    bytes: &'a mut [u8],
    part_len: usize,
}

impl<'a> RowParts<'a> {
    pub(super) fn new(bytes: &'a mut [u8], part_len: usize) -> RowParts<'a> {
        RowParts { bytes, part_len }
    }

    /// Removes the parts of the first rows and returns them.
    fn take(&mut self, rows: usize) -> RowParts<'a> {
        let bytes = std::mem::take(&mut self.bytes);
        let (taken, rest) = bytes.split_at_mut((rows * self.part_len).min(bytes.len()));
        self.bytes = rest;
        RowParts::new(taken, self.part_len)
    }
}

/// Receives a row, its parts of two sections, and a buffer.
type RowWork<'a> = dyn Fn(u32, &mut [u8], &mut [u8], &mut Vec<f32>) + Sync + 'a;

/// Calls `work` for each of `len` rows. Each task is a contiguous range of rows.
pub(super) fn in_parallel(
    input: BuildInput<'_>,
    len: usize,
    mut first: RowParts<'_>,
    mut second: RowParts<'_>,
    work: &RowWork<'_>,
) -> Result<(), Cancelled> {
    let task_len = len.div_ceil(input.threads.max(1)).max(1);
    let ranges = (0..len).step_by(task_len).map(|start| start..len.min(start + task_len));
    let tasks = ranges.map(|rows| Mutex::new((first.take(rows.len()), second.take(rows.len()), rows)));
    let results = input.map(&tasks.collect::<Vec<_>>(), |task| {
        let (mut first, mut second, mut rows) = std::mem::take(&mut *task.lock());
        let mut buffer = Vec::new();
        rows.try_for_each(|row| {
            meter::charge(100 + 5 * input.rows.dims());
            work(row as u32, first.take(1).bytes, second.take(1).bytes, &mut buffer);
            input.progress.advance(0)
        })
    });
    results.map(drop)
}
