//! `flotilla tenants`: shows the usage and limits of tenants.

use clap::{Args, Subcommand};
use flotilla_proto::v1::TenantUsage;
use serde_json::json;

use crate::output::{self, OutputFormat};
use crate::table::ItemTable;
use crate::target::Target;

/// Arguments of `flotilla tenants`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla tenants usage --to http://db:15010 --api-key-file ops.key")]
pub struct TenantsArgs {
    #[command(subcommand)]
    action: TenantsCommand,
}

#[derive(Subcommand, Debug)]
enum TenantsCommand {
    /// Shows the usage and limits of each tenant; callers that belong to a tenant see only their own
    #[command(after_help = "Examples:
  flotilla tenants usage
  flotilla tenants usage --tenant acme --output json")]
    Usage {
        #[command(flatten)]
        target: Target,
        /// Only this tenant
        #[arg(long, value_name = "NAME")]
        tenant: Option<String>,
        /// Output format
        #[arg(long, value_enum, default_value = "table")]
        output: OutputFormat,
    },
}

impl TenantsArgs {
    /// Runs the command.
    pub async fn run(self) -> anyhow::Result<()> {
        let TenantsCommand::Usage { target, tenant, output } = self.action;
        let tenants = target.client().await?.usage(tenant.as_deref()).await?;
        output::print_lines(output, &table(&tenants), &document(&tenants))
    }
}

fn table(tenants: &[TenantUsage]) -> String {
    let rows: Vec<_> = tenants.iter().map(|usage| (usage, usage.limits.unwrap_or_default())).collect();
    ItemTable::new(&rows)
        .left("tenant", 63, |(usage, _)| &usage.tenant)
        .left("class", 12, |(usage, _)| &usage.class)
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
