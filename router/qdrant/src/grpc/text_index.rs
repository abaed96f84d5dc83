//! The parameters of a text index, in requests and in the description of a collection.

use serde_json::Value;

use super::request::{MEMORIES, enum_body, enum_name};
use super::response::enum_number;
use crate::body_value::BodyValue;
use crate::messages::stemming_algorithm::StemmingParams;
use crate::messages::{
    DisabledStemmer, SnowballParams, StemmingAlgorithm, StopwordsSet, TextIndexParams, TextScoringParams,
};

/// The names of the tokenizers, by number. Clients send 0 for the default.
const TOKENIZERS: &[&str] = &["unknown", "prefix", "whitespace", "word", "multilingual", "code"];

pub(super) fn text_index_schema(params: TextIndexParams) -> BodyValue {
    let stopwords = params.stopwords.map(|set| {
        BodyValue::object([
            ("languages", Some(BodyValue::list(set.languages, BodyValue::from))),
            ("custom", Some(BodyValue::list(set.custom, BodyValue::from))),
        ])
    });
    let stemmer = params.stemmer.and_then(|stemmer| stemmer.stemming_params).map(|stemmer| match stemmer {
        StemmingParams::Snowball(stemmer) => BodyValue::member("language", stemmer.language),
        StemmingParams::Disabled(_) => BodyValue::member("type", "none"),
    });
    let scoring =
        params.scoring.map(|scoring| BodyValue::member("type", enum_name(scoring.r#type, &["bm25"])));
    BodyValue::object([
        ("type", Some("text".into())),
        ("tokenizer", (params.tokenizer != 0).then(|| enum_name(params.tokenizer, TOKENIZERS))),
        ("lowercase", params.lowercase.map(BodyValue::from)),
        ("ascii_folding", params.ascii_folding.map(BodyValue::from)),
        ("stopwords", stopwords),
        ("stemmer", stemmer),
        ("min_token_len", params.min_token_len.map(BodyValue::from)),
        ("max_token_len", params.max_token_len.map(BodyValue::from)),
        ("phrase_matching", params.phrase_matching.map(BodyValue::from)),
        ("scoring", scoring),
        ("on_disk", params.on_disk.map(BodyValue::from)),
        ("enable_hnsw", params.enable_hnsw.map(BodyValue::from)),
        ("memory", enum_body(params.memory, MEMORIES)),
        ("nested", params.nested.map(BodyValue::from)),
    ])
}

pub(super) fn text_index_message(shown: &Value) -> TextIndexParams {
    let stopwords = shown.get("stopwords").map(|stopwords| match stopwords {
        Value::String(language) => StopwordsSet { languages: vec![language.clone()], custom: Vec::new() },
        set => StopwordsSet { languages: texts(&set["languages"]), custom: texts(&set["custom"]) },
    });
    let stemmer = shown.get("stemmer").map(|stemmer| StemmingAlgorithm {
        stemming_params: Some(match stemmer["language"].as_str() {
            Some(language) => StemmingParams::Snowball(SnowballParams { language: language.to_owned() }),
            None => StemmingParams::Disabled(DisabledStemmer {}),
        }),
    });
    TextIndexParams {
        tokenizer: enum_number(&shown["tokenizer"], TOKENIZERS).unwrap_or_default(),
        lowercase: shown["lowercase"].as_bool(),
        ascii_folding: shown["ascii_folding"].as_bool(),
        stopwords,
        stemmer,
        min_token_len: shown["min_token_len"].as_u64(),
        max_token_len: shown["max_token_len"].as_u64(),
        phrase_matching: shown["phrase_matching"].as_bool(),
        scoring: shown.get("scoring").map(|_| TextScoringParams::default()),
        nested: shown["nested"].as_str().map(str::to_owned),
        on_disk: shown["on_disk"].as_bool(),
        enable_hnsw: shown["enable_hnsw"].as_bool(),
        memory: enum_number(&shown["memory"], MEMORIES),
    }
}

fn texts(list: &Value) -> Vec<String> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}
