//! Payload indexes. Flotilla indexes the fields that a collection declares, so an index becomes a declaration.
//!
//! Qdrant also indexes a field with several types, and removes indexes. Flotilla does not, so these requests have no effect. Their status is
//! `acknowledged` instead of `completed`. Conditions have the same results with and without an index.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use flotilla_proto::convert::fields_to_wire;
use flotilla_proto::schema::FieldType;
use flotilla_proto::v1;
use serde::Deserialize;

use crate::answer::Answer;
use crate::call::{RestCall, UpdateResult};
use crate::failure::Failure;
use crate::json_path::JsonPath;

/// A new index.
#[derive(Debug, Deserialize)]
struct NewIndex {
    field_name: JsonPath,
    field_schema: Option<IndexSchema>,
}

/// The type of an index, alone or with parameters.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum IndexSchema {
    Type(IndexType),
    Parameters { r#type: IndexType, stemmer: Option<Stemmer> },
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

#[derive(Debug, Deserialize)]
struct Stemmer {
    language: Option<String>,
}

pub(crate) async fn create(mut call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let NewIndex { field_name, field_schema } = call.json().await?;
    let declaration = field_name.dotted().zip(field_schema.map(IndexSchema::field_type));
    let is_declared = match declaration {
        None => false,
        Some((path, kind)) if collection.fields.contains_key(&path) => {
            collection.fields.get(&path) == Some(&kind)
        }
        Some((path, kind)) => {
            let (add_fields, languages) = fields_to_wire(&BTreeMap::from([(path, kind)]));
            let name = collection.name.clone();
            let request = v1::UpdateCollectionRequest { name, add_fields, languages, ..Default::default() };
            match call.backend.update_collection(request).await {
                Ok(_) => true,
                // The collection has too many fields, or declares a field above or below this one.
                Err(failure) if failure.code == StatusCode::BAD_REQUEST => false,
                Err(failure) => return Err(failure),
            }
        }
    };
    Answer::json(&UpdateResult::new(is_declared))
}

pub(crate) async fn delete(call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let path = JsonPath::parse(call.path_part(1)).map_err(Failure::bad_input)?;
    let is_declared = path.dotted().is_some_and(|path| collection.fields.contains_key(&path));
    Answer::json(&UpdateResult::new(!is_declared))
}

impl IndexSchema {
    fn field_type(self) -> FieldType {
        let (kind, language) = match self {
            IndexSchema::Type(kind) => (kind, None),
            IndexSchema::Parameters { r#type, stemmer } => {
                (r#type, stemmer.and_then(|stemmer| stemmer.language))
            }
        };
        match kind {
            IndexType::Keyword => FieldType::Keyword,
            IndexType::Integer => FieldType::Integer,
            IndexType::Float => FieldType::Float,
            IndexType::Bool => FieldType::Bool,
            IndexType::Geo => FieldType::Geo,
            IndexType::Datetime => FieldType::Datetime,
            IndexType::Uuid => FieldType::Uuid,
            IndexType::Text => {
                let with_stemmer =
                    language.and_then(|language| FieldType::from_name(&format!("text:{language}")));
                with_stemmer.unwrap_or(FieldType::Text)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::fulltext::Language;
    use serde_json::json;

    use super::*;

    #[test]
    fn indexes_have_the_type_of_a_field() {
        for (schema, expected) in [
            (json!("keyword"), FieldType::Keyword),
            (json!({"type": "integer", "lookup": true, "range": false}), FieldType::Integer),
            (json!({"type": "text", "tokenizer": "word", "lowercase": true}), FieldType::Text),
            (
                json!({"type": "text", "stemmer": {"type": "snowball", "language": "english"}}),
                FieldType::TextIn(Language::English),
            ),
        ] {
            let schema: IndexSchema = serde_json::from_value(schema).unwrap();
            assert_eq!(schema.field_type(), expected);
        }
        assert!(serde_json::from_value::<IndexSchema>(json!("number")).is_err());
    }
}
