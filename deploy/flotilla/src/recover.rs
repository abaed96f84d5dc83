//! `flotilla ctl recover`: lets a cluster continue without nodes that are lost for good, and reports the
//! writes that may be missing.
//!
//! The command works on the data folder of a stopped node. Without `--yes`, it prints the report and fails.

use std::time::Duration;

use anyhow::{Context as _, bail};
use flotilla_cli::ctl::RecoverArgs;
use flotilla_cli::output::{self, OutputFormat};
use flotilla_cli::table::ItemTable;
use flotilla_cli::target;
use flotilla_model::ids::NodeId;
use flotilla_model::placement::Node;
use flotilla_node::server::recovery::{AffectedGroup, Recovery, RecoveryPlan};
use itertools::Itertools as _;
use serde_json::json;
use tokio::net::TcpStream;

/// A lost node that accepts no connection within this time counts as stopped.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const COLUMN_WIDTH_MAX: usize = 255;

const MISSING_WRITES: &str = "\
Writes that may be missing: in each group, the writes after the highest last log index of its surviving replicas. Only the lost
nodes had them, even if they were acknowledged. Deleted records can therefore return. Writes that failed or timed out may appear.";
const OLD_COPY: &str = "\
This folder may be an old copy. The node will no longer wait for the lost nodes. Writes that only this node and the lost nodes had
acknowledged will be missing.";
const MISSING_CHANGES: &str = "\
The same applies to the meta group: the latest changes of collections, aliases and nodes may be missing.";

/// Runs the command.
pub fn run(args: &RecoverArgs, format: OutputFormat) -> anyhow::Result<()> {
    target::run(1, async {
        let lost = args.lost.iter().copied().map(NodeId).collect();
        let failure = format!("cannot recover {}", args.data_dir.display());
        let recovery = Recovery::prepare(&args.data_dir, &lost).await.context(failure.clone())?;
        if let Err(error) = confirm(recovery.plan(), args.yes, format).await {
            recovery.cancel().await;
            return Err(error);
        }
        let node = recovery.plan().node;
        let next_step = if recovery.plan().groups.is_empty() {
            "Start it again"
        } else {
            "Run this command on all other surviving nodes, then start all of them"
        };
        recovery.apply().await.context(failure)?;
        eprintln!("node {node} is recovered. {next_step}");
        Ok(())
    })
}

/// Prints the report. Returns an error unless the recovery may proceed.
async fn confirm(plan: &RecoveryPlan, is_confirmed: bool, format: OutputFormat) -> anyhow::Result<()> {
    let lost = plan.map.nodes.iter().filter(|node| plan.lost.contains(&node.id));
    futures::future::try_join_all(lost.map(check_stopped)).await?;
    // A closed pipe must not look like a successful recovery.
    if let Err(error) = output::print(format, &report(plan), &report_json(plan)) {
        bail!("cannot print the report, so nothing was changed: {error}");
    }
    if !is_confirmed {
        bail!("nothing was changed. To accept these losses permanently, repeat the command with --yes");
    }
    Ok(())
}

async fn check_stopped(node: &Node) -> anyhow::Result<()> {
    let Node { id, peer_address, .. } = node;
    if let Ok(Ok(_)) = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(peer_address.as_str())).await
    {
        bail!(
            "node {id} still accepts connections at {peer_address}. If it has its data, it is not lost: remove it from --lost. \
             Otherwise stop the process at this address"
        );
    }
    Ok(())
}

fn report(plan: &RecoveryPlan) -> String {
    let RecoveryPlan { node, map, .. } = plan;
    let nodes =
        format!("Nodes in the placement map of node {node} (epoch {}):\n{}", map.epoch, nodes_table(plan));
    if plan.groups.is_empty() {
        return format!("{nodes}\n{OLD_COPY}");
    }
    let mut sections = vec![
        nodes,
        format!("Groups that have lost their quorum:\n{}", groups_table(&plan.groups)),
        MISSING_WRITES.to_owned(),
    ];
    for group in &plan.groups {
        let AffectedGroup { id, damage, .. } = group;
        let Some(collection) = &group.collection else {
            sections.push(MISSING_CHANGES.to_owned());
            continue;
        };
        let loss = total_loss(plan, group);
        if loss == TotalLoss::Certain {
            sections.push(format!(
                "All records of partition {id} of `{collection}` are lost. An empty partition replaces it: restore the \
                 collection from a backup."
            ));
        } else if loss == TotalLoss::Possible {
            sections.push(format!(
                "All records of partition {id} of `{collection}` may be lost: no voter with data survives, and the other replicas \
                 may be empty. See the reports of their nodes."
            ));
        }
        if let Some(damage) = damage {
            sections.push(format!(
                "Partition {id} of `{collection}` cannot recover with this node, because its replica is damaged: {damage}"
            ));
        }
    }
    sections.join("\n")
}

/// Whether a partition has lost all its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
enum TotalLoss {
    #[serde(rename = "no")]
    No,
    /// Only the folder of another node shows it.
    #[serde(rename = "possibly")]
    Possible,
    #[serde(rename = "yes")]
    Certain,
}

fn total_loss(plan: &RecoveryPlan, group: &AffectedGroup) -> TotalLoss {
    let Some((_, partition)) = plan.map.partition(group.id) else { return TotalLoss::No };
    partition_loss(plan.node, group, &partition.replicas)
}

/// A replica that was being added survives even if it has not received any data yet.
fn partition_loss(node: NodeId, group: &AffectedGroup, voters: &[NodeId]) -> TotalLoss {
    let mut others = group.survivors.iter().filter(|survivor| **survivor != node).peekable();
    if group.survivors.contains(&node) && group.last_index.is_some() {
        TotalLoss::No
    } else if others.peek().is_none() {
        TotalLoss::Certain
    } else if others.any(|survivor| voters.contains(survivor)) {
        TotalLoss::No
    } else {
        TotalLoss::Possible
    }
}

fn nodes_table(plan: &RecoveryPlan) -> String {
    ItemTable::new(&plan.map.nodes)
        .left("node", COLUMN_WIDTH_MAX, |node| node.id)
        .left("peer address", COLUMN_WIDTH_MAX, |node| &node.peer_address)
        .left(
            "state",
            COLUMN_WIDTH_MAX,
            |node| if plan.lost.contains(&node.id) { "lost" } else { "survives" },
        )
        .render()
}

fn groups_table(groups: &[AffectedGroup]) -> String {
    ItemTable::new(groups)
        .left("group", COLUMN_WIDTH_MAX, |group| {
            if group.collection.is_some() { format!("partition {}", group.id) } else { "meta".to_owned() }
        })
        .left("collection", COLUMN_WIDTH_MAX, |group| output::or_dash(group.collection.as_ref()))
        .left("surviving nodes", COLUMN_WIDTH_MAX, |group| {
            if group.survivors.is_empty() { "none".to_owned() } else { group.survivors.iter().join(", ") }
        })
        .left("last log index here", COLUMN_WIDTH_MAX, |group| output::or_dash(group.last_index))
        .render()
}

fn report_json(plan: &RecoveryPlan) -> serde_json::Value {
    let nodes = plan.map.nodes.iter().map(|node| {
        json!({"node": node.id.0, "peer_address": node.peer_address, "is_lost": plan.lost.contains(&node.id)})
    });
    let groups = plan.groups.iter().map(|group| {
        json!({
            "group": group.id.0,
            "collection": group.collection,
            "survivors": group.survivors,
            "last_log_index": group.last_index,
            "damage": group.damage,
            "loses_all_records": total_loss(plan, group),
        })
    });
    json!({
        "node": plan.node.0,
        "epoch": plan.map.epoch.0,
        "nodes": nodes.collect::<Vec<_>>(),
        "groups": groups.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use flotilla_model::ids::PartitionId;

    use super::*;

    #[test]
    fn empty_surviving_replica_does_not_hide_a_total_loss() {
        // Node 1 prints the report. Nodes 2 and 9 are the voters.
        let loss = |survivors: &[u64], last_index| {
            let survivors = survivors.iter().copied().map(NodeId).collect();
            let group =
                AffectedGroup { id: PartitionId(1), collection: None, survivors, last_index, damage: None };
            partition_loss(NodeId(1), &group, &[NodeId(2), NodeId(9)])
        };
        assert_eq!([loss(&[], None), loss(&[1], None)], [TotalLoss::Certain; 2]);
        assert_eq!([loss(&[3], None), loss(&[1, 3], None)], [TotalLoss::Possible; 2]);
        assert_eq!([loss(&[1], Some(7)), loss(&[1, 2], None)], [TotalLoss::No; 2]);
    }
}
