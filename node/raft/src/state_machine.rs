//! openraft's state machine on top of a [`Machine`].
//!
//! openraft passes entries as a stream. The state machine applies them one by one, publishes them together,
//! and then sends the replies. A client with a reply therefore also sees the effect. A batch ends with the
//! stream, after [`BATCH_MAX`] entries, or before a [deferrable](Machine::is_deferrable) command.
//!
//! Short commands run on the runtime. Long ones take turns on the cores with other long work, but never as a
//! part of a request, which could stop them.
//!
//! A *Raft snapshot* refers to the machine's durable state. Creating one costs nothing and allows openraft to
//! purge the log behind it. A snapshot that is sent contains hard links to that state until it is dropped
//! (`snapshot_sender`). This module never installs a snapshot: the node stops the receiving replica, replaces
//! its folder, and opens it again (`snapshot_receiver`).

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::transfer::TemporaryFolder;
use flotilla_env::{Fault, clock, random, task};
use flotilla_model::ids::LogIndex;
use flotilla_port::schedule::{self, FairQueue};
use futures::{Stream, StreamExt as _};
use openraft::EntryPayload;
use openraft::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Notify, Semaphore};

use super::snapshot_sender::{DurableState, LINKS_INFIX};
use super::types::{Entry, LogId, Mark, StoredMembership, Types};
use crate::History;
use crate::invariants::applied_in_order;
use crate::log_store::LogStore;
use crate::machine::{INLINE_WORK_MAX, Machine, Reply};

const BATCH_MAX: usize = 256;
/// Capacity for an encoded mark with its history, in bytes.
const MARK_BYTES: usize = 256;
/// One owner can use this fraction (1/n) of [`LONG_APPLIES`].
const OWNER_DIVISOR: usize = 8;
/// A long command waits at most this number of pauses for memory, because it may free some itself.
const MEMORY_PAUSES_MAX: usize = 50;
const MEMORY_PAUSE: Duration = Duration::from_millis(20);

/// Limits each owner to one long command per core. Otherwise its partitions could occupy all threads for work
/// outside of requests, each with the rows of a command in memory.
static LONG_APPLIES: LazyLock<FairQueue> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    FairQueue::with_owner_capacity(cores.max(2) * OWNER_DIVISOR, |capacity| capacity / OWNER_DIVISOR)
});

/// The last log index with an effect that is visible to readers.
pub(crate) struct PublishedIndex {
    index: AtomicU64,
    changed: Notify,
}

impl PublishedIndex {
    pub fn get(&self) -> LogIndex {
        self.index.load(Ordering::SeqCst)
    }

    pub async fn wait_for(&self, index: LogIndex) {
        loop {
            let changed = self.changed.notified();
            if self.get() >= index {
                return;
            }
            changed.await;
        }
    }
}

/// Adapter between openraft and a [`Machine`].
pub struct StateMachine {
    /// Shared with the thread of a long command.
    machine: Arc<Mutex<Box<dyn Machine>>>,
    log: LogStore,
    /// The work on the runtime since the last yield.
    inline_work: usize,
    /// Ends the batch while memory is short, because only published rows can be sealed.
    must_publish: bool,
    /// Notified when the group has stopped.
    pub(crate) stopped: Arc<Notify>,
    /// A long command holds the only permit. Closed when the group has stopped.
    pub(crate) applying: Arc<Semaphore>,
    mark: Mark,
    /// Stored after the encoded mark, where readers of the mark ignore it. Restored and older states have
    /// none.
    pub(crate) history: Arc<Mutex<History>>,
    /// Prefix for folders with links to the state that is sent.
    links_prefix: PathBuf,
    is_open: Arc<AtomicBool>,
    /// It is updated before any reply is sent.
    pub(crate) published: Arc<PublishedIndex>,
    /// The last log index in the durable state, as of the last checkpoint.
    pub(crate) durable: Arc<AtomicU64>,
}

fn decode(mark: &[u8]) -> Result<Mark, Fault> {
    if mark.is_empty() {
        return Ok(Mark::default());
    }
    postcard::from_bytes(mark).map_err(|e| Fault::damaged("raft mark", 0, e.to_string()))
}

impl StateMachine {
    /// Creates the adapter for a machine that was just opened. `links_prefix` is the prefix for folders with
    /// links to sent state. The adapter creates such links only after `is_open` is set.
    pub fn new(
        machine: Box<dyn Machine>,
        log: LogStore,
        links_prefix: PathBuf,
        is_open: Arc<AtomicBool>,
    ) -> Result<StateMachine, Fault> {
        let encoded = machine.boot_mark();
        let mark = decode(&encoded)?;
        let history = postcard::from_bytes::<(Mark, History)>(&encoded).unwrap_or_default().1;
        let history = Arc::new(Mutex::new(history));
        let index = AtomicU64::new(mark.applied.map_or(0, |id| id.index));
        let published = Arc::new(PublishedIndex { index, changed: Notify::new() });
        let durable = decode(&machine.durable_mark())?;
        let durable = Arc::new(AtomicU64::new(durable.applied.map_or(0, |id| id.index)));
        Ok(StateMachine {
            machine: Arc::new(Mutex::new(machine)),
            log,
            inline_work: 0,
            must_publish: false,
            stopped: Arc::default(),
            applying: Arc::new(Semaphore::new(1)),
            mark,
            history,
            links_prefix,
            is_open,
            published,
            durable,
        })
    }

    /// Returns the last applied entry.
    pub fn applied(&self) -> Option<LogId> {
        self.mark.applied
    }

    /// Creates hard links to the durable state, for sending it.
    fn link(&mut self) -> Result<DurableState, Fault> {
        let mut folder = self.links_prefix.as_os_str().to_owned();
        folder.push(format!("{LINKS_INFIX}{:016x}", random::u64()));
        let folder = PathBuf::from(folder);
        let links = Arc::new(TemporaryFolder(folder.clone()));
        let mark = decode(&self.machine.lock().link(&folder)?)?;
        Ok(DurableState { mark, links: Some(links) })
    }

    /// See [`Machine::is_deferrable`].
    pub(crate) fn is_deferrable(&self, command: &[u8]) -> bool {
        self.machine.lock().is_deferrable(command)
    }

    async fn apply_long(&self, index: LogIndex, command: Bytes) -> Result<Reply, Fault> {
        if Handle::current().runtime_flavor() != RuntimeFlavor::MultiThread {
            // The simulator has no other threads.
            return self.machine.lock().apply(index, &command);
        }
        let is_deferrable = self.is_deferrable(&command);
        let is_unbounded = self.machine.lock().is_unbounded(&command);
        let owner = self.machine.lock().owner();
        let _turn = if is_unbounded { None } else { Some(LONG_APPLIES.acquire_for(owner).await) };
        // Followers cannot refuse writes, and a leader can have accepted many small patches of large records.
        for _ in 0..MEMORY_PAUSES_MAX {
            if !self.machine.lock().is_short_of_memory() {
                break;
            }
            clock::sleep(MEMORY_PAUSE).await;
        }
        let applying = self.applying.clone().acquire_owned().await.map_err(|_| Fault::Cancelled)?;
        let machine = self.machine.clone();
        let stopped = self.stopped.clone();
        let apply = move || {
            // After a stop, the command can still write files until its next checkpoint.
            let _applying = applying;
            machine.lock().apply(index, &command)
        };
        // A new task belongs to no request.
        let applied = task::spawn(async move {
            tokio::select! {
                result = schedule::compute_for(owner, apply) => result.ok(),
                // The incomplete state is never published, and the next start applies the command again.
                () = stopped.notified(), if is_deferrable => None,
            }
        });
        applied.await.ok().flatten().unwrap_or(Err(Fault::Cancelled))
    }

    async fn apply_entry(&mut self, Entry { log_id, payload }: Entry) -> Result<Reply, Fault> {
        let reply = match payload {
            EntryPayload::Blank => Reply::Empty,
            EntryPayload::Normal(proposal) => {
                self.history.lock().record(log_id, &proposal.0);
                if self.inline_work > INLINE_WORK_MAX {
                    self.inline_work = 0;
                    tokio::task::yield_now().await;
                }
                let short = self.machine.lock().try_apply(log_id.index, &proposal.0, &mut self.inline_work);
                match short {
                    Some(reply) => reply?,
                    None => {
                        self.must_publish = self.machine.lock().is_short_of_memory();
                        Box::pin(self.apply_long(log_id.index, proposal.0)).await?
                    }
                }
            }
            EntryPayload::Membership(membership) => {
                self.mark.membership = StoredMembership::new(Some(log_id), membership);
                Reply::Empty
            }
        };
        self.mark.applied = Some(log_id);
        Ok(reply)
    }

    /// Replaces the state with that of another machine. In tests the state consists only of its mark.
    #[cfg(test)]
    pub(super) fn adopt(&mut self, state: DurableState) -> io::Result<()> {
        self.mark = state.mark;
        self.publish(&mut Vec::new())?;
        self.machine.lock().checkpoint().map_err(io::Error::other)
    }

    fn publish(&mut self, replies: &mut Vec<(ApplyResponder<Types>, Reply)>) -> io::Result<()> {
        assert!(replies.len() <= BATCH_MAX, "a reply waits for at most one batch");
        let Some(applied) = self.mark.applied else { return Ok(()) };
        let mark = postcard::serialize_with_flavor(
            &(&self.mark, &*self.history.lock()),
            Vec::with_capacity(MARK_BYTES),
        )
        .map_err(io::Error::other)?;
        self.machine.lock().publish(applied.index, mark).map_err(io::Error::other)?;
        let previous = self.published.index.swap(applied.index, Ordering::SeqCst);
        self.published.changed.notify_waiters();
        assert!(
            previous <= applied.index || !self.is_open.load(Ordering::SeqCst),
            "the published log index never decreases"
        );
        // The replies are last, so that a client that has one also sees the effect.
        for (responder, reply) in replies.drain(..) {
            responder.send(reply);
        }
        Ok(())
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = DurableState;
    type SnapshotBuilder = DurableState;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.mark.applied, self.mark.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        let mut replies = Vec::new();
        let mut count = 0;
        while let Some(item) = entries.next().await {
            let (mut entry, responder) = item?;
            if let EntryPayload::Normal(command) = &mut entry.payload {
                if command.0.is_empty() {
                    command.0 = self.log.command(entry.log_id)?;
                }
                if count > 0 && self.is_deferrable(&command.0) {
                    self.publish(&mut replies)?;
                    count = 0;
                }
            }
            if self.is_open.load(Ordering::SeqCst) {
                applied_in_order(self.mark.applied.map(|id| id.index), entry.log_id.index)?;
            }
            let reply = self.apply_entry(entry).await.map_err(|fault| {
                if !self.applying.is_closed() {
                    tracing::error!(%fault, "the replica stops because its state machine failed");
                }
                io::Error::other(fault)
            })?;
            replies.extend(responder.map(|responder| (responder, reply)));
            count += 1;
            let must_publish = std::mem::take(&mut self.must_publish) || self.machine.lock().must_publish();
            if must_publish || count == BATCH_MAX {
                self.publish(&mut replies)?;
                count = 0;
            }
        }
        if count > 0 {
            self.publish(&mut replies)?;
        }
        assert!(replies.is_empty(), "each applied entry is published and answered");
        assert_eq!(
            self.published.get(),
            self.applied().map_or(0, |id| id.index),
            "all entries are published before openraft reports them as applied"
        );
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> DurableState {
        if let Err(fault) = self.machine.lock().checkpoint() {
            tracing::warn!(%fault, "cannot purge the log, because the checkpoint failed");
        }
        let mark = decode(&self.machine.lock().durable_mark()).unwrap_or_else(|fault| {
            tracing::error!(%fault, "cannot purge the log, because the durable mark is damaged");
            Mark::default()
        });
        let durable = mark.applied.map_or(0, |id| id.index);
        assert!(
            durable <= self.published.get() || !self.is_open.load(Ordering::SeqCst),
            "the durable state is never ahead of the published state"
        );
        self.durable.fetch_max(durable, Ordering::SeqCst);
        DurableState { mark, links: None }
    }

    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMetaOf<Types>,
        _snapshot: DurableState,
    ) -> io::Result<()> {
        let message = "a running state machine cannot install a Raft snapshot; replace the folder of the replica instead";
        Err(io::Error::new(io::ErrorKind::Unsupported, message))
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, DurableState>>> {
        let mark = decode(&self.machine.lock().durable_mark()).map_err(io::Error::other)?;
        if mark.applied.is_none() {
            return Ok(None);
        }
        if !self.is_open.load(Ordering::SeqCst) {
            return Ok(Some(snapshot(DurableState { mark, links: None })));
        }
        // Without links the transfer fails and openraft retries it. The replica itself keeps working.
        Ok(Some(snapshot(self.link().unwrap_or_else(|fault| {
            tracing::warn!(%fault, "cannot create the links for a Raft snapshot");
            DurableState { mark, links: None }
        }))))
    }
}

fn snapshot(state: DurableState) -> SnapshotOf<Types, DurableState> {
    let last_log_id = state.mark.applied;
    let last_membership = state.mark.membership.clone();
    openraft::Snapshot { meta: SnapshotMetaOf::<Types> { last_log_id, last_membership }, snapshot: state }
}

impl RaftSnapshotBuilder<Types> for DurableState {
    type SnapshotData = DurableState;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, DurableState>> {
        Ok(snapshot(self.clone()))
    }
}
