//! Fills the sections of the codes row by row, on several threads.

use std::ops::Range;

use crate::{Cancelled, Progress};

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

/// Calls `work` for each of `len` rows with its parts of two sections, and a buffer. Uses up to `threads`
/// threads, each for a contiguous range of rows.
pub(super) fn in_parallel(
    len: usize,
    threads: usize,
    mut first: RowParts<'_>,
    mut second: RowParts<'_>,
    progress: &Progress,
    work: impl Fn(u32, &mut [u8], &mut [u8], &mut Vec<f32>) + Sync,
) -> Result<(), Cancelled> {
    let chunk_len = len.div_ceil(threads.max(1)).max(1);
    let process_chunk =
        |rows: Range<usize>, mut first: RowParts<'_>, mut second: RowParts<'_>| -> Result<(), Cancelled> {
            let mut buffer = Vec::new();
            for row in rows {
                work(row as u32, first.take(1).bytes, second.take(1).bytes, &mut buffer);
                progress.advance(0)?;
            }
            Ok(())
        };
    std::thread::scope(|scope| {
        let mut handles = Vec::new();
        let mut start = 0;
        while start < len {
            let rows = start..(start + chunk_len).min(len);
            let first_part = first.take(rows.len());
            let second_part = second.take(rows.len());
            start = rows.end;
            if start < len {
                let process_chunk = &process_chunk;
                handles.push(scope.spawn(move || process_chunk(rows, first_part, second_part)));
            } else {
                process_chunk(rows, first_part, second_part)?;
            }
        }
        let results = handles
            .into_iter()
            .map(|handle| handle.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        results.fold(Ok(()), Result::and)
    })
}
