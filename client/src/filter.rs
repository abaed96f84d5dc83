//! Filter expressions.
//!
//! Filters are built with functions, such as `eq("cpu", 4).and(exists("owner"))`, or parsed from text, such as
//! `parse("cpu = 4 and exists owner")?` (see [`text`]).
//!
//! A field is a dotted path. A condition matches if any value at this path satisfies it. Nulls and missing fields never
//! match.

pub use flotilla_model::filter::text::{SyntaxError, parse};
pub use flotilla_model::filter::{Bounds, Filter, text};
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

/// The whole text matches the glob pattern: `*` matches any characters, `?` a single one, `\*` and `\?` the characters
/// themselves.
pub fn glob(field: &str, pattern: &str) -> Filter {
    Filter::Glob(field.to_owned(), pattern.to_owned())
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

/// The geo point is inside the box from `top` to `bottom` and from `left` eastwards to `right`. The box may cross the 180°
/// meridian.
pub fn within_box(field: &str, top: f64, left: f64, bottom: f64, right: f64) -> Filter {
    Filter::WithinBox { field: field.to_owned(), top, left, bottom, right }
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
