//! `flotilla ctl nodes`: the members of the cluster, and whether they work.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_model::placement::{Node, NodeState, PlacementMap};
use flotilla_proto::v1;
use itertools::Itertools as _;
use serde_json::{Value, json};

use crate::output::{self, OutputFormat};
use crate::table::ItemTable;

/// Prints the nodes. Warns on standard error about partitions without a leader.
pub async fn run(client: &Client, output: OutputFormat) -> anyhow::Result<()> {
    let (map, _) = client.describe().await?;
    let report = client.nodes().await?;
    output::print_lines(output, &table(&map, &report), &as_json(&map, &report))?;
    let warnings = lost_node_warnings(&map, &report).into_iter();
    for warning in warnings.chain(leader_warning(&report.partitions_without_leader)) {
        eprintln!("{warning}");
    }
    Ok(())
}

/// Returns a warning for each node that is down while another node answers at its address.
fn lost_node_warnings(map: &PlacementMap, report: &v1::NodesResponse) -> Vec<String> {
    let (up, down): (Vec<_>, Vec<_>) =
        with_status(map, report).into_iter().partition(|(_, status)| status.responds);
    let warnings = down.into_iter().filter_map(|(node, _)| {
        let (successor, _) = up.iter().find(|(other, _)| other.address == node.address)?;
        Some(format!(
            "node {successor} answers at the address of node {id}. The cluster rebuilds the replicas of node {id}, and then removes it: \
             see `flotilla ctl moves`",
            successor = successor.id,
            id = node.id,
        ))
    });
    warnings.collect()
}

fn leader_warning(partitions: &[u64]) -> Option<String> {
    const LISTED_MAX: usize = 20;
    let listed = partitions.iter().take(LISTED_MAX).join(",");
    let rest = if partitions.len() > LISTED_MAX { ", ..." } else { "" };
    let subject = match partitions.len() {
        1 => "1 partition has".to_owned(),
        count => format!("{count} partitions have"),
    };
    let text = format!(
        "{subject} no leader ({listed}{rest}): only reads with --consistency any can work there, on nodes that have not restarted"
    );
    (!partitions.is_empty()).then_some(text)
}

fn table(map: &PlacementMap, report: &v1::NodesResponse) -> String {
    ItemTable::new(&with_status(map, report))
        .right("node", 8, |(node, _)| node.id)
        .left("role", 8, |(node, _)| node.role)
        .left("state", 10, |(node, status)| state_name(node, status))
        .right("last contact", 12, |(_, status)| format_last_contact(status))
        .right("replicas", 8, |(node, _)| replica_count(map, node))
        .right("behind", 8, |(_, status)| status.replicas_behind)
        .right("leaders", 8, |(_, status)| status.leaders)
        .left("meta", 7, |(node, _)| if map.meta.contains(&node.id) { "voter" } else { "learner" })
        .left("address", 40, |(node, _)| &node.address)
        .left("peers", 40, |(node, _)| &node.peer_address)
        .left("zone", 20, |(node, _)| &node.zone)
        .right("weight", 8, |(node, _)| node.weight)
        .render()
}

fn as_json(map: &PlacementMap, report: &v1::NodesResponse) -> Value {
    let nodes = with_status(map, report).into_iter().map(|(node, status)| {
        json!({
            "node": node.id.0, "role": node.role.to_string(), "state": state_name(node, &status),
            "draining": node.state == NodeState::Draining, "last_contact_ms": status.last_contact_ms,
            "replicas": replica_count(map, node), "replicas_behind": status.replicas_behind, "leaders": status.leaders,
            "stop_blocked_by": status.stop_blocked_by,
            "address": node.address, "peer_address": node.peer_address, "zone": node.zone,
            "weight": node.weight, "votes": map.meta.contains(&node.id),
        })
    });
    json!({
        "epoch": map.epoch.0, "nodes": nodes.collect::<Vec<_>>(),
        "partitions_without_leader": report.partitions_without_leader, "problems": report.problems,
    })
}

fn replica_count(map: &PlacementMap, node: &Node) -> usize {
    map.partitions().filter(|(_, p)| p.replica_nodes().any(|holder| holder == node.id)).count()
}

fn state_name(node: &Node, status: &v1::NodeStatus) -> &'static str {
    match node.state {
        _ if !status.responds => "down",
        NodeState::Active => "active",
        NodeState::Draining => "draining",
    }
}

fn format_last_contact(status: &v1::NodeStatus) -> String {
    match status.last_contact_ms.map(Duration::from_millis) {
        _ if status.responds => "now".to_owned(),
        None => "unknown".to_owned(),
        Some(age) if age.as_secs() < 120 => format!("{} s ago", age.as_secs()),
        Some(age) if age.as_secs() < 7_200 => format!("{} min ago", age.as_secs() / 60),
        Some(age) => format!("{} h ago", age.as_secs() / 3_600),
    }
}

/// Returns each node of the map with its status. A node that the report lacks does not respond.
fn with_status<'a>(map: &'a PlacementMap, report: &v1::NodesResponse) -> Vec<(&'a Node, v1::NodeStatus)> {
    let mut statuses: BTreeMap<_, _> =
        report.nodes.iter().map(|status| (status.node, status.clone())).collect();
    map.nodes.iter().map(|node| (node, statuses.remove(&node.id.0).unwrap_or_default())).collect()
}

#[cfg(test)]
mod tests {
    use flotilla_proto::convert::map_from_wire;

    use super::*;

    /// Returns a map with these nodes: id, address and state.
    fn map_of(nodes: &[(u64, &str, v1::NodeState)]) -> PlacementMap {
        let node = |(id, address, state): &(u64, &str, v1::NodeState)| v1::Node {
            id: *id,
            uuid: format!("00000000-0000-0000-0000-{id:012}"),
            address: (*address).to_owned(),
            weight: 1.0,
            state: (*state).into(),
            ..Default::default()
        };
        let nodes = nodes.iter().map(node).collect();
        map_from_wire(v1::PlacementMap { nodes, ..Default::default() }).unwrap()
    }

    #[test]
    fn node_without_answer_is_down() {
        let active = v1::NodeState::Active;
        let draining = v1::NodeState::Draining;
        let map = map_of(&[(1, "h1:1", draining), (2, "h2:1", active), (3, "h3:1", active)]);
        let nodes = vec![
            v1::NodeStatus {
                node: 1,
                responds: true,
                last_contact_ms: Some(0),
                replicas_behind: 0,
                leaders: 4,
                ..Default::default()
            },
            v1::NodeStatus {
                node: 2,
                responds: false,
                last_contact_ms: Some(41_900),
                replicas_behind: 3,
                leaders: 0,
                ..Default::default()
            },
        ];
        let report = v1::NodesResponse { nodes, partitions_without_leader: vec![7, 9], problems: Vec::new() };
        let rows: Vec<Vec<String>> = table(&map, &report)
            .lines()
            .skip(2)
            .map(|line| {
                line.split("  ").filter(|cell| !cell.is_empty()).map(|cell| cell.trim().to_owned()).collect()
            })
            .collect();
        assert_eq!(rows[0][..7], ["1", "shard", "draining", "now", "0", "0", "4"]);
        assert_eq!(rows[1][..7], ["2", "shard", "down", "41 s ago", "0", "3", "0"]);
        assert_eq!(rows[2][..4], ["3", "shard", "down", "unknown"]);
        let json = as_json(&map, &report);
        assert_eq!(
            (&json["nodes"][1]["state"], &json["nodes"][1]["last_contact_ms"]),
            (&"down".into(), &41_900.into())
        );
        assert_eq!(json["nodes"][2]["last_contact_ms"], Value::Null);
        assert!(
            leader_warning(&report.partitions_without_leader)
                .unwrap()
                .starts_with("2 partitions have no leader (7,9)")
        );
        assert_eq!(leader_warning(&[]), None);
    }

    #[test]
    fn successor_of_a_lost_node_is_named() {
        let active = v1::NodeState::Active;
        let map = map_of(&[(1, "a:1", active), (2, "b:1", active), (3, "c:1", active), (4, "a:1", active)]);
        let status = |node| v1::NodeStatus { node, responds: true, ..Default::default() };
        let report = v1::NodesResponse { nodes: vec![status(2), status(4)], ..Default::default() };
        let warnings = lost_node_warnings(&map, &report);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].starts_with("node 4 answers at the address of node 1."), "{warnings:?}");
    }
}
