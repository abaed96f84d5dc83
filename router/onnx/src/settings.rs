//! The steps around the ONNX graph, from the files of `transformers` and `sentence-transformers`.

use std::collections::BTreeMap;

use flotilla_models::Error;
use serde::Deserialize;
use serde_json::Value;

use crate::files::ModelFiles;
use crate::options::LocalModel;

const TOKENS_MIN: usize = 8;
/// Attention needs memory in proportion to the square of the length: 200 MB for 2,048 tokens and 12 heads.
const DEFAULT_TOKENS_MAX: usize = 2048;
const TOKENS_MAX: usize = 8192;

/// How the vectors of the tokens become the vector of the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pooling {
    Mean,
    Cls,
    Last,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Task {
    Embed { pooling: Pooling, is_normalized: bool },
    Rerank,
}

#[derive(Debug)]
pub(crate) struct Settings {
    pub task: Task,
    /// Includes the special tokens.
    pub tokens_max: usize,
    /// Whether texts are converted to lower case before the tokenizer.
    pub is_lowercased: bool,
    pub query_prefix: String,
    pub passage_prefix: String,
}

/// An entry of `modules.json`.
#[derive(Deserialize)]
struct Module {
    path: String,
    #[serde(rename = "type")]
    class: String,
}

impl Module {
    fn kind(&self) -> &str {
        self.class.rsplit('.').next().unwrap_or_default()
    }
}

impl Pooling {
    pub fn name(self) -> &'static str {
        match self {
            Pooling::Mean => "mean",
            Pooling::Cls => "cls",
            Pooling::Last => "last",
        }
    }

    /// `tokens` contains one or more rows of `dims` components.
    pub fn apply(self, tokens: &[f32], dims: usize) -> Vec<f32> {
        match self {
            Pooling::Cls => tokens[..dims].to_vec(),
            Pooling::Last => tokens[tokens.len() - dims..].to_vec(),
            Pooling::Mean => {
                let mut sums = vec![0.0; dims];
                for token in tokens.chunks_exact(dims) {
                    sums.iter_mut().zip(token).for_each(|(sum, value)| *sum += value);
                }
                let count = (tokens.len() / dims) as f32;
                sums.into_iter().map(|sum| sum / count).collect()
            }
        }
    }

    fn read(files: &ModelFiles, modules: &[Module], configured: Option<&str>) -> Result<Pooling, Error> {
        let config: BTreeMap<String, Value> = match modules.iter().find(|module| module.kind() == "Pooling") {
            Some(module) => files.json(&format!("{}/config.json", module.path))?,
            None => BTreeMap::new(),
        };
        if config.get("include_prompt") == Some(&Value::Bool(false)) {
            return Err(Error::Faulty("a pooling with `include_prompt: false` is not supported".to_owned()));
        }
        let enabled = config.iter().filter(|(_, value)| **value == true);
        let modes: Vec<&str> = enabled.filter_map(|(key, _)| key.strip_prefix("pooling_mode_")).collect();
        match configured.or_else(|| config.get("pooling_mode")?.as_str()).unwrap_or(&modes.join("+")) {
            "mean" | "mean_tokens" => Ok(Pooling::Mean),
            "cls" | "cls_token" => Ok(Pooling::Cls),
            "last" | "lasttoken" => Ok(Pooling::Last),
            "" => Err(Error::Faulty(
                "its files define no pooling; set `pooling` in `models.local` to mean, cls or last"
                    .to_owned(),
            )),
            other => {
                Err(Error::Faulty(format!("the pooling `{other:.80}` is not one of mean, cls and last")))
            }
        }
    }
}

impl Settings {
    pub fn read(files: &ModelFiles, model: &LocalModel) -> Result<Settings, Error> {
        let config: Value = files.json("config.json")?;
        let architecture = config["architectures"][0].as_str().unwrap_or_default();
        let is_reranker = architecture.ends_with("ForSequenceClassification");

        // Conversions to ONNX usually omit the files of sentence-transformers.
        let original = if is_reranker || files.contains("modules.json") { None } else { files.original()? };
        let pipeline = original.as_ref().unwrap_or(files);
        let modules: Vec<Module> = pipeline.json("modules.json")?;
        let supported = ["Transformer", "Pooling", "Normalize"];
        if let Some(kind) = modules.iter().map(Module::kind).find(|kind| !supported.contains(kind)) {
            return Err(Error::Faulty(format!("the module `{kind:.80}` in modules.json is not supported")));
        }
        let task = if is_reranker {
            Task::Rerank
        } else {
            Task::Embed {
                pooling: Pooling::read(pipeline, &modules, model.pooling.as_deref())?,
                is_normalized: modules.is_empty()
                    || modules.iter().any(|module| module.kind() == "Normalize"),
            }
        };

        let transformer: Value = pipeline.json("sentence_bert_config.json")?;
        let tokenizer: Value = files.json("tokenizer_config.json")?;
        // A tokenizer without a limit contains 1e30, which is not a `u64`.
        let intended = transformer["max_seq_length"].as_u64().or(tokenizer["model_max_length"].as_u64());
        let prompts: Value = pipeline.json("config_sentence_transformers.json")?;
        let passage_prefix = prompt(&prompts, &["document", "passage", "corpus"]);
        let settings = Settings {
            task,
            tokens_max: token_limit(model.tokens_max, intended, positions(&config))?,
            is_lowercased: transformer["do_lower_case"] == true,
            query_prefix: model.query_prefix.clone().unwrap_or_else(|| prompt(&prompts, &["query"])),
            passage_prefix: model.passage_prefix.clone().unwrap_or(passage_prefix),
        };
        original.as_ref().map_or(Ok(()), ModelFiles::pin)?;
        Ok(settings)
    }
}

/// Returns the number of tokens that the graph accepts.
fn positions(config: &Value) -> Option<u64> {
    // These models start to count positions after the index of their padding token.
    let is_shifted =
        matches!(config["model_type"].as_str(), Some("roberta" | "xlm-roberta" | "camembert" | "mpnet"));
    config["max_position_embeddings"].as_u64()?.checked_sub(if is_shifted { 2 } else { 0 })
}

fn token_limit(
    configured: Option<u32>,
    intended: Option<u64>,
    positions: Option<u64>,
) -> Result<usize, Error> {
    let highest = positions.map_or(TOKENS_MAX, |positions| TOKENS_MAX.min(positions as usize));
    let default = intended.or(positions).map(|tokens| (tokens as usize).min(highest).min(DEFAULT_TOKENS_MAX));
    match configured.map(|tokens| tokens as usize).or(default) {
        Some(tokens) if (TOKENS_MIN..=highest).contains(&tokens) => Ok(tokens),
        Some(tokens) => Err(Error::Faulty(format!(
            "`max_tokens` must be between {TOKENS_MIN} and {highest}, got {tokens}"
        ))),
        None => {
            Err(Error::Faulty("its files define no length limit; set `max_tokens` in `models.local`".into()))
        }
    }
}

/// Returns the first of the named prompts that is not empty, or else the default prompt.
fn prompt(config: &Value, names: &[&str]) -> String {
    let names = names.iter().copied().chain(config["default_prompt_name"].as_str());
    let mut prompts = names.filter_map(|name| config["prompts"][name].as_str());
    prompts.find(|prompt| !prompt.is_empty()).unwrap_or_default().to_owned()
}
