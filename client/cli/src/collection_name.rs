//! The name of a collection, for commands that also accept it without an option.

use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use flotilla_model::history::{MOMENT_SEPARATOR, format_time, is_label, parse_time_ms, split_moment};

use crate::datetime;

/// The name of a collection: an argument, or the option `--collection` as in all other commands.
#[derive(Args, Clone, Debug)]
#[group(required = true, multiple = false)]
pub struct CollectionName {
    /// Name of the collection: 1 to 255 characters of A-Z a-z 0-9 _ - . and not starting with a dot
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// Same as NAME
    #[arg(long, value_name = "NAME")]
    collection: Option<String>,
}

impl CollectionName {
    /// Returns NAME or the value of `--collection`. The command line contains exactly one of them.
    pub fn get(&self) -> &str {
        self.name.as_deref().or(self.collection.as_deref()).unwrap_or_default()
    }
}

/// Parses a name with an optional moment, and converts an age such as `docs@10m` to a time. All requests of
/// a command then read the same state. Can be used as clap value parser.
pub fn with_moment(argument: &str) -> Result<String, String> {
    let (name, moment) = split_moment(argument);
    let Some(age) = moment.filter(|moment| !is_label(moment) && parse_time_ms(moment).is_err()) else {
        return Ok(argument.to_owned());
    };
    let age = datetime::span(age).map_err(|_| {
        format!("`{age}` is no age such as 10m, no time such as 2026-12-31T12:00:00Z and no label")
    })?;
    let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(age);
    Ok(format!("{name}{MOMENT_SEPARATOR}{}", format_time(time.as_millis() as u64)))
}
