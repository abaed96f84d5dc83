//! Reads INT96 timestamps with nanoseconds.
//!
//! Spark, Hive and Impala write timestamps as INT96: a Julian day and the nanoseconds of this day. The row
//! reader of the Parquet library truncates them to milliseconds. This module reads the same columns a second
//! time, record by record, in step with the row reader.

use std::cell::Cell;

use parquet::column::reader::{ColumnReader, ColumnReaderImpl};
use parquet::data_type::{Int96, Int96Type};
use parquet::errors::{ParquetError, Result as ParquetResult};
use parquet::file::reader::{ChunkReader, FileReader as _};
use parquet::file::serialized_reader::SerializedFileReader;

use super::scalars::DAY_NANOS;

/// The Julian day of 1970-01-01.
const EPOCH_DAY: i128 = 2_440_588;

/// Streaming reader for all INT96 columns of a file.
pub(super) struct Int96Columns<R: ChunkReader + 'static> {
    file: SerializedFileReader<R>,
    /// Index of the next row group.
    group: usize,
    /// Number of unread records in the current row group.
    records_left: i64,
    columns: Vec<Int96Column>,
}

#[derive(Default)]
struct Int96Column {
    /// Index of the column in the file.
    index: usize,
    reader: Option<ColumnReaderImpl<Int96Type>>,
    /// The values of the current record that are not null.
    values: Vec<Int96>,
    /// Index of the next value.
    next: Cell<usize>,
}

impl<R: ChunkReader + 'static> Int96Columns<R> {
    /// Reads the columns with these indexes.
    pub(super) fn new(file: SerializedFileReader<R>, indexes: Vec<usize>) -> Int96Columns<R> {
        let columns = indexes.into_iter().map(|index| Int96Column { index, ..Default::default() }).collect();
        Int96Columns { file, group: 0, records_left: 0, columns }
    }

    /// Reads the next record.
    pub(super) fn advance(&mut self) -> ParquetResult<()> {
        while self.records_left <= 0 {
            if self.group >= self.file.num_row_groups() {
                return Err(ParquetError::EOF("a column has fewer records than the file".to_owned()));
            }
            let group = self.file.get_row_group(self.group)?;
            self.group += 1;
            self.records_left = group.metadata().num_rows();
            for column in &mut self.columns {
                column.reader = match group.get_column_reader(column.index)? {
                    ColumnReader::Int96ColumnReader(reader) => Some(reader),
                    _ => None,
                };
            }
        }
        self.records_left -= 1;
        self.columns.iter_mut().try_for_each(Int96Column::advance)
    }

    /// Returns the next value of a column in the current record, in nanoseconds since 1970. `column` is the
    /// position in the list of indexes.
    pub(super) fn next_nanos(&self, column: usize) -> Option<i128> {
        let column = self.columns.get(column)?;
        let value = column.values.get(column.next.get())?;
        column.next.set(column.next.get() + 1);
        nanos(value)
    }
}

impl Int96Column {
    fn advance(&mut self) -> ParquetResult<()> {
        self.values.clear();
        self.next.set(0);
        if let Some(reader) = &mut self.reader {
            let mut defined = Vec::new();
            let mut repeated = Vec::new();
            reader.read_records(1, Some(&mut defined), Some(&mut repeated), &mut self.values)?;
        }
        Ok(())
    }
}

fn nanos(value: &Int96) -> Option<i128> {
    let [low, high, day] = *value.data() else { return None };
    let time = i128::from(high) << 32 | i128::from(low);
    Some((i128::from(day) - EPOCH_DAY) * i128::from(DAY_NANOS) + time)
}
