//! Encodes rows of segments as the requested records, or as a page of a table. Stored payloads are converted
//! directly, without building a record.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_meter as meter;
use flotilla_model::query::similarity::{dense_score, normalize};
use flotilla_model::record::{Key, Vector};
use flotilla_model::schema::CollectionSpec;
use flotilla_port::budget::Reservation;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::{FieldEncoder, RecordWithoutPayload, ValueEncoder, encode_record};
use flotilla_query::ROWS_AHEAD;
use flotilla_storage::payload_reader::{self, FieldCallback, InvalidPayload, ValueHead, for_each_field};
use flotilla_storage::{Fault, PrefetchPart, SegmentView, View, encode_payload};
use flotilla_table::PageBuilder;

use super::RecordParts;

/// Size in bytes at which the encoder starts a new buffer. The records of a page share few allocations this
/// way.
const BUFFER_BYTES: usize = 64 << 10;
/// Initial buffer capacity per record, in bytes.
const RECORD_BYTES: usize = 256;

/// Maximum number of rows that a read requests from the object store before it needs them.
pub(super) const REQUESTED_ROWS_MAX: usize = 1_024;

/// A row of a view: the key of its record, the index of its segment, and its row number.
pub(super) type RowPosition<'a> = (&'a Key, usize, u32);

/// Encoded records, or the refusal of the memory budget. In contrast to a [`Fault`], a refusal concerns only
/// one request.
pub(super) type EncodedRecords = Result<Vec<Bytes>, ApiError>;

/// Encodes the requested parts of these rows of `view`, in the same order. Omits the rest once the records
/// have `bytes_max` bytes in total.
pub(super) fn encode_rows<'a>(
    view: &View,
    spec: &CollectionSpec,
    parts: &RecordParts,
    rows: impl ExactSizeIterator<Item = RowPosition<'a>> + Clone,
    bytes_max: usize,
    memory: Reservation,
) -> Result<EncodedRecords, Fault> {
    let mut encoder = RecordEncoder::new(spec, parts, rows.len(), memory);
    visit_rows(view, parts, rows, |segment, row, key| {
        encoder.add(segment, row, key)?;
        Ok(encoder.bytes() < bytes_max)
    })?;
    Ok(encoder.finish())
}

/// Like [`encode_rows`], but returns one page of a table, and the number of its rows.
pub(super) fn encode_table<'a>(
    view: &View,
    spec: &CollectionSpec,
    parts: &RecordParts,
    rows: impl ExactSizeIterator<Item = RowPosition<'a>> + Clone,
    schema: &Bytes,
    mut memory: Reservation,
) -> Result<(EncodedRecords, usize), Fault> {
    let mut page = match PageBuilder::new(schema, spec) {
        Ok(page) => page,
        Err(violation) => return Ok((Err(violation.into()), 0)),
    };
    let vectors = spec.vectors.iter().filter(|_| parts.vectors);
    let vectors: Vec<_> = vectors
        .map(|(name, vector)| (name.as_str(), vector, spec.column_name(name), spec.vector_ordinal(name)))
        .collect();
    let mut requested = parts.clone();
    if parts.vectors && schema.is_empty() {
        // The types depend only on the values of passages, but the check for a vector reads the payload.
        requested.vectors = spec.vectors.values().any(|vector| vector.form.has_passages());
        requested.payload = true;
    }
    let mut fits = Ok(());
    visit_rows(view, &requested, rows, |segment, row, key| {
        if parts.payload {
            payload(parts, segment, row, &mut |name, value| page.add_field(name, value))?;
        }
        for &(name, vector, column, ordinal) in &vectors {
            let exists = || {
                let stored = segment.stored_without_values(row)?;
                Ok(stored.vectors.iter().any(|vector| Some(vector.ordinal.into()) == ordinal))
            };
            page.add_vector((name, vector), exists, || segment.vector(column, row))?;
        }
        fits = page.finish_row(key, segment.expires_at_ms(row)?);
        Ok(fits.is_ok() && !page.is_full())
    })?;
    let count = page.rows();
    let pages = fits.and_then(|()| page.finish()).map_err(ApiError::from).and_then(|data| {
        memory.grow_for_records(data.len())?;
        let mut pages = vec![Bytes::from(data)];
        memory.attach(&mut pages);
        Ok(pages)
    });
    Ok((pages, count))
}

/// Calls `visit` with each row until it returns false.
fn visit_rows<'a>(
    view: &View,
    parts: &RecordParts,
    rows: impl Iterator<Item = RowPosition<'a>> + Clone,
    mut visit: impl FnMut(&dyn SegmentView, u32, &Key) -> Result<bool, Fault>,
) -> Result<(), Fault> {
    let segments: Vec<&dyn SegmentView> = view.segments().collect();
    let prefetch = |(_, segment, row): RowPosition<'_>, part| segments[segment].prefetch(row, part);
    // Prefetches the first rows together, so that their cache misses overlap.
    rows.clone().take(2 * ROWS_AHEAD).for_each(|row| prefetch(row, PrefetchPart::PartOffsets));
    rows.clone().take(ROWS_AHEAD).for_each(|row| prefetch(row, PrefetchPart::Parts));
    let mut offsets_ahead = rows.clone().skip(2 * ROWS_AHEAD);
    let mut parts_ahead = rows.clone().skip(ROWS_AHEAD);
    let mut unrequested = view.is_remote().then(|| rows.clone());
    for (position, (key, segment, row)) in rows.enumerate() {
        if let Some(rows) = unrequested.as_mut().filter(|_| position.is_multiple_of(REQUESTED_ROWS_MAX)) {
            let next = rows.take(REQUESTED_ROWS_MAX);
            next.for_each(|(_, segment, row)| segments[segment].request(row, parts.payload, parts.vectors));
        }
        if let Some(ahead) = offsets_ahead.next() {
            prefetch(ahead, PrefetchPart::PartOffsets);
        }
        if let Some(ahead) = parts_ahead.next() {
            prefetch(ahead, PrefetchPart::Parts);
        }
        if !visit(segments[segment], row, key)? {
            break;
        }
    }
    Ok(())
}

pub(super) struct RecordEncoder<'a> {
    spec: &'a CollectionSpec,
    parts: &'a RecordParts,
    buffer: Vec<u8>,
    ends: Vec<usize>,
    records: Vec<Bytes>,
    /// Total size of `records` in bytes.
    record_bytes: usize,
    /// The memory of `records`. After a refusal, the encoder ignores further rows.
    memory: Result<Reservation, ApiError>,
}

impl<'a> RecordEncoder<'a> {
    /// Creates an encoder for the requested parts of about `count` records.
    pub fn new(
        spec: &'a CollectionSpec,
        parts: &'a RecordParts,
        count: usize,
        memory: Reservation,
    ) -> RecordEncoder<'a> {
        let buffer = Vec::with_capacity(count.saturating_mul(RECORD_BYTES).min(BUFFER_BYTES));
        let ends = Vec::with_capacity(count);
        let records = Vec::with_capacity(count);
        RecordEncoder { spec, parts, buffer, ends, records, record_bytes: 0, memory: Ok(memory) }
    }

    /// Returns the total size of the added records in bytes.
    pub fn bytes(&self) -> usize {
        self.record_bytes + self.buffer.len()
    }

    /// Encodes the record in this row.
    pub fn add(&mut self, segment: &dyn SegmentView, row: u32, key: &Key) -> Result<(), Fault> {
        meter::charge(100);
        if self.memory.is_err() {
            return Ok(());
        }
        let record = RecordWithoutPayload {
            key,
            vectors: self.parts.vectors.then(|| self.vectors(segment, row)).transpose()?,
            version: segment.version(row),
            expires_at_ms: segment.expires_at_ms(row)?,
        };
        let parts = self.parts;
        encode_record(
            record,
            |out| {
                if !parts.payload {
                    return Ok(());
                }
                payload(parts, segment, row, &mut |name, value| encode_field(name, value, out))
            },
            &mut self.buffer,
        )?;
        self.ends.push(self.buffer.len());
        if self.buffer.len() >= BUFFER_BYTES {
            self.finish_buffer();
        }
        Ok(())
    }

    fn vectors(&self, segment: &dyn SegmentView, row: u32) -> Result<BTreeMap<String, Vector>, Fault> {
        let mut vectors = BTreeMap::new();
        if let Some((name, query)) = self.parts.scored.as_deref() {
            let stored = segment.vector(self.spec.column_name(name), row)?;
            if let Some((mut vector, spec)) = stored.zip(self.spec.vectors.get(name)) {
                if !flotilla_storage::vectors::is_normalized(spec) || vector.dense().is_some() {
                    normalize(spec.distance, &mut vector);
                }
                let mut passages = vector.into_passages();
                for passage in &mut passages {
                    passage.values = vec![dense_score(spec.distance, query, &passage.values)];
                }
                vectors.insert(name.clone(), Vector::Passages(passages));
            }
            return Ok(vectors);
        }
        for name in self.spec.vectors.keys() {
            vectors.extend(
                segment.vector(self.spec.column_name(name), row)?.map(|values| (name.clone(), values)),
            );
        }
        Ok(vectors)
    }

    fn finish_buffer(&mut self) {
        let buffer = Bytes::from(std::mem::take(&mut self.buffer));
        meter::charge(buffer.len() / 2);
        if let Ok(memory) = &mut self.memory
            && let Err(refusal) = memory.grow_for_records(buffer.len())
        {
            self.memory = Err(refusal);
        }
        self.record_bytes += buffer.len();
        let mut start = 0;
        self.records.extend(self.ends.drain(..).map(|end| {
            let record = buffer.slice(start..end);
            start = end;
            record
        }));
    }

    pub fn finish(mut self) -> EncodedRecords {
        self.finish_buffer();
        self.memory?.attach(&mut self.records);
        Ok(self.records)
    }
}

/// Passes the requested fields to `each`. A partly requested field contains only the requested part.
fn payload(
    parts: &RecordParts,
    segment: &dyn SegmentView,
    row: u32,
    each: &mut FieldCallback<'_>,
) -> Result<(), Fault> {
    match parts.fields.as_ref() {
        Some(fields) if !fields.has_whole_fields_only() => {
            let projected = encode_payload(&fields.apply(segment.payload(row)?));
            let projected = projected.map_err(|_| segment.payload_fault(row))?;
            for_each_field(&projected, |_| true, each).map_err(|_| segment.payload_fault(row))
        }
        fields => segment.fields(row, fields, each),
    }
}

/// Encodes the stored value at the start of `input`, and advances `input` past it.
fn encode_field(name: &str, input: &mut &[u8], out: &mut FieldEncoder<'_>) -> Result<(), InvalidPayload> {
    if let Some((text, rest)) = payload_reader::short_text(input)
        && out.add_short_text(name, text)
    {
        *input = rest;
        return Ok(());
    }
    out.add(name, |out| encode_value(input, payload_reader::DEPTH_MAX, out))
}

fn encode_value(input: &mut &[u8], levels: usize, out: ValueEncoder<'_>) -> Result<(), InvalidPayload> {
    let levels = levels.checked_sub(1).ok_or(InvalidPayload)?;
    match payload_reader::read_head(input)? {
        ValueHead::Null => out.null(),
        ValueHead::Bool(value) => out.bool(value),
        ValueHead::Int(value) => out.int(value),
        ValueHead::Unsigned(value) => out.unsigned(value),
        ValueHead::Float(float) => out.float(float),
        ValueHead::Text(text) => out.text(text),
        ValueHead::List(count) => {
            out.list(|list| (0..count).try_for_each(|_| list.add(|out| encode_value(input, levels, out))))?
        }
        ValueHead::Map(count) => out.map(|map| {
            (0..count).try_for_each(|_| {
                let name = payload_reader::read_text(input)?;
                map.add(name, |out| encode_value(input, levels, out))
            })
        })?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use flotilla_model::limits::PAYLOAD_DEPTH_MAX;
    use flotilla_model::record::{Payload, Record, Value};
    use flotilla_proto::convert::record_to_wire;
    use prost::Message as _;

    use super::*;

    fn encode(stored: &[u8], is_wanted: impl Fn(&str) -> bool) -> Result<Vec<u8>, InvalidPayload> {
        let record =
            RecordWithoutPayload { key: &Key::Number(1), vectors: None, version: 0, expires_at_ms: None };
        let mut out = Vec::new();
        let fields = |out: &mut FieldEncoder<'_>| {
            for_each_field(stored, is_wanted, &mut |name, value| encode_field(name, value, out))
        };
        encode_record(record, fields, &mut out)?;
        Ok(out)
    }

    fn deep(levels: usize) -> Value {
        (0..levels).fold(Value::Null, |inner, level| match level % 2 {
            0 => Value::List(vec![inner, level.to_string().into()]),
            _ => Value::Map(Payload::from([("é".repeat(level), inner), (String::new(), 1.into())])),
        })
    }

    fn payload() -> Payload {
        let values = [
            Value::Null,
            true.into(),
            false.into(),
            (-1).into(),
            i64::MIN.into(),
            i64::MAX.into(),
            (-0.0).into(),
            f64::MIN_POSITIVE.into(),
            "ü".repeat(20_000).as_str().into(),
            Value::List(vec![]),
            Value::Map(Payload::new()),
            deep(PAYLOAD_DEPTH_MAX),
        ];
        // Includes the lengths at which the encoded length grows to two bytes.
        let texts = (0..=128).map(|len| Value::from("x".repeat(len).as_str()));
        let names = (0..).map(|n: u32| if n == 0 { String::new() } else { n.to_string() });
        names.zip(values.into_iter().chain(texts)).collect()
    }

    fn stored(payload: &Payload) -> Vec<u8> {
        encode_payload(payload).unwrap().to_vec()
    }

    #[test]
    fn stored_payload_encodes_like_the_built_record() {
        let bytes = stored(&payload());
        for wanted_len in [1, 2, 3] {
            let is_wanted = |name: &str| name.len() < wanted_len;
            let mut record = Record { payload: payload(), ..Record::new(1) };
            record.payload.retain(|name, _| is_wanted(name));
            assert_eq!(encode(&bytes, is_wanted).unwrap(), record_to_wire(record).encode_to_vec());
        }
    }

    #[test]
    fn damaged_payloads_are_rejected_without_a_panic() {
        let bytes = stored(&payload());
        for len in (0..bytes.len()).step_by(7) {
            for is_wanted in [true, false] {
                assert_eq!(encode(&bytes[..len], |_| is_wanted), Err(InvalidPayload));
            }
        }
        assert_eq!(encode(&[&bytes[..], &[0]].concat(), |_| true), Err(InvalidPayload));
        for position in (0..bytes.len()).step_by(3) {
            let mut damaged = bytes.clone();
            damaged[position] ^= 0x85;
            let _ = encode(&damaged, |name| name.len() < 2);
        }
        let too_deep = stored(&Payload::from([("a".to_owned(), deep(80))]));
        for is_wanted in [true, false] {
            assert_eq!(encode(&too_deep, |_| is_wanted), Err(InvalidPayload));
        }
    }
}
