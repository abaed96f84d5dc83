//! The top-level fields and the vectors in which two versions of a row differ.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotilla_index::postings::push_varint;
use flotilla_model::projection::Projection;
use serde::{Deserialize, Serialize};

use crate::payload_reader::{FieldCallback, InvalidPayload, read_text, read_varint, skip_value, take_bytes};
use crate::row::{StoredRow, StoredVector, for_each_stored_field, push_expiry, split_expiry};

/// Starts the name of a vector. No text contains this byte, so the vectors follow all fields.
const VECTOR_PREFIX: u8 = 0xff;

/// Fields by ascending name: the name and the stored value of each, both after their length. An empty value
/// removes the field. The changed vectors follow in the same way, each with its norm and its words.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct FieldChanges<'a>(pub &'a [u8]);

/// Returns the first step of a name or a path. A path reaches only top-level fields with the same root.
pub(crate) fn root_of(name: &str) -> &str {
    name.split_once('.').map_or(name, |(root, _)| root)
}

/// Returns the name under which changes contain the vector with this ordinal.
pub(crate) fn vector_name(ordinal: u16) -> [u8; 3] {
    let [high, low] = ordinal.to_be_bytes();
    [VECTOR_PREFIX, high, low]
}

/// The inverse of [`vector_name`]; `None` for the name of a field.
pub(crate) fn vector_ordinal(name: &[u8]) -> Option<u16> {
    Some(u16::from_be_bytes(name.strip_prefix(&[VECTOR_PREFIX])?.try_into().ok()?))
}

/// Returns `None` for a removed vector.
fn decode_vector(ordinal: u16, value: &[u8]) -> Option<StoredVector> {
    let (norm, words) = value.as_chunks().0.split_first()?;
    let values = words.iter().copied().map(f32::from_le_bytes).collect();
    Some(StoredVector { ordinal, norm: f32::from_le_bytes(*norm), values })
}

/// Returns the value at the start of `input`, and advances past it.
fn take_value<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], InvalidPayload> {
    let start = *input;
    skip_value(input)?;
    Ok(&start[..start.len() - input.len()])
}

fn push_bytes(output: &mut Vec<u8>, bytes: &[u8]) {
    push_varint(output, bytes.len() as u64);
    output.extend_from_slice(bytes);
}

impl<'a> FieldChanges<'a> {
    /// Appends a field to the encoded changes.
    pub fn push(output: &mut Vec<u8>, name: &str, value: &[u8]) {
        push_bytes(output, name.as_bytes());
        push_bytes(output, value);
    }

    /// Returns a callback that appends each field to the encoded changes.
    pub fn collect_into(output: &mut Vec<u8>) -> impl FnMut(&str, &mut &[u8]) -> Result<(), InvalidPayload> {
        |name, input| take_value(input).map(|value| FieldChanges::push(output, name, value))
    }

    /// Appends a vector, or its removal, to the encoded changes. The ordinals must ascend.
    pub fn push_vector(output: &mut Vec<u8>, ordinal: u16, vector: Option<&StoredVector>) {
        push_bytes(output, &vector_name(ordinal));
        push_varint(output, vector.map_or(0, |vector| 4 + size_of_val(&*vector.values)) as u64);
        if let Some(vector) = vector {
            output.extend_from_slice(&vector.norm.to_le_bytes());
            output.extend_from_slice(bytemuck::cast_slice(&vector.values));
        }
    }

    /// Iterates over the names and values of the fields and the vectors. Ends early at invalid bytes, which
    /// checksums exclude.
    pub fn entries(self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let mut rest = self.0;
        let mut next_bytes = move || {
            let len = read_varint(&mut rest).ok()?;
            take_bytes(&mut rest, len).ok()
        };
        std::iter::from_fn(move || Some((next_bytes()?, next_bytes()?)))
    }

    /// Iterates over the names and values of the fields.
    pub fn iter(self) -> impl Iterator<Item = (&'a str, &'a [u8])> {
        self.entries().map_while(|(name, value)| Some((std::str::from_utf8(name).ok()?, value)))
    }

    pub fn get(self, name: &[u8]) -> Option<&'a [u8]> {
        self.entries().find(|(other, _)| *other == name).map(|(_, value)| value)
    }

    /// Iterates over the ordinals of the changed vectors, each with whether the row has it afterwards.
    pub fn vectors(self) -> impl Iterator<Item = (u16, bool)> {
        self.entries().filter_map(|(name, value)| Some((vector_ordinal(name)?, !value.is_empty())))
    }

    /// Returns the vector after the changes; `None` if it does not change.
    pub fn vector(self, ordinal: u16) -> Option<Option<StoredVector>> {
        self.get(&vector_name(ordinal)).map(|value| decode_vector(ordinal, value))
    }

    /// Returns the encoded changes with the effect of these and then of the `later` ones.
    pub fn followed_by(self, later: FieldChanges<'_>) -> Vec<u8> {
        let mut output = Vec::with_capacity(self.0.len() + later.0.len());
        let mut push =
            |(name, value)| [name, value].into_iter().for_each(|part| push_bytes(&mut output, part));
        let mut earlier = self.entries().peekable();
        for (name, value) in later.entries() {
            while let Some(entry) = earlier.next_if(|(other, _)| *other < name) {
                push(entry);
            }
            earlier.next_if(|(other, _)| *other == name);
            push((name, value));
        }
        earlier.for_each(push);
        output
    }

    /// Returns the encoded changes with a name that `other` shares, or else all the others.
    pub fn select(self, other: FieldChanges<'_>, is_shared: bool) -> Vec<u8> {
        let mut output = Vec::new();
        let mut names = other.entries().map(|(name, _)| name).peekable();
        for (name, value) in self.entries() {
            while names.next_if(|other| *other < name).is_some() {}
            if (names.peek() == Some(&name)) == is_shared {
                [name, value].into_iter().for_each(|part| push_bytes(&mut output, part));
            }
        }
        output
    }

    /// Passes the wanted fields after the changes to `each`, by ascending name. `read` provides the fields
    /// before them, and `invalid` the error for a changed value that does not decode.
    pub fn overlay<E>(
        self,
        wanted: Option<&Projection>,
        each: &mut FieldCallback<'_>,
        read: impl FnOnce(&mut FieldCallback<'_>) -> Result<(), E>,
        invalid: impl FnOnce(InvalidPayload) -> E,
    ) -> Result<(), E> {
        let mut changes =
            self.iter().filter(|(name, _)| wanted.is_none_or(|wanted| wanted.selects(name))).peekable();
        read(&mut |name, input| {
            let mut is_replaced = false;
            while let Some((changed, mut value)) = changes.next_if(|(changed, _)| *changed <= name) {
                is_replaced = changed == name;
                if !value.is_empty() {
                    each(changed, &mut value)?;
                }
            }
            if is_replaced { skip_value(input) } else { each(name, input) }
        })?;
        let mut added = changes.filter(|(_, value)| !value.is_empty());
        added.try_for_each(|(name, mut value)| each(name, &mut value)).map_err(invalid)
    }

    /// Returns a stored payload after the changes, with this expiry time.
    pub fn apply(self, stored: &[u8], expires_at_ms: Option<u64>) -> Result<Bytes, InvalidPayload> {
        collect_payload(expires_at_ms, |each| {
            self.overlay(None, each, |each| for_each_stored_field(stored, None, each), |invalid| invalid)
        })
    }
}

/// Returns the stored payload with the fields that `read` provides.
pub(crate) fn collect_payload<E>(
    expires_at_ms: Option<u64>,
    read: impl FnOnce(&mut FieldCallback<'_>) -> Result<(), E>,
) -> Result<Bytes, E> {
    let mut fields = Vec::new();
    let mut count = 0_u64;
    read(&mut |name, input| {
        push_bytes(&mut fields, name.as_bytes());
        fields.extend_from_slice(take_value(input)?);
        count += 1;
        Ok(())
    })?;
    let mut payload = Vec::with_capacity(fields.len() + 16);
    if let Some(expires_at_ms) = expires_at_ms {
        push_expiry(expires_at_ms, &mut payload);
    }
    push_varint(&mut payload, count);
    payload.extend_from_slice(&fields);
    Ok(payload.into())
}

/// Returns the fields of a stored payload. Fails unless their names ascend.
fn fields_of(stored: &[u8]) -> Result<Vec<(&str, &[u8])>, InvalidPayload> {
    let mut rest = split_expiry(stored).1;
    let fields = (0..read_varint(&mut rest)?).map(|_| Ok((read_text(&mut rest)?, take_value(&mut rest)?)));
    let fields: Vec<(&str, &[u8])> = fields.collect::<Result<_, _>>()?;
    if rest.is_empty() && fields.is_sorted_by(|a, b| a.0 < b.0) { Ok(fields) } else { Err(InvalidPayload) }
}

/// Returns the encoded changes that lead from `new` to `old`, and those that lead from `old` to `new`. Both
/// are stored payloads.
pub(crate) fn field_differences(old: &[u8], new: &[u8]) -> Result<[Vec<u8>; 2], InvalidPayload> {
    let mut before = Vec::new();
    let mut after = Vec::new();
    let mut compare = |name, old: &[u8], new: &[u8]| {
        if old != new {
            FieldChanges::push(&mut before, name, old);
            FieldChanges::push(&mut after, name, new);
        }
    };
    let mut old = fields_of(old)?.into_iter().peekable();
    for (name, value) in fields_of(new)? {
        while let Some((removed, value)) = old.next_if(|(other, _)| *other < name) {
            compare(removed, value, &[]);
        }
        compare(name, old.next_if(|(other, _)| *other == name).map_or(&[], |(_, value)| value), value);
    }
    old.for_each(|(removed, value)| compare(removed, value, &[]));
    Ok([before, after])
}

/// Returns the encoded changes that lead from `old` to `new`; `None` if a payload is invalid.
pub(crate) fn row_differences(old: &StoredRow, new: &StoredRow) -> Option<Vec<u8>> {
    let [_, mut changes] = field_differences(&old.payload, &new.payload).ok()?;
    push_vector_differences(&mut changes, old, new);
    Some(changes)
}

/// Appends the vectors that lead from `old` to `new` to encoded changes of fields.
pub(crate) fn push_vector_differences(changes: &mut Vec<u8>, old: &StoredRow, new: &StoredRow) {
    let ordinals: BTreeSet<u16> =
        old.vectors.iter().chain(&new.vectors).map(|vector| vector.ordinal).collect();
    for ordinal in ordinals.into_iter().filter(|ordinal| old.vector(*ordinal) != new.vector(*ordinal)) {
        FieldChanges::push_vector(changes, ordinal, new.vector(ordinal));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row::encode_expiring;
    use crate::test_data::{self, TestRandom};

    #[test]
    fn differences_lead_from_each_payload_to_the_other() {
        let mut rng = TestRandom::new(3);
        for _ in 0..500 {
            let expiries = [None, Some(7), None];
            let [a, b, c] =
                expiries.map(|time| encode_expiring(&test_data::payload(&mut rng), time).unwrap());
            let [before, after] = field_differences(&a, &b).unwrap();
            assert_eq!(FieldChanges(&after).apply(&a, Some(7)), Ok(b.clone()));
            assert_eq!(FieldChanges(&before).apply(&b, None), Ok(a.clone()));
            let [_, later] = field_differences(&b, &c).unwrap();
            let both = FieldChanges(&after).followed_by(FieldChanges(&later));
            assert_eq!(FieldChanges(&both).apply(&a, None), Ok(c));
        }
    }
}
