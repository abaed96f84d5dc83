//! Passes rows on as columns if an import changes none of their values. The server then converts the same
//! cells that [`ParquetRecordReader::next_row`] would convert.

use std::iter::zip;

use anyhow::Context as _;
use arrow_array::cast::AsArray as _;
use arrow_array::{Array, ArrayRef};
use arrow_select::concat::concat;
use flotilla_model::record::Key;
use flotilla_table::WriteColumns;
use itertools::Itertools as _;

use super::{ParquetRecordReader, catch_panics};
use crate::json;
use crate::read::read_options::ReadOptions;
use crate::read::row_edits::DYNAMIC_FIELDS;

/// Maximum memory of the columns of one [`PlainRows`].
const BYTES_MAX: usize = 8 << 20;

/// Consecutive valid rows of a file.
#[derive(Debug, Default)]
pub struct PlainRows {
    /// Their fields, and the vector of `--vector-field`.
    pub columns: WriteColumns,
    /// The number of rows.
    pub len: usize,
    /// The values of `--key`, or none without that option.
    pub keys: Vec<Key>,
    /// The number of rows with a vector.
    pub vectors: usize,
}

impl ParquetRecordReader {
    /// Returns at most `rows_max` further rows, or `None` if the next ones are not plain.
    pub fn next_plain_rows(
        &mut self,
        rows_max: usize,
        options: &ReadOptions,
    ) -> anyhow::Result<Option<PlainRows>> {
        let is_plain_file = self.layout.is_none()
            && !self.is_edited_export
            && self.range_index.is_none()
            && options.form.json_fields.is_empty()
            && options.form.vector_encoding.is_none()
            && options.form.skipped_fields.iter().all(|field| self.skipped().contains(field));
        let mut rows = PlainRows::default();
        let mut slices: Vec<Vec<ArrayRef>> = Vec::new();
        let mut bytes = 0;
        while is_plain_file && rows.len < rows_max && self.load_batch()? {
            let start = self.batch.rows.start;
            let len = self.batch.rows.len().min(rows_max - rows.len);
            let Some((arrays, keys)) = catch_panics(|| Ok(self.plain_slice(start, len, options)))? else {
                break;
            };
            bytes += arrays.iter().map(|array| array.get_buffer_memory_size()).sum::<usize>();
            if bytes > BYTES_MAX {
                break;
            }
            self.batch.rows.start += len;
            rows.len += len;
            rows.keys.extend(keys);
            slices.push(arrays);
        }
        for (position, column) in self.batch.columns.iter().enumerate().filter(|_| rows.len > 0) {
            let parts = slices.iter().map(|arrays| arrays[position].as_ref()).collect_vec();
            let array = concat(&parts).with_context(|| format!("column `{}`", column.name))?;
            if options.vector_field.as_ref() == Some(&column.name) {
                rows.vectors = array.len() - array.null_count();
                rows.columns.add_vector(&options.vector_name, array);
            } else {
                rows.columns.add_field(&column.cells.field, array);
            }
        }
        Ok((rows.len > 0).then_some(rows))
    }

    /// Returns the columns and the keys of some rows of the present batch, if they are plain.
    fn plain_slice(
        &self,
        start: usize,
        len: usize,
        options: &ReadOptions,
    ) -> Option<(Vec<ArrayRef>, Vec<Key>)> {
        let columns = &self.batch.columns;
        let find = |name: &String| columns.iter().find(|column| column.name == *name);
        let has_plain_names = columns.iter().map(|column| &column.name).all_unique()
            && columns.iter().all(|column| column.path == [&*column.name] && column.name != DYNAMIC_FIELDS)
            && options
                .vector_field
                .iter()
                .all(|name| find(name).is_some() && options.key.as_ref() != Some(name));
        if !has_plain_names {
            return None;
        }
        let arrays = zip(columns, &self.batch.arrays).map(|(column, stored)| {
            if options.vector_field.as_ref() == Some(&column.name) {
                (column.tensor_width.is_none() && is_dense_vector(stored)).then(|| stored.slice(start, len))
            } else {
                column.cells.plain_slice(start, len)
            }
        });
        let arrays = arrays.collect::<Option<_>>()?;
        let Some(name) = &options.key else { return Some((arrays, Vec::new())) };
        let column = find(name)?;
        let keys = (start..start + len).map(|row| json::key_of(&column.value(row).ok()?));
        Some((arrays, keys.collect::<Option<_>>()?))
    }
}

fn is_dense_vector(array: &ArrayRef) -> bool {
    let items = array.as_list_opt::<i32>().map(|lists| lists.values());
    items.is_some_and(|items| items.data_type().is_floating() && items.null_count() == 0)
}
