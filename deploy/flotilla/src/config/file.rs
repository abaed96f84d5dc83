//! Reads a YAML file into values by dotted key, each with its line number.

use serde_yaml_ng::Value;

use super::keys::{self, Key};
use super::member::{Shard, check_unique};
use super::{ConfigProblem, Setting, setting_from_text};

/// The values in a file, in its order, and its problems.
#[derive(Debug, Default)]
pub(super) struct Parsed {
    pub(super) settings: Vec<(&'static Key, Setting, String)>,
    pub(super) problems: Vec<ConfigProblem>,
}

/// Parses `text`. Messages contain `name` as the file name.
pub(super) fn parse(name: &str, text: &str) -> Parsed {
    let mut parsed = Parsed::default();
    match serde_yaml_ng::from_str::<Value>(text) {
        Ok(Value::Null) => {}
        Ok(root) => walk(&Source { name, text }, "", &root, &mut parsed),
        Err(error) => {
            let line = error.location().map_or(String::new(), |location| format!(":{}", location.line()));
            let message = format!("invalid YAML: {error}");
            parsed.problems.push(ConfigProblem::new(format!("{name}{line}"), "", message));
        }
    }
    parsed
}

struct Source<'a> {
    name: &'a str,
    text: &'a str,
}

impl Source<'_> {
    fn location(&self, path: &str) -> String {
        match line_of(self.text, path) {
            Some(line) => format!("{}:{line}", self.name),
            None => self.name.to_owned(),
        }
    }
}

fn walk(source: &Source, path: &str, value: &Value, parsed: &mut Parsed) {
    let Value::Mapping(fields) = value else {
        if !value.is_null() {
            let subject = if path.is_empty() { "the file" } else { path };
            parsed.problem(source, path, format!("{subject}: expected nested keys, got {}", describe(value)));
        }
        return;
    };
    for (name, value) in fields {
        let Some(name) = name.as_str() else {
            parsed.problem(source, path, format!("a key must be text, got {}", describe(name)));
            continue;
        };
        let path = if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
        add_value(source, &path, value, parsed);
    }
}

fn add_value(source: &Source, path: &str, value: &Value, parsed: &mut Parsed) {
    if let Some(key) = keys::find(path) {
        match setting(key, value) {
            Ok(Some(setting)) => parsed.settings.push((key, setting, source.location(path))),
            Ok(None) => {}
            Err(error) => parsed.problem(source, path, format!("{path}: {error}")),
        }
    } else if keys::is_section(path) {
        walk(source, path, value, parsed);
    } else {
        let leaf = first_leaf(path, value);
        let similar = keys::nearest(&leaf);
        let hint = similar.map_or(String::new(), |similar| format!("; did you mean `{similar}`?"));
        let message = format!("unknown key `{leaf}`{hint}");
        parsed.problems.push(ConfigProblem::new(source.location(path), similar.unwrap_or(&leaf), message));
    }
}

impl Parsed {
    fn problem(&mut self, source: &Source, path: &str, message: String) {
        self.problems.push(ConfigProblem::new(source.location(path), path, message));
    }
}

/// Returns the value of `key`, or `None` for an empty value, which selects the default.
fn setting(key: &Key, value: &Value) -> Result<Option<Setting>, String> {
    let text = match value {
        Value::Null => return Ok(None),
        Value::Sequence(list) if key.kind == keys::ValueKind::Shards => return shards(list).map(Some),
        Value::Bool(flag) => flag.to_string(),
        Value::Number(number) => number.to_string(),
        Value::String(text) if !matches!(key.kind, keys::ValueKind::Number { .. }) => text.clone(),
        other => return Err(format!("expected {}, got {}", key.kind.allowed_values(), describe(other))),
    };
    setting_from_text(key, &text).map(Some)
}

/// Parses the entries of `cluster.shards`.
fn shards(list: &[Value]) -> Result<Setting, String> {
    let shard = |(index, entry): (usize, &Value)| {
        let fields =
            entry.as_mapping().ok_or_else(|| format!("{index}: expected {{id, address, weight}}"))?;
        let allowed = ["id", "address", "weight"];
        if let Some((other, _)) =
            fields.iter().find(|(name, _)| !allowed.iter().any(|allowed| *name == allowed))
        {
            return Err(format!("{index}: unknown {}; must be id, address or weight", describe_name(other)));
        }
        let id = fields.get("id").ok_or_else(|| format!("{index}: id is missing"))?;
        let number = id.as_u64().and_then(|id| u32::try_from(id).ok());
        let number =
            number.ok_or_else(|| format!("{index}: id must be a whole number, got {}", describe(id)))?;
        let address = fields.get("address").and_then(Value::as_str);
        let address = address.ok_or_else(|| format!("{index}: address is missing"))?;
        let weight = match fields.get("weight") {
            Some(weight) => weight.as_f64().ok_or_else(|| format!("{index}: weight must be a number"))?,
            None => 1.0,
        };
        Shard::new(number, address, weight).map_err(|error| format!("{index}: {error}"))
    };
    let shards = list.iter().enumerate().map(shard).collect::<Result<Vec<_>, _>>()?;
    check_unique(&shards).map(|()| Setting::Shards(shards))
}

fn describe_name(value: &Value) -> String {
    value.as_str().map_or_else(|| describe(value), |text| format!("`{text}`"))
}

fn describe(value: &Value) -> String {
    match value {
        Value::Null => "nothing".to_owned(),
        Value::Bool(flag) => flag.to_string(),
        Value::Number(number) => number.to_string(),
        Value::String(text) => format!("the text \"{text}\""),
        Value::Sequence(_) => "a list".to_owned(),
        Value::Mapping(_) => "nested keys".to_owned(),
        Value::Tagged(_) => "a tagged value".to_owned(),
    }
}

fn first_leaf(path: &str, value: &Value) -> String {
    match value.as_mapping().and_then(|fields| fields.iter().next()) {
        Some((Value::String(name), inner)) => first_leaf(&format!("{path}.{name}"), inner),
        _ => path.to_owned(),
    }
}

/// Returns the line number, from 1, of the dotted `path`. For a key in braces, returns the line of the innermost section that starts a
/// line.
fn line_of(text: &str, path: &str) -> Option<usize> {
    let mut sections = std::iter::successors(Some(path), |path| Some(path.rsplit_once('.')?.0));
    let line = sections.find_map(|section| line_of_block_key(text, section));
    // The whole file can be in braces.
    line.or_else(|| Some(text.lines().position(|line| line.trim_start().starts_with('{'))? + 1))
}

/// Returns the line number, from 1, of the dotted `path` in block-style YAML, or `None` for keys in braces.
fn line_of_block_key(text: &str, path: &str) -> Option<usize> {
    let mut open: Vec<(usize, String)> = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let content = line.trim_start();
        let Some((name, _)) = content.split_once(':').filter(|_| !content.starts_with('#')) else { continue };
        let indent = line.len() - content.len();
        open.retain(|(outer, _)| *outer < indent);
        open.push((indent, name.trim().trim_matches(['"', '\'']).to_owned()));
        if open.iter().map(|(_, name)| name.as_str()).eq(path.split('.')) {
            return Some(number + 1);
        }
    }
    None
}
