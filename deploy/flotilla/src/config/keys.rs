//! The [table](KEYS) of configuration keys: name, type, default, bounds, unit and description. `config show` prints it, the
//! loader rejects all other keys, and a test compares it with the table in the README.

mod table;

use flotilla_model::similar_names::most_similar;
pub use table::KEYS;

/// The type of a key's value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ValueKind {
    /// A whole number within bounds.
    Number {
        /// Value of a key that is not set.
        default: u64,
        /// Smallest value.
        min: u64,
        /// Largest value.
        max: u64,
    },
    /// A boolean.
    Flag {
        /// Value of a key that is not set.
        default: bool,
    },
    /// One of several words.
    Word {
        /// Value of a key that is not set.
        default: &'static str,
        /// The allowed words.
        words: &'static [&'static str],
    },
    /// An IP address.
    Address {
        /// Value of a key that is not set.
        default: &'static str,
    },
    /// A fraction from 0 to 1.
    Ratio {
        /// Value of a key that is not set.
        default: &'static str,
    },
    /// A folder or a file; no default.
    Path,
    /// Any text; no default.
    Text,
    /// The shards of a cluster; no default.
    Shards,
}

impl ValueKind {
    /// Returns the default as text, or an empty text without one.
    pub fn default_text(&self) -> String {
        match self {
            ValueKind::Number { default, .. } => default.to_string(),
            ValueKind::Flag { default } => default.to_string(),
            ValueKind::Word { default, .. }
            | ValueKind::Address { default }
            | ValueKind::Ratio { default } => (*default).to_owned(),
            ValueKind::Path | ValueKind::Text | ValueKind::Shards => String::new(),
        }
    }

    /// Describes the allowed values.
    pub fn allowed_values(&self) -> String {
        match self {
            ValueKind::Number { min, max, .. } => format!("{min} to {max}"),
            ValueKind::Flag { .. } => "true | false".to_owned(),
            ValueKind::Word { words, .. } => words.join(" | "),
            ValueKind::Address { .. } => "an IP address".to_owned(),
            ValueKind::Ratio { .. } => "0 to 1".to_owned(),
            ValueKind::Path => "a path".to_owned(),
            ValueKind::Text => "a text".to_owned(),
            ValueKind::Shards => {
                "a list of {id, address, weight}, or ID=HOST:PORT*WEIGHT with commas between".to_owned()
            }
        }
    }
}

/// A key of the configuration.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// Dotted name, as nested in the file.
    pub name: &'static str,
    /// The type of the value.
    pub kind: ValueKind,
    /// Unit of a number; empty for a plain count.
    pub unit: &'static str,
    /// Description for users.
    pub doc: &'static str,
    /// Whether changes in the file take effect without a restart.
    pub is_live: bool,
}

const fn number(
    name: &'static str,
    [default, min, max]: [u64; 3],
    unit: &'static str,
    doc: &'static str,
) -> Key {
    Key { name, kind: ValueKind::Number { default, min, max }, unit, doc, is_live: false }
}

/// Marks a key as live: changes take effect without a restart.
const fn live(key: Key) -> Key {
    Key { is_live: true, ..key }
}

const fn path(name: &'static str, doc: &'static str) -> Key {
    Key { name, kind: ValueKind::Path, unit: "", doc, is_live: false }
}

const fn text(name: &'static str, doc: &'static str) -> Key {
    Key { name, kind: ValueKind::Text, unit: "", doc, is_live: false }
}

const fn flag(name: &'static str, default: bool, doc: &'static str) -> Key {
    Key { name, kind: ValueKind::Flag { default }, unit: "", doc, is_live: false }
}

const fn word(
    name: &'static str,
    default: &'static str,
    words: &'static [&'static str],
    doc: &'static str,
) -> Key {
    Key { name, kind: ValueKind::Word { default, words }, unit: "", doc, is_live: false }
}

/// Returns the key with this full name, such as `cache.enabled`, or `None` if it does not exist.
pub fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name == name)
}

/// Whether the name is a section that contains keys.
pub fn is_section(name: &str) -> bool {
    KEYS.iter().any(|key| nested_in(key.name, name))
}

fn nested_in(name: &str, section: &str) -> bool {
    name.strip_prefix(section).is_some_and(|rest| rest.starts_with('.'))
}

/// Returns the most similar known key, if one is similar enough.
pub fn nearest(name: &str) -> Option<&'static str> {
    most_similar(name, KEYS.iter().map(|key| key.name))
}

/// Returns the environment variable of a key: `server.port` is `FLOTILLA_SERVER_PORT`.
pub fn variable(name: &str) -> String {
    format!("FLOTILLA_{}", name.replace('.', "_").to_uppercase())
}
