//! Converts the cells of an Arrow array to vectors. Their components keep their binary value.

use std::ops::Range;

use arrow_array::Array;
use arrow_array::cast::AsArray as _;
use arrow_array::types::{
    ArrowPrimitiveType, Float16Type, Float32Type, Float64Type, Int8Type, Int16Type, Int32Type, Int64Type,
    UInt8Type, UInt16Type, UInt32Type, UInt64Type,
};
use arrow_schema::{DataType, Field};
use flotilla_model::limits::{PASSAGE_VALUES_MAX, PASSAGES_MAX};
use flotilla_model::record::Vector;
use half::bf16;

use crate::cells::item_range;

/// Returns the length of the members if the column contains tensors of two dimensions.
///
/// # Errors
/// The tensors have more dimensions, or a permutation.
pub fn tensor_width(field: &Field) -> Result<Option<usize>, String> {
    if field.extension_type_name() != Some("arrow.fixed_shape_tensor") {
        return Ok(None);
    }
    let metadata: serde_json::Value =
        serde_json::from_str(field.extension_type_metadata().unwrap_or_default()).unwrap_or_default();
    let numbers = |name: &str| -> Vec<u64> {
        metadata[name].as_array().into_iter().flatten().filter_map(serde_json::Value::as_u64).collect()
    };
    match numbers("shape")[..] {
        [_] => Ok(None),
        [_, width @ (1..)] if numbers("permutation").is_sorted() => Ok(usize::try_from(width).ok()),
        _ => Err(format!(
            "a tensor must have one or two dimensions without a permutation, got {:.200}",
            metadata.to_string()
        )),
    }
}

/// Returns `None` for null. `width` is the result of [`tensor_width`].
pub(crate) fn vector(array: &dyn Array, row: usize, width: Option<usize>) -> Result<Option<Vector>, String> {
    if array.is_null(row) || *array.data_type() == DataType::Null {
        return Ok(None);
    }
    let Some(parts) = array.as_struct_opt() else {
        let (items, range) = list(array, row)?;
        return Ok(Some(match width {
            _ if items.data_type().is_nested() => Vector::Multi(members(array, row)?),
            Some(width) if range.len().div_ceil(width) > PASSAGES_MAX => {
                return Err(too_many(range.len() / width));
            }
            Some(width) => {
                Vector::Multi(components(items, range)?.chunks(width).map(<[f32]>::to_vec).collect())
            }
            None => Vector::Dense(components(items, range)?),
        }));
    };
    let pair = |first, second| parts.column_by_name(first).zip(parts.column_by_name(second));
    if let Some((vectors, spans)) = pair("members", "spans") {
        let mut vectors = members(vectors, row)?;
        let spans = indices(spans, row)?;
        if vectors.len() == 1 && spans.is_empty() {
            return Ok(vectors.pop().map(Vector::Dense));
        }
        let error =
            format!("{} members need {} spans, got {}", vectors.len(), 2 * vectors.len(), spans.len());
        return Vector::from_spans(vectors, &spans).ok_or(error).map(Some);
    }
    let (positions, values) =
        pair("indices", "values").ok_or("a sparse vector has the members `indices` and `values`")?;
    let positions = indices(positions, row)?;
    let values = list(values, row).and_then(|(items, range)| components(items, range))?;
    if positions.len() != values.len() {
        return Err(format!(
            "{} indices and {} values: the numbers must be equal",
            positions.len(),
            values.len()
        ));
    }
    let mut pairs: Vec<(u32, f32)> = positions.into_iter().zip(values).collect();
    pairs.sort_by_key(|(index, _)| *index);
    Ok(Some(Vector::Sparse(pairs)))
}

fn too_many(vectors: usize) -> String {
    format!("has {vectors} vectors, the limit is {PASSAGES_MAX}")
}

/// Returns the items of a list that is not null and contains no null.
fn list(array: &dyn Array, row: usize) -> Result<(&dyn Array, Range<usize>), String> {
    let (items, range) =
        item_range(array, row).filter(|_| !matches!(array.data_type(), DataType::Map(..))).ok_or_else(
            || format!("a vector is a list of numbers, got the type {:.200}", array.data_type().to_string()),
        )?;
    flotilla_meter::charge(20 + range.len());
    if range.len() > PASSAGE_VALUES_MAX {
        return Err(format!("has {} components, the limit is {PASSAGE_VALUES_MAX}", range.len()));
    }
    if array.is_null(row) || items.null_count() > 0 && range.clone().any(|item| items.is_null(item)) {
        return Err("must not have missing components".to_owned());
    }
    Ok((items, range))
}

fn members(array: &dyn Array, row: usize) -> Result<Vec<Vec<f32>>, String> {
    let (vectors, range) = list(array, row)?;
    if range.len() > PASSAGES_MAX {
        return Err(too_many(range.len()));
    }
    let mut count = 0;
    let members = range.map(|member| {
        let (items, range) = list(vectors, member)?;
        count += range.len();
        if count > PASSAGE_VALUES_MAX {
            return Err(format!("has more than {PASSAGE_VALUES_MAX} components, which is the limit"));
        }
        components(items, range)
    });
    members.collect()
}

fn components(items: &dyn Array, range: Range<usize>) -> Result<Vec<f32>, String> {
    match items.data_type() {
        DataType::Float32 => Ok(items.as_primitive::<Float32Type>().values()[range].to_vec()),
        _ => Ok(numbers(items, range)?.into_iter().map(|number| number as f32).collect()),
    }
}

fn indices(array: &dyn Array, row: usize) -> Result<Vec<u32>, String> {
    let (items, range) = list(array, row)?;
    let index = |number: f64| {
        let index = Some(number as u32).filter(|index| f64::from(*index) == number);
        index.ok_or_else(|| format!("an index must be an integer from 0 to {}, got {number}", u32::MAX))
    };
    numbers(items, range)?.into_iter().map(index).collect()
}

fn numbers(items: &dyn Array, range: Range<usize>) -> Result<Vec<f64>, String> {
    fn widen<T: ArrowPrimitiveType>(
        items: &dyn Array,
        range: Range<usize>,
        convert: impl Fn(T::Native) -> f64,
    ) -> Vec<f64> {
        items.as_primitive::<T>().values()[range].iter().map(|number| convert(*number)).collect()
    }
    Ok(match items.data_type() {
        _ if range.is_empty() => Vec::new(),
        DataType::Float16 => widen::<Float16Type>(items, range, f64::from),
        DataType::Float32 => widen::<Float32Type>(items, range, f64::from),
        DataType::Float64 => widen::<Float64Type>(items, range, f64::from),
        DataType::Int8 => widen::<Int8Type>(items, range, f64::from),
        DataType::Int16 => widen::<Int16Type>(items, range, f64::from),
        DataType::Int32 => widen::<Int32Type>(items, range, f64::from),
        DataType::Int64 => widen::<Int64Type>(items, range, |int| int as f64),
        DataType::UInt8 => widen::<UInt8Type>(items, range, f64::from),
        DataType::UInt16 => widen::<UInt16Type>(items, range, f64::from),
        DataType::UInt32 => widen::<UInt32Type>(items, range, f64::from),
        DataType::UInt64 => widen::<UInt64Type>(items, range, |int| int as f64),
        DataType::Boolean => range.map(|item| items.as_boolean().value(item).into()).collect(),
        // Arrow has no type for bfloat16. Lance stores it in this way.
        DataType::FixedSizeBinary(2) => {
            let values = &items.as_fixed_size_binary().value_data().as_chunks::<2>().0[range];
            values.iter().map(|bytes| bf16::from_le_bytes(*bytes).into()).collect()
        }
        other => {
            return Err(format!("the components must be numbers, got the type {:.200}", other.to_string()));
        }
    })
}
