//! Compares the replicas of a partition, and quarantines a replica that differs.
//!
//! ```text
//! leader: propose Digest ──> log index i ──> own digest at i
//!                                        └─> other replicas: their digests at i, once they have applied i
//! ```
//!
//! The leader of each partition requests the rolling digests at a low rate ([`Options::every`]); they are
//! always up to date and need no computation. A deep digest reads every record, and is only computed on
//! request. A comparison only uses digests of the same log index. A lagging replica therefore answers late,
//! but not wrongly. Replicas that do not answer are ignored.
//!
//! Before a deep digest, each replica checks and repairs its files: a digest covers the records, but not
//! their indexes.
//!
//! **Verdict.** Replicas that differ from the majority are divergent. Without a majority, replicas that
//! differ from the leader are divergent, because the leader answered the writes. A second comparison at a
//! newer log index must confirm it.
//!
//! **Consequences.** The leader sends the majority's digest to the divergent replica, which then quarantines
//! itself. A metric counts the event, and the leader of the meta group starts a rebuild.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_model::ids::{LogIndex, NodeId, PartitionId};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::peer::{self, DigestResponse};
use flotilla_raft::peers::Peers;
use flotilla_storage::Fault;
use flotilla_storage::digest::{DeepDigestScan, Digest};
use parking_lot::Mutex;
use prometheus::{IntCounterVec, Opts};
use smart_default::SmartDefault;

use super::Replica;
use super::registry::Registry;
use crate::machine::Reply;
use crate::machine::command::{Command, Operation};

/// Bytes of records that a deep digest reads with one read permit.
const DIGEST_CHUNK_BYTES: usize = 4 << 20;
/// Timeout for the digests of the other replicas.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum pause between the comparisons of two partitions.
const PAUSE_MIN: Duration = Duration::from_millis(10);

/// Settings of the background comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, SmartDefault)]
pub struct Options {
    /// Interval between the comparisons of a partition (default 60 s). Zero disables them.
    #[default(Duration::from_secs(60))]
    pub every: Duration,
}

/// A request for the digest of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigestQuery {
    /// The partition of the replica.
    pub partition: PartitionId,
    /// Log index of the state that the digest covers.
    pub index: LogIndex,
    /// Whether to compute the digest from all stored records.
    pub deep: bool,
    /// The majority's digest at this log index. A replica with a different digest quarantines itself.
    pub majority: Option<String>,
    /// Timeout of the request.
    pub timeout: Duration,
}

/// Sends digest requests to other nodes.
#[tonic::async_trait]
pub trait DigestSource: Send + Sync {
    /// Returns the digest of the replica on `node`.
    async fn request_digest(&self, node: NodeId, query: DigestQuery) -> Result<DigestResponse, ApiError>;
}

#[tonic::async_trait]
impl DigestSource for Peers {
    async fn request_digest(&self, node: NodeId, query: DigestQuery) -> Result<DigestResponse, ApiError> {
        let mut request = tonic::Request::new(peer::DigestRequest {
            to: Some(self.recipient(node, query.partition)),
            log_index: query.index,
            deep: query.deep,
            majority: query.majority.unwrap_or_default(),
        });
        request.set_timeout(query.timeout);
        let response = self.peer(node)?.digest(request).await;
        response.map(tonic::Response::into_inner).map_err(|status| match status.code() {
            tonic::Code::DataLoss => ApiError::DataLoss(status.message().to_owned()),
            _ => ApiError::Unavailable(status.message().to_owned()),
        })
    }
}

/// The digests of a partition's replicas at one log index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigestComparison {
    /// Log index of the compared states.
    pub index: LogIndex,
    /// The leader, which requested the digests.
    pub leader: NodeId,
    /// The digest of each replica, or the error that it returned.
    pub digests: BTreeMap<NodeId, Result<String, String>>,
    /// See [`DigestResponse::repairs`].
    pub repairs: BTreeMap<NodeId, Vec<String>>,
    /// The replicas that returned an error because they are quarantined.
    pub damaged: BTreeSet<NodeId>,
}

impl DigestComparison {
    /// Returns a comparison without responses.
    fn new(index: LogIndex, leader: NodeId) -> DigestComparison {
        DigestComparison {
            index,
            leader,
            digests: BTreeMap::new(),
            repairs: BTreeMap::new(),
            damaged: BTreeSet::new(),
        }
    }

    fn add(&mut self, node: NodeId, response: Result<DigestResponse, ApiError>) {
        match response {
            Ok(DigestResponse { digest, repairs, .. }) => {
                self.digests.insert(node, Ok(digest));
                self.repairs.insert(node, repairs);
            }
            Err(error) => {
                if matches!(error, ApiError::DataLoss(_)) {
                    self.damaged.insert(node);
                }
                self.digests.insert(node, Err(error.to_string()));
            }
        }
    }

    /// Returns the digest of the majority of the replicas that answered. Without a majority, returns the
    /// leader's digest.
    pub fn majority(&self) -> Option<&str> {
        let digests = self.digests.values().filter_map(|digest| digest.as_deref().ok());
        let total = digests.clone().count();
        let majority = digests
            .clone()
            .find(|digest| digests.clone().filter(|other| other == digest).count() * 2 > total);
        majority.or_else(|| self.digests.get(&self.leader)?.as_deref().ok())
    }

    /// Returns the nodes with a digest that differs from the majority's.
    pub fn divergent(&self) -> Vec<NodeId> {
        let Some(majority) = self.majority() else { return Vec::new() };
        let differing =
            self.digests.iter().filter(|(_, digest)| digest.as_deref().is_ok_and(|d| d != majority));
        differing.map(|(node, _)| *node).collect()
    }

    /// Whether all replicas returned the same digest.
    pub fn is_equal(&self) -> bool {
        self.digests.values().all(Result::is_ok) && self.divergent().is_empty()
    }
}

impl Replica {
    /// Compares the digests of all replicas at a new log index. Requires leadership.
    ///
    /// # Errors
    /// [`ApiError::NotLeader`], or another error of the proposal. Errors of other replicas are part of the
    /// result.
    pub async fn compare_digests(&self, deep: bool, timeout: Duration) -> Result<DigestComparison, ApiError> {
        self.compare_digests_from(&*self.shared.home.peers, self.group.replica_nodes(), deep, timeout).await
    }

    pub(super) async fn compare_digests_from(
        &self,
        source: &dyn DigestSource,
        nodes: Vec<NodeId>,
        deep: bool,
        timeout: Duration,
    ) -> Result<DigestComparison, ApiError> {
        let started = clock::now();
        let index = self.propose_digest(deep).await?;
        let query = DigestQuery { partition: self.id, index, deep, majority: None, timeout };
        let requests = nodes.into_iter().map(|node| {
            let remaining = timeout.saturating_sub(started.elapsed());
            let query = DigestQuery { timeout: remaining, ..query.clone() };
            async move {
                let digest = async {
                    if node == self.group.node() {
                        return self.report_digest(index, deep, "").await;
                    }
                    source.request_digest(node, query).await
                };
                let response = tokio::time::timeout(remaining, digest).await.unwrap_or_else(|_| {
                    Err(ApiError::DeadlineExceeded(format!("no digest within {} ms", timeout.as_millis())))
                });
                (node, response)
            }
        });
        let mut comparison = DigestComparison::new(index, self.group.node());
        for (node, response) in futures::future::join_all(requests).await {
            comparison.add(node, response);
        }
        Ok(comparison)
    }

    async fn propose_digest(&self, deep: bool) -> Result<LogIndex, ApiError> {
        self.check_serving()?;
        let command = Command::new(self.collection, None, Operation::Digest { deep });
        let command = command.encode().map_err(|e| ApiError::Internal(e.to_string()))?;
        match self.group.propose(command).await? {
            Reply::Written { log_index, .. } => Ok(log_index),
            other => Err(self.reply_to_error(other)),
        }
    }

    /// Returns this replica's digest at a log index that a leader chose recently. Waits until it is applied.
    ///
    /// # Errors
    /// [`ApiError::Aborted`] if the replica does not store that digest (any more). Retry at a newer index.
    pub async fn digest_at(&self, index: LogIndex, deep: bool) -> Result<Digest, ApiError> {
        self.check_serving()?;
        self.group.wait_applied(index).await?;
        if !deep {
            return self.digests.rolling_digest(index).ok_or_else(|| self.digest_not_stored(index));
        }
        // The replica keeps the view only for a short time, and the check can take longer.
        let mut scan =
            DeepDigestScan::new(self.digests.view(index).ok_or_else(|| self.digest_not_stored(index))?);
        self.check_files().await?;
        loop {
            let (returned_scan, digest) = self
                .compute(move || {
                    let digest = scan.step(DIGEST_CHUNK_BYTES)?;
                    Ok((scan, digest))
                })
                .await?;
            match digest {
                Some(digest) => return Ok(digest),
                None => scan = returned_scan,
            }
        }
    }

    fn digest_not_stored(&self, index: LogIndex) -> ApiError {
        ApiError::Aborted(format!(
            "partition {} does not store the digest at log index {index} any more; compare at a newer index",
            self.id
        ))
    }

    /// Reads all files of this replica, and repairs the damaged ones.
    ///
    /// # Errors
    /// [`ApiError::DataLoss`] if records are damaged. The replica is then quarantined.
    pub async fn check_files(&self) -> Result<(), ApiError> {
        self.after_check(self.worker.check_files().await)
    }

    /// Like [`Replica::check_files`], if another program has written to a file since the last check.
    pub(super) async fn check_written_files(&self) -> Result<(), ApiError> {
        let write = self.store.last_foreign_write();
        if write > 0 {
            self.after_check(Box::pin(self.worker.check_files_after(Some(write))).await)?;
            self.views.evict_after_write(write);
        }
        Ok(())
    }

    fn after_check(&self, result: Result<(), Fault>) -> Result<(), ApiError> {
        self.check_serving()?;
        result.map_err(|fault| match fault {
            Fault::Cancelled => {
                ApiError::Unavailable(format!("partition {} has stopped on this node; retry", self.id))
            }
            Fault::Unavailable(reason) | Fault::ObjectStore(reason) => {
                ApiError::Unavailable(format!("partition {}: {reason}", self.id))
            }
            fault => ApiError::Internal(format!("cannot repair the files of partition {}: {fault}", self.id)),
        })
    }

    /// Like [`Replica::digest_or_quarantine`], with the repairs for a deep digest.
    pub async fn report_digest(
        &self,
        index: LogIndex,
        deep: bool,
        majority: &str,
    ) -> Result<DigestResponse, ApiError> {
        let digest = self.digest_or_quarantine(index, deep, majority).await?.to_string();
        let repairs = if deep { self.worker.take_repairs() } else { Vec::new() };
        Ok(DigestResponse { digest, log_index: index, repairs })
    }

    /// Like [`Replica::digest_at`], but quarantines this replica if its digest differs from the majority's.
    pub async fn digest_or_quarantine(
        &self,
        index: LogIndex,
        deep: bool,
        majority: &str,
    ) -> Result<Digest, ApiError> {
        let digest = self.digest_at(index, deep).await?;
        if !majority.is_empty() && digest.to_string() != majority {
            self.quarantine(&format!(
                "it differs from the other replicas at log index {index}: its digest is {digest}, but theirs is {majority}"
            ));
        }
        Ok(digest)
    }
}

/// Compares the replicas of the partitions that this node leads, in the background.
pub struct DivergenceChecker {
    registry: Arc<Registry>,
    source: Arc<dyn DigestSource>,
    options: Options,
    divergences: Option<IntCounterVec>,
    /// The log index at which the replicas of each partition were last equal, and their nodes.
    equal: Mutex<BTreeMap<PartitionId, (LogIndex, Vec<NodeId>)>>,
}

impl DivergenceChecker {
    /// Creates the comparison for this node's replicas.
    pub fn new(
        registry: Arc<Registry>,
        source: Arc<dyn DigestSource>,
        options: Options,
    ) -> DivergenceChecker {
        let help =
            "Replicas found to differ from the others of their partition, counted by the partition's leader";
        let opts = Opts::new("flotilla_replica_divergence_total", help);
        let divergences = IntCounterVec::new(opts, &["partition"]).ok();
        DivergenceChecker { registry, source, options, divergences, equal: Mutex::default() }
    }

    /// Returns the counter of divergent replicas by partition.
    pub fn divergences(&self) -> Option<IntCounterVec> {
        self.divergences.clone()
    }

    /// Compares the partitions one after the other, evenly spread over [`Options::every`]. Never returns.
    pub async fn run(self: Arc<DivergenceChecker>) {
        if self.options.every.is_zero() {
            return;
        }
        loop {
            // A strong reference would keep a replica open.
            let replicas: BTreeMap<_, _> =
                self.registry.serving().iter().map(|replica| (replica.id, Arc::downgrade(replica))).collect();
            self.equal.lock().retain(|id, _| replicas.contains_key(id));
            let share = self.options.every / u32::try_from(replicas.len().max(1)).unwrap_or(u32::MAX);
            if replicas.is_empty() {
                clock::sleep(share).await;
            }
            for replica in replicas.into_values() {
                clock::sleep(share.max(PAUSE_MIN)).await;
                let Some(replica) = replica.upgrade() else { continue };
                // With a silent node, no comparison would be complete, and each one would wake the partition
                // again.
                let mut nodes = replica.group.replica_nodes();
                nodes.retain(|node| !replica.shared.home.peers.contacts().is_silent(*node));
                if let Err(error) = self.check_partition(&replica, nodes).await {
                    tracing::debug!(partition = replica.id.0, %error, "could not compare the replicas of a partition");
                }
            }
        }
    }

    /// Compares the replicas of one partition, if this node leads it. Skips replicas that have not changed
    /// since they were last equal.
    /// Returns the nodes of the divergent replicas.
    pub(crate) async fn check_partition(
        &self,
        replica: &Replica,
        nodes: Vec<NodeId>,
    ) -> Result<Vec<NodeId>, ApiError> {
        let is_unchanged = self.equal.lock().get(&replica.id).is_some_and(|(index, compared)| {
            *index == replica.store.view().at && nodes.iter().all(|node| compared.contains(node))
        });
        if nodes.len() < 2 || is_unchanged || !replica.group.is_leader() {
            return Ok(Vec::new());
        }
        let first = replica.compare_digests_from(&*self.source, nodes.clone(), false, DIGEST_TIMEOUT).await?;
        if first.is_equal() {
            self.equal.lock().insert(replica.id, (first.index, nodes.clone()));
        }
        let suspects = first.divergent();
        if suspects.is_empty() {
            return Ok(Vec::new());
        }
        let second = replica.compare_digests_from(&*self.source, nodes, false, DIGEST_TIMEOUT).await?;
        let majority = second.majority().unwrap_or_default().to_owned();
        // Only a replica that differs twice counts. It quarantines itself, and the meta leader rebuilds it.
        let divergent: Vec<_> =
            second.divergent().into_iter().filter(|node| suspects.contains(node)).collect();
        for node in &divergent {
            self.handle_divergence(replica, *node, second.index, &majority).await;
        }
        Ok(divergent)
    }

    async fn handle_divergence(&self, replica: &Replica, node: NodeId, index: LogIndex, majority: &str) {
        let partition = replica.id;
        tracing::error!(
            partition = partition.0,
            node = node.0,
            index,
            "a replica differs from the others and must be rebuilt"
        );
        if let Some(divergences) = &self.divergences {
            divergences.with_label_values(&[&partition.to_string()]).inc();
        }
        let result = if node == self.registry.node() {
            replica.digest_or_quarantine(index, false, majority).await.map(drop)
        } else {
            let majority = Some(majority.to_owned());
            let query = DigestQuery { partition, index, deep: false, majority, timeout: DIGEST_TIMEOUT };
            self.source.request_digest(node, query).await.map(drop)
        };
        if let Err(error) = result {
            tracing::warn!(partition = partition.0, node = node.0, %error, "could not notify a divergent replica");
        }
    }
}

#[cfg(test)]
mod tests;
