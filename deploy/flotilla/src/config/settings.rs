//! Collects the keys that the file, the environment variables and the flags set.

use std::collections::BTreeMap;
use std::path::Path;

use flotilla_router::ServerFiles;
use serde_json::{Value as Json, json};

use super::file;
use super::keys::{self, KEYS, Key};
use super::problem_list::{ConfigProblem, InvalidConfig};
use super::sections::Config;
use super::shards::Shard;
use super::value::{Setting, setting_from_text};

/// The content of a configuration file, or the reason why it cannot be read. A stream returns its content
/// only once, so the same text must be used for every step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfigText {
    name: String,
    content: Result<Vec<u8>, String>,
}

impl ConfigText {
    pub(crate) fn read(path: &Path) -> ConfigText {
        let content = flotilla_node::env::fs::read(path).map_err(|error| error.to_string());
        ConfigText { name: path.display().to_string(), content }
    }
}

/// The keys that were set, each with its location. All other keys have their defaults.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Settings(pub(super) BTreeMap<&'static str, (Setting, String)>);

impl Settings {
    /// Reads the file (if any), then the environment variables, then the flags. Later sources override
    /// earlier ones.
    pub fn load(
        file: Option<&Path>,
        environment: impl Iterator<Item = (String, String)>,
        flags: &[(&'static str, &str, String)],
    ) -> Result<Settings, InvalidConfig> {
        Settings::parse(file.map(ConfigText::read).as_ref(), environment, flags)
    }

    /// Like [`Settings::load`], for a file that has already been read.
    pub(super) fn parse(
        file: Option<&ConfigText>,
        environment: impl Iterator<Item = (String, String)>,
        flags: &[(&'static str, &str, String)],
    ) -> Result<Settings, InvalidConfig> {
        let (settings, invalid) = Settings::parse_valid(file, environment, flags);
        if invalid.0.is_empty() { Ok(settings) } else { Err(invalid) }
    }

    /// Like [`Settings::parse`], but also returns the valid keys of an invalid configuration.
    pub(crate) fn parse_valid(
        file: Option<&ConfigText>,
        environment: impl Iterator<Item = (String, String)>,
        flags: &[(&'static str, &str, String)],
    ) -> (Settings, InvalidConfig) {
        let mut settings = Settings::default();
        let mut problems = Vec::new();
        if let Some(ConfigText { name, content }) = file {
            match content.as_deref().map(std::str::from_utf8) {
                Ok(Ok(text)) => settings.take_file(name, text, &mut problems),
                Ok(Err(_)) => problems.push(ConfigProblem::new(name.as_str(), "", "not UTF-8 text")),
                Err(error) => problems.push(ConfigProblem::new("--config", "", error.as_str())),
            }
        }
        settings.take_environment(environment, &mut problems);
        settings.take_flags(flags, &mut problems);
        if let Err(error) = settings.to_config() {
            problems.push(ConfigProblem::new("configuration", "", error.to_string()));
        }
        (settings, InvalidConfig(problems))
    }

    pub(super) fn take_file(&mut self, name: &str, text: &str, problems: &mut Vec<ConfigProblem>) {
        let parsed = file::parse(name, text);
        problems.extend(parsed.problems);
        for (key, setting, location) in parsed.settings {
            self.0.insert(key.name, (setting, location));
        }
    }

    pub(super) fn take_environment(
        &mut self,
        environment: impl Iterator<Item = (String, String)>,
        problems: &mut Vec<ConfigProblem>,
    ) {
        for (variable, text) in environment {
            let location = format!("environment {variable}");
            match KEYS.iter().find(|key| keys::variable(key.name) == variable) {
                Some(key) => self.take(key, &text, location, problems),
                // Pods of a StatefulSet have this variable. `FLOTILLA_CLUSTER_SHARD_ID` overrides it.
                None if variable == SHARD_ID
                    && !text.is_empty()
                    && self.0.get(SHARD_KEY).is_none_or(is_from_file) =>
                {
                    if let Some(key) = keys::find(SHARD_KEY) {
                        self.take(key, &text, location, problems);
                    }
                }
                None if variable.starts_with("FLOTILLA_") => {
                    let suggestion = suggest_variable(&variable);
                    problems.extend(suggestion.map(|text| ConfigProblem::new(location, &variable, text)));
                }
                None => {}
            }
        }
    }

    fn take_flags(&mut self, flags: &[(&'static str, &str, String)], problems: &mut Vec<ConfigProblem>) {
        for (name, flag, text) in flags {
            match keys::find(name) {
                Some(key) => self.take(key, text, (*flag).to_owned(), problems),
                None => problems.push(ConfigProblem::new(*flag, name, format!("unknown key `{name}`"))),
            }
        }
    }

    fn take(&mut self, key: &'static Key, text: &str, location: String, problems: &mut Vec<ConfigProblem>) {
        match setting_from_text(key, text) {
            Ok(setting) => drop(self.0.insert(key.name, (setting, location))),
            Err(error) => {
                problems.push(ConfigProblem::new(location, key.name, format!("{}: {error}", key.name)));
            }
        }
    }

    /// Returns the value of a key and its location, or `None` if the key is not set.
    pub fn get(&self, name: &str) -> Option<(&Setting, &str)> {
        self.0.get(name).map(|(setting, location)| (setting, location.as_str()))
    }

    /// Number of keys that are set.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn shards(&self) -> &[Shard] {
        match self.0.get("cluster.shards") {
            Some((Setting::Shards(shards), _)) => shards,
            _ => &[],
        }
    }

    /// Replaces the defaults with the keys that are set.
    pub(super) fn to_config(&self) -> serde_json::Result<Config> {
        let mut tree = serde_json::to_value(Config::default())?;
        let mut variables = String::new();
        for key in KEYS.iter() {
            let Some((setting, _)) = self.get(key.name) else { continue };
            let text = setting.to_string();
            let value = key.name.split('.').fold(&mut tree, |section, name| &mut section[name]);
            *value = match setting {
                Setting::Flag(flag) => json!(flag),
                _ if value.is_u64() => json!(text.parse::<u64>().ok()),
                _ if value.is_f64() => json!(text.parse::<f64>().ok()),
                _ => Json::String(text.clone()),
            };
            if text != key.default {
                variables += &format!("{}={text}\n", keys::variable(key.name));
            }
        }
        let config: Config = serde_json::from_value(tree)?;
        // Secrets are always in separate files, so the variables contain none.
        let api_keys_file = config.security.api_keys_file.clone();
        let server_files = ServerFiles { settings: variables, api_keys_file, routers_folder: None };
        Ok(Config { server_files, ..config })
    }
}

impl From<&Settings> for Config {
    fn from(settings: &Settings) -> Config {
        // The conversion cannot fail, because the loader rejects such settings.
        settings.to_config().unwrap_or_default()
    }
}

/// The environment variable of a pod that contains the shard id, and the key that it sets.
const SHARD_ID: &str = "SHARD_ID";
pub(crate) const SHARD_KEY: &str = "cluster.shard_id";

/// Whether the value comes from the file.
fn is_from_file((_, location): &(Setting, String)) -> bool {
    !location.starts_with("environment ")
}

/// Recognizes a misspelled variable. Ignores other variables with the prefix `FLOTILLA_`: Kubernetes sets
/// `FLOTILLA_SERVICE_HOST` and similar ones for a service of that name.
fn suggest_variable(variable: &str) -> Option<String> {
    let mut known = KEYS.iter().map(|key| keys::variable(key.name));
    let similar = known.find(|name| strsim::damerau_levenshtein(variable, name) <= 2)?;
    Some(format!("unknown variable; did you mean `{similar}`?"))
}
