//! Derived vectors: a model computes them from the text fields of each record.
//!
//! Invariant: a derived vector never belongs to an older text. Routers run the model before a write is
//! proposed. State machines run no model; they remove a vector if a patch changes its text, and the
//! background fill computes it again.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    AnnotationSubject, CollectionChange, CollectionSpec, Datatype, VectorForm, check_max, check_path,
};
use crate::Violation;
use crate::limits::{EMBEDDED_FIELDS_MAX, EMBEDDING_SETTING_BYTES_MAX, VECTORS_MAX};
use crate::record::{Payload, Value, visit_values};
use crate::stored::message;

/// The definition of a derived vector. A request needs only `model` and `fields`; the server adds the other
/// values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Embedding {
    /// The name under which the operator has allowed the model.
    pub model: String,
    /// Dotted paths: see [`joined_text`].
    pub fields: Vec<String>,
    /// Precedes the text of each search; `None`: that of the model.
    pub query_prefix: Option<String>,
    /// Precedes the text of each record; `None`: that of the model.
    pub passage_prefix: Option<String>,
    /// The derived vector that searches use until this one is complete; empty: none. In a change, `None`
    /// selects the present default vector if it has the same fields.
    pub replaces: Option<String>,
    /// Identifies the weights of the model.
    pub identity: String,
    /// `mean`, `cls`, `last`, `graph` or `static`; empty for an endpoint.
    pub pooling: String,
    /// Number of tokens after which texts are cut; 0 for an endpoint.
    pub max_tokens: u32,
    /// Whether records that are older than the vector may still lack it.
    pub is_filling: bool,
}
message!(Embedding {
    model = 1, fields = 2, query_prefix = 3, passage_prefix = 4, replaces = 5, identity = 6, pooling = 7,
    max_tokens = 8, is_filling = 9,
});

/// Joins the texts at these dotted paths by line breaks. Skips blank texts and values of other types. Returns
/// `None` if no text remains. State machines compare the results, so they must never change.
pub fn joined_text(payload: &Payload, fields: &[String]) -> Option<String> {
    let mut joined = String::new();
    for field in fields {
        let path: Vec<String> = field.split('.').map(str::to_owned).collect();
        visit_values(payload, &path, &mut |value| {
            if let Value::Text(text) = value
                && !text.trim().is_empty()
            {
                joined.push_str(text);
                joined.push('\n');
            }
            false
        });
    }
    joined.pop().map(|_| joined)
}

/// Returns where the picture of a text begins. A picture is a data URL that is the last line.
pub fn picture_start(text: &str) -> Option<usize> {
    let start = text.rfind('\n').map_or(0, |end| end + 1);
    let (_, data) = text[start..].strip_prefix("data:image/")?.split_once(";base64,")?;
    (!data.contains(' ')).then_some(start)
}

/// Returns the [`joined_text`] without its picture.
pub fn readable_text(payload: &Payload, fields: &[String]) -> Option<String> {
    let mut text = joined_text(payload, fields)?;
    text.truncate(picture_start(&text).map_or(text.len(), |start| start.saturating_sub(1)));
    (!text.is_empty()).then_some(text)
}

/// Identifies the text of a computed vector in a patch. Logs contain the value.
pub fn text_hash(text: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(text.as_bytes())
}

impl Embedding {
    /// Returns the input of the model without its prefix, or `None` if the record has no text.
    pub fn text(&self, payload: &Payload) -> Option<String> {
        joined_text(payload, &self.fields)
    }

    /// Returns the size of the texts in the definition, in bytes.
    pub fn bytes(&self) -> usize {
        self.settings().iter().map(|(_, text)| text.len()).chain(self.fields.iter().map(String::len)).sum()
    }

    fn settings(&self) -> [(&'static str, &str); 6] {
        [
            ("model", &self.model),
            ("query_prefix", self.query_prefix.as_deref().unwrap_or_default()),
            ("passage_prefix", self.passage_prefix.as_deref().unwrap_or_default()),
            ("replaces", self.replaces.as_deref().unwrap_or_default()),
            ("identity", &self.identity),
            ("pooling", &self.pooling),
        ]
    }
}

impl CollectionSpec {
    /// Returns the vector for a search by text without a vector name: the newest complete one of the vectors
    /// that replace each other.
    ///
    /// # Errors
    /// The collection has no derived vector, or several independent ones and none with the name `default`.
    pub fn default_derived_vector(&self) -> Result<&str, Violation> {
        let mut by_origin: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for name in self.embeddings.keys() {
            by_origin.entry(self.predecessors(name).last().unwrap_or(name)).or_default().push(name);
        }
        let chosen = by_origin.iter().find(|(_, names)| by_origin.len() == 1 || names.contains(&"default"));
        let Some((origin, names)) = chosen else {
            let names: Vec<&str> = self.embeddings.keys().map(String::as_str).collect();
            let problem = if names.is_empty() {
                "has no derived vector, so it cannot embed a text: add a vector with `embedding`".to_owned()
            } else {
                format!(
                    "has several derived vectors: set vector_name (--vector-name) to one of {}",
                    names.join(", ")
                )
            };
            return Err(Violation::new("vector_name", format!("collection `{}` {problem}", self.name)));
        };
        let complete = names.iter().copied().filter(|name| !self.embeddings[*name].is_filling);
        Ok(complete
            .max_by_key(|name| (self.predecessors(name).count(), self.vector_ordinal(name)))
            .unwrap_or(origin))
    }

    /// Returns the vectors that `name` replaces, the direct one first. A cycle ends after [`VECTORS_MAX`]
    /// names.
    fn predecessors<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let chain = std::iter::successors(Some(name), |name| self.embeddings.get(*name)?.replaces.as_deref());
        chain.skip(1).filter(|name| !name.is_empty()).take(VECTORS_MAX)
    }

    pub(super) fn change_embeddings(&mut self, change: &CollectionChange) -> Result<(), Violation> {
        change.drop_vectors.iter().for_each(|name| self.drop_embedding(name));
        let default = self.default_derived_vector().ok().map(str::to_owned);
        for (name, embedding) in &change.embeddings {
            if !change.add_vectors.contains_key(name) {
                return Err(Violation::new(
                    format!("embeddings[{name}]"),
                    "requires a new vector of this name",
                ));
            }
            let similar =
                default.clone().filter(|default| self.embeddings[default].fields == embedding.fields);
            let replaces = Some(embedding.replaces.clone().or(similar).unwrap_or_default());
            self.embeddings
                .insert(name.clone(), Embedding { replaces, is_filling: true, ..embedding.clone() });
        }
        Ok(())
    }

    /// Ends the fill of the vector with this column name, and completes its change of the model. Returns
    /// whether it was filling.
    pub fn complete_fill(&mut self, column: &str) -> bool {
        let Some(next) = self.vector_of_column(column).cloned() else { return false };
        let Some(embedding) = self.embeddings.get_mut(&next).filter(|embedding| embedding.is_filling) else {
            return false;
        };
        embedding.is_filling = false;
        if let Some(name) = self.name_after_fill(&next)
            && let Some(ordinal) = self.vector_ordinal(name)
        {
            self.vector_slots[ordinal].is_dropped = true;
            self.rename(&next, name);
        }
        true
    }

    /// Replaces the settings of the vector `name` by those of `next`.
    fn rename(&mut self, next: &str, name: &str) {
        move_value(&mut self.vectors, next, name);
        move_value(&mut self.target_recalls, next, name);
        let former = move_value(&mut self.embeddings, next, name).unwrap_or_default();
        for (other, embedding) in &mut self.embeddings {
            if other == name {
                embedding.replaces.clone_from(&former.replaces);
            } else if embedding.replaces.as_deref() == Some(next) {
                embedding.replaces = Some(name.to_owned());
            }
        }
        self.annotations.retain(|key, _| AnnotationSubject::split(key).0 != AnnotationSubject::Vector(next));
        let key = AnnotationSubject::Vector(name).key("former_model");
        self.annotations.insert(key.clone(), former.model);
        if self.check_annotations().is_err() {
            self.annotations.remove(&key);
        }
    }

    /// The successors of the vector remain related, in the order of their creation.
    fn drop_embedding(&mut self, name: &str) {
        let Some(dropped) = self.embeddings.remove(name) else { return };
        let successors = self.embeddings.iter().filter(|(_, other)| other.replaces.as_deref() == Some(name));
        let mut successors: Vec<String> = successors.map(|(name, _)| name.clone()).collect();
        successors.sort_by_key(|name| self.vector_ordinal(name));
        let mut previous = dropped.replaces.unwrap_or_default();
        for successor in successors {
            if let Some(embedding) = self.embeddings.get_mut(&successor) {
                embedding.replaces = Some(std::mem::replace(&mut previous, successor));
            }
        }
    }

    pub(super) fn check_embeddings(&self) -> Result<(), Violation> {
        let mut with_passages = self.vectors.iter().filter(|(_, vector)| vector.form.has_passages());
        if let Some((name, _)) = with_passages.find(|(name, _)| !self.embeddings.contains_key(*name)) {
            return Err(Violation::new(
                format!("spec.vectors[{name}].kind"),
                "passages require an embedding",
            ));
        }
        for (name, embedding) in &self.embeddings {
            let location = format!("spec.vectors[{name}].embedding");
            let form = self.vectors.get(name).map(|vector| vector.form.of_query());
            if !matches!(form, Some(VectorForm::Dense(Datatype::F32 | Datatype::F16))) {
                return Err(Violation::new(location, "requires a dense vector of datatype f32 or f16"));
            }
            for (setting, text) in embedding.settings() {
                check_max(
                    &format!("{location}.{setting}"),
                    "bytes",
                    EMBEDDING_SETTING_BYTES_MAX,
                    text.len(),
                )?;
            }
            if let Some(other) =
                self.predecessors(name).find(|other| other == name || !self.embeddings.contains_key(*other))
            {
                let reason = format!("must be an earlier derived vector of the collection, got `{other}`");
                return Err(Violation::new(format!("{location}.replaces"), reason));
            }
            let location = format!("{location}.fields");
            if embedding.fields.is_empty() {
                return Err(Violation::new(location, "is missing: name at least one field with text"));
            }
            check_max(&location, "fields", EMBEDDED_FIELDS_MAX, embedding.fields.len())?;
            embedding.fields.iter().try_for_each(|path| check_path(&location, path))?;
        }
        Ok(())
    }
}

/// Returns the former value of `to`.
fn move_value<T>(map: &mut BTreeMap<String, T>, from: &str, to: &str) -> Option<T> {
    match map.remove(from) {
        Some(value) => map.insert(to.to_owned(), value),
        None => map.remove(to),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Distance, IndexKind, VectorSpec};
    use super::*;
    use crate::record::Record;

    fn add(spec: &CollectionSpec, name: &str, field: &str) -> CollectionSpec {
        let change = CollectionChange {
            add_vectors: [(name.into(), VectorSpec::new(2, Distance::Cosine, IndexKind::Flat))].into(),
            embeddings: [(name.into(), Embedding { fields: vec![field.into()], ..Default::default() })]
                .into(),
            ..Default::default()
        };
        spec.changed(change).unwrap()
    }

    fn empty() -> CollectionSpec {
        CollectionSpec { name: "c".into(), partitions: 1, ..Default::default() }
    }

    #[test]
    fn text_has_the_order_of_the_fields_and_no_blank_parts() {
        let record = Record::new(1_u64)
            .field("a", Value::List(vec!["x".into(), " ".into(), "y".into()]))
            .field("b", "z")
            .field("n", 7);
        let fields = ["b", "a", "n", "missing"].map(String::from);
        assert_eq!(joined_text(&record.payload, &fields).unwrap(), "z\nx\ny");
        assert_eq!(joined_text(&record.payload, &fields[2..]), None);
    }

    #[test]
    fn only_the_last_line_can_be_a_picture() {
        let url = "data:image/png;base64,AAAA";
        let record = Record::new(1_u64).field("a", "cat").field("b", url);
        let text = |fields: [&str; 2]| readable_text(&record.payload, &fields.map(String::from));
        assert_eq!(text(["a", "b"]).unwrap(), "cat");
        assert_eq!(text(["b", "a"]).unwrap(), format!("{url}\ncat"));
        assert_eq!(text(["b", "c"]), None);
        assert_eq!(picture_start(&format!("{url} is a URL")), None);
    }

    #[test]
    fn searches_use_the_newest_complete_replacement() {
        let mut spec = add(&add(&add(&empty(), "z", "t"), "y", "t"), "x", "t");
        assert_eq!(spec.default_derived_vector(), Ok("z"));
        for name in ["z", "y", "x"] {
            spec.embeddings.get_mut(name).unwrap().is_filling = false;
            assert_eq!(spec.default_derived_vector(), Ok(name));
        }
        let spec =
            spec.changed(CollectionChange { drop_vectors: vec!["z".into()], ..Default::default() }).unwrap();
        assert_eq!(add(&spec, "z", "t").default_derived_vector(), Ok("x"));
        assert!(add(&spec, "z", "other").default_derived_vector().is_err());
        assert_eq!(add(&spec, "default", "other").default_derived_vector(), Ok("default"));
    }

    #[test]
    fn next_vector_receives_the_name_when_it_is_complete() {
        let mut spec = add(&empty(), "v", "t");
        for (dims, column) in [(3, "v#1"), (4, "v#2")] {
            let vector = VectorSpec { dims, ..spec.vectors["v"] };
            let embedding = Embedding { replaces: Some("v".into()), ..spec.embeddings["v"].clone() };
            let add_vectors = [("v.next".into(), vector)].into();
            let embeddings = [("v.next".into(), embedding)].into();
            spec = spec.changed(CollectionChange { add_vectors, embeddings, ..Default::default() }).unwrap();
            assert_eq!((spec.column_name("v.next"), spec.default_derived_vector()), (column, Ok("v")));
            for (names, is_valid) in [("v", false), ("v.next", true), ("v v.next", true)] {
                let drop_vectors = names.split(' ').map(String::from).collect();
                assert_eq!(
                    spec.changed(CollectionChange { drop_vectors, ..Default::default() }).is_ok(),
                    is_valid
                );
            }
            assert!(spec.complete_fill(column) && !spec.complete_fill(column));
            assert_eq!(spec.vectors, [("v".into(), vector)].into());
            assert_eq!((spec.column_name("v"), spec.vector_ordinal("v.next")), (column, None));
            spec.check().unwrap();
        }
    }

    #[test]
    fn cycles_and_missing_predecessors_are_rejected() {
        for replaced in ["a", "b", "missing"] {
            let mut spec = add(&add(&empty(), "a", "t"), "b", "t");
            spec.embeddings.get_mut("a").unwrap().replaces = Some(replaced.into());
            assert_eq!(spec.check().unwrap_err().field, "spec.vectors[a].embedding.replaces");
        }
    }
}
