//! The conditions, the order and the limit of notices.

use super::*;

fn node(responds: bool, resources: v1::NodeResources) -> v1::NodeSummary {
    v1::NodeSummary {
        node: Some(v1::Node { id: 2, ..Default::default() }),
        status: Some(v1::NodeStatus { responds, ..Default::default() }),
        resources: Some(resources),
        ..Default::default()
    }
}

fn codes(summary: v1::SummaryResponse) -> String {
    let notices = decide(&summary);
    notices.into_iter().map(|notice| notice.code).collect::<Vec<_>>().join(" ")
}

#[test]
fn resources_cause_a_warning_before_writes_fail() {
    for (used, is_full, expected) in
        [(690, false, ""), (900, false, "disk_low memory_high"), (990, true, "disk_full memory_full")]
    {
        let resources = v1::NodeResources {
            memory_bytes: used,
            memory_limit_bytes: 1_000,
            disk_bytes: used,
            disk_free_bytes: 1_000 - used,
            is_memory_full: is_full,
            is_disk_full: is_full,
            ..Default::default()
        };
        assert_eq!(
            codes(v1::SummaryResponse { nodes: vec![node(true, resources)], ..Default::default() }),
            expected
        );
    }
}

#[test]
fn notices_are_grouped_sorted_and_bounded() {
    let mut findings = Findings::default();
    (1..=10_000).for_each(|partition| findings.quarantined.add("docs", partition));
    let nodes = vec![node(false, v1::NodeResources::default()); 100];
    let notices = decide(&v1::SummaryResponse { nodes, notices: findings.notices(), ..Default::default() });
    assert_eq!(notices.len(), NOTICES_MAX);
    assert_eq!(notices[0].text, "10000 partitions, such as partition 1 of `docs`, have a damaged replica.");
    assert_eq!((notices[1].code.as_str(), notices[1].node), ("node_silent", 2));
}

#[test]
fn drain_runs_stops_or_has_ended() {
    use MoveState::{Aborted, Done, Queued};
    for (responds, replicas, state, expected) in [
        (true, 1, Queued, "node_draining"),
        (true, 1, Aborted, "node_drain_stopped"),
        (false, 1, Queued, "node_silent"),
        (true, 0, Done, "node_drained"),
        (false, 0, Done, "node_drained"),
    ] {
        let mut entry = v1::NodeSummary { replicas, ..node(responds, v1::NodeResources::default()) };
        entry.node.as_mut().unwrap().set_state(v1::NodeState::Draining);
        let moves = vec![v1::Move { remove: 2, state: state.into(), ..Default::default() }];
        assert_eq!(codes(v1::SummaryResponse { nodes: vec![entry], moves, ..Default::default() }), expected);
    }
}

#[test]
fn backup_is_old_after_two_intervals() {
    const HOUR_MS: u64 = 3_600_000;
    for (hour, has_failed, expected) in
        [(8, false, ""), (7, false, "backup_old"), (0, false, "backup_missing"), (9, true, "backup_failed")]
    {
        let backup =
            Some(v1::BackupSummary { interval_seconds: 3_600, last_success_ms: hour * HOUR_MS, has_failed });
        assert_eq!(
            codes(v1::SummaryResponse { backup, time_ms: 10 * HOUR_MS, ..Default::default() }),
            expected
        );
    }
}

#[test]
fn later_move_ends_the_notice_of_a_failure() {
    let state = MoveState::Failed.into();
    let failed = v1::Move { id: 1, collection: "docs".into(), partition: 7, state, ..Default::default() };
    let repeated = v1::Move { id: 2, state: MoveState::Done.into(), ..failed.clone() };
    assert_eq!(
        codes(v1::SummaryResponse { moves: vec![failed.clone()], ..Default::default() }),
        "move_failed"
    );
    assert_eq!(codes(v1::SummaryResponse { moves: vec![repeated, failed], ..Default::default() }), "");
}
