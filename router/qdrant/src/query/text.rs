//! Translates the query `text`, which ranks points by BM25 in a text index.

use flotilla_model::limits::FIELD_K1_MAX;
use flotilla_model::schema::{CollectionSpec, FieldType};
use flotilla_proto::v1;
use serde::Deserialize;

use crate::failure::Failure;
use crate::json_path::JsonPath;
use crate::text_or_object::TextOrObject;

#[derive(Debug, Deserialize)]
pub(super) struct TextInput {
    query: String,
    scoring: Option<QueryScoring>,
}

#[derive(Debug, Deserialize)]
struct QueryScoring {
    bm25: Bm25Parameters,
}

#[derive(Debug, Default, Deserialize)]
struct Bm25Parameters {
    k: Option<f32>,
    b: Option<f32>,
}

impl From<TextOrObject<TextInput>> for TextInput {
    fn from(input: TextOrObject<TextInput>) -> TextInput {
        match input {
            TextOrObject::Text(query) => TextInput { query, scoring: None },
            TextOrObject::Object(input) => input,
        }
    }
}

impl TextInput {
    /// `using` is the path of the field. Text fields of Flotilla's own API need no `scoring`, and use their
    /// own rules.
    pub(super) fn translate(
        self,
        spec: &CollectionSpec,
        using: Option<&str>,
    ) -> Result<v1::TextQuery, Failure> {
        let using = using
            .ok_or_else(|| Failure::bad_input("a `text` query needs the name of its field in `using`"))?;
        let name = JsonPath::parse(using).map_err(Failure::bad_input)?.dotted();
        let name =
            name.ok_or_else(|| Failure::bad_input(format!("`using` does not support the path `{using}`")))?;
        let Some(FieldType::Text(analyzer)) = spec.fields.get(&name) else {
            return Err(Failure::bad_input(format!("BM25 requires a text index on field `{using}`")));
        };
        if analyzer.qdrant().is_some_and(|rules| !rules.has_scoring) {
            return Err(Failure::bad_input(format!(
                "The text index on `{using}` does not score: create it with `scoring`"
            )));
        }
        // The index has one length and one count per point, so it cannot score single elements.
        if analyzer.qdrant().is_some_and(|rules| rules.nested.is_some()) {
            return Err(Failure::unsupported("The query `text` on an index with `nested` is"));
        }
        let Bm25Parameters { k, b } = self.scoring.map(|scoring| scoring.bm25).unwrap_or_default();
        for (member, value, max) in [("k", k, FIELD_K1_MAX as f32), ("b", b, 1.0)] {
            if let Some(value) = value.filter(|value| !(0.0..=max).contains(value)) {
                let reason = format!("value {value} invalid, must be from 0 to {max}");
                return Err(Failure::invalid(&format!("query.text.scoring.bm25.{member}"), reason));
            }
        }
        let field = v1::SearchedField { name, weight: None, k1: k, b };
        Ok(v1::TextQuery { query: self.query, fields: vec![field], ..Default::default() })
    }
}
