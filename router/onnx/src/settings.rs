//! The steps around the ONNX graph, from the files of `transformers` and `sentence-transformers`.

use std::collections::BTreeMap;

use flotilla_models::Error;
use serde::Deserialize;
use serde_json::Value;

use crate::failure::OrFaulty;
use crate::files::{Kind, ModelFiles};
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
    /// The graph returns the vector of the text.
    Graph,
    Static,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Task {
    Embed { pooling: Pooling, is_normalized: bool },
    Rerank,
}

#[derive(Debug)]
pub(crate) struct Settings {
    pub kind: Kind,
    pub task: Task,
    /// Those of the modules `Dense`, in order.
    pub dense_folders: Vec<String>,
    pub first_position: usize,
    /// The token that fills each text up to `tokens_max`, for a model that was trained so.
    pub padding: Option<String>,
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

    fn folder(&self) -> String {
        if matches!(self.path.as_str(), "" | ".") { String::new() } else { format!("{}/", self.path) }
    }
}

impl Kind {
    pub fn read(files: &ModelFiles) -> Result<Kind, Error> {
        let config: Value = files.json("config.json")?;
        let modules: Vec<Module> = files.json("modules.json")?;
        let folder = modules.first().filter(|module| module.kind() == "StaticEmbedding").map(Module::folder);
        let is_model2vec =
            config["model_type"] == "model2vec" || config["normalize"].is_boolean() && folder.is_some();
        let architecture = config["architectures"][0].as_str().unwrap_or_default();
        Ok(match config["model_type"].as_str() {
            _ if is_model2vec || folder.is_some() => {
                Kind::Static { folder: folder.unwrap_or_default(), is_model2vec }
            }
            Some(name @ ("clip" | "siglip")) => Kind::Towers { is_siglip: name == "siglip" },
            _ if architecture.ends_with("ForSequenceClassification") => Kind::CrossEncoder,
            _ => Kind::Transformer,
        })
    }
}

impl Task {
    /// Converts the output of a graph to one vector for each text.
    pub fn vectors(self, output: rten::Value) -> Result<Vec<Vec<f32>>, Error> {
        if let Task::Embed { pooling, .. } = self
            && pooling != Pooling::Graph
        {
            let ([_, tokens, dims], values) =
                output.into_shape_vec::<f32, 3>().or_faulty("unsupported output")?;
            return Ok(values.chunks_exact(tokens * dims).map(|text| pooling.apply(text, dims)).collect());
        }
        match (self, output.into_shape_vec::<f32, 2>()) {
            (Task::Rerank, Ok(([_, labels], _))) if labels != 1 => {
                Err(Error::Faulty(format!("has {labels} labels, but reranking requires 1")))
            }
            (_, Ok(([_, dims], values))) => Ok(values.chunks_exact(dims).map(<[f32]>::to_vec).collect()),
            (Task::Rerank, Err(error)) => Err(error).or_faulty("unsupported output"),
            _ => Err(Error::Faulty(
                "its files define no pooling; set `pooling` in `models.local` to mean, cls or last"
                    .to_owned(),
            )),
        }
    }
}

impl Pooling {
    pub fn name(self) -> &'static str {
        match self {
            Pooling::Mean => "mean",
            Pooling::Cls => "cls",
            Pooling::Last => "last",
            Pooling::Graph => "graph",
            Pooling::Static => "static",
        }
    }

    /// `tokens` contains one or more rows of `dims` components.
    pub fn apply(self, tokens: &[f32], dims: usize) -> Vec<f32> {
        match self {
            Pooling::Cls => tokens[..dims].to_vec(),
            Pooling::Last => tokens[tokens.len() - dims..].to_vec(),
            _ => {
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
            "" => Ok(Pooling::Graph),
            other => {
                Err(Error::Faulty(format!("the pooling `{other:.80}` is not one of mean, cls and last")))
            }
        }
    }
}

impl Settings {
    pub fn read(files: &ModelFiles, model: &LocalModel, kind: Kind) -> Result<Settings, Error> {
        let config: Value = files.json("config.json")?;
        let original = if kind == Kind::Transformer { files.pipeline()? } else { None };
        let pipeline = original.as_ref().unwrap_or(files);
        let modules: Vec<Module> = pipeline.json("modules.json")?;
        let mut order = match kind {
            Kind::Static { .. } => &["StaticEmbedding", "Normalize"][..],
            _ => &["Transformer", "Pooling", "Dense", "Normalize"],
        };
        for name in modules.iter().map(Module::kind) {
            let position = order.iter().position(|known| *known == name).ok_or_else(|| {
                Error::Faulty(format!(
                    "the module `{name:.80}` is not supported at its place in modules.json"
                ))
            })?;
            order = &order[position..];
        }
        let normalizes = modules.iter().any(|module| module.kind() == "Normalize");
        let transformer: Value = pipeline.json("sentence_bert_config.json")?;
        let tokenizer: Value = files.json("tokenizer_config.json")?;
        // A tokenizer without a limit contains 1e30, which is not a `u64`.
        let intended = transformer["max_seq_length"].as_u64().or(tokenizer["model_max_length"].as_u64());
        let embed = |pooling, is_normalized| Task::Embed { pooling, is_normalized };
        // These models start to count positions after the index of their padding token.
        let is_shifted =
            matches!(config["model_type"].as_str(), Some("roberta" | "xlm-roberta" | "camembert" | "mpnet"));
        let first_position = if is_shifted { 2 } else { 0 };
        let positions =
            config["max_position_embeddings"].as_u64().and_then(|all| all.checked_sub(first_position));
        let (task, intended, positions) = match kind {
            Kind::CrossEncoder => (Task::Rerank, intended, positions),
            Kind::Transformer => {
                let pooling = Pooling::read(pipeline, &modules, model.pooling.as_deref())?;
                (embed(pooling, modules.is_empty() || normalizes), intended, positions)
            }
            Kind::Static { is_model2vec: true, .. } => {
                let limit = config.get("max_length").map_or(Some(512), Value::as_u64);
                (embed(Pooling::Static, config["normalize"] == true), limit.or(Some(u64::MAX)), None)
            }
            Kind::Static { .. } => (embed(Pooling::Static, normalizes), Some(u64::MAX), None),
            Kind::Towers { is_siglip } => {
                let positions = config["text_config"]["max_position_embeddings"].as_u64();
                (embed(Pooling::Graph, true), None, positions.or(Some(if is_siglip { 64 } else { 77 })))
            }
        };
        let padding = tokenizer["pad_token"].as_str().or(tokenizer["pad_token"]["content"].as_str());
        let is_siglip = kind == Kind::Towers { is_siglip: true };
        let prompts: Value = pipeline.json("config_sentence_transformers.json")?;
        let passage_prefix = prompt(&prompts, &["document", "passage", "corpus"]);
        let settings = Settings {
            kind,
            task,
            dense_folders: modules
                .iter()
                .filter(|module| module.kind() == "Dense")
                .map(Module::folder)
                .collect(),
            first_position: first_position as usize,
            padding: is_siglip.then(|| padding.unwrap_or("</s>").to_owned()),
            tokens_max: token_limit(model.tokens_max, intended, positions)?,
            is_lowercased: transformer["do_lower_case"] == true || is_siglip,
            query_prefix: model.query_prefix.clone().unwrap_or_else(|| prompt(&prompts, &["query"])),
            passage_prefix: model.passage_prefix.clone().unwrap_or(passage_prefix),
        };
        original.as_ref().map_or(Ok(()), ModelFiles::pin)?;
        Ok(settings)
    }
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
