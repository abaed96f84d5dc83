//! `flotilla keys`: creates, lists and revokes the API keys of a cluster or of a key file.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use flotilla_client::{ApiKey, ApiKeySpec, Client, Secret};
use flotilla_security::credentials::{GrantRow, KeyFile, NewKey, split_key};
use flotilla_security::unix_seconds;
use serde_json::json;

use crate::output::{self, OutputFormat};
use crate::table::{Align, Table};
use crate::target::Target;

const DAY_MS: u64 = 86_400_000;

/// Arguments of `flotilla keys`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla keys create --file keys.json --name ops --grant admin
  flotilla keys create --file keys.json --name app --grant 'write:orders,logs-*' --grant read:products --days 90
  flotilla keys create --file keys.json --name prometheus --grant monitor
  flotilla keys create --file keys.json --name shop --grant admin --tenant acme --class enterprise
  flotilla keys list --file keys.json
  flotilla keys revoke --file keys.json app

The first key belongs in the file of security.api_keys_file. Without --file, the commands manage the keys of the whole cluster,
and need an administrator's key. Servers store only hashes, so a key is printed only once. To rotate a key, create another one
with the same name, distribute it, and revoke the old one by its id.")]
pub struct KeysArgs {
    #[command(subcommand)]
    action: KeysCommand,
    /// Key file to use instead of the cluster; `create` creates it if it does not exist
    #[arg(long, value_name = "FILE", global = true)]
    file: Option<PathBuf>,
    #[command(flatten)]
    target: Target,
    /// Output format
    #[arg(long, value_enum, default_value = "table", global = true)]
    output: OutputFormat,
}

#[derive(Subcommand, Debug)]
enum KeysCommand {
    /// Creates a key and prints it; it cannot be shown again
    #[command(after_help = "Examples:\n  flotilla keys create --file keys.json --name ops --grant admin")]
    Create(NewKeyArgs),
    /// Lists the owners, permissions and states of all keys, but not the keys themselves
    #[command(after_help = "Examples:\n  flotilla keys list --file keys.json")]
    List,
    /// Revokes a key and the tokens that are derived from it
    #[command(after_help = "Examples:\n  flotilla keys revoke --file keys.json app")]
    Revoke {
        /// Id of a key, or name of all keys to revoke
        key: String,
    },
}

#[derive(Args, Debug)]
struct NewKeyArgs {
    /// Name of the key owner
    #[arg(long)]
    name: String,
    /// Permission: monitor, read, backup, write or admin, for all collections or for those listed after a
    /// colon; names may end in *
    #[arg(long, value_name = "ROLE[:COLLECTION,...]", required = true, value_parser = GrantRow::parse)]
    grant: Vec<GrantRow>,
    /// Tenant of the key
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    tenant: Option<String>,
    /// Class of the tenant, which sets its limits [default: default]
    #[arg(long, requires = "tenant")]
    class: Option<String>,
    /// Validity in days [default: until it is revoked]
    #[arg(long)]
    days: Option<u32>,
    /// The key reads and writes only the records that match this filter
    #[arg(long, value_name = "FILTER", allow_hyphen_values = true)]
    row_filter: Option<String>,
    /// Field that the key can neither read nor write; can be repeated
    #[arg(long, value_name = "FIELD")]
    hidden_field: Vec<String>,
}

impl From<NewKeyArgs> for ApiKeySpec {
    fn from(args: NewKeyArgs) -> ApiKeySpec {
        ApiKeySpec {
            name: args.name,
            grants: args.grant.iter().map(GrantRow::to_string).collect(),
            tenant: args.tenant.unwrap_or_default(),
            tenant_class: args.class.unwrap_or_default(),
            expires_ms: args.days.map_or(0, |days| now_ms().saturating_add(u64::from(days) * DAY_MS)),
            row_filter: args.row_filter,
            hidden_fields: args.hidden_field,
        }
    }
}

impl KeysArgs {
    /// Runs the command.
    pub async fn run(self) -> anyhow::Result<()> {
        let store = match self.file {
            Some(_) if self.target.data.is_some() || self.target.has_explicit_url() => {
                anyhow::bail!("set only one of --file, --to and --data")
            }
            Some(path) => KeyStore::File(path),
            None => KeyStore::Cluster(Box::new(self.target.client().await?)),
        };
        match self.action {
            KeysCommand::Create(args) => {
                let key = store.create(args.into()).await?;
                output::print(self.output, key.expose(), &json!({"key": key.expose()}))
            }
            KeysCommand::List => print_keys(store.list().await?, self.output),
            KeysCommand::Revoke { key } => {
                // A whole key must not appear in an error message.
                let id = split_key(&key).filter(|(id, _)| id.bytes().all(|byte| byte.is_ascii_hexdigit()));
                let revoked = store.revoke(id.map_or(&key, |(id, _)| id)).await?;
                output::print(self.output, &format!("revoked: {revoked}"), &json!({"revoked": revoked}))
            }
        }
    }
}

enum KeyStore {
    File(PathBuf),
    Cluster(Box<Client>),
}

impl KeyStore {
    async fn create(&self, spec: ApiKeySpec) -> anyhow::Result<Secret> {
        match self {
            KeyStore::File(path) => {
                let mut keys = KeyFile::load(path)?;
                let key =
                    NewKey::try_from(spec).and_then(|key| keys.create(key)).map_err(anyhow::Error::msg)?;
                keys.save(path)?;
                Ok(key)
            }
            KeyStore::Cluster(client) => Ok(client.create_key(spec).await?.1),
        }
    }

    async fn list(&self) -> anyhow::Result<Vec<ApiKey>> {
        match self {
            KeyStore::File(path) => {
                anyhow::ensure!(path.exists(), "{}: file not found", path.display());
                Ok(KeyFile::load(path)?.keys.into_iter().map(ApiKey::from).collect())
            }
            KeyStore::Cluster(client) => Ok(client.list_keys().await?),
        }
    }

    /// Returns the number of revoked keys.
    async fn revoke(&self, id_or_name: &str) -> anyhow::Result<usize> {
        match self {
            KeyStore::File(path) => {
                let mut keys = KeyFile::load(path)?;
                let revoked = keys.revoke(id_or_name);
                anyhow::ensure!(revoked > 0, "{} contains no active key `{id_or_name}`", path.display());
                keys.save(path).context("revoking")?;
                Ok(revoked)
            }
            KeyStore::Cluster(client) => {
                // Tenants choose the names of their keys, so a name selects only keys of the caller's tenant.
                let tenant = client.identify().await?.tenant;
                let has_name = |spec: &ApiKeySpec| spec.name == id_or_name && spec.tenant == tenant;
                let mut keys = client.list_keys().await?;
                keys.retain(|key| !key.is_revoked && (key.id == id_or_name || key.spec.iter().any(has_name)));
                anyhow::ensure!(
                    !keys.is_empty(),
                    "the cluster has no active key `{id_or_name}`; a key of another tenant needs its id, and \
                     a key of the file needs --file"
                );
                for key in &keys {
                    client.revoke_key(&key.id).await?;
                }
                Ok(keys.len())
            }
        }
    }
}

fn print_keys(keys: Vec<ApiKey>, format: OutputFormat) -> anyhow::Result<()> {
    let columns = [("id", 16), ("name", 40), ("grants", 60), ("tenant", 20), ("state", 16)];
    let mut table = Table::new(&columns.map(|(name, max_width)| (name, Align::Left, max_width)));
    let mut documents = Vec::new();
    let now = now_ms();
    for key in keys {
        let spec = key.spec.unwrap_or_default();
        let state = match spec.expires_ms {
            _ if key.is_revoked => "revoked".to_owned(),
            0 => "active".to_owned(),
            expires if expires <= now => "expired".to_owned(),
            expires => format!("{} days left", (expires - now).div_ceil(DAY_MS)),
        };
        let mut grants = spec.grants.join(" ");
        documents.push(json!({
            "id": key.id, "name": spec.name, "grants": grants, "tenant": spec.tenant, "state": state,
            "row_filter": spec.row_filter, "hidden_fields": spec.hidden_fields, "creator": key.creator,
        }));
        if spec.row_filter.is_some() || !spec.hidden_fields.is_empty() {
            grants += " (restricted)";
        }
        table.row([key.id, spec.name, grants, spec.tenant, state]);
    }
    output::print(format, table.render().trim_end_matches('\n'), &documents.into())
}

fn now_ms() -> u64 {
    unix_seconds().saturating_mul(1_000)
}
