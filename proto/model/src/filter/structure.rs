//! Conditions on the structure of a payload: on nulls, on the number of values, and on single elements of a list.
//!
//! Indexes contain neither nulls nor the positions of values, so these conditions read payloads. A condition on an element implies
//! conditions on the fields within the list. Their indexes select the payloads to read
//! ([`StructureCondition::with_indexed_part`]).

use std::ops::RangeInclusive;

use super::{CompiledFilter, Filter};
use crate::Violation;
use crate::record::{Key, Payload, Value, visit_fields};

/// A test of the whole value of a field. If the path leads through lists, one of the values at its end must pass.
#[derive(Clone, Debug, PartialEq)]
pub struct StructureCondition {
    /// The path as given in the request.
    pub field: String,
    /// The steps of the path.
    pub path: Vec<String>,
    /// The test.
    pub test: StructureTest,
}

/// A test of a value that can be a list or null.
#[derive(Clone, Debug, PartialEq)]
pub enum StructureTest {
    /// See [`Filter::HasNull`].
    HasNull,
    /// See [`Filter::ValueCount`].
    Count(RangeInclusive<u64>),
    /// See [`Filter::Element`]: the position of the element, and the filter.
    Element(Option<u32>, CompiledFilter),
}

impl StructureCondition {
    pub(super) fn new(field: &str, test: StructureTest) -> StructureCondition {
        StructureCondition {
            field: field.to_owned(),
            path: field.split('.').map(str::to_owned).collect(),
            test,
        }
    }

    /// Returns whether the payload satisfies the condition.
    pub fn matches(&self, payload: &Payload) -> bool {
        let mut has_field = false;
        let passes = visit_whole_values(payload, &self.path, &mut |value| {
            has_field = true;
            self.passes(value)
        });
        passes || !has_field && matches!(&self.test, StructureTest::Count(count) if count.contains(&0))
    }

    /// Whether the condition only requires a list with at least one element.
    pub fn is_list_test(&self) -> bool {
        matches!(&self.test, StructureTest::Element(None, CompiledFilter::All(parts)) if parts.is_empty())
    }

    fn passes(&self, value: &Value) -> bool {
        match (&self.test, value) {
            (StructureTest::HasNull, Value::List(items)) => items.contains(&Value::Null),
            (StructureTest::HasNull, value) => *value == Value::Null,
            (StructureTest::Count(count), Value::List(items)) => count.contains(&(items.len() as u64)),
            (StructureTest::Count(count), value) => count.contains(&u64::from(*value != Value::Null)),
            (_, Value::List(items)) if self.is_list_test() => !items.is_empty(),
            (StructureTest::Element(index, filter), Value::List(items)) => {
                let candidates = match index {
                    Some(index) => items.get(*index as usize).map_or(&[][..], std::slice::from_ref),
                    None => items,
                };
                // The name of a field can consist of several steps, so the paths of the filter lead into this payload.
                candidates
                    .iter()
                    .any(|item| filter.matches(&Key::Number(0), &[(self.field.clone(), item.clone())].into()))
            }
            (StructureTest::Element(..), _) => false,
        }
    }

    /// Returns an equivalent filter, which also contains the implied conditions that indexes can evaluate.
    pub(super) fn with_indexed_part(self) -> CompiledFilter {
        let condition = CompiledFilter::from(self);
        match implied(&condition) {
            Some(implied) => CompiledFilter::All(vec![implied, condition]),
            None => condition,
        }
    }
}

impl From<StructureCondition> for CompiledFilter {
    fn from(condition: StructureCondition) -> CompiledFilter {
        CompiledFilter::Structure(Box::new(condition))
    }
}

/// Returns a filter of leaves that holds for a record if `filter` holds for one of its elements. Returns `None` if there is none.
fn implied(filter: &CompiledFilter) -> Option<CompiledFilter> {
    match filter {
        // A list of two numbers is a point, but its elements are not. So a point within an element is also one of the record.
        CompiledFilter::Leaf(_) => Some(filter.clone()),
        CompiledFilter::All(parts) => {
            let parts: Vec<CompiledFilter> = parts.iter().filter_map(implied).collect();
            (!parts.is_empty()).then_some(CompiledFilter::All(parts))
        }
        CompiledFilter::Any(parts) | CompiledFilter::AtLeast(1.., parts) => {
            parts.iter().map(implied).collect::<Option<_>>().map(CompiledFilter::Any)
        }
        CompiledFilter::Structure(condition) => match &condition.test {
            StructureTest::Element(_, filter) => implied(filter),
            StructureTest::HasNull | StructureTest::Count(_) => None,
        },
        CompiledFilter::AtLeast(0, _)
        | CompiledFilter::Not(_)
        | CompiledFilter::Keys(_)
        | CompiledFilter::Slice(_)
        | CompiledFilter::HasVector(_) => None,
    }
}

/// Like [`visit_values`](crate::record::visit_values), but passes lists and nulls at the end of the path as they are.
fn visit_whole_values(payload: &Payload, path: &[String], visit: &mut impl FnMut(&Value) -> bool) -> bool {
    visit_fields(payload, path, &mut |value, rest| descend(value, rest, visit))
}

fn descend(value: &Value, path: &[String], visit: &mut impl FnMut(&Value) -> bool) -> bool {
    match value {
        value if path.is_empty() => visit(value),
        Value::List(items) => items.iter().any(|item| descend(item, path, visit)),
        Value::Map(fields) => visit_whole_values(fields, path, visit),
        _ => false,
    }
}

/// Rejects a condition that does not apply to an element of the list `list`.
pub(super) fn check_within(list: &str, filter: &Filter) -> Result<(), Violation> {
    let field = match filter {
        Filter::All(_) | Filter::Any(_) | Filter::Not(_) | Filter::AtLeast(..) => return Ok(()),
        Filter::Keys(_) | Filter::Slice(_) => return reject_outside(list, "keys"),
        Filter::HasVector(_) => return reject_outside(list, "vectors"),
        Filter::Equal(field, _)
        | Filter::In(field, _)
        | Filter::Except(field, _)
        | Filter::Range(field, _)
        | Filter::DatetimeRange(field, _)
        | Filter::Prefix(field, _)
        | Filter::Glob(field, _)
        | Filter::GlobIgnoringCase(field, _)
        | Filter::Phrase(field, _)
        | Filter::WithinPolygon(field, _)
        | Filter::Exists(field)
        | Filter::HasNull(field)
        | Filter::Match { field, .. }
        | Filter::Within { field, .. }
        | Filter::WithinBox { field, .. }
        | Filter::ValueCount { field, .. }
        | Filter::Element { field, .. } => field,
    };
    match field.strip_prefix(list) {
        Some(rest) if rest.is_empty() || rest.starts_with('.') => Ok(()),
        _ => reject_outside(list, &format!("`{field}`")),
    }
}

fn reject_outside(list: &str, found: &str) -> Result<(), Violation> {
    let reason = format!(
        "contains a condition on {found}; only `{list}` and paths that start with `{list}.` are allowed"
    );
    Err(Violation::new(format!("filter.{list}.element"), reason))
}

#[cfg(test)]
mod tests {
    use super::super::text;
    use super::*;
    use crate::schema::{CollectionSpec, FieldType};

    fn list<const N: usize>(items: [Value; N]) -> Value {
        Value::List(items.into())
    }

    fn offer(size: &str, price: i64) -> Value {
        Value::Map([("size".to_owned(), size.into()), ("price".to_owned(), price.into())].into())
    }

    /// Returns the positions of the values of the field `f` that match. The last record lacks the field.
    fn matching(filter: &str, spec: &CollectionSpec, values: &[Value]) -> Vec<usize> {
        let parsed = text::parse(filter).unwrap();
        assert_eq!(text::parse(&text::print(&parsed)).as_ref(), Ok(&parsed));
        let filter = CompiledFilter::new(&parsed, spec).unwrap();
        let payloads =
            values.iter().map(|value| [("f".to_owned(), value.clone())].into()).chain([Payload::new()]);
        payloads
            .enumerate()
            .filter(|(_, payload)| filter.matches(&Key::Number(1), payload))
            .map(|(n, _)| n)
            .collect()
    }

    #[test]
    fn nulls_counts_and_exceptions() {
        let values = [
            Value::Null,
            list([]),
            list([Value::Null]),
            "a".into(),
            list(["a".into(), "b".into()]),
            5.into(),
        ];
        for (filter, expected) in [
            ("has_null(f)", &[0, 2][..]),
            ("value_count(f, 0, 0)", &[0, 1, 6]),
            ("value_count(f, 1, 1)", &[2, 3, 5]),
            ("value_count(f, 2)", &[4]),
            ("except(f, ('a'))", &[4, 5]),
            ("except(f, ('a', 'b', 5))", &[]),
            ("except(f, ())", &[3, 4, 5]),
            ("at_least(2, f = 'a', f = 'b', exists f)", &[3, 4]),
            ("at_least(0, f = 'x')", &[0, 1, 2, 3, 4, 5, 6]),
            ("at_least(2, exists f)", &[]),
            ("element_at(f, 1, f = 'b')", &[4]),
            ("element_at(f, 0, f = 'b')", &[]),
        ] {
            assert_eq!(matching(filter, &CollectionSpec::default(), &values), expected, "{filter}");
        }
    }

    #[test]
    fn one_element_satisfies_the_whole_filter() {
        let values = [list([offer("s", 5), offer("m", 20)]), list([offer("m", 5)]), offer("m", 5), list([])];
        for (filter, expected) in [
            ("f.size = 'm' and f.price < 10", &[0, 1, 2][..]),
            ("element(f, f.size = 'm' and f.price < 10)", &[1]),
            ("element(f, f.size != 'm')", &[0]),
            ("not element(f, true)", &[2, 3, 4]),
            ("element_at(f, 1, f.price > 10 or f.size = 'x')", &[0]),
        ] {
            assert_eq!(matching(filter, &CollectionSpec::default(), &values), expected, "{filter}");
        }
        let compile = |filter| CompiledFilter::new(&text::parse(filter).unwrap(), &CollectionSpec::default());
        let Ok(CompiledFilter::All(parts)) = compile("element(f, f.a = 1 and not f.b = 2)") else {
            panic!("no index")
        };
        assert_eq!(parts[0], CompiledFilter::All(vec![compile("f.a = 1").unwrap()]));
        for filter in ["element(f, size = 'm')", "element(f, fg = 1)", "element(f, not key = 1)"] {
            assert_eq!(compile(filter).unwrap_err().field, "filter.f.element", "{filter}");
        }
    }

    #[test]
    fn lenient_fields_accept_conditions_and_values_of_other_types() {
        let mut spec =
            CollectionSpec { fields: [("f".to_owned(), FieldType::Integer)].into(), ..Default::default() };
        let text_payload: Payload = [("f".to_owned(), "a".into())].into();
        assert!(CompiledFilter::new(&text::parse("f = 'a'").unwrap(), &spec).is_err());
        assert!(spec.check_payload("", &text_payload).is_err());
        spec.lenient_fields.insert("f".to_owned());
        assert_eq!(spec.check_payload("", &text_payload), Ok(()));
        let values = ["a".into(), 5.into(), "2026-01-31T09:00:00+01:00".into()];
        assert_eq!(matching("f = 'a'", &spec, &values), [0]);
        let uuids = CollectionSpec { fields: [("f".to_owned(), FieldType::Uuid)].into(), ..spec.clone() };
        assert_eq!(matching("f ~ 'a*'", &uuids, &values), [0]);
        assert_eq!(matching("f in ('a', 5)", &spec, &values), [0, 1]);
        assert_eq!(matching("as_datetime('2026-01-31 07:30' < f < '2026-01-31 08:30')", &spec, &values), [2]);
    }

    #[test]
    fn polygons_have_holes_and_no_edges() {
        let points = [(5.0, 1.0), (5.0, 5.0), (0.0, 5.0), (11.0, 5.0), (4.0, 5.0), (9.0, 9.5)];
        let values = points.map(|(lat, lon): (f64, f64)| list([lon.into(), lat.into()]));
        let spec = CollectionSpec::default();
        let square = "(0, 0, 10, 0, 10, 10, 0, 10)";
        assert_eq!(matching(&format!("within_polygon(f, {square})"), &spec, &values), [0, 1, 4, 5]);
        assert_eq!(
            matching(&format!("within_polygon(f, {square}, (4, 4, 6, 4, 6, 6, 4, 6))"), &spec, &values),
            [0, 5]
        );
        assert_eq!(matching("within_polygon(f, (0, 0, 10, 0, 10, 10, 0, 0))", &spec, &values), [0]);
        for filter in [
            "within_polygon(f, (0, 0, 1, 1))",
            "within_polygon(f, (0, 0, 1, 1, 91, 0))",
            "within_polygon(f, (0))",
        ] {
            assert!(text::parse(filter).is_err(), "{filter}");
        }
    }
}
