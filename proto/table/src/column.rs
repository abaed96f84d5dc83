//! Builds one array of a record batch from stored values and vectors.
//!
//! A column receives only the rows that have a value, and fills the gaps with nulls. So a row costs nothing
//! for the fields that it lacks.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow_array::{
    ArrayRef, BooleanArray, FixedSizeListArray, Float32Array, Float64Array, Int64Array, ListArray, NullArray,
    StringArray, StructArray, TimestampMicrosecondArray, UInt32Array, UInt64Array,
};
use arrow_buffer::{NullBufferBuilder, OffsetBuffer};
use arrow_schema::{ArrowError, DataType, Field, FieldRef, Fields};
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_model::payload_reader::{self, InvalidPayload, ValueHead};
use flotilla_model::record::{FLOAT_INTEGERS_END, PassageVector, Vector};

use crate::layout::JSON_METADATA;
use crate::{json, times};

/// Each map of a list has a cell for all members of its struct, so a small record can need a large batch.
pub(crate) const BATCH_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 2;

/// Why a value was not added. The column is unusable afterwards.
pub(crate) enum PushError {
    Invalid(InvalidPayload),
    OtherType,
    TooLarge,
}

impl From<InvalidPayload> for PushError {
    fn from(error: InvalidPayload) -> PushError {
        PushError::Invalid(error)
    }
}

/// The effects of a value on its batch.
pub(crate) struct Progress {
    /// The approximate size of all columns.
    pub bytes: usize,
    /// Whether the cell equals the value.
    pub is_exact: bool,
}

pub(crate) struct Column {
    validity: NullBufferBuilder,
    values: Values,
}

enum Values {
    Null,
    Bool(Vec<bool>),
    Int(Vec<i64>),
    Unsigned(Vec<u64>),
    Float(Vec<f64>),
    Time(Vec<i64>),
    Index(Vec<u32>),
    Component(Vec<f32>),
    Text { offsets: Vec<i32>, bytes: Vec<u8>, is_json: bool },
    List { item: FieldRef, offsets: Vec<i32>, items: Box<Column> },
    Dense { item: FieldRef, dims: usize, components: Vec<f32> },
    Struct { fields: Fields, members: Vec<Column>, positions: BTreeMap<String, usize>, cell_bytes: usize },
}

/// Returns the size of a null in a column of this type.
pub(crate) fn cell_bytes(data_type: &DataType) -> usize {
    match data_type {
        DataType::Struct(fields) => fields.iter().map(|field| cell_bytes(field.data_type())).sum(),
        DataType::FixedSizeList(_, dims) => 4 * dims.unsigned_abs() as usize,
        _ => 8,
    }
}

impl Column {
    /// Returns `None` for a type that no scan returns.
    pub fn new(field: &Field) -> Option<Column> {
        let values = match field.data_type() {
            DataType::Null => Values::Null,
            DataType::Boolean => Values::Bool(Vec::new()),
            DataType::Int64 => Values::Int(Vec::new()),
            DataType::UInt64 => Values::Unsigned(Vec::new()),
            DataType::Float64 => Values::Float(Vec::new()),
            time @ DataType::Timestamp(..) if *time == times::data_type() => Values::Time(Vec::new()),
            DataType::UInt32 => Values::Index(Vec::new()),
            DataType::Float32 => Values::Component(Vec::new()),
            DataType::Utf8 => {
                let is_json = field.metadata().contains_key(JSON_METADATA);
                Values::Text { offsets: vec![0], bytes: Vec::new(), is_json }
            }
            DataType::List(item) => {
                Values::List { item: item.clone(), offsets: vec![0], items: Box::new(Column::new(item)?) }
            }
            DataType::FixedSizeList(item, dims @ 1..) if *item.data_type() == DataType::Float32 => {
                Values::Dense { item: item.clone(), dims: *dims as usize, components: Vec::new() }
            }
            DataType::Struct(fields) if !fields.is_empty() => Values::Struct {
                fields: fields.clone(),
                members: fields.iter().map(|member| Column::new(member)).collect::<Option<_>>()?,
                positions: fields.iter().map(|member| member.name().clone()).zip(0..).collect(),
                cell_bytes: cell_bytes(field.data_type()),
            },
            _ => return None,
        };
        Some(Column { validity: NullBufferBuilder::new(0), values })
    }

    fn len(&self) -> usize {
        self.validity.len()
    }

    /// Adds nulls until the column has `len` cells, and returns it.
    #[inline]
    pub fn at(&mut self, len: usize) -> &mut Column {
        if self.len() < len {
            self.pad(len);
        }
        self
    }

    fn pad(&mut self, len: usize) {
        self.validity.append_n_nulls(len - self.len());
        match &mut self.values {
            Values::Null | Values::Struct { .. } => {}
            Values::Bool(values) => values.resize(len, false),
            Values::Int(values) | Values::Time(values) => values.resize(len, 0),
            Values::Unsigned(values) => values.resize(len, 0),
            Values::Float(values) => values.resize(len, 0.0),
            Values::Index(values) => values.resize(len, 0),
            Values::Component(values) => values.resize(len, 0.0),
            Values::Text { offsets, .. } | Values::List { offsets, .. } => {
                offsets.resize(len + 1, offsets[offsets.len() - 1]);
            }
            Values::Dense { dims, components, .. } => components.resize(len * *dims, 0.0),
        }
    }

    /// Adds the stored value at the start of `input`, and advances `input` past it.
    pub fn push_stored(&mut self, input: &mut &[u8], progress: &mut Progress) -> Result<(), PushError> {
        let start = *input;
        if let Values::Text { offsets, bytes, is_json: false } = &mut self.values
            && let Some((text, rest)) = payload_reader::short_text(input)
        {
            // `finish` checks that all texts are UTF-8.
            bytes.extend_from_slice(text);
            offsets.push(bytes.len() as i32);
            self.validity.append_non_null();
            *input = rest;
            return Ok(());
        }
        let row = self.len();
        // The depth of the schema limits this recursion.
        match (&mut self.values, payload_reader::read_head(input)?) {
            (_, ValueHead::Null) => {
                self.pad(row + 1);
                return Ok(());
            }
            (Values::Text { offsets, bytes, is_json: true }, _) => {
                *input = start;
                json::write_stored(input, payload_reader::DEPTH_MAX, bytes)?;
                progress.bytes += bytes.len() - offsets[row] as usize;
                progress.is_exact = false;
                offsets.push(bytes.len() as i32);
            }
            (Values::List { offsets, items, .. }, ValueHead::List(count)) => {
                let item_bytes =
                    if let Values::Struct { cell_bytes, .. } = items.values { cell_bytes } else { 8 };
                progress.bytes = progress.bytes.saturating_add(item_bytes.saturating_mul(count as usize));
                if progress.bytes > BATCH_BYTES_MAX {
                    return Err(PushError::TooLarge);
                }
                (0..count).try_for_each(|_| items.push_stored(input, progress))?;
                offsets.push(items.len() as i32);
            }
            (Values::Struct { fields, members, positions, .. }, ValueHead::Map(count)) => {
                progress.is_exact &= count == members.len() as u64;
                let mut position = 0;
                for _ in 0..count {
                    let name = payload_reader::read_text(input)?;
                    if fields.get(position).is_none_or(|expected| expected.name() != name) {
                        position = *positions.get(name).ok_or(PushError::OtherType)?;
                    }
                    members[position].at(row).push_stored(input, progress)?;
                    position += 1;
                }
            }
            (_, scalar) => return self.push_scalar(scalar, progress),
        }
        self.validity.append_non_null();
        Ok(())
    }

    pub fn push_scalar(&mut self, value: ValueHead<'_>, progress: &mut Progress) -> Result<(), PushError> {
        match (&mut self.values, value) {
            (Values::Bool(values), ValueHead::Bool(truth)) => values.push(truth),
            (Values::Int(values), ValueHead::Int(int)) => values.push(int),
            (Values::Unsigned(values), ValueHead::Int(int @ 0..)) => values.push(int.cast_unsigned()),
            (Values::Unsigned(values), ValueHead::Unsigned(int)) => values.push(int),
            (Values::Float(values), ValueHead::Float(float)) => values.push(float),
            (Values::Float(values), ValueHead::Int(int)) if int.unsigned_abs() <= FLOAT_INTEGERS_END => {
                progress.is_exact = false;
                values.push(int as f64);
            }
            (Values::Time(values), value) => {
                let (micros, is_exact) = times::cell(value).ok_or(PushError::OtherType)?;
                progress.is_exact &= is_exact;
                values.push(micros);
            }
            (Values::Text { offsets, bytes, .. }, ValueHead::Text(text)) => {
                bytes.extend_from_slice(text.as_bytes());
                offsets.push(bytes.len() as i32);
            }
            _ => return Err(PushError::OtherType),
        }
        self.validity.append_non_null();
        Ok(())
    }

    pub fn is_text(&self) -> bool {
        matches!(self.values, Values::Text { .. })
    }

    pub fn push_vector(&mut self, vector: &Vector) -> Result<(), PushError> {
        let row = self.len();
        let members = match &mut self.values {
            Values::Struct { members, .. } => &mut members[..],
            _ => &mut [],
        };
        match (vector, members) {
            (Vector::Dense(values), []) => return self.push_components(values),
            (Vector::Multi(vectors), []) => return self.push_members(vectors.iter()),
            (Vector::Sparse(pairs), [indices, values]) => {
                indices.at(row).push_indices(pairs.iter().map(|(index, _)| *index))?;
                values.at(row).push_components(&pairs.iter().map(|(_, value)| *value).collect::<Vec<_>>())?;
            }
            // A short text among long ones has one member, and no spans.
            (Vector::Dense(values), [members, spans]) => {
                members.at(row).push_members([values].into_iter())?;
                spans.at(row).push_indices([].into_iter())?;
            }
            (Vector::Passages(passages), [members, spans]) => {
                members.at(row).push_members(passages.iter().map(|passage| &passage.values))?;
                spans.at(row).push_indices(passages.iter().flat_map(|PassageVector { span, .. }| *span))?;
            }
            _ => return Err(PushError::OtherType),
        }
        self.validity.append_non_null();
        Ok(())
    }

    /// Adds a list. `fill` adds its items.
    fn push_list(
        &mut self,
        fill: impl FnOnce(&mut Column) -> Result<(), PushError>,
    ) -> Result<(), PushError> {
        let Values::List { offsets, items, .. } = &mut self.values else { return Err(PushError::OtherType) };
        fill(items)?;
        offsets.push(items.len() as i32);
        self.validity.append_non_null();
        Ok(())
    }

    fn push_components(&mut self, values: &[f32]) -> Result<(), PushError> {
        if let Values::Dense { dims, components, .. } = &mut self.values
            && *dims == values.len()
        {
            components.extend_from_slice(values);
            self.validity.append_non_null();
            return Ok(());
        }
        self.push_list(|items| {
            let Values::Component(components) = &mut items.values else { return Err(PushError::OtherType) };
            components.extend_from_slice(values);
            items.validity.append_n_non_nulls(values.len());
            Ok(())
        })
    }

    fn push_members<'a>(&mut self, mut vectors: impl Iterator<Item = &'a Vec<f32>>) -> Result<(), PushError> {
        self.push_list(|items| vectors.try_for_each(|values| items.push_components(values)))
    }

    fn push_indices(&mut self, values: impl Iterator<Item = u32>) -> Result<(), PushError> {
        self.push_list(|items| {
            let Values::Index(indices) = &mut items.values else { return Err(PushError::OtherType) };
            indices.extend(values);
            items.validity.append_n_non_nulls(indices.len() - items.validity.len());
            Ok(())
        })
    }

    /// Returns the array with `len` cells.
    pub fn finish(mut self, len: usize) -> Result<ArrayRef, ArrowError> {
        let nulls = self.at(len).validity.finish();
        let offsets_of = |offsets: Vec<i32>| OffsetBuffer::new(offsets.into());
        Ok(match self.values {
            Values::Null => Arc::new(NullArray::new(len)),
            Values::Bool(values) => Arc::new(BooleanArray::new(values.into(), nulls)),
            Values::Int(values) => Arc::new(Int64Array::try_new(values.into(), nulls)?),
            Values::Unsigned(values) => Arc::new(UInt64Array::try_new(values.into(), nulls)?),
            Values::Float(values) => Arc::new(Float64Array::try_new(values.into(), nulls)?),
            Values::Time(values) => Arc::new(
                TimestampMicrosecondArray::try_new(values.into(), nulls)?.with_data_type(times::data_type()),
            ),
            Values::Index(values) => Arc::new(UInt32Array::try_new(values.into(), nulls)?),
            Values::Component(values) => Arc::new(Float32Array::try_new(values.into(), nulls)?),
            Values::Text { offsets, bytes, .. } => {
                Arc::new(StringArray::try_new(offsets_of(offsets), bytes.into(), nulls)?)
            }
            Values::List { item, offsets, items } => {
                let count = items.len();
                Arc::new(ListArray::try_new(item, offsets_of(offsets), items.finish(count)?, nulls)?)
            }
            Values::Dense { item, dims, components } => {
                let components = Arc::new(Float32Array::from(components));
                Arc::new(FixedSizeListArray::try_new(item, dims as i32, components, nulls)?)
            }
            Values::Struct { fields, members, .. } => {
                let members =
                    members.into_iter().map(|member| member.finish(len)).collect::<Result<_, _>>()?;
                Arc::new(StructArray::try_new(fields, members, nulls)?)
            }
        })
    }
}
