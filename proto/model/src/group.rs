//! Groups of records for a search with `group_by`. Routers and nodes share this code, because the router
//! merges the groups of the nodes.
//!
//! A record belongs to one group for **each** distinct value at the path of the field. The path steps through
//! maps and fans out over lists, as in a filter ([`crate::record::visit_values`]). Groups are formed by
//! integers, booleans and text of at most [`GROUP_BYTES_MAX`](crate::limits::GROUP_BYTES_MAX) bytes, by
//! datetimes in a `datetime` or undeclared field, and by UUIDs in a `uuid` field, independent of their
//! notation. A float with an integral value counts as an integer, as in a filter. Other values (other floats,
//! longer text, maps, nulls) form no group.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_meter as meter;

use crate::Violation;
use crate::aggregate::time_value;
use crate::filter::{CompiledFilter, FieldCondition, Predicate};
use crate::limits::{GROUP_SIZE_DEFAULT, GROUP_SIZE_MAX, LIMIT_MAX};
use crate::record::{Payload, Value, visit_values};
pub use crate::scalar::GroupKey;
use crate::schema::{CollectionSpec, FieldType, datetime_period};

/// A checked `group_by`.
#[derive(Clone, Debug, PartialEq)]
pub struct GroupBy {
    field: String,
    path: Vec<String>,
    kind: Option<FieldType>,
}

impl GroupBy {
    /// Groups by `field` of the collection.
    ///
    /// # Errors
    /// `field` is not a dotted path, a strict collection does not declare it, or its type is float or geo.
    pub fn new(field: &str, spec: &CollectionSpec) -> Result<GroupBy, Violation> {
        let kind = spec.declared_type("group_by", field)?;
        if let Some(kind @ (FieldType::Float | FieldType::Geo)) = kind {
            let description = format!(
                "field `{field}` is declared as {}; group_by needs a text, integer, bool, datetime or uuid field",
                kind.name()
            );
            return Err(Violation::new("group_by", description));
        }
        let path = field.split('.').map(str::to_owned).collect();
        Ok(GroupBy { field: field.to_owned(), path, kind })
    }

    /// Returns the group of a value, or `None` if the value forms no group.
    pub fn key(&self, value: &Value) -> Option<GroupKey> {
        GroupKey::of(value, self.kind.as_ref())
    }

    /// Returns whether the field is declared, so that filters on it use an index.
    pub fn is_declared(&self) -> bool {
        self.kind.is_some()
    }

    /// Returns the groups of a record, each with the value to return for it.
    pub fn groups(&self, payload: &Payload) -> BTreeMap<GroupKey, Value> {
        let mut groups = BTreeMap::new();
        visit_values(payload, &self.path, &mut |value| {
            if let Some(key) = self.key(value) {
                meter::charge(100);
                // Return UUIDs in canonical form, independent of the notation in the record.
                let returned = match &key {
                    GroupKey::Text(text) if self.is_declared() => Value::Text(text.clone()),
                    // In a filter, a date without a time would select its whole day, month or year.
                    GroupKey::Time(micros)
                        if datetime_period(value).is_some_and(|period| period.end() > micros) =>
                    {
                        time_value(*micros)
                    }
                    _ => value.clone(),
                };
                groups.entry(key).or_insert(returned);
            }
            false
        });
        groups
    }

    /// Returns a condition that matches records in at least one of these groups.
    pub fn in_groups<'a>(&self, groups: impl Iterator<Item = &'a GroupKey>) -> CompiledFilter {
        let test = Predicate::one_of(groups.map(GroupKey::scalar).collect());
        self.leaf(if self.is_declared() { test } else { Predicate::ByTime(Box::new(test)) })
    }

    /// Returns a condition that matches records in at least one group other than these.
    pub fn outside_groups(&self, groups: BTreeSet<GroupKey>) -> CompiledFilter {
        self.leaf(Predicate::OtherGroup(groups))
    }

    fn leaf(&self, test: Predicate) -> CompiledFilter {
        CompiledFilter::Leaf(FieldCondition {
            field: self.field.clone(),
            path: self.path.clone(),
            kind: self.kind.clone(),
            test,
        })
    }
}

/// Returns the number of hits per group for a requested size (0: the default) and number of groups.
///
/// # Errors
/// The size, or the total number of hits, is out of range.
pub fn group_size(requested: u32, limit: u32) -> Result<u32, Violation> {
    let size = match requested {
        0 => GROUP_SIZE_DEFAULT,
        size @ 1..=GROUP_SIZE_MAX => size,
        size => return Err(Violation::range("group_size", 1, GROUP_SIZE_MAX, size)),
    };
    let hits = u64::from(limit) * u64::from(size);
    if hits > u64::from(LIMIT_MAX) {
        return Err(Violation::range("limit * group_size", 1, LIMIT_MAX, hits));
    }
    Ok(size)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::GROUP_BYTES_MAX;

    fn group_by(field: &str, kind: Option<FieldType>) -> GroupBy {
        let fields = kind.map(|kind| (field.to_owned(), kind)).into_iter().collect();
        GroupBy::new(field, &CollectionSpec { fields, ..Default::default() }).unwrap()
    }

    fn payload(value: Value) -> Payload {
        Payload::from([("f".to_owned(), value)])
    }

    #[test]
    fn lists_form_one_group_per_distinct_value() {
        let tags = Value::List(vec!["a".into(), 2.into(), "a".into(), 2.0.into(), Value::Null, 0.5.into()]);
        let groups: Vec<GroupKey> = group_by("f", None).groups(&payload(tags)).into_keys().collect();
        assert_eq!(groups, [GroupKey::Int(2), GroupKey::Text("a".into())]);
    }

    #[test]
    fn values_without_a_group() {
        for value in [
            Value::Null,
            1.5.into(),
            1e300.into(),
            Value::List(vec![]),
            Value::Map(Payload::new()),
            "x".repeat(GROUP_BYTES_MAX + 1).into(),
        ] {
            let payload = payload(value);
            assert!(group_by("f", None).groups(&payload).is_empty(), "{payload:?}");
            assert!(
                !group_by("f", None).outside_groups(BTreeSet::new()).matches(&1.into(), &payload),
                "{payload:?}"
            );
        }
    }

    #[test]
    fn datetime_notations_form_one_group() {
        let group_by = group_by("f", Some(FieldType::Datetime));
        let utc = "2026-01-01T00:00:00Z";
        let paris = "2026-01-01T01:00:00+01:00";
        assert_eq!(group_by.key(&utc.into()), group_by.key(&paris.into()));
    }

    #[test]
    fn uuid_notations_form_one_group() {
        let group_by = group_by("f", Some(FieldType::Uuid));
        let canonical = "0191d2a4-7b3c-7def-8abc-0123456789ab";
        let notations =
            ["URN:UUID:0191D2A4-7B3C-7DEF-8ABC-0123456789AB", "0191d2a47b3c7def8abc0123456789ab", "x"];
        let groups = group_by.groups(&payload(Value::List(notations.map(Value::from).to_vec())));
        let expected = [(GroupKey::Text(canonical.into()), Value::from(canonical))];
        assert_eq!(groups.into_iter().collect::<Vec<_>>(), expected);
        let fields = [("f".to_owned(), FieldType::Geo)].into();
        let error = GroupBy::new("f", &CollectionSpec { fields, ..Default::default() }).unwrap_err();
        assert!(error.to_string().starts_with("group_by: field `f` is declared as geo"), "{error}");
    }

    #[test]
    fn group_conditions_agree_with_groups() {
        let group_by = group_by("f", None);
        let values = [1.into(), 1.0.into(), 2.into(), "1".into(), true.into(), 0.5.into(), Value::Null];
        let selected: BTreeSet<GroupKey> = [GroupKey::Int(1), GroupKey::Bool(true)].into();
        for a in &values {
            for b in &values {
                let payload = payload(Value::List(vec![a.clone(), b.clone()]));
                let groups: BTreeSet<GroupKey> = group_by.groups(&payload).into_keys().collect();
                let is_inside = group_by.in_groups(selected.iter()).matches(&1.into(), &payload);
                assert_eq!(is_inside, !groups.is_disjoint(&selected), "{payload:?}");
                let is_outside = group_by.outside_groups(selected.clone()).matches(&1.into(), &payload);
                assert_eq!(is_outside, !groups.is_subset(&selected), "{payload:?}");
            }
        }
    }

    #[test]
    fn invalid_group_by_is_rejected() {
        let spec = CollectionSpec {
            name: "c".into(),
            fields: [("x".to_owned(), FieldType::Float), ("n".to_owned(), FieldType::Integer)].into(),
            strict: true,
            ..Default::default()
        };
        let error_of = |field: &str| GroupBy::new(field, &spec).unwrap_err().to_string();
        assert!(error_of("x").starts_with("group_by: field `x` is declared as float"), "{}", error_of("x"));
        assert!(error_of("y").contains("does not declare `y`; it declares [n, x]"), "{}", error_of("y"));
        assert!(error_of("a..b").contains("a step is empty"));
        assert_eq!(group_size(0, 10), Ok(3));
        assert_eq!(group_size(101, 1).unwrap_err().to_string(), "group_size: must be 1 to 100, got 101");
        let error = group_size(100, 101).unwrap_err().to_string();
        assert_eq!(error, "limit * group_size: must be 1 to 10000, got 10100");
    }
}
