//! The value of a key, and its conversion from text.

use std::net::{IpAddr, Ipv4Addr};

use itertools::Itertools as _;

use super::keys::{Key, ValueKind};
use super::sections::{is_hub_model, parse_endpoints, parse_local_models, parse_tenant_classes};
use super::security::parse_issuers;
use super::shards::{self, Shard};

/// The value of a key.
#[derive(Clone, Debug, PartialEq, derive_more::Display)]
pub enum Setting {
    /// A whole number within the key's bounds.
    Number(u64),
    /// A boolean.
    Flag(bool),
    /// Text: one of the key's allowed words, an address or a path.
    Text(String),
    /// The shards of a cluster.
    #[display("{}", _0.iter().join(","))]
    Shards(Vec<Shard>),
}

/// Parses the value of `key`. The error contains the allowed values and the text.
pub(super) fn setting_from_text(key: &Key, text: &str) -> Result<Setting, String> {
    let mut entries = text.split(',').map(str::trim);
    let setting = match &key.kind {
        ValueKind::Number { min, max } => {
            text.parse().ok().filter(|number| (*min..=*max).contains(number)).map(Setting::Number)
        }
        ValueKind::Flag => text.parse().ok().map(Setting::Flag),
        ValueKind::Word(words) => text_if(text, words.iter().any(|word| word == text)),
        ValueKind::Ratio => text_if(text, text.parse().is_ok_and(|ratio: f64| (0.0..=1.0).contains(&ratio))),
        ValueKind::Address if text == "localhost" => Some(Setting::Text(Ipv4Addr::LOCALHOST.to_string())),
        ValueKind::Address => text_if(text, text.parse::<IpAddr>().is_ok()),
        ValueKind::Path | ValueKind::Text => text_if(text, !text.is_empty()),
        ValueKind::Hosts => text_if(text, entries.all(is_host_pattern)),
        ValueKind::Origins => text_if(text, entries.all(is_origin)),
        ValueKind::HubModels => entries.all(is_hub_model).then(|| single_line(text)),
        ValueKind::Shards => return shards::parse(text).map(Setting::Shards),
        ValueKind::LocalModels => return parse_local_models(text).map(|_| single_line(text)),
        ValueKind::TenantClasses => return parse_tenant_classes(text).map(|_| single_line(text)),
        ValueKind::Endpoints => return parse_endpoints(text).map(|_| single_line(text)),
        ValueKind::Issuers => return parse_issuers(text).map(|_| single_line(text)),
    };
    setting.ok_or_else(|| format!("must be {}, got {text}", key.allowed_values()))
}

/// A backup stores each setting on one line.
fn single_line(text: &str) -> Setting {
    Setting::Text(text.replace(['\n', '\r'], " "))
}

/// Whether a browser can send this origin. Any other text would silently match no page.
fn is_origin(text: &str) -> bool {
    let Some((scheme, host)) = text.split_once("://") else { return text == "*" };
    is_word(scheme, "-._:[]") && is_word(host, "-._:[]")
}

fn is_host_pattern(text: &str) -> bool {
    let mut labels = text.trim_prefix("*.").split('.');
    text == "*" || labels.all(|label| is_word(label, "-_"))
}

/// Whether the text is not empty, and consists of ASCII letters, digits and `symbols`.
fn is_word(text: &str, symbols: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || symbols.contains(c))
}

fn text_if(text: &str, is_valid: bool) -> Option<Setting> {
    is_valid.then(|| Setting::Text(text.to_owned()))
}
