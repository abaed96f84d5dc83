//! Converts the columns of a record batch to types that [`Cells`] reads. Parquet has some types that Arrow
//! lacks, and the options of an import give bytes a meaning.

use std::iter::zip;
use std::sync::Arc;

use arrow_array::cast::AsArray as _;
use arrow_array::types::{
    Float16Type, Float32Type, Float64Type, Int64Type, TimestampMillisecondType, UInt8Type,
};
use arrow_array::{Array as _, ArrayRef, Float64Array, ListArray, MapArray, StringArray, StructArray};
use arrow_schema::extension::EXTENSION_TYPE_NAME_KEY;
use arrow_schema::{ArrowError, DataType, Field, FieldRef};
use flotilla_model::record::Value;
use flotilla_table::cells::{Cells, RowSize};
use flotilla_table::scalars;
use half::bf16;

const DAY_NANOS: i128 = 86_400_000_000_000;
/// The Julian day of 1970-01-01.
const EPOCH_DAY: i128 = 2_440_588;

/// The meaning of the values of a primitive column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Conversion {
    /// That of their type. Bytes are text.
    Plain,
    /// That of an extension type of Arrow.
    Extension(&'static str),
    /// Timestamps of Spark, Hive and Impala, as 12 bytes.
    Int96,
    /// Timestamps that become milliseconds since 1970.
    Millis,
    /// Binary data that contains a vector.
    ByteList,
    /// Components of a vector, which keep their binary value.
    Component,
    /// Binary data, or a column that `--skip-field` omits. The batches do not contain it.
    Skipped,
}

/// The cells of one top-level column in one batch.
pub(super) struct ColumnCells {
    /// With the type after the conversion.
    pub field: FieldRef,
    array: ArrayRef,
    cells: Cells,
    invalid: InvalidCells,
}

/// The positions in an array whose values have no valid form, with the reasons.
type InvalidCells = Vec<(usize, String)>;

impl ColumnCells {
    /// Consumes one conversion for each primitive column within the array.
    pub fn new(
        field: &Field,
        array: &ArrayRef,
        conversions: &mut dyn Iterator<Item = Conversion>,
    ) -> anyhow::Result<ColumnCells> {
        let (field, array, invalid) = convert(field, array, conversions)?;
        let cells = Cells::new(&array, &field);
        let cells = cells.map_err(|reason| anyhow::anyhow!("column `{}`: {reason}", field.name()))?;
        Ok(ColumnCells { field, array, cells, invalid })
    }

    /// Returns the value of a row, in which NaN is null.
    pub fn value(&self, row: usize) -> Result<Value, String> {
        if let Some((_, reason)) = self.invalid.iter().find(|(other, _)| *other == row) {
            return Err(reason.clone());
        }
        self.cells.value(row, &mut RowSize::default())
    }

    /// Returns some rows, if all have a value that an import does not change.
    pub fn plain_slice(&self, start: usize, len: usize) -> Option<ArrayRef> {
        let kind = self.array.data_type();
        let is_always_plain =
            kind.is_integer() || *kind == DataType::Utf8 && self.field.extension_type_name().is_none();
        let mut values = (start..start + len).map(|row| self.cells.value(row, &mut RowSize::default()));
        let are_plain = is_always_plain || values.all(|value| value.as_ref().is_ok_and(is_plain));
        (self.invalid.is_empty() && are_plain).then(|| self.array.slice(start, len))
    }
}

/// An import removes the dots at the end of names.
fn is_plain(value: &Value) -> bool {
    match value {
        Value::List(items) => items.iter().all(is_plain),
        Value::Map(fields) => fields.iter().all(|(name, value)| !name.ends_with('.') && is_plain(value)),
        _ => true,
    }
}

/// Without the metadata of Arrow, the reader returns only these three nested types.
fn convert(
    field: &Field,
    array: &ArrayRef,
    conversions: &mut dyn Iterator<Item = Conversion>,
) -> Result<(FieldRef, ArrayRef, InvalidCells), ArrowError> {
    let mut field = field.clone();
    let mut invalid = Vec::new();
    let nulls = array.nulls().cloned();
    let array: ArrayRef = match array.data_type() {
        DataType::List(item) => {
            let lists = array.as_list::<i32>();
            let (item, items, invalid_items) = convert(item, lists.values(), conversions)?;
            invalid = containing(invalid_items, lists.offsets());
            Arc::new(ListArray::try_new(item, lists.offsets().clone(), items, nulls)?)
        }
        DataType::Map(entry, _) => {
            let offsets = array.as_map().offsets();
            let entries: ArrayRef = Arc::new(array.as_map().entries().clone());
            let (entry, entries, invalid_entries) = convert(entry, &entries, conversions)?;
            invalid = containing(invalid_entries, offsets);
            Arc::new(MapArray::try_new(entry, offsets.clone(), entries.as_struct().clone(), nulls, false)?)
        }
        DataType::Struct(members) => {
            let members = zip(members, array.as_struct().columns());
            let members = members.map(|(member, values)| convert(member, values, conversions));
            let (members, arrays, invalid_members): (Vec<_>, Vec<_>, Vec<_>) =
                members.collect::<Result<_, _>>()?;
            // The required members of null have arbitrary values.
            invalid.extend(invalid_members.into_iter().flatten().filter(|(row, _)| array.is_valid(*row)));
            Arc::new(StructArray::try_new(members.into(), arrays, nulls)?)
        }
        _ => {
            let conversion = conversions.next().unwrap_or(Conversion::Plain);
            if let Conversion::Extension(name) = conversion {
                field.metadata_mut().insert(EXTENSION_TYPE_NAME_KEY, name);
            }
            convert_primitive(array, conversion, &mut invalid)
        }
    };
    Ok((Arc::new(field.with_data_type(array.data_type().clone())), array, invalid))
}

/// Replaces the positions of items by those of their lists.
fn containing(items: InvalidCells, offsets: &[i32]) -> InvalidCells {
    let list_of = |item: usize| offsets[1..].partition_point(|end| *end as usize <= item);
    items.into_iter().map(|(item, reason)| (list_of(item), reason)).collect()
}

fn convert_primitive(array: &ArrayRef, conversion: Conversion, invalid: &mut InvalidCells) -> ArrayRef {
    let bytes = (0..array.len()).map(|row| {
        array.is_valid(row).then(|| match array.as_fixed_size_binary_opt() {
            Some(values) => values.value(row),
            None => array.as_binary::<i32>().value(row),
        })
    });
    match (conversion, array.data_type()) {
        (Conversion::ByteList, _) => Arc::new(ListArray::from_iter_primitive::<UInt8Type, _, _>(
            bytes.map(|bytes| Some(bytes?.iter().copied().map(Some))),
        )),
        (Conversion::Component, DataType::Float16) => {
            Arc::new(array.as_primitive::<Float16Type>().unary::<_, Float64Type>(f64::from))
        }
        (Conversion::Component, DataType::Float32) => {
            Arc::new(array.as_primitive::<Float32Type>().unary::<_, Float64Type>(f64::from))
        }
        (Conversion::Component, DataType::FixedSizeBinary(2)) => Arc::new(Float64Array::from_iter(
            bytes.map(|bytes| Some(f64::from(bf16::from_le_bytes(*bytes?.first_chunk()?)))),
        )),
        (Conversion::Millis, _) => {
            Arc::new(array.as_primitive::<TimestampMillisecondType>().reinterpret_cast::<Int64Type>())
        }
        (Conversion::Int96, _) => texts(bytes, int96_text, invalid),
        (_, DataType::Binary) => texts(bytes, utf8_text, invalid),
        _ => Arc::clone(array),
    }
}

fn texts<'a>(
    cells: impl Iterator<Item = Option<&'a [u8]>>,
    text: fn(&[u8]) -> Result<String, &'static str>,
    invalid: &mut InvalidCells,
) -> ArrayRef {
    let texts = cells.enumerate().map(|(row, bytes)| {
        Some(text(bytes?).inspect_err(|reason| invalid.push((row, (*reason).into()))).unwrap_or_default())
    });
    Arc::new(StringArray::from_iter(texts))
}

fn utf8_text(bytes: &[u8]) -> Result<String, &'static str> {
    String::from_utf8(bytes.to_vec()).map_err(|_| "binary data that is not UTF-8")
}

/// The bytes contain the nanoseconds of a day, and the Julian day.
fn int96_text(bytes: &[u8]) -> Result<String, &'static str> {
    let (nanos, day) = bytes.first_chunk().zip(bytes.last_chunk()).ok_or("an invalid timestamp")?;
    let days = i128::from(u32::from_le_bytes(*day)) - EPOCH_DAY;
    let nanos = days * DAY_NANOS + i128::from(u64::from_le_bytes(*nanos));
    scalars::rfc3339_from_nanos(nanos).ok_or("a timestamp outside the years 0 to 9999")
}
