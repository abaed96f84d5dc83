//! Creates the models that the configuration allows. Local models require the feature `onnx`.

use std::collections::BTreeMap;
use std::sync::Arc;

use clap::Args;
use flotilla_cli::models::DEFAULT_MODEL;
use flotilla_models::{Endpoint, Model, Models};

use crate::config::{LocalModelConfig, ModelsSection};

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
    let mut entries = config.local_models()?;
    let is_missing = entries.iter().all(|(name, _)| name != DEFAULT_MODEL);
    let unlisted = (config.has_default_model && is_missing).then_some(DEFAULT_MODEL);
    entries.extend(
        unlisted.map(|name| (name.into(), LocalModelConfig { hub: Some(name.into()), ..Default::default() })),
    );
    let mut models = local_models(config, entries)?;
    for (name, settings) in config.endpoints()? {
        let endpoint = Endpoint::new(&name, settings)
            .map_err(|error| anyhow::anyhow!("models.endpoints: {name}: {error}"))?;
        models.insert(name, Arc::new(endpoint));
    }
    Ok(Models::new(models).with_unlisted(unlisted))
}

#[cfg(feature = "onnx")]
fn local_models(
    config: &ModelsSection,
    entries: Vec<(String, LocalModelConfig)>,
) -> anyhow::Result<BTreeMap<String, Arc<dyn Model>>> {
    use flotilla_onnx::{LocalModel, ModelSource, Options, Runtime};

    let runtime =
        Runtime::new(Options { threads: config.threads, cache_dir: config.cache_dir.clone(), decoder });
    let models = entries.into_iter().map(|(name, settings)| {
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

/// Decodes a picture in a process of its own. Its memory is outside the budget, so only one runs at a time.
#[cfg(feature = "onnx")]
#[cfg_attr(not(feature = "documents"), expect(unused_variables))]
fn decoder(file: &[u8], shape: flotilla_onnx::PictureShape) -> Result<Vec<u8>, flotilla_models::Error> {
    use flotilla_models::Error;

    #[cfg(feature = "documents")]
    if crate::document_page::has_parser_command() {
        static TURN: std::sync::Mutex<()> = std::sync::Mutex::new(());
        let flotilla_onnx::PictureShape { width, height, short_side, is_bicubic } = shape;
        let shape = flotilla_documents::PixelShape { size: [width, height], short_side, is_bicubic };
        let _turn = TURN.lock();
        let pixels = flotilla_documents::process::pixels(file, shape);
        return pixels.map_err(|error| Error::Unavailable(format!("{error:#}")))?.map_err(Error::Rejected);
    }
    Err(Error::Faulty("only the program `flotilla` with the feature `documents` reads pictures".to_owned()))
}

#[cfg(not(feature = "onnx"))]
fn local_models(
    _: &ModelsSection,
    entries: Vec<(String, LocalModelConfig)>,
) -> anyhow::Result<BTreeMap<String, Arc<dyn Model>>> {
    if let Some((name, _)) = entries.first() {
        anyhow::bail!(
            "models: this build cannot run the local model `{name}`: use a package or the image, or build with `--features onnx`"
        );
    }
    Ok(BTreeMap::new())
}
