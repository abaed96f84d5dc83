//! Finds the fields that no record of the view has, so that a response can warn about misspelled names.
//!
//! A sample of the records answers most requests. Only for fields that the sample does not contain, the whole
//! view is evaluated, with the same indexes and caches as a filter on the field.

use std::collections::BTreeSet;

use flotilla_meter as meter;
use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::record::{Payload, Value};
use flotilla_model::schema::CollectionSpec;
use flotilla_model::similar_names::most_similar;
use flotilla_storage::{Fault, SegmentView};

/// Maximum number of records in the sample.
const SAMPLE_ROWS_MAX: u32 = 256;
/// Maximum number of field names to collect.
const NAMES_MAX: usize = 1_024;
/// Maximum length of a collected path, in bytes.
const PATH_BYTES_MAX: usize = 256;

/// The fields that no record has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnknownFields {
    /// Whether the view has records.
    pub has_records: bool,
    /// The unknown fields, each with the most similar name of a field in the records.
    pub fields: Vec<(String, Option<String>)>,
}

/// Returns those of `fields` that no record has. `fields` contains dotted paths that the collection does not
/// declare.
pub fn unknown_fields(segments: &[&dyn SegmentView], fields: &[String]) -> Result<UnknownFields, Fault> {
    let has_records = segments.iter().any(|segment| segment.live() > 0);
    let mut unknown = UnknownFields { has_records, fields: Vec::new() };
    let known = sample_names(segments)?;
    for field in fields {
        if !known.contains(field) && !has_value(segments, field)? {
            let similar = most_similar(
                field,
                known.iter().map(String::as_str).inspect(|name| meter::charge(name.len() * field.len())),
            )
            .map(str::to_owned);
            unknown.fields.push((field.clone(), similar));
        }
    }
    Ok(unknown)
}

/// Returns whether any record has a value other than null in the field.
fn has_value(segments: &[&dyn SegmentView], field: &str) -> Result<bool, Fault> {
    let filter = CompiledFilter::new(&Filter::Exists(field.to_owned()), &CollectionSpec::default());
    let Ok(filter) = filter else { return Ok(false) };
    // The last segments are the smallest.
    for segment in segments.iter().rev() {
        if segment.matching(&filter)?.count() > 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the paths of the fields in some records, evenly distributed over the segments.
fn sample_names(segments: &[&dyn SegmentView]) -> Result<BTreeSet<String>, Fault> {
    let mut names = BTreeSet::new();
    let share = (SAMPLE_ROWS_MAX / u32::try_from(segments.len()).unwrap_or(u32::MAX).max(1)).max(1);
    for segment in segments {
        let step = (segment.rows() / share).max(1) as usize;
        for row in (0..segment.rows()).step_by(step).filter(|row| segment.is_live(*row)) {
            add_names(&segment.payload(row)?, &mut String::new(), &mut names);
        }
    }
    Ok(names)
}

fn add_names(payload: &Payload, path: &mut String, names: &mut BTreeSet<String>) {
    let parent_len = path.len();
    for (name, value) in payload {
        if names.len() >= NAMES_MAX {
            return;
        }
        if parent_len > 0 {
            path.push('.');
        }
        path.push_str(name);
        if path.len() <= PATH_BYTES_MAX {
            names.insert(path.clone());
            add_nested_names(value, path, names);
        }
        path.truncate(parent_len);
    }
}

fn add_nested_names(value: &Value, path: &mut String, names: &mut BTreeSet<String>) {
    match value {
        Value::Map(fields) => add_names(fields, path, names),
        Value::List(items) => items.iter().for_each(|item| add_nested_names(item, path, names)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::schema::Distance;

    use super::*;
    use crate::naive::{NaiveRow, NaiveSegment};

    fn segment(payloads: impl IntoIterator<Item = (Payload, bool)>) -> NaiveSegment {
        let row = |(number, (payload, is_live)): (u64, (Payload, bool))| NaiveRow {
            key: number.into(),
            version: 1,
            payload,
            vector: None,
            is_live,
        };
        let rows = (0..).zip(payloads).map(row).collect();
        let evaluations = Default::default();
        NaiveSegment { rows, distance: Distance::Dot, is_indexed: false, graph_finds_one_in: 1, evaluations }
    }

    fn find(segments: &[NaiveSegment], fields: &[&str]) -> UnknownFields {
        let segments: Vec<&dyn SegmentView> =
            segments.iter().map(|segment| segment as &dyn SegmentView).collect();
        let fields: Vec<String> = fields.iter().map(|field| (*field).to_owned()).collect();
        unknown_fields(&segments, &fields).unwrap()
    }

    #[test]
    fn fields_of_live_records_are_known() {
        let request = Value::Map([("id.short".to_owned(), 1.into())].into());
        let spans = Value::List(vec![Value::Map([("db".to_owned(), "pg".into())].into())]);
        let fields =
            [("Preis €", 5.into()), ("empty", Value::Null), ("http.request", request), ("spans", spans)];
        let payload: Payload = fields.map(|(name, value)| (name.to_owned(), value)).into();
        let deleted = Payload::from([("gone".to_owned(), 1.into())]);
        let segments = [segment([(deleted, false)]), segment([(payload, true)])];
        let known = ["Preis €", "empty", "http.request", "http.request.id.short", "spans.db"];
        assert_eq!(find(&segments, &known), UnknownFields { has_records: true, fields: vec![] });
        let found = find(&segments, &["Preis", "gone", "spans.bd", "http.request.id.shrot"]);
        let expected = [
            ("Preis", Some("Preis €")),
            ("gone", None),
            ("spans.bd", Some("spans.db")),
            ("http.request.id.shrot", Some("http.request.id.short")),
        ];
        let expected = expected.map(|(name, similar)| (name.to_owned(), similar.map(str::to_owned)));
        assert_eq!(found.fields, expected);
    }

    #[test]
    fn fields_outside_the_sample_are_known() {
        let payload = |row: u32| match row {
            4_999 => Payload::from([("rare".to_owned(), 1.into())]),
            _ => Payload::from([("common".to_owned(), 1.into())]),
        };
        let segments = [segment((0..5_000).map(|row| (payload(row), true))), segment([])];
        let found = find(&segments, &["common", "rare", "rarer"]);
        assert_eq!(found.fields.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), ["rarer"]);
        assert_eq!(
            find(&[segment([])], &["a"]),
            UnknownFields { has_records: false, fields: vec![("a".into(), None)] }
        );
    }
}
