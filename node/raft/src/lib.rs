//! Raft: replicates proposed commands and applies them. The only crate that uses openraft.
//!
//! ```text
//! propose -> append (log lanes, fsync) -> commit (quorum) -> apply (machine) -> reply
//! ```
//!
//! A [`Group`] is one Raft group on this node: a partition or the meta group. All groups share one type
//! configuration ([`types::Types`]): a command is opaque bytes, a reply is a [`machine::Reply`].
//!
//! Three adapters connect openraft with the other layers: [`log_store`] uses `flotilla_log`,
//! [`state_machine`] uses a [`Machine`], and [`network`] sends calls to the same group on other nodes, which
//! receive them through a [`handler::RaftHandler`]. If a replica needs entries that are already purged, the
//! leader sends it the files of the durable state ([`snapshot_sender`] to [`snapshot_receiver`]).
//!
//! **Boot gate.** A group records the last log index at boot and serves no linearizable read before it has
//! applied this index. Otherwise a restarted leader that resumes its term could serve a state older than its
//! acknowledged writes. Restoring the leadership without an election is disabled.
//!
//! **Quiet after boot.** A leader serves reads under its lease: no follower that acknowledged it votes for
//! another candidate before the lease expires. A restarted follower has lost the time of its last
//! acknowledgement, so it grants no vote for the duration of one lease.
//!
//! **Hibernation.** An idle group has no heartbeats and no election timeouts. One message per pair of nodes
//! replaces the heartbeats of all idle groups (`hibernation`). Its replicas can then close ([`closing`]).
//!
//! **Old copies of a data folder.** A node that has lost acknowledged entries in this way must not decide
//! elections ([`rollback`]).
//!
//! **New replicas.** A replica that still receives the history of its group must not decide elections either
//! (`join_floor`).
//!
//! **Errors after a proposal mean an unknown result.** After a command was proposed, every error except a
//! rejection leaves open whether it is applied. Callers retry with the same request id.

mod boot_gate;
pub mod closing;
mod failure;
pub mod forced_membership;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod handler;
mod hibernation;
mod history;
pub mod invariants;
mod join_floor;
mod linearizable_reads;
pub mod log_filter;
pub mod log_store;
pub mod machine;
mod members;
pub mod network;
mod pause;
pub mod peers;
mod proposals;
mod purge;
pub mod rollback;
pub mod snapshot_receiver;
pub mod snapshot_sender;
pub mod state_machine;
pub mod types;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::transfer::Throttle;
use flotilla_env::{Fault, clock};
use flotilla_log::GroupLog;
use flotilla_model::ids::{LogIndex, NodeId, PartitionId};
use flotilla_proto::api_error::ApiError;
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use self::boot_gate::BootGate;
pub use self::hibernation::ElectionNeed;
use self::hibernation::TimerState;
pub use self::history::{History, HistoryPosition};
use self::join_floor::JoinFloor;
use self::log_store::LogStore;
pub use self::members::Members;
use self::network::Network;
use self::pause::ProposalGate;
pub use self::pause::ProposalPause;
use self::proposals::ProposalQueue;
use self::state_machine::{PublishedIndex, StateMachine};
use self::types::{LogId, Types};
use crate::machine::{Machine, Reply};
use crate::peers::Peers;

/// Timing and log retention of a group.
#[derive(Clone, Debug)]
pub struct Options {
    /// Interval of the leader's heartbeats in milliseconds (default 400, 50 to 10,000). A follower without a
    /// heartbeat starts an election after the leader lease (3 intervals) plus a random time of 2 to 3
    /// intervals.
    ///
    /// Measured on 2026-11-21: with an interval of 300 ms and a random time of 4 to 6 intervals, a new leader
    /// was elected 3.0 to 3.5 s after a kill, but the limit is 3 s. The present values take 2.0 to 2.4 s with
    /// as few heartbeats as possible.
    pub heartbeat_ms: u64,
    /// Number of log entries to keep after they are durable in the state machine (default 0, in a cluster
    /// 1,000). A follower that lags no more than this catches up without a snapshot.
    pub entries_kept: u64,
    /// Time without requests after which a group with several members hibernates, in milliseconds (default
    /// 5,000).
    pub hibernate_after_ms: u64,
}

impl Default for Options {
    fn default() -> Options {
        Options { heartbeat_ms: 400, entries_kept: 0, hibernate_after_ms: 5_000 }
    }
}

impl Options {
    /// The leader lease. Also the maximum of the random election timeout.
    pub fn lease(&self) -> Duration {
        Duration::from_millis(self.heartbeat_ms * 3)
    }

    fn config(&self, group: PartitionId) -> openraft::Config {
        openraft::Config {
            cluster_name: format!("group-{group}"),
            heartbeat_interval: self.heartbeat_ms,
            election_timeout_min: self.heartbeat_ms * 2,
            election_timeout_max: self.heartbeat_ms * 3,
            snapshot_policy: openraft::SnapshotPolicy::Never,
            // See `purge`.
            max_in_snapshot_log_to_keep: u64::MAX,
            // Send a snapshot only to followers that need purged entries.
            replication_lag_threshold: u64::MAX,
            max_payload_entries: 256,
            // See `Group::follow_guard`.
            enable_elect: false,
            enable_pre_vote: Some(true),
            enable_leader_restore: Some(false),
            // If a follower lost entries that it had acknowledged, the leader sends them again, and `network`
            // reports it. (A changed disk block at the very end of a log looks like a torn write.) Without
            // this option openraft never writes to that follower again.
            allow_log_reversion: Some(true),
            // Room for statistics that are not compiled in. The default takes 150 KiB per group.
            log_stage_capacity: Some(1),
            // If this channel fills during a long apply, the core waits and sends no heartbeats.
            state_machine_channel_size: Some(1 << 20),
            ..openraft::Config::default()
        }
    }
}

/// Resources that all groups of a node share.
#[derive(Clone)]
pub struct NodeContext {
    /// Connections to the other nodes.
    pub peers: Arc<Peers>,
    /// Rate limit for copying data to other nodes.
    pub throttle: Arc<Throttle>,
    /// Timing and log retention of the groups.
    pub options: Options,
}

/// The circumstances in which a group opens. By default, a replica with an empty log waits for the entries
/// of a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStart {
    /// If the log is empty, create a new group with these voters. Each voter writes the same first entry, so
    /// any majority of them can start the group. The first voter starts an election immediately.
    pub voters: Vec<NodeId>,
    /// The replica has acknowledged no leader since this time.
    pub stopped_at: Option<clock::Instant>,
}

impl GroupStart {
    /// Creates a new group with these voters, unless the replica has a log.
    pub fn create(voters: Vec<NodeId>) -> GroupStart {
        GroupStart { voters, stopped_at: None }
    }
}

/// The durable part of a group's log on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DurableProgress {
    /// The last log index when the group was opened.
    pub boot_index: LogIndex,
    /// The last index that is committed and synced on this node.
    pub log_index: LogIndex,
    /// The highest known term.
    pub term: u64,
    /// The highest term with a synced vote of this node.
    pub voted_term: u64,
}

/// A Raft group on this node.
pub struct Group {
    id: PartitionId,
    node: NodeId,
    raft: openraft::Raft<Types, StateMachine>,
    log: GroupLog,
    peers: Arc<Peers>,
    join_floor: JoinFloor,
    /// False until the replica has reached its floors: see [`rollback`] and `join_floor`.
    may_campaign: AtomicBool,
    proposals: ProposalQueue,
    proposal_gate: ProposalGate,
    gate: BootGate,
    /// See [`LogStore::release_vote`].
    released_vote: Option<types::Vote>,
    /// The last log index when the group was opened.
    boot_index: LogIndex,
    heartbeat: Duration,
    lease: Duration,
    hibernate_after: Duration,
    /// The last log index with an effect that is visible to readers.
    published: Arc<PublishedIndex>,
    history: Arc<Mutex<History>>,
    /// The highest commit index that this replica has sent to others.
    sent_commit_index: Arc<AtomicU64>,
    /// The highest term in which this replica started to transfer its leadership.
    transfer_term: AtomicU64,
    /// Whether this replica has requested a membership change since it was opened.
    has_changed_members: AtomicBool,
    timer: Mutex<TimerState>,
    /// The end of the durable log when a heartbeat last waited for the disk, and since when it has been
    /// there.
    disk_stall: Mutex<Option<(Option<LogId>, clock::Instant)>>,
    /// Whether this leader has hibernated, so that its lease may have expired.
    may_lack_lease: AtomicBool,
    entries_kept: u64,
    has_deferred_replay: bool,
    stopped: Arc<Notify>,
    applying: Arc<Semaphore>,
}

impl Group {
    /// Opens a group with its log and state machine. `folder` contains the files of the machine. Returns when
    /// the group is running; it may still be applying entries, and reads wait for them.
    ///
    /// Most functions here return boxed futures. The code of openraft is then compiled once in this crate,
    /// and not in each crate that awaits it.
    pub fn open(
        id: PartitionId,
        start: GroupStart,
        log: GroupLog,
        machine: Box<dyn Machine>,
        folder: PathBuf,
        context: NodeContext,
    ) -> BoxFuture<'static, Result<Group, Fault>> {
        Box::pin(Group::start(id, start, log, machine, folder, context))
    }

    async fn start(
        id: PartitionId,
        start: GroupStart,
        log: GroupLog,
        machine: Box<dyn Machine>,
        folder: PathBuf,
        context: NodeContext,
    ) -> Result<Group, Fault> {
        let node = context.peers.node();
        // The first comparison of the clocks must precede the first lease.
        clock::time_since_jump();
        let config = context.options.config(id).validate();
        let config = config.map_err(|e| start_fault(id, "invalid Raft configuration", &e))?;
        let is_open = Arc::new(AtomicBool::new(false));
        let machine = StateMachine::new(machine, LogStore::new(log.clone()), folder, is_open.clone())?;
        let published = machine.published.clone();
        let history = machine.history.clone();
        let has_voted = log.vote().map_err(|e| start_fault(id, "cannot read the vote", &e))?.is_some();
        let boot_index =
            log.state().map_err(|e| start_fault(id, "cannot read the log", &e))?.last_index.unwrap_or(0);
        let boot_index = boot_index.max(machine.applied().map_or(0, |id| id.index));
        let mut store = LogStore::new(log.clone()).with_durable_index(machine.durable.clone());
        let mut starts_election = false;
        if let Some(applied) = machine.applied() {
            let aligned = store.align_with_state(applied).await;
            aligned.map_err(|e| start_fault(id, "cannot align the log with the state", &e))?;
        } else {
            let is_new = store.bootstrap(&start.voters).await;
            let is_new = is_new.map_err(|e| start_fault(id, "cannot write the first entry", &e))?;
            starts_election = is_new && start.voters.first() == Some(&node);
        }
        // No lease depends on a replica that has never acknowledged a leader, or not for a long time.
        let lease = context.options.lease();
        let is_released =
            !has_voted || start.stopped_at.is_some_and(|stopped_at| stopped_at.elapsed() >= lease);
        let released_vote = if is_released { store.release_vote() } else { Ok(None) };
        let released_vote = released_vote.map_err(|e| start_fault(id, "cannot read the vote", &e))?;
        let join_floor = store.load_join_floor().map_err(|e| start_fault(id, "cannot read the vote", &e))?;
        if machine.applied().is_some() {
            // A restored state has no log.
            join_floor.restore(None);
        }
        let has_deferred_replay =
            store.limit_replay(machine.applied(), &|command| machine.is_deferrable(command));
        let stopped = machine.stopped.clone();
        let applying = machine.applying.clone();
        let network = Network {
            peers: context.peers.clone(),
            group: id,
            throttle: context.throttle.clone(),
            heartbeat: Duration::from_millis(context.options.heartbeat_ms),
            sent_commit_index: Arc::default(),
        };
        let sent_commit_index = network.sent_commit_index.clone();
        let raft = openraft::Raft::new(node.0, Arc::new(config), network, store, machine)
            .await
            .map_err(|e| start_fault(id, "cannot start the Raft core", &e))?;
        is_open.store(true, Ordering::SeqCst);
        let quiet = if is_released { Duration::ZERO } else { lease };
        let heartbeat = Duration::from_millis(context.options.heartbeat_ms);
        let proposals = ProposalQueue::start(id, raft.clone(), log.clone());
        let group = Group {
            id,
            node,
            raft,
            log,
            peers: context.peers,
            join_floor,
            may_campaign: AtomicBool::new(false),
            proposals,
            proposal_gate: ProposalGate::default(),
            gate: BootGate::new(boot_index, quiet),
            released_vote,
            boot_index,
            heartbeat,
            lease,
            hibernate_after: Duration::from_millis(context.options.hibernate_after_ms),
            published,
            history,
            sent_commit_index,
            transfer_term: AtomicU64::new(0),
            has_changed_members: AtomicBool::new(false),
            timer: Mutex::default(),
            disk_stall: Mutex::default(),
            may_lack_lease: AtomicBool::new(false),
            entries_kept: context.options.entries_kept,
            has_deferred_replay,
            stopped,
            applying,
        };
        // The core publishes the members before its first answer. Later calls report its errors.
        let _ = tokio::time::timeout(heartbeat, group.raft.with_raft_state(|_| ())).await;
        group.follow_guard();
        // No other node can be or become the leader, so the election need not wait for a timeout.
        if (starts_election || group.members().is_only_voter(node)) && group.has_reached_floor() {
            let started = group.raft.trigger().elect(false).await;
            started.map_err(|e| start_fault(id, "cannot start an election", &e))?;
        }
        Ok(group)
    }

    /// Returns the partition id, which identifies the group on all nodes.
    pub fn id(&self) -> PartitionId {
        self.id
    }

    /// Returns the id of this node.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the connections to the other nodes.
    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Proposes a command and waits until it is applied on this node.
    ///
    /// # Errors
    /// An error before the proposal names the node or the delay for a retry. After the proposal,
    /// [`ApiError::Unavailable`] means that the result is unknown: the command may or may not be applied.
    pub async fn propose(&self, command: Bytes) -> Result<Reply, ApiError> {
        self.propose_during(None, command).await
    }

    /// Like [`Group::propose`], also for the owner of [`Group::pause_other_proposals`].
    pub async fn propose_during(
        &self,
        pause: Option<&ProposalPause>,
        command: Bytes,
    ) -> Result<Reply, ApiError> {
        self.redirect_if_disk_full()?;
        self.check_disk_space()?;
        if self.may_lack_lease.load(Ordering::SeqCst) {
            self.resume().await;
        }
        let _running = if pause.is_none() { Some(self.proposal_gate.enter().await) } else { None };
        self.proposals.propose(command).await
    }

    /// Waits for the running proposals, and delays new ones until the result is dropped.
    pub async fn pause_proposals(&self) -> ProposalPause {
        self.proposal_gate.pause().await
    }

    /// Like [`Group::pause_proposals`], for a caller that proposes meanwhile.
    pub async fn pause_other_proposals(&self) -> ProposalPause {
        self.proposal_gate.pause_others().await
    }

    /// Whether the log contained a [deferrable](Machine::is_deferrable) command to apply when the group was
    /// opened.
    pub fn has_deferred_replay(&self) -> bool {
        self.has_deferred_replay
    }

    /// Waits up to `timeout` until this group has a leader and has applied all entries from before its start.
    pub fn wait_ready(&self, timeout: Duration) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let wait = self.raft.wait(Some(timeout));
            let elected = wait.metrics(|m| m.current_leader.is_some(), "waiting for a leader");
            elected.await.map_err(|_| self.not_ready("has no leader"))?;
            let applied = wait.applied_index_at_least(Some(self.gate.index), "waiting for the boot index");
            applied.await.map(drop).map_err(|_| self.not_ready("has not applied its log"))
        })
    }

    fn not_ready(&self, reason: &str) -> ApiError {
        ApiError::Unavailable(format!("partition {} is not ready yet: it {reason}", self.id))
    }

    /// Waits until `index` is applied on this node. The caller limits the time.
    pub async fn wait_applied(&self, index: LogIndex) -> Result<(), ApiError> {
        if self.applied() >= index {
            return Ok(());
        }
        self.wait_applied_slow(index).await
    }

    /// Boxed, because every read contains this future.
    fn wait_applied_slow(&self, index: LogIndex) -> BoxFuture<'_, Result<(), ApiError>> {
        let wait = self.raft.wait(Some(Duration::from_secs(600)));
        Box::pin(async move {
            // openraft reports only the end of a batch, which can contain later, long commands.
            let applied = tokio::select! {
                biased;
                () = self.published.wait_for(index) => Ok(()),
                applied = wait.applied_index_at_least(Some(index), "waiting for the read index") => applied.map(drop),
            };
            applied.map_err(|_| {
                ApiError::Unavailable(format!(
                    "partition {} has not applied entry {index} on this node yet",
                    self.id
                ))
            })
        })
    }

    /// Returns the last applied log index with an effect that is visible to readers.
    pub fn applied(&self) -> LogIndex {
        self.published.get()
    }

    /// Returns the last terms of the applied commands.
    pub fn history(&self) -> History {
        self.history.lock().clone()
    }

    /// Returns the term, the last log index, and the last purged log index, for metrics.
    pub fn log_metrics(&self) -> (u64, LogIndex, LogIndex) {
        let metrics = self.raft.metrics();
        let current = metrics.borrow_watched();
        (current.current_term, current.last_log_index.unwrap_or(0), current.purged.map_or(0, |id| id.index))
    }

    /// Stops the group. It applies no further commands. Idempotent.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.proposals.stop();
            if let Err(error) = self.raft.shutdown().await {
                tracing::warn!(group = self.id.0, %error, "the raft group did not stop cleanly");
            }
            self.stopped.notify_one();
            // A long command can write files, and the caller may replace or remove the folder next.
            let _idle = self.applying.acquire().await;
            self.applying.close();
        })
    }

    /// Returns an error with the reason if the group has stopped.
    pub fn health(&self) -> Result<(), String> {
        let metrics = self.raft.metrics();
        metrics.borrow_watched().running_state.as_ref().map_err(ToString::to_string).copied()
    }

    fn not_leader(&self, leader: Option<u64>) -> ApiError {
        ApiError::NotLeader { partition: self.id.0, leader }
    }
}

fn start_fault(id: PartitionId, step: &str, error: &dyn std::fmt::Display) -> Fault {
    Fault::Io { file: format!("group {id}").into(), reason: format!("{step}: {error}"), is_full: false }
}

#[cfg(test)]
mod tests;
