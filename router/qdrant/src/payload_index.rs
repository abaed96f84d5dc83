//! Payload indexes. Flotilla indexes the fields that a collection declares, so an index becomes the
//! declaration of a lenient field. It accepts values of any type. A field has one index: a second one
//! replaces the first one.

use std::collections::BTreeMap;

use flotilla_model::action::Count;
use flotilla_model::filter::{Bounds, Filter};
use flotilla_model::fulltext::QdrantRules;
use flotilla_model::schema::{AnnotationSubject, CollectionSpec, FieldType};
use flotilla_proto::convert::fields_to_wire;
use flotilla_proto::v1;
use flotilla_router::RecordRequest;
use flotilla_router::nodes::read_options::ReadOptions;
use futures::future::try_join_all;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::answer::Answer;
use crate::backend::Backend;
use crate::call::RestCall;
use crate::constraints::PAYLOAD_INDEX;
use crate::failure::Failure;
use crate::json_path::JsonPath;
use crate::maps::{inserted, json_object};
use crate::settings;
use crate::target::TargetCollection;
use crate::text_options::{TextOptions, shown_options};

/// Number of indexes that a description counts at the same time.
const COUNTS_AT_ONCE: usize = 4;
/// In larger collections, the points of an index include those with values of other types. That count reads
/// no values.
const TYPED_COUNT_POINTS_MAX: u64 = 100_000;

/// A new index.
#[derive(Debug, Deserialize)]
struct NewIndex {
    field_name: JsonPath,
    #[serde(alias = "field_type")]
    field_schema: Option<Value>,
}

/// Only the members of text indexes have an effect.
#[derive(Debug, Deserialize)]
struct IndexParameters {
    r#type: IndexType,
    #[serde(flatten)]
    options: TextOptions,
    phrase_matching: Option<bool>,
    scoring: Option<Value>,
    nested: Option<JsonPath>,
    lookup: Option<bool>,
    range: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum IndexType {
    Keyword,
    Integer,
    Float,
    Bool,
    Geo,
    Datetime,
    Text,
    Uuid,
}

pub(crate) async fn create(mut call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let NewIndex { field_name, field_schema } = call.body().await?.parse()?;
    let schema = field_schema
        .ok_or_else(|| Failure::bad_input("Can't auto-detect field type, please specify `field_schema`"))?;
    let path = field_name.without_brackets();
    let (kind, parameters) = parse_schema(schema, &path)?;
    let declared = collection.fields.get(&path);
    // Applications repeat this request at each start. Without options, it must not replace the rules of a
    // plain text field.
    let keeps_rules = kind == FieldType::text(QdrantRules::default())
        && declared.is_some_and(|declared| declared.is_same_type(&FieldType::TEXT));
    if declared.is_none() {
        collection.strict_mode.check_new_index(&collection)?;
    }
    let mut request = collection.update_request();
    let is_new = declared != Some(&kind) && !keeps_rules;
    let written_name = json!(Some(field_name.to_string()).filter(|name| *name != path));
    let subject = AnnotationSubject::Field(&path);
    for (name, value) in [("field_name", written_name), ("field_schema", parameters)] {
        let stored = if is_new { Value::Null } else { settings::get(&collection, subject, name) };
        if value != stored {
            let text = if value.is_null() { String::new() } else { value.to_string() };
            request.annotations.insert(settings::key(subject, name), text);
        }
    }
    if is_new {
        request.drop_fields.extend(declared.map(|_| path.clone()));
        let fields = fields_to_wire(&inserted([(path, kind)]));
        request.add_fields = fields.types;
        request.analyzers = fields.analyzers;
        request.lenient = true;
    }
    if is_new || !request.annotations.is_empty() {
        call.backend.update_collection(request).await?;
    }
    Answer::json(&call.written())
}

/// Removes the index of a field, if it has one.
pub(crate) async fn delete(call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let path = JsonPath::parse(call.path_part(1)).map_err(Failure::bad_input)?.without_brackets();
    if collection.fields.contains_key(&path) {
        let request = v1::UpdateCollectionRequest { drop_fields: vec![path], ..collection.update_request() };
        call.backend.update_collection(request).await?;
    }
    Answer::json(&call.written())
}

/// Returns the member `payload_schema` of a collection with this number of points. Without a backend, each
/// index reports all points.
pub(crate) async fn describe_all(
    backend: Option<&Backend>,
    collection: &TargetCollection,
    points: u64,
) -> Result<BTreeMap<String, Value>, Failure> {
    let mut indexes = BTreeMap::new();
    for fields in Vec::from_iter(&collection.fields).chunks(COUNTS_AT_ONCE) {
        let mut calls = Vec::new();
        if let Some(backend) = backend.filter(|_| points > 0) {
            for (path, kind) in fields {
                // Like the status, the counts need no quorum.
                let mut read = ReadOptions::best_effort();
                read.allows_partial = false;
                let filter = Some(indexed_points((*path).clone(), kind, points).into());
                let request = RecordRequest::new(&collection.name, filter, Count);
                calls.push(backend.count(RecordRequest { read, ..request }));
            }
        }
        let mut counts = try_join_all(calls).await?.into_iter();
        for (path, kind) in fields {
            let name = settings::get(collection, AnnotationSubject::Field(path), "field_name");
            let count = counts.next().map_or(points, |response| response.count);
            indexes.insert(name.as_str().unwrap_or(path).to_owned(), describe(collection, path, kind, count));
        }
    }
    Ok(indexes)
}

/// Returns the condition for the points that an index contains, in a collection with this number of points.
fn indexed_points(field: String, kind: &FieldType, points: u64) -> Filter {
    match kind {
        _ if points > TYPED_COUNT_POINTS_MAX => Filter::Exists(field),
        FieldType::Keyword => Filter::Prefix(field, String::new()),
        FieldType::Integer => {
            Filter::Range(field, Bounds { gte: Some(i64::MIN.into()), ..Default::default() })
        }
        FieldType::Float => Filter::Range(field, Bounds { gte: Some(f64::MIN.into()), ..Default::default() }),
        FieldType::Datetime => {
            Filter::Range(field, Bounds { gte: Some("0001-01-01".into()), ..Default::default() })
        }
        FieldType::Bool => Filter::In(field, vec![false.into(), true.into()]),
        FieldType::Geo => Filter::WithinBox { field, top: 90.0, left: -180.0, bottom: -90.0, right: 180.0 },
        FieldType::Uuid | FieldType::Text(_) => Filter::Exists(field),
    }
}

fn describe(spec: &CollectionSpec, path: &str, kind: &FieldType, points: u64) -> Value {
    let mut parameters = settings::index_parameters(spec, path);
    if let Some(rules) = kind.analyzer().qdrant()
        && (parameters.is_object() || *rules != QdrantRules::default())
    {
        let options = shown_options(rules);
        let all = settings::members(&parameters).chain(settings::members(&options));
        parameters = json_object(all.map(|(name, value)| (name, value.clone())));
    }
    let data_type = if kind.is_text() { "text".to_owned() } else { kind.name() };
    let mut shown = json!({"data_type": data_type, "points": points});
    if parameters.is_object() {
        shown["params"] = parameters;
    }
    shown
}

/// Returns the type of the field with this dotted path, and the parameters to store. They are null if
/// `schema` is only a type.
fn parse_schema(schema: Value, path: &str) -> Result<(FieldType, Value), Failure> {
    let (parameters, mut given) = match schema {
        Value::String(name) => (IndexParameters::deserialize(&json!({"type": name}))?, Value::Null),
        schema => PAYLOAD_INDEX.parse(schema)?,
    };
    if let Value::Object(members) = &mut given {
        members.retain(|name, _| parameters.r#type.has_parameter(name));
    }
    Ok((parameters.field_type(path)?, given))
}

impl IndexType {
    fn has_parameter(self, name: &str) -> bool {
        match name {
            "is_tenant" => matches!(self, IndexType::Keyword | IndexType::Uuid),
            "is_principal" => matches!(self, IndexType::Integer | IndexType::Float | IndexType::Datetime),
            "prefix" => self == IndexType::Keyword,
            "lookup" | "range" => self == IndexType::Integer,
            "lowercase" | "ascii_folding" | "phrase_matching" | "stemmer" => self == IndexType::Text,
            _ => true,
        }
    }
}

impl IndexParameters {
    fn field_type(self, path: &str) -> Result<FieldType, Failure> {
        Ok(match self.r#type {
            IndexType::Keyword => FieldType::Keyword,
            IndexType::Integer if self.lookup == Some(false) && self.range == Some(false) => {
                let reason = "the 'lookup' and 'range' capabilities can't be both disabled";
                return Err(Failure::invalid("field_schema.lookup", reason));
            }
            IndexType::Integer => FieldType::Integer,
            IndexType::Float => FieldType::Float,
            IndexType::Bool => FieldType::Bool,
            IndexType::Geo => FieldType::Geo,
            IndexType::Datetime => FieldType::Datetime,
            IndexType::Uuid => FieldType::Uuid,
            IndexType::Text => FieldType::text(self.text_rules(path)?),
        })
    }

    fn text_rules(self, path: &str) -> Result<QdrantRules, Failure> {
        let nested = self.nested.map(|list| list.without_brackets());
        if let Some(list) = nested.as_ref().filter(|list| !path.starts_with(&format!("{list}."))) {
            return Err(Failure::invalid(
                "nested",
                format!("the list `{list}` does not contain the field `{path}`"),
            ));
        }
        let has_scoring = match self.scoring {
            None => false,
            Some(Value::Bool(has_scoring)) => has_scoring,
            Some(scoring) if scoring["type"] == "bm25" => true,
            Some(_) => return Err(Failure::invalid("scoring", "must be a boolean, or have the type `bm25`")),
        };
        let rules = self.options.into_rules(None);
        let rules = rules.map_err(|violation| Failure::invalid(&violation.field, violation.description))?;
        Ok(QdrantRules {
            has_scoring,
            has_phrase_matching: self.phrase_matching == Some(true),
            nested,
            ..rules
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field_type(schema: &Value) -> Result<FieldType, Failure> {
        Ok(parse_schema(schema.clone(), "offers.title")?.0)
    }

    #[test]
    fn indexes_have_the_type_of_a_field() {
        for (schema, expected) in [
            (json!("keyword"), FieldType::Keyword),
            (json!({"type": "integer", "lookup": true, "range": false}), FieldType::Integer),
            (json!("text"), FieldType::text(QdrantRules::default())),
            (
                json!({"type": "text", "scoring": false, "lowercase": true}),
                FieldType::text(QdrantRules::default()),
            ),
        ] {
            assert_eq!(field_type(&schema), Ok(expected));
        }
    }

    #[test]
    fn text_options_are_reported_as_given() {
        let schema = json!({
            "type": "text", "tokenizer": "prefix", "lowercase": false, "ascii_folding": true, "phrase_matching": true,
            "stopwords": {"languages": ["french"], "custom": ["Inc"]}, "min_token_len": 2, "max_token_len": 9,
            "stemmer": {"type": "snowball", "language": "tamil"}, "scoring": {"type": "bm25"}, "nested": "offers",
        });
        assert_eq!(shown_options(field_type(&schema).unwrap().analyzer().qdrant().unwrap()), schema);
    }

    #[test]
    fn invalid_indexes_are_rejected_with_the_reason() {
        for (schema, code, reason) in [
            (json!("number"), 400, "number"),
            (json!({"type": "text", "tokenizer": "ngram"}), 400, "ngram"),
            (json!({"type": "text", "stopwords": "latin"}), 422, "latin"),
            (json!({"type": "text", "min_token_len": 3, "max_token_len": 2}), 422, "min_token_len"),
            (json!({"type": "text", "scoring": {"type": "tfidf"}}), 422, "scoring"),
            (json!({"type": "text", "nested": "offer"}), 422, "nested"),
        ] {
            let failure = field_type(&schema).unwrap_err();
            assert!(failure.code == code && failure.text.contains(reason), "{failure:?}");
        }
    }
}
