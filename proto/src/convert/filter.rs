//! Filters.

use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::filter::{Bounds, Filter, KeySlice, ValueSelector, ValueType, text};
use flotilla_model::limits::{FILTER_DEPTH_MAX, FILTER_TEXT_BYTES_MAX, FILTER_VALUES_MAX};
use flotilla_model::record::Value;
use flotilla_model::schema::check_max;

use super::enums::WireEnum as _;
use super::record::{key_from_wire, key_to_wire, value_from_wire, value_to_wire};
use crate::v1;
use crate::v1::filter::{self as wire, Kind};

/// Converts a filter, and parses its expressions. Rejects an empty filter, and one nested deeper than
/// [`FILTER_DEPTH_MAX`].
pub fn filter_from_wire(filter: v1::Filter) -> Result<Filter, Violation> {
    check_expression_bytes(expression_bytes(&filter))?;
    nested(filter, Position { depth: 1, is_from_router: false })
}

/// Like [`filter_from_wire`], for a read of a node. Also accepts the matches of a full-text query.
pub fn node_filter_from_wire(filter: v1::Filter) -> Result<Filter, Violation> {
    check_expression_bytes(expression_bytes(&filter))?;
    nested(filter, Position { depth: 1, is_from_router: true })
}

#[derive(Clone, Copy)]
struct Position {
    depth: usize,
    is_from_router: bool,
}

/// Returns the total size of the expressions within a filter. An empty expression counts as one byte, so 0
/// means that the filter contains no expression.
pub fn expression_bytes(filter: &v1::Filter) -> usize {
    match &filter.kind {
        Some(Kind::Expression(expression)) => expression.len().max(1),
        Some(Kind::All(list) | Kind::Any(list)) => list.filters.iter().map(expression_bytes).sum(),
        Some(Kind::AtLeast(test)) => test.filters.iter().map(expression_bytes).sum(),
        Some(Kind::Not(part)) => expression_bytes(part),
        Some(Kind::Element(test)) => test.filter.as_deref().map_or(0, expression_bytes),
        Some(Kind::ValueAt(test)) => test.filter.as_deref().map_or(0, expression_bytes),
        _ => 0,
    }
}

/// Rejects expressions with a total size above [`FILTER_TEXT_BYTES_MAX`].
pub fn check_expression_bytes(bytes: usize) -> Result<(), Violation> {
    check_max("filter.expression", "bytes", FILTER_TEXT_BYTES_MAX, bytes)
}

fn nested(filter: v1::Filter, position: Position) -> Result<Filter, Violation> {
    meter::charge(50);
    let depth = position.depth;
    let deeper = Position { depth: depth + 1, ..position };
    check_max("filter", "levels", FILTER_DEPTH_MAX, depth)?;
    Ok(match filter.kind {
        None => return Err(Violation::new("filter", "a condition is needed")),
        Some(Kind::Expression(expression)) => {
            let parsed = text::parse(&expression)
                .map_err(|error| Violation::new("filter.expression", error.to_string()))?;
            // The parser does not count the levels above the expression.
            check_depth(&parsed, depth)?;
            parsed
        }
        Some(Kind::All(list)) => Filter::All(parts_from_wire(list.filters, deeper)?),
        Some(Kind::Any(list)) => Filter::Any(parts_from_wire(list.filters, deeper)?),
        Some(Kind::Not(part)) => Filter::Not(Box::new(nested(*part, deeper)?)),
        Some(Kind::Equal(e)) => operand(&e.field, e.value).map(|value| Filter::Equal(e.field, value))?,
        Some(Kind::In(i)) => operands(&i.field, i.values).map(|values| Filter::In(i.field, values))?,
        Some(Kind::Except(e)) => {
            operands(&e.field, e.values).map(|values| Filter::Except(e.field, values))?
        }
        Some(Kind::Range(r)) => Filter::Range(r.field.clone(), bounds_from_wire(r)?),
        Some(Kind::DatetimeRange(r)) => Filter::DatetimeRange(r.field.clone(), bounds_from_wire(r)?),
        Some(Kind::Slice(wire::Slice { index, total })) => Filter::Slice(KeySlice { index, total }),
        Some(Kind::HasNull(n)) => Filter::HasNull(n.field),
        Some(Kind::HasVector(v)) => Filter::HasVector(v.name),
        Some(Kind::ValueCount(c)) => Filter::ValueCount { field: c.field, min: c.min, max: c.max },
        Some(Kind::AtLeast(a)) => Filter::AtLeast(a.count, parts_from_wire(a.filters, deeper)?),
        Some(Kind::Element(e)) => {
            let filter = Box::new(nested(*e.filter.unwrap_or_default(), deeper)?);
            Filter::Element { field: e.field, index: e.index, filter }
        }
        Some(Kind::ValueAt(v)) => {
            let types = v.types.iter().copied().map(value_type_from_wire).collect::<Result<_, _>>()?;
            let selector = ValueSelector { path: v.path, types, enters_list: v.enters_list };
            let test = *v.filter.unwrap_or_default();
            // See `Filter::level_step`.
            let has_parts = match &test.kind {
                Some(Kind::All(list) | Kind::Any(list)) => !list.filters.is_empty(),
                Some(Kind::AtLeast(list)) => !list.filters.is_empty(),
                Some(Kind::Not(_) | Kind::Element(_) | Kind::ValueAt(_) | Kind::Expression(_)) => true,
                _ => false,
            };
            Filter::ValueAt(selector, Box::new(nested(test, if has_parts { deeper } else { position })?))
        }
        Some(Kind::WithinPolygon(p)) => {
            // The limit for corners is checked later. A request with many empty rings must not be copied
            // before.
            check_max("filter.within_polygon", "holes", FILTER_VALUES_MAX, p.holes.len())?;
            let rings = [p.exterior.unwrap_or_default()]
                .into_iter()
                .chain(p.holes)
                .map(|ring| ring_from_wire(&p.field, ring));
            let rings = rings.collect::<Result<_, _>>()?;
            Filter::WithinPolygon(p.field, rings)
        }
        Some(Kind::Prefix(p)) => Filter::Prefix(p.field, p.prefix),
        Some(Kind::Glob(g)) => Filter::Glob(g.field, g.pattern),
        Some(Kind::GlobIgnoringCase(g)) => Filter::GlobIgnoringCase(g.field, g.pattern),
        Some(Kind::Regex(r)) => Filter::Regex(r.field, r.pattern),
        Some(Kind::Words(bytes)) => {
            meter::charge(10 * bytes.len());
            let decoded = position.is_from_router.then(|| postcard::from_bytes(&bytes).ok()).flatten();
            let (field, set) =
                decoded.ok_or_else(|| Violation::new("filter.words", "is internal: use match or phrase"))?;
            Filter::Words(field, set)
        }
        Some(Kind::Match(m)) => Filter::Match { field: m.field, query: m.query, any: m.any },
        Some(Kind::Phrase(p)) => Filter::Phrase(p.field, p.query),
        Some(Kind::Exists(e)) => Filter::Exists(e.field),
        Some(Kind::Within(w)) => {
            Filter::Within { field: w.field, lat: w.lat, lon: w.lon, radius_m: w.radius_m }
        }
        Some(Kind::WithinBox(b)) => {
            Filter::WithinBox { field: b.field, top: b.top, left: b.left, bottom: b.bottom, right: b.right }
        }
        Some(Kind::Keys(k)) => {
            let keys = k
                .keys
                .into_iter()
                .inspect(|_| meter::charge(20))
                .map(|key| key_from_wire("filter.keys", Some(key)));
            Filter::Keys(keys.collect::<Result<_, _>>()?)
        }
    })
}

fn check_depth(filter: &Filter, depth: usize) -> Result<(), Violation> {
    check_max("filter", "levels", FILTER_DEPTH_MAX, depth)?;
    filter.parts().iter().try_for_each(|part| check_depth(part, depth + filter.level_step()))
}

fn parts_from_wire(parts: Vec<v1::Filter>, position: Position) -> Result<Vec<Filter>, Violation> {
    parts.into_iter().map(|part| nested(part, position)).collect()
}

fn operand(field: &str, value: Option<v1::Value>) -> Result<Value, Violation> {
    value_from_wire("", value.unwrap_or_default())
        .map_err(|error| error.with_prefix(format!("filter.{field}")))
}

fn operands(field: &str, values: Vec<v1::Value>) -> Result<Vec<Value>, Violation> {
    values.into_iter().map(|value| operand(field, Some(value))).collect()
}

fn bounds_from_wire(range: wire::Range) -> Result<Bounds, Violation> {
    let [gt, gte, lt, lte] = [range.gt, range.gte, range.lt, range.lte]
        .map(|bound| bound.map(|bound| operand(&range.field, Some(bound))).transpose());
    Ok(Bounds { gt: gt?, gte: gte?, lt: lt?, lte: lte? })
}

fn ring_from_wire(field: &str, ring: wire::Ring) -> Result<Vec<[f64; 2]>, Violation> {
    match ring.degrees.as_chunks::<2>() {
        (corners, []) => Ok(corners.to_vec()),
        _ => Err(Violation::new(
            format!("filter.{field}.within_polygon"),
            format!("a ring needs two numbers for each corner, got {}", ring.degrees.len()),
        )),
    }
}

/// Converts a filter to a message.
pub fn filter_to_wire(filter: &Filter) -> v1::Filter {
    meter::charge(100);
    let kind = match filter {
        Filter::All(parts) => Kind::All(list_to_wire(parts)),
        Filter::Any(parts) => Kind::Any(list_to_wire(parts)),
        Filter::Not(part) => Kind::Not(Box::new(filter_to_wire(part))),
        Filter::Equal(field, value) => {
            Kind::Equal(wire::Equal { field: field.clone(), value: Some(value_to_wire(value)) })
        }
        Filter::In(field, values) => {
            Kind::In(wire::In { field: field.clone(), values: values.iter().map(value_to_wire).collect() })
        }
        Filter::Except(field, values) => Kind::Except(wire::Except {
            field: field.clone(),
            values: values.iter().map(value_to_wire).collect(),
        }),
        Filter::Range(field, bounds) => Kind::Range(range_to_wire(field, bounds)),
        Filter::DatetimeRange(field, bounds) => Kind::DatetimeRange(range_to_wire(field, bounds)),
        &Filter::Slice(KeySlice { index, total }) => Kind::Slice(wire::Slice { index, total }),
        Filter::HasNull(field) => Kind::HasNull(wire::HasNull { field: field.clone() }),
        Filter::HasVector(name) => Kind::HasVector(wire::HasVector { name: name.clone() }),
        &Filter::ValueCount { ref field, min, max } => {
            Kind::ValueCount(wire::ValueCount { field: field.clone(), min, max })
        }
        Filter::AtLeast(count, parts) => {
            Kind::AtLeast(wire::AtLeast { count: *count, filters: list_to_wire(parts).filters })
        }
        Filter::Element { field, index, filter } => {
            let filter = Some(Box::new(filter_to_wire(filter)));
            Kind::Element(Box::new(wire::Element { field: field.clone(), filter, index: *index }))
        }
        Filter::ValueAt(selector, filter) => Kind::ValueAt(Box::new(wire::ValueAt {
            path: selector.path.clone(),
            filter: Some(Box::new(filter_to_wire(filter))),
            types: selector.types.iter().map(|kind| kind.into_wire()).collect(),
            enters_list: selector.enters_list,
        })),
        Filter::WithinPolygon(field, rings) => {
            let mut rings = rings.iter().map(|ring| wire::Ring { degrees: ring.as_flattened().to_vec() });
            let exterior = rings.next();
            Kind::WithinPolygon(wire::WithinPolygon {
                field: field.clone(),
                exterior,
                holes: rings.collect(),
            })
        }
        Filter::Prefix(field, prefix) => {
            Kind::Prefix(wire::Prefix { field: field.clone(), prefix: prefix.clone() })
        }
        Filter::Glob(field, pattern) => {
            Kind::Glob(wire::Glob { field: field.clone(), pattern: pattern.clone() })
        }
        Filter::GlobIgnoringCase(field, pattern) => {
            Kind::GlobIgnoringCase(wire::Glob { field: field.clone(), pattern: pattern.clone() })
        }
        Filter::Regex(field, pattern) => {
            Kind::Regex(wire::Glob { field: field.clone(), pattern: pattern.clone() })
        }
        Filter::Words(field, set) => Kind::Words(postcard::to_vec(&(field, set)).unwrap_or_default()),
        Filter::Match { field, query, any } => {
            Kind::Match(wire::Match { field: field.clone(), query: query.clone(), any: *any })
        }
        Filter::Phrase(field, query) => {
            Kind::Phrase(wire::Phrase { field: field.clone(), query: query.clone() })
        }
        Filter::Exists(field) => Kind::Exists(wire::Exists { field: field.clone() }),
        &Filter::Within { ref field, lat, lon, radius_m } => {
            Kind::Within(wire::Within { field: field.clone(), lat, lon, radius_m })
        }
        &Filter::WithinBox { ref field, top, left, bottom, right } => {
            Kind::WithinBox(wire::WithinBox { field: field.clone(), top, left, bottom, right })
        }
        Filter::Keys(keys) => Kind::Keys(wire::Keys { keys: keys.iter().map(key_to_wire).collect() }),
    };
    v1::Filter { kind: Some(kind) }
}

fn list_to_wire(parts: &[Filter]) -> wire::List {
    wire::List { filters: parts.iter().map(filter_to_wire).collect() }
}

fn range_to_wire(field: &str, bounds: &Bounds) -> wire::Range {
    wire::Range {
        field: field.to_owned(),
        gt: bounds.gt.as_ref().map(value_to_wire),
        gte: bounds.gte.as_ref().map(value_to_wire),
        lt: bounds.lt.as_ref().map(value_to_wire),
        lte: bounds.lte.as_ref().map(value_to_wire),
    }
}

fn value_type_from_wire(number: i32) -> Result<ValueType, Violation> {
    ValueType::from_wire(number).ok_or_else(|| Violation::range("filter.value_at.types", 1, 6, number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_survive_conversion() {
        let range = Bounds { gt: Some(1.into()), lte: Some(2.5.into()), ..Bounds::default() };
        let filter = Filter::All(vec![
            Filter::Any(vec![Filter::Equal("a".into(), true.into()), Filter::Exists("b.c".into())]),
            Filter::Not(Box::new(Filter::In("d".into(), vec!["x".into(), 3.into()]))),
            Filter::Range("e".into(), range),
            Filter::Prefix("f".into(), "p".into()),
            text::parse("item_at('a[0]', (bool, integer, float, text, list, map), a = 1)").unwrap(),
            Filter::Glob("g".into(), "a*\\?".into()),
            Filter::GlobIgnoringCase("g".into(), "A*".into()),
            Filter::Regex("g".into(), "a+".into()),
            Filter::Keys(vec![1.into(), "k".into()]),
            Filter::Match { field: "h".into(), query: "a b".into(), any: true },
            Filter::Slice(KeySlice { index: 1, total: 4 }),
            Filter::Phrase("i".into(), "a b".into()),
            Filter::Within { field: "j".into(), lat: 52.5, lon: 13.4, radius_m: 1e3 },
            Filter::WithinBox { field: "k".into(), top: 1.0, left: 170.0, bottom: -1.0, right: -170.0 },
        ]);
        assert_eq!(filter_from_wire(filter_to_wire(&filter)), Ok(filter));
    }

    #[test]
    fn only_nodes_accept_words() {
        let filter = Filter::Not(Box::new(Filter::Words("t".into(), Box::default())));
        assert!(filter_from_wire(filter_to_wire(&filter)).is_err());
        assert_eq!(node_filter_from_wire(filter_to_wire(&filter)), Ok(filter));
    }

    #[test]
    fn filter_without_a_kind_is_rejected() {
        assert!(filter_from_wire(v1::Filter::default()).is_err());
    }

    fn expression(text: &str) -> v1::Filter {
        v1::Filter { kind: Some(Kind::Expression(text.to_owned())) }
    }

    fn all(filters: Vec<v1::Filter>) -> v1::Filter {
        v1::Filter { kind: Some(Kind::All(v1::filter::List { filters })) }
    }

    #[test]
    fn expressions_are_parsed_at_any_level() {
        let negated = v1::Filter { kind: Some(Kind::Not(Box::new(expression("key = 7")))) };
        let filter = filter_from_wire(all(vec![expression("a = 1 or exists b"), negated])).unwrap();
        assert_eq!(Ok(filter), text::parse("(a = 1 or exists b) and not key = 7"));
    }

    #[test]
    fn invalid_expressions_are_rejected() {
        let error = filter_from_wire(expression("cpu == 8")).unwrap_err();
        assert_eq!(error.to_string(), "filter.expression: column 5: use `=` for equality");
        assert!(filter_from_wire(expression("")).is_err());

        let half = expression(&format!("true{}", " ".repeat(FILTER_TEXT_BYTES_MAX / 2)));
        let error = filter_from_wire(all(vec![half; 2])).unwrap_err();
        assert_eq!(error.to_string(), "filter.expression: 1048584 bytes, the limit is 1048576");

        let deep = (1..FILTER_DEPTH_MAX).fold(expression("a != 1"), |inner, _| all(vec![inner]));
        assert_eq!(filter_from_wire(deep).unwrap_err().to_string(), "filter: 33 levels, the limit is 32");
    }
}
