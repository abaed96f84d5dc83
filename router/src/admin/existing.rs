//! The check of `exist_ok`: compares the settings that determine the meaning of data and queries.

use flotilla_model::schema::{AnnotationSubject, next_name};
use flotilla_model::tenant::split_qualified_name;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::v1;
use itertools::Itertools as _;
use tonic::Status;

/// Number of differences in an error.
const DIFFERENCES_MAX: usize = 5;

/// The requested and the present value of a setting. An absent value is empty.
struct SettingPair {
    path: String,
    wanted: String,
    found: String,
}

impl SettingPair {
    fn differs(&self) -> bool {
        !self.wanted.is_empty() && self.wanted != self.found
    }
}

/// Returns the collection if it has all settings of `wanted`.
pub(super) fn accept(
    wanted: &v1::CollectionSpec,
    collection: v1::Collection,
) -> Result<v1::CreateCollectionResponse, Status> {
    let found = &collection.spec.clone().unwrap_or_default();
    let mut warnings = Vec::new();
    let vectors = wanted.vectors.iter().filter(|(name, vector)| {
        let Some(embedding) = &vector.embedding else { return true };
        // A script with either model must keep working while the model changes, and afterwards.
        if !compare_vector(name, vector, found.vectors.get(&next_name(name))).any(|each| each.differs()) {
            return false;
        }
        let former = found.annotations.get(&AnnotationSubject::Vector(name).key("former_model"));
        let current = found.vectors.get(*name).and_then(|vector| Some(&vector.embedding.as_ref()?.model));
        if let Some((former, current)) = former.zip(current)
            && *former == embedding.model
            && former != current
        {
            let name = split_qualified_name(&found.name).1;
            warnings.push(format!("the model of collection `{name}` has changed from {former} to {current}"));
            return false;
        }
        true
    });
    let vectors = vectors.flat_map(|(name, vector)| compare_vector(name, vector, found.vectors.get(name)));
    let comparisons = vectors.chain(compare_fields(wanted, found));
    let differences = comparisons.filter(SettingPair::differs).take(DIFFERENCES_MAX).collect_vec();
    let Some(SettingPair { path: field, .. }) = differences.first() else {
        return Ok(v1::CreateCollectionResponse { collection: Some(collection), warnings });
    };
    // The request may not be validated yet, so its texts can have any length.
    let mut texts = differences.iter().map(|SettingPair { path, wanted, found }| {
        format!("{path:.300} is {:.300}, not {wanted:.300}", if found.is_empty() { "missing" } else { found })
    });
    let (collection, field) = (wanted.name.clone(), format!("{field:.300}"));
    Err(ApiError::OtherSchema { collection, field, differences: texts.join("; ") }.into())
}

fn compare_vector(
    name: &str,
    wanted: &v1::VectorParams,
    found: Option<&v1::VectorParams>,
) -> impl Iterator<Item = SettingPair> {
    let found = vector_settings(found.unwrap_or(&v1::VectorParams::default()));
    let pairs = vector_settings(wanted).into_iter().zip(found);
    pairs.map(move |((part, wanted), (_, found))| SettingPair {
        path: format!("vectors.{name}.{part}"),
        wanted,
        found,
    })
}

fn vector_settings(vector: &v1::VectorParams) -> [(&'static str, String); 12] {
    let embedding = vector.embedding.clone().unwrap_or_default();
    let quoted = |text: &String| format!("`{text}`");
    [
        ("dims", unless_default(vector.dims)),
        ("distance", json_name(vector.distance().as_str_name(), "DISTANCE_")),
        ("kind", json_name(vector.kind().as_str_name(), "VECTOR_KIND_")),
        ("datatype", json_name(vector.datatype().as_str_name(), "DATATYPE_")),
        ("idf", unless_default(vector.idf)),
        ("embedding.model", embedding.model),
        ("embedding.fields", embedding.fields.iter().map(quoted).join(", ")),
        ("embedding.query_prefix", embedding.query_prefix.iter().map(quoted).collect()),
        ("embedding.passage_prefix", embedding.passage_prefix.iter().map(quoted).collect()),
        ("embedding.identity", embedding.identity),
        ("embedding.pooling", embedding.pooling),
        ("embedding.max_tokens", unless_default(embedding.max_tokens)),
    ]
}

fn compare_fields(
    wanted: &v1::CollectionSpec,
    found: &v1::CollectionSpec,
) -> impl Iterator<Item = SettingPair> {
    let types = wanted.fields.keys().map(move |path| {
        let [wanted, found] = [wanted, found].map(|spec| spec.get_fields(path).unwrap_or_default());
        let [wanted, found] = [wanted, found].map(|kind| json_name(kind.as_str_name(), "FIELD_TYPE_"));
        SettingPair { path: format!("fields.{path}"), wanted, found }
    });
    let languages = wanted.languages.keys().map(move |path| {
        let [wanted, found] = [wanted, found].map(|spec| spec.get_languages(path).unwrap_or_default());
        let [wanted, found] = [wanted, found].map(|language| json_name(language.as_str_name(), "LANGUAGE_"));
        SettingPair { path: format!("languages.{path}"), wanted, found }
    });
    let analyzers = wanted.analyzers.iter().map(|(path, wanted)| {
        let found = found.analyzers.get(path).is_some_and(|analyzer| analyzer.code);
        let (wanted, found) = (wanted.code.to_string(), found.to_string());
        SettingPair { path: format!("analyzers.{path}.code"), wanted, found }
    });
    let strict = SettingPair {
        path: "strict".to_owned(),
        wanted: unless_default(wanted.strict),
        found: found.strict.to_string(),
    };
    types.chain(languages).chain(analyzers).chain([strict])
}

fn unless_default<T: Default + PartialEq + ToString>(value: T) -> String {
    if value == T::default() { String::new() } else { value.to_string() }
}

/// Returns the name of an enum's value in JSON, and an empty text if it is unspecified.
fn json_name(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).trim_end_matches("UNSPECIFIED").to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn derived(model: &str) -> v1::VectorParams {
        let embedding = v1::Embedding { model: model.to_owned(), ..Default::default() };
        v1::VectorParams { embedding: Some(embedding), ..Default::default() }
    }

    /// Returns the warnings, or the error.
    fn outcome(change: impl FnOnce(&mut v1::CollectionSpec)) -> String {
        let plain = v1::VectorParams { dims: 2, datatype: v1::Datatype::F32.into(), ..Default::default() };
        let vectors = [("plain", plain), ("text", derived("present")), ("text.next", derived("next"))];
        let found = v1::CollectionSpec {
            name: "acme/c".to_owned(),
            vectors: vectors.map(|(name, vector)| (name.to_owned(), vector)).into(),
            fields: [("title".to_owned(), v1::FieldType::Text.into())].into(),
            annotations: [("vector:former_model:text".to_owned(), "former".to_owned())].into(),
            ..Default::default()
        };
        let mut wanted = v1::CollectionSpec { name: "c".to_owned(), ..Default::default() };
        change(&mut wanted);
        match accept(&wanted, v1::Collection { spec: Some(found), ..Default::default() }) {
            Ok(response) => response.warnings.concat(),
            Err(status) => status.message().replace("collection `c` has another schema: ", "error: "),
        }
    }

    #[test]
    fn only_the_requested_settings_are_compared() {
        let with_vector = |name: &str, vector| outcome(|spec| drop(spec.vectors.insert(name.into(), vector)));
        let plain = v1::VectorParams { dims: 2, ..Default::default() };
        let half = v1::VectorParams { dims: 3, datatype: v1::Datatype::F16.into(), ..Default::default() };
        assert_eq!(outcome(|spec| spec.partitions = 7), "");
        assert_eq!(with_vector("plain", plain.clone()), "");
        assert_eq!(with_vector("other", plain), "error: vectors.other.dims is missing, not 2");
        assert_eq!(
            with_vector("plain", half),
            "error: vectors.plain.dims is 2, not 3; vectors.plain.datatype is f32, not f16"
        );
        assert_eq!(with_vector("text", derived("present")), "");
        assert_eq!(with_vector("text", derived("next")), "");
        assert_eq!(
            with_vector("text", derived("former")),
            "the model of collection `c` has changed from former to present"
        );
        assert_eq!(
            with_vector("text", derived("x")),
            "error: vectors.text.embedding.model is present, not x"
        );
        let mut pinned = derived("present");
        pinned.embedding.get_or_insert_default().identity = "weights".to_owned();
        assert_eq!(
            with_vector("text", pinned),
            "error: vectors.text.embedding.identity is missing, not weights"
        );
        assert_eq!(outcome(|spec| spec.strict = true), "error: strict is false, not true");
        assert_eq!(
            outcome(|spec| {
                spec.insert_fields("title".into(), v1::FieldType::Keyword);
                spec.insert_languages("title".into(), v1::Language::Dutch);
            }),
            "error: fields.title is text, not keyword; languages.title is missing, not dutch"
        );
    }

    #[test]
    fn error_has_a_bounded_size() {
        let long = |n: usize| (format!("{n}{}", "ü".repeat(10_000)), v1::FieldType::Text.into());
        assert!(outcome(|spec| spec.fields = (0..100).map(long).collect()).len() < 4_000);
    }
}
