//! The stored form of a record, and its conversion from and to a record.
//!
//! Log entries already contain rows in this form. So replicas apply them without a schema, encoding or vector
//! arithmetic, and all store the same bits. A vector is identified by its ordinal
//! ([`CollectionSpec::vector_ordinal`]), which never changes, and packed by [`super::vectors`]. Keys are
//! encoded by [`Key::to_bytes`], payloads by postcard.
//!
//! This module does not check a record against its limits; [`CollectionSpec::check_record`] does so before
//! the command is proposed.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::ids::LogIndex;
use flotilla_model::projection::Projection;
use flotilla_model::record::{Key, Payload, Record, Vector};
use flotilla_model::schema::{CollectionSpec, VectorSlot};
use flotilla_model::stored::{closed, message};
use flotilla_model::{DecodeError, EncodeError};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use super::payload_reader::{self, FieldCallback, InvalidPayload};
use super::vectors;

const _: () = assert!(cfg!(target_endian = "little"), "segments contain little-endian numbers");

/// A record as stored in segments and log entries.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredRow {
    /// The key, encoded by [`Key::to_bytes`].
    pub key: Vec<u8>,
    /// The vectors, by ascending ordinal.
    pub vectors: Vec<StoredVector>,
    /// The expiry time, if the record expires, and the payload; encoded by [`encode_expiring`].
    pub payload: Bytes,
    /// The version that the record keeps when the server writes it. 0: the write assigns a new version.
    pub version: u64,
}
message!(StoredRow { key = 1, vectors = 2, payload = 3, version = 4 });

/// Marks an encoded key that is preceded by the version of its row. No key starts with this byte.
const VERSION_PREFIX: u8 = 0xff;

/// The layout of a row in logs and backups. A row without a version has the layout of version 0.1.0.
#[derive(Deserialize)]
struct EncodedRow<'a> {
    key: &'a [u8],
    vectors: Vec<StoredVector>,
    payload: &'a [u8],
}

impl<'de> Deserialize<'de> for StoredRow {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<StoredRow, D::Error> {
        let EncodedRow { key, vectors, payload } = EncodedRow::deserialize(deserializer)?;
        let (version, key) = match key.strip_prefix(&[VERSION_PREFIX]).and_then(<[u8]>::split_first_chunk) {
            Some((version, key)) if *version != [0; 8] => (u64::from_le_bytes(*version), key),
            _ => (0, key),
        };
        Ok(StoredRow { key: key.to_vec(), vectors, payload: Bytes::copy_from_slice(payload), version })
    }
}

impl Serialize for StoredRow {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let key = match self.version {
            0 => Cow::Borrowed(self.key.as_slice()),
            version => Cow::Owned([&[VERSION_PREFIX][..], &version.to_le_bytes(), &self.key].concat()),
        };
        (ByteString(&key), &self.vectors, ByteString(&self.payload)).serialize(serializer)
    }
}

/// One vector of a row.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StoredVector {
    /// See [`CollectionSpec::vector_ordinal`].
    pub ordinal: u16,
    /// Factor that restores the user's values; 1 unless the vector was normalized.
    pub norm: f32,
    /// The packed words, as the index compares them.
    #[serde(with = "as_floats")]
    pub values: Vec<f32>,
}
closed!(StoredVector);

/// The bits of the norm of a kept vector: a NaN, which no real vector has.
const KEPT_NORM: u32 = u32::MAX;

impl StoredVector {
    /// Returns a placeholder without values. It stands for the vector that the stored record has.
    pub fn kept(ordinal: u16) -> StoredVector {
        StoredVector { ordinal, norm: f32::from_bits(KEPT_NORM), values: Vec::new() }
    }

    /// See [`StoredVector::kept`].
    pub fn is_kept(&self) -> bool {
        self.norm.to_bits() == KEPT_NORM
    }
}

impl StoredRow {
    /// Replaces each vector by a [placeholder](StoredVector::kept).
    pub fn without_values(mut self) -> StoredRow {
        self.vectors.iter_mut().for_each(|vector| *vector = StoredVector::kept(vector.ordinal));
        self
    }

    /// Returns the vector with this ordinal.
    pub fn vector(&self, ordinal: u16) -> Option<&StoredVector> {
        self.vectors.iter().find(|vector| vector.ordinal == ordinal)
    }

    /// Adds, replaces or removes the vector with this ordinal.
    pub fn set_vector(&mut self, ordinal: u16, vector: Option<StoredVector>) {
        let start = self.vectors.partition_point(|other| other.ordinal < ordinal);
        let end = self.vectors.partition_point(|other| other.ordinal <= ordinal);
        self.vectors.splice(start..end, vector);
    }

    /// Whether one of the vectors is a [placeholder](StoredVector::kept).
    pub fn has_kept_vectors(&self) -> bool {
        self.vectors.iter().any(StoredVector::is_kept)
    }

    /// Replaces the placeholders by the vectors of another version of the row.
    pub fn fill_kept_vectors(&mut self, stored: StoredRow) {
        for vector in stored.vectors {
            if self.vector(vector.ordinal).is_some_and(StoredVector::is_kept) {
                self.set_vector(vector.ordinal, Some(vector));
            }
        }
    }

    /// Converts a record that fits the collection. Fails if the collection lacks one of its vectors.
    pub fn from_domain(record: &Record, spec: &CollectionSpec) -> Result<StoredRow, Violation> {
        let vectors = stored_vectors(&record.vectors, spec)?;
        let payload = encode_expiring(&record.payload, record.expires_at_ms)
            .map_err(|error| Violation::new("record.payload", error.to_string()))?;
        Ok(StoredRow { key: record.key.to_bytes(), vectors, payload, version: 0 })
    }

    /// Creates a row without vectors and fields.
    pub fn of_key(key: Vec<u8>, version: u64) -> StoredRow {
        StoredRow { key, vectors: Vec::new(), payload: Bytes::from_static(&[0]), version }
    }

    /// Whether writing this row would store the same record as `stored`. A vector that was read from `stored`
    /// counts as equal, although a second normalization can change its last bits.
    pub fn has_content_of(&self, stored: &StoredRow, slots: &[VectorSlot]) -> bool {
        self.payload == stored.payload
            && self.vectors.len() == stored.vectors.len()
            && self.vectors.iter().zip(&stored.vectors).all(|(new, old)| {
                new == old
                    || slots.get(usize::from(old.ordinal)).is_some_and(|VectorSlot { spec, .. }| {
                        let (values, norm) =
                            vectors::pack(spec, &vectors::unpack(spec, &old.values, old.norm));
                        *new == StoredVector { ordinal: old.ordinal, norm, values }
                    })
            })
    }

    /// Converts the row back to a record; `None` if it does not fit the collection.
    pub fn to_domain(&self, spec: &CollectionSpec, version: LogIndex) -> Option<Record> {
        let mut found = BTreeMap::new();
        let slots = spec.stored_vectors();
        for vector in &self.vectors {
            let slot = slots.get(usize::from(vector.ordinal))?;
            if let Some(name) = VectorSlot::name(&slots, usize::from(vector.ordinal)) {
                found.insert(name, vectors::unpack(&slot.spec, &vector.values, vector.norm));
            }
        }
        let payload = decode_payload(&self.payload).ok()?;
        let key = Key::from_bytes(&self.key)?;
        let expires_at_ms = self.expires_at_ms();
        Some(Record { key, vectors: found, payload, version, expires_at_ms })
    }

    /// Returns the decoded payload, without the expiry time.
    pub fn decode(&self) -> Result<Payload, DecodeError> {
        decode_payload(&self.payload)
    }

    /// Replaces the payload and keeps the expiry time.
    pub fn replace_payload(&mut self, payload: &Payload) -> Result<(), EncodeError> {
        self.payload = encode_expiring(payload, self.expires_at_ms())?;
        Ok(())
    }

    /// Returns when the record expires, in milliseconds since 1970; `None` if it never does.
    pub fn expires_at_ms(&self) -> Option<u64> {
        split_expiry(&self.payload).0
    }

    /// Approximate memory size, in bytes.
    pub fn size(&self) -> usize {
        self.key.len() + self.vector_size() + self.payload.len() + 64
    }

    /// Memory size of the vectors alone, in bytes.
    pub fn vector_size(&self) -> usize {
        self.vectors.iter().map(|vector| vector.values.len() * 4 + 8).sum()
    }
}

/// Converts named vectors to their stored form, by ascending ordinal. Fails if the collection lacks one of
/// them.
pub fn stored_vectors(
    vectors: &BTreeMap<String, Vector>,
    spec: &CollectionSpec,
) -> Result<Vec<StoredVector>, Violation> {
    let mut stored = Vec::with_capacity(vectors.len());
    for (name, values) in vectors {
        let Some((ordinal, vector)) = spec.vector_ordinal(name).zip(spec.vectors.get(name)) else {
            return Err(Violation::new(
                format!("record.vectors[{name}]"),
                format!("collection `{}` has no vector of this name", spec.name),
            ));
        };
        let ordinal = u16::try_from(ordinal).unwrap_or(u16::MAX);
        let (values, norm) = vectors::pack(vector, values);
        stored.push(StoredVector { ordinal, norm, values });
    }
    stored.sort_unstable_by_key(|vector| vector.ordinal);
    Ok(stored)
}

/// Compares the bits, because packed words may look like NaN.
impl PartialEq for StoredVector {
    fn eq(&self, other: &StoredVector) -> bool {
        self.ordinal == other.ordinal
            && self.norm.to_bits() == other.norm.to_bits()
            && bytemuck::cast_slice::<f32, u32>(&self.values)
                == bytemuck::cast_slice::<f32, u32>(&other.values)
    }
}

/// Marks a stored payload that contains an expiry time; the time follows, then the payload. No other payload
/// starts like this: payloads start with their number of fields, and zero is never encoded in two bytes.
const EXPIRY_PREFIX: [u8; 2] = [0x80, 0x00];

/// Splits a stored payload into its expiry time and the rest.
pub fn split_expiry(stored: &[u8]) -> (Option<u64>, &[u8]) {
    match stored.strip_prefix(&EXPIRY_PREFIX).and_then(<[u8]>::split_first_chunk) {
        Some((expires_at_ms, payload)) => (Some(u64::from_le_bytes(*expires_at_ms)), payload),
        None => (None, stored),
    }
}

/// Passes the wanted fields of a stored payload to `each`.
pub fn for_each_stored_field(
    stored: &[u8],
    wanted: Option<&Projection>,
    each: &mut FieldCallback<'_>,
) -> Result<(), InvalidPayload> {
    let (_, fields) = split_expiry(stored);
    payload_reader::for_each_field(fields, |name| wanted.is_none_or(|wanted| wanted.selects(name)), each)
}

/// Starts a stored payload that expires at `expires_at_ms`.
pub fn push_expiry(expires_at_ms: u64, output: &mut Vec<u8>) {
    output.extend_from_slice(&EXPIRY_PREFIX);
    output.extend_from_slice(&expires_at_ms.to_le_bytes());
}

/// Encodes a payload with the expiry time `expires_at_ms`, if there is one.
pub fn encode_expiring(payload: &Payload, expires_at_ms: Option<u64>) -> Result<Bytes, EncodeError> {
    // A buffer of the exact size never grows, and becomes `Bytes` without another allocation.
    let payload_bytes: usize = postcard::serialized_size(payload)?;
    let expiry_bytes = expires_at_ms.map_or(0, |time| EXPIRY_PREFIX.len() + size_of_val(&time));
    let mut buffer = Vec::with_capacity(expiry_bytes + payload_bytes);
    if let Some(expires_at_ms) = expires_at_ms {
        push_expiry(expires_at_ms, &mut buffer);
    }
    postcard::serialize_with_flavor(payload, buffer).map(Bytes::from)
}

/// Encodes a payload without an expiry time.
pub fn encode_payload(payload: &Payload) -> Result<Bytes, EncodeError> {
    postcard::to_vec(payload).map(Bytes::from)
}

/// Decodes a stored payload. Trailing bytes are an error.
pub fn decode_payload(bytes: &[u8]) -> Result<Payload, DecodeError> {
    let (expires_at_ms, payload) = split_expiry(bytes);
    let is_truncated = expires_at_ms.is_none() && payload.starts_with(&EXPIRY_PREFIX);
    let (payload, rest) = postcard::take_from_bytes(payload)?;
    if rest.is_empty() && !is_truncated { Ok(payload) } else { Err(DecodeError::TrailingBytes) }
}

/// Waits until no other thread decodes a payload with very many maps, if this is one. Keep the result as long
/// as the decoded payload: it can be 200 times as large, and applies and seals have no memory budget.
pub fn decoding_turn(stored: &[u8]) -> Option<MutexGuard<'static, ()>> {
    /// Threads of the runtime only decode smaller payloads, and so never wait.
    const BYTES_MIN: usize = 256 << 10;
    const MAPS_MIN: usize = 32_000;
    /// Each encoded map starts with this byte.
    const MAP_VARIANT: u8 = 6;
    static TURN: Mutex<()> = Mutex::new(());

    if stored.len() < BYTES_MIN || stored.iter().filter(|byte| **byte == MAP_VARIANT).nth(MAPS_MIN).is_none()
    {
        return None;
    }
    loop {
        if let Some(turn) = TURN.try_lock_for(Duration::from_millis(2)) {
            return Some(turn);
        }
        // The other thread can be waiting for the core of this one.
        flotilla_meter::checkpoint();
    }
}

/// Writes a byte string at once.
struct ByteString<'a>(&'a [u8]);

impl Serialize for ByteString<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

mod as_floats {
    use serde::de::Error;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(values: &[f32], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytemuck::cast_slice(values))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<f32>, D::Error> {
        let bytes = <&[u8]>::deserialize(deserializer)?;
        let (words, []) = bytes.as_chunks::<4>() else {
            return Err(Error::invalid_length(bytes.len(), &"the bytes of 32-bit floats"));
        };
        let mut values = vec![0.0; words.len()];
        bytemuck::cast_slice_mut(&mut values).copy_from_slice(words);
        Ok(values)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::filter::Filter;
    use flotilla_model::limits::NESTING_MAX;

    use super::*;
    use crate::test_data;

    #[test]
    fn only_payloads_with_very_many_maps_take_turns() {
        use flotilla_model::record::Value;

        for (element, takes_turn) in [(Value::Map(Payload::new()), true), (Value::Bool(true), false)] {
            let payload = Payload::from([("l".to_owned(), Value::List(vec![element; 140_000]))]);
            assert_eq!(decoding_turn(&encode_payload(&payload).unwrap()).is_some(), takes_turn);
        }
    }

    #[test]
    fn record_round_trip() {
        let spec = test_data::spec(4);
        let record = Record::new("k")
            .vector("a", vec![3.0, 0.0, 4.0, 0.0])
            .vector("b", vec![0.5, -2.0])
            .field("n", 7)
            .field("t", "x");
        let row = StoredRow::from_domain(&record, &spec).unwrap();
        assert_eq!(row.vectors[0].values, [0.6, 0.0, 0.8, 0.0], "cosine: normalized");
        assert_eq!((row.vectors[0].norm, row.vectors[1].norm), (5.0, 1.0));
        let bytes = postcard::to_vec(&row).unwrap();
        let decoded: StoredRow = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(decoded, row);
        let kept = StoredRow { version: 1 << 50, ..row };
        assert_eq!(postcard::from_bytes(&postcard::to_vec(&kept).unwrap()), Ok(kept));
        let restored = decoded.to_domain(&spec, 9).unwrap();
        assert_eq!(restored, Record { version: 9, ..record });
    }

    #[test]
    fn record_that_was_read_has_the_stored_content() {
        let spec = test_data::spec(4);
        let slots = spec.stored_vectors();
        let mut drifted = 0;
        for n in 1..200 {
            let record = Record::new(1).vector("a", vec![0.1, 0.7, 1.0 / n as f32, 0.3 * n as f32]);
            let stored = StoredRow::from_domain(&record, &spec).unwrap();
            let read = StoredRow::from_domain(&stored.to_domain(&spec, 1).unwrap(), &spec).unwrap();
            drifted += usize::from(read != stored);
            assert!(read.has_content_of(&stored, &slots));
            let other_vector = record.clone().vector("a", vec![0.1, 0.7001, 1.0 / n as f32, 0.3 * n as f32]);
            for other in [other_vector, record.clone().field("f", 1), record.expires_at(5), Record::new(1)] {
                assert!(!StoredRow::from_domain(&other, &spec).unwrap().has_content_of(&stored, &slots));
            }
        }
        assert!(drifted > 0);
    }

    #[test]
    fn expiry_prefix_is_unambiguous() {
        let spec = test_data::spec(4);
        for fields in 0..200_i64 {
            let full = (0..fields).fold(Record::new(1), |record, n| record.field(&format!("f{n}"), n));
            let row = StoredRow::from_domain(&full, &spec).unwrap();
            assert_eq!((row.expires_at_ms(), &row.payload), (None, &encode_payload(&full.payload).unwrap()));
            let mut row = StoredRow::from_domain(&full.clone().expires_at(77), &spec).unwrap();
            assert_eq!((row.expires_at_ms(), row.decode().unwrap()), (Some(77), full.payload.clone()));
            row.replace_payload(&Payload::new()).unwrap();
            assert_eq!(row.to_domain(&spec, 3).unwrap().expires_at_ms, Some(77));
        }
        for len in 2..10 {
            let row = StoredRow::from_domain(&Record::new(1).expires_at(77), &spec).unwrap();
            assert!(decode_payload(&row.payload[..len]).is_err(), "truncated to {len} bytes");
        }
    }

    #[test]
    fn invalid_rows_are_rejected() {
        let spec = test_data::spec(4);
        let record = Record::new(1).vector("zz", vec![1.0]);
        assert!(StoredRow::from_domain(&record, &spec).unwrap_err().to_string().contains("zz"));
        assert!(postcard::from_bytes::<StoredRow>(&[0xff; 40]).is_err());
        let row = StoredRow::of_key(vec![9], 0);
        assert_eq!(row.to_domain(&spec, 1), None);
        assert!(decode_payload(&[0, 0]).is_err(), "trailing bytes");
    }

    #[test]
    fn deep_nesting_is_rejected_without_stack_overflow() {
        // A payload with one field that contains nested lists.
        let nested = |levels: usize| [&[1, 1, b'a'], &[5, 1].repeat(levels)[..], &[0]].concat();
        assert!(decode_payload(&nested(NESTING_MAX)).is_ok());
        for levels in [NESTING_MAX + 1, 500_000] {
            assert!(decode_payload(&nested(levels)).is_err(), "{levels} levels");
        }
        assert!(decode_payload(&nested(NESTING_MAX)).is_ok(), "an error has no later effect");
        let negated = |levels: usize| [&[2].repeat(levels)[..], &[7, 1, b'a']].concat();
        assert!(postcard::from_bytes::<Filter>(&negated(NESTING_MAX)).is_ok());
        assert!(postcard::from_bytes::<Filter>(&negated(500_000)).is_err());
    }
}
