//! Configuration of a server: environment variables override the YAML file, and flags override both.
//!
//! The type [`Config`] defines every key with its meaning, default, bounds and unit. An unknown key is an
//! error, which suggests the most similar known key. All problems are reported at once, each with its
//! location. This module does not use the network or the data folder.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use flotilla_router::ServerFiles;
use serde_json::{Value as Json, json};

mod command;
mod file;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod keys;
pub mod member;
mod problem_list;
pub mod reload;
mod restored;
mod sections;
pub mod security;
mod start_check;
mod yaml;

pub use command::ConfigArgs;
use keys::{KEYS, Key, ValueKind};
use member::{MemberRole, Shard};
pub use problem_list::ProblemList;
pub use restored::RestoredSettings;
pub use sections::*;

/// The value of a key.
#[derive(Clone, Debug, PartialEq)]
pub enum Setting {
    /// A whole number within the key's bounds.
    Number(u64),
    /// A boolean.
    Flag(bool),
    /// Text: one of the key's allowed words, an address or a path.
    Text(String),
    /// The shards of a cluster.
    Shards(Vec<Shard>),
}

impl std::fmt::Display for Setting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Setting::Number(number) => number.fmt(f),
            Setting::Flag(flag) => flag.fmt(f),
            Setting::Text(text) => text.fmt(f),
            Setting::Shards(shards) => {
                let texts: Vec<String> = shards.iter().map(Shard::to_string).collect();
                texts.join(",").fmt(f)
            }
        }
    }
}

/// A problem in the configuration, with its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigProblem {
    /// `file:line`, the environment variable or the flag.
    pub location: String,
    /// The key or section with the problem, which therefore counts as not set. For an unknown key, the most
    /// similar known one. Empty: the whole file.
    pub key: String,
    /// Description with the key, the limit and the value.
    pub message: String,
}

impl ConfigProblem {
    fn new(location: impl Into<String>, key: impl Into<String>, message: impl Into<String>) -> ConfigProblem {
        ConfigProblem { location: location.into(), key: key.into(), message: message.into() }
    }
}

/// All problems of a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidConfig(pub Vec<ConfigProblem>);

impl std::fmt::Display for InvalidConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (i, ConfigProblem { location, message, .. }) in self.0.iter().enumerate() {
            write!(f, "{}{location}: {message}", if i == 0 { "" } else { "\n" })?;
        }
        Ok(())
    }
}

impl std::error::Error for InvalidConfig {}

impl InvalidConfig {
    /// Whether `other`, the result of a later check, can be a consequence of these problems: it names one of
    /// their keys, or one of them changes the role of the process.
    fn may_cause(&self, other: &str) -> bool {
        self.0.iter().any(|ConfigProblem { key, .. }| {
            let is_known = keys::find(key).is_some() || keys::is_section(key);
            let affects_role = MemberRole::KEYS.iter().any(|name| name.starts_with(key.as_str()));
            key.is_empty() || is_known && (affects_role || other.contains(key.as_str()))
        })
    }
}

/// The content of a configuration file, or the reason why it cannot be read. A stream returns its content
/// only once, so the same text must be used for every step.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ConfigText {
    name: String,
    content: Result<Vec<u8>, String>,
}

impl ConfigText {
    fn read(path: &Path) -> ConfigText {
        let content = flotilla_node::env::fs::read(path).map_err(|error| error.to_string());
        ConfigText { name: path.display().to_string(), content }
    }
}

/// The keys that were set, each with its location. All other keys have their defaults.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Settings(BTreeMap<&'static str, (Setting, String)>);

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
    fn parse(
        file: Option<&ConfigText>,
        environment: impl Iterator<Item = (String, String)>,
        flags: &[(&'static str, &str, String)],
    ) -> Result<Settings, InvalidConfig> {
        let (settings, invalid) = Settings::parse_valid(file, environment, flags);
        if invalid.0.is_empty() { Ok(settings) } else { Err(invalid) }
    }

    /// Like [`Settings::parse`], but also returns the valid keys of an invalid configuration.
    fn parse_valid(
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

    fn take_file(&mut self, name: &str, text: &str, problems: &mut Vec<ConfigProblem>) {
        let parsed = file::parse(name, text);
        problems.extend(parsed.problems);
        for (key, setting, location) in parsed.settings {
            self.0.insert(key.name, (setting, location));
        }
    }

    fn take_environment(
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
                    problems.extend(
                        suggest_variable(&variable)
                            .map(|message| ConfigProblem::new(location, variable, message)),
                    );
                }
                None => {}
            }
        }
    }

    fn take_flags(&mut self, flags: &[(&'static str, &str, String)], problems: &mut Vec<ConfigProblem>) {
        for (name, flag, text) in flags {
            match keys::find(name) {
                Some(key) => self.take(key, text, (*flag).to_owned(), problems),
                None => problems.push(ConfigProblem::new(*flag, *name, format!("unknown key `{name}`"))),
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
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether no key was set.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn shards(&self) -> &[Shard] {
        match self.0.get("cluster.shards") {
            Some((Setting::Shards(shards), _)) => shards,
            _ => &[],
        }
    }

    /// Replaces the defaults with the keys that are set.
    fn to_config(&self) -> serde_json::Result<Config> {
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
        Ok(Config {
            server_files: ServerFiles { settings: variables, api_keys_file, routers_folder: None },
            ..config
        })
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
const SHARD_KEY: &str = "cluster.shard_id";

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

/// Parses the value of `key`. The error contains the allowed values and the text.
fn setting_from_text(key: &Key, text: &str) -> Result<Setting, String> {
    match key.kind {
        ValueKind::Number { min, max } => match text.parse::<u64>() {
            Ok(number) if (min..=max).contains(&number) => Ok(Setting::Number(number)),
            _ => Err(invalid_value(key, text)),
        },
        ValueKind::Flag => text.parse().map(Setting::Flag).map_err(|_| invalid_value(key, text)),
        ValueKind::Word(ref words) if words.iter().any(|word| word == text) => {
            Ok(Setting::Text(text.to_owned()))
        }
        ValueKind::Ratio if text.parse().is_ok_and(|ratio: f64| (0.0..=1.0).contains(&ratio)) => {
            Ok(Setting::Text(text.to_owned()))
        }
        ValueKind::Address if text.parse::<IpAddr>().is_ok() => Ok(Setting::Text(text.to_owned())),
        ValueKind::Address if text == "localhost" => Ok(Setting::Text(Ipv4Addr::LOCALHOST.to_string())),
        ValueKind::Path | ValueKind::Text if !text.is_empty() => Ok(Setting::Text(text.to_owned())),
        ValueKind::Shards => member::shards(text).map(Setting::Shards),
        ValueKind::Hosts if text.split(',').map(str::trim).all(is_host_pattern) => {
            Ok(Setting::Text(text.to_owned()))
        }
        ValueKind::Origins if text.split(',').map(str::trim).all(is_origin) => {
            Ok(Setting::Text(text.to_owned()))
        }
        ValueKind::HubModels if text.split(',').map(str::trim).all(is_hub_model) => Ok(single_line(text)),
        ValueKind::LocalModels => parse_local_models(text).map(|_| single_line(text)),
        ValueKind::Endpoints => parse_endpoints(text).map(|_| single_line(text)),
        _ => Err(invalid_value(key, text)),
    }
}

/// A backup stores each setting on one line.
fn single_line(text: &str) -> Setting {
    Setting::Text(text.replace(['\n', '\r'], " "))
}

/// Whether a browser can send this origin. Any other text would silently match no page.
fn is_origin(text: &str) -> bool {
    let Some((scheme, host)) = text.split_once("://") else { return text == "*" };
    [scheme, host].iter().all(|part| {
        !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || "-._:[]".contains(c))
    })
}

fn is_host_pattern(text: &str) -> bool {
    let mut labels = text.strip_prefix("*.").unwrap_or(text).split('.');
    text == "*"
        || labels.all(|label| {
            !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
        })
}

fn invalid_value(key: &Key, text: &str) -> String {
    format!("must be {}{}, got {text}", key.kind.allowed_values(), unit(key))
}

fn unit(key: &Key) -> String {
    if key.unit.is_empty() { String::new() } else { format!(" {}", key.unit) }
}

#[cfg(test)]
mod tests;
