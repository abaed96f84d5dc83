//! A borrowed block of vectors.
//!
//! Rows from files have checksums. Each row is verified before its first read, so no index and no scan needs
//! code for that. A file can also change later, so the few rows that decide a result are verified each time.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use bytes::Bytes;
use flotilla_meter as meter;

/// Maximum number of rows in a block. A graph search stores a row number and a flag in 32 bits.
pub const MAX_ROWS: usize = (1 << 31) - 1;

/// Table entries per part in [`RowPartTable`], at least. With parts of similar size, 1 of 16 lookups or fewer
/// needs a second step.
const BLOCKS_PER_PART: usize = 8;

/// Reads rows of files that may be larger than memory.
pub trait RowReader: fmt::Debug + Sync {
    /// Returns the rows in the order of `rows`. `read` returns a row in place and is used if a file cannot be
    /// read. Returns `None` if it is better to read all rows in place.
    fn vectors<'a>(&self, rows: &[u32], read: &dyn Fn(u32) -> &'a [f32]) -> Option<Vec<Arc<[f32]>>>;

    /// Starts to fetch these rows if they are on another machine.
    fn request(&self, _rows: &[u32]) {}

    /// Counts a search that spends much of its time in [`RowReader::vectors`]. After many of them, it may be
    /// better to read in place.
    fn record_short_scan(&self) {}

    /// See [`Rows::will_read`].
    fn will_read(&self, rows: Range<usize>);

    /// See [`Rows::release`].
    fn release(&self, rows: Range<usize>);
}

/// Provides the bytes of a buffer that is filled on demand.
pub trait PartLoader: fmt::Debug + Send + Sync {
    /// Is called before each read of these bytes. They stay valid until the end of the computation, or until
    /// a [release](Rows::release).
    fn load(&self, bytes: Range<usize>);
}

/// The checksums of rows. Each one covers a **slot**: one row, or consecutive rows of one part.
pub trait RowChecksums: fmt::Debug + Send + Sync {
    /// Returns the slot of an existing row, and all rows of that slot.
    fn slot_of(&self, row: usize) -> (usize, Range<usize>);

    /// [Stops](meter::stop) the computation unless these are the values of the slot, which is in this part.
    fn verify(&self, slot: usize, part: usize, values: &[f32]);
}

/// Vectors of equal length in one row-major slice, or in several ([`RowPartTable`]). Narrower values are
/// packed into the words of a row, and `dims` then counts words.
#[derive(Clone, Copy, Debug)]
pub struct Rows<'a> {
    /// Empty if reads must pass `parts`, so that the bounds check of [`Rows::row`] also selects the path.
    data: &'a [f32],
    dims: usize,
    parts: Option<&'a RowPartTable>,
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
    /// [`InvalidShape`] if `dims` is 0, `data` is not a whole number of rows, or there are more than
    /// [`MAX_ROWS`] rows.
    pub fn new(data: &'a [f32], dims: usize) -> Result<Self, InvalidShape> {
        if dims == 0 || !data.len().is_multiple_of(dims) || data.len() / dims > MAX_ROWS {
            return Err(InvalidShape { values: data.len(), dims });
        }
        Ok(Self { data, dims, parts: None, file: None })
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

    /// Asks the kernel to load these rows from the disk, without waiting for them. Call it some megabytes
    /// ahead of a pass in order, because files of vectors may have no read-ahead. Ignores rows that do not
    /// exist or are not in a file.
    pub fn will_read(&self, rows: Range<usize>) {
        if let Some(file) = self.file {
            file.will_read(rows);
        }
    }

    /// Removes these rows from the resident set after a pass over them, if they stay on disk. They can be
    /// read again, but the caller must have dropped all slices of any rows.
    pub fn release(&self, rows: Range<usize>) {
        if let Some(file) = self.file {
            file.release(rows);
        }
    }

    /// Number of rows.
    pub fn len(&self) -> usize {
        self.parts.map_or_else(|| self.data.len() / self.dims, |parts| parts.len)
    }

    /// True if there are no rows.
    pub fn is_empty(&self) -> bool {
        self.data.is_empty() && self.parts.is_none()
    }

    /// Values per row.
    pub fn dims(&self) -> usize {
        self.dims
    }

    /// Returns the values of consecutive rows, or an empty slice if they do not all exist in one part.
    #[inline]
    pub fn values(&self, rows: Range<usize>) -> &'a [f32] {
        match self.data.get(rows.start * self.dims..rows.end * self.dims) {
            Some(values) => values,
            None => self.parts.map_or(&[], |parts| parts.values(rows, self.file.is_none())),
        }
    }

    /// Like [`Rows::values`], for callers that compare the checksums themselves.
    pub fn unverified(&self, rows: Range<usize>) -> &'a [f32] {
        match self.parts {
            Some(parts) => parts.stored(rows).unwrap_or_default(),
            None => self.values(rows),
        }
    }

    /// Verifies these rows, even if they were read before. Has no checkpoint.
    pub fn verify(&self, rows: Range<usize>) {
        let mut row = rows.start;
        while let Some(slot) = self.parts.filter(|_| row < rows.end).and_then(|parts| parts.verify_slot(row))
        {
            row = slot.end;
        }
    }

    /// Verifies the values that were read for a row. A slot with further rows can be large, so it is only
    /// verified once.
    pub fn verify_read(&self, row: u32, values: &[f32]) {
        let row = row as usize;
        let Some((parts, part)) = self.parts.and_then(|parts| Some((parts, parts.part_of(row)?))) else {
            return;
        };
        let Some(Verification { checksums, .. }) = &parts.verification else { return };
        match checksums.slot_of(row) {
            (slot, rows) if rows.len() == 1 => checksums.verify(slot, part, values),
            (_, rows) if !parts.is_verified(row) => {
                self.will_read(rows.clone());
                parts.verify_new(rows, false);
            }
            _ => {}
        }
    }

    /// Returns a row, or an empty slice if it does not exist.
    #[inline]
    pub fn row(&self, row: u32) -> &'a [f32] {
        let start = row as usize * self.dims;
        match self.data.get(start..start + self.dims) {
            Some(values) => values,
            None => self.parts.map_or(&[], |parts| parts.row(row, self.file.is_none())),
        }
    }

    /// Returns four rows, for [`Kernel::four`](super::distance::Kernel::four).
    #[inline]
    pub fn four(&self, [a, b, c, d]: [u32; 4]) -> [&'a [f32]; 4] {
        [self.row(a), self.row(b), self.row(c), self.row(d)]
    }
}

/// Consecutive rows in several buffers, for example in mapped files.
#[derive(Debug)]
pub struct RowPartTable {
    parts: Vec<RowPart>,
    /// For each block of `1 << block_shift` rows, the part that contains its first row.
    blocks: Vec<u32>,
    block_shift: u32,
    dims: usize,
    len: usize,
    verification: Option<Verification>,
}

#[derive(Debug)]
struct Verification {
    checksums: Box<dyn RowChecksums>,
    /// One bit per row, set by its first read.
    verified: Box<[AtomicU64]>,
    unverified_count: AtomicUsize,
}

#[derive(Debug)]
struct RowPart {
    bytes: Bytes,
    rows: Range<usize>,
    loader: Option<Arc<dyn PartLoader>>,
}

impl RowPart {
    #[inline]
    fn values(&self) -> &[f32] {
        bytemuck::try_cast_slice(&self.bytes).unwrap_or_default()
    }
}

impl RowPartTable {
    /// Divides the buffers into rows of `dims` values.
    ///
    /// # Errors
    /// Same as [`Rows::new`], for each buffer and for their total. Also if a buffer is not aligned for `f32`.
    pub fn new(buffers: impl IntoIterator<Item = Bytes>, dims: usize) -> Result<Self, InvalidShape> {
        let mut parts = Vec::new();
        let mut len = Rows::new(&[], dims)?.len();
        for bytes in buffers {
            let invalid = InvalidShape { values: len * dims + bytes.len() / size_of::<f32>(), dims };
            let values =
                if bytes.is_empty() { &[] } else { bytemuck::try_cast_slice(&bytes).map_err(|_| invalid)? };
            let rows = len..len + Rows::new(values, dims)?.len();
            len = rows.end;
            if len > MAX_ROWS {
                return Err(invalid);
            }
            parts.push(RowPart { bytes, rows, loader: None });
        }
        let block_shift = (len / (parts.len() * BLOCKS_PER_PART).max(1)).max(1).ilog2();
        let block_starts = (0..len).step_by(1 << block_shift);
        let blocks =
            block_starts.map(|row| parts.partition_point(|part| part.rows.end <= row) as u32).collect();
        Ok(Self { parts, blocks, block_shift, dims, len, verification: None })
    }

    /// Lets each row be verified before its first read.
    pub fn set_checksums(&mut self, checksums: Box<dyn RowChecksums>) {
        let verified = (0..self.len.div_ceil(64)).map(|_| AtomicU64::new(0)).collect();
        self.verification = Some(Verification { checksums, verified, unverified_count: self.len.into() });
    }

    /// Declares that the buffer of a part is filled on demand.
    pub fn set_loader(&mut self, part: usize, loader: Arc<dyn PartLoader>) {
        self.parts[part].loader = Some(loader);
    }

    /// Returns the rows of all parts.
    pub fn rows(&self) -> Rows<'_> {
        let empty = Rows { data: &[], dims: self.dims, parts: None, file: None };
        let is_verified =
            self.verification.as_ref().is_none_or(|all| all.unverified_count.load(Relaxed) == 0);
        match self.parts.as_slice() {
            _ if self.len == 0 => empty,
            [part] if part.loader.is_none() && is_verified => {
                Rows { data: part.values(), parts: Some(self), ..empty }
            }
            _ => Rows { parts: Some(self), ..empty },
        }
    }

    /// Returns the number of the part that contains a row; `None` if the row does not exist.
    #[inline]
    pub fn part_of(&self, row: usize) -> Option<usize> {
        let mut part = *self.blocks.get(row >> self.block_shift)? as usize;
        while self.parts.get(part)?.rows.end <= row {
            part += 1;
        }
        Some(part)
    }

    /// Returns the rows of a part. The range is empty if the part does not exist.
    pub fn part_rows(&self, part: usize) -> Range<usize> {
        self.parts.get(part).map_or(0..0, |part| part.rows.clone())
    }

    /// Not inlined, so that the loops over a single slice stay small.
    #[inline(never)]
    fn row(&self, row: u32, is_resident: bool) -> &[f32] {
        self.values(row as usize..row as usize + 1, is_resident)
    }

    /// `is_resident`: all rows belong in memory.
    #[inline]
    fn values(&self, rows: Range<usize>, is_resident: bool) -> &[f32] {
        let Some(values) = self.stored(rows.clone()) else { return &[] };
        if !rows.clone().all(|row| self.is_verified(row)) {
            // Once all rows of a single part are verified, searches read them as a plain slice.
            let is_whole = is_resident && self.parts.len() == 1;
            self.verify_new(if is_whole { 0..self.len } else { rows }, is_whole);
        }
        values
    }

    #[inline]
    fn is_verified(&self, row: usize) -> bool {
        let word = self.verification.as_ref().and_then(|all| all.verified.get(row / 64));
        word.is_none_or(|word| word.load(Relaxed) >> (row % 64) & 1 == 1)
    }

    /// Verifies those of the rows that are read for the first time.
    #[cold]
    fn verify_new(&self, rows: Range<usize>, is_charged: bool) {
        let Some(Verification { verified, unverified_count, .. }) = &self.verification else { return };
        for row in rows.filter(|row| !self.is_verified(*row)) {
            for row in self.verify_slot(row).unwrap_or_default() {
                let bit = 1 << (row % 64);
                if verified[row / 64].fetch_or(bit, Relaxed) & bit == 0 {
                    unverified_count.fetch_sub(1, Relaxed);
                }
                if is_charged {
                    meter::charge(50 + self.dims / 2);
                }
            }
        }
    }

    /// Verifies the slot of a row, and returns its rows; `None` if the row has no checksum.
    fn verify_slot(&self, row: usize) -> Option<Range<usize>> {
        let checksums = &self.verification.as_ref()?.checksums;
        let part = self.part_of(row)?;
        let (slot, rows) = checksums.slot_of(row);
        checksums.verify(slot, part, self.stored(rows.clone()).unwrap_or_default());
        Some(rows)
    }

    #[inline]
    fn stored(&self, rows: Range<usize>) -> Option<&[f32]> {
        let part = self.parts.get(self.part_of(rows.start)?)?;
        let start = (rows.start - part.rows.start) * self.dims;
        let values = part.values().get(start..start + rows.len() * self.dims)?;
        if let Some(loader) = &part.loader {
            let offset = start * size_of::<f32>();
            loader.load(offset..offset + size_of_val(values));
        }
        Some(values)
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

    fn buffer(values: &[f32]) -> Bytes {
        Bytes::copy_from_slice(bytemuck::cast_slice(values))
    }

    #[test]
    fn parts_contain_the_same_rows_as_one_slice() {
        let data: Vec<f32> = (0..3_000).map(|value| value as f32).collect();
        let whole = Rows::new(&data, 3).unwrap();
        for ends in [&[1_000][..], &[0, 1, 2, 2, 3, 900, 901, 1_000, 1_000], &[512, 1_000]] {
            let starts = [0].into_iter().chain(ends.iter().copied());
            let buffers = starts.zip(ends).map(|(start, end)| buffer(whole.values(start..*end)));
            let parts = RowPartTable::new(buffers, 3).unwrap();
            let rows = parts.rows();
            assert_eq!((rows.len(), rows.is_empty()), (1_000, false));
            assert!((0..1_100).chain([u32::MAX]).all(|row| rows.row(row) == whole.row(row)), "{ends:?}");
            assert_eq!(rows.values(600..700), whole.values(600..700));
            assert_eq!(rows.values(0..1_000).is_empty(), ends.len() > 1);
        }
        assert!(RowPartTable::new([Bytes::new(), Bytes::new()], 3).unwrap().rows().is_empty());
        assert!(RowPartTable::new([buffer(&[1.0; 2]), buffer(&[1.0; 4])], 3).is_err());
    }

    #[test]
    fn new_rejects_partial_rows() {
        assert_eq!(Rows::new(&[1.0; 5], 2).unwrap_err(), InvalidShape { values: 5, dims: 2 });
        assert!(Rows::new(&[], 0).is_err());
        assert!(Rows::new(&[], 7).unwrap().is_empty());
    }
}
