//! Vectors in JSON: a list of numbers, a list of such lists, or an object with `indices` and `values`. In a
//! request, also a text with its model. A point has one vector, or an object with vectors by name.

use std::collections::BTreeMap;
use std::fmt;

use flotilla_meter as meter;
use flotilla_model::limits::{MULTI_VALUES_MAX, PAYLOAD_BYTES_MAX};
use flotilla_model::parse_memory::take_memory;
use flotilla_model::record::Vector;
use flotilla_port::decoded_size::map_entry_bytes;
use flotilla_proto::v1;
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::bm25_model::{Bm25Model, TextRole, is_bm25};
use crate::failure::INVALID_BODY;
use crate::maps::inserted;
use crate::names::shown_vector;
use crate::visitor::impl_deserialize;

const EXPECTED_VECTOR: &str =
    "a vector: a list of numbers, a list of such lists, or an object with indices and values";

/// A text for one of the operator's models.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Document {
    pub(crate) text: String,
    pub(crate) model: String,
}

/// A vector in a request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum VectorJson {
    Vector(Vector),
    Document(Box<Document>),
}

impl VectorJson {
    /// Computes the vector of the model `Qdrant/bm25`. Other models run after the whole request is read.
    ///
    /// # Errors
    /// A description for the client. It contains no value of an unknown option, which can be a key.
    pub(crate) fn of_document(
        document: Document,
        options: Bm25Model,
        role: TextRole,
    ) -> Result<VectorJson, String> {
        let Document { text, model } = &document;
        if is_bm25(model) {
            return options.embed(text, role).map(VectorJson::Vector);
        }
        if let Some(name) = options.others.keys().next() {
            return Err(format!(
                "options.{name:.64}: is not allowed; only the operator configures the keys, addresses and settings of models"
            ));
        }
        if text.trim().is_empty() {
            return Err("text: is blank, but a model needs a text".to_owned());
        }
        if text.len() > PAYLOAD_BYTES_MAX {
            return Err(format!("text: {} bytes, the limit is {PAYLOAD_BYTES_MAX}", text.len()));
        }
        Ok(VectorJson::Document(Box::new(document)))
    }
}

impl<'de> Deserialize<'de> for VectorJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<VectorJson, D::Error> {
        VectorOrText::deserialize(deserializer)?.into_vector()
    }
}

/// The member `text` or `model` of a point's vectors: a vector with this name, or a part of a document.
enum VectorOrText {
    Vector(VectorJson),
    Text(String),
}

impl VectorOrText {
    fn into_vector<E: Error>(self) -> Result<VectorJson, E> {
        match self {
            VectorOrText::Vector(vector) => Ok(vector),
            VectorOrText::Text(_) => Err(E::invalid_type(Unexpected::Other("string"), &EXPECTED_VECTOR)),
        }
    }
}

impl_deserialize! {
    VectorOrText by deserialize_any, EXPECTED_VECTOR;

    fn visit_str<E: Error>(self, text: &str) -> Result<VectorOrText, E> {
        Ok(VectorOrText::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<VectorOrText, A::Error> {
        read_list(list).map(VectorJson::Vector).map(VectorOrText::Vector)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<VectorOrText, A::Error> {
        read_object(map).map(VectorOrText::Vector)
    }
}

/// Number of values of a dense vector that are read before they are copied to it.
const BLOCK_VALUES: usize = 256;

/// Reads a dense vector or a multivector.
pub(crate) fn read_list<'de, A: SeqAccess<'de>>(mut list: A) -> Result<Vector, A::Error> {
    match list.next_element::<FirstElement>()? {
        None => Ok(Vector::Dense(Vec::new())),
        Some(FirstElement::Number(first)) => {
            // The length is unknown. Blocks avoid the many allocations of a list that grows from one element.
            let mut values = Vec::new();
            let mut block = [first; BLOCK_VALUES];
            let mut len = 1;
            while let Some(value) = list.next_element()? {
                if len >= BLOCK_VALUES {
                    values.extend_from_slice(&block);
                    check_count::<A::Error>(values.len() + 1)?;
                    len = 0;
                }
                block[len] = value;
                len += 1;
            }
            values.extend_from_slice(&block[..len]);
            check_count::<A::Error>(values.len())?;
            Ok(Vector::Dense(values))
        }
        Some(FirstElement::List(first)) => {
            let mut count = first.len();
            let mut members = vec![first];
            while let Some(member) = list.next_element::<Vec<f32>>()? {
                // Empty members also take memory.
                count += member.len().max(1);
                check_count::<A::Error>(count)?;
                members.push(member);
            }
            Ok(Vector::Multi(members))
        }
    }
}

fn check_count<E: Error>(count: usize) -> Result<(), E> {
    match count {
        0..=MULTI_VALUES_MAX => Ok(()),
        _ => Err(E::custom(format!("a vector has more than {MULTI_VALUES_MAX} numbers"))),
    }
}

/// The first element of a list, which shows whether the list is a multivector.
enum FirstElement {
    Number(f32),
    List(Vec<f32>),
}

impl_deserialize! {
    FirstElement by deserialize_any, "a number or a list of numbers";

    fn visit_f64<E: Error>(self, number: f64) -> Result<FirstElement, E> {
        Ok(FirstElement::Number(number as f32))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<FirstElement, E> {
        Ok(FirstElement::Number(number as f32))
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<FirstElement, E> {
        Ok(FirstElement::Number(number as f32))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<FirstElement, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(list)).map(FirstElement::List)
    }
}

/// A sparse vector, or data from which a model computes a vector.
#[derive(Deserialize)]
struct SparseJson {
    indices: Option<Vec<u32>>,
    values: Option<Vec<f32>>,
    text: Option<String>,
    model: Option<String>,
    options: Option<Bm25Model>,
    image: Option<IgnoredAny>,
    object: Option<IgnoredAny>,
}

/// Reads a document, or a sparse vector with indices in any order.
fn read_object<'de, A: MapAccess<'de>>(map: A) -> Result<VectorJson, A::Error> {
    let vector = match SparseJson::deserialize(MapAccessDeserializer::new(map))? {
        SparseJson { indices: Some(indices), values: Some(values), .. } => {
            sparse_vector(indices, values).map(VectorJson::Vector)
        }
        SparseJson { text: Some(text), model: Some(model), options, .. } => {
            VectorJson::of_document(Document { text, model }, options.unwrap_or_default(), TextRole::Point)
        }
        SparseJson { text: None, image: None, object: None, .. } => {
            Err("a sparse vector has the members `indices` and `values`".to_owned())
        }
        _ => Err("the server does not compute embeddings, except of a `text` with a `model`: send vectors"
            .to_owned()),
    };
    vector.map_err(A::Error::custom)
}

/// Creates a sparse vector.
///
/// # Errors
/// The text of the validation error, if the lists have different lengths or an index occurs twice.
pub(crate) fn sparse_vector(indices: Vec<u32>, values: Vec<f32>) -> Result<Vector, String> {
    if indices.len() != values.len() {
        return Err(format!(
            "{INVALID_BODY}[values: Validation error: must be the same length as indices [{{}}]]"
        ));
    }
    let mut pairs: Vec<(u32, f32)> = indices.into_iter().zip(values).collect();
    pairs.sort_unstable_by(|a, b| {
        meter::charge(2);
        a.0.cmp(&b.0)
    });
    if pairs.windows(2).any(|pair| pair[0].0 == pair[1].0) {
        return Err(format!("{INVALID_BODY}[indices: Validation error: must be unique [{{}}]]"));
    }
    Ok(Vector::Sparse(pairs))
}

/// The vectors of a point in a request, by name. The vector without a name has an empty one.
#[derive(Debug, Default)]
pub(crate) struct VectorInputs(pub(crate) BTreeMap<String, VectorJson>);

impl<'de> Deserialize<'de> for VectorInputs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<VectorInputs, D::Error> {
        struct VectorsVisitor;
        impl<'de> Visitor<'de> for VectorsVisitor {
            type Value = VectorInputs;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a vector, or an object with vectors by name")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<VectorInputs, A::Error> {
                Ok(VectorInputs(inserted([(String::new(), VectorJson::Vector(read_list(list)?))])))
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<VectorInputs, A::Error> {
                read_named(map).map(VectorInputs)
            }
        }
        // A change of vectors keeps such a map for each point.
        take_memory(map_entry_bytes(1, size_of::<(String, v1::Vector)>()));
        deserializer.deserialize_any(VectorsVisitor)
    }
}

/// Reads vectors by name, or a document for the vector without a name.
fn read_named<'de, A: MapAccess<'de>>(mut map: A) -> Result<BTreeMap<String, VectorJson>, A::Error> {
    let mut vectors = BTreeMap::new();
    let mut text = None;
    let mut model = None;
    let mut options: Option<serde_json::Value> = None;
    while let Some(name) = map.next_key::<String>()? {
        // Only the other members show whether this is the name of a vector.
        if name == "options" {
            options = map.next_value()?;
            continue;
        }
        match map.next_value()? {
            VectorOrText::Text(value) if name == "text" => text = Some(value),
            VectorOrText::Text(value) if name == "model" => model = Some(value),
            value => drop(vectors.insert(name, value.into_vector()?)),
        }
    }
    match (text, model) {
        (None, None) => {
            let vector = options.map(VectorJson::deserialize).transpose().map_err(A::Error::custom)?;
            vectors.extend(vector.map(|vector| ("options".to_owned(), vector)));
        }
        (Some(text), Some(model)) if vectors.is_empty() => {
            let options = options.map(Bm25Model::deserialize).transpose().map_err(A::Error::custom)?;
            let vector = VectorJson::of_document(
                Document { text, model },
                options.unwrap_or_default(),
                TextRole::Point,
            );
            vectors.insert(String::new(), vector.map_err(A::Error::custom)?);
        }
        _ => return Err(A::Error::custom("a document has the members `text` and `model`, and no vectors")),
    }
    Ok(vectors)
}

/// A vector in a response.
struct ShownVector<'a>(&'a Vector);

impl Serialize for ShownVector<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Vector::Dense(values) => values.serialize(serializer),
            Vector::Passages(_) => ShownVector(&self.0.clone().pooled()).serialize(serializer),
            Vector::Multi(members) => members.serialize(serializer),
            Vector::Sparse(pairs) => {
                let (indices, values): (Vec<u32>, Vec<f32>) = pairs.iter().copied().unzip();
                let mut map = serializer.serialize_map(Some(2))?;
                map.serialize_entry("indices", &indices)?;
                map.serialize_entry("values", &values)?;
                map.end()
            }
        }
    }
}

/// The vectors of a point in a response: a single vector if it is the one without a name, or else an object
/// with all vectors. A sparse vector is itself an object, which clients would take for vectors by name, so it
/// is never alone.
pub(crate) struct ShownVectors<'a> {
    /// The vectors by their stored names.
    pub(crate) vectors: &'a BTreeMap<String, Vector>,
    /// The names to return; `None`: all.
    pub(crate) names: Option<&'a [String]>,
}

impl Serialize for ShownVectors<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let named = self.vectors.iter().map(|(stored, vector)| (shown_vector(stored), ShownVector(vector)));
        let is_selected =
            |name: &str| self.names.is_none_or(|names| names.iter().any(|selected| selected == name));
        let selected: Vec<_> = named.filter(|(name, _)| is_selected(name)).collect();
        match selected.as_slice() {
            [(name, vector)] if name.is_empty() && !matches!(vector.0, Vector::Sparse(_)) => {
                vector.serialize(serializer)
            }
            selected => serializer.collect_map(selected.iter().map(|(name, vector)| (name, vector))),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn vectors(json: &str) -> Result<BTreeMap<String, VectorJson>, String> {
        serde_json::from_str::<VectorInputs>(json).map(|vectors| vectors.0).map_err(|error| error.to_string())
    }

    #[test]
    fn all_kinds_of_vectors_are_read() {
        let one =
            |name: &str, vector: Vector| Ok(BTreeMap::from([(name.to_owned(), VectorJson::Vector(vector))]));
        for (json, expected) in [
            ("[1, -2.5, 3]", one("", vec![1.0, -2.5, 3.0].into())),
            ("[]", one("", Vector::Dense(vec![]))),
            ("[[1, 2], [3.0, 4]]", one("", vec![vec![1.0, 2.0], vec![3.0, 4.0]].into())),
            (r#"{"text": [1]}"#, one("text", vec![1.0].into())),
            (r#"{"options": [1]}"#, one("options", vec![1.0].into())),
            ("{}", Ok(BTreeMap::new())),
            ("{\"\": [1.0]}", one("", vec![1.0].into())),
            (
                "{\"s\": {\"indices\": [66, 12], \"values\": [0.5, 1]}}",
                one("s", vec![(12, 1.0), (66, 0.5)].into()),
            ),
            ("{\"s\": {\"values\": [], \"indices\": []}}", one("s", Vector::Sparse(vec![]))),
        ] {
            assert_eq!(vectors(json), expected, "{json}");
        }
    }

    #[test]
    fn invalid_vectors_are_rejected() {
        let long = format!("[{}0]", "0,".repeat(MULTI_VALUES_MAX));
        for (json, expected) in [
            ("[1, null]", "expected f32"),
            ("[1, [2]]", "expected f32"),
            ("[[1], 2]", "expected a sequence"),
            ("\"a\"", "expected a vector"),
            ("{\"a\": {\"indices\": [1, 1], \"values\": [1, 2]}}", "Validation error in JSON body: [indices"),
            ("{\"a\": {\"indices\": [1, 2], \"values\": [1]}}", "Validation error in JSON body: [values"),
            ("{\"a\": {\"indices\": [-1], \"values\": [1]}}", "expected u32"),
            ("{\"a\": {\"indices\": [1]}}", "`values`"),
            ("{\"a\": {\"image\": \"fox\", \"model\": \"m\"}}", "does not compute embeddings"),
            (r#"{"text": "fox"}"#, "`text` and `model`"),
            (r#"{"options": {"url": "u"}, "text": "fox", "model": "m"}"#, "options.url: is not allowed"),
            (long.as_str(), "more than 262144 numbers"),
        ] {
            let error = vectors(json).unwrap_err();
            assert!(error.contains(expected), "{json:.60}: {error}");
        }
    }

    #[test]
    fn largest_multivector_is_read() {
        let members = vec![vec![0.0; MULTI_VALUES_MAX / 4]; 4];
        let json = serde_json::to_string(&members).unwrap();
        assert!(vectors(&json).unwrap()[""] == VectorJson::Vector(members.into()));
    }

    #[test]
    fn only_an_unnamed_vector_is_shown_without_a_name() {
        let stored = BTreeMap::from([
            ("default".to_owned(), Vector::from(vec![1.0, 0.5])),
            ("bm25".to_owned(), Vector::from(vec![(3, 1.0)])),
        ]);
        let shown = |vectors: &BTreeMap<String, Vector>, names: Option<&[String]>| {
            serde_json::to_value(ShownVectors { vectors, names }).unwrap()
        };
        let sparse = json!({"indices": [3], "values": [1.0]});
        assert_eq!(shown(&stored, None), json!({"": [1.0, 0.5], "bm25": sparse}));
        assert_eq!(shown(&stored, Some(&[String::new()])), json!([1.0, 0.5]));
        assert_eq!(shown(&stored, Some(&["bm25".to_owned()])), json!({"bm25": sparse}));
        assert_eq!(shown(&BTreeMap::new(), None), json!({}));
        let unnamed = BTreeMap::from([("default".to_owned(), Vector::from(vec![(3, 1.0)]))]);
        assert_eq!(shown(&unnamed, None), json!({"": sparse}));
    }
}
