//! `flotilla ctl status` and `flotilla ctl scale`: show and change the number of shard nodes.
//!
//! Nodes are drained before they are removed. `scale --nodes N` drains the nodes with the highest ordinals
//! and returns immediately or, with `--wait`, when they are empty. Only then may their processes be stopped;
//! the cluster then removes them. `scale --cancel` cancels the request.

use clap::Args;
use flotilla_client::Client;
use flotilla_proto::v1;
use serde_json::json;

use crate::moves::{POLL_INTERVAL, check_not_paused};
use crate::output::{OutputFormat, or_dash, print_lines};
use crate::table::{Align, Table};

/// Arguments of `flotilla ctl scale`.
#[derive(Args, Clone, Copy, Debug)]
pub struct ScaleArgs {
    /// Number of shard nodes to keep: those with the lowest ordinals
    #[arg(long, value_name = "N", required_unless_present = "cancel", conflicts_with = "cancel")]
    nodes: Option<u32>,
    /// Cancel an earlier request, so that the draining nodes stay
    #[arg(long)]
    cancel: bool,
    /// Wait until the leaving nodes are empty
    #[arg(long, conflicts_with = "cancel")]
    wait: bool,
}

impl ScaleArgs {
    /// Sends the request, waits if requested, and prints the status.
    pub async fn run(&self, client: &Client, output: OutputFormat) -> anyhow::Result<()> {
        let mut status = client.scale(self.nodes.filter(|_| !self.cancel)).await?;
        while self.wait && status.target == self.nodes && !is_done(&status) {
            check_not_paused(&client.moves().await?)?;
            tokio::time::sleep(POLL_INTERVAL).await;
            status = client.status().await?;
        }
        let printed = print(&status, output);
        anyhow::ensure!(
            !self.wait || is_done(&status),
            "the scale request was cancelled or changed while waiting; run `flotilla ctl status`"
        );
        printed
    }
}

/// Returns whether all nodes that leave because of the request are empty.
fn is_done(status: &v1::StatusResponse) -> bool {
    let Some(target) = status.target else { return status.leaving.iter().all(|node| node.released) };
    let mut requested =
        status.leaving.iter().filter(|node| node.ordinal.is_some_and(|ordinal| ordinal >= target));
    requested.all(|node| node.released)
}

pub fn print(status: &v1::StatusResponse, format: OutputFormat) -> anyhow::Result<()> {
    print_lines(format, &table(status), &as_json(status))
}

fn table(status: &v1::StatusResponse) -> String {
    let mut table =
        Table::new(&[("shard nodes", Align::Left, 20), ("", Align::Right, 8), ("details", Align::Left, 90)]);
    let mut row = |label: &str, value: String, details: String| table.row([label.to_owned(), value, details]);
    let responding = format!("{} responding", status.shard_nodes_responding);
    row("current", status.shard_nodes.to_string(), responding);
    let mut details = format!("{}: {}", status.desired_reason, status.desired_note);
    if !status.scale_in_blocked_by.is_empty() {
        let blocker = match status.scale_in_blocked_by.as_str() {
            "bulk" => "a bulk load or its indexing is running",
            "moves" => "replicas or slots are moving",
            "unreachable" => "a node does not answer",
            "metrics" => "the metrics of the operator are missing or stale",
            other => other,
        };
        details += &format!("; cannot decrease now: {blocker}");
    }
    match status.desired_shard_nodes {
        0 => row("desired", "-".to_owned(), "no decision yet".to_owned()),
        desired => row("desired", desired.to_string(), details),
    }
    row("minimum", status.shard_nodes_min.to_string(), "with fewer nodes, data would be lost".to_owned());
    row("requested", or_dash(status.target), String::new());
    let safe = if status.scale_in_safe { "yes" } else { "no" };
    let meaning = "whether the node with the highest ordinal can be removed";
    row("scale-in safe", safe.to_owned(), meaning.to_owned());
    for node in &status.leaving {
        let remaining =
            if node.released { "empty".to_owned() } else { format!("{} replicas to move", node.replicas) };
        row(&format!("leaving: node {}", node.node), or_dash(node.ordinal), remaining);
    }
    // A cell of the table would cut these sentences.
    let mut text = table.render();
    for (label, note) in [("operator", &status.operator_note), ("healing", &status.healing_note)] {
        if !note.is_empty() {
            text += &format!("{label}: {note}\n");
        }
    }
    text
}

fn as_json(status: &v1::StatusResponse) -> serde_json::Value {
    let leaving = status.leaving.iter().map(|node| {
        json!({"node": node.node, "ordinal": node.ordinal, "replicas": node.replicas, "released": node.released})
    });
    json!({
        "epoch": status.epoch, "shard_nodes": status.shard_nodes, "shard_nodes_responding": status.shard_nodes_responding,
        "desired_shard_nodes": status.desired_shard_nodes, "desired_reason": status.desired_reason,
        "desired_note": status.desired_note, "scale_in_blocked_by": status.scale_in_blocked_by, "shard_nodes_min": status.shard_nodes_min,
        "scale_in_safe": status.scale_in_safe, "target": status.target,
        "operator_note": status.operator_note, "healing_note": status.healing_note,
        "leaving": leaving.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scale_in_is_done_when_leaving_nodes_are_empty() {
        let leaving =
            |ordinal, released| v1::LeavingNode { node: 9, ordinal: Some(ordinal), replicas: 3, released };
        let mut status =
            v1::StatusResponse { target: Some(2), leaving: vec![leaving(2, false)], ..Default::default() };
        assert!(!is_done(&status));
        assert!(table(&status).contains("3 replicas to move"), "{}", table(&status));
        status.leaving[0].released = true;
        status.leaving.push(leaving(1, false));
        assert!(is_done(&status), "manually drained nodes do not count");
        assert_eq!(as_json(&status)["leaving"][0]["released"], true);
    }
}
