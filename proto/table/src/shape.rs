//! Finds the types of the values of records, and derives the schema of their table.
//!
//! The shapes of pages merge in any order to the same result, so the schema does not depend on the
//! partitions.

use std::collections::BTreeMap;

use arrow_schema::{DataType, Field, Schema};
use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::payload_reader::{self, InvalidPayload, ValueHead};
use flotilla_model::projection::Projection;
use flotilla_model::record::{FLOAT_INTEGERS_END, Key};
use flotilla_model::restriction::Restriction;
use flotilla_model::schema::{CollectionSpec, FieldType, VectorForm, VectorSpec};
use serde::{Deserialize, Serialize};

use crate::layout::{self, COLUMNS_MAX, EXPIRY, JSON_METADATA, KEY, ORIGINAL_PREFIX};
use crate::times::{self, TimePaths};

/// A field with more different members on all its levels becomes JSON. Such maps are lookup tables.
const MEMBERS_MAX: usize = 256;
/// A name counts as a further column for each such number of bytes, so that a shape has a bounded size.
const NAME_BYTES: usize = 256;

// The kinds of values.
const NULL: u16 = 1;
const BOOL: u16 = 1 << 1;
const INTEGER: u16 = 1 << 2;
const FLOAT: u16 = 1 << 3;
const TEXT: u16 = 1 << 4;
const LIST: u16 = 1 << 5;
const MAP: u16 = 1 << 6;
const TOO_WIDE: u16 = 1 << 7;
// Properties of integers.
const NEGATIVE: u16 = 1 << 8;
const UNSIGNED: u16 = 1 << 9;
const BEYOND_FLOATS: u16 = 1 << 10;
// Properties of the texts and integers of a `datetime` field.
const TIME: u16 = 1 << 11;
const OTHER_NOTATION: u16 = 1 << 12;
const NO_TIME: u16 = 1 << 13;
/// All kinds, without the properties.
const KINDS: u16 = NEGATIVE - 1;

/// Returns the number of columns that a scan counts for a field with this type.
pub(crate) fn column_count(name: &str, data_type: &DataType) -> usize {
    fn members(data_type: &DataType) -> usize {
        let children = crate::decoder::children(data_type).into_iter().map(members).sum::<usize>();
        children + if let DataType::Struct(own) = data_type { own.len() } else { 0 }
    }
    1 + name.len() / NAME_BYTES + Some(members(data_type)).filter(|count| *count <= MEMBERS_MAX).unwrap_or(0)
}

/// The types of the values at one path.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct ValueShape {
    kinds: u16,
    /// Number of values, with nulls.
    count: u64,
    maps: u64,
    /// The elements of all lists.
    items: Option<Box<ValueShape>>,
    members: Members<ValueShape>,
}

/// Shapes by name.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Members<T>(Vec<(String, T)>);

impl<T: Default> Members<T> {
    /// Returns the position of a name, which is usually `expected`. Adds the width of a new one to `width`.
    fn position(&mut self, name: &str, expected: usize, width: &mut usize) -> usize {
        if self.0.get(expected).is_some_and(|(other, _)| other == name) {
            return expected;
        }
        self.0.binary_search_by(|(other, _)| other.as_str().cmp(name)).unwrap_or_else(|position| {
            meter::charge(100 + 4 * (self.0.len() - position));
            *width += 1 + name.len() / NAME_BYTES;
            self.0.insert(position, (name.to_owned(), T::default()));
            position
        })
    }
}

impl ValueShape {
    /// Adds the stored value at the start of `input`, and advances `input` past it.
    fn add(
        &mut self,
        input: &mut &[u8],
        levels: usize,
        width: &mut usize,
        times: Option<&TimePaths>,
    ) -> Result<(), InvalidPayload> {
        self.count += 1;
        if times.is_some_and(|times| times.is_time)
            && let value @ (ValueHead::Int(_) | ValueHead::Unsigned(_) | ValueHead::Text(_)) =
                payload_reader::read_head(&mut { *input })?
        {
            self.kinds |= match times::cell(value) {
                Some((_, true)) => TIME,
                Some((_, false)) => TIME | OTHER_NOTATION,
                None => NO_TIME,
            };
        }
        if let Some((_, rest)) = payload_reader::short_text(input) {
            self.kinds |= TEXT;
            *input = rest;
            return Ok(());
        }
        let levels = levels.checked_sub(1).ok_or(InvalidPayload)?;
        self.kinds |= match payload_reader::read_head(input)? {
            ValueHead::Null => NULL,
            ValueHead::Bool(_) => BOOL,
            ValueHead::Int(int) => {
                let size = if int.unsigned_abs() > FLOAT_INTEGERS_END { BEYOND_FLOATS } else { 0 };
                INTEGER | size | if int < 0 { NEGATIVE } else { 0 }
            }
            ValueHead::Unsigned(_) => INTEGER | UNSIGNED | BEYOND_FLOATS,
            ValueHead::Float(_) => FLOAT,
            ValueHead::Text(_) => TEXT,
            ValueHead::List(count) => {
                let items = self.items.get_or_insert_default();
                (0..count).try_for_each(|_| items.add(input, levels, width, times))?;
                LIST
            }
            ValueHead::Map(count) => {
                self.maps += 1;
                let mut expected = 0;
                for _ in 0..count {
                    let name = payload_reader::read_text(input)?;
                    if *width > MEMBERS_MAX {
                        payload_reader::skip_value(input)?;
                        continue;
                    }
                    let position = self.members.position(name, expected, width);
                    let times = times.and_then(|times| times.member(name));
                    self.members.0[position].1.add(input, levels, width, times)?;
                    expected = position + 1;
                }
                MAP
            }
        };
        Ok(())
    }

    fn merge(&mut self, other: ValueShape, width: &mut usize) {
        self.kinds |= other.kinds;
        self.count += other.count;
        self.maps += other.maps;
        if let Some(items) = other.items {
            self.items.get_or_insert_default().merge(*items, width);
        }
        for (name, member) in other.members.0 {
            let position = self.members.position(&name, 0, width);
            self.members.0[position].1.merge(member, width);
        }
    }

    /// Returns `None` if only JSON can contain the values. Clears `is_exact` if a cell can differ from its
    /// value.
    fn data_type(&self, is_exact: &mut bool) -> Option<DataType> {
        let has = |kinds: u16| self.kinds & kinds == kinds;
        Some(match self.kinds & KINDS & !NULL {
            0 => DataType::Null,
            kinds if kinds & !(TEXT | INTEGER) == 0 && has(TIME) && !has(NO_TIME) => {
                *is_exact &= !has(OTHER_NOTATION);
                times::data_type()
            }
            BOOL => DataType::Boolean,
            INTEGER if has(UNSIGNED | NEGATIVE) => return None,
            INTEGER if has(UNSIGNED) => DataType::UInt64,
            INTEGER => DataType::Int64,
            FLOAT => DataType::Float64,
            kinds if kinds == INTEGER | FLOAT && !has(BEYOND_FLOATS) => {
                *is_exact = false;
                DataType::Float64
            }
            TEXT => DataType::Utf8,
            LIST => DataType::new_list(self.items.as_ref()?.data_type(is_exact)?, true),
            // Parquet and the SQL engines have no structs without members.
            MAP if !self.members.0.is_empty() => {
                let members = self.members.0.iter().map(|(name, member)| {
                    *is_exact &= member.count == self.maps;
                    Some(Field::new(name, member.data_type(is_exact)?, true))
                });
                DataType::Struct(members.collect::<Option<_>>()?)
            }
            _ => return None,
        })
    }
}

/// The values of a top-level field.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct FieldShape {
    value: ValueShape,
    /// Number of members on all levels.
    width: usize,
}

impl FieldShape {
    fn limit_width(&mut self) {
        if self.width > MEMBERS_MAX || self.value.kinds & TOO_WIDE != 0 {
            self.value = ValueShape { kinds: TOO_WIDE, ..ValueShape::default() };
            self.width = MEMBERS_MAX + 1;
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct VectorShape {
    count: u64,
    has_passages: bool,
}

/// The parts of the records that a scan returns.
#[derive(Clone, Copy, Debug, Default)]
pub struct Selection<'a> {
    /// Whether it returns any fields.
    pub with_payload: bool,
    /// `None`: all fields.
    pub fields: Option<&'a Projection>,
    /// Whether it returns the vectors.
    pub with_vectors: bool,
    /// The caller's hidden fields.
    pub restriction: Option<&'a Restriction>,
}

/// The types of the keys, the fields and the vectors of some records.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TableShape {
    /// Number of records.
    pub rows: u64,
    /// Their approximate size.
    pub bytes: u64,
    key_kinds: u16,
    has_expiry: bool,
    fields: Members<FieldShape>,
    /// Number of top-level fields. Further ones are ignored once it exceeds [`COLUMNS_MAX`].
    width: usize,
    vectors: BTreeMap<String, VectorShape>,
    #[serde(skip)]
    expected_field: usize,
}

impl TableShape {
    /// Decodes a page of a [`PageBuilder`](crate::PageBuilder) without a schema.
    pub fn decode(page: &[u8]) -> Result<TableShape, Violation> {
        meter::charge(20 * page.len());
        postcard::from_bytes(page).map_err(|_| Violation::new("shape", "is incomplete or damaged"))
    }

    pub(crate) fn add_field(
        &mut self,
        name: &str,
        input: &mut &[u8],
        times: &TimePaths,
    ) -> Result<(), InvalidPayload> {
        if self.width > COLUMNS_MAX {
            return payload_reader::skip_value(input);
        }
        let before = input.len();
        let position = self.fields.position(name, self.expected_field, &mut self.width);
        self.expected_field = position + 1;
        let field = &mut self.fields.0[position].1;
        field.value.add(input, payload_reader::DEPTH_MAX, &mut field.width, times.member(name))?;
        field.limit_width();
        self.bytes += (before - input.len()) as u64;
        Ok(())
    }

    pub(crate) fn add_vector(&mut self, name: &str, spec: &VectorSpec, has_passages: bool) {
        let vector = match self.vectors.get_mut(name) {
            Some(vector) => vector,
            None => self.vectors.entry(name.to_owned()).or_default(),
        };
        vector.count += 1;
        vector.has_passages |= has_passages;
        self.bytes += 4 * u64::from(spec.dims);
    }

    pub(crate) fn finish_row(&mut self, key: &Key, has_expiry: bool) {
        self.key_kinds |= match key {
            Key::Text(_) => TEXT,
            Key::Number(number) if i64::try_from(*number).is_err() => UNSIGNED,
            Key::Number(_) => INTEGER,
        };
        self.has_expiry |= has_expiry;
        self.rows += 1;
        self.bytes += key.encoded_len() as u64;
        self.expected_field = 0;
    }

    /// Adds other records.
    ///
    /// # Errors
    /// All records together have too many different fields.
    pub fn merge(&mut self, other: TableShape) -> Result<(), Violation> {
        self.rows += other.rows;
        self.bytes += other.bytes;
        self.key_kinds |= other.key_kinds;
        self.has_expiry |= other.has_expiry;
        for (name, other) in other.vectors {
            let vector = self.vectors.entry(name).or_default();
            vector.count += other.count;
            vector.has_passages |= other.has_passages;
        }
        for (name, other) in other.fields.0 {
            let position = self.fields.position(&name, 0, &mut self.width);
            let field = &mut self.fields.0[position].1;
            field.value.merge(other.value, &mut field.width);
            field.limit_width();
        }
        let members =
            self.fields.0.iter().map(|(_, field)| field.width).filter(|width| *width <= MEMBERS_MAX);
        let columns = self.width + members.sum::<usize>();
        if columns > COLUMNS_MAX {
            let reason = format!(
                "a table has at most {COLUMNS_MAX} columns, but the records have {columns} or more different fields: select some"
            );
            return Err(Violation::new("fields", reason));
        }
        Ok(())
    }

    /// Returns the schema of a table that contains the records exactly.
    pub fn schema(&self, spec: &CollectionSpec, selection: Selection<'_>) -> Schema {
        let Selection { with_payload, fields: projection, with_vectors, restriction } = selection;
        // Declared fields keep their columns if no record matches.
        let declared = spec.fields.iter().filter(|(path, _)| {
            let is_selected = projection.map_or(with_payload, |projection| projection.selects(path));
            is_selected && !path.contains('.') && !restriction.is_some_and(|hidden| hidden.hides(path))
        });
        let mut fields: BTreeMap<&str, Option<DataType>> =
            declared.filter_map(|(path, kind)| Some((path.as_str(), Some(declared_type(kind)?)))).collect();
        let mut originals = Vec::new();
        for (name, FieldShape { value, .. }) in &self.fields.0 {
            let mut is_exact = value.kinds & NULL == 0;
            let data_type = value.data_type(&mut is_exact);
            if !is_exact || data_type.is_none() {
                originals.push(Field::new(format!("{ORIGINAL_PREFIX}{name}"), DataType::Utf8, true));
            }
            fields.insert(name, data_type);
        }
        let mut columns = vec![Field::new(KEY, self.key_type(), true)];
        for (name, vector) in spec.vectors.iter().filter(|_| with_vectors) {
            if !restriction.is_some_and(|hidden| hidden.hides_vector(name, spec)) {
                let column = layout::vector_column(name, fields.contains_key(name.as_str()), spec);
                columns.push(Field::new(column, self.vector_type(name, vector), true));
            }
        }
        columns.extend(fields.into_iter().map(|(name, data_type)| {
            let is_json = data_type.is_none();
            let data_type = data_type.unwrap_or(DataType::Utf8);
            let column = Field::new(layout::field_column(name, &data_type, spec), data_type, true);
            if is_json { column.with_metadata([(JSON_METADATA, "true")]) } else { column }
        }));
        columns.extend(self.has_expiry.then(|| Field::new(EXPIRY, DataType::Int64, true)));
        columns.extend(originals);
        Schema::new(columns)
    }

    pub(crate) fn key_type(&self) -> DataType {
        match self.key_kinds {
            kinds if kinds & TEXT != 0 => DataType::Utf8,
            kinds if kinds & UNSIGNED != 0 => DataType::UInt64,
            _ => DataType::Int64,
        }
    }

    fn vector_type(&self, name: &str, spec: &VectorSpec) -> DataType {
        let shape = self.vectors.get(name).copied().unwrap_or_default();
        let list = |item| DataType::new_list(item, true);
        let dense = DataType::new_fixed_size_list(DataType::Float32, spec.dims.cast_signed(), true);
        let pair = |members: [(&str, DataType); 2]| {
            DataType::Struct(
                members.into_iter().map(|(name, member)| Field::new(name, member, true)).collect(),
            )
        };
        match spec.form {
            VectorForm::Sparse => {
                pair([("indices", list(DataType::UInt32)), ("values", list(DataType::Float32))])
            }
            VectorForm::Multi(_) => list(dense),
            _ if shape.has_passages => pair([("members", list(dense)), ("spans", list(DataType::UInt32))]),
            // pyarrow 25 cannot read a file of Parquet with null among lists of a fixed size.
            _ if shape.count < self.rows => list(DataType::Float32),
            _ => dense,
        }
    }
}

/// A point has two notations, so it has no type.
fn declared_type(kind: &FieldType) -> Option<DataType> {
    match kind {
        FieldType::Integer => Some(DataType::Int64),
        FieldType::Float => Some(DataType::Float64),
        FieldType::Bool => Some(DataType::Boolean),
        FieldType::Keyword | FieldType::Text(_) | FieldType::Uuid => Some(DataType::Utf8),
        FieldType::Datetime => Some(times::data_type()),
        FieldType::Geo => None,
    }
}
