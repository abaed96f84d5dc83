//! Decodes only the fields of a stored payload that a filter uses.
//!
//! Each condition uses few top-level fields, so the others are skipped without allocation or copies. Only
//! [`CompiledFilter::matches`] defines the meaning of a filter; this module gives it a payload that contains
//! only the necessary fields.

use flotilla_meter as meter;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::projection::Projection;
use flotilla_model::record::{Payload, Value, names_on_path};

use super::payload_reader::{self, InvalidPayload};
use super::row::split_expiry;

pub(super) struct PayloadFilter {
    fields: Projection,
}

impl PayloadFilter {
    /// Determines the parts of a record that `filter` uses.
    pub fn of(filter: &CompiledFilter) -> PayloadFilter {
        let mut fields = Vec::new();
        collect(filter, &mut fields);
        PayloadFilter { fields: Projection::of_fields(fields) }
    }

    /// The top-level fields that the filter uses.
    pub fn fields(&self) -> &Projection {
        &self.fields
    }

    /// Decodes the fields that the filter uses.
    pub fn decode(&self, payload: &[u8]) -> Result<Payload, InvalidPayload> {
        match self.fields.count() {
            0 => Ok(Payload::new()),
            _ => decode_fields(payload, |name| self.fields.selects(name)),
        }
    }
}

fn collect<'a>(filter: &'a CompiledFilter, fields: &mut Vec<&'a str>) {
    meter::charge(50);
    match filter {
        CompiledFilter::All(parts) | CompiledFilter::Any(parts) | CompiledFilter::AtLeast(_, parts) => {
            parts.iter().for_each(|part| collect(part, fields));
        }
        CompiledFilter::Not(part) => collect(part, fields),
        CompiledFilter::Leaf(leaf) => fields.extend(names_on_path(&leaf.field)),
        CompiledFilter::Structure(condition) => fields.extend(names_on_path(&condition.field)),
        CompiledFilter::Keys(_) | CompiledFilter::Slice(_) | CompiledFilter::HasVector(_) => {}
    }
}

/// Decodes only the wanted fields of a stored payload.
pub(super) fn decode_fields(
    bytes: &[u8],
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Payload, InvalidPayload> {
    let mut payload = Payload::new();
    payload_reader::for_each_field(split_expiry(bytes).1, is_wanted, &mut decode_into(&mut payload))?;
    Ok(payload)
}

/// Returns a callback that decodes stored fields and adds them to `payload`.
pub(super) fn decode_into(
    payload: &mut Payload,
) -> impl FnMut(&str, &mut &[u8]) -> Result<(), InvalidPayload> {
    |name, input| {
        let (value, rest) = postcard::take_from_bytes::<Value>(input).map_err(|_| InvalidPayload)?;
        payload.insert(name.to_owned(), value);
        *input = rest;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::filter::Filter;
    use flotilla_model::record::Key;

    use super::*;
    use crate::row::encode_payload;
    use crate::test_data;

    #[test]
    fn matches_like_decoded_payload() {
        let spec = test_data::spec(4);
        let mut rng = test_data::TestRandom::new(11);
        for round in 0..400 {
            let payload = test_data::payload(&mut rng);
            let filter = CompiledFilter::new(&test_data::filter(&mut rng, 3), &spec).unwrap();
            let key = Key::Number(round % 7);
            let bytes = encode_payload(&payload).unwrap();
            let result =
                PayloadFilter::of(&filter).decode(&bytes).map(|fields| filter.matches(&key, &fields));
            assert_eq!(result, Ok(filter.matches(&key, &payload)), "{payload:?} {filter:?}");
        }
    }

    #[test]
    fn truncated_payload_is_an_error() {
        let spec = test_data::spec(4);
        let payload = Payload::from([
            ("a".into(), Value::List(vec![Value::Null, 1.5.into(), "x".into(), true.into()])),
            ("b".into(), Value::Map(Payload::from([("c".into(), 300.into())]))),
            ("z".into(), 1.into()),
        ]);
        let bytes = encode_payload(&payload).unwrap();
        let filter = CompiledFilter::new(&Filter::Exists("z".into()), &spec).unwrap();
        let payload_filter = PayloadFilter::of(&filter);
        assert_eq!(payload_filter.decode(&bytes), Ok(Payload::from([("z".into(), 1.into())])));
        for len in 0..bytes.len() {
            assert_eq!(payload_filter.decode(&bytes[..len]), Err(InvalidPayload));
        }
        for index in 0..bytes.len() {
            let mut flipped = bytes.to_vec();
            flipped[index] ^= 0x81;
            let _ = payload_filter.decode(&flipped);
        }
    }
}
