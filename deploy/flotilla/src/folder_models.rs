//! The local models that the owner of a data folder has allowed. Its file `models.json` has the form of the
//! key `models.local`. It contains no endpoints, so a copied folder cannot send texts or keys anywhere.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::Value as Json;
use tempfile::NamedTempFile;

use crate::config::ModelsSection;

const MODELS_FILE: &str = "models.json";

/// The settings of models by name.
type ModelEntries = BTreeMap<String, Json>;

pub(crate) struct FolderModels {
    folder: PathBuf,
    stored: ModelEntries,
    /// The stored entries, overridden by those of the configuration.
    merged: ModelEntries,
}

impl FolderModels {
    pub fn load(folder: &Path, config: &ModelsSection) -> anyhow::Result<FolderModels> {
        let path = folder.join(MODELS_FILE);
        let stored = read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let mut merged = stored.clone();
        merged.extend(entries(config)?);
        Ok(FolderModels { folder: folder.to_owned(), stored, merged })
    }

    /// Adds the stored models and the default one to the configuration.
    pub fn allow(&self, config: &mut ModelsSection) -> anyhow::Result<()> {
        // A build without local models must still open the folder.
        if cfg!(feature = "onnx") {
            config.allowed = None;
            config.has_default_model = true;
            config.local = Some(serde_json::to_string(&self.merged)?);
        }
        Ok(())
    }

    /// The caller must have the folder open. A failure is only logged, so a server starts on a full disk.
    pub fn save(&self) {
        if self.merged != self.stored
            && let Err(error) = self.write()
        {
            tracing::warn!(%error, "cannot store the allowed models in the data folder");
        }
    }

    fn write(&self) -> anyhow::Result<()> {
        let mut file = NamedTempFile::new_in(&self.folder)?;
        writeln!(file, "{}", serde_json::to_string_pretty(&self.merged)?)?;
        file.as_file().sync_all()?;
        file.persist(self.folder.join(MODELS_FILE))?;
        Ok(())
    }
}

fn read(path: &Path) -> anyhow::Result<ModelEntries> {
    // The start of the database reports a folder that cannot be read.
    let local = path.exists().then(|| std::fs::read_to_string(path)).transpose()?;
    entries(&ModelsSection { local, ..ModelsSection::default() })
}

fn entries(config: &ModelsSection) -> anyhow::Result<ModelEntries> {
    let mut entries = ModelEntries::new();
    for (name, mut model) in config.local_models()? {
        // The next server can have another working directory.
        model.folder = model.folder.map(std::path::absolute).transpose()?;
        let mut settings = serde_json::to_value(model)?;
        if let Json::Object(settings) = &mut settings {
            settings.retain(|_, value| !value.is_null());
        }
        entries.insert(name, settings);
    }
    Ok(entries)
}
