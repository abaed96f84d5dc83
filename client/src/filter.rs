//! Filter expressions.
//!
//! Filters are built with functions, such as `eq("cpu", 4).and(exists("owner"))`, or parsed from text, such
//! as `parse("cpu = 4 and exists owner")?` (see [`text`]).
//!
//! A field is a dotted path. A condition matches if any value at this path satisfies it. Nulls and missing
//! fields never match.

pub use flotilla_model::filter::text::{SyntaxError, parse};
pub use flotilla_model::filter::{Bounds, Filter, text};
pub use flotilla_model::geo::Ring;
use flotilla_model::record::{Key, Value};

/// The field equals `value`.
pub fn eq(field: &str, value: impl Into<Value>) -> Filter {
    Filter::Equal(field.to_owned(), value.into())
}

/// The field equals one of `values`.
pub fn any_of<V: Into<Value>>(field: &str, values: impl IntoIterator<Item = V>) -> Filter {
    Filter::In(field.to_owned(), values.into_iter().map(Into::into).collect())
}

/// The field is greater than `value`.
pub fn gt(field: &str, value: impl Into<Value>) -> Filter {
    Filter::Range(field.to_owned(), Bounds { gt: Some(value.into()), ..Bounds::default() })
}

/// The field is greater than or equal to `value`.
pub fn gte(field: &str, value: impl Into<Value>) -> Filter {
    Filter::Range(field.to_owned(), Bounds { gte: Some(value.into()), ..Bounds::default() })
}

/// The field is less than `value`.
pub fn lt(field: &str, value: impl Into<Value>) -> Filter {
    Filter::Range(field.to_owned(), Bounds { lt: Some(value.into()), ..Bounds::default() })
}

/// The field is less than or equal to `value`.
pub fn lte(field: &str, value: impl Into<Value>) -> Filter {
    Filter::Range(field.to_owned(), Bounds { lte: Some(value.into()), ..Bounds::default() })
}

/// The field is between `from` (inclusive) and `to` (exclusive).
pub fn between(field: &str, from: impl Into<Value>, to: impl Into<Value>) -> Filter {
    let bounds = Bounds { gte: Some(from.into()), lt: Some(to.into()), ..Bounds::default() };
    Filter::Range(field.to_owned(), bounds)
}

/// The text field starts with `prefix`.
pub fn prefix(field: &str, prefix: &str) -> Filter {
    Filter::Prefix(field.to_owned(), prefix.to_owned())
}

/// The whole text matches the glob pattern: `*` matches any characters, `?` a single one, `\*` and `\?` the
/// characters themselves.
pub fn glob(field: &str, pattern: &str) -> Filter {
    Filter::Glob(field.to_owned(), pattern.to_owned())
}

/// Like [`glob`], but upper and lower case are equal.
pub fn glob_ignoring_case(field: &str, pattern: &str) -> Filter {
    Filter::GlobIgnoringCase(field.to_owned(), pattern.to_owned())
}

/// A part of the text matches the regular expression. `^` and `$` match at each line.
pub fn regex(field: &str, pattern: &str) -> Filter {
    Filter::Regex(field.to_owned(), pattern.to_owned())
}

/// The text contains all words of `query`, in any order.
pub fn matches(field: &str, query: &str) -> Filter {
    Filter::Match { field: field.to_owned(), query: query.to_owned(), any: false }
}

/// The text contains at least one word of `query`.
pub fn matches_any(field: &str, query: &str) -> Filter {
    Filter::Match { field: field.to_owned(), query: query.to_owned(), any: true }
}

/// The text contains the words of `query` as a phrase.
pub fn phrase(field: &str, query: &str) -> Filter {
    Filter::Phrase(field.to_owned(), query.to_owned())
}

/// The geo point is at most `radius_m` metres away from the given point.
pub fn within(field: &str, lat: f64, lon: f64, radius_m: f64) -> Filter {
    Filter::Within { field: field.to_owned(), lat, lon, radius_m }
}

/// The geo point is inside the box from `top` to `bottom` and from `left` eastwards to `right`. The box may
/// cross the 180° meridian.
pub fn within_box(field: &str, top: f64, left: f64, bottom: f64, right: f64) -> Filter {
    Filter::WithinBox { field: field.to_owned(), top, left, bottom, right }
}

/// The geo point is inside the first ring and outside the others. A ring lists its corners as latitude and
/// longitude, in degrees.
pub fn within_polygon(field: &str, rings: impl IntoIterator<Item = Ring>) -> Filter {
    Filter::WithinPolygon(field.to_owned(), rings.into_iter().collect())
}

/// The field has a value that equals none of `values`.
pub fn except<V: Into<Value>>(field: &str, values: impl IntoIterator<Item = V>) -> Filter {
    Filter::Except(field.to_owned(), values.into_iter().map(Into::into).collect())
}

/// The field is null, or a list that contains null. A missing field does not match.
pub fn has_null(field: &str) -> Filter {
    Filter::HasNull(field.to_owned())
}

/// The field has `min` to `max` values. A list counts its elements; null and a missing field have 0, other
/// values 1.
pub fn value_count(field: &str, min: u64, max: Option<u64>) -> Filter {
    Filter::ValueCount { field: field.to_owned(), min, max }
}

/// One element of the list `field` matches all of `filter`. The conditions of `filter` use whole paths, such
/// as `disks.gb`.
pub fn element(field: &str, filter: Filter) -> Filter {
    Filter::Element { field: field.to_owned(), index: None, filter: Box::new(filter) }
}

/// Like [`element`], for the element at `index`, from 0.
pub fn element_at(field: &str, index: u32, filter: Filter) -> Filter {
    Filter::Element { field: field.to_owned(), index: Some(index), filter: Box::new(filter) }
}

/// At least `count` of the filters match.
pub fn at_least(count: u32, filters: impl IntoIterator<Item = Filter>) -> Filter {
    Filter::AtLeast(count, filters.into_iter().collect())
}

/// The record has the vector with this name.
pub fn has_vector(name: &str) -> Filter {
    Filter::HasVector(name.to_owned())
}

/// The field is a datetime within the bounds, also if it is not declared as `datetime`.
pub fn datetime_range(field: &str, bounds: Bounds) -> Filter {
    Filter::DatetimeRange(field.to_owned(), bounds)
}

/// The field has a value other than null.
pub fn exists(field: &str) -> Filter {
    Filter::Exists(field.to_owned())
}

/// The record has one of these keys.
pub fn keys<K: Into<Key>>(keys: impl IntoIterator<Item = K>) -> Filter {
    Filter::Keys(keys.into_iter().map(Into::into).collect())
}

/// Combines filters with boolean operators.
pub trait Combine: Sized {
    /// Both filters match.
    fn and(self, other: Filter) -> Filter;
    /// At least one of the filters matches.
    fn or(self, other: Filter) -> Filter;
    /// The filter does not match.
    fn negate(self) -> Filter;
}

impl Combine for Filter {
    fn and(self, other: Filter) -> Filter {
        match self {
            Filter::All(mut parts) => {
                parts.push(other);
                Filter::All(parts)
            }
            first => Filter::All(vec![first, other]),
        }
    }

    fn or(self, other: Filter) -> Filter {
        match self {
            Filter::Any(mut parts) => {
                parts.push(other);
                Filter::Any(parts)
            }
            first => Filter::Any(vec![first, other]),
        }
    }

    fn negate(self) -> Filter {
        Filter::Not(Box::new(self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chained_and_stays_flat() {
        let filter = eq("a", 1).and(exists("b")).and(prefix("c", "x").negate());
        let Filter::All(parts) = filter else { panic!("not all: {filter:?}") };
        assert_eq!(parts.len(), 3);
        assert_eq!(parts[0], Filter::Equal("a".into(), Value::Int(1)));
    }

    #[test]
    fn functions_of_the_text_form_have_builders() {
        let since = Bounds { gte: Some("2026-01-01".into()), ..Bounds::default() };
        for (built, text) in [
            (
                within_polygon("p", [vec![[0.0, 0.0], [0.0, 2.0], [2.0, 0.0]]]),
                "within_polygon(p, (0, 0, 0, 2, 2, 0))",
            ),
            (except("a", [1, 2]), "except(a, (1, 2))"),
            (glob_ignoring_case("a", "web*"), "a ~* 'web*'"),
            (has_null("a"), "has_null(a)"),
            (value_count("a", 1, Some(3)), "value_count(a, 1, 3)"),
            (element("d", eq("d.gb", 8)), "element(d, d.gb = 8)"),
            (element_at("d", 1, eq("d.gb", 8)), "element_at(d, 1, d.gb = 8)"),
            (at_least(1, [exists("a"), exists("b")]), "at_least(1, exists a, exists b)"),
            (has_vector("image"), "has_vector('image')"),
            (datetime_range("t", since), "as_datetime(t >= '2026-01-01')"),
        ] {
            assert_eq!(Ok(built), parse(text));
        }
    }

    #[test]
    fn parsed_text_equals_built_filter() {
        let built = eq("a", 1).and(glob("b", "x*y").or(exists("c")).negate());
        assert_eq!(parse(r#"a = 1 and not (b ~ "x*y" or exists c)"#), Ok(built));
        let built = matches("t", "disk full").and(matches_any("t", "raid zfs").or(phrase("t", "no space")));
        let text = r#"t match "disk full" and (t match any "raid zfs" or t phrase "no space")"#;
        assert_eq!(parse(text), Ok(built));
        let built = within("at", 52.5, 13.4, 1e3).or(within_box("at", 10.0, 170.0, -10.0, -170.0).negate());
        let text = "within(at, 52.5, 13.4, 1000) or not within_box(at, 10, 170, -10, -170)";
        assert_eq!(parse(text), Ok(built));
    }
}
