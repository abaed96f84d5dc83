//! A borrowed block of vectors.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

/// Maximum number of rows in a block. A graph search stores a row number and a flag in 32 bits.
pub const MAX_ROWS: usize = (1 << 31) - 1;

/// Reads scattered rows of a file that is larger than memory, through a cache.
pub trait RowReader: fmt::Debug + Sync {
    /// Returns the rows in the order of `rows`. `read` returns a row in place and is used for rows that are not cached. Returns
    /// `None` if it is better to read all rows in place.
    fn vectors<'a>(&self, rows: &[u32], read: &dyn Fn(u32) -> &'a [f32]) -> Option<Vec<Arc<[f32]>>>;

    /// See [`Rows::will_read`].
    fn will_read(&self, _rows: Range<usize>) {}

    /// See [`Rows::release`].
    fn release(&self, _rows: Range<usize>) {}
}

/// Vectors of equal length in one contiguous, row-major slice. Narrower values are packed into the words of a row, and `dims`
/// then counts words.
#[derive(Clone, Copy, Debug)]
pub struct Rows<'a> {
    data: &'a [f32],
    dims: usize,
    file: Option<&'a dyn RowReader>,
}

/// Error: the slice cannot be divided into rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{values} values cannot be divided into rows of {dims} dims, or contain more than {MAX_ROWS} rows")]
pub struct InvalidShape {
    /// Values in the slice.
    pub values: usize,
    /// Requested values per row.
    pub dims: usize,
}

impl<'a> Rows<'a> {
    /// Divides `data` into rows of `dims` values.
    ///
    /// # Errors
    /// [`InvalidShape`] if `dims` is 0, `data` is not a whole number of rows, or there are more than [`MAX_ROWS`] rows.
    pub fn new(data: &'a [f32], dims: usize) -> Result<Self, InvalidShape> {
        if dims == 0 || !data.len().is_multiple_of(dims) || data.len() / dims > MAX_ROWS {
            return Err(InvalidShape { values: data.len(), dims });
        }
        Ok(Self { data, dims, file: None })
    }

    /// Sets the reader for rows that stay on disk.
    #[must_use]
    pub fn with_file(self, file: Option<&'a dyn RowReader>) -> Self {
        Self { file, ..self }
    }

    /// Returns the reader, if the rows stay on disk.
    pub fn file(&self) -> Option<&'a dyn RowReader> {
        self.file
    }

    /// Asks the kernel to load these rows from the disk, without waiting for them. Call it some megabytes ahead of a pass in
    /// order, because files of vectors may have no read-ahead. Ignores rows that do not exist or are not in a file.
    pub fn will_read(&self, rows: Range<usize>) {
        if let Some(file) = self.file {
            file.will_read(rows);
        }
    }

    /// Removes these rows from the resident set after a pass over them, if they stay on disk. They remain readable.
    pub fn release(&self, rows: Range<usize>) {
        if let Some(file) = self.file {
            file.release(rows);
        }
    }

    /// Number of rows.
    pub fn len(&self) -> usize {
        self.data.len() / self.dims
    }

    /// True if there are no rows.
    pub fn is_empty(&self) -> bool {
        self.data.is_empty()
    }

    /// Values per row.
    pub fn dims(&self) -> usize {
        self.dims
    }

    /// All values, row by row.
    pub fn data(&self) -> &'a [f32] {
        self.data
    }

    /// Returns a row, or an empty slice if it does not exist.
    #[inline]
    pub fn row(&self, row: u32) -> &'a [f32] {
        let start = row as usize * self.dims;
        self.data.get(start..start + self.dims).unwrap_or_default()
    }

    /// Returns four rows, for [`Kernel::four`](super::distance::Kernel::four).
    #[inline]
    pub fn four(&self, [a, b, c, d]: [u32; 4]) -> [&'a [f32]; 4] {
        [self.row(a), self.row(b), self.row(c), self.row(d)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn divides_into_rows() {
        let data = [1.0, 2.0, 3.0, 4.0, 5.0, 6.0];
        let rows = Rows::new(&data, 3).unwrap();
        assert_eq!((rows.len(), rows.dims()), (2, 3));
        assert_eq!(rows.row(1), &[4.0, 5.0, 6.0]);
        assert!(rows.row(2).is_empty());
        assert!(rows.row(u32::MAX).is_empty());
    }

    #[test]
    fn new_rejects_partial_rows() {
        assert_eq!(Rows::new(&[1.0; 5], 2).unwrap_err(), InvalidShape { values: 5, dims: 2 });
        assert!(Rows::new(&[], 0).is_err());
        assert!(Rows::new(&[], 7).unwrap().is_empty());
    }
}
