//! `flotilla config check | show`.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use flotilla_cli::output::{self, OutputFormat};
use serde_json::json;

use super::keys::{KEYS, Key, ValueKind};
use super::member::{Member, MemberRole};
use super::{Config, ConfigText, ProblemList, SHARD_KEY, Setting, Settings, unit};

/// Arguments of `flotilla config`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla config show > flotilla.yaml
  flotilla config check flotilla.yaml

A file needs only the keys that differ from the defaults. Environment variables override the file (server.port is
FLOTILLA_SERVER_PORT), and flags override both. An unknown key is an error, which suggests the most similar known key.")]
pub struct ConfigArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand, Debug)]
enum Action {
    /// Checks a file and the environment variables without starting a server; prints every problem with its
    /// line and exits with 1
    #[command(after_help = "Examples:
  flotilla config check flotilla.yaml
  SHARD_ID=2 flotilla config check cluster.yaml      as shard 2 uses the file
  flotilla config check --skip-files flotilla.yaml   for a server on another machine")]
    Check {
        /// The YAML file
        file: PathBuf,
        /// Do not read the files that the configuration names, to check a configuration for another machine
        #[arg(long)]
        skip_files: bool,
        /// Output format
        #[arg(long, value_enum, default_value = "table")]
        output: OutputFormat,
    },
    /// Prints a valid configuration file with every key, its meaning, default, bounds and current value
    #[command(after_help = "Examples:
  flotilla config show > flotilla.yaml            a documented file with all defaults
  flotilla config show --config flotilla.yaml     the effective values with this file, and their sources
  FLOTILLA_SERVER_PORT=16000 flotilla config show")]
    Show {
        /// YAML file to load
        #[arg(long)]
        config: Option<PathBuf>,
        /// Output format
        #[arg(long, value_enum, default_value = "yaml")]
        output: ShowFormat,
    },
}

/// Output format of the configuration
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ShowFormat {
    /// A configuration file
    Yaml,
    /// One JSON object with the values by key
    Json,
}

impl ConfigArgs {
    /// Runs the command; the error lists every problem.
    pub fn run(self) -> anyhow::Result<()> {
        match self.action {
            Action::Check { file, skip_files, output } => {
                let message = check(&file, skip_files, std::env::vars)?;
                output::print(output, &message, &json!({"valid": true, "message": message}))
            }
            Action::Show { config, output } => {
                let settings = Settings::load(config.as_deref(), std::env::vars(), &[])?;
                let text = match output {
                    ShowFormat::Yaml => show(&settings),
                    ShowFormat::Json => format!("{}\n", values(&settings)),
                };
                Ok(std::io::stdout().lock().write_all(text.as_bytes())?)
            }
        }
    }
}

/// Checks a file with these environment variables, as a server that starts with them. `skip_files` skips the
/// files that the configuration names. Returns the result for the user.
///
/// # Errors
/// All problems, one per line.
pub(super) fn check<E: Iterator<Item = (String, String)>>(
    file: &Path,
    skip_files: bool,
    environment: impl Fn() -> E,
) -> anyhow::Result<String> {
    let text = ConfigText::read(file);
    let (settings, invalid) = Settings::parse_valid(Some(&text), environment(), &[]);
    let config = Config::from(&settings);
    // All shards can share the file. Each process then gets its id from elsewhere, so the check uses the
    // first one.
    let first_shard = settings.shards().first().filter(|_| settings.get(SHARD_KEY).is_none());
    let shard_id = first_shard.map(|shard| (SHARD_KEY, "--shard-id", shard.id.to_string()));
    let (own_settings, _) = Settings::parse_valid(Some(&text), environment(), shard_id.as_slice());
    let role = MemberRole::of(&settings);
    let mut found = ProblemList::default();
    let member = found.record(Member::of(&own_settings, config.server.bind));
    found.record(config.check_keys(role));
    found.record(config.check_telemetry());
    if !skip_files {
        // A shared file does not determine the node that uses the certificate, and a single process needs no
        // address.
        let is_known = first_shard.is_none() && role != MemberRole::Standalone;
        let own_host = member.as_ref().and_then(|member| member.host.as_deref());
        found.record(config.check_files(role, own_host.filter(|_| is_known)));
    }
    let has_host = member.as_ref().is_some_and(|member| member.host.is_some());
    let mut problems = ProblemList::default();
    problems.add(invalid.to_string());
    found.iter().filter(|problem| !invalid.may_cause(problem)).for_each(|problem| problems.add(problem));
    problems.into_result()?;

    let mut notes = member.map(|member| config.missing_settings(&member)).unwrap_or_default();
    if first_shard.is_some() && role == MemberRole::Shard {
        notes.push("each shard also needs its own SHARD_ID".to_owned());
    }
    if !skip_files {
        notes.extend(config.security.certificate_warning());
    }
    if !skip_files && first_shard.is_none() && !has_host {
        notes.extend(config.certificate_note(role));
    }
    let valid = format!("{}: valid, {} keys set", file.display(), settings.len());
    Ok([vec![valid], notes].concat().join("; "))
}

/// Returns the value of each key. A key without a value is null.
fn values(settings: &Settings) -> serde_json::Value {
    KEYS.iter()
        .map(|key| (key.name.to_owned(), value_json(settings, key)))
        .collect::<serde_json::Map<_, _>>()
        .into()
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
pub(super) fn show(settings: &Settings) -> String {
    show_keys(KEYS.iter(), settings)
}

/// Like [`show`], with some keys in the order of [`KEYS`].
pub(super) fn show_keys<'a>(keys: impl Iterator<Item = &'a Key>, settings: &Settings) -> String {
    let mut text = String::new();
    let mut open: Vec<&str> = Vec::new();
    for key in keys {
        let steps: Vec<&str> = key.name.split('.').collect();
        let (sections, leaf) = steps.split_at(steps.len() - 1);
        let shared = open.iter().zip(sections).take_while(|(a, b)| a == b).count();
        open.truncate(shared);
        for section in &sections[shared..] {
            text.push_str(&format!("{}{section}:\n", "  ".repeat(open.len())));
            open.push(section);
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
    text.push_str(&format!("{indent}# {}{}, {default}{live_note}", key.kind.allowed_values(), unit(key)));
    match settings.get(key.name) {
        Some((value, source)) => {
            text.push_str(&format!(". Set by {source}\n{indent}{leaf}: {}\n", yaml(value)))
        }
        None => text.push_str(&format!("\n{indent}{leaf}: {}\n", key.default)),
    }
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
