//! Changes of counters and lists. Their results depend on the stored record, so applying one twice differs
//! from applying it once. Only patches by key contain them, because the request id protects those from
//! repetition.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_meter as meter;
use serde::{Deserialize, Serialize};

use super::{set, splits};
use crate::filter::instants::is_time;
use crate::limits::PAYLOAD_BYTES_MAX;
use crate::record::{Payload, Value};
use crate::scalar::{Scalar, to_integer_exact};
use crate::schema::{FieldType, check_max, check_path, check_values, sortable_datetime};
use crate::{Violation, geo};

type FieldTypes = BTreeMap<String, FieldType>;

/// Changes of counters and lists, each by its dotted path. Log entries contain them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ValueUpdates {
    /// Numbers to add. A missing value or null counts as 0. The sum of two integers is an integer.
    pub increment: Payload,
    /// Lists of the elements to append, unless the stored list contains them.
    pub add: Payload,
    /// Lists of the elements to remove. They are removed before others are added.
    pub remove: Payload,
}

impl ValueUpdates {
    /// Returns whether there is no change.
    pub fn is_empty(&self) -> bool {
        self.paths().next().is_none()
    }

    /// Iterates over the paths. A list that both gains and loses elements occurs once.
    pub fn paths(&self) -> impl Iterator<Item = &String> {
        let only_removed = self.remove.keys().filter(|path| !self.add.contains_key(*path));
        self.increment.keys().chain(self.add.keys()).chain(only_removed)
    }

    pub(super) fn check(&self, location: &str) -> Result<(), Violation> {
        let parts = [("increment", &self.increment), ("add", &self.add), ("remove", &self.remove)];
        for (name, values) in parts.into_iter().filter(|(_, values)| !values.is_empty()) {
            let location = format!("{location}.{name}");
            for (path, value) in values {
                check_path(&location, path)?;
                let (is_valid, expected) = match name {
                    "increment" => (as_float(value).is_some(), "number"),
                    _ => (matches!(value, Value::List(_)), "list of elements"),
                };
                if !is_valid {
                    let reason = format!("must be a {expected}, not a value of type {}", value.type_name());
                    return Err(Violation::new(format!("{location}.{path}"), reason));
                }
            }
            check_max(&location, "bytes", PAYLOAD_BYTES_MAX, check_values(&location, values)?)?;
        }
        Ok(())
    }

    /// Applies the changes. The elements of lists are equal if they have the same meaning in the declared
    /// `fields`. `None` compares their notations, as the log entries of format 19 require.
    ///
    /// # Errors
    /// A stored value has another type, or a sum is out of range. The payload may be partly changed then.
    pub fn apply(&self, payload: &mut Payload, fields: Option<&FieldTypes>) -> Result<(), Violation> {
        let mut copied_bytes = 0;
        for path in self.paths() {
            let stored = find(payload, path).filter(|value| **value != Value::Null);
            let value = match self.increment.get(path) {
                Some(amount) => sum(stored.unwrap_or(&Value::Int(0)), amount),
                None if stored.is_none() && !self.add.contains_key(path) => continue,
                None => {
                    let [added, removed] = [&self.add, &self.remove].map(|lists| elements(lists.get(path)));
                    changed_list(stored, added, removed, |element, by_time| {
                        identity(element, path, fields, by_time)
                    })
                }
            };
            let value = value.map_err(|reason| Violation::new(path, reason))?;
            set(payload, path, &value, &mut copied_bytes)
                .map_err(|blocked| Violation::new(path, blocked.to_string()))?;
        }
        Ok(())
    }
}

/// Returns the value at a path. If the payload contains it in several forms, the longest name wins.
fn find<'a>(fields: &'a Payload, path: &str) -> Option<&'a Value> {
    fields.get(path).or_else(|| {
        splits(path).rev().find_map(|(name, rest)| match fields.get(name)? {
            Value::Map(inner) => find(inner, rest),
            _ => None,
        })
    })
}

fn as_float(value: &Value) -> Option<f64> {
    if let Value::Float(float) = value { Some(*float) } else { value.integer().map(|integer| integer as f64) }
}

fn sum(stored: &Value, amount: &Value) -> Result<Value, String> {
    if let Some((a, b)) = stored.integer().zip(amount.integer()) {
        return Value::from_integer(a + b)
            .ok_or_else(|| format!("{a} + {b} overflows: integers lie between -2^63 and 2^64 - 1"));
    }
    match as_float(stored).zip(as_float(amount)) {
        Some((a, b)) if (a + b).is_finite() => Ok(Value::Float(a + b)),
        Some((a, b)) => Err(format!("{a:e} + {b:e} overflows: floats have a magnitude of at most 1.8e308")),
        None => {
            Err(format!("an increment requires a number, but the value has the type {}", stored.type_name()))
        }
    }
}

fn elements(list: Option<&Value>) -> &[Value] {
    if let Some(Value::List(items)) = list { items } else { &[] }
}

fn changed_list(
    stored: Option<&Value>,
    added: &[Value],
    removed: &[Value],
    identity: impl Fn(&Value, bool) -> Vec<u8>,
) -> Result<Value, String> {
    if let Some(other) = stored.filter(|value| !matches!(value, Value::List(_))) {
        return Err(format!(
            "add and remove require a list, but the value has the type {}",
            other.type_name()
        ));
    }
    let [adds_time, removes_time] = [added, removed].map(|operands| operands.iter().any(contains_time));
    let removed: BTreeSet<Vec<u8>> = removed.iter().map(|element| identity(element, removes_time)).collect();
    let mut present = BTreeSet::new();
    let mut list = Vec::new();
    for element in elements(stored) {
        let own = identity(element, adds_time);
        let is_removed = !removed.is_empty()
            && if adds_time == removes_time {
                removed.contains(&own)
            } else {
                removed.contains(&identity(element, removes_time))
            };
        if !is_removed {
            present.insert(own);
            list.push(element.clone());
        }
    }
    list.extend(added.iter().filter(|element| present.insert(identity(element, adds_time))).cloned());
    Ok(Value::List(list))
}

fn contains_time(value: &Value) -> bool {
    match value {
        Value::List(items) => items.iter().any(contains_time),
        Value::Map(members) => members.values().any(contains_time),
        _ => is_time(value),
    }
}

/// Returns bytes that are equal for equal elements of the list at `path`. As in a filter, the texts of
/// undeclared fields compare `by_time` if an operand has a date and a time.
fn identity(element: &Value, path: &str, fields: Option<&FieldTypes>, by_time: bool) -> Vec<u8> {
    let canonical =
        fields.map_or_else(|| as_integer(element), |fields| Some(canonical(element, path, fields, by_time)));
    let bytes = postcard::to_vec(canonical.as_ref().unwrap_or(element)).unwrap_or_default();
    meter::charge(200 + bytes.len());
    bytes
}

fn as_integer(value: &Value) -> Option<Value> {
    if let Value::Float(float) = value { Value::from_integer(to_integer_exact(*float)?) } else { None }
}

/// Returns one value for all notations that are equal in a filter on `path`.
fn canonical(value: &Value, path: &str, fields: &FieldTypes, by_time: bool) -> Value {
    meter::charge(100 + path.len());
    // Payloads contain no NaN, so no other value equals this list.
    let marked = |parts: &[Value]| Value::List([&[Value::Float(f64::NAN)], parts].concat());
    let kind = fields.get(path);
    if kind == Some(&FieldType::Geo)
        && let Some(point) = geo::single_point(value)
    {
        // The sum turns -0 into 0.
        return marked(&[Value::Float(point.lat() + 0.0), Value::Float(point.lon() + 0.0)]);
    }
    match (value, Scalar::of(value, kind)) {
        (_, Some(Scalar::Text(text))) if by_time && kind.is_none() => {
            Value::Text(sortable_datetime(&text).unwrap_or(text))
        }
        (_, Some(Scalar::Text(text))) => Value::Text(text),
        (_, Some(Scalar::Time(micros))) => marked(&[Value::Int(micros)]),
        (Value::List(items), _) => {
            Value::List(items.iter().map(|item| canonical(item, path, fields, by_time)).collect())
        }
        (Value::Map(inner), _) => {
            let each = |(name, value): (&String, _)| {
                (name.clone(), canonical(value, &format!("{path}.{name}"), fields, by_time))
            };
            Value::Map(inner.iter().map(each).collect())
        }
        _ => as_integer(value).unwrap_or_else(|| value.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::filter::{CompiledFilter, Filter};
    use crate::patch::Patch;
    use crate::schema::CollectionSpec;

    fn patch() -> Patch {
        Patch::new(1)
    }

    fn list(elements: &[Value]) -> Value {
        Value::List(elements.to_vec())
    }

    /// Returns the field `a` after the patch, or the error.
    fn applied(stored: Option<Value>, patch: Patch) -> Result<Option<Value>, String> {
        let mut payload: Payload = stored.map(|value| ("a".to_owned(), value)).into_iter().collect();
        patch.check("patch", &CollectionSpec::default()).map_err(|error| error.to_string())?;
        patch.updates.apply(&mut payload, Some(&FieldTypes::new())).map_err(|error| error.to_string())?;
        Ok(payload.remove("a"))
    }

    #[test]
    fn increments_are_exact_for_integers() {
        for (stored, amount, expected) in [
            (None, Value::Int(-2), Value::Int(-2)),
            (Some(Value::Null), Value::Float(0.5), Value::Float(0.5)),
            (Some(Value::Int(i64::MAX)), Value::Int(1), Value::Unsigned(1 << 63)),
            (Some(Value::Unsigned(1 << 63)), Value::Int(-1), Value::Int(i64::MAX)),
            (Some(Value::Float(1.5)), Value::Int(1), Value::Float(2.5)),
        ] {
            assert_eq!(applied(stored, patch().increment("a", amount)), Ok(Some(expected)));
        }
        let nested = |n: i64| Some(Value::Map(Payload::from([("b".to_owned(), n.into())])));
        assert_eq!(applied(nested(4), patch().increment("a.b", 1)), Ok(nested(5)));
        assert_eq!(applied(None, patch().increment("a.b", 1)), Ok(nested(1)));
    }

    #[test]
    fn lists_lose_elements_before_they_gain_the_missing_ones() {
        let [x, y, z] = ["x", "y", "z"].map(Value::from);
        let stored = list(&[x.clone(), 2.into(), y.clone(), x.clone(), y.clone()]);
        let change = patch().remove("a", [x.clone(), 2.0.into()]).add("a", ["y", "z", "z", "x"]);
        assert_eq!(applied(Some(stored), change), Ok(Some(list(&[y.clone(), y, z, x.clone()]))));
        assert_eq!(applied(None, patch().add("a", ["x"])), Ok(Some(list(&[x]))));
        assert_eq!(applied(None, patch().remove("a", ["x"])), Ok(None));
    }

    #[test]
    fn notations_of_one_value_are_equal_elements() {
        let map = |name: &str, value: Value| Value::Map(Payload::from([(name.to_owned(), value)]));
        let upper = "0F8FAD5B-D9CB-469F-A165-70867728950E";
        let lower = Value::from(upper.to_lowercase());
        let place = Value::Map([("lat".to_owned(), 2.into()), ("lon".to_owned(), 0.5.into())].into());
        for (path, kind, stored, other) in [
            ("a", FieldType::Uuid, upper.into(), lower.clone()),
            ("a", FieldType::Uuid, lower.clone(), "urn:uuid:0f8fad5b-d9cb-469f-a165-70867728950e".into()),
            ("a.user", FieldType::Uuid, map("user", upper.into()), map("user", lower.clone())),
            ("a", FieldType::Datetime, "2026-03-01T13:00:00+01:00".into(), "2026-03-01 12:00:00".into()),
            ("a", FieldType::Datetime, "2026-03-01".into(), 1_772_323_200_000_i64.into()),
            ("a", FieldType::Geo, place, list(&[0.5.into(), 2.0.into()])),
            ("b", FieldType::Float, map("n", list(&[1.into()])), map("n", list(&[1.0.into()]))),
        ] {
            let fields = FieldTypes::from([(path.to_owned(), kind)]);
            let before = list(std::slice::from_ref(&stored));
            let after = |patch: Patch, fields| {
                let mut payload = Payload::from([("a".to_owned(), before.clone())]);
                patch.updates.apply(&mut payload, fields).unwrap();
                payload.remove("a").unwrap()
            };
            assert_eq!(after(patch().add("a", [other.clone()]), Some(&fields)), before);
            assert_eq!(after(patch().remove("a", [other.clone()]), Some(&fields)), list(&[]));
            assert_eq!(after(patch().remove("a", [other]), None), before, "an older entry");
        }
        let texts = list(&[upper.into()]);
        assert_eq!(applied(Some(texts.clone()), patch().remove("a", [lower])), Ok(Some(texts)), "undeclared");
    }

    #[test]
    fn lists_and_filters_agree_on_times() {
        let texts = [
            "2026-03-01T13:00:00+01:00",
            "2026-03-01T12:00:00Z",
            "2026-03-01 12:00",
            "2026-03-01T12:00:00.000000001Z",
            "2026-03-01T00:00:00Z",
            "2026-03-01",
            "01.03.2026",
            "12:00",
        ];
        let keywords = FieldTypes::from(["a", "a.t"].map(|path| (path.to_owned(), FieldType::Keyword)));
        for (fields, path) in [FieldTypes::new(), keywords].iter().flat_map(|f| [(f, "a"), (f, "a.t")]) {
            let spec = CollectionSpec { fields: fields.clone(), ..CollectionSpec::default() };
            let element = |text: &str| match path {
                "a" => Value::from(text),
                _ => Value::Map(Payload::from([("t".to_owned(), text.into())])),
            };
            for (stored, operand) in texts.into_iter().flat_map(|a| texts.map(|b| (a, b))) {
                let payload = Payload::from([("a".to_owned(), list(&[element(stored)]))]);
                let filter =
                    CompiledFilter::new(&Filter::Equal(path.to_owned(), operand.into()), &spec).unwrap();
                let equal = usize::from(filter.matches(&"key".into(), &payload));
                let length_after = |patch: Patch| {
                    let mut payload = payload.clone();
                    patch.updates.apply(&mut payload, Some(fields)).unwrap();
                    elements(payload.get("a")).len()
                };
                let remove = || patch().remove("a", [element(operand)]);
                let also_add = remove().add("a", [element("2020-01-01T08:00:00Z")]);
                let lengths = [remove(), patch().add("a", [element(operand)]), also_add].map(length_after);
                assert_eq!(lengths, [1 - equal, 2 - equal, 2 - equal], "{path}: {stored} and {operand}");
            }
        }
    }

    #[test]
    fn errors_name_the_field_and_the_reason() {
        let mut no_list = patch();
        no_list.updates.add.insert("a".to_owned(), "x".into());
        for (stored, change, expected) in [
            (Value::Unsigned(u64::MAX), patch().increment("a", 1), "a: 18446744073709551615 + 1 overflows"),
            (Value::Int(i64::MIN), patch().increment("a", -1), "a: -9223372036854775808 + -1 overflows"),
            (Value::Float(1e308), patch().increment("a", 1e308), "a: 1e308 + 1e308 overflows"),
            ("7".into(), patch().increment("a", 1), "a: an increment requires a number"),
            (7.into(), patch().increment("a.b", 1), "a.b: path `a.b` steps through"),
            (7.into(), patch().remove("a", [7]), "a: add and remove require a list"),
            (7.into(), patch().increment("a", "1"), "patch.increment.a: must be a number"),
            (7.into(), patch().increment("a", f64::NAN), "patch.increment.a: the value is NaN"),
            (7.into(), no_list, "patch.add.a: must be a list"),
            (7.into(), patch().increment("a", 1).set("a", 2), "patch: `a` has two changes"),
            (7.into(), patch().increment("a", 1).add("a", [2]), "patch: `a` has two changes"),
        ] {
            let error = applied(Some(stored), change).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
