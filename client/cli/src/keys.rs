//! `flotilla keys`: creates, lists and revokes API keys in the key file of the server.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use flotilla_security::credentials::{GrantRow, KeyFile, KeyRow, NewKey};
use flotilla_security::unix_seconds;
use serde_json::json;

use crate::output::{self, OutputFormat};
use crate::table::{Align, Table};

const DAY: u64 = 86_400;

/// Arguments of `flotilla keys`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla keys create --file keys.json --name ops --grant admin
  flotilla keys create --file keys.json --name app --grant 'write:orders,logs-*' --grant read:products --days 90
  flotilla keys create --file keys.json --name prometheus --grant monitor
  flotilla keys create --file keys.json --name shop --grant admin --tenant acme --class enterprise
  flotilla keys list --file keys.json
  flotilla keys revoke --file keys.json app

The server reads the file set by security.api_keys_file and reloads it after changes. The file contains only hashes, so a key
is printed only once, when it is created. To rotate a key, create another one with the same name, distribute it, and revoke
the old one by its id.")]
pub struct KeysArgs {
    #[command(subcommand)]
    action: KeysCommand,
}

#[derive(Subcommand, Debug)]
enum KeysCommand {
    /// Creates a key and prints it; it cannot be shown again
    #[command(after_help = "Examples:\n  flotilla keys create --file keys.json --name ops --grant admin")]
    Create {
        /// Key file; created if it does not exist
        #[arg(long, value_name = "FILE")]
        file: PathBuf,
        /// Name of the key owner
        #[arg(long)]
        name: String,
        /// Permission: monitor, read, backup, write or admin, for all collections or for those listed after a
        /// colon; names may end in *
        #[arg(long, value_name = "ROLE[:COLLECTION,...]", required = true, value_parser = GrantRow::parse)]
        grant: Vec<GrantRow>,
        /// Tenant of the key
        #[arg(long)]
        tenant: Option<String>,
        /// Class of the tenant, which sets its limits: default or enterprise [default: default]
        #[arg(long, requires = "tenant")]
        class: Option<String>,
        /// Validity in days [default: until it is revoked]
        #[arg(long)]
        days: Option<u32>,
        /// Output format
        #[arg(long, value_enum, default_value = "table")]
        output: OutputFormat,
    },
    /// Lists the owners, permissions and states of all keys, but not the keys themselves
    #[command(after_help = "Examples:\n  flotilla keys list --file keys.json")]
    List {
        /// Key file
        #[arg(long, value_name = "FILE")]
        file: PathBuf,
        /// Output format
        #[arg(long, value_enum, default_value = "table")]
        output: OutputFormat,
    },
    /// Revokes a key; servers reject it within seconds, once they have reloaded the file
    #[command(after_help = "Examples:\n  flotilla keys revoke --file keys.json app")]
    Revoke {
        /// Key file
        #[arg(long, value_name = "FILE")]
        file: PathBuf,
        /// Id of a key, or name of all keys to revoke
        key: String,
        /// Output format
        #[arg(long, value_enum, default_value = "table")]
        output: OutputFormat,
    },
}

impl KeysArgs {
    /// Runs the command.
    pub fn run(self) -> anyhow::Result<()> {
        match self.action {
            KeysCommand::Create { file, name, grant, tenant, class, days, output } => {
                let mut keys = KeyFile::load(&file)?;
                let expires = days.map(|days| unix_seconds().saturating_add(u64::from(days) * DAY));
                let key = NewKey { name, grants: grant, tenant, class, expires };
                let key = keys.create(key).map_err(anyhow::Error::msg)?;
                keys.save(&file)?;
                output::print(output, key.expose(), &json!({"key": key.expose()}))
            }
            KeysCommand::List { file, output } => {
                anyhow::ensure!(file.exists(), "{}: file not found", file.display());
                let keys = KeyFile::load(&file)?;
                let columns = [("id", 16), ("name", 40), ("grants", 60), ("tenant", 20), ("state", 16)];
                let mut table = Table::new(&columns.map(|(name, max_width)| (name, Align::Left, max_width)));
                let now = unix_seconds();
                let rows: Vec<[String; 5]> = keys.keys.iter().map(|row| cells(row, now)).collect();
                let documents = rows.iter().map(|[id, name, grants, tenant, state]| {
json!({"id": id, "name": name, "grants": grants, "tenant": tenant, "state": state})
});
                let document = documents.collect();
                rows.into_iter().for_each(|row| table.row(row));
                output::print(output, table.render().trim_end_matches('\n'), &document)
            }
            KeysCommand::Revoke { file, key, output } => {
                let mut keys = KeyFile::load(&file)?;
                let revoked = keys.revoke(&key);
                anyhow::ensure!(revoked > 0, "{} contains no active key `{key}`", file.display());
                keys.save(&file).context("revoking")?;
                output::print(output, &format!("revoked: {revoked}"), &json!({"revoked": revoked}))
            }
        }
    }
}

fn cells(row: &KeyRow, now: u64) -> [String; 5] {
    let grants = row.grants.iter().map(format_grant).collect::<Vec<_>>().join(" ");
    let state = match row.expires {
        _ if row.revoked => "revoked".to_owned(),
        Some(expires) if expires <= now => "expired".to_owned(),
        Some(expires) => format!("{} days left", (expires - now).div_ceil(DAY)),
        None => "active".to_owned(),
    };
    [row.id.clone(), row.name.clone(), grants, row.tenant.clone().unwrap_or_default(), state]
}

fn format_grant(grant: &GrantRow) -> String {
    let Some(names) = &grant.collections else { return grant.role.clone() };
    format!("{}:{}", grant.role, names.join(","))
}
