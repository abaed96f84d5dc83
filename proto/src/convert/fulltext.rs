//! Full-text queries.

use flotilla_model::Violation;
use flotilla_model::fulltext::{FieldCombination, MatchMode};
use flotilla_model::limits::{FIELD_K1_MAX, FIELD_WEIGHT_RANGE, FUZZY_EDITS_MAX, TEXT_FIELDS_MAX};
use flotilla_model::query::text::{Fuzziness, SearchedField, TextOptions, TextQuery};
use flotilla_model::schema::{CollectionSpec, check_max, check_range};

use super::enums::WireEnum as _;
use crate::v1;

/// Converts and checks a query. With `allows_no_words`, a text without words is valid and finds no records.
pub fn text_query_from_wire(
    query: &v1::TextQuery,
    spec: &CollectionSpec,
    allows_no_words: bool,
) -> Result<TextQuery, Violation> {
    let fields = searched_fields(query, spec)?;
    TextQuery::new(spec, fields, &query.query, TextOptions { allows_no_words, ..options_of(query)? })
}

fn options_of(query: &v1::TextQuery) -> Result<TextOptions, Violation> {
    let match_mode = match v1::TextOperator::try_from(query.operator) {
        Ok(_) if query.phrase => MatchMode::Phrase,
        Ok(v1::TextOperator::Unspecified | v1::TextOperator::Any) => MatchMode::Any,
        Ok(v1::TextOperator::All) => MatchMode::All,
        Err(_) => return Err(Violation::range("text.operator", 0, 2, query.operator)),
    };
    let edits = checked_edits("text.fuzzy_edits", query.fuzzy_edits)?;
    if query.phrase && edits > 0 {
        return Err(Violation::new("text.fuzzy_edits", format!("is {edits}, but a phrase allows no edits")));
    }
    for (location, has_conflict, other) in [
        ("text.fuzzy_auto", query.fuzzy_auto && (query.phrase || edits > 0), "phrase or fuzzy_edits"),
        ("text.syntax", query.syntax && query.phrase, "phrase: use quotes in the query"),
        (
            "text.min_match",
            query.min_match.is_some() && match_mode != MatchMode::Any,
            "phrase or the operator all",
        ),
    ] {
        if has_conflict {
            return Err(Violation::new(location, format!("cannot be combined with {other}")));
        }
    }
    let min_match = query.min_match.unwrap_or(0.0);
    checked_number("text.min_match", min_match, (0.0, 1.0))?;
    Ok(TextOptions {
        match_mode,
        combination: combination_from_wire(query.combination)?,
        fuzziness: if edits > 0 {
            Some(Fuzziness::Edits(edits))
        } else {
            query.fuzzy_auto.then_some(Fuzziness::Auto)
        },
        min_match,
        is_last_prefix: query.prefix_last,
        has_syntax: query.syntax,
        keeps_stop_words: query.keep_stop_words,
        allows_no_words: false,
    })
}

fn searched_fields<'a>(
    query: &'a v1::TextQuery,
    spec: &'a CollectionSpec,
) -> Result<Vec<SearchedField<'a>>, Violation> {
    match (query.field.as_str(), query.fields.as_slice()) {
        ("", []) => {
            let declared = spec.fields.iter().filter(|(_, kind)| kind.is_text());
            let count = declared.clone().count();
            if count == 0 {
                return Err(Violation::new(
                    "text.field",
                    "the collection has no field that is declared as text",
                ));
            }
            check_max(
                "text.fields",
                "text fields in the collection (name those to search)",
                TEXT_FIELDS_MAX,
                count,
            )?;
            declared.map(|(name, _)| default_field("text.field", name, spec)).collect()
        }
        (name, []) => Ok(vec![default_field("text.field", name, spec)?]),
        ("", listed) => {
            check_max("text.fields", "fields", TEXT_FIELDS_MAX, listed.len())?;
            let fields = listed.iter().enumerate().map(|(index, field)| {
                listed_field(field, &listed[..index], spec)
                    .map_err(|error| error.with_prefix(format!("text.fields[{index}]")))
            });
            fields.collect()
        }
        _ => Err(Violation::new("text.fields", "cannot be combined with field")),
    }
}

fn default_field<'a>(
    location: &str,
    name: &'a str,
    spec: &CollectionSpec,
) -> Result<SearchedField<'a>, Violation> {
    let rules = spec.text_field(name).map_err(|error| error.with_prefix(location))?;
    Ok(SearchedField { name, weight: 1.0, rules })
}

fn listed_field<'a>(
    wire: &'a v1::SearchedField,
    earlier: &[v1::SearchedField],
    spec: &CollectionSpec,
) -> Result<SearchedField<'a>, Violation> {
    let mut field = default_field("name", &wire.name, spec)?;
    if earlier.iter().any(|other| other.name == wire.name) {
        return Err(Violation::new("name", format!("`{}` occurs twice", wire.name)));
    }
    for (location, given, range, value) in [
        ("weight", wire.weight, FIELD_WEIGHT_RANGE, &mut field.weight),
        ("k1", wire.k1, (0.0, FIELD_K1_MAX), &mut field.rules.k1),
        ("b", wire.b, (0.0, 1.0), &mut field.rules.b),
    ] {
        if let Some(given) = given {
            *value = checked_number(location, given, range)?;
        }
    }
    Ok(field)
}

pub(super) fn combination_from_wire(combination: i32) -> Result<FieldCombination, Violation> {
    FieldCombination::from_wire(combination)
        .ok_or_else(|| Violation::range("text.combination", 0, 2, combination))
}

/// Also rejects NaN.
pub(super) fn checked_number(
    location: &str,
    value: impl Into<f64> + Copy + std::fmt::Display,
    (min, max): (f64, f64),
) -> Result<f64, Violation> {
    if (min..=max).contains(&value.into()) {
        Ok(value.into())
    } else {
        Err(Violation::range(location, min, max, value))
    }
}

pub(super) fn checked_edits(location: &str, edits: u32) -> Result<u8, Violation> {
    check_range(location, 0, FUZZY_EDITS_MAX, edits)?;
    Ok(edits as u8)
}

#[cfg(test)]
mod tests {
    use flotilla_model::fulltext::{Language, TermExpansion};
    use flotilla_model::schema::FieldType;

    use super::*;

    fn spec() -> CollectionSpec {
        let about = ("about", FieldType::text(Language::English));
        let fields = [("subject", FieldType::TEXT), ("cpu", FieldType::Integer), about];
        CollectionSpec {
            fields: fields.map(|(path, kind)| (path.to_owned(), kind)).into(),
            ..Default::default()
        }
    }

    fn query(field: &str, query: &str) -> v1::TextQuery {
        v1::TextQuery { field: field.into(), query: query.into(), ..Default::default() }
    }

    #[test]
    fn prefixes_in_a_language_apply_to_forms() {
        let wire = v1::TextQuery { prefix_last: true, fuzzy_edits: 1, ..query("", "certificates") };
        let query = text_query_from_wire(&wire, &spec(), false).unwrap();
        let [about, subject] = [0, 1].map(|field| query.expansions(field).cloned().collect::<Vec<_>>());
        assert_eq!(
            about,
            [TermExpansion::new("certif", false, 1), TermExpansion::of_forms("certificates", true, 1)]
        );
        assert_eq!(subject, [TermExpansion::new("certificates", true, 1)]);
    }

    fn with_fields(weights: &[f32]) -> v1::TextQuery {
        let fields = weights.iter().map(|weight| v1::SearchedField {
            name: "about".into(),
            weight: Some(*weight),
            ..Default::default()
        });
        v1::TextQuery { fields: fields.collect(), ..query("", "a") }
    }

    #[test]
    fn invalid_queries_are_rejected() {
        let base = || query("subject", "a");
        for (invalid, expected) in [
            (query("cpu", "a"), "text.field: `cpu` is declared as integer"),
            (query("other", "a"), "text.field: `other` is not declared"),
            (with_fields(&[f32::NAN]), "text.fields[0].weight: must be 0.001 to 1000, got NaN"),
            (with_fields(&[0.001, 2.0]), "text.fields[1].name: `about` occurs twice"),
            (with_fields(&[1.0; 33]), "text.fields: 33 fields, the limit is 32"),
            (v1::TextQuery { field: "about".into(), ..with_fields(&[1.0]) }, "text.fields: cannot"),
            (v1::TextQuery { min_match: Some(1.1), ..base() }, "text.min_match: must be 0 to 1, got 1.1"),
            (v1::TextQuery { min_match: Some(1.0), operator: 2, ..base() }, "text.min_match: cannot"),
            (v1::TextQuery { fuzzy_auto: true, fuzzy_edits: 1, ..base() }, "text.fuzzy_auto: cannot"),
            (v1::TextQuery { syntax: true, phrase: true, ..base() }, "text.syntax: cannot"),
            (v1::TextQuery { combination: 3, ..base() }, "text.combination: must be 0 to 2, got 3"),
            (query("subject", ""), "text.query: at least one word is needed"),
            (query("subject", "?! …"), "text.query: at least one word is needed"),
            (
                v1::TextQuery { operator: 2, ..query("subject", &"a ".repeat(65)) },
                "text.query: 65 words, the limit is 64",
            ),
            (query("subject", &"a".repeat(5_000)), "text.query: 5000 bytes, the limit is 4096"),
            (v1::TextQuery { fuzzy_edits: 3, ..base() }, "text.fuzzy_edits: must be 0 to 2, got 3"),
            (v1::TextQuery { fuzzy_edits: u32::MAX, ..base() }, "text.fuzzy_edits: must be 0 to 2"),
            (v1::TextQuery { fuzzy_edits: 1, phrase: true, ..base() }, "text.fuzzy_edits: is 1"),
            (v1::TextQuery { operator: 7, ..base() }, "text.operator: must be 0 to 2, got 7"),
        ] {
            let error = text_query_from_wire(&invalid, &spec(), false).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error} is not {expected}");
        }
    }
}
