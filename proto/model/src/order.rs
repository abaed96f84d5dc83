//! Sorts records by payload fields, with positions that sort by their bytes.
//!
//! The smallest value at the path of the field determines the position, or the greatest value for a
//! descending order. Records with equal values sort by key. Records without a value come last in both
//! directions. Booleans sort before numbers, numbers before text, and text before datetimes. Numbers compare
//! exactly, text by its first [`ORDER_BYTES_MAX`] bytes. In an undeclared field, a text that is a datetime
//! sorts in its [sortable notation](sortable_datetime), as filters compare it.
//!
//! An order can have a **start**: values before it do not count. The descending order of keys uses the
//! escaped key as the value.
//!
//! A **position** is the encoded value of each field, followed by the encoded key. No encoded value is a
//! prefix of another one, so comparing the bytes of two positions compares the records. Routers, nodes and
//! scan tokens exchange positions, so the encoding must not change.
//!
//! | value | bytes |
//! |---|---|
//! | boolean | class, 1 byte |
//! | number | class, the nearest float in sortable form (8 bytes), the difference from that float (8 bytes) |
//! | text, or the canonical text of a UUID | class, the text with 0 encoded as 0 255, then 0 0 |
//! | datetime | class, microseconds in sortable form (8 bytes) |
//! | none | 255 |

use std::borrow::Cow;

use flotilla_meter as meter;

use crate::Violation;
use crate::aggregate::Datum;
use crate::limits::ORDER_BYTES_MAX;
use crate::record::{Key, Payload, Value, visit_values};
use crate::schema::{CollectionSpec, FieldType, sortable_datetime, uuid_text};

/// First byte of the position of a record without a value.
pub const NO_VALUE: u8 = 0xff;
const SIGN: u64 = 1 << 63;

/// The parts of a position: the encoded value in ascending form (`None`: without a value), and the
/// [tie breaker](OrderBy::tie_breaker).
pub type PositionParts<'a> = (Option<Cow<'a, [u8]>>, &'a [u8]);

/// A checked `order_by`.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct OrderBy {
    /// The path as given in the request. Empty for the descending order of keys.
    pub field: String,
    /// The steps of the path.
    pub path: Vec<String>,
    /// The declared type; `None`: undeclared.
    pub kind: Option<FieldType>,
    /// Sort the greatest value first.
    pub is_descending: bool,
    /// The first encoded value that counts; `None`: all values count.
    pub start: Option<Vec<u8>>,
    /// The orders of records with equal values, each for one field.
    pub then_by: Vec<OrderBy>,
}

impl OrderBy {
    /// Sorts by `field` of the collection.
    ///
    /// # Errors
    /// `field` is not a dotted path, a strict collection does not declare it, or its type is geo, which has
    /// no order.
    pub fn new(field: &str, is_descending: bool, spec: &CollectionSpec) -> Result<OrderBy, Violation> {
        let kind = spec.declared_type("order_by", field)?;
        if kind == Some(FieldType::Geo) {
            return Err(Violation::new(
                "order_by",
                format!("field `{field}` is declared as geo and cannot be sorted"),
            ));
        }
        let path = field.split('.').map(str::to_owned).collect();
        Ok(OrderBy { field: field.to_owned(), path, kind, ..OrderBy::by_key(is_descending) })
    }

    /// Sorts by the key.
    pub fn by_key(is_descending: bool) -> OrderBy {
        OrderBy { is_descending, ..OrderBy::default() }
    }

    /// Returns the order of a scan; `None` for the ascending order of keys. An empty `field` sorts by key.
    ///
    /// # Errors
    /// See [`OrderBy::new`]. Also if `start` is set without a field, or is not a single value of the field's
    /// type.
    pub fn of_scan(
        field: &str,
        is_descending: bool,
        start: Option<&Value>,
        spec: &CollectionSpec,
    ) -> Result<Option<OrderBy>, Violation> {
        if field.is_empty() {
            if start.is_some() {
                return Err(Violation::new("order_from", "requires order_by"));
            }
            return Ok(is_descending.then(|| OrderBy::by_key(true)));
        }
        let mut order = OrderBy::new(field, is_descending, spec)?;
        if let Some(start) = start {
            let encoded = Datum::of(start, order.kind.as_ref()).and_then(|datum| order.encode(datum));
            order.start = Some(encoded.ok_or_else(|| {
                let reason = format!(
                    "expected a single value of `{field}`, got a value of type {}",
                    start.type_name()
                );
                Violation::new("order_from", reason)
            })?);
        }
        Ok(Some(order))
    }

    /// Whether the order reads payloads. Otherwise it sorts by key.
    pub fn needs_payload(&self) -> bool {
        !self.path.is_empty()
    }

    /// Returns the encoded value of a record with this payload.
    pub fn value_of(&self, payload: &Payload) -> Vec<u8> {
        let mut min: Option<Vec<u8>> = None;
        visit_values(payload, &self.path, &mut |value| {
            let bytes = Datum::of(value, self.kind.as_ref()).and_then(|datum| self.encode(datum));
            let bytes = bytes.filter(|bytes| self.start.as_ref().is_none_or(|start| bytes >= start));
            if let Some(bytes) = bytes.filter(|bytes| min.as_ref().is_none_or(|min| bytes < min)) {
                min = Some(bytes);
            }
            false
        });
        min.unwrap_or_else(|| vec![NO_VALUE])
    }

    /// Returns the position of a record.
    pub fn position(&self, payload: &Payload, key: &Key) -> Vec<u8> {
        let mut position = self.value_or_key(payload, key);
        position.extend(self.tie_breaker(payload, key));
        position
    }

    /// Returns the part of a position after the first value: the values of the further fields, and the key.
    pub fn tie_breaker(&self, payload: &Payload, key: &Key) -> Vec<u8> {
        let values = self.then_by.iter().flat_map(|order| order.value_or_key(payload, key));
        values.chain(key.to_bytes()).collect()
    }

    fn value_or_key(&self, payload: &Payload, key: &Key) -> Vec<u8> {
        if self.needs_payload() { self.value_of(payload) } else { self.directed(escaped(&key.to_bytes())) }
    }

    /// Encodes a value. Returns `None` for maps, which have no order.
    pub fn encode(&self, datum: Datum<'_>) -> Option<Vec<u8>> {
        let bytes = match datum {
            Datum::Truth(boolean) => vec![1, u8::from(boolean)],
            Datum::Whole(int) => fixed_size(2, &sortable_number(Datum::Whole(int)).to_be_bytes()),
            Datum::Float(float) => fixed_size(2, &sortable_number(Datum::Float(float)).to_be_bytes()),
            Datum::Text(text) => {
                let time = if self.kind.is_none() { sortable_datetime(text) } else { None };
                let text = time.as_deref().unwrap_or(text);
                escaped(&text.as_bytes()[..text.len().min(ORDER_BYTES_MAX)])
            }
            Datum::Time(micros) => fixed_size(4, &sortable_time(micros).to_be_bytes()),
            Datum::Uuid(id) => return self.encode(Datum::Text(&uuid_text(id))),
            Datum::Map => return None,
        };
        Some(self.directed(bytes))
    }

    /// Converts an encoded value from its ascending form.
    fn directed(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        if self.is_descending {
            bytes.iter_mut().for_each(|byte| *byte = !*byte);
        }
        bytes
    }

    /// Splits a position into its parts. Returns `None` for invalid bytes.
    pub fn split<'a>(&self, position: &'a [u8]) -> Option<PositionParts<'a>> {
        if position.first() == Some(&NO_VALUE) {
            return Some((None, &position[1..]));
        }
        let len = match self.ascending(*position.first()?) {
            1 => 2,
            2 => 17,
            3 => {
                let mut index = 1;
                loop {
                    match (
                        self.ascending(*position.get(index)?),
                        position.get(index + 1).map(|byte| self.ascending(*byte)),
                    ) {
                        (0, Some(0)) => break index + 2,
                        (0, Some(0xff)) => index += 2,
                        (0, _) => return None,
                        _ => index += 1,
                    }
                }
            }
            4 => 9,
            _ => return None,
        };
        let (value, key) = position.split_at_checked(len)?;
        let value = if self.is_descending {
            Cow::Owned(value.iter().map(|byte| !byte).collect())
        } else {
            Cow::Borrowed(value)
        };
        Some((Some(value), key))
    }

    fn ascending(&self, byte: u8) -> u8 {
        if self.is_descending { !byte } else { byte }
    }
}

/// Encodes a number so that the results sort like the numbers: the nearest float, then the difference from
/// it.
pub fn sortable_number(datum: Datum<'_>) -> u128 {
    let (float, difference) = match datum {
        Datum::Whole(int) => {
            let float = int as f64;
            (float, (int - float as i128) as i64)
        }
        Datum::Float(float) => (float + 0.0, 0),
        _ => return 0,
    };
    let bits = float.to_bits();
    let ordered = if bits & SIGN == 0 { bits | SIGN } else { !bits };
    u128::from(ordered) << 64 | u128::from(difference as u64 ^ SIGN)
}

/// Encodes a datetime so that the results sort like the datetimes.
pub fn sortable_time(micros: i64) -> u64 {
    micros as u64 ^ SIGN
}

/// Encodes the bytes of a text.
fn escaped(text: &[u8]) -> Vec<u8> {
    meter::charge(2 * text.len());
    let mut bytes = vec![3];
    for byte in text {
        bytes.push(*byte);
        if *byte == 0 {
            bytes.push(0xff);
        }
    }
    bytes.extend([0, 0]);
    bytes
}

fn fixed_size(class: u8, rank: &[u8]) -> Vec<u8> {
    [&[class], rank].concat()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::aggregate::GroupName;

    fn by(is_descending: bool) -> OrderBy {
        OrderBy::new("f", is_descending, &CollectionSpec::default()).unwrap()
    }

    fn datum() -> impl Strategy<Value = (Option<f64>, Option<i128>, Option<String>)> {
        let float = prop_oneof![
            any::<f64>().prop_filter("finite", |float| float.is_finite()),
            (-100i64..100).prop_map(|int| int as f64 / 2.0),
            Just(9_007_199_254_740_992.0),
            Just(9_223_372_036_854_775_808.0),
            Just(18_446_744_073_709_551_616.0),
        ];
        let int = prop_oneof![
            any::<i64>().prop_map(i128::from),
            any::<u64>().prop_map(i128::from),
            -50i128..50,
            (1i128 << 53) - 3..(1 << 53) + 3,
            (1i128 << 63) - 3..(1 << 63) + 3,
            (1i128 << 64) - 3..1 << 64,
        ];
        prop_oneof![
            float.prop_map(|float| (Some(float), None, None)),
            int.prop_map(|int| (None, Some(int), None)),
            "[a-c\u{0}ä]{0,4}".prop_map(|text| (None, None, Some(text))),
        ]
    }

    fn of(parts: &(Option<f64>, Option<i128>, Option<String>)) -> Datum<'_> {
        match parts {
            (Some(float), ..) => Datum::Float(*float + 0.0),
            (_, Some(int), _) => Datum::Whole(*int),
            (.., text) => Datum::Text(text.as_deref().unwrap_or("")),
        }
    }

    proptest! {
        #[test]
        fn positions_sort_like_values(a in datum(), b in datum()) {
            let a = of(&a);
            let b = of(&b);
            let values = GroupName::of(a, 0).unwrap().cmp(&GroupName::of(b, 0).unwrap());
            let up = by(false);
            let down = by(true);
            prop_assert_eq!(up.encode(a).unwrap().cmp(&up.encode(b).unwrap()), values);
            prop_assert_eq!(down.encode(b).unwrap().cmp(&down.encode(a).unwrap()), values);
            for order in [up, down] {
                let mut position = order.encode(a).unwrap();
                position.extend(Key::Number(7).to_bytes());
                let (value, key) = order.split(&position).unwrap();
                prop_assert_eq!(value.unwrap().into_owned(), by(false).encode(a).unwrap());
                prop_assert_eq!(key, Key::Number(7).to_bytes());
                prop_assert!(order.encode(a).unwrap() < vec![NO_VALUE]);
            }
        }

        #[test]
        fn invalid_positions_are_rejected(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
            for order in [by(false), by(true)] {
                if let Some((value, key)) = order.split(&bytes) {
                    prop_assert!(value.map_or(1, |value| value.len()) + key.len() == bytes.len());
                }
            }
        }
    }

    #[test]
    fn uuids_sort_by_bytes() {
        let fields = [("f".to_owned(), FieldType::Uuid), ("at".to_owned(), FieldType::Geo)].into();
        let spec = CollectionSpec { fields, ..Default::default() };
        let order = OrderBy::new("f", false, &spec).unwrap();
        let value_of = |notation: &str| order.value_of(&Payload::from([("f".to_owned(), notation.into())]));
        let low = "0191d2a4-7b3c-7def-8abc-0123456789ab";
        let high = "0191d2a4-7b3c-7def-8abc-0123456789ac";
        assert_eq!(value_of(low), value_of(&format!("{{{}}}", low.to_uppercase())));
        assert!(value_of(&low.to_uppercase()) < value_of(&high.replace('-', "")));
        assert_eq!(value_of("none"), vec![NO_VALUE]);
        let error = OrderBy::new("at", false, &spec).unwrap_err().to_string();
        assert_eq!(error, "order_by: field `at` is declared as geo and cannot be sorted");
    }

    #[test]
    fn min_or_max_value_determines_the_position() {
        let payload = |value: Value| Payload::from([("f".to_owned(), value)]);
        let list = payload(Value::List(vec![5.into(), 2.into(), 9.into()]));
        let up = by(false);
        let down = by(true);
        assert_eq!(up.value_of(&list), up.value_of(&payload(2.into())));
        assert_eq!(down.value_of(&list), down.value_of(&payload(9.into())));
        for no_value in [Value::Null, Value::List(vec![]), Value::Map(Payload::new())] {
            assert_eq!(
                (up.value_of(&payload(no_value.clone())), down.value_of(&payload(no_value))),
                (vec![NO_VALUE], vec![NO_VALUE])
            );
        }
    }

    #[test]
    fn further_fields_sort_equal_records() {
        let second = OrderBy::new("g", true, &CollectionSpec::default()).unwrap();
        let order = OrderBy { then_by: vec![second, OrderBy::by_key(true)], ..by(false) };
        let sorted: [(Value, Value, u64); 8] = [
            ("a".into(), "xy".into(), 1),
            ("a".into(), "x".into(), 9),
            ("a".into(), "x".into(), 2),
            ("a".into(), Value::Null, 3),
            ("a\0".into(), "z".into(), 4),
            ("ab".into(), "z".into(), 5),
            (Value::Null, 2.into(), 7),
            (Value::Null, 1.into(), 6),
        ];
        let positions = sorted.map(|(first, second, key)| {
            order.position(&[("f".to_owned(), first), ("g".to_owned(), second)].into(), &key.into())
        });
        assert!(positions.is_sorted_by(|a, b| a < b), "{positions:?}");
    }
}
