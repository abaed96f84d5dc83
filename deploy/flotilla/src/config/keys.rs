//! The [list](KEYS) of configuration keys, derived from the JSON schema of [`Config`]. `config show` prints
//! it, and the loader rejects all other keys.

use std::sync::LazyLock;

use flotilla_model::similar_names::most_similar;
use schemars::generate::SchemaSettings;
use serde_json::Value as Json;

use super::sections::Config;

/// All keys, in the order of the fields.
pub static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
    // A schema for serialization lists all fields as required, in their order.
    let settings =
        SchemaSettings::default().for_serialize().with(|settings| settings.inline_subschemas = true);
    let schema = settings.into_generator().into_root_schema_for::<Config>();
    let mut keys = Vec::new();
    let defaults = serde_json::to_value(Config::default()).unwrap_or_default();
    add_section("", schema.as_value(), &defaults, &mut keys);
    keys
});

fn add_section(prefix: &str, section: &Json, defaults: &Json, keys: &mut Vec<Key>) {
    for field in section["required"].as_array().into_iter().flatten().map(text) {
        let schema = &section["properties"][&field];
        if schema["type"] == "object" {
            add_section(&format!("{prefix}{field}."), schema, &defaults[&field], keys);
        } else {
            keys.push(Key {
                name: format!("{prefix}{field}").leak(),
                kind: ValueKind::of(schema),
                default: text(&defaults[&field]),
                unit: text(&schema["unit"]),
                doc: text(&schema["description"]).replace('\n', " "),
                is_live: schema["live"] == true,
            });
        }
    }
}

/// Returns a value without quotes and without trailing zeros. Null results in an empty text.
fn text(value: &Json) -> String {
    match (value, value.as_f64()) {
        (Json::Null, _) => String::new(),
        (Json::String(text), _) => text.clone(),
        (_, Some(number)) if value.is_f64() => number.to_string(),
        _ => value.to_string(),
    }
}

/// A key of the configuration.
#[derive(Clone, Debug)]
pub struct Key {
    /// Dotted name, as nested in the file.
    pub name: &'static str,
    /// The type of the value.
    pub kind: ValueKind,
    /// Value of a key that is not set; empty without a default.
    pub default: String,
    /// Unit of a number; empty for a plain count.
    pub unit: String,
    /// Description for users.
    pub doc: String,
    /// Whether changes in the file take effect without a restart.
    pub is_live: bool,
}

impl Key {
    /// Describes the allowed values, with their unit.
    pub fn allowed_values(&self) -> String {
        format!("{} {}", self.kind.allowed_values(), self.unit).trim_end().to_owned()
    }
}

/// The type of a key's value.
#[derive(Clone, Debug, PartialEq)]
pub enum ValueKind {
    /// A whole number within bounds.
    Number {
        /// Smallest value.
        min: u64,
        /// Largest value.
        max: u64,
    },
    /// A boolean.
    Flag,
    /// One of these words.
    Word(Vec<String>),
    /// An IP address.
    Address,
    /// A fraction from 0 to 1.
    Ratio,
    /// A folder or a file.
    Path,
    /// Any text.
    Text,
    /// The shards of a cluster.
    Shards,
    /// Origins of web pages, with commas between them.
    Origins,
    /// Host names, with commas between them.
    Hosts,
    /// Repositories of the Hugging Face hub, with commas between them.
    HubModels,
    /// The settings of local models by name, as JSON.
    LocalModels,
    /// The settings of endpoints by name, as JSON.
    Endpoints,
    /// The limits of tenant classes by name, as JSON.
    TenantClasses,
    /// The settings of OpenID Connect issuers by name, as JSON.
    Issuers,
}

impl ValueKind {
    fn of(schema: &Json) -> ValueKind {
        if let Some(words) = schema["enum"].as_array() {
            return ValueKind::Word(words.iter().map(text).collect());
        }
        // An enum with documented variants.
        if let Some(variants) = schema["oneOf"].as_array() {
            return ValueKind::Word(variants.iter().map(|variant| text(&variant["const"])).collect());
        }
        match (schema["type"].as_str(), schema["format"].as_str()) {
            (Some("integer"), _) => ValueKind::Number {
                min: schema["minimum"].as_u64().unwrap_or(0),
                max: schema["maximum"].as_u64().unwrap_or(u64::MAX),
            },
            (Some("number"), _) => ValueKind::Ratio,
            (Some("boolean"), _) => ValueKind::Flag,
            (_, Some("ip")) => ValueKind::Address,
            (_, Some("path")) => ValueKind::Path,
            (_, Some("shards")) => ValueKind::Shards,
            (_, Some("origins")) => ValueKind::Origins,
            (_, Some("hosts")) => ValueKind::Hosts,
            (_, Some("hub-models")) => ValueKind::HubModels,
            (_, Some("local-models")) => ValueKind::LocalModels,
            (_, Some("endpoints")) => ValueKind::Endpoints,
            (_, Some("tenant-classes")) => ValueKind::TenantClasses,
            (_, Some("issuers")) => ValueKind::Issuers,
            _ => ValueKind::Text,
        }
    }

    /// Describes the allowed values.
    pub fn allowed_values(&self) -> String {
        let text: &str = match self {
            ValueKind::Number { min, max } => &format!("{min} to {max}"),
            ValueKind::Flag => "true | false",
            ValueKind::Word(words) => &words.join(" | "),
            ValueKind::Address => "an IP address",
            ValueKind::Ratio => "0 to 1",
            ValueKind::Path => "a path",
            ValueKind::Text => "a text",
            ValueKind::Origins => "a list of origins such as http://localhost:5173, without a path, or *",
            ValueKind::Hosts => {
                "a list of host names such as db.example.com or *.example.com, without a port, or *"
            }
            ValueKind::HubModels => "a list of ORG/NAME or ORG/NAME@REVISION",
            ValueKind::LocalModels => "a map of names to {hub or folder, ...}",
            ValueKind::Endpoints => "a map of names to {url, model, api_key_file, ...}",
            ValueKind::Issuers => "a map of names to {issuer, audiences, rules, ...}",
            ValueKind::TenantClasses => "a map of names to {max_collections, ...}",
            ValueKind::Shards => {
                "a list of {id, address, weight}, or ID=HOST:PORT*WEIGHT with commas between"
            }
        };
        text.to_owned()
    }
}

/// Returns the key with this full name, such as `cache.enabled`, or `None` if it does not exist.
pub fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name == name)
}

/// Whether the name is a section that contains keys.
pub fn is_section(name: &str) -> bool {
    KEYS.iter().any(|key| key.name.strip_prefix(name).is_some_and(|rest| rest.starts_with('.')))
}

/// Returns the most similar known key, if one is similar enough.
pub fn nearest(name: &str) -> Option<&'static str> {
    most_similar(name, KEYS.iter().map(|key| key.name))
}

/// Returns the environment variable of a key: `server.port` is `FLOTILLA_SERVER_PORT`.
pub fn variable(name: &str) -> String {
    format!("FLOTILLA_{}", name.replace('.', "_").to_uppercase())
}
