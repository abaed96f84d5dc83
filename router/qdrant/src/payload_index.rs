//! Payload indexes. Flotilla indexes the fields that a collection declares, so an index becomes the declaration of a lenient field. It
//! accepts values of any type. A field has one index: a second one replaces the first one.

use std::collections::BTreeMap;

use flotilla_model::schema::FieldType;
use flotilla_proto::convert::fields_to_wire;
use flotilla_proto::v1;
use serde::Deserialize;

use crate::answer::Answer;
use crate::call::RestCall;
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
    Parameters {
        r#type: IndexType,
        stemmer: Option<Stemmer>,
        tokenizer: Option<String>,
        lowercase: Option<bool>,
    },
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
    let schema = field_schema
        .ok_or_else(|| Failure::bad_input("Can't auto-detect field type, please specify `field_schema`"))?;
    let (path, _) = field_name.with_elements(None);
    let kind = schema.field_type()?;
    let declared = collection.fields.get(&path).copied();
    if declared != Some(kind) {
        let drop_fields = declared.map(|_| path.clone()).into_iter().collect();
        let (add_fields, languages) = fields_to_wire(&BTreeMap::from([(path, kind)]));
        let name = collection.name;
        let request = v1::UpdateCollectionRequest {
            name,
            add_fields,
            languages,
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
    fn field_type(self) -> Result<FieldType, Failure> {
        let (kind, language) = match self {
            IndexSchema::Type(kind) => (kind, None),
            IndexSchema::Parameters { tokenizer: Some(tokenizer), .. } if tokenizer == "prefix" => {
                return Err(Failure::unsupported("The tokenizer `prefix` is"));
            }
            IndexSchema::Parameters { lowercase: Some(false), .. } => {
                return Err(Failure::unsupported("Case-sensitive text indexes (`lowercase: false`) are"));
            }
            IndexSchema::Parameters { r#type, stemmer, .. } => {
                (r#type, stemmer.and_then(|stemmer| stemmer.language))
            }
        };
        Ok(match kind {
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
        })
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::fulltext::Language;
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
            assert_eq!(schema.field_type(), Ok(expected));
        }
        for schema in
            [json!({"type": "text", "tokenizer": "prefix"}), json!({"type": "text", "lowercase": false})]
        {
            assert_eq!(
                serde_json::from_value::<IndexSchema>(schema).unwrap().field_type().unwrap_err().code,
                501
            );
        }
        assert!(serde_json::from_value::<IndexSchema>(json!("number")).is_err());
    }
}
