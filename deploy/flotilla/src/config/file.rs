//! Reads a YAML file into values by dotted key, each with its line number.

use serde_json::Value as Json;

use super::keys::{self, Key, ValueKind};
use super::problem_list::ConfigProblem;
use super::shards::{Shard, check_unique};
use super::value::{Setting, setting_from_text};
use super::yaml::{self, Yaml};

const EMPTY: &str = "is empty: set a value, or remove the line";

/// The values in a file, in its order, and its problems.
#[derive(Debug, Default)]
pub(super) struct Parsed {
    pub(super) settings: Vec<(&'static Key, Setting, String)>,
    pub(super) problems: Vec<ConfigProblem>,
    file_name: String,
}

/// Parses `text`. Messages contain `name` as the file name.
pub(super) fn parse(name: &str, text: &str) -> Parsed {
    let mut parsed = Parsed { file_name: name.to_owned(), ..Parsed::default() };
    match yaml::parse(text) {
        Ok(root) => parsed.add_section(root.referenced.line(), "", &root.value),
        Err(error) => {
            let line = error.location().map_or(0, |location| location.line());
            let message = error.render_with_formatter(&serde_saphyr::UserMessageFormatter);
            parsed.add_problem(line, "", format!("invalid YAML: {message}"));
        }
    }
    parsed
}

impl Parsed {
    /// Line 0 means an unknown line.
    fn location(&self, line: u64) -> String {
        if line == 0 { self.file_name.clone() } else { format!("{}:{line}", self.file_name) }
    }

    fn add_problem(&mut self, line: u64, key: &str, message: String) {
        self.problems.push(ConfigProblem::new(self.location(line), key, message));
    }

    fn add_section(&mut self, line: u64, path: &str, value: &Yaml) {
        let fields = match value {
            Yaml::Map(fields) => fields,
            Yaml::Null if is_protection(path) => {
                return self.add_problem(line, path, format!("{path}: {EMPTY}"));
            }
            Yaml::Null => return,
            other => {
                let subject = if path.is_empty() { "the file" } else { path };
                return self.add_problem(line, path, format!("{subject}: expected nested keys, got {other}"));
            }
        };
        for (name, value) in fields {
            let line = name.referenced.line();
            match &name.value {
                Yaml::Text(name) if path.is_empty() => self.add_value(line, name, value),
                Yaml::Text(name) => self.add_value(line, &format!("{path}.{name}"), value),
                other => self.add_problem(line, path, format!("a key must be text, got {other}")),
            }
        }
    }

    fn add_value(&mut self, line: u64, path: &str, value: &Yaml) {
        if let Some(key) = keys::find(path) {
            match setting(key, value) {
                Ok(Some(setting)) => self.settings.push((key, setting, self.location(line))),
                Ok(None) => {}
                Err(error) => self.add_problem(line, path, format!("{path}: {error}")),
            }
        } else if keys::is_section(path) {
            self.add_section(line, path, value);
        } else {
            let leaf = first_leaf(path, value);
            let similar = keys::nearest(&leaf);
            let hint = similar.map_or(String::new(), |similar| format!("; did you mean `{similar}`?"));
            self.add_problem(line, similar.unwrap_or(&leaf), format!("unknown key `{leaf}`{hint}"));
        }
    }
}

/// Whether a key or a section protects data. An empty one is usually a template with a missing variable, and
/// must not turn the protection off.
fn is_protection(path: &str) -> bool {
    path.starts_with("security") || path.ends_with("_file") || matches!(path, "hub.enabled" | "backup.to")
}

/// Returns the value of `key`, or `None` for an empty value, which selects the default.
fn setting(key: &Key, value: &Yaml) -> Result<Option<Setting>, String> {
    let is_list = matches!(key.kind, ValueKind::Origins | ValueKind::Hosts | ValueKind::HubModels);
    let is_map = matches!(
        key.kind,
        ValueKind::LocalModels | ValueKind::Endpoints | ValueKind::TenantClasses | ValueKind::Issuers
    );
    let text = match value {
        Yaml::Null if is_protection(key.name) => return Err(EMPTY.to_owned()),
        Yaml::Null => return Ok(None),
        Yaml::List(list) if key.kind == ValueKind::Shards => return shards(list).map(Some),
        Yaml::List(list) if is_list && list.is_empty() => return Ok(None),
        Yaml::List(list) if is_list => &with_commas(list)?,
        Yaml::Map(_) if is_map => &to_json(value)?.to_string(),
        Yaml::Literal(text) => text,
        Yaml::Text(text) if !matches!(key.kind, ValueKind::Number { .. }) => text,
        other => return Err(format!("expected {}, got {other}", key.kind.allowed_values())),
    };
    setting_from_text(key, text).map(Some)
}

fn to_json(value: &Yaml) -> Result<Json, String> {
    match value {
        Yaml::Null => Ok(Json::Null),
        Yaml::Literal(literal) => {
            literal.parse().map_err(|_| format!("expected a finite number, got {literal}"))
        }
        Yaml::Text(text) => Ok(text.as_str().into()),
        Yaml::List(list) => list.iter().map(to_json).collect(),
        Yaml::Map(fields) => fields
            .iter()
            .map(|(name, value)| match &name.value {
                Yaml::Text(name) => Ok((name.clone(), to_json(value)?)),
                other => Err(format!("a key must be text, got {other}")),
            })
            .collect(),
    }
}

fn with_commas(list: &[Yaml]) -> Result<String, String> {
    let texts = list.iter().map(|entry| match entry {
        Yaml::Literal(text) | Yaml::Text(text) => Ok(text.as_str()),
        other => Err(format!("expected a text, got {other}")),
    });
    Ok(texts.collect::<Result<Vec<_>, _>>()?.join(","))
}

/// Parses the entries of `cluster.shards`.
fn shards(list: &[Yaml]) -> Result<Setting, String> {
    let mut shards = Vec::new();
    for (index, entry) in list.iter().enumerate() {
        shards.push(shard(entry).map_err(|error| format!("{index}: {error}"))?);
    }
    check_unique(&shards).map(|()| Setting::Shards(shards))
}

fn shard(entry: &Yaml) -> Result<Shard, String> {
    let Yaml::Map(fields) = entry else { return Err("expected {id, address, weight}".to_owned()) };
    let mut id = None;
    let mut address = None;
    let mut weight = 1.0;
    for (name, value) in fields {
        match &name.value {
            Yaml::Text(name) if name == "id" => {
                id = Some(number(value).ok_or_else(|| format!("id must be a whole number, got {value}"))?);
            }
            Yaml::Text(name) if name == "address" => address = Some(value),
            Yaml::Text(name) if name == "weight" => {
                weight = number(value).ok_or("weight must be a number")?
            }
            Yaml::Text(name) => return Err(format!("unknown `{name}`; must be id, address or weight")),
            other => return Err(format!("unknown {other}; must be id, address or weight")),
        }
    }
    let id = id.ok_or("id is missing")?;
    let Some(Yaml::Text(address)) = address else { return Err("address is missing".to_owned()) };
    Shard::new(id, address, weight)
}

fn number<T: std::str::FromStr>(value: &Yaml) -> Option<T> {
    if let Yaml::Literal(text) = value { text.parse().ok() } else { None }
}

fn first_leaf(path: &str, value: &Yaml) -> String {
    if let Yaml::Map(fields) = value
        && let Some((name, inner)) = fields.first()
        && let Yaml::Text(name) = &name.value
    {
        return first_leaf(&format!("{path}.{name}"), inner);
    }
    path.to_owned()
}
