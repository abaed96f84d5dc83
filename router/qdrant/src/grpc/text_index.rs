//! The parameters of a text index, in requests and in the description of a collection.

use serde_json::Value;

use super::request::enum_name;
use super::response::enum_number;
use crate::body_value::BodyValue;
use crate::messages::payload_index_params::IndexParams;
use crate::messages::stemming_algorithm::StemmingParams;
use crate::messages::{
    PayloadIndexParams, SnowballParams, StemmingAlgorithm, StopwordsSet, TextIndexParams, TextScoringParams,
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
    // The decoder skips the variant for a disabled stemmer, which is the default.
    let stemmer = params.stemmer.and_then(|stemmer| stemmer.stemming_params);
    let stemmer =
        stemmer.map(|StemmingParams::Snowball(stemmer)| BodyValue::member("language", stemmer.language));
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
        ("nested", params.nested.map(BodyValue::from)),
    ])
}

pub(super) fn text_index_message(shown: &Value) -> PayloadIndexParams {
    let stopwords = shown.get("stopwords").map(|stopwords| match stopwords {
        Value::String(language) => StopwordsSet { languages: vec![language.clone()], custom: Vec::new() },
        set => StopwordsSet { languages: texts(&set["languages"]), custom: texts(&set["custom"]) },
    });
    let stemmer = shown["stemmer"]["language"].as_str().map(|language| StemmingAlgorithm {
        stemming_params: Some(StemmingParams::Snowball(SnowballParams { language: language.to_owned() })),
    });
    let params = TextIndexParams {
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
    };
    PayloadIndexParams { index_params: Some(IndexParams::TextIndexParams(params)) }
}

fn texts(list: &Value) -> Vec<String> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}
