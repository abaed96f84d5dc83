//! Finds the columns with binary data, such as images, which records cannot store.

use parquet::basic::{ConvertedType, Type as Physical};
use parquet::column::reader::ColumnReader;
use parquet::errors::Result as ParquetResult;
use parquet::file::reader::FileReader;

/// A value can have many megabytes.
const BATCH_ROWS: usize = 16;

/// Older programs write text as plain bytes, so this reads such a column up to its first value that is not
/// UTF-8.
pub(super) fn has_binary_data(file: &dyn FileReader, index: usize) -> ParquetResult<bool> {
    let column = file.metadata().file_metadata().schema_descr().column(index);
    match (column.physical_type(), column.converted_type()) {
        (Physical::BYTE_ARRAY, ConvertedType::NONE) => has_invalid_text(file, index),
        (Physical::FIXED_LEN_BYTE_ARRAY, ConvertedType::NONE) => Ok(column.logical_type_ref().is_none()),
        (_, converted_type) => Ok(converted_type == ConvertedType::BSON),
    }
}

fn has_invalid_text(file: &dyn FileReader, index: usize) -> ParquetResult<bool> {
    for group in 0..file.num_row_groups() {
        let reader = file.get_row_group(group)?.get_column_reader(index)?;
        let ColumnReader::ByteArrayColumnReader(mut reader) = reader else { continue };
        let mut values = Vec::new();
        while reader.read_records(BATCH_ROWS, Some(&mut Vec::new()), Some(&mut Vec::new()), &mut values)?.0
            > 0
        {
            if values.drain(..).any(|value| str::from_utf8(value.data()).is_err()) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
