//! `flotilla config check | show`.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use flotilla_cli::output::{self, OutputFormat};
use flotilla_cli::target;
use flotilla_security::tls::CertificateRole;
use serde_json::json;

use crate::config::member::{Member, MemberRole};
use crate::config::security::{MemberIdentity, Options};
use crate::config::settings::{ConfigText, SHARD_KEY};
use crate::config::show::{show, values};
use crate::config::{Config, ConfigProblem, InvalidConfig, ProblemList, Settings, keys};
use crate::security::{self, Security};
use crate::telemetry::Telemetry;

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
                Ok(flotilla_cli::terminal::stdout().write_all(text.as_bytes())?)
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
    found.record(target::run(1, async { Telemetry::open(&config.telemetry, "flotilla").map(drop) }));
    if !skip_files {
        // A shared file does not determine the node that uses the certificate, and a single process needs no
        // address.
        let is_known = first_shard.is_none() && role != MemberRole::Standalone;
        let own_host = member.as_ref().and_then(|member| member.host.as_deref());
        found.record(check_files(&config, role, own_host.filter(|_| is_known)));
    }
    let has_host = member.as_ref().is_some_and(|member| member.host.is_some());
    let mut problems = ProblemList::default();
    problems.add(invalid.to_string());
    found.iter().filter(|problem| !may_cause(&invalid, problem)).for_each(|problem| problems.add(problem));
    problems.into_result()?;

    let mut notes = member.map(|member| missing_settings(&config, &member)).unwrap_or_default();
    if first_shard.is_some() && role == MemberRole::Shard {
        notes.push("each shard also needs its own SHARD_ID".to_owned());
    }
    if !skip_files {
        notes.extend(config.security.certificate_warning());
    }
    if !skip_files && first_shard.is_none() && !has_host {
        // Without --advertise, the certificate of a node must contain the address that it listens on.
        let error = check_files(&config, role, Some(&config.server.bind.to_string())).err();
        notes.extend(error.map(|error| format!("`flotilla node` also needs --advertise: {error:#}")));
    }
    let valid = format!("{}: valid, {} keys set", file.display(), settings.len());
    Ok([vec![valid], notes].concat().join("; "))
}

/// Whether `other`, the result of a later check, can be a consequence of the `invalid` settings: it names one
/// of their keys, or one of them changes the role of the process.
fn may_cause(invalid: &InvalidConfig, other: &str) -> bool {
    invalid.0.iter().any(|ConfigProblem { key, .. }| {
        let is_known = keys::find(key).is_some() || keys::is_section(key);
        let affects_role = MemberRole::KEYS.iter().any(|name| name.starts_with(key.as_str()));
        key.is_empty() || is_known && (affects_role || other.contains(key.as_str()))
    })
}

/// Loads the files with keys and certificates like a server with this role. `host` is the address of a
/// node for other members, if it is known. Does not create the audit log.
///
/// # Errors
/// If a file is missing or damaged, or the other members would reject the certificate. Contains all
/// problems.
fn check_files(config: &Config, role: MemberRole, host: Option<&str>) -> anyhow::Result<()> {
    let mut problems = ProblemList::default();
    problems.record(config.models.check_files());
    let audit_folder = config.security.audit_file.as_deref().and_then(|file| file.parent());
    let audit_folder = audit_folder.filter(|folder| !folder.is_empty());
    if let Some(folder) = audit_folder.filter(|folder| !folder.is_dir()) {
        problems.add(format!("security.audit_file: the folder {} does not exist", folder.display()));
    }
    let options = Options { audit_file: None, ..config.security.clone() };
    let identities: Vec<Option<MemberIdentity>> = match role {
        // `flotilla node` and `flotilla router` also accept a file without a role.
        MemberRole::Standalone => {
            let configured =
                options.configured_member().and_then(|identity| member_identity(identity.role, host));
            [None].into_iter().chain(configured.map(Some)).collect()
        }
        MemberRole::Router => vec![member_identity(CertificateRole::Router, host)],
        MemberRole::Shard | MemberRole::Replica => vec![member_identity(CertificateRole::Node, host)],
    };
    target::run(1, async {
        for identity in identities {
            problems.record(Security::open(&options, identity.as_ref()));
        }
        Ok(())
    })?;
    problems.into_result()
}

/// Returns the settings that a valid configuration lacks, and that flags can provide.
fn missing_settings(config: &Config, member: &Member) -> Vec<String> {
    let bind = config.server.bind;
    let missing = match member.kind {
        MemberRole::Router if member.nodes.is_empty() => {
            Some("the router also needs cluster.shards or --node")
        }
        MemberRole::Replica if member.seeds.is_empty() && member.router.is_none() => {
            Some("the replica also needs replication.master_address or --seed")
        }
        _ => None,
    };
    let is_refused = security::check_bind_address(bind, config.is_protected(member.kind), false).is_err();
    let unprotected =
        is_refused.then(|| format!("the address {bind} also needs credentials and TLS, or --insecure-bind"));
    missing.map(str::to_owned).into_iter().chain(unprotected).collect()
}

fn member_identity(role: CertificateRole, host: Option<&str>) -> Option<MemberIdentity> {
    Some(MemberIdentity { role, host: host.map(str::to_owned) })
}
