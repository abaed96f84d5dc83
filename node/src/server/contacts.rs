//! Calls all other nodes regularly. The answers show which nodes are silent, slow or stopping, whether the
//! clocks agree, and whether this node has started from an old copy of its data folder.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_meta::{COMMAND_SET, MetaGroup};
use flotilla_model::ids::{META_GROUP, NodeId};
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_proto::api_error::is_from_server;
use flotilla_proto::peer;
use flotilla_raft::peers::Peers;
use flotilla_raft::peers::contacts::NodeCondition;
use flotilla_raft::rollback::COMMAND_SET_HEADER;
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tonic::{Code, Request, Status};

use crate::partition::registry::Registry;

/// A node that answers is called every second heartbeat interval, per this number of nodes. That limits the
/// calls in large clusters.
const NODES_PER_INTERVAL: usize = 16;
/// Each router polls a node within this time after its start.
const WITNESS_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Calls the other nodes: see the module.
#[derive(Clone)]
pub(super) struct ContactCaller {
    pub registry: Arc<Registry>,
    pub meta: Arc<MetaGroup>,
    pub peers: Arc<Peers>,
    pub heartbeat: Duration,
}

impl ContactCaller {
    /// Runs until the task is aborted.
    pub async fn run(self) {
        self.wait_for_witnesses().await;
        self.compare_clocks();
        self.peers.guard().finish_check();
        self.follow_guard();
        let mut calls = FuturesUnordered::new();
        let mut called = BTreeSet::new();
        loop {
            self.compare_clocks();
            let nodes = self.peers.nodes();
            let pause = self.heartbeat * 2 * nodes.len().div_ceil(NODES_PER_INTERVAL) as u32;
            calls.extend(
                nodes
                    .into_iter()
                    .filter(|node| called.insert(*node))
                    .map(|node| self.check_and_pause(node, pause)),
            );
            tokio::select! {
                Some(node) = calls.next(), if !calls.is_empty() => drop(called.remove(&node)),
                () = clock::sleep(self.heartbeat * 2) => {}
            }
        }
    }

    /// Calls all nodes until they have answered. If one does not, a router may have seen a later state of
    /// this node in its place.
    async fn wait_for_witnesses(&self) {
        let deadline = clock::now() + WITNESS_TIMEOUT;
        let waits = self.peers.nodes().into_iter().map(async |node| {
            while !self.check(node).await && clock::now() < deadline {
                clock::sleep(self.heartbeat / 2).await;
            }
        });
        join_all(waits).await;
    }

    fn compare_clocks(&self) {
        let conditions = self.peers.contacts().conditions();
        let mut offsets: Vec<i64> = conditions.values().filter_map(|other| other.clock_offset_ms).collect();
        offsets.push(clock::wall_millis() as i64 - clock::uptime_millis() as i64);
        clock::steady().compare(&mut offsets, self.peers.nodes().len() + 1, clock::read());
    }

    /// Allows the elections of all groups that have reached their floor.
    pub fn follow_guard(&self) {
        self.meta.group().follow_guard();
        self.registry.serving().iter().for_each(|replica| replica.group().follow_guard());
    }

    async fn check_and_pause(&self, node: NodeId, pause: Duration) -> NodeId {
        let has_answered = self.check(node).await;
        clock::sleep(if has_answered { pause } else { self.heartbeat / 2 }).await;
        node
    }

    /// Calls a node and records the result. Returns whether it has answered.
    async fn check(&self, node: NodeId) -> bool {
        let started = clock::now();
        match self.call(node, false).await {
            // The node is slow, or the link to it.
            Err(status)
                if status.code() == Code::DeadlineExceeded
                    && self.peers.has_answered_since(node, started) =>
            {
                let micros = started.elapsed().as_micros() as u64;
                self.peers.contacts().update(node, |condition| condition.round_trip_micros = micros);
                true
            }
            Err(status) => {
                self.peers.contacts().record_failure(node);
                if status.code() == Code::Unavailable && is_from_server(&status) {
                    self.peers.reconnect(node);
                }
                false
            }
            Ok(_) => {
                if self.peers.contacts().record_answer(node) {
                    self.meta.group().retry_replication(node).await;
                    for replica in self.registry.serving() {
                        replica.group().retry_replication(node).await;
                    }
                }
                true
            }
        }
    }

    /// Calls a node once.
    pub async fn call(&self, node: NodeId, wants_logs: bool) -> Result<peer::ContactResponse, Status> {
        // The node reads the end of each of its logs.
        contact(&self.peers, node, wants_logs, self.heartbeat * if wants_logs { 25 } else { 3 }).await
    }
}

/// Calls a node once, and records the marks and the condition in its answer.
pub(super) async fn contact(
    peers: &Peers,
    node: NodeId,
    wants_logs: bool,
    timeout: Duration,
) -> Result<peer::ContactResponse, Status> {
    let to = Some(peers.recipient(node, META_GROUP));
    let mut request = Request::new(peer::ContactRequest { to, seen: peers.guard().seen(node), wants_logs });
    if wants_logs {
        request.metadata_mut().insert(COMMAND_SET_HEADER, COMMAND_SET.into());
    }
    let mut client = peers.peer(node)?.max_decoding_message_size(MESSAGE_BYTES_MAX);
    let started = clock::now();
    let response = tokio::time::timeout(timeout, client.contact(request)).await;
    let response = response.map_err(|_| Status::deadline_exceeded("no answer"))??.into_inner();
    response.mark.iter().chain(&response.seen).for_each(|mark| peers.guard().record(*mark));
    let round_trip_micros = started.elapsed().as_micros() as u64;
    let answered_ms = clock::uptime_millis() as i64 - round_trip_micros as i64 / 2_000;
    let is_precise = response.wall_ms > 0 && round_trip_micros / 1_000 < clock::TOLERANCE_MS;
    let condition = NodeCondition {
        round_trip_micros,
        clock_offset_ms: is_precise.then(|| response.wall_ms as i64 - answered_ms),
        is_stopping: response.is_stopping,
        speed: response.speed.clone().unwrap_or_default(),
    };
    peers.contacts().update(node, |known| *known = condition);
    Ok(response)
}
