//! Decodes the IPC streams of callers.
//!
//! The library validates the arrays, but does not bound its work and its memory: buffers can overlap, and an
//! array of nulls has no buffer at all. So the decoder first checks the schema and the layout of each batch.

use std::collections::{BTreeMap, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use arrow_array::{ArrayRef, RecordBatch};
use arrow_buffer::Buffer;
use arrow_ipc::Message;
use arrow_ipc::reader::{read_dictionary, read_record_batch};
use arrow_schema::{ArrowError, DataType, Field, SchemaRef};
use bytes::Bytes;
use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::limits::MESSAGE_BYTES_MAX;

use crate::ipc::Frame;
use crate::layout::COLUMNS_MAX;

/// Maximum number of elements of an array.
const ELEMENTS_MAX: i64 = MESSAGE_BYTES_MAX as i64;
/// Maximum size of the texts that the views of a batch refer to. The library validates each view.
const VIEWED_BYTES_MAX: u64 = 4 * MESSAGE_BYTES_MAX as u64;
/// The reason of an error after a panic of the library. The fuzz tests reject it.
pub(crate) const LIBRARY_FAILURE: &str = "the library of Arrow has failed";

/// Returns the schema at the start of an IPC stream.
pub fn read_schema(stream: &Bytes) -> Result<SchemaRef, Violation> {
    let schema = Frame::parse(stream).and_then(|frame| match frame {
        Frame::Message(message, _) => schema_of(message),
        Frame::Incomplete(_) | Frame::End => Err("is not an Arrow IPC stream with a schema".to_owned()),
    });
    schema.map_err(|reason| Violation::new("table.schema", reason))
}

fn schema_of(message: Message<'_>) -> Result<SchemaRef, String> {
    let schema = message.header_as_schema().ok_or("the stream must start with its schema")?;
    if !schema.endianness().equals_to_target_endianness() {
        return Err("must be little-endian".to_owned());
    }
    let schema = guarded(|| arrow_ipc::convert::try_fb_to_schema(schema))?;
    let mut count = 0;
    for column in schema.fields() {
        check_type(column.data_type(), &mut count)
            .map_err(|reason| format!("column `{:.255}`: {reason}", column.name()))?;
    }
    Ok(Arc::new(schema))
}

/// Returns the types of the child arrays.
pub(crate) fn children(data_type: &DataType) -> Vec<&DataType> {
    use DataType::*;
    match data_type {
        List(item)
        | LargeList(item)
        | ListView(item)
        | LargeListView(item)
        | FixedSizeList(item, _)
        | Map(item, _) => {
            vec![item.data_type()]
        }
        Struct(members) => members.iter().map(|member| member.data_type()).collect(),
        RunEndEncoded(ends, values) => vec![ends.data_type(), values.data_type()],
        _ => Vec::new(),
    }
}

fn check_type(data_type: &DataType, count: &mut usize) -> Result<(), String> {
    // A scan adds lists and originals to its columns.
    *count += 1;
    if *count > 4 * COLUMNS_MAX {
        return Err(format!("the table has more than {} arrays", 4 * COLUMNS_MAX));
    }
    let is_supported = match data_type {
        DataType::Union(..) | DataType::Interval(_) => false,
        DataType::FixedSizeBinary(len) | DataType::FixedSizeList(_, len) => {
            (0..=ELEMENTS_MAX).contains(&i64::from(*len))
        }
        DataType::Map(entries, _) => {
            matches!(entries.data_type(), DataType::Struct(parts) if parts.len() == 2)
        }
        DataType::RunEndEncoded(ends, _) => ends.data_type().is_run_ends_type(),
        DataType::Dictionary(_, values) => return check_type(values, count),
        _ => true,
    };
    if !is_supported {
        return Err(format!("records cannot store the type {:.200}", data_type.to_string()));
    }
    children(data_type).into_iter().try_for_each(|child| check_type(child, count))
}

/// Calls the library. It must not stop a request with a panic, even if a check is missing.
fn guarded<T>(call: impl FnOnce() -> Result<T, ArrowError>) -> Result<T, String> {
    let result = catch_unwind(AssertUnwindSafe(call)).map_err(|_| LIBRARY_FAILURE)?;
    result.map_err(|error| format!("{:.500}", error.to_string()))
}

/// The state of a sequence of IPC streams.
#[derive(Debug, Default)]
pub struct Decoder {
    /// `None` before a stream and after its end.
    schema: Option<SchemaRef>,
    dictionaries: HashMap<i64, ArrayRef>,
    dictionary_bytes: BTreeMap<i64, usize>,
    batches: u64,
}

impl Decoder {
    /// Returns the number of decoded record batches.
    pub fn batches(&self) -> u64 {
        self.batches
    }

    /// Returns the size of the dictionaries that the decoder keeps.
    pub fn bytes(&self) -> usize {
        self.dictionary_bytes.values().sum()
    }

    /// Removes whole messages from the start of `data`, up to the next record batch. Returns `None` if `data`
    /// contains no further one.
    ///
    /// # Errors
    /// Names the batch, and if possible the row and the column.
    pub fn next_batch(&mut self, data: &mut Bytes) -> Result<Option<RecordBatch>, Violation> {
        while !data.is_empty() {
            let batch = self.next_message(data).map_err(|error| error.with_prefix(self.location()))?;
            if batch.is_some() {
                self.batches += 1;
                return Ok(batch);
            }
        }
        Ok(None)
    }

    /// Rejects a stream without its last message, because it can lack batches.
    pub fn check_end(&self) -> Result<(), Violation> {
        match self.schema {
            Some(_) => Err(Violation::new(self.location(), "the stream ends without its end marker")),
            None => Ok(()),
        }
    }

    fn location(&self) -> String {
        if self.schema.is_some() { format!("table.batches[{}]", self.batches) } else { "table".to_owned() }
    }

    fn next_message(&mut self, data: &mut Bytes) -> Result<Option<RecordBatch>, Violation> {
        let whole = |reason: String| Violation::new("", reason);
        let bytes = data.clone();
        let frame = Frame::parse(&bytes).map_err(whole)?;
        if frame.bytes() > bytes.len() {
            return Err(whole(format!("the message needs {} bytes, got {}", frame.bytes(), bytes.len())));
        }
        *data = bytes.slice(frame.bytes()..);
        let Frame::Message(message, body) = frame else {
            *self = Decoder { batches: self.batches, ..Decoder::default() };
            return Ok(None);
        };
        let Some(schema) = self.schema.clone() else {
            self.schema = Some(schema_of(message).map_err(whole)?);
            return Ok(None);
        };
        let body = Buffer::from(bytes.slice(body));
        meter::charge(1_000 + body.len());
        let version = message.version();
        if let Some(batch) = message.header_as_record_batch() {
            let mut layout = Layout::new(batch, &body).map_err(whole)?;
            schema.fields().iter().try_for_each(|column| layout.check_column(column, column.data_type()))?;
            let read = |columns: Option<&[usize]>| {
                guarded(|| {
                    read_record_batch(&body, batch, schema.clone(), &self.dictionaries, columns, &version)
                })
            };
            return read(None).map(Some).map_err(|reason| {
                let column = schema.fields().iter().zip(0..).find(|(_, position)| {
                    meter::charge(100 * schema.fields().len());
                    read(Some(&[*position])).is_err()
                });
                whole(
                    column.map_or(String::new(), |(column, _)| format!("column `{:.255}`: ", column.name()))
                        + &reason,
                )
            });
        }
        let unexpected = || whole("must be a record batch or one of its dictionaries".to_owned());
        let dictionary = message.header_as_dictionary_batch().ok_or_else(unexpected)?;
        #[expect(deprecated, reason = "the reader of the library also finds the column in this way")]
        let column = schema.fields_with_dict_id(dictionary.id()).first().copied().ok_or_else(unexpected)?;
        let DataType::Dictionary(_, values) = column.data_type() else { return Err(unexpected()) };
        let mut layout = Layout::new(dictionary.data().ok_or_else(unexpected)?, &body).map_err(whole)?;
        layout.check_column(column, values)?;
        // A dictionary keeps all of `data` in memory, so it gets its own copy.
        let body = Buffer::from(body.as_slice());
        let size = self.dictionary_bytes.entry(dictionary.id()).or_default();
        *size = body.len() + layout.elements + if dictionary.isDelta() { *size } else { 0 };
        meter::charge(*size);
        if self.bytes() > MESSAGE_BYTES_MAX {
            return Err(whole(format!(
                "the dictionaries have {} bytes, the limit is {MESSAGE_BYTES_MAX}",
                self.bytes()
            )));
        }
        guarded(|| read_dictionary(&body, dictionary, &schema, &mut self.dictionaries, &version))
            .map_err(whole)?;
        Ok(None)
    }
}

/// The arrays and the buffers of a batch that are not checked yet, in reverse order.
struct Layout<'a> {
    /// The number of elements and of nulls.
    arrays: Vec<(usize, usize)>,
    buffers: Vec<&'a [u8]>,
    /// For each array of views, the number of buffers with its texts.
    view_buffers: Vec<i64>,
    viewed_bytes: u64,
    /// The number of elements of all arrays.
    elements: usize,
}

/// The position of an invalid element, if it is known, and the reason.
type LayoutError = (Option<usize>, String);

impl<'a> Layout<'a> {
    fn new(batch: arrow_ipc::RecordBatch<'_>, body: &'a [u8]) -> Result<Layout<'a>, String> {
        if batch.compression().is_some() {
            return Err("is compressed; send the batches without the compression of Arrow".to_owned());
        }
        let arrays = batch.nodes().into_iter().flatten().map(|node| (node.length(), node.null_count()));
        let arrays = [(batch.length(), 0)].into_iter().chain(arrays).map(|(len, nulls)| {
            if (0..=ELEMENTS_MAX).contains(&len) && (0..=len).contains(&nulls) {
                return Ok((len as usize, nulls as usize));
            }
            Err(format!("has an array with {len} elements and {nulls} nulls, the limit is {ELEMENTS_MAX}"))
        });
        let mut arrays = arrays.collect::<Result<Vec<_>, _>>()?.split_off(1);
        let buffers = batch.buffers().into_iter().flatten().map(|buffer| {
            body.get(usize::try_from(buffer.offset()).ok()?..)?.get(..usize::try_from(buffer.length()).ok()?)
        });
        let mut buffers: Vec<&[u8]> = buffers
            .collect::<Option<Vec<_>>>()
            .filter(|buffers| buffers.iter().map(|buffer| buffer.len()).sum::<usize>() <= body.len())
            .ok_or_else(|| format!("its buffers do not fit into its {} bytes", body.len()))?;
        let mut view_buffers: Vec<i64> = batch.variadicBufferCounts().into_iter().flatten().collect();
        arrays.reverse();
        buffers.reverse();
        view_buffers.reverse();
        let elements = arrays.iter().map(|(len, _)| len).sum();
        meter::charge(elements / 8);
        Ok(Layout { arrays, buffers, view_buffers, viewed_bytes: 0, elements })
    }

    fn check_column(&mut self, column: &Field, data_type: &DataType) -> Result<(), Violation> {
        self.check_array(data_type).map_err(|(row, reason)| {
            let row = row.map(|row| format!("rows[{row}]")).unwrap_or_default();
            Violation::new(row, format!("column `{:.255}`: {reason}", column.name()))
        })
    }

    /// Returns the next buffer, which must contain whole values of `width` bytes.
    fn buffer(&mut self, width: usize) -> Result<&'a [u8], LayoutError> {
        let buffer = self.buffers.pop().ok_or((None, "a buffer is missing".to_owned()))?;
        if buffer.len().is_multiple_of(width) {
            return Ok(buffer);
        }
        Err((None, format!("a buffer of {} bytes cannot contain values of {width} bytes", buffer.len())))
    }

    fn check_array(&mut self, data_type: &DataType) -> Result<(), LayoutError> {
        use DataType::*;
        let (len, nulls) = self.arrays.pop().ok_or((None, "an array is missing".to_owned()))?;
        if !matches!(data_type, Null | RunEndEncoded(..)) && self.buffer(1)?.len() * 8 < len && nulls > 0 {
            return Err((None, format!("the bitmap of its nulls has fewer than {len} bits")));
        }
        let width = if matches!(data_type, LargeUtf8 | LargeBinary | LargeList(_) | LargeListView(_)) {
            8
        } else {
            4
        };
        match data_type {
            Null | RunEndEncoded(..) | Struct(_) | FixedSizeList(..) => {}
            Utf8 | Binary | LargeUtf8 | LargeBinary => {
                check_offsets(self.buffer(width)?, width, len, self.buffer(1)?.len())?;
            }
            List(_) | LargeList(_) | Map(..) => {
                check_offsets(
                    self.buffer(width)?,
                    width,
                    len,
                    self.arrays.last().map_or(0, |(items, _)| *items),
                )?;
            }
            ListView(_) | LargeListView(_) => drop([self.buffer(width)?, self.buffer(width)?]),
            Utf8View | BinaryView => {
                let views = self.buffer(16)?.as_chunks::<4>().0.iter().step_by(4).take(len);
                let bytes: u64 = views.map(|len| u64::from(u32::from_le_bytes(*len))).sum();
                self.viewed_bytes += bytes;
                if self.viewed_bytes > VIEWED_BYTES_MAX {
                    return Err((None, format!("the texts have more than {VIEWED_BYTES_MAX} bytes")));
                }
                meter::charge(bytes as usize / 4);
                (0..self.view_buffers.pop().unwrap_or(0)).try_for_each(|_| self.buffer(1).map(drop))?;
            }
            Dictionary(keys, _) => drop(self.buffer(keys.primitive_width().unwrap_or(1))?),
            _ => drop(self.buffer(data_type.primitive_width().unwrap_or(1))?),
        }
        // Only the members of a struct have the positions of their parent.
        let has_same_positions = matches!(data_type, Struct(_));
        let result = children(data_type).into_iter().try_for_each(|child| self.check_array(child));
        result.map_err(|(position, reason)| (position.filter(|_| has_same_positions), reason))
    }
}

/// Checks that each of `len` elements is a range below `end`.
fn check_offsets(offsets: &[u8], width: usize, len: usize, end: usize) -> Result<(), LayoutError> {
    let mut offsets = offsets.chunks_exact(width).map(|offset| match *offset {
        [a, b, c, d] => i64::from(i32::from_le_bytes([a, b, c, d])),
        _ => offset.try_into().map_or(-1, i64::from_le_bytes),
    });
    let mut start = offsets.next().unwrap_or(0);
    for position in 0..len {
        let stop = offsets.next().ok_or_else(|| (Some(position), "its offset is missing".to_owned()))?;
        if start < 0 || start > stop || stop > end as i64 {
            return Err((
                Some(position),
                format!("the offsets {start} and {stop} are no range within 0 to {end}"),
            ));
        }
        start = stop;
    }
    Ok(())
}
