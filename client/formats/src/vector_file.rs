//! Reads matrices of numbers row by row: NumPy arrays, and the vector files of public benchmarks.
//!
//! | extension | content |
//! |---|---|
//! | `.npy` | a NumPy array with one or two dimensions ([`npy`]) |
//! | `.fvecs`, `.bvecs`, `.ivecs` | 32-bit floats, bytes or 32-bit integers; a length precedes each row |
//! | `.fbin`, `.u8bin`, `.i8bin`, `.ibin` | the numbers of rows and columns, then the values |
//! | `.hdf5`, `.h5` | a dataset of an HDF5 file ([`hdf5`]); `base.hdf5:test` selects the dataset `test` |
//!
//! The size of a row is limited, and the file must contain all values that its header declares. So an invalid
//! header cannot cause large allocations.

use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

mod hdf5;
mod npy;
#[cfg(test)]
mod tests;

/// Maximum number of values per row.
const COLUMNS_MAX: u64 = 1 << 20;
/// Maximum size in bytes of the rows that are converted from column-major order at once.
const BLOCK_BYTES: usize = 16 << 20;
const BUFFER_BYTES: usize = 64 << 10;

/// Value type of a matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NumberType {
    I8,
    U8,
    I16,
    U16,
    I32,
    U32,
    I64,
    U64,
    F16,
    F32,
    F64,
}

impl NumberType {
    fn bytes(self) -> usize {
        match self {
            Self::I8 | Self::U8 => 1,
            Self::I16 | Self::U16 | Self::F16 => 2,
            Self::I32 | Self::U32 | Self::F32 => 4,
            Self::I64 | Self::U64 | Self::F64 => 8,
        }
    }
}

/// Position, type and order of the values in a file.
#[derive(Clone, Copy, Debug)]
struct MatrixLayout {
    number_type: NumberType,
    is_big_endian: bool,
    /// Whether the file contains one column after the other.
    is_column_major: bool,
    /// Whether each row starts with its length as a 32-bit integer.
    has_row_lengths: bool,
    /// Position of the first row in bytes.
    start: u64,
    rows: u64,
    columns: u64,
}

impl MatrixLayout {
    /// Creates a layout of little-endian rows without gaps.
    fn new(number_type: NumberType, start: u64, rows: u64, columns: u64) -> MatrixLayout {
        let is_big_endian = false;
        let is_column_major = false;
        let has_row_lengths = false;
        MatrixLayout { number_type, is_big_endian, is_column_major, has_row_lengths, start, rows, columns }
    }
}

/// Streaming reader for the rows of a matrix.
#[derive(Debug)]
pub struct VectorFileReader<R> {
    source: R,
    layout: MatrixLayout,
    read: u64,
    bytes: Vec<u8>,
    /// For column-major files: the current rows, converted to row-major order.
    block: Vec<u8>,
}

/// A matrix in memory, in row-major order.
#[derive(Clone, Debug, PartialEq)]
pub struct Matrix {
    /// The values of all rows, one row after the other.
    pub data: Vec<f32>,
    /// Number of values per row.
    pub columns: usize,
}

/// Opens a file. Its extension determines the format; without a known one, it is a NumPy array.
///
/// # Errors
/// Returns an error if the file cannot be read, has an unsupported format, or is shorter than its header
/// declares.
pub fn open(path: &Path) -> Result<VectorFileReader<BufReader<File>>> {
    let (path, dataset) = split_dataset(path);
    open_dataset(path, dataset).with_context(|| format!("reading {}", path.display()))
}

fn open_dataset(path: &Path, dataset: Option<&str>) -> Result<VectorFileReader<BufReader<File>>> {
    let file = File::open(path)?;
    let mut source = BufReader::with_capacity(BUFFER_BYTES, file);
    let layout = match extension(path).as_str() {
        "fvecs" => layout_with_row_lengths(&mut source, NumberType::F32),
        "bvecs" => layout_with_row_lengths(&mut source, NumberType::U8),
        "ivecs" => layout_with_row_lengths(&mut source, NumberType::I32),
        "fbin" => layout_with_counts(&mut source, NumberType::F32),
        "u8bin" => layout_with_counts(&mut source, NumberType::U8),
        "i8bin" => layout_with_counts(&mut source, NumberType::I8),
        "ibin" => layout_with_counts(&mut source, NumberType::I32),
        "hdf5" | "h5" => hdf5::layout(File::open(path)?, dataset),
        _ => npy::layout(&mut source),
    };
    VectorFileReader::new(source, layout?)
}

/// Reads a whole file as `f32` values.
///
/// # Errors
/// Returns the errors of [`open`] and read errors.
pub fn read_f32_matrix(path: &Path) -> Result<Matrix> {
    let mut reader = open(path)?;
    let mut data = Vec::new();
    let mut row = Vec::new();
    while reader.next_f32(&mut row).with_context(|| format!("reading {}", path.display()))? {
        data.extend_from_slice(&row);
    }
    Ok(Matrix { data, columns: reader.columns() })
}

fn extension(path: &Path) -> String {
    path.extension().and_then(|extension| extension.to_str()).unwrap_or_default().to_ascii_lowercase()
}

/// Splits `base.hdf5:test` into the path of the file and the name of the dataset.
pub fn split_dataset(path: &Path) -> (&Path, Option<&str>) {
    let parts = path.to_str().and_then(|text| text.rsplit_once(':'));
    match parts.map(|(file, dataset)| (Path::new(file), dataset)) {
        Some((file, dataset)) if ["hdf5", "h5"].contains(&extension(file).as_str()) => (file, Some(dataset)),
        _ => (path, None),
    }
}

/// Reads the layout of files in which each row starts with its length.
fn layout_with_row_lengths(source: &mut (impl Read + Seek), number_type: NumberType) -> Result<MatrixLayout> {
    let bytes = source.seek(SeekFrom::End(0))?;
    source.rewind()?;
    let columns = u64::from(u32::from_le_bytes(read_array(source)?));
    let row_bytes = 4 + columns * number_type.bytes() as u64;
    ensure!(
        bytes.is_multiple_of(row_bytes),
        "the first row has {columns} values, but the file size of {bytes} bytes is not a multiple of {row_bytes}"
    );
    let layout = MatrixLayout::new(number_type, 0, bytes / row_bytes, columns);
    Ok(MatrixLayout { has_row_lengths: true, ..layout })
}

/// Reads the layout of files that start with the numbers of rows and columns. Rejects files with further
/// values.
fn layout_with_counts(source: &mut (impl Read + Seek), number_type: NumberType) -> Result<MatrixLayout> {
    let counts = [read_array(source)?, read_array(source)?];
    let [rows, columns] = counts.map(|count| u64::from(u32::from_le_bytes(count)));
    let declared_bytes = rows.saturating_mul(columns).saturating_mul(number_type.bytes() as u64);
    let bytes = source.seek(SeekFrom::End(0))?.saturating_sub(8);
    ensure!(
        bytes <= declared_bytes,
        "the header declares {rows} x {columns} values in {declared_bytes} bytes, but the file has {bytes}"
    );
    Ok(MatrixLayout::new(number_type, 8, rows, columns))
}

impl<R: Read + Seek> VectorFileReader<R> {
    /// Creates a reader for a NumPy array.
    ///
    /// # Errors
    /// Returns an error if the source is not a supported array, or is shorter than its header declares.
    pub fn npy(mut source: R) -> Result<Self> {
        let layout = npy::layout(&mut source)?;
        Self::new(source, layout)
    }

    fn new(mut source: R, layout: MatrixLayout) -> Result<Self> {
        let MatrixLayout { start, rows, columns, .. } = layout;
        ensure!(
            (1..=COLUMNS_MAX).contains(&columns),
            "rows of {columns} values are not supported, only 1 to {COLUMNS_MAX}"
        );
        let row_bytes = columns * layout.number_type.bytes() as u64;
        let stored_bytes = row_bytes + if layout.has_row_lengths { 4 } else { 0 };
        let end = rows.checked_mul(stored_bytes).and_then(|bytes| bytes.checked_add(start));
        let length = source.seek(SeekFrom::End(0))?;
        ensure!(
            end.is_some_and(|end| end <= length),
            "the file is truncated: its header declares {rows} x {columns} values, it has {length} bytes"
        );
        source.seek(SeekFrom::Start(start))?;
        Ok(Self { source, layout, read: 0, bytes: vec![0; row_bytes as usize], block: Vec::new() })
    }

    /// Returns the number of rows in the file, including those already read.
    pub fn rows(&self) -> u64 {
        self.layout.rows
    }

    /// Returns the position of the first row in bytes. Each dataset of an HDF5 file has another one.
    pub fn start(&self) -> u64 {
        self.layout.start
    }

    /// Returns the number of values per row; 1 for one-dimensional arrays.
    pub fn columns(&self) -> usize {
        self.layout.columns as usize
    }

    /// Reads the bytes of the next row in little-endian order. Returns false after the last one.
    fn advance(&mut self) -> Result<bool> {
        let row = self.read;
        let rows = self.layout.rows;
        if row == rows {
            return Ok(false);
        }
        self.read_row().with_context(|| format!("row {row} of {rows}"))?;
        if self.layout.is_big_endian {
            self.bytes.chunks_exact_mut(self.layout.number_type.bytes()).for_each(<[u8]>::reverse);
        }
        self.read += 1;
        Ok(true)
    }

    fn read_row(&mut self) -> Result<()> {
        if self.layout.is_column_major {
            return self.read_row_of_columns();
        }
        if self.layout.has_row_lengths {
            let length = u32::from_le_bytes(read_array(&mut self.source)?);
            let columns = self.layout.columns;
            ensure!(u64::from(length) == columns, "{length} values, but the first row has {columns}");
        }
        Ok(self.source.read_exact(&mut self.bytes)?)
    }

    /// Reads a row of a column-major file. Converts many rows at once, so that each read is large.
    fn read_row_of_columns(&mut self) -> Result<()> {
        let row_bytes = self.bytes.len();
        let block_rows = (BLOCK_BYTES / row_bytes).max(1) as u64;
        if self.read.is_multiple_of(block_rows) {
            self.read_block(block_rows.min(self.layout.rows - self.read) as usize)?;
        }
        let offset = (self.read % block_rows) as usize * row_bytes;
        self.bytes.copy_from_slice(&self.block[offset..offset + row_bytes]);
        Ok(())
    }

    fn read_block(&mut self, rows: usize) -> Result<()> {
        let size = self.layout.number_type.bytes();
        let row_bytes = self.bytes.len();
        self.block.resize(rows * row_bytes, 0);
        let mut column_bytes = vec![0; rows * size];
        for column in 0..self.layout.columns {
            let position = self.layout.start + (column * self.layout.rows + self.read) * size as u64;
            self.source.seek(SeekFrom::Start(position))?;
            self.source.read_exact(&mut column_bytes)?;
            let offset = column as usize * size;
            for (row, value) in self.block.chunks_exact_mut(row_bytes).zip(column_bytes.chunks_exact(size)) {
                row[offset..offset + size].copy_from_slice(value);
            }
        }
        Ok(())
    }

    /// Replaces `row` with the next row, converted to the nearest `f32` values. Returns false after the last
    /// row.
    ///
    /// # Errors
    /// Returns an error if the source cannot be read.
    pub fn next_f32(&mut self, row: &mut Vec<f32>) -> Result<bool> {
        row.clear();
        if !self.advance()? {
            return Ok(false);
        }
        let bytes = &self.bytes;
        match self.layout.number_type {
            NumberType::I8 => row.extend(values(bytes, |b| f32::from(i8::from_le_bytes(b)))),
            NumberType::U8 => row.extend(values(bytes, |b| f32::from(u8::from_le_bytes(b)))),
            NumberType::I16 => row.extend(values(bytes, |b| f32::from(i16::from_le_bytes(b)))),
            NumberType::U16 => row.extend(values(bytes, |b| f32::from(u16::from_le_bytes(b)))),
            NumberType::I32 => row.extend(values(bytes, |b| i32::from_le_bytes(b) as f32)),
            NumberType::U32 => row.extend(values(bytes, |b| u32::from_le_bytes(b) as f32)),
            NumberType::I64 => row.extend(values(bytes, |b| i64::from_le_bytes(b) as f32)),
            NumberType::U64 => row.extend(values(bytes, |b| u64::from_le_bytes(b) as f32)),
            NumberType::F16 => row.extend(values(bytes, |b| half::f16::from_le_bytes(b).to_f32())),
            NumberType::F32 => row.extend(values(bytes, f32::from_le_bytes)),
            NumberType::F64 => row.extend(values(bytes, |b| f64::from_le_bytes(b) as f32)),
        }
        Ok(true)
    }

    /// Replaces `row` with the next row of an integer matrix. Returns false after the last row.
    ///
    /// # Errors
    /// Returns an error if the file contains floats or a value beyond `i64`, or if it cannot be read.
    pub fn next_i64(&mut self, row: &mut Vec<i64>) -> Result<bool> {
        row.clear();
        if !self.advance()? {
            return Ok(false);
        }
        let bytes = &self.bytes;
        match self.layout.number_type {
            NumberType::I8 => row.extend(values(bytes, |b| i64::from(i8::from_le_bytes(b)))),
            NumberType::U8 => row.extend(values(bytes, |b| i64::from(u8::from_le_bytes(b)))),
            NumberType::I16 => row.extend(values(bytes, |b| i64::from(i16::from_le_bytes(b)))),
            NumberType::U16 => row.extend(values(bytes, |b| i64::from(u16::from_le_bytes(b)))),
            NumberType::I32 => row.extend(values(bytes, |b| i64::from(i32::from_le_bytes(b)))),
            NumberType::U32 => row.extend(values(bytes, |b| i64::from(u32::from_le_bytes(b)))),
            NumberType::I64 => row.extend(values(bytes, i64::from_le_bytes)),
            NumberType::U64 => {
                for value in values(bytes, u64::from_le_bytes) {
                    row.push(i64::try_from(value).with_context(|| format!("{value} is too large for i64"))?);
                }
            }
            NumberType::F16 | NumberType::F32 | NumberType::F64 => {
                anyhow::bail!("the file contains floats instead of integers")
            }
        }
        Ok(true)
    }
}

fn read_array<const N: usize>(source: &mut impl Read) -> Result<[u8; N]> {
    let mut bytes = [0; N];
    source.read_exact(&mut bytes).context("the header is truncated")?;
    Ok(bytes)
}

fn values<const N: usize, T>(bytes: &[u8], decode: impl Fn([u8; N]) -> T) -> impl Iterator<Item = T> {
    bytes.as_chunks::<N>().0.iter().map(move |bytes| decode(*bytes))
}
