//! Decides which conditions need attention, and describes their remedies. Pure functions.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use flotilla_proto::v1::Severity::{Critical, Info, Warning};
use flotilla_proto::v1::{self, MoveState, Notice, Severity};

const NOTICES_MAX: usize = 50;
/// From this share of its memory limit on, a node seals early. It rejects writes at 80 %.
const MEMORY_HIGH_PERCENT: u64 = 70;
/// The disk is nearly full if the data folder cannot grow by this share.
const DISK_GROWTH_MIN_PERCENT: u64 = 15;
/// A backup is old after two intervals and this time, which allows for its duration.
const BACKUP_GRACE_SECONDS: u64 = 600;

/// The conditions that the response itself does not show.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub is_meta_quorum_lost: bool,
    pub is_meta_silent: bool,
    pub without_quorum: Affected,
    pub without_leader: Affected,
    pub under_replicated: Affected,
    pub quarantined: Affected,
    pub low_recall: Affected,
    pub without_model: Affected,
    pub stuck_fills: Affected,
    pub indexing: Affected,
}

impl Findings {
    pub fn notices(&self) -> Vec<Notice> {
        collection_notices(self).into_iter().flatten().chain(meta_notice(self)).collect()
    }
}

/// The number of partitions or collections with one condition, and the first of them.
#[derive(Debug, Default)]
pub(super) struct Affected {
    pub count: u64,
    collection: String,
    /// 0 if the condition concerns whole collections.
    partition: u64,
}

impl Affected {
    pub fn add(&mut self, collection: &str, partition: u64) {
        if self.count == 0 {
            collection.clone_into(&mut self.collection);
            self.partition = partition;
        }
        self.count += 1;
    }

    /// Returns a notice if anything is affected. `condition` continues a sentence after "has" or "have".
    fn notice(&self, severity: Severity, code: &str, condition: &str, remedy: &str) -> Option<Notice> {
        let Affected { count, collection, partition } = self;
        let subject = match (count, partition) {
            (0, _) => return None,
            (1, 0) => format!("Collection `{collection}` has"),
            (_, 0) => format!("{count} collections, such as `{collection}`, have"),
            (1, _) => format!("Partition {partition} of `{collection}` has"),
            _ => format!("{count} partitions, such as partition {partition} of `{collection}`, have"),
        };
        let general = notice(severity, code, &format!("{subject} {condition}."), remedy);
        Some(Notice { collection: collection.clone(), partition: *partition, ..general })
    }
}

fn notice(severity: Severity, code: &str, text: &str, remedy: &str) -> Notice {
    Notice {
        severity: severity.into(),
        code: code.into(),
        text: text.into(),
        remedy: remedy.into(),
        ..Default::default()
    }
}

/// Returns the notices, the most severe first. `summary` must contain all moves and [`Findings::notices`].
pub(super) fn decide(summary: &v1::SummaryResponse) -> Vec<Notice> {
    let mut notices = Vec::new();
    // Nodes come first, because their problems cause most of the others.
    for node in &summary.nodes {
        notices.extend(node_notices(node, summary));
    }
    notices.extend(summary.notices.iter().cloned());
    notices.extend(summary.backup.and_then(|backup| backup_notice(backup, summary.time_ms)));
    notices.extend(failed_moves_notice(&summary.moves));
    if summary.moves_paused {
        let text = "Moves are paused, so the cluster neither heals nor balances itself.";
        notices.push(notice(Warning, "moves_paused", text, "Run `flotilla ctl resume`."));
    }
    notices.sort_by_key(|notice| Reverse(notice.severity));
    notices.truncate(NOTICES_MAX);
    notices
}

pub(super) fn sync_notice(sync: &v1::TableSync) -> Option<Notice> {
    let name = &sync.name;
    let remedy = format!("Run `flotilla sync status {name}`.");
    if !sync.status.as_ref().is_some_and(|status| status.running) {
        let keeps_wal = sync.spec.as_ref().is_none_or(v1::SyncSpec::needs_slot);
        let effect = if keeps_wal { ", and PostgreSQL keeps its WAL until it does" } else { "" };
        let text = format!("The sync `{name}` does not run{effect}.");
        return Some(notice(Warning, "sync_stopped", &text, &remedy));
    }
    if let Some(table) = sync.table_statuses().iter().find(|table| !table.error.is_empty()) {
        let text =
            format!("Collection `{}` does not follow its table, because of an error.", table.collection);
        return Some(notice(Warning, "sync_table_stopped", &text, &remedy));
    }
    let table = sync.table_statuses().iter().find(|table| table.rejected_rows() > 0)?;
    let text = format!("Collection `{}` cannot store some rows of its table.", table.collection);
    Some(notice(Warning, "sync_rejected_rows", &text, &remedy))
}

fn node_notices(entry: &v1::NodeSummary, summary: &v1::SummaryResponse) -> Vec<Notice> {
    let Some((node, status)) = entry.node.as_ref().zip(entry.status.as_ref()) else { return Vec::new() };
    let id = node.id;
    let mut notices = Vec::new();
    let is_draining = node.state() == v1::NodeState::Draining;
    if is_draining && entry.replicas == 0 {
        let text = format!("Node {id} is drained{}.", if status.responds { "" } else { " and stopped" });
        let remedy = format!("It has no replicas. To remove it, run `flotilla ctl remove {id}`.");
        return vec![Notice { node: id, ..notice(Info, "node_drained", &text, &remedy) }];
    }
    if !status.responds {
        let text = format!("Node {id} at `{}` does not answer.", node.address);
        let remedy =
            format!("Start it, or check its network. If it is lost, run `flotilla ctl replace {id}`.");
        return vec![Notice { node: id, ..notice(Warning, "node_silent", &text, &remedy) }];
    }
    if !status.slow_reason.is_empty() {
        let text = format!("Node {id} hands over its leaderships, because {}.", status.slow_reason);
        let remedy = format!("Check its machine and its limits, or run `flotilla ctl drain {id}`.");
        notices.push(notice(Warning, "node_slow", &text, &remedy));
    }
    if status.replicas_behind > 0 {
        let text = format!("Node {id} lags behind the leader in {} of its replicas.", status.replicas_behind);
        let remedy =
            "Restart no other node until it has caught up. If the lag grows, check its disk and network.";
        notices.push(notice(Warning, "node_lagging", &text, remedy));
    }
    let is_open = |m: &v1::Move| matches!(m.state(), MoveState::Queued | MoveState::Running);
    let knows_moves =
        !summary.is_limited && summary.notices.iter().all(|other| !other.code.starts_with("meta_"));
    if is_draining && knows_moves && !summary.moves.iter().any(|m| m.remove == id && is_open(m)) {
        let text = format!("The drain of node {id} has stopped before it has moved all replicas.");
        let remedy = format!("Continue it with `flotilla ctl drain {id}`.");
        notices.push(notice(Warning, "node_drain_stopped", &text, &remedy));
    } else if is_draining {
        let remedy = format!("When it has no replicas left, run `flotilla ctl remove {id}`.");
        notices.push(notice(Info, "node_draining", &format!("Node {id} is draining."), &remedy));
    }
    if let Some(resources) = &entry.resources {
        notices.extend(disk_notice(id, resources));
        notices.extend(memory_notice(id, resources));
        if !resources.object_store_error.is_empty() {
            let text =
                format!("Node {id} has a problem with the object store: {}.", resources.object_store_error);
            let remedy = "Check the store. `flotilla verify --deep` lists the lost objects, and restores the cached ones.";
            notices.push(notice(Warning, "object_store_failing", &text, remedy));
        }
        if resources.clock_error_ms != 0 {
            let seconds = resources.clock_error_ms.unsigned_abs() / 1_000;
            let direction = if resources.clock_error_ms > 0 { "ahead" } else { "behind" };
            let text =
                format!("The clock of node {id} is {seconds} s {direction}, so nothing expires there.");
            notices.push(notice(Warning, "clock_wrong", &text, "Check its time synchronization."));
        }
        if resources.version != summary.version {
            let text =
                format!("Node {id} runs version {}, and the router {}.", resources.version, summary.version);
            notices.push(notice(Info, "versions_differ", &text, "Complete the upgrade."));
        }
    } else if !summary.is_limited {
        let text = format!("Node {id} reports no figures.");
        notices.push(notice(
            Info,
            "node_without_report",
            &text,
            "If this lasts, check its log and its version.",
        ));
    }
    notices.into_iter().map(|notice| Notice { node: id, ..notice }).collect()
}

fn disk_notice(node: u64, resources: &v1::NodeResources) -> Option<Notice> {
    let remedy = "Enlarge the disk, add a node, or delete records and run `flotilla collections compact`.";
    if resources.is_disk_full {
        let text = format!("Node {node} rejects writes, because its disk is full.");
        return Some(notice(Critical, "disk_full", &text, remedy));
    }
    let usable = resources.disk_free_bytes.saturating_sub(resources.disk_reserve_bytes);
    let needed = resources.disk_reserve_bytes.max(resources.disk_bytes / 100 * DISK_GROWTH_MIN_PERCENT);
    let text =
        format!("The disk of node {node} is nearly full: {} MB remain for writes.", usable / 1_000_000);
    (usable < needed).then(|| notice(Warning, "disk_low", &text, remedy))
}

fn memory_notice(node: u64, resources: &v1::NodeResources) -> Option<Notice> {
    let remedy = "Raise its memory limit, add a node, or write more slowly.";
    let percent = resources.memory_bytes.saturating_mul(100).checked_div(resources.memory_limit_bytes)?;
    if resources.is_memory_full {
        let text = format!("Node {node} rejects writes, because it uses {percent} % of its memory limit.");
        return Some(notice(Critical, "memory_full", &text, remedy));
    }
    let text = format!("Node {node} uses {percent} % of its memory limit.");
    (percent >= MEMORY_HIGH_PERCENT).then(|| notice(Warning, "memory_high", &text, remedy))
}

const QUORUM_REMEDY: &str =
    "Start the nodes that do not answer. If they are lost, see `flotilla ctl recover --help`.";

fn collection_notices(findings: &Findings) -> [Option<Notice>; 8] {
    [
        findings.without_quorum.notice(Critical, "quorum_lost", "no quorum, so writes fail", QUORUM_REMEDY),
        findings.quarantined.notice(
            Critical,
            "replica_quarantined",
            "a damaged replica",
            "Check the disk. The cluster rebuilds the replica from another one; without one, restore a backup.",
        ),
        findings.without_model.notice(Critical, "model_missing", "a model that this router does not allow, so texts cannot be embedded", "Add the model to the setting `models`, or drop its vector."),
        findings.without_leader.notice(
            Warning,
            "no_leader",
            "no leader, so writes wait",
            "An election lasts a few seconds. If this lasts longer, check the network between the nodes.",
        ),
        findings.under_replicated.notice(
            Warning,
            "under_replicated",
            "too few working replicas",
            "Start or replace silent nodes, and restart no others. `flotilla ctl moves` shows the repairs.",
        ),
        findings.low_recall.notice(
            Warning,
            "recall_low",
            "a measured recall below the target",
            "Raise `--ef-search` with `flotilla collections update`, or lower `--target-recall`.",
        ),
        findings.stuck_fills.notice(
            Warning,
            "embedding_stuck",
            "records that do not get their derived vector",
            "The status of the collection contains the error. Check the model, or change the rejected texts.",
        ),
        findings.indexing.notice(
            Info,
            "indexing",
            "incomplete indexes, so searches can be slower",
            "No action is needed: the nodes build them in the background.",
        ),
    ]
}

fn meta_notice(findings: &Findings) -> Option<Notice> {
    if findings.is_meta_quorum_lost {
        let text = "The meta group has no quorum, so collections and replicas cannot change.";
        return Some(notice(Critical, "meta_quorum_lost", text, QUORUM_REMEDY));
    }
    let text = "The meta group does not answer, so the list of moves is missing.";
    let remedy = "If this lasts, check the load of the nodes and the network between them.";
    findings.is_meta_silent.then(|| notice(Warning, "meta_silent", text, remedy))
}

fn backup_notice(backup: v1::BackupSummary, now_ms: u64) -> Option<Notice> {
    let remedy =
        "Check the repository in `backup.to`. The logs of the nodes contain the reason of a failure.";
    if backup.has_failed {
        return Some(notice(Warning, "backup_failed", "The automatic backup has failed.", remedy));
    }
    if backup.last_success_ms == 0 {
        let remedy = "Wait for the first one. If it does not appear, check the repository in `backup.to`.";
        return Some(notice(Info, "backup_missing", "No automatic backup is complete yet.", remedy));
    }
    let age_seconds = now_ms.saturating_sub(backup.last_success_ms) / 1_000;
    let text = match age_seconds / 60 {
        minutes @ ..120 => format!("The newest backup is {minutes} minutes old."),
        minutes => format!("The newest backup is {} hours old.", minutes / 60),
    };
    let is_old = age_seconds.saturating_sub(BACKUP_GRACE_SECONDS) / 2 > backup.interval_seconds;
    is_old.then(|| notice(Warning, "backup_old", &text, remedy))
}

/// A failure counts until its partition gets another move.
fn failed_moves_notice(moves: &[v1::Move]) -> Option<Notice> {
    let mut newest: BTreeMap<u64, u64> = BTreeMap::new();
    for m in moves {
        newest.entry(m.partition).and_modify(|id| *id = m.id.max(*id)).or_insert(m.id);
    }
    let mut failed = Affected::default();
    for m in moves.iter().filter(|m| m.state() == MoveState::Failed && !m.collection.is_empty()) {
        if newest.get(&m.partition) == Some(&m.id) {
            failed.add(&m.collection, m.partition);
        }
    }
    let remedy = "`flotilla ctl moves` shows the reason. Remove the cause, then repeat the operation.";
    failed.notice(Info, "move_failed", "a failed move, which has changed nothing", remedy)
}

#[cfg(test)]
mod tests;
