//! Generates the section `config` in the schema of the chart:
//! `UPDATE_GENERATED=1 cargo test -p flotilla --lib` writes it.

use serde_json::{Map, Value as Json, json};

use crate::config::keys::{KEYS, Key, ValueKind};
use crate::config::restored::PROCESS_KEYS;

const SCHEMA_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../helm/values.schema.json");
/// Start of the generated definition, which is the last one in the file.
const GENERATED_START: &str = "\n    \"config\": {\"type\"";

fn key_schema(key: &Key) -> Json {
    match &key.kind {
        ValueKind::Number { min, max } => json!({"type": "integer", "minimum": min, "maximum": max}),
        ValueKind::Ratio => json!({"type": "number", "minimum": 0, "maximum": 1}),
        ValueKind::Flag => json!({"type": "boolean"}),
        ValueKind::Word(words) => {
            json!({"enum": words.iter().map(|word| word.parse().unwrap_or(json!(word))).collect::<Json>()})
        }
        ValueKind::Origins | ValueKind::Hosts | ValueKind::HubModels => {
            json!({"type": ["array", "string"], "items": {"type": "string"}})
        }
        ValueKind::LocalModels | ValueKind::Endpoints | ValueKind::TenantClasses | ValueKind::Issuers => {
            json!({"type": "object", "additionalProperties": {"type": "object"}})
        }
        ValueKind::Path => json!({"$ref": "#/$defs/path"}),
        _ if key.name == "telemetry.otlp_endpoint" => json!({"type": "string", "pattern": "^http://"}),
        ValueKind::Address | ValueKind::Text | ValueKind::Shards => json!({"type": "string", "minLength": 1}),
    }
}

/// Returns the schema of the section with these keys, with one line per key. `depth` is the number of names
/// before those of its fields.
fn section_schema(keys: &[&Key], depth: usize) -> String {
    let indent = "  ".repeat(depth + 2);
    let mut fields = Vec::new();
    for group in keys.chunk_by(|a, b| a.name.split('.').nth(depth) == b.name.split('.').nth(depth)) {
        let names: Vec<&str> = group[0].name.split('.').collect();
        let is_key = names.len() == depth + 1;
        let schema = if is_key { key_schema(group[0]).to_string() } else { section_schema(group, depth + 1) };
        fields.push(format!("{indent}  \"{}\": {schema}", names[depth]));
    }
    let fields = fields.join(",\n");
    format!(
        "{{\"type\": \"object\", \"additionalProperties\": false, \"properties\": {{\n{fields}\n{indent}}}}}"
    )
}

#[test]
fn chart_accepts_the_current_keys() {
    // The chart sets the keys of each process itself, and backups have their own values.
    let keys: Vec<&Key> = KEYS
        .iter()
        .filter(|key| !PROCESS_KEYS.contains(&key.name) && !key.name.starts_with("backup."))
        .collect();
    let schema = std::fs::read_to_string(SCHEMA_PATH).unwrap();
    let (handwritten, _) = schema.split_once(GENERATED_START).unwrap();
    let expected = format!("{handwritten}\n    \"config\": {}\n  }}\n}}\n", section_schema(&keys, 0));
    if std::env::var_os("UPDATE_GENERATED").is_some() {
        std::fs::write(SCHEMA_PATH, expected).unwrap();
    } else {
        assert_eq!(schema, expected, "UPDATE_GENERATED=1 cargo test -p flotilla --lib updates the schema");
    }
}

#[test]
fn backup_values_of_the_chart_match_the_keys() {
    let schema: Json = serde_json::from_str(&std::fs::read_to_string(SCHEMA_PATH).unwrap()).unwrap();
    let mut values = Map::new();
    for (name, value) in schema["properties"]["backup"]["properties"].as_object().unwrap() {
        if !["env", "credentialsSecret", "keepAccess", "podLabels", "keySecret", "caSecret"]
            .contains(&name.as_str())
        {
            values.insert(format!("backup.{}", name.to_lowercase()), value.clone());
        }
    }
    // The chart mounts the files from secrets.
    for key in KEYS.iter().filter(|key| key.name.starts_with("backup.") && key.kind != ValueKind::Path) {
        let value = values.remove(&key.name.replace('_', "")).expect(key.name);
        assert!(key.kind == ValueKind::Text || value == key_schema(key), "{}: {value}", key.name);
    }
    assert!(values.is_empty(), "values without a key: {values:?}");
}
