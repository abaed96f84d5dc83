//! Filters: JSON as in Qdrant, converted to filters of Flotilla. [`field_condition`] contains the tests of a
//! field.
//!
//! Differences between the two:
//! - An empty list of conditions is always true in Qdrant, also in `should`. Such lists are left out.
//! - A test that does not fit the declared type of a field is false in Qdrant, and an error in Flotilla. It
//!   becomes false here.
//! - Flotilla's paths enter lists, with or without `[]`: see [`exact_path`].
//! - Conditions on the elements of a list contain whole paths in Flotilla, and paths within the element in
//!   Qdrant.

mod alternatives;
mod exact_path;
mod field_condition;
mod indexed_paths;

use std::num::NonZeroU32;
use std::sync::Arc;

use flotilla_meter as meter;
use flotilla_model::filter::{Filter, KeySlice};
use flotilla_model::limits::{FILTER_NODES_MAX, FILTER_VALUES_MAX};
use flotilla_model::parse_memory;
use flotilla_model::record::Key;
use flotilla_model::schema::{CollectionSpec, check_max};
use serde::Deserialize;
use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{DeserializeSeed, Error as _, MapAccess, SeqAccess};

use self::alternatives::merge_alternatives;
use self::exact_path::ExactPath;
pub(crate) use self::field_condition::index_need::IndexNeed;
use self::field_condition::{Flag, GeoBox, GeoPolygon, GeoRadius, Match, Range, ValuesCount};
pub(crate) use self::indexed_paths::IndexedPaths;
use self::indexed_paths::declared_path;
use crate::body_value::BodyValue;
use crate::failure::{Failure, at_least, in_range};
use crate::ids::PointId;
use crate::json_path::JsonPath;
use crate::metered::{MemberName, Metered, MeteredBox, converted_bytes, read_elements};
use crate::names::stored_vector;
use crate::visitor::impl_deserialize;

/// The work to convert or to inspect one condition, without its lists of values.
const CONDITION_WORK: usize = 1_000;

/// A filter in JSON. All members hold.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FilterJson {
    must: Option<OneOrMany<Condition>>,
    should: Option<OneOrMany<Condition>>,
    must_not: Option<OneOrMany<Condition>>,
    min_should: Option<MinShould>,
}

/// At least `min_count` of the conditions hold.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct MinShould {
    conditions: OneOrMany<Condition>,
    min_count: u64,
}

/// A condition in JSON. Its kind depends on the members that are present. An unknown member is an error:
/// without it, a misspelled condition would be always true.
#[derive(Debug, Default, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
struct Condition {
    key: Option<JsonPath>,
    r#match: Option<MeteredBox<Match>>,
    range: Option<MeteredBox<Range>>,
    geo_bounding_box: Option<MeteredBox<GeoBox>>,
    geo_radius: Option<MeteredBox<GeoRadius>>,
    geo_polygon: Option<MeteredBox<GeoPolygon>>,
    values_count: Option<MeteredBox<ValuesCount>>,
    is_empty: Option<Flag>,
    is_null: Option<Flag>,
    has_id: Option<OneOrMany<PointId>>,
    has_vector: Option<String>,
    nested: Option<Box<Nested>>,
    slice: Option<IdSlice>,
    must: Option<OneOrMany<Condition>>,
    should: Option<OneOrMany<Condition>>,
    must_not: Option<OneOrMany<Condition>>,
    min_should: Option<MinShould>,
}

/// One element of the list `key` satisfies the whole filter.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Nested {
    key: JsonPath,
    filter: FilterJson,
}

/// One of `total` parts of all ids.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdSlice {
    index: u32,
    total: NonZeroU32,
}

/// The place of a condition.
#[derive(Clone, Copy)]
struct ConditionScope<'a> {
    spec: &'a CollectionSpec,
    /// Within `nested`: the dotted path of the list.
    list: Option<&'a str>,
    /// Whether it is within any `must_not`.
    is_negated: bool,
}

impl ConditionScope<'_> {
    /// Whether a payload index evaluates a condition on `key`, which has the dotted path `path`.
    fn is_indexed(self, key: &JsonPath, path: &str) -> bool {
        if self.list.is_some() || !self.spec.fields.contains_key(path) || key.dotted().is_none() {
            return false;
        }
        declared_path(self.spec, path).is_none_or(|declared| declared.steps() == key.steps())
    }
}

impl FilterJson {
    /// Reads parsed JSON. Uses the deserializer of gRPC calls, because each further one copies much code.
    pub(crate) fn from_value(json: serde_json::Value) -> serde_json::Result<FilterJson> {
        FilterJson::deserialize(Metered(BodyValue::from(json)))
    }

    /// Converts the filter. Returns `None` if it is always true.
    pub(crate) fn convert(self, spec: &CollectionSpec) -> Result<Option<Arc<Filter>>, Failure> {
        let parts = self.parts(ConditionScope { spec, list: None, is_negated: false })?;
        Ok(if parts.is_empty() { None } else { Some(all(parts).into()) })
    }

    fn parts(self, scope: ConditionScope<'_>) -> Result<Vec<Filter>, Failure> {
        let mut parts = Vec::new();
        for condition in convert_all(scope, self.must)? {
            match condition {
                Filter::All(inner) if !inner.is_empty() => parts.extend(inner),
                other => parts.push(other),
            }
        }
        let should = merge_alternatives(convert_all(scope, self.should)?, scope.spec);
        if !should.is_empty() {
            parts.push(any(should));
        }
        let excluded = convert_all(ConditionScope { is_negated: true, ..scope }, self.must_not)?;
        parts.extend(merge_alternatives(excluded, scope.spec).into_iter().map(not));
        if let Some(MinShould { conditions, min_count }) = self.min_should {
            let count =
                u32::try_from(at_least("filter.min_should.min_count", min_count, 1)?).unwrap_or(u32::MAX);
            parts.push(Filter::AtLeast(count, convert_all(scope, Some(conditions))?));
        }
        Ok(parts)
    }
}

fn convert_all(
    scope: ConditionScope<'_>,
    conditions: Option<OneOrMany<Condition>>,
) -> Result<Vec<Filter>, Failure> {
    let conditions = conditions.map_or_default(|conditions| conditions.0);
    let mut filters = Vec::with_capacity(conditions.len());
    let mut parts = 0;
    for condition in conditions {
        let filter = condition.convert(scope)?;
        // One condition can become many, which the parser has not counted. Single ones can still be merged.
        parts += condition_count(&filter);
        check_max("filter", "conditions", FILTER_NODES_MAX, parts).map_err(Failure::bad_input)?;
        filters.push(filter);
    }
    Ok(filters)
}

impl_deserialize! {
    Condition by deserialize_map, "a condition";

    /// Rejects an object such as `{"has_id": null}`. Without its null members, it would be an empty filter,
    /// which always holds.
    fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<Condition, A::Error> {
        let mut members = ConditionMembers { members, first_test: None };
        let condition = Condition::deserialize(MapAccessDeserializer::new(&mut members))?;
        match members.first_test {
            Some(name) if !condition.kinds().contains(&true) => {
                Err(A::Error::custom(format!("the member `{name}` of a condition is null")))
            }
            _ => Ok(condition),
        }
    }
}

/// Passes the members of a condition on, and keeps the first name that does not belong to a filter.
struct ConditionMembers<A> {
    members: A,
    first_test: Option<MemberName>,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for ConditionMembers<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        let Some(name) = self.members.next_key::<MemberName>()? else { return Ok(None) };
        let key = seed.deserialize(StrDeserializer::<A::Error>::new(&name))?;
        if !matches!(&*name, "must" | "should" | "must_not" | "min_should") {
            self.first_test.get_or_insert(name);
        }
        Ok(Some(key))
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.members.next_value_seed(seed)
    }
}

impl Condition {
    /// Returns for each kind of condition whether the object contains it.
    fn kinds(&self) -> [bool; 8] {
        let flags = [&self.is_empty, &self.is_null];
        let has_boolean = flags.iter().any(|flag| matches!(flag, Some(Flag::Is(_))));
        let is_on_field = self.key.is_some() || self.has_value_tests() || has_boolean;
        let is_filter = self.must.is_some()
            || self.should.is_some()
            || self.must_not.is_some()
            || self.min_should.is_some();
        let [is_empty, is_null] = flags.map(|flag| matches!(flag, Some(Flag::Of(_))));
        [
            is_on_field,
            is_filter,
            is_empty,
            is_null,
            self.has_id.is_some(),
            self.has_vector.is_some(),
            self.nested.is_some(),
            self.slice.is_some(),
        ]
    }

    fn convert(self, scope: ConditionScope<'_>) -> Result<Filter, Failure> {
        meter::charge(CONDITION_WORK);
        // All kinds but one would be ignored.
        if has_several(&self.kinds()) {
            let reason = "an object in a filter has one kind of condition: use one object for each of them";
            return Err(Failure::bad_input(reason));
        }
        if let Some(ids) = self.has_id {
            let stored: Vec<Key> = ids.0.into_iter().map(|id| id.0).collect();
            return Ok(any(stored
                .chunks(FILTER_VALUES_MAX)
                .map(|chunk| Filter::Keys(chunk.to_vec()))
                .collect()));
        }
        if let Some(nested) = self.nested {
            return nested.convert(scope);
        }
        if let Some(name) = self.has_vector {
            let name = stored_vector(&name).into_owned();
            let exists = scope.spec.vectors.contains_key(&name);
            return Ok(if exists { Filter::HasVector(name) } else { any(Vec::new()) });
        }
        if let Some(IdSlice { index, total }) = self.slice {
            in_range("filter.slice.index", index, 0, total.get() - 1)?;
            return Ok(Filter::Slice(KeySlice { index, total: total.get() }));
        }
        if self.key.is_some() || self.has_tests() {
            return self.convert_tests(scope);
        }
        let filter = FilterJson {
            must: self.must,
            should: self.should,
            must_not: self.must_not,
            min_should: self.min_should,
        };
        Ok(all(filter.parts(scope)?))
    }
}

impl Nested {
    fn convert(self, scope: ConditionScope<'_>) -> Result<Filter, Failure> {
        let path = ExactPath::new(scope.list, &self.key)?;
        let parts = self.filter.parts(ConditionScope { list: Some(&path.dotted), ..scope })?;
        Ok(path.any_object(all(parts)))
    }
}

/// Whether more than one of the members is present.
fn has_several(is_present: &[bool]) -> bool {
    is_present.iter().filter(|is_present| **is_present).count() > 1
}

/// All conditions hold.
pub(crate) fn all(mut filters: Vec<Filter>) -> Filter {
    if filters.len() == 1 { filters.remove(0) } else { Filter::All(filters) }
}

/// Adds a condition to a filter.
pub(crate) fn restricted(filter: Option<Arc<Filter>>, condition: Filter) -> Option<Arc<Filter>> {
    Some(all(filter.map(Arc::unwrap_or_clone).into_iter().chain([condition]).collect()).into())
}

/// One of the conditions holds. False for an empty list.
pub(crate) fn any(mut filters: Vec<Filter>) -> Filter {
    if filters.len() == 1 { filters.remove(0) } else { Filter::Any(filters) }
}

/// Returns the number of conditions that the filter combines, at all levels.
pub(crate) fn condition_count(filter: &Filter) -> usize {
    match filter {
        Filter::ValueAt(_, test) => condition_count(test),
        _ => filter.parts().iter().map(|part| 1 + condition_count(part)).sum(),
    }
}

/// The condition does not hold.
pub(crate) fn not(condition: Filter) -> Filter {
    Filter::Not(Box::new(condition))
}

/// A value, or a list of values.
#[derive(Debug)]
pub(crate) struct OneOrMany<T>(pub(crate) Vec<T>);

impl_deserialize! {
    OneOrMany<T> by deserialize_any, "a list or an object";

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<OneOrMany<T>, A::Error> {
        read_elements(list).map(OneOrMany)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<OneOrMany<T>, A::Error> {
        parse_memory::take_memory(size_of::<T>() + converted_bytes::<T>());
        Ok(OneOrMany(vec![T::deserialize(MapAccessDeserializer::new(map))?]))
    }
}

#[cfg(test)]
mod tests;
