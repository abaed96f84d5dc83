//! Conditions on the structure of a payload: on nulls, on the number of values, and on single elements or
//! values.
//!
//! Indexes contain neither nulls nor the positions of values, so these conditions read payloads. A condition
//! on an element implies conditions on the fields within the list. Their indexes select the payloads to read
//! ([`StructureCondition::with_indexed_part`]).

use std::ops::RangeInclusive;

use flotilla_meter as meter;

use super::{CompiledFilter, CompiledSelector, FieldCondition, Filter, Predicate};
use crate::Violation;
use crate::json_path::JsonPath;
use crate::record::{Key, PathRoot, Payload, Value, any_item};

/// A test of the whole value of a field. If the path leads through lists, one of the values at its end must
/// pass.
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
    /// See [`Filter::ValueAt`].
    ValueAt(CompiledSelector, CompiledFilter),
}

impl StructureCondition {
    pub(super) fn new(field: &str, test: StructureTest) -> StructureCondition {
        meter::charge(10 * field.len());
        StructureCondition {
            field: field.to_owned(),
            path: field.split('.').map(str::to_owned).collect(),
            test,
        }
    }

    /// Returns whether the payload satisfies the condition.
    pub fn matches(&self, payload: &Payload) -> bool {
        self.matches_at(PathRoot::Payload(payload))
    }

    pub(super) fn matches_at(&self, root: PathRoot<'_>) -> bool {
        if let StructureTest::ValueAt(selector, _) = &self.test {
            return selector.visit(root, &mut |value| self.passes(value));
        }
        let mut has_field = false;
        let passes = visit_whole_values(root, &self.path, &mut |value| {
            has_field = true;
            self.passes(value)
        });
        passes || !has_field && matches!(&self.test, StructureTest::Count(count) if count.contains(&0))
    }

    /// Returns the parts of a [`Filter::ValueAt`] that only applies one test to each selected value.
    pub fn selected_leaf(&self) -> Option<(&CompiledSelector, &FieldCondition)> {
        let StructureTest::ValueAt(selector, CompiledFilter::Leaf(leaf)) = &self.test else { return None };
        // A point can consist of several values.
        (leaf.field == self.field && !matches!(leaf.test, Predicate::Within(_))).then_some((selector, leaf))
    }

    fn passes(&self, value: &Value) -> bool {
        match (&self.test, value) {
            (StructureTest::HasNull, Value::List(items)) => any_item(items, |item| *item == Value::Null),
            (StructureTest::HasNull, value) => *value == Value::Null,
            (StructureTest::Count(count), Value::List(items)) => count.contains(&(items.len() as u64)),
            (StructureTest::Count(count), value) => count.contains(&u64::from(*value != Value::Null)),
            (StructureTest::Element(index, filter), Value::List(items)) => {
                let candidates = match index {
                    Some(index) => items.get(*index as usize).map_or(&[][..], std::slice::from_ref),
                    None => items,
                };
                candidates.iter().any(|item| self.satisfies(item, filter))
            }
            (StructureTest::Element(..), _) => false,
            (StructureTest::ValueAt(_, filter), value) => match self.selected_leaf() {
                // The most common case needs no comparison of paths.
                Some((_, leaf)) if !matches!(value, Value::Null | Value::List(_)) => {
                    leaf.test.matches(value, leaf.kind.as_ref())
                }
                _ => self.satisfies(value, filter),
            },
        }
    }

    fn satisfies(&self, value: &Value, filter: &CompiledFilter) -> bool {
        // The name of a field can consist of several steps, so the paths of the filter lead into this value.
        filter.matches_at(&Key::Number(0), PathRoot::Field(&self.field, value), &|_| false)
    }

    /// Returns an equivalent filter, which also contains the implied conditions that indexes can evaluate.
    pub(super) fn with_indexed_part(self) -> CompiledFilter {
        // Segments evaluate such a leaf with their indexes anyway. The copy would only improve the estimates
        // of declared fields.
        if self.selected_leaf().is_some_and(|(_, leaf)| leaf.kind.is_none()) {
            return self.into();
        }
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

/// Returns a filter of leaves that holds for a record if `filter` holds for one of its elements. Returns
/// `None` if there is none.
fn implied(filter: &CompiledFilter) -> Option<CompiledFilter> {
    meter::charge(300);
    match filter {
        // A list of two numbers is a point, but its elements are not. So a point within an element is also
        // one of the record.
        CompiledFilter::Leaf(_) => Some(filter.clone()),
        CompiledFilter::All(parts) => {
            let parts: Vec<CompiledFilter> = parts.iter().filter_map(implied).collect();
            (!parts.is_empty()).then_some(CompiledFilter::All(parts))
        }
        CompiledFilter::Any(parts) | CompiledFilter::AtLeast(1.., parts) => {
            parts.iter().map(implied).collect::<Option<_>>().map(CompiledFilter::Any)
        }
        CompiledFilter::Structure(condition) => match &condition.test {
            StructureTest::Element(_, filter) | StructureTest::ValueAt(_, filter) => implied(filter),
            StructureTest::HasNull | StructureTest::Count(_) => None,
        },
        CompiledFilter::AtLeast(0, _)
        | CompiledFilter::Not(_)
        | CompiledFilter::Keys(_)
        | CompiledFilter::Slice(_)
        | CompiledFilter::HasVector(_) => None,
    }
}

/// Like [`visit_values`](crate::record::visit_values), but passes lists and nulls at the end of the path as
/// they are.
fn visit_whole_values(root: PathRoot<'_>, path: &[String], visit: &mut impl FnMut(&Value) -> bool) -> bool {
    root.visit(path, &mut |value, rest| descend(value, rest, visit))
}

fn descend(value: &Value, path: &[String], visit: &mut impl FnMut(&Value) -> bool) -> bool {
    match value {
        value if path.is_empty() => visit(value),
        Value::List(items) => any_item(items, |item| descend(item, path, visit)),
        Value::Map(fields) => visit_whole_values(PathRoot::Payload(fields), path, visit),
        _ => false,
    }
}

/// Rejects a condition that does not apply to an element of the list `list`.
pub(super) fn check_within(list: &str, filter: &Filter) -> Result<(), Violation> {
    let field = match (filter, filter.field()) {
        (Filter::Keys(_) | Filter::Slice(_), _) => return reject_outside(list, "keys"),
        (Filter::HasVector(_), _) => return reject_outside(list, "vectors"),
        (_, Some(field)) => field,
        // For selectors, see `check_first_name`.
        (_, None) => return Ok(()),
    };
    match field.strip_prefix(list) {
        Some(rest) if rest.is_empty() || rest.starts_with('.') => Ok(()),
        _ => reject_outside(list, &format!("`{field}`")),
    }
}

/// Rejects a JSON path that does not start at an element of the list `list`.
pub(super) fn check_first_name(list: &str, path: &JsonPath) -> Result<(), Violation> {
    if path.first_field() == list {
        return Ok(());
    }
    let reason = format!("must start with `\"{list}\"` within the condition on that field, got `{path}`");
    Err(Violation::new("filter.value_at.path", reason))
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
    fn values_are_selected_by_exact_paths_and_types() {
        let values = [
            5.into(),
            5.0.into(),
            list([5.into()]),
            list([list([5.into()])]),
            list([offer("m", 5)]),
            offer("m", 5),
        ];
        for (filter, expected) in [
            ("value_at('f', (), true)", &[0, 1, 2, 3, 4, 5][..]),
            ("value_at('f', (integer), f = 5)", &[0]),
            ("item_at('f', (integer), f = 5)", &[0, 2]),
            ("item_at('f', (float, list), true)", &[1, 3]),
            ("value_at('f[0][]', (), f = 5)", &[3]),
            ("value_at('f.price', (), f.price = 5)", &[5]),
            ("value_at('f[]', (map), not item_at('f.price', (), f.price = 1))", &[4]),
        ] {
            assert_eq!(matching(filter, &CollectionSpec::default(), &values), expected, "{filter}");
        }
        for filter in ["value_at('f[', (), true)", "value_at('f.a', (), value_at('f.a.b', (), true))"] {
            let error = CompiledFilter::new(&text::parse(filter).unwrap(), &CollectionSpec::default());
            assert_eq!(error.unwrap_err().field, "filter.value_at.path", "{filter}");
        }
        assert!(text::parse("value_at('f', (number), true)").is_err());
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
