//! `flotilla grow`: adds partitions to a collection, online.
//!
//! The server does the work; this command plans and queues the moves and shows their progress. Both may be
//! interrupted at any time: a repeated command finds the remaining moves and continues to watch them.

use anyhow::{Context as _, bail};
use clap::Args;
use flotilla_client::{Client, ErrorKind};
use flotilla_proto::v1::plan_request::Goal;
use flotilla_proto::v1::{AddPartitions, PlanRequest, PlanResponse};
use serde_json::json;

use crate::collection_name::CollectionName;
use crate::moves::{self, POLL_INTERVAL};
use crate::output::{self, OutputFormat};
use crate::progress::Progress;
use crate::target::Target;

/// Maximum number of attempts to plan while the placement map changes.
const PLANS_MAX: usize = 20;

/// Arguments of `flotilla grow`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla grow docs --partitions 10
  flotilla grow docs --partitions 16 --to http://db:15010
  flotilla grow docs --partitions 10 --plan            show the moves without executing them

Reads and writes continue during the growth. After an interruption, run the command again to continue.")]
pub struct GrowArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    collection: CollectionName,
    /// New number of partitions
    #[arg(long, value_name = "N")]
    partitions: u32,
    /// Only show the planned moves
    #[arg(long)]
    plan: bool,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
}

impl GrowArgs {
    fn goal(&self) -> PlanRequest {
        let grow =
            AddPartitions { collection: self.collection.get().to_owned(), partitions: self.partitions };
        PlanRequest { goal: Some(Goal::AddPartitions(grow)) }
    }

    /// Runs the command.
    pub async fn run(self) -> anyhow::Result<()> {
        let client = &self.target.client().await?;
        if self.plan {
            return self.print_plan(client).await;
        }
        let partitions = self.partition_count(client).await?;
        let mut move_ids = self.open_moves(client).await?;
        if move_ids.is_empty() || partitions < self.partitions {
            move_ids.extend(self.queue(client).await?);
        }
        if move_ids.is_empty() {
            return self.print_partitions(self.partitions, 0, "; nothing to move");
        }
        self.watch(client, &move_ids).await?;
        self.print_partitions(self.partition_count(client).await?, move_ids.len(), "")
    }

    fn print_partitions(&self, partitions: u32, moves: usize, note: &str) -> anyhow::Result<()> {
        let name = self.collection.get();
        let text = format!("collection `{name}` has {partitions} partitions{note}");
        let document = json!({"collection": name, "partitions": partitions, "moves": moves});
        output::print(self.output, &text, &document)
    }

    async fn partition_count(&self, client: &Client) -> anyhow::Result<u32> {
        let name = self.collection.get();
        let map = client.describe_only(vec![name.to_owned()]).await?;
        if let Some(collection) = map.aliases.get(name) {
            anyhow::bail!("`{name}` is an alias: use the name of its collection, `{collection}`");
        }
        let placement =
            map.collection(name).with_context(|| format!("collection `{name}` does not exist"))?;
        Ok(placement.partitions.len() as u32)
    }

    async fn print_plan(&self, client: &Client) -> anyhow::Result<()> {
        let plan = client.plan(self.goal()).await?;
        let slots: usize = plan.moves.iter().map(|m| m.slots.len()).sum();
        let moves = plan.moves.len();
        let PlanResponse { bytes, seconds, .. } = plan;
        let warnings: String = plan.warnings.iter().map(|warning| format!("warning: {warning}\n")).collect();
        let document = json!({
            "moves": moves, "slots": slots, "bytes": bytes, "seconds": seconds, "warnings": plan.warnings,
        });
        let text =
            format!("{warnings}{moves} moves with {slots} slots, about {bytes} bytes, about {seconds:.0} s");
        output::print(self.output, &text, &document)
    }

    /// Returns the queued and running slot moves of the collection.
    async fn open_moves(&self, client: &Client) -> anyhow::Result<Vec<u64>> {
        let mut moves = client.moves().await?.moves;
        moves.retain(|m| m.collection == self.collection.get() && !m.slots.is_empty() && moves::is_open(m));
        Ok(moves.iter().map(|m| m.id).collect())
    }

    /// Plans and queues the moves. Retries if the placement map changes in between.
    async fn queue(&self, client: &Client) -> anyhow::Result<Vec<u64>> {
        for _ in 0..PLANS_MAX {
            let plan = client.plan(self.goal()).await?;
            match client.apply(self.goal(), plan.epoch).await {
                Ok(moves) => return Ok(moves),
                // The map changed or the response was lost. Either moves are already queued, or the plan must
                // be repeated.
                Err(error) if *error.kind() == ErrorKind::Retry => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    let open = self.open_moves(client).await?;
                    if !open.is_empty() {
                        return Ok(open);
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
        bail!("the placement map keeps changing; try again when fewer changes are running")
    }

    async fn watch(&self, client: &Client, move_ids: &[u64]) -> anyhow::Result<()> {
        let label = format!("grow {}", self.collection.get());
        let progress = Progress::new(&label, move_ids.len() as u64).with_noun("moves");
        moves::wait(client, move_ids, |ended| progress.set(ended)).await?;
        progress.finish();
        Ok(())
    }
}
