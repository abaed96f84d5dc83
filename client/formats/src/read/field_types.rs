//! Infers field types from all records of a file.
//!
//! A field is declared if all its values have one type: integer, float (also for a mix of integers and
//! floats), boolean, datetime ([`datetime_text_micros`]), UUID (with hyphens), or geo point (a map with only
//! `lat` and `lon`). Other text becomes a keyword field, or a full-text field if it is long on average.
//! Fields with mixed types, or with both values and nested fields, stay undeclared. Every row is checked, so
//! no row is later rejected because of an inferred type.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::geo::Point;
use flotilla_model::limits::FIELDS_MAX;
use flotilla_model::record::{Payload, Value, names_on_path};
use flotilla_model::schema::{FieldType, check_path, datetime_text_micros, uuid_of};

/// Maximum number of distinct paths to track. Maps with data as field names would otherwise use unbounded
/// memory.
const PATHS_MAX: usize = 4_096;
/// Mean length in bytes from which text is declared as full text.
const PROSE_BYTES: u64 = 96;
/// Length of a UUID with hyphens. 32 digits without hyphens may be something else.
const UUID_BYTES: usize = 36;

/// Value statistics of the rows so far.
#[derive(Debug, Default)]
pub struct FieldTypeInference {
    paths: BTreeMap<String, FieldStats>,
}

#[derive(Debug, Default)]
struct FieldStats {
    bools: u64,
    integers: u64,
    floats: u64,
    datetimes: u64,
    uuids: u64,
    texts: u64,
    text_bytes: u64,
    maps: u64,
    /// Number of maps that are geo points.
    points: u64,
}

impl FieldTypeInference {
    /// Adds a row.
    pub fn add(&mut self, payload: &Payload) {
        self.fields("", payload);
    }

    fn fields(&mut self, path: &str, payload: &Payload) {
        for (name, value) in payload {
            if path.is_empty() {
                self.value(name, value);
            } else {
                self.value(&format!("{path}.{name}"), value);
            }
        }
    }

    fn value(&mut self, path: &str, value: &Value) {
        match value {
            Value::Null => return,
            Value::List(items) => return items.iter().for_each(|item| self.value(path, item)),
            Value::Map(fields) => self.fields(path, fields),
            _ => {}
        }
        let is_full = self.paths.len() >= PATHS_MAX;
        let stats = match self.paths.get_mut(path) {
            Some(stats) => stats,
            None if is_full || check_path("", path).is_err() => return,
            None => self.paths.entry(path.to_owned()).or_default(),
        };
        match value {
            Value::Bool(_) => stats.bools += 1,
            Value::Int(_) | Value::Unsigned(_) => stats.integers += 1,
            Value::Float(_) => stats.floats += 1,
            Value::Text(text) => stats.text(text, value),
            Value::Map(fields) => stats.map(fields),
            Value::Null | Value::List(_) => {}
        }
    }

    /// Returns the inferred field types: at most [`FIELDS_MAX`], those with the most values.
    pub fn types(&self) -> BTreeMap<String, FieldType> {
        self.all_types().into_iter().take(FIELDS_MAX).collect()
    }

    /// Returns all inferred field types. Fields with the most values are first.
    pub fn all_types(&self) -> Vec<(String, FieldType)> {
        let mut typed: Vec<(u64, &String, FieldType)> =
            self.paths.iter().filter_map(|(path, stats)| Some((stats.all(), path, stats.kind()?))).collect();
        // The coordinates of a geo point are not separate fields.
        let points = typed.iter().filter(|(.., kind)| *kind == FieldType::Geo);
        let points: BTreeSet<String> = points.map(|(_, path, _)| format!("{path}.")).collect();
        typed.retain(|(_, path, _)| !points.iter().any(|point| path.starts_with(point)));
        // With dots in names, both `a` and `a.b` can have values. A collection can declare only one of them.
        let parents: BTreeSet<String> = typed
            .iter()
            .flat_map(|(_, path, _)| names_on_path(path).filter(move |name| name != path))
            .map(str::to_owned)
            .collect();
        typed.retain(|(_, path, _)| !parents.contains(*path));
        typed.sort_by(|a, b| b.0.cmp(&a.0).then(a.1.cmp(b.1)));
        typed.into_iter().map(|(_, path, kind)| (path.clone(), kind)).collect()
    }
}

impl FieldStats {
    fn text(&mut self, text: &str, value: &Value) {
        // One other text rules a type out, so the later ones need no parsing.
        self.datetimes += u64::from(self.datetimes == self.texts && datetime_text_micros(text).is_some());
        self.uuids +=
            u64::from(self.uuids == self.texts && text.len() >= UUID_BYTES && uuid_of(value).is_some());
        self.texts += 1;
        self.text_bytes += text.len() as u64;
    }

    fn map(&mut self, fields: &Payload) {
        let coordinates = number_at(fields, "lat").zip(number_at(fields, "lon"));
        let is_point =
            fields.len() == 2 && coordinates.is_some_and(|(lat, lon)| Point::new(lat, lon).is_ok());
        self.maps += 1;
        self.points += u64::from(is_point);
    }

    fn all(&self) -> u64 {
        self.values() + self.maps
    }

    fn values(&self) -> u64 {
        self.bools + self.integers + self.floats + self.texts
    }

    fn kind(&self) -> Option<FieldType> {
        let values = self.values();
        if self.maps > 0 {
            return (values == 0 && self.points == self.maps).then_some(FieldType::Geo);
        }
        match values {
            0 => None,
            n if n == self.bools => Some(FieldType::Bool),
            n if n == self.integers => Some(FieldType::Integer),
            n if n == self.integers + self.floats => Some(FieldType::Float),
            n if n == self.datetimes => Some(FieldType::Datetime),
            n if n == self.uuids => Some(FieldType::Uuid),
            n if n == self.texts && self.text_bytes / n >= PROSE_BYTES => Some(FieldType::TEXT),
            n if n == self.texts => Some(FieldType::Keyword),
            _ => None,
        }
    }
}

fn number_at(fields: &Payload, name: &str) -> Option<f64> {
    match fields.get(name) {
        Some(Value::Int(integer)) => Some(*integer as f64),
        Some(Value::Float(float)) => Some(*float),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::payload;

    fn types(rows: &[&str]) -> Vec<(String, String)> {
        let mut inference = FieldTypeInference::default();
        for row in rows {
            inference.add(&payload(row));
        }
        inference.types().into_iter().map(|(path, kind)| (path, kind.name())).collect()
    }

    #[test]
    fn inferred_type_fits_all_values() {
        let prose = format!(r#"{{"about": "{}"}}"#, "word ".repeat(40));
        let found = types(&[
            r#"{"i": 1, "f": 1, "b": true, "t": "x", "d": "2026-01-02", "mixed": 1, "null": null}"#,
            r#"{"i": [2, 3], "f": 1.5, "t": "y", "d": "2026-01-02 03:04:05.123456", "mixed": "one"}"#,
            r#"{"n": {"v": 1}, "disks": [{"gb": 10}, {"gb": 20}], "a.b": 1, "both": 1}"#,
            r#"{"both": {"c": "x"}, "t": "2026-01-02T03:04:05Z"}"#,
            &prose,
        ]);
        let expected = [
            ("a.b", "integer"),
            ("about", "text"),
            ("b", "bool"),
            ("both.c", "keyword"),
            ("d", "datetime"),
            ("disks.gb", "integer"),
            ("f", "float"),
            ("i", "integer"),
            ("n.v", "integer"),
            ("t", "keyword"),
        ];
        assert_eq!(found, expected.map(|(path, kind)| (path.to_owned(), kind.to_owned())));
    }

    #[test]
    fn names_with_dots_are_paths() {
        let found = types(&[
            r#"{"http.status_code": 200, "http": {"method": "GET"}, "error": "timeout", "error.type": "io", "a..b": 1}"#,
        ]);
        let expected =
            [("error.type", "keyword"), ("http.method", "keyword"), ("http.status_code", "integer")];
        assert_eq!(found, expected.map(|(path, kind)| (path.to_owned(), kind.to_owned())));
    }

    #[test]
    fn uuids_and_geo_points_are_detected() {
        let found = types(&[
            r#"{"id": "0191D2A4-7B3C-7DEF-8ABC-0123456789AB", "sum": "0191d2a47b3c7def8abc0123456789ab",
                "some": "0191d2a4-7b3c-7def-8abc-0123456789ab", "at": {"lat": 52.5, "lon": 13},
                "far": {"lat": 91, "lon": 0}, "more": {"lat": 1, "lon": 2, "alt": 3},
                "both": [{"lat": 1, "lon": 2}, 7], "list": [13.5, 52.5]}"#,
            r#"{"id": "{0191d2a4-7b3c-7def-8abc-0123456789ab}", "some": "other",
                "at": [{"lat": -90, "lon": 180.0}, {"lat": 0, "lon": 0}]}"#,
        ]);
        let expected = [
            ("at", "geo"),
            ("both.lat", "integer"),
            ("both.lon", "integer"),
            ("far.lat", "integer"),
            ("far.lon", "integer"),
            ("id", "uuid"),
            ("list", "float"),
            ("more.alt", "integer"),
            ("more.lat", "integer"),
            ("more.lon", "integer"),
            ("some", "keyword"),
            ("sum", "keyword"),
        ];
        assert_eq!(found, expected.map(|(path, kind)| (path.to_owned(), kind.to_owned())));
    }

    #[test]
    fn number_of_paths_is_limited() {
        let mut inference = FieldTypeInference::default();
        for i in 0..PATHS_MAX as i64 + 500 {
            inference.add(&Payload::from([(format!("k{i:05}"), i.into())]));
        }
        assert_eq!(inference.paths.len(), PATHS_MAX);
        assert_eq!(inference.types().len(), FIELDS_MAX);
    }
}
