//! The section for models. Its maps of named models are single keys, with JSON as their text form.

use std::collections::BTreeSet;
use std::path::PathBuf;

use flotilla_models::EndpointConfig;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

use crate::config::named_entries::{is_name, parse_entries};

/// `models.*`
#[derive(Clone, Debug, SmartDefault, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ModelsSection {
    /// ONNX models of the Hugging Face hub that callers may use, under these names.
    #[schemars(extend("format" = "hub-models"))]
    pub allowed: Option<String>,
    /// ONNX models with their own settings, by the name for callers.
    #[schemars(extend("format" = "local-models"))]
    pub local: Option<String>,
    /// Models behind OpenAI's API for embeddings or the common API for reranking, by the name for callers.
    #[schemars(extend("format" = "endpoints"))]
    pub endpoints: Option<String>,
    /// Folder for downloaded models. The default is the cache of Hugging Face's libraries.
    #[schemars(extend("format" = "path"))]
    pub cache_dir: Option<PathBuf>,
    /// Threads of local models for each of queries, reranking and records; 0 selects them by the cores.
    #[schemars(range(max = 1_024))]
    pub threads: usize,
    /// Maximum rate at which each node embeds existing records in the background.
    #[default(500)]
    #[schemars(range(min = 1, max = 1_000_000), extend("unit" = "records per second"))]
    pub fill_records_per_second: u32,
    /// Whether the server of a folder also has the default model of `flotilla ingest`. It is not a key.
    #[serde(skip)]
    pub has_default_model: bool,
}

/// An entry of `models.local`. The files of the model provide the defaults.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LocalModelConfig {
    pub hub: Option<String>,
    pub folder: Option<PathBuf>,
    pub file: Option<String>,
    pub pooling: Option<String>,
    pub max_tokens: Option<u32>,
    pub query_prefix: Option<String>,
    pub passage_prefix: Option<String>,
}

impl LocalModelConfig {
    fn check(&self) -> Result<(), String> {
        if self.hub.is_some() == self.folder.is_some() {
            return Err("requires either hub or folder".to_owned());
        }
        if let Some(hub) = self.hub.as_deref().filter(|hub| !is_hub_model(hub)) {
            return Err(format!("hub: must be ORG/NAME or ORG/NAME@REVISION, got {hub}"));
        }
        if let Some(pooling) =
            self.pooling.as_deref().filter(|name| !matches!(*name, "mean" | "cls" | "last"))
        {
            return Err(format!("pooling: must be mean | cls | last, got {pooling}"));
        }
        match self.max_tokens {
            Some(tokens @ (..8 | 8_193..)) => Err(format!("max_tokens: must be 8 to 8192, got {tokens}")),
            _ => Ok(()),
        }
    }
}

impl ModelsSection {
    /// Returns the entries of `allowed` and of `local`.
    pub(crate) fn local_models(&self) -> anyhow::Result<Vec<(String, LocalModelConfig)>> {
        let ids: BTreeSet<&str> =
            self.allowed.iter().flat_map(|list| list.split(',')).map(str::trim).collect();
        let allowed = ids
            .into_iter()
            .map(|id| (id.to_owned(), LocalModelConfig { hub: Some(id.to_owned()), ..Default::default() }));
        let local = parse_local_models(self.local.as_deref().unwrap_or("{}")).map_err(anyhow::Error::msg)?;
        Ok(allowed.chain(local).collect())
    }

    pub(crate) fn endpoints(&self) -> anyhow::Result<Vec<(String, EndpointConfig)>> {
        parse_endpoints(self.endpoints.as_deref().unwrap_or("{}")).map_err(anyhow::Error::msg)
    }

    /// Rejects a name that two models have.
    pub(crate) fn check_names(&self) -> anyhow::Result<()> {
        let local = self.local_models()?.into_iter().map(|(name, _)| name);
        let mut seen = BTreeSet::new();
        for name in local.chain(self.endpoints()?.into_iter().map(|(name, _)| name)) {
            anyhow::ensure!(seen.insert(name.clone()), "models: two models have the name `{name}`");
        }
        Ok(())
    }

    /// Rejects the first missing key or folder.
    pub(crate) fn check_files(&self) -> anyhow::Result<()> {
        for (name, endpoint) in self.endpoints()? {
            endpoint.read_key().map_err(|error| anyhow::anyhow!("models.endpoints: {name}: {error}"))?;
        }
        for (name, model) in self.local_models()? {
            if let Some(folder) = model.folder.filter(|folder| !folder.is_dir()) {
                anyhow::bail!("models.local: {name}: the folder {} does not exist", folder.display());
            }
        }
        Ok(())
    }
}

pub(crate) fn is_hub_model(text: &str) -> bool {
    let repository = text.split('@').next().unwrap_or_default();
    let mut parts = text.split(['/', '@']);
    is_name(text)
        && repository.matches('/').count() == 1
        && parts.all(|part| !part.is_empty() && !part.starts_with('.'))
}

pub(crate) fn parse_local_models(text: &str) -> Result<Vec<(String, LocalModelConfig)>, String> {
    parse_entries(text, LocalModelConfig::check)
}

pub(crate) fn parse_endpoints(text: &str) -> Result<Vec<(String, EndpointConfig)>, String> {
    parse_entries(text, EndpointConfig::check)
}
