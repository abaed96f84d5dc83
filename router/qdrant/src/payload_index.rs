//! Payload indexes. Flotilla indexes the fields that a collection declares, so an index becomes the declaration of a lenient field. It
//! accepts values of any type. A field has one index: a second one replaces the first one.

use std::collections::BTreeMap;

use flotilla_model::fulltext::QdrantRules;
use flotilla_model::schema::FieldType;
use flotilla_proto::convert::fields_to_wire;
use flotilla_proto::v1;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::answer::Answer;
use crate::call::RestCall;
use crate::failure::Failure;
use crate::json_path::JsonPath;
use crate::text_options::TextOptions;
use crate::text_or_object::TextOrObject;

/// A new index.
#[derive(Debug, Deserialize)]
struct NewIndex {
    field_name: JsonPath,
    #[serde(alias = "field_type")]
    field_schema: Option<IndexSchema>,
}

/// The type of an index, alone or with parameters.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
struct IndexSchema(TextOrObject<IndexParameters>);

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
    let NewIndex { field_name, field_schema } = call.json().await?;
    let schema = field_schema
        .ok_or_else(|| Failure::bad_input("Can't auto-detect field type, please specify `field_schema`"))?;
    let (path, _) = field_name.with_elements(None);
    let kind = schema.field_type(&path)?;
    let declared = collection.fields.get(&path);
    // Applications repeat this request at each start. Without options, it must not replace the rules of a plain text field.
    let keeps_rules = kind == FieldType::text(QdrantRules::default())
        && declared.is_some_and(|declared| declared.is_same_type(&FieldType::TEXT));
    if declared != Some(&kind) && !keeps_rules {
        let drop_fields = declared.map(|_| path.clone()).into_iter().collect();
        let fields = fields_to_wire(&BTreeMap::from([(path, kind)]));
        let name = collection.name;
        let request = v1::UpdateCollectionRequest {
            name,
            add_fields: fields.types,
            analyzers: fields.analyzers,
            lenient: true,
            drop_fields,
            ..Default::default()
        };
        call.backend.update_collection(request).await?;
    }
    Answer::json(&call.written())
}

/// Removes the index of a field, if it has one.
pub(crate) async fn delete(call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let (path, _) = JsonPath::parse(call.path_part(1)).map_err(Failure::bad_input)?.with_elements(None);
    if collection.fields.contains_key(&path) {
        let request = v1::UpdateCollectionRequest {
            name: collection.name,
            drop_fields: vec![path],
            ..Default::default()
        };
        call.backend.update_collection(request).await?;
    }
    Answer::json(&call.written())
}

impl IndexSchema {
    /// `path` is the dotted path of the field.
    fn field_type(self, path: &str) -> Result<FieldType, Failure> {
        let parameters = match self.0 {
            TextOrObject::Text(name) => IndexParameters::deserialize(json!({"type": name}))?,
            TextOrObject::Object(parameters) => parameters,
        };
        Ok(match parameters.r#type {
            IndexType::Keyword => FieldType::Keyword,
            IndexType::Integer if parameters.lookup == Some(false) && parameters.range == Some(false) => {
                let reason = "the 'lookup' and 'range' capabilities can't be both disabled";
                return Err(Failure::invalid("field_schema.lookup", reason));
            }
            IndexType::Integer => FieldType::Integer,
            IndexType::Float => FieldType::Float,
            IndexType::Bool => FieldType::Bool,
            IndexType::Geo => FieldType::Geo,
            IndexType::Datetime => FieldType::Datetime,
            IndexType::Uuid => FieldType::Uuid,
            IndexType::Text => FieldType::text(parameters.text_rules(path)?),
        })
    }
}

impl IndexParameters {
    fn text_rules(self, path: &str) -> Result<QdrantRules, Failure> {
        let nested = self.nested.map(|list| list.with_elements(None).0);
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
    use crate::text_options::shown_options;

    fn field_type(schema: &Value) -> Result<FieldType, Failure> {
        IndexSchema::deserialize(schema)?.field_type("offers.title")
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
