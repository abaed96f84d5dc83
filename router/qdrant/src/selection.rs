//! The parts of points that a response contains: `with_payload` and `with_vector`.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use flotilla_meter as meter;
use flotilla_model::filter::Scalar;
use flotilla_model::limits::PROJECTION_MAX;
use flotilla_model::record::{Record, Value, Vector, visit_values};
use flotilla_model::schema::{CollectionSpec, Datatype, Distance, FieldType, datetime_text_micros};
use flotilla_port::budget::RequestAccount;
use flotilla_proto::convert::record_from_encoded;
use flotilla_proto::passed;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, SeqAccess};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Serialize, Serializer};
use tonic::Status;

use crate::failure::Failure;
use crate::filter::OneOrMany;
use crate::ids::ShownId;
use crate::json_path::{JsonPath, keep_only};
use crate::maps::inserted;
use crate::metered::read_elements;
use crate::names::{shown_vector, stored_vector};
use crate::payload::{ShownPayload, ShownValue};
use crate::settings;
use crate::vectors::ShownVectors;
use crate::visitor::impl_deserialize;

/// A component of a vector usually takes this number of bytes more in JSON than in a record.
const NUMBER_TEXT_BYTES: usize = 8;

/// The requested part of the payload.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum WithPayload {
    All(bool),
    Include(Vec<JsonPath>),
    Exclude(Vec<JsonPath>),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PathSelector {
    include: Option<OneOrMany<JsonPath>>,
    exclude: Option<OneOrMany<JsonPath>>,
}

impl_deserialize! {
    WithPayload by deserialize_any, "a boolean, a list of paths, or an object with `include` or `exclude`";

    fn visit_bool<E: Error>(self, all: bool) -> Result<WithPayload, E> {
        Ok(WithPayload::All(all))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<WithPayload, A::Error> {
        read_elements(list).map(WithPayload::Include)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<WithPayload, A::Error> {
        match PathSelector::deserialize(MapAccessDeserializer::new(map))? {
            PathSelector { include: Some(OneOrMany(include)), exclude: None } => {
                Ok(WithPayload::Include(include))
            }
            PathSelector { include: None, exclude: Some(OneOrMany(exclude)) } => {
                Ok(WithPayload::Exclude(exclude))
            }
            _ => Err(A::Error::custom("`with_payload` needs either `include` or `exclude`")),
        }
    }
}

/// The requested vectors.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum WithVectors {
    All(bool),
    Named(Vec<String>),
}

impl_deserialize! {
    WithVectors by deserialize_any, "a boolean or a list of vector names";

    fn visit_bool<E: Error>(self, all: bool) -> Result<WithVectors, E> {
        Ok(WithVectors::All(all))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<WithVectors, A::Error> {
        read_elements(list).map(WithVectors::Named)
    }
}

/// The requested parts of points.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Selection {
    payload: WithPayload,
    vectors: WithVectors,
    pub(crate) order: Option<OrderField>,
    /// The stored names of the vectors that a response contains with the length 1.
    unit_vectors: Vec<String>,
}

/// The field that determines the order of the points.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct OrderField {
    /// Dotted path.
    pub(crate) path: String,
    pub(crate) is_descending: bool,
    /// Whether the field is declared as `datetime`. Otherwise, Flotilla sorts its texts by their bytes.
    pub(crate) has_datetimes: bool,
    /// The first value that counts; `None`: all values count.
    pub(crate) start: Option<Value>,
}

impl Selection {
    /// `is_payload_default`: whether a request without `with_payload` returns the payload.
    pub(crate) fn new(
        payload: Option<WithPayload>,
        vectors: Option<WithVectors>,
        is_payload_default: bool,
    ) -> Selection {
        Selection {
            payload: payload.unwrap_or(WithPayload::All(is_payload_default)),
            vectors: vectors.unwrap_or(WithVectors::All(false)),
            order: None,
            unit_vectors: Vec::new(),
        }
    }

    /// Applies the selection to the vectors of a collection. Rejects unknown names.
    pub(crate) fn in_collection(mut self, spec: &CollectionSpec) -> Result<Selection, Failure> {
        if let WithVectors::Named(names) = &self.vectors
            && let Some(name) = names.iter().find(|name| !spec.vectors.contains_key(&*stored_vector(name)))
        {
            return Err(Failure::no_vector(name));
        }
        if self.needs_vectors() {
            // Qdrant does not scale `uint8` vectors, which are also stored as 16-bit floats.
            let scaled = spec.vectors.iter().filter(|(name, vector)| {
                vector.distance == Distance::Cosine
                    && (vector.form.datatype() == Datatype::F32
                        || settings::datatype(spec, name) == "float16")
            });
            self.unit_vectors = scaled.map(|(name, _)| name.clone()).collect();
        }
        Ok(self)
    }

    /// Adds the value of this field to each point.
    pub(crate) fn ordered_by(self, field: OrderField) -> Selection {
        Selection { order: Some(field), ..self }
    }

    /// Whether the request to Flotilla needs the vectors.
    pub(crate) fn needs_vectors(&self) -> bool {
        match &self.vectors {
            WithVectors::All(all) => *all,
            WithVectors::Named(names) => !names.is_empty(),
        }
    }

    /// Returns the members `with_payload` and `fields` of the request to Flotilla.
    ///
    /// # Errors
    /// The selection has too many paths or names, or a path that is not supported.
    pub(crate) fn payload_request(&self) -> Result<(bool, Vec<String>), Failure> {
        if let WithPayload::Include(paths) | WithPayload::Exclude(paths) = &self.payload {
            check_count("with_payload", paths.len())?;
        }
        if let WithVectors::Named(names) = &self.vectors {
            check_count("with_vector", names.len())?;
        }
        if let WithPayload::Include(paths) = &self.payload
            && let Some(path) = paths.iter().find(|path| path.dotted().is_none())
        {
            return Err(Failure::bad_input(format!(
                "with_payload: `{path}` selects one element of a list, which is not supported"
            )));
        }
        match &self.payload {
            _ if self.order.is_some() => Ok((true, Vec::new())),
            WithPayload::All(all) => Ok((*all, Vec::new())),
            WithPayload::Exclude(_) => Ok((true, Vec::new())),
            WithPayload::Include(paths) => {
                Ok((false, paths.iter().map(|path| path.first_field().to_owned()).collect()))
            }
        }
    }

    /// Returns the point of a hit, with its score.
    pub(crate) fn hit(&self, hit: &passed::Hit) -> Result<ShownPoint<'_>, Failure> {
        Ok(ShownPoint { score: Some(hit.score), ..self.point(&hit.record)? })
    }

    /// Returns the point for the response, with the requested parts.
    pub(crate) fn point(&self, encoded: &[u8]) -> Result<ShownPoint<'_>, Failure> {
        meter::charge(200 + 4 * encoded.len());
        let mut record = record_from_encoded(|| "record".to_owned(), encoded).map_err(Failure::internal)?;
        // For Qdrant, a vector with passages is a dense one.
        for vector in record.vectors.values_mut() {
            *vector = std::mem::replace(vector, Vector::Dense(Vec::new())).pooled();
        }
        // The response contains the point as text, and outlives the record.
        let numbers: usize = record.vectors.values().map(Vector::value_count).sum();
        RequestAccount::reserve_for_response(encoded.len() + NUMBER_TEXT_BYTES * numbers)
            .map_err(Status::from)?;
        for name in &self.unit_vectors {
            match record.vectors.get_mut(name) {
                Some(Vector::Dense(values)) => scale_to_unit_length(values),
                Some(Vector::Multi(rows)) => rows.iter_mut().for_each(|row| scale_to_unit_length(row)),
                Some(Vector::Sparse(_) | Vector::Passages(_)) | None => {}
            }
        }
        let values = self.order.as_ref().map_or(Ok(Vec::new()), |field| field.values_of(&record))?;
        let order_value = values.into_iter().next().and_then(OrderValue::of);
        match &self.payload {
            WithPayload::Exclude(paths) => {
                paths.iter().for_each(|path| path.remove_from(&mut record.payload))
            }
            WithPayload::Include(paths) => keep_only(&mut record.payload, paths),
            WithPayload::All(true) => {}
            // An order needs the payload, even if the response does not show it.
            WithPayload::All(false) => record.payload.clear(),
        }
        Ok(ShownPoint { record, selection: self, score: None, order_value })
    }
}

/// Keeps a vector that already has the length 1 up to rounding, so that copies of a point are equal.
fn scale_to_unit_length(values: &mut [f32]) {
    let length = values.iter().map(|value| f64::from(*value).powi(2)).sum::<f64>().sqrt();
    if length > 0.0 && (length - 1.0).abs() > 5e-7 {
        values.iter_mut().for_each(|value| *value = (f64::from(*value) / length) as f32);
    }
}

/// Checks the number of paths or names in a member of the request. Each point of the response is compared
/// with all of them.
fn check_count(member: &str, count: usize) -> Result<(), Failure> {
    match count {
        0..=PROJECTION_MAX => Ok(()),
        _ => Err(Failure::bad_input(format!("{member}: at most {PROJECTION_MAX} elements are supported"))),
    }
}

impl OrderField {
    /// Returns the distinct values of the record in this order, from the start on.
    pub(crate) fn values_of(&self, record: &Record) -> Result<Vec<Scalar>, Failure> {
        let path: Vec<String> = self.path.split('.').map(str::to_owned).collect();
        let kind = self.has_datetimes.then_some(&FieldType::Datetime);
        let start = self.start.as_ref().and_then(|start| Scalar::of(start, kind));
        let mut values = Vec::new();
        let lacks_index = visit_values(&record.payload, &path, &mut |value| match Scalar::of(value, kind) {
            Some(Scalar::Text(text)) => datetime_text_micros(&text).is_some(),
            None | Some(Scalar::Bool(_)) => false,
            Some(value) => {
                if start.as_ref().is_none_or(|start| self.compare(&value, start).is_ge()) {
                    values.push(value);
                }
                false
            }
        });
        if lacks_index {
            return Err(self.missing_index());
        }
        values.sort_by(|value, other| self.compare(value, other));
        values.dedup_by(|value, other| value.order(other).is_eq());
        Ok(values)
    }

    pub(crate) fn compare(&self, value: &Scalar, other: &Scalar) -> Ordering {
        meter::charge(5);
        if self.is_descending { other.order(value) } else { value.order(other) }
    }

    /// Returns the failure for datetimes in a field that is not declared as `datetime`.
    pub(crate) fn missing_index(&self) -> Failure {
        Failure::bad_input(format!(
            "`order_by` needs a payload index with the type `datetime` for `{}`",
            self.path
        ))
    }
}

/// The best points with the same value, in a response.
#[derive(Serialize)]
pub(crate) struct ShownGroup<'a> {
    pub(crate) id: ShownValue<'a>,
    pub(crate) hits: Vec<ShownPoint<'a>>,
    /// The point of another collection that has the value as its id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lookup: Option<ShownPoint<'a>>,
}

/// A point in a response.
pub(crate) struct ShownPoint<'a> {
    record: Record,
    selection: &'a Selection,
    /// Only in results of a query.
    pub(crate) score: Option<f32>,
    pub(crate) order_value: Option<OrderValue>,
}

impl ShownPoint<'_> {
    /// Returns the record with only the requested parts. Its vectors have their names in Qdrant; `None`: they
    /// were not requested.
    pub(crate) fn into_parts(mut self) -> (Record, Option<BTreeMap<String, Vector>>) {
        let vectors = std::mem::take(&mut self.record.vectors)
            .into_iter()
            .map(|(stored, vector)| (shown_vector(&stored).into_owned(), vector));
        let selected = vectors.filter(|(name, _)| match &self.selection.vectors {
            WithVectors::All(all) => *all,
            WithVectors::Named(names) => names.contains(name),
        });
        let vectors = inserted(selected);
        (self.record, self.selection.needs_vectors().then_some(vectors))
    }
}

/// A number by which points are sorted, or a datetime in microseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub(crate) enum OrderValue {
    Integer(i128),
    Float(f64),
}

impl OrderValue {
    pub(crate) fn of(value: Scalar) -> Option<OrderValue> {
        match value {
            Scalar::Int(integer) => Some(OrderValue::Integer(integer)),
            Scalar::Time(micros) => Some(OrderValue::Integer(micros.into())),
            Scalar::Float(float) => Some(OrderValue::Float(float)),
            Scalar::Bool(_) | Scalar::Text(_) => None,
        }
    }
}

impl Serialize for ShownPoint<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Record { key, vectors, payload, version, .. } = &self.record;
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("id", &ShownId(key))?;
        if let Some(score) = self.score {
            map.serialize_entry("version", version)?;
            map.serialize_entry("score", &score)?;
        }
        if self.selection.payload != WithPayload::All(false) {
            map.serialize_entry("payload", &ShownPayload(payload))?;
        }
        let names = match &self.selection.vectors {
            WithVectors::All(_) => None,
            WithVectors::Named(names) => Some(names.as_slice()),
        };
        if self.selection.needs_vectors() {
            map.serialize_entry("vector", &ShownVectors { vectors, names })?;
        }
        if let Some(value) = &self.order_value {
            map.serialize_entry("order_value", value)?;
        }
        map.end()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::record::Payload;
    use flotilla_proto::convert::record_to_encoded;
    use serde_json::json;

    use super::*;

    fn selection(json: serde_json::Value) -> Result<Selection, String> {
        let part = |name: &str| json.get(name).cloned();
        let payload = part("with_payload").map(serde_json::from_value).transpose();
        let vectors = part("with_vector").map(serde_json::from_value).transpose();
        Ok(Selection::new(
            payload.map_err(|error| error.to_string())?,
            vectors.map_err(|error| error.to_string())?,
            true,
        ))
    }

    #[test]
    fn points_contain_the_requested_parts() {
        let nested = Value::Map(Payload::from([("x".to_owned(), 1.into()), ("y".to_owned(), 2.into())]));
        let record = Record::new(7).vector("default", vec![0.5]).vector("s", vec![(3, 1.0)]);
        let mut record = record.field("a", "b").field("o", Value::Null);
        record.payload.insert("o".to_owned(), nested);
        record.version = 9;
        let encoded = record_to_encoded(&record);
        let payload = json!({"a": "b", "o": {"x": 1, "y": 2}});
        let sparse = json!({"indices": [3], "values": [1.0]});
        for (request, expected) in [
            (json!({}), json!({"id": 7, "payload": payload})),
            (json!({"with_payload": false}), json!({"id": 7})),
            (json!({"with_payload": ["o.z", "a.z"]}), json!({"id": 7, "payload": {"a": "b", "o": {}}})),
            (
                json!({"with_payload": {"exclude": ["o.x", "a"]}}),
                json!({"id": 7, "payload": {"o": {"y": 2}}}),
            ),
            (json!({"with_payload": false, "with_vector": ["s"]}), json!({"id": 7, "vector": {"s": sparse}})),
            (
                json!({"with_payload": false, "with_vector": true}),
                json!({"id": 7, "vector": {"": [0.5], "s": sparse}}),
            ),
        ] {
            let selection = selection(request.clone()).unwrap();
            let mut point = selection.point(&encoded).unwrap();
            assert_eq!(serde_json::to_value(&point).unwrap(), expected, "{request}");
            point.score = Some(0.25);
            let scored = serde_json::to_value(&point).unwrap();
            assert_eq!((&scored["version"], &scored["score"]), (&json!(9), &json!(0.25)));
        }
    }

    #[test]
    fn ordered_points_contain_the_value_of_the_order() {
        let values = Value::List(vec![3.into(), 1.5.into()]);
        let encoded = record_to_encoded(&Record::new(7).field("n", values).field("a", "b"));
        for (is_descending, value) in [(false, json!(1.5)), (true, json!(3))] {
            let order = OrderField { path: "n".to_owned(), is_descending, has_datetimes: false, start: None };
            let selection = selection(json!({"with_payload": ["a"]})).unwrap().ordered_by(order);
            assert_eq!(selection.payload_request(), Ok((true, vec![])));
            let shown = serde_json::to_value(selection.point(&encoded).unwrap()).unwrap();
            assert_eq!(shown, json!({"id": 7, "payload": {"a": "b"}, "order_value": value}));
        }
    }

    #[test]
    fn included_paths_become_fields_of_the_request() {
        let request = |json| selection(json).unwrap().payload_request();
        assert_eq!(
            request(json!({"with_payload": ["a", "l[].x"]})),
            Ok((false, vec!["a".into(), "l".into()]))
        );
        assert_eq!(request(json!({"with_payload": {"include": []}})), Ok((false, vec![])));
        assert_eq!(request(json!({"with_payload": {"exclude": ["a"]}})), Ok((true, vec![])));
        assert!(request(json!({"with_payload": ["l[0]"]})).is_err());
        for (count, is_valid) in [(PROJECTION_MAX, true), (PROJECTION_MAX + 1, false)] {
            let names = vec!["a"; count];
            for json in [
                json!({"with_payload": names}),
                json!({"with_payload": {"exclude": names}}),
                json!({"with_vector": names}),
            ] {
                assert_eq!(request(json.clone()).is_ok(), is_valid, "{json}");
            }
        }
        for invalid in [json!({}), json!({"include": [], "exclude": []}), json!({"includes": []}), json!("a")]
        {
            assert!(selection(json!({"with_payload": invalid})).is_err());
        }
    }
}
