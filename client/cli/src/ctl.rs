//! `flotilla ctl`: shows nodes and partitions, and moves replicas between nodes.
//!
//! Commands that move data print their plan and queue it. With `--dry-run` they only print it, and with
//! `--wait` they return when the moves have finished. `flotilla ctl moves` shows the progress.

mod health;
mod nodes;
mod recover;
mod scale;

use clap::{Args, Subcommand};
use flotilla_client::Client;
use flotilla_model::placement::PlacementMap;
use flotilla_proto::v1;
use flotilla_proto::v1::plan_request::Goal;
use itertools::Itertools as _;
use serde_json::json;

pub use self::recover::RecoverArgs;
use crate::moves::{self, state_name};
use crate::output::{self, OutputFormat};
use crate::table::ItemTable;
use crate::target::Target;

/// Arguments of `flotilla ctl`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla ctl nodes --to http://127.0.0.1:15010
  flotilla ctl health --wait 60                  wait until all replicas are present and current
  flotilla ctl rebalance --dry-run               show which replicas a new node would receive
  flotilla ctl drain 3 --wait                    move all replicas away from node 3
  flotilla ctl remove 3                          remove an empty node permanently
  flotilla ctl replace 2 --by 4                  rebuild the replicas of a dead node on node 4
  flotilla ctl move 17 --from 1 --into 4
  flotilla ctl status                            show the current, desired and minimum number of shard nodes
  flotilla ctl scale --nodes 2 --wait            drain the nodes with the highest ordinals until two remain
  flotilla ctl rate 20000000                     limit each node to copying 20 MB/s

In a cluster, --to or FLOTILLA_URL is the address of a router.")]
pub struct CtlArgs {
    #[command(flatten)]
    target: Target,
    /// Output format
    #[arg(long, value_enum, default_value = "table", global = true)]
    output: OutputFormat,
    #[command(subcommand)]
    action: CtlCommand,
}

#[derive(Args, Clone, Copy, Debug)]
struct MoveArgs {
    /// Show the plan without executing it
    #[arg(long)]
    dry_run: bool,
    /// Wait until the moves have finished
    #[arg(long)]
    wait: bool,
}

#[derive(Subcommand, Debug)]
enum CtlCommand {
    /// Lists the nodes: state, last contact, replicas that are behind, and leaderships
    #[command(after_help = "Examples:\n  flotilla ctl nodes\n  flotilla ctl nodes --output json")]
    Nodes,
    /// Fails unless the cluster is fully replicated, so that any node may restart
    #[command(after_help = "Examples:\n  flotilla ctl health\n  flotilla ctl health --nodes 3 --wait 60")]
    Health(health::HealthArgs),
    /// Lists the partitions and the nodes of their replicas
    #[command(after_help = "Examples:\n  flotilla ctl partitions")]
    Partitions,
    /// Lists the queued, running and recently finished moves
    #[command(after_help = "Examples:\n  flotilla ctl moves")]
    Moves,
    /// Distributes replicas evenly over the nodes, according to weights and zones
    #[command(after_help = "Examples:\n  flotilla ctl rebalance --dry-run\n  flotilla ctl rebalance --wait")]
    Rebalance {
        #[command(flatten)]
        options: MoveArgs,
    },
    /// Moves all replicas away from a node and assigns no new ones
    #[command(after_help = "Examples:\n  flotilla ctl drain 3 --wait")]
    Drain {
        /// Id of the node
        node: u64,
        #[command(flatten)]
        options: MoveArgs,
    },
    /// Permanently removes a node without replicas from the cluster
    #[command(after_help = "Examples:\n  flotilla ctl remove 3")]
    Remove {
        /// Id of the node
        node: u64,
    },
    /// Rebuilds the replicas of a dead node on other nodes
    #[command(after_help = "Examples:\n  flotilla ctl replace 2\n  flotilla ctl replace 2 --by 4 --wait")]
    Replace {
        /// Id of the dead node
        node: u64,
        /// Id of the node that receives the replicas. If it already has a replica of a partition, another
        /// node receives that one [default: chosen by free capacity]
        #[arg(long)]
        by: Option<u64>,
        #[command(flatten)]
        options: MoveArgs,
    },
    /// Continues without nodes that are lost permanently, after a lost quorum; runs on the data folder of a
    /// stopped node
    Recover(RecoverArgs),
    /// Moves one replica
    #[command(after_help = "Examples:\n  flotilla ctl move 17 --from 1 --into 4")]
    Move {
        /// Id of the partition
        partition: u64,
        /// Id of the current node
        #[arg(long)]
        from: u64,
        /// Id of the new node
        #[arg(long)]
        into: u64,
        #[command(flatten)]
        options: MoveArgs,
    },
    /// Shows the current, desired and minimum number of shard nodes
    #[command(after_help = "Examples:\n  flotilla ctl status\n  flotilla ctl status --output json")]
    Status,
    /// Reduces the number of shard nodes by draining those with the highest ordinals
    #[command(after_help = "Examples:\n  flotilla ctl scale --nodes 2 --wait\n  flotilla ctl scale --cancel")]
    Scale(scale::ScaleArgs),
    /// Pauses all moves that have not started yet
    #[command(after_help = "Examples:\n  flotilla ctl pause")]
    Pause,
    /// Resumes paused moves
    #[command(after_help = "Examples:\n  flotilla ctl resume")]
    Resume,
    /// Aborts one move or all moves
    #[command(after_help = "Examples:\n  flotilla ctl abort 12\n  flotilla ctl abort")]
    Abort {
        /// Id of the move [default: all]
        id: Option<u64>,
    },
    /// Limits the bytes per second that a node copies to others; 0 removes the limit
    #[command(after_help = "Examples:\n  flotilla ctl rate 20000000")]
    Rate {
        /// Bytes per second
        bytes: u64,
    },
}

impl CtlArgs {
    /// Returns the arguments of `ctl recover`. The caller must run this command itself, because it needs the
    /// code of a node.
    pub fn recovery(&self) -> Option<(&RecoverArgs, OutputFormat)> {
        if let CtlCommand::Recover(args) = &self.action { Some((args, self.output)) } else { None }
    }

    /// Runs the command.
    pub async fn run(self) -> anyhow::Result<()> {
        let client = &self.target.client().await?;
        match self.action {
            CtlCommand::Nodes => nodes::run(client, self.output).await?,
            CtlCommand::Health(args) => args.run(client, self.output).await?,
            CtlCommand::Partitions => {
                let (map, _) = client.describe().await?;
                output::print_lines(self.output, &partitions_table(&map), &partitions_json(&map))?;
            }
            CtlCommand::Moves => {
                let moves = client.moves().await?;
                self.print_moves(&moves.moves)?;
                if moves.paused {
                    eprintln!("moves are paused; resume them with `flotilla ctl resume`");
                }
            }
            CtlCommand::Rebalance { options } => {
                self.plan(client, Goal::Rebalance(v1::Rebalance {}), options).await?
            }
            CtlCommand::Drain { node, options } => self.plan(client, Goal::Drain(node), options).await?,
            CtlCommand::Remove { node } => {
                client.apply(v1::PlanRequest { goal: Some(Goal::Remove(node)) }, 0).await?;
                eprintln!("removed node {node} from the cluster");
                self.confirm(&json!({"removed": node}))?;
            }
            CtlCommand::Replace { node, by, options } => {
                let replace = v1::Replace { node, new_node: by.unwrap_or(0) };
                self.plan(client, Goal::Replace(replace), options).await?;
            }
            CtlCommand::Recover(_) => anyhow::bail!("only the program `flotilla` can recover a data folder"),
            CtlCommand::Move { partition, from, into, options } => {
                let replica_move = v1::MoveReplica { partition, from, to: into };
                self.plan(client, Goal::MoveReplica(replica_move), options).await?;
            }
            CtlCommand::Status => scale::print(&client.status().await?, self.output)?,
            CtlCommand::Scale(args) => args.run(client, self.output).await?,
            CtlCommand::Pause => {
                client.control(control(v1::MoveControl::Pause, 0, None)).await?;
                self.confirm(&json!({"paused": true}))?;
            }
            CtlCommand::Resume => {
                client.control(control(v1::MoveControl::Resume, 0, None)).await?;
                self.confirm(&json!({"paused": false}))?;
            }
            CtlCommand::Abort { id } => {
                client.control(control(v1::MoveControl::Abort, id.unwrap_or(0), None)).await?;
                self.confirm(&json!({"aborted": id}))?;
            }
            CtlCommand::Rate { bytes } => {
                client.control(control(v1::MoveControl::Unspecified, 0, Some(bytes))).await?;
                self.confirm(&json!({"bytes_per_second": bytes}))?;
            }
        }
        Ok(())
    }

    /// With `--output json`, prints the result of a command that shows nothing otherwise.
    fn confirm(&self, document: &serde_json::Value) -> anyhow::Result<()> {
        output::print_lines(self.output, "", document)
    }

    fn print_moves(&self, moves: &[v1::Move]) -> anyhow::Result<()> {
        output::print_lines(self.output, &moves_table(moves), &moves.iter().map(move_json).collect())
    }

    async fn plan(&self, client: &Client, goal: Goal, options: MoveArgs) -> anyhow::Result<()> {
        let goal = v1::PlanRequest { goal: Some(goal) };
        let plan = client.plan(goal.clone()).await?;
        // A closed pipe must not look like a started plan.
        self.print_moves(&plan.moves).map_err(|error| anyhow::anyhow!("cannot print the plan: {error}"))?;
        eprintln!("{} moves, {} bytes, about {:.0} s", plan.moves.len(), plan.bytes, plan.seconds);
        for warning in &plan.warnings {
            eprintln!("warning: {warning}");
        }
        if options.dry_run {
            return Ok(());
        }
        // While moves start and end, the map changes all the time. So the server plans again, behind the
        // moves that are already queued.
        let queued = client.apply(goal, 0).await?;
        if options.wait {
            moves::wait(client, &queued, |_| {}).await?;
            eprintln!("{}", completion_text(queued.len()));
        }
        Ok(())
    }
}

/// Describes the result of `--wait`.
fn completion_text(moves: usize) -> String {
    match moves {
        0 => "no moves were necessary".to_owned(),
        1 => "the move has finished".to_owned(),
        count => format!("all {count} moves have finished"),
    }
}

fn partitions_table(map: &PlacementMap) -> String {
    ItemTable::new(&map.partitions().collect_vec())
        .right("partition", 10, |(_, partition)| partition.id)
        .left("collection", 30, |(collection, _)| &collection.spec.name)
        .left("replicas", 30, |(_, partition)| partition.replicas.iter().join(","))
        .left("learners", 30, |(_, partition)| partition.learners.iter().join(","))
        .right("slots", 8, |(collection, partition)| {
            let ordinal = collection.partitions.iter().position(|p| p.id == partition.id);
            collection.slots.iter().filter(|owner| Some(usize::from(**owner)) == ordinal).count()
        })
        .left("change", 20, |(_, partition)| {
            let added = partition.change.and_then(|change| change.add).map(|node| format!("+{node}"));
            let removed = partition.change.and_then(|change| change.remove).map(|node| format!("-{node}"));
            added.into_iter().chain(removed).collect::<String>()
        })
        .render()
}

fn partitions_json(map: &PlacementMap) -> serde_json::Value {
    let partitions = map.partitions().map(|(collection, partition)| {
        json!({
            "partition": partition.id.0, "collection": collection.spec.name,
            "replicas": partition.replicas, "learners": partition.learners,
        })
    });
    json!({"epoch": map.epoch.0, "partitions": partitions.collect::<Vec<_>>()})
}

/// Formats moves as a table, one row each.
pub fn moves_table(moves: &[v1::Move]) -> String {
    ItemTable::new(moves)
        .right("move", 8, |m| output::or_dash((m.id != 0).then_some(m.id)))
        .left("collection", 24, |m| &m.collection)
        .right("partition", 10, |m| m.partition)
        .left("change", 30, |m| match (m.slots.len(), m.add, m.remove) {
            (0, add, 0) => format!("+ node {add}"),
            (0, 0, remove) => format!("- node {remove}"),
            (0, add, remove) => format!("node {remove} -> node {add}"),
            (slots, ..) => format!("{slots} slots -> partition {}", m.to_partition),
        })
        .right("bytes", 14, |m| m.bytes)
        .right("seconds", 8, |m| format!("{:.1}", m.seconds))
        .left("state", 8, |m| state_name(m.state()))
        .right("progress", 8, |m| format!("{:.0} %", m.progress * 100.0))
        .left("reason", 30, |m| &m.reason)
        .left("note", 50, |m| &m.note)
        .render()
}

fn move_json(m: &v1::Move) -> serde_json::Value {
    json!({
        "move": m.id, "collection": m.collection, "partition": m.partition, "add": m.add, "remove": m.remove,
        "slots": m.slots.len(), "to_partition": m.to_partition, "bytes": m.bytes, "seconds": m.seconds,
        "state": state_name(m.state()), "progress": m.progress, "reason": m.reason, "note": m.note,
    })
}

fn control(control: v1::MoveControl, id: u64, bytes_per_second: Option<u64>) -> v1::ControlRequest {
    v1::ControlRequest { control: control.into(), r#move: id, bytes_per_second }
}
