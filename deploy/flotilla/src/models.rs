//! Creates the models that the configuration allows. Local models require the feature `onnx`.

use std::collections::BTreeMap;
use std::sync::Arc;

use clap::Args;
use flotilla_models::{Endpoint, Model, Models};

use crate::config::ModelsSection;

// The flag of all commands that start a server. A doc comment would replace their descriptions.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ModelArgs {
    /// ONNX model of the Hugging Face hub that callers may use; can be repeated [default: models.allowed]
    #[arg(long, value_name = "ORG/NAME")]
    pub(crate) model: Vec<String>,
}

impl ModelArgs {
    /// Returns the configuration key, the flag and its value.
    pub(crate) fn flag(&self) -> Option<(&'static str, &'static str, String)> {
        (!self.model.is_empty()).then(|| ("models.allowed", "--model", self.model.join(",")))
    }
}

/// Loads and contacts no model.
pub(crate) fn open(config: &ModelsSection) -> anyhow::Result<Models> {
    // A missing key must not stop a process that also serves other collections.
    if let Err(error) = config.check_files() {
        tracing::warn!("{error}");
    }
    let mut models = local_models(config)?;
    for (name, settings) in config.endpoints()? {
        let endpoint = Endpoint::new(&name, settings)
            .map_err(|error| anyhow::anyhow!("models.endpoints: {name}: {error}"))?;
        models.insert(name, Arc::new(endpoint));
    }
    Ok(Models::new(models))
}

#[cfg(feature = "onnx")]
fn local_models(config: &ModelsSection) -> anyhow::Result<BTreeMap<String, Arc<dyn Model>>> {
    use flotilla_onnx::{LocalModel, ModelSource, Options, Runtime};

    let runtime = Runtime::new(Options { threads: config.threads, cache_dir: config.cache_dir.clone() });
    let models = config.local_models()?.into_iter().map(|(name, settings)| {
        let model = LocalModel {
            source: match settings.folder {
                Some(folder) => ModelSource::Folder(folder),
                None => ModelSource::Hub(settings.hub.unwrap_or_default()),
            },
            file: settings.file,
            pooling: settings.pooling,
            tokens_max: settings.max_tokens,
            query_prefix: settings.query_prefix,
            passage_prefix: settings.passage_prefix,
        };
        (name, runtime.model(model))
    });
    Ok(models.collect())
}

#[cfg(not(feature = "onnx"))]
fn local_models(config: &ModelsSection) -> anyhow::Result<BTreeMap<String, Arc<dyn Model>>> {
    if let Some((name, _)) = config.local_models()?.first() {
        anyhow::bail!(
            "models: this build cannot run the local model `{name}`: use a package or the image, or build with `--features onnx`"
        );
    }
    Ok(BTreeMap::new())
}
