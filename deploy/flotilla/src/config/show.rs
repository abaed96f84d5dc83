//! Formats settings as a commented YAML file, or as JSON.

use serde_json::json;

use super::keys::{KEYS, Key, ValueKind};
use super::settings::Settings;
use super::value::Setting;

/// Returns the value of each key. A key without a value is null.
pub fn values(settings: &Settings) -> serde_json::Value {
    KEYS.iter().map(|key| (key.name, value_json(settings, key))).collect()
}

fn value_json(settings: &Settings, key: &Key) -> serde_json::Value {
    let set = settings.get(key.name).map(|(setting, _)| setting.to_string());
    let text = set.unwrap_or_else(|| key.default.clone());
    match key.kind {
        _ if text.is_empty() => json!(null),
        ValueKind::Number { .. } | ValueKind::Flag => text.parse().unwrap_or_default(),
        _ => json!(text),
    }
}

/// Returns a commented YAML file with all keys, which sets the same values again when it is loaded.
pub fn show(settings: &Settings) -> String {
    show_keys(KEYS.iter(), settings)
}

/// Like [`show`], with some keys in the order of [`KEYS`].
pub fn show_keys<'a>(keys: impl Iterator<Item = &'a Key>, settings: &Settings) -> String {
    let mut text = String::new();
    let mut open: Vec<&str> = Vec::new();
    for key in keys {
        let steps: Vec<&str> = key.name.split('.').collect();
        let (sections, leaf) = steps.split_at(steps.len() - 1);
        let shared = open.iter().zip(sections).take_while(|(a, b)| a == b).count();
        open.truncate(shared);
        for section in &sections[shared..] {
            let indent = "  ".repeat(open.len());
            open.push(section);
            let prefix = open.join(".") + ".";
            let has_value = |key: &Key| !key.default.is_empty() || settings.get(key.name).is_some();
            let is_used = KEYS.iter().any(|key| key.name.starts_with(&prefix) && has_value(key));
            text.push_str(&format!("{indent}{}{section}:\n", if is_used { "" } else { "# " }));
        }
        show_key(&mut text, &"  ".repeat(open.len()), leaf.concat().as_str(), key, settings);
    }
    text
}

fn show_key(text: &mut String, indent: &str, leaf: &str, key: &Key, settings: &Settings) {
    let default =
        if key.default.is_empty() { "no default".to_owned() } else { format!("default {}", key.default) };
    text.push_str(&format!("{indent}# {}\n", key.doc));
    let live_note = if key.is_live { ", can be changed without a restart" } else { "" };
    text.push_str(&format!("{indent}# {}, {default}{live_note}", key.allowed_values()));
    *text += &match settings.get(key.name) {
        Some((value, source)) => format!(". Set by {source}\n{indent}{leaf}: {}\n", yaml(value)),
        None if key.default.is_empty() => format!("\n{indent}# {leaf}:\n"),
        None => format!("\n{indent}{leaf}: {}\n", key.default),
    };
}

/// Formats a value for YAML. Quotes text that YAML could read as another type.
fn yaml(value: &Setting) -> String {
    let text = match value {
        Setting::Text(text) => text,
        Setting::Shards(_) => return format!("\"{value}\""),
        Setting::Number(_) | Setting::Flag(_) => return value.to_string(),
    };
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '/' | '.' | '-' | '_'));
    let is_word = text.contains('/') || KEYS.iter().any(|key| key.default == *text);
    if is_word && is_plain && !text.starts_with('-') {
        return text.clone();
    }
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}

fn escape(c: char) -> String {
    match c {
        '"' | '\\' => format!("\\{c}"),
        ' '..='~' => c.to_string(),
        c => format!("\\U{:08x}", u32::from(c)),
    }
}
