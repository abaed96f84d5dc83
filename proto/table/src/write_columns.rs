//! Builds the table of a write. Its columns have prefixes, so their meaning does not depend on the
//! collection.

use std::sync::Arc;

use arrow_array::types::Float32Type;
use arrow_array::{
    ArrayRef, BooleanArray, Float64Array, Int64Array, ListArray, RecordBatch, StringArray, UInt64Array,
};
use arrow_schema::extension::EXTENSION_TYPE_NAME_KEY;
use arrow_schema::{Field, Schema};
use flotilla_model::Violation;
use flotilla_model::payload_reader::DEPTH_MAX;
use flotilla_model::record::{Key, Value};

use crate::layout::{KEY, ORIGINAL_PREFIX, PAYLOAD_PREFIX, VECTOR_PREFIX};
use crate::{ipc, json};

/// The columns of some rows, without their keys.
#[derive(Debug, Default)]
pub struct WriteColumns {
    fields: Vec<Field>,
    arrays: Vec<ArrayRef>,
}

impl WriteColumns {
    /// Adds the top-level field with the name and the extension type of `column`. Null omits the field.
    pub fn add_field(&mut self, column: &Field, array: ArrayRef) {
        self.add(PAYLOAD_PREFIX, column.name(), array).set_metadata(column.metadata().clone());
    }

    /// Adds a vector. Null omits it.
    pub fn add_vector(&mut self, name: &str, array: ArrayRef) {
        self.add(VECTOR_PREFIX, name, array);
    }

    /// Adds a dense vector for each row.
    pub fn add_dense(&mut self, name: &str, vectors: &[Option<&[f32]>]) {
        let lists = vectors.iter().map(|vector| vector.map(|values| values.iter().copied().map(Some)));
        self.add_vector(name, Arc::new(ListArray::from_iter_primitive::<Float32Type, _, _>(lists)));
    }

    /// Adds a field with exactly these values, also if they are null or have several types.
    ///
    /// # Errors
    /// A value is nested too deeply.
    pub fn add_values(&mut self, name: &str, values: &[&Value]) -> Result<(), Violation> {
        if values.contains(&&Value::Null) {
            let originals = values.iter().map(|value| (**value == Value::Null).then_some("null"));
            self.add(ORIGINAL_PREFIX, name, Arc::new(StringArray::from_iter(originals)));
        }
        if let Some(array) = scalars(values) {
            self.add(PAYLOAD_PREFIX, name, array);
            return Ok(());
        }
        let texts = values.iter().map(|value| {
            let stored = postcard::to_vec(value).map_err(ipc::failure)?;
            let mut text = Vec::new();
            json::write_stored(&mut &stored[..], DEPTH_MAX, &mut text).map_err(ipc::failure)?;
            String::from_utf8(text).map(Some).map_err(ipc::failure)
        });
        let array: StringArray = texts.collect::<Result<_, _>>()?;
        self.add(PAYLOAD_PREFIX, name, Arc::new(array))
            .metadata_mut()
            .insert(EXTENSION_TYPE_NAME_KEY, "arrow.json");
        Ok(())
    }

    /// # Errors
    /// A column has another length than `keys`.
    pub fn finish(mut self, keys: &[Key]) -> Result<RecordBatch, Violation> {
        let numbers = keys.iter().map(|key| if let Key::Number(number) = key { Some(*number) } else { None });
        let array: ArrayRef = match numbers.collect::<Option<Vec<u64>>>() {
            Some(numbers) => Arc::new(UInt64Array::from(numbers)),
            None => Arc::new(StringArray::from_iter_values(keys.iter().map(ToString::to_string))),
        };
        self.add("", KEY, array);
        RecordBatch::try_new(Arc::new(Schema::new(self.fields)), self.arrays).map_err(ipc::failure)
    }

    fn add(&mut self, prefix: &str, name: &str, array: ArrayRef) -> &mut Field {
        let field = Field::new(format!("{prefix}{name}"), array.data_type().clone(), true);
        self.arrays.push(array);
        self.fields.push_mut(field)
    }
}

/// Returns `None` unless all values besides null have one scalar type.
fn scalars(values: &[&Value]) -> Option<ArrayRef> {
    fn typed<'a, A: FromIterator<Option<T>> + arrow_array::Array + 'static, T>(
        values: &[&'a Value],
        cell: impl Fn(&'a Value) -> Option<T>,
    ) -> Option<ArrayRef> {
        let cells = values.iter().map(|value| match value {
            Value::Null => Some(None),
            value => cell(value).map(Some),
        });
        Some(Arc::new(cells.collect::<Option<A>>()?))
    }
    match values.iter().find(|value| ***value != Value::Null) {
        Some(Value::Bool(_)) => {
            typed::<BooleanArray, _>(
                values,
                |value| if let Value::Bool(truth) = value { Some(*truth) } else { None },
            )
        }
        Some(Value::Int(_)) => {
            typed::<Int64Array, _>(
                values,
                |value| if let Value::Int(int) = value { Some(*int) } else { None },
            )
        }
        Some(Value::Float(_)) => typed::<Float64Array, _>(values, |value| {
            if let Value::Float(float) = value { Some(*float) } else { None }
        }),
        _ => typed::<StringArray, _>(
            values,
            |value| if let Value::Text(text) = value { Some(text) } else { None },
        ),
    }
}
