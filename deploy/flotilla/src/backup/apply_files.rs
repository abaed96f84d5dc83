//! Applies the API keys and the settings of a backup to the files of a server. Like the data, they never
//! replace existing values.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use flotilla_cli::output::counted;
use flotilla_node::env::fs;
use flotilla_proto::server_files::{ROUTER_SETTINGS_FILE, SETTINGS_FILE, key_files};
use flotilla_security::credentials::KeyFile;
use serde_json::json;

use crate::config::RestoredSettings;

/// The files that a restore changes.
#[derive(Args, Debug)]
#[group(id = "files", multiple = true)]
pub struct ApplyFilesArgs {
    /// Add the stored API keys to this key file; created if it does not exist. A running server reloads its
    /// file
    #[arg(long, value_name = "FILE")]
    apply_keys: Option<PathBuf>,
    /// Add the stored settings to this YAML configuration file; created if it does not exist. Keys that it
    /// sets keep their values
    #[arg(long, value_name = "FILE")]
    apply_settings: Option<PathBuf>,
}

/// The new content of the files.
#[derive(Debug, Default)]
pub struct FileChanges<'a> {
    /// With the number of added keys.
    keys: Option<(&'a Path, KeyFile, usize)>,
    settings: Option<(&'a Path, RestoredSettings)>,
}

impl ApplyFilesArgs {
    /// Merges the `stored` files with the present ones. Writes nothing.
    ///
    /// # Errors
    /// If a file is invalid, or the backup has no keys.
    pub fn prepare(&self, stored: &BTreeMap<String, String>) -> anyhow::Result<FileChanges<'_>> {
        let mut changes = FileChanges::default();
        if let Some(path) = &self.apply_keys {
            let files = key_files(stored);
            anyhow::ensure!(!files.is_empty(), "--apply-keys: the backup contains no API keys");
            let mut keys = KeyFile::load(path).context("--apply-keys")?;
            let added: Result<usize, String> =
                files.iter().map(|content| keys.merge(KeyFile::parse(content.as_bytes())?)).sum();
            let added = added.map_err(anyhow::Error::msg).context("--apply-keys: the keys of the backup")?;
            changes.keys = Some((path, keys, added));
        }
        if let Some(path) = &self.apply_settings {
            let mut settings = RestoredSettings::open(path).context("--apply-settings")?;
            if let Some(keys_file) = &self.apply_keys {
                settings.add_api_keys_file(&std::path::absolute(keys_file)?);
            }
            for name in [SETTINGS_FILE, ROUTER_SETTINGS_FILE] {
                settings.add(stored.get(name).map_or("", String::as_str));
            }
            changes.settings = Some((path, settings));
        }
        Ok(changes)
    }
}

impl FileChanges<'_> {
    /// Writes the files, and adds the result to the output of the command.
    pub fn apply(self, text: &mut String, document: &mut serde_json::Value) -> anyhow::Result<()> {
        if let Some((path, keys, added)) = self.keys {
            keys.save(path).context("--apply-keys")?;
            *text += &format!("added {} to {}\n", counted(added as u64, "API key"), path.display());
            document["added_keys"] = json!(added);
        }
        if let Some((path, settings)) = self.settings {
            if !settings.added.is_empty() || !path.exists() {
                replace_config(path, &settings.to_yaml()).context("--apply-settings")?;
            }
            settings.skipped.iter().for_each(|skipped| eprintln!("not applied: {skipped}"));
            *text += &format!(
                "added {} to {}; check it with `flotilla config check`, and restart the servers\n",
                counted(settings.added.len() as u64, "setting"),
                path.display()
            );
            document["added_settings"] = json!(settings.added);
            document["skipped_settings"] = json!(settings.skipped);
        }
        Ok(())
    }
}

/// Keeps a copy of an existing file, because the new one lacks its comments.
fn replace_config(path: &Path, content: &str) -> std::io::Result<()> {
    let path = std::path::absolute(path)?;
    if path.exists() {
        let mut copy = path.clone().into_os_string();
        copy.push(".before-restore");
        std::fs::copy(&path, copy)?;
    }
    fs::write_atomic(&path, content.as_bytes())
}
