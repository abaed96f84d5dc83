//! Calls to the server, and cuts that its nodes keep.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_client::{Client, ErrorKind, Options};
use flotilla_env::{clock, task};
use flotilla_model::Violation;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::v1;
use futures::future::{join_all, try_join_all};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::sync::watch;

use crate::manifest::Manifest;

/// Timeout of calls that read a whole partition.
const LONG_TIMEOUT: Duration = Duration::from_secs(600);
/// Interval at which cuts are renewed, and nodes with long calls are checked.
const KEEP_INTERVAL: Duration = Duration::from_secs(2);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const DESCRIPTIONS_AT_ONCE: usize = 8;
/// Number of attempts of an operation if nodes restart or leaders change.
pub(crate) const ATTEMPTS_MAX: usize = 3;

/// A connection to a server, with the timeouts for backups.
#[derive(Clone, Debug)]
pub struct Connection {
    pub(crate) short: Client,
    /// For calls that read a whole partition. Short calls detect a lost node meanwhile.
    pub(crate) long: Client,
    pub(crate) timeout: Duration,
    /// The steps of a restore that an overloaded server has refused run one at a time.
    pub(crate) refused_steps: Arc<tokio::sync::Mutex<()>>,
}

impl Connection {
    /// `timeout` is the time after which a server or a node that does not respond counts as lost.
    pub fn new(client: Client, timeout: Duration) -> Connection {
        let [short, long] = [timeout, LONG_TIMEOUT].map(|timeout| {
            client.clone().with_options(Options { timeout, try_timeout: timeout, ..Options::default() })
        });
        Connection { short, long, timeout, refused_steps: Arc::default() }
    }

    /// Returns a connection with at most this timeout.
    pub(crate) fn with_timeout_max(&self, timeout: Duration) -> Connection {
        Connection::new(self.short.clone(), timeout.min(self.timeout))
    }

    /// Renews a cut on the nodes until one of them fails. With the cut 0, only checks that they respond.
    pub(crate) async fn watch_nodes(&self, nodes: &BTreeSet<u64>, cut: u64) -> flotilla_client::Error {
        loop {
            clock::sleep(KEEP_INTERVAL).await;
            let calls = nodes
                .iter()
                .map(|&node| self.short.keep_cut(v1::KeepCutRequest { node, cut, release: cut == 0 }));
            if let Err(error) = try_join_all(calls).await {
                return error;
            }
        }
    }
}

/// Whether another attempt can succeed, because the error concerns a node and not the request or the store.
pub(crate) fn is_transient(error: &anyhow::Error) -> bool {
    error.downcast_ref::<flotilla_client::Error>().is_some_and(|error| *error.kind() == ErrorKind::Retry)
}

/// The cut that the changes in a marker refer to.
#[derive(Debug)]
pub(crate) struct Bases {
    pub cut: u64,
    /// The state of each partition that was in use then, by its id.
    pub states: BTreeMap<u64, v1::BaseState>,
    /// The content of each partition without a change since then. Its node needs no call.
    pub unchanged: BTreeMap<u64, v1::PartitionContent>,
}

/// A cut that the nodes keep until this value is dropped.
#[derive(Debug)]
pub(crate) struct HeldCut {
    pub server: Connection,
    pub cut: v1::ConsistentCut,
    pub taken_at: clock::Instant,
    /// Receives the error if a node loses the cut. When all receivers are dropped, a task releases the cut.
    failure: watch::Receiver<Option<flotilla_client::Error>>,
    is_handed_over: Arc<AtomicBool>,
}

impl HeldCut {
    pub async fn take(server: &Connection, request: v1::CutRequest) -> anyhow::Result<HeldCut> {
        Ok(HeldCut::hold(server, server.short.take_cut(request).await?))
    }

    /// Renews a cut on each node that still has it.
    pub fn hold(server: &Connection, cut: v1::ConsistentCut) -> HeldCut {
        let (report, failure) = watch::channel(None);
        let is_handed_over = Arc::<AtomicBool>::default();
        let held = HeldCut { server: server.clone(), cut, taken_at: clock::now(), failure, is_handed_over };
        let server = server.clone();
        let nodes = held.nodes();
        let id = held.cut.id;
        let is_handed_over = held.is_handed_over.clone();
        drop(task::spawn(async move {
            let renewals = nodes
                .iter()
                .copied()
                .map(async |node: u64| drop(report.send(Some(server.watch_nodes(&[node].into(), id).await))));
            tokio::select! {
                _ = join_all(renewals) => {}
                () = report.closed() => {}
            }
            if !is_handed_over.load(Ordering::SeqCst) {
                release(&server, &nodes, id).await;
            }
        }));
        held
    }

    /// Lets the nodes keep the cut until it expires, so that another process can hold it.
    pub fn hand_over(&self) {
        self.is_handed_over.store(true, Ordering::SeqCst);
    }

    pub fn nodes(&self) -> BTreeSet<u64> {
        let partitions = self.cut.collections.iter().flat_map(|collection| &collection.partitions);
        partitions.filter(|partition| partition.log_index != 0).map(|partition| partition.node).collect()
    }

    /// Releases the cut now. A process that exits next would not run the task for it.
    pub async fn release(&self) {
        release(&self.server, &self.nodes(), self.cut.id).await;
    }

    /// Runs `work` until it ends or a node loses the cut.
    pub async fn while_held<T>(&self, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
        let mut failure = self.failure.clone();
        let lost =
            async move { failure.wait_for(Option::is_some).await.ok().and_then(|error| error.clone()) };
        tokio::select! {
            biased;
            result = work => result,
            Some(error) = lost => Err(error.into()),
        }
    }

    /// Returns the request for the content of a partition. With `bases`, the content consists of changes.
    pub fn request(&self, partition: &v1::CutPartition, bases: Option<&Bases>) -> v1::DescribeCutRequest {
        let base_state = bases.and_then(|bases| bases.states.get(&partition.id)).cloned();
        let base = bases.map(|bases| if base_state.is_some() { bases.cut } else { 0 });
        let v1::CutPartition { node, id, .. } = *partition;
        v1::DescribeCutRequest { node, cut: self.cut.id, partition: id, base, base_state }
    }

    /// Returns a manifest with the content of all partitions. With `bases`, the content consists of changes.
    pub async fn describe(&self, bases: Option<&Bases>) -> anyhow::Result<Manifest> {
        let mut cut = self.cut.clone();
        let partitions = cut.collections.iter_mut().flat_map(|collection| &mut collection.partitions);
        let mut used: Vec<&mut v1::CutPartition> =
            partitions.filter(|partition| partition.log_index != 0).collect();
        for partition in &mut used {
            partition.content = bases.and_then(|bases| bases.unchanged.get(&partition.id)).cloned();
        }
        used.retain(|partition| partition.content.is_none());
        let requests: Vec<_> = used.iter().map(|partition| self.request(partition, bases)).collect();
        let calls = futures::stream::iter(requests).map(|request| self.server.long.describe_cut(request));
        let contents: Vec<_> =
            self.while_held(calls.buffered(DESCRIPTIONS_AT_ONCE).err_into().try_collect()).await?;
        used.into_iter().zip(contents).for_each(|(partition, content)| partition.content = Some(content));
        Ok(Manifest { cut, ..Manifest::default() })
    }
}

/// A node that does not respond drops the cut later.
async fn release(server: &Connection, nodes: &BTreeSet<u64>, cut: u64) {
    let calls =
        nodes.iter().map(|&node| server.short.keep_cut(v1::KeepCutRequest { node, cut, release: true }));
    let _ = tokio::time::timeout(RELEASE_TIMEOUT, join_all(calls)).await;
}

/// Converts the error of a failed call. Other errors become a violation of `field`.
pub(crate) fn call_error(field: &str, error: &anyhow::Error) -> ApiError {
    let text = format!("{error:#}");
    match error.downcast_ref().map(flotilla_client::Error::kind) {
        Some(ErrorKind::Retry | ErrorKind::Wait(_)) => ApiError::Unavailable(text),
        Some(ErrorKind::Internal) => ApiError::Internal(text),
        _ => Violation::new(field, text).into(),
    }
}
