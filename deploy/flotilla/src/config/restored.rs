//! Merges the settings in a backup into a configuration file.

use std::path::Path;

use super::keys::{self, KEYS};
use super::settings::Settings;
use super::show::show_keys;
use super::value::{Setting, setting_from_text};

/// The keys that describe the place and the role of one process. A new installation has its own values.
pub(super) const PROCESS_KEYS: [&str; 12] = [
    "server.bind",
    "server.port",
    "storage.data_dir",
    "cluster.enabled",
    "cluster.mode",
    "cluster.shards",
    "cluster.shard_id",
    "cluster.router_address",
    "replication.enabled",
    "replication.role",
    "replication.bind_address",
    "replication.master_address",
];
const API_KEYS_KEY: &str = "security.api_keys_file";
const SOURCE: &str = "flotilla restore";

/// A configuration with the settings of a backup.
#[derive(Debug, Default)]
pub struct RestoredSettings {
    settings: Settings,
    /// The keys that were added.
    pub added: Vec<&'static str>,
    /// Each stored setting that was not applied, with the reason.
    pub skipped: Vec<String>,
}

impl RestoredSettings {
    /// Starts with the content of `file`, if it exists.
    ///
    /// # Errors
    /// If the file is invalid.
    pub fn open(file: &Path) -> anyhow::Result<RestoredSettings> {
        let settings = Settings::load(file.exists().then_some(file), std::iter::empty(), &[])?;
        Ok(RestoredSettings { settings, ..RestoredSettings::default() })
    }

    /// Sets the key file, unless the configuration has one.
    pub fn add_api_keys_file(&mut self, path: &Path) {
        self.add_setting(API_KEYS_KEY, Setting::Text(path.display().to_string()));
    }

    /// Adds the keys that are not set yet. `stored` contains one environment variable per line.
    pub fn add(&mut self, stored: &str) {
        for (variable, text) in stored.lines().filter_map(|line| line.split_once('=')) {
            let Some(key) = KEYS.iter().find(|key| keys::variable(key.name) == variable) else {
                self.skipped.push(format!("{variable}={text}: this version has no such key"));
                continue;
            };
            match setting_from_text(key, text) {
                Ok(_) if PROCESS_KEYS.contains(&key.name) => {
                    self.skipped.push(format!("{}: {text} describes the former process", key.name));
                }
                Ok(setting) => self.add_setting(key.name, setting),
                Err(error) => self.skipped.push(format!("{}: {error}", key.name)),
            }
        }
    }

    fn add_setting(&mut self, name: &'static str, setting: Setting) {
        match self.settings.get(name) {
            Some((present, _)) if *present == setting => {}
            Some((present, _)) => {
                self.skipped.push(format!("{name}: {setting}, because it is set to {present}"))
            }
            None => {
                self.settings.0.insert(name, (setting, SOURCE.to_owned()));
                self.added.push(name);
            }
        }
    }

    /// Returns the file, with a comment for each key that is set. It omits the defaults, because routers and
    /// nodes have different ones.
    pub fn to_yaml(&self) -> String {
        show_keys(KEYS.iter().filter(|key| self.settings.get(key.name).is_some()), &self.settings)
    }
}
