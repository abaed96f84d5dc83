//! `flotilla tenants`: shows the usage and limits of tenants, and deletes them.

use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::{Args, Subcommand};
use flotilla_client::{ErrorKind, Options};
use flotilla_model::tenant::check_tenant;
use flotilla_proto::v1::TenantUsage;
use serde_json::json;

use crate::output::{self, OutputFormat};
use crate::table::ItemTable;
use crate::target::Target;

/// The pause between two calls is a tenth of the elapsed time, within these limits.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Timeout of one call. In the last one, the nodes rewrite their logs.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Arguments of `flotilla tenants`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla tenants usage --to http://db:15010 --api-key-file ops.key")]
pub struct TenantsArgs {
    #[command(subcommand)]
    action: TenantsCommand,
    #[command(flatten)]
    target: Target,
    /// Output format
    #[arg(long, value_enum, default_value = "table", global = true)]
    output: OutputFormat,
}

#[derive(Subcommand, Debug)]
enum TenantsCommand {
    /// Shows the usage and limits of each tenant; callers that belong to a tenant see only their own
    #[command(after_help = "Examples:
  flotilla tenants usage
  flotilla tenants usage --tenant acme --output json")]
    Usage {
        /// Only this tenant
        #[arg(long, value_name = "NAME")]
        tenant: Option<String>,
    },
    /// Deletes all collections and stored keys of a tenant, and waits until no node has its records
    #[command(after_help = "Examples:
  flotilla tenants delete acme --yes")]
    Delete(DeleteTenantArgs),
}

#[derive(Args, Debug)]
struct DeleteTenantArgs {
    /// Name of the tenant
    #[arg(value_name = "TENANT")]
    tenant: String,
    /// Confirm the deletion, which cannot be undone
    #[arg(long)]
    yes: bool,
    /// Maximum time to wait for the nodes
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    timeout_s: u64,
}

impl DeleteTenantArgs {
    async fn run(self, target: &Target, output: OutputFormat) -> anyhow::Result<()> {
        let DeleteTenantArgs { tenant, yes, timeout_s } = self;
        check_tenant("TENANT", &tenant)?;
        ensure!(yes, "this would delete all collections of tenant `{tenant}`; use --yes to confirm");
        let client = target.client().await?;
        let client = client.with_options(Options { timeout: CALL_TIMEOUT, ..Options::default() });
        let started = Instant::now();
        let mut reported = String::new();
        loop {
            let pending = match client.delete_tenant(&tenant).await {
                Ok(pending) if pending.is_empty() => break,
                Ok(pending) => pending.join("; "),
                Err(error) if *error.kind() == ErrorKind::Retry => error.to_string(),
                Err(error) => return Err(error.into()),
            };
            ensure!(
                started.elapsed().as_secs() < timeout_s,
                "the deletion is not complete after {timeout_s} s (--timeout-s); repeat the command: {pending}"
            );
            if pending != reported {
                eprintln!("waiting: {pending}");
                reported = pending;
            }
            tokio::time::sleep((started.elapsed() / 10).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
        let text = format!("no node has records of tenant `{tenant}` any more");
        output::print(output, &text, &json!({"tenant": tenant, "complete": true}))
    }
}

impl TenantsArgs {
    /// Runs the command.
    pub async fn run(self) -> anyhow::Result<()> {
        let Self { action, target, output } = self;
        match action {
            TenantsCommand::Usage { tenant } => {
                let tenants = target.client().await?.usage(tenant.as_deref()).await?;
                output::print_lines(output, &table(&tenants), &document(&tenants))
            }
            TenantsCommand::Delete(args) => args.run(&target, output).await,
        }
    }
}

fn table(tenants: &[TenantUsage]) -> String {
    let rows: Vec<_> = tenants.iter().map(|usage| (usage, usage.limits.unwrap_or_default())).collect();
    ItemTable::new(&rows)
        .left("tenant", 63, |(usage, _)| &usage.tenant)
        .left("class", 32, |(usage, _)| &usage.class)
        .right("collections", 16, |(usage, limits)| {
            format!("{}/{}", usage.collections, limits.max_collections)
        })
        .right("records", 14, |(usage, _)| usage.records)
        .right("vectors", 14, |(usage, _)| usage.vectors)
        .right("bytes", 34, |(usage, limits)| format!("{}/{}", usage.storage_bytes, limits.max_storage_bytes))
        .right("requests/min", 20, |(usage, limits)| {
            format!("{}/{}", usage.requests_last_minute, limits.max_requests_per_minute)
        })
        .right("tokens/min", 28, |(usage, _)| match usage.max_model_tokens_per_minute {
            0 => "-".to_owned(),
            max => format!("{}/{max}", usage.model_tokens_last_minute),
        })
        .render()
}

fn document(tenants: &[TenantUsage]) -> serde_json::Value {
    tenants.iter().map(usage_json).collect()
}

fn usage_json(usage: &TenantUsage) -> serde_json::Value {
    let limits = usage.limits.unwrap_or_default();
    json!({
        "tenant": usage.tenant, "class": usage.class, "collections": usage.collections,
        "records": usage.records, "vectors": usage.vectors, "storage_bytes": usage.storage_bytes,
        "requests_last_minute": usage.requests_last_minute,
        "model_tokens_last_minute": usage.model_tokens_last_minute,
        "limits": {
            "max_collections": limits.max_collections,
            "max_vectors_per_collection": limits.max_vectors_per_collection,
            "max_storage_bytes": limits.max_storage_bytes,
            "max_requests_per_minute": limits.max_requests_per_minute,
            "max_model_tokens_per_minute": usage.max_model_tokens_per_minute,
        },
    })
}

#[cfg(test)]
mod tests {
    use flotilla_proto::v1::TenantLimits;

    use super::*;

    #[test]
    fn usage_is_shown_with_limits() {
        let limits = Some(TenantLimits { max_collections: 100, ..Default::default() });
        let usage = TenantUsage { tenant: "acme".into(), collections: 3, limits, ..Default::default() };
        assert!(table(std::slice::from_ref(&usage)).contains("3/100"));
        assert_eq!(document(&[usage])[0]["limits"]["max_collections"], 100);
    }
}
