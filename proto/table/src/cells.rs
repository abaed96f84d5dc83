//! Converts the cells of an Arrow array to values, by the table in `docs/src/data-model.md`.

use std::ops::Range;

use arrow_array::cast::AsArray as _;
use arrow_array::types::{
    ArrowPrimitiveType, Date32Type, Date64Type, Decimal32Type, Decimal64Type, Decimal128Type, Decimal256Type,
    Float16Type, Float32Type, Float64Type, Int8Type, Int16Type, Int32Type, Int64Type, UInt8Type, UInt16Type,
    UInt32Type, UInt64Type,
};
use arrow_array::{Array, ArrayRef, make_array};
use arrow_buffer::ArrowNativeType as _;
use arrow_schema::{DataType, Field, TimeUnit};
use flotilla_meter as meter;
use flotilla_model::limits::PAYLOAD_BYTES_MAX;
use flotilla_model::record::{Payload, Value};

use crate::{json, scalars};

/// The size of a value and of a map in a [`RowSize`], besides their contents.
const VALUE_BYTES: usize = 2;
const MAP_BYTES: usize = 12;
const DAY_MILLIS: i64 = 86_400_000;

/// The size of the values of a row so far. Dictionaries and views repeat values, so a small batch can
/// describe a row of any size.
#[derive(Clone, Copy, Debug, Default)]
pub struct RowSize(pub usize);

impl RowSize {
    /// Structs and originals make a row larger than its payload.
    const BYTES_MAX: usize = 8 * PAYLOAD_BYTES_MAX;

    fn add(&mut self, bytes: usize) -> Result<(), String> {
        meter::charge(20 + bytes);
        self.0 += bytes;
        if self.0 > RowSize::BYTES_MAX {
            return Err(format!("the payload has more than {PAYLOAD_BYTES_MAX} bytes, which is the limit"));
        }
        Ok(())
    }
}

type Read = Box<dyn Fn(usize, &mut RowSize) -> Result<Value, String> + Send + Sync>;

/// Reads the cells of one array.
pub struct Cells {
    array: ArrayRef,
    read: Read,
}

/// Returns the range of an element of an array of lists or maps within its items.
pub(crate) fn item_range(array: &dyn Array, row: usize) -> Option<(&ArrayRef, Range<usize>)> {
    fn between<T: arrow_buffer::ArrowNativeType>(offsets: &[T], row: usize) -> Range<usize> {
        offsets[row].as_usize()..offsets[row + 1].as_usize()
    }
    let sized = |start: usize, len: usize| start..start + len;
    Some(match array.data_type() {
        DataType::List(_) => {
            (array.as_list::<i32>().values(), between(array.as_list::<i32>().offsets(), row))
        }
        DataType::LargeList(_) => {
            (array.as_list::<i64>().values(), between(array.as_list::<i64>().offsets(), row))
        }
        DataType::ListView(_) => {
            let lists = array.as_list_view::<i32>();
            (lists.values(), sized(lists.value_offset(row).as_usize(), lists.value_size(row).as_usize()))
        }
        DataType::LargeListView(_) => {
            let lists = array.as_list_view::<i64>();
            (lists.values(), sized(lists.value_offset(row).as_usize(), lists.value_size(row).as_usize()))
        }
        DataType::FixedSizeList(_, len) => {
            (array.as_fixed_size_list().values(), sized(row * len.as_usize(), len.as_usize()))
        }
        DataType::Map(..) => (array.as_map().values(), between(array.as_map().offsets(), row)),
        _ => return None,
    })
}

fn primitive<T: ArrowPrimitiveType>(
    array: &dyn Array,
    convert: impl Fn(T::Native) -> Result<Value, String> + Send + Sync + 'static,
) -> Read {
    let values = array.as_primitive::<T>().values().clone();
    Box::new(move |row, _| convert(values[row]))
}

fn integer<T: ArrowPrimitiveType<Native: Into<i64>>>(array: &dyn Array) -> Read {
    primitive::<T>(array, |int| Ok(Value::Int(int.into())))
}

fn decimal<T: ArrowPrimitiveType<Native: ToString>>(array: &dyn Array, scale: i8) -> Read {
    primitive::<T>(array, move |digits| scalars::decimal(&digits.to_string(), scale))
}

/// Reads the integers of a temporal type.
fn temporal(
    array: &dyn Array,
    convert: impl Fn(i64) -> Result<Value, String> + Send + Sync + 'static,
) -> Read {
    let data = array.to_data();
    if data.data_type().primitive_width() == Some(4) {
        Box::new(move |row, _| convert(data.buffer::<i32>(0)[row].into()))
    } else {
        Box::new(move |row, _| convert(data.buffer::<i64>(0)[row]))
    }
}

fn nanos(count: i64, unit: TimeUnit) -> i128 {
    i128::from(count)
        * match unit {
            TimeUnit::Second => 1_000_000_000,
            TimeUnit::Millisecond => 1_000_000,
            TimeUnit::Microsecond => 1_000,
            TimeUnit::Nanosecond => 1,
        }
}

/// Older programs write text as bytes.
fn bytes<A: Array + Clone + 'static>(array: &A, bytes: fn(&A, usize) -> &[u8]) -> Read {
    let array = array.clone();
    Box::new(move |row, size| {
        size.add(bytes(&array, row).len())?;
        Ok(str::from_utf8(bytes(&array, row))
            .map_err(|_| "records cannot store bytes that are not UTF-8")?
            .into())
    })
}

fn texts<A: Array + Clone + 'static>(array: &A, field: &Field, text: fn(&A, usize) -> &str) -> Read {
    let array = array.clone();
    let is_json = field.extension_type_name() == Some("arrow.json");
    Box::new(move |row, size| {
        let text = text(&array, row);
        size.add(if is_json { 2 * text.len() } else { text.len() })?;
        if is_json { json::parse(text) } else { Ok(Value::Text(text.to_owned())) }
    })
}

/// Reads an array whose cells are positions in `values`.
fn indirect(values: Cells, position: impl Fn(usize) -> usize + Send + Sync + 'static) -> Read {
    Box::new(move |row, size| values.value(position(row), size))
}

fn lists(array: &ArrayRef, item: &Field) -> Result<Read, String> {
    let items = array.to_data().child_data().first().cloned().map(make_array).ok_or("has no items")?;
    let items = Cells::new(&items, item)?;
    let array = array.clone();
    Ok(Box::new(move |row, size| {
        let range = item_range(&array, row).map_or(0..0, |(_, range)| range);
        range.map(|item| items.value(item, size)).collect::<Result<_, _>>().map(Value::List)
    }))
}

fn structs(array: &ArrayRef) -> Result<Read, String> {
    let array = array.as_struct();
    let members = array.fields().iter().zip(array.columns());
    let members = members.map(|(field, member)| Ok((field.name().clone(), Cells::new(member, field)?)));
    let members: Vec<(String, Cells)> = members.collect::<Result<_, String>>()?;
    Ok(Box::new(move |row, size| {
        map_of(members.iter().map(|(name, member)| Ok((name.clone(), member, row))), size)
    }))
}

fn maps(array: &ArrayRef) -> Result<Read, String> {
    let entries = array.as_map().entries();
    let [names, values] = [0, 1].map(|part| Cells::new(entries.column(part), &entries.fields()[part]));
    let (names, values, array) = (names?, values?, array.clone());
    Ok(Box::new(move |row, size| {
        let entries = item_range(&array, row).map_or(0..0, |(_, range)| range).map(|entry| {
            let name = match names.value(entry, &mut RowSize::default())? {
                Value::Text(name) => name,
                name => name.integer().map(|integer| integer.to_string()).ok_or_else(|| {
                    format!("the names in a map must be texts or integers, got {}", name.type_name())
                })?,
            };
            Ok((name, &values, entry))
        });
        map_of(entries, size)
    }))
}

/// Each entry has a name, and the position of its value.
fn map_of<'a>(
    entries: impl Iterator<Item = Result<(String, &'a Cells, usize), String>>,
    size: &mut RowSize,
) -> Result<Value, String> {
    size.add(MAP_BYTES)?;
    let mut map = Payload::new();
    for entry in entries {
        let (name, values, position) = entry?;
        size.add(name.len())?;
        if map.contains_key(&name) {
            return Err(format!("the name `{name:.255}` occurs twice in a map"));
        }
        map.insert(name, values.value(position, size)?);
    }
    Ok(Value::Map(map))
}

impl Cells {
    /// `field` contains the extension type of the array.
    ///
    /// # Errors
    /// Records cannot store the type.
    pub fn new(array: &ArrayRef, field: &Field) -> Result<Cells, String> {
        use DataType::*;
        let float = |float: f64| Ok(if float.is_nan() { Value::Null } else { Value::Float(float) });
        let read: Read = match (array.data_type().clone(), field.extension_type_name()) {
            (Null, _) => Box::new(|_, _| Ok(Value::Null)),
            (Boolean, _) => {
                let values = array.as_boolean().values().clone();
                Box::new(move |row, _| Ok(Value::Bool(values.value(row))))
            }
            (Int8, Some("arrow.bool8")) => primitive::<Int8Type>(array, |byte| Ok(Value::Bool(byte != 0))),
            (Int8, _) => integer::<Int8Type>(array),
            (Int16, _) => integer::<Int16Type>(array),
            (Int32, _) => integer::<Int32Type>(array),
            (Int64, _) => integer::<Int64Type>(array),
            (UInt8, _) => integer::<UInt8Type>(array),
            (UInt16, _) => integer::<UInt16Type>(array),
            (UInt32, _) => integer::<UInt32Type>(array),
            (UInt64, _) => primitive::<UInt64Type>(array, |int| Ok(Value::unsigned(int))),
            (Float16, _) => primitive::<Float16Type>(array, move |x| float(scalars::shortest_f16(x))),
            (Float32, _) => primitive::<Float32Type>(array, move |x| float(scalars::shortest_f32(x))),
            (Float64, _) => primitive::<Float64Type>(array, float),
            (Decimal32(_, scale), _) => decimal::<Decimal32Type>(array, scale),
            (Decimal64(_, scale), _) => decimal::<Decimal64Type>(array, scale),
            (Decimal128(_, scale), _) => decimal::<Decimal128Type>(array, scale),
            (Decimal256(_, scale), _) => decimal::<Decimal256Type>(array, scale),
            (Date32, _) => primitive::<Date32Type>(array, |days| scalars::date(days.into())),
            (Date64, _) => {
                primitive::<Date64Type>(array, |millis| scalars::date(millis.div_euclid(DAY_MILLIS)))
            }
            (Timestamp(unit, _), _) => temporal(array, move |count| scalars::timestamp(nanos(count, unit))),
            (Time32(unit) | Time64(unit), _) => {
                temporal(array, move |count| scalars::time_of_day(nanos(count, unit)))
            }
            (Duration(_), _) => temporal(array, |count| Ok(Value::Int(count))),
            (Utf8, _) => texts(array.as_string::<i32>(), field, |array, row| array.value(row)),
            (LargeUtf8, _) => texts(array.as_string::<i64>(), field, |array, row| array.value(row)),
            (Utf8View, _) => texts(array.as_string_view(), field, |array, row| array.value(row)),
            (Binary, _) => bytes(array.as_binary::<i32>(), |array, row| array.value(row)),
            (LargeBinary, _) => bytes(array.as_binary::<i64>(), |array, row| array.value(row)),
            (BinaryView, _) => bytes(array.as_binary_view(), |array, row| array.value(row)),
            (FixedSizeBinary(16), Some("arrow.uuid")) => {
                let uuids = array.as_fixed_size_binary().clone();
                Box::new(move |row, _| scalars::uuid(uuids.value(row)))
            }
            (
                List(item) | LargeList(item) | ListView(item) | LargeListView(item) | FixedSizeList(item, _),
                _,
            ) => lists(array, &item)?,
            (Struct(_), _) => structs(array)?,
            (Map(..), _) => maps(array)?,
            (Dictionary(..), _) => {
                let dictionary = array.as_any_dictionary();
                let keys = Cells::new(&make_array(dictionary.keys().to_data()), &Field::new("", Null, true))?;
                indirect(Cells::new(dictionary.values(), field)?, move |row| {
                    let key = keys.value(row, &mut RowSize::default()).ok().and_then(|key| key.integer());
                    key.map_or(usize::MAX, |key| key as usize)
                })
            }
            (RunEndEncoded(ends, values), _) => {
                let data = array.to_data();
                let [run_ends, runs] = [0, 1].map(|child| make_array(data.child_data()[child].clone()));
                let run_ends = Cells::new(&run_ends, &ends)?;
                let ends = (0..run_ends.array.len()).map(|run| run_ends.value(run, &mut RowSize::default()));
                let ends: Vec<i128> = ends.filter_map(|end| end.ok()?.integer()).collect();
                let first = data.offset();
                indirect(Cells::new(&runs, &values)?, move |row| {
                    ends.partition_point(|end| *end <= (first + row) as i128)
                })
            }
            (other, _) => return Err(format!("records cannot store the type {:.200}", other.to_string())),
        };
        Ok(Cells { array: array.clone(), read })
    }

    /// Returns the value of a cell. NaN is null.
    ///
    /// # Errors
    /// The value would change, or the row is too large.
    #[inline]
    pub fn value(&self, row: usize, size: &mut RowSize) -> Result<Value, String> {
        size.add(VALUE_BYTES)?;
        // The library does not check that the runs of an array cover it.
        if row >= self.array.len() {
            return Err(format!("refers to element {row} of {}", self.array.len()));
        }
        if self.array.is_null(row) { Ok(Value::Null) } else { (self.read)(row, size) }
    }
}
