//! Parses a key that maps names to settings. Its text form is JSON.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde_json::Value as Json;

const NAME_BYTES_MAX: usize = 200;

pub(super) fn is_name(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./@:".contains(c))
}

pub(super) fn parse_entries<T: DeserializeOwned>(
    text: &str,
    check: fn(&T) -> Result<(), String>,
) -> Result<Vec<(String, T)>, String> {
    // The message of the parser can quote the text, which may contain a misplaced key.
    let entries: BTreeMap<String, serde_json::Map<String, Json>> = serde_json::from_str(text)
        .map_err(|_| "must be a map of names to settings, in a variable as JSON")?;
    let mut parsed = Vec::new();
    for (name, settings) in entries {
        if !is_name(&name) {
            return Err(format!(
                "a name must be 1 to {NAME_BYTES_MAX} of A-Z a-z 0-9 - _ . / @ :, got {name:?}"
            ));
        }
        // Errors of types do not name their field, so each field is first converted alone.
        for (field, value) in &settings {
            T::deserialize(serde_json::json!({field: value}))
                .map_err(|error| format!("{name}: {field}: {error}"))?;
        }
        let entry = T::deserialize(Json::Object(settings)).map_err(|error| format!("{name}: {error}"))?;
        check(&entry).map_err(|error| format!("{name}: {error}"))?;
        parsed.push((name, entry));
    }
    Ok(parsed)
}
