//! `flotilla ctl health`: succeeds if the cluster is fully replicated.

use std::time::Duration;

use clap::Args;
use flotilla_client::Client;
use flotilla_model::placement::NodeKind;
use serde_json::json;
use tokio::time::Instant;

use crate::moves::POLL_INTERVAL;
use crate::output::{self, OutputFormat};

/// Arguments of `flotilla ctl health`.
#[derive(Args, Clone, Copy, Debug)]
pub struct HealthArgs {
    /// Also require this many shard nodes that answer
    #[arg(long, value_name = "N", default_value_t = 1)]
    nodes: usize,
    /// Wait up to this long for the cluster to become healthy
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    wait: u32,
}

impl HealthArgs {
    /// Prints the result of the check.
    ///
    /// # Errors
    /// With the problems, if there are any at the end of the waiting time.
    pub async fn run(&self, client: &Client, output: OutputFormat) -> anyhow::Result<()> {
        let deadline = Instant::now() + Duration::from_secs(self.wait.into());
        loop {
            match self.check(client).await {
                Ok(nodes) => {
                    let text = format!("fully replicated: {}", output::counted(nodes as u64, "shard node"));
                    return output::print(output, &text, &json!({"shard_nodes_responding": nodes}));
                }
                Err(error) if Instant::now() >= deadline => return Err(error),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Returns the number of shard nodes that answer.
    async fn check(&self, client: &Client) -> anyhow::Result<usize> {
        let report = client.nodes().await?;
        let problems = &report.problems;
        anyhow::ensure!(problems.is_empty(), "the cluster is not fully replicated: {}", problems.join("; "));
        let map = client.describe_only(Vec::new()).await?;
        let shard_nodes = map.nodes.iter().filter(|node| node.role == NodeKind::Shard);
        let responding = shard_nodes
            .filter(|node| report.nodes.iter().any(|status| status.node == node.id.0 && status.responds))
            .count();
        anyhow::ensure!(responding >= self.nodes, "only {responding} of {} shard nodes answer", self.nodes);
        Ok(responding)
    }
}
