use std::io;
use std::path::Path;
use std::sync::Arc;

use flotilla_log::Lanes;
use futures::Stream;
use openraft::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{BasicNode, StorageError};
use parking_lot::Mutex;

use super::snapshot_sender::DurableState;
use super::types::{LogId, Proposal, StoredMembership};
use super::*;

/// A state machine that adds numbers. Its "disk" survives a restart; a checkpoint writes to it.
#[derive(Clone, Default)]
struct SumMachine {
    disk: Arc<Mutex<(Vec<u8>, u64)>>,
    mark: Vec<u8>,
    sum: u64,
    published: Arc<Mutex<u64>>,
}

/// Delays unbounded commands. Its `blocking_lock` panics on a thread of the runtime.
static UNBOUNDED_APPLY: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
/// A long but bounded command waits here at its start and at its end.
static LONG_APPLY: std::sync::Barrier = std::sync::Barrier::new(2);
const LONG_COMMAND: &[u8] = &[99];

impl SumMachine {
    fn boot(disk: Arc<Mutex<(Vec<u8>, u64)>>) -> SumMachine {
        let (mark, sum) = disk.lock().clone();
        SumMachine { disk, mark, sum, published: Arc::default() }
    }
}

impl Machine for SumMachine {
    fn boot_mark(&self) -> Vec<u8> {
        self.mark.clone()
    }

    fn durable_mark(&self) -> Vec<u8> {
        self.disk.lock().0.clone()
    }

    fn apply(&mut self, index: LogIndex, command: &Bytes) -> Result<Reply, Fault> {
        let amount = command.first().copied().ok_or(Fault::Cancelled)?;
        while self.is_unbounded(command) && UNBOUNDED_APPLY.try_lock().is_err() {
            flotilla_meter::checkpoint();
        }
        if command[..] == *LONG_COMMAND {
            LONG_APPLY.wait();
            LONG_APPLY.wait();
        }
        self.sum += u64::from(amount);
        Ok(Reply::Written { affected: self.sum, inserted: 0, log_index: index })
    }

    fn try_apply(&mut self, index: LogIndex, command: &Bytes, _: &mut usize) -> Option<Result<Reply, Fault>> {
        (!self.is_unbounded(command) && command[..] != *LONG_COMMAND).then(|| self.apply(index, command))
    }

    fn is_unbounded(&self, command: &[u8]) -> bool {
        command == [100]
    }

    fn publish(&mut self, _index: LogIndex, mark: Vec<u8>) -> Result<(), Fault> {
        self.mark = mark;
        *self.published.lock() = self.sum;
        Ok(())
    }

    fn link(&mut self, _into: &Path) -> Result<Vec<u8>, Fault> {
        Ok(self.durable_mark())
    }

    fn checkpoint(&mut self) -> Result<(), Fault> {
        *self.disk.lock() = (self.mark.clone(), self.sum);
        Ok(())
    }
}

fn lanes(folder: &Path) -> Arc<Lanes> {
    let options =
        flotilla_log::Options { lanes: 2, segment_bytes: 64 << 10, ..flotilla_log::Options::default() };
    Lanes::open(folder, options).expect("a healthy log").0
}

async fn open(lanes: &Lanes, machine: SumMachine) -> Group {
    open_with(lanes, machine, GroupStart::create(vec![NodeId(1)])).await
}

async fn open_with(lanes: &Lanes, machine: SumMachine, start: GroupStart) -> Group {
    let log = lanes.group(7).expect("a healthy group");
    let options = Options { entries_kept: 10, ..Options::default() };
    let peers = Arc::new(Peers::new(NodeId(1), uuid::Uuid::nil(), Default::default()));
    let context = NodeContext { peers, throttle: Arc::default(), options };
    let folder = PathBuf::from("/nowhere");
    Group::open(PartitionId(7), start, log, Box::new(machine), folder, context).await.expect("opens")
}

fn one() -> Bytes {
    Bytes::from_static(&[1])
}

/// Installs snapshots, because openraft's test suite requires it. Groups with one voter never do.
struct InstallingStateMachine(StateMachine);

impl RaftStateMachine<Types> for InstallingStateMachine {
    type SnapshotData = DurableState;
    type SnapshotBuilder = DurableState;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.0.applied_state().await
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        self.0.apply(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> DurableState {
        self.0.get_snapshot_builder().await
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<Types>, state: DurableState) -> io::Result<()> {
        self.0.adopt(state)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, DurableState>>> {
        self.0.get_current_snapshot().await
    }
}

struct Builder;

impl StoreBuilder<Types, LogStore, InstallingStateMachine, (tempfile::TempDir, Arc<Lanes>)> for Builder {
    async fn build(
        &self,
    ) -> Result<((tempfile::TempDir, Arc<Lanes>), LogStore, InstallingStateMachine), StorageError<Types>>
    {
        let folder = tempfile::tempdir().expect("cannot create a folder");
        let lanes = lanes(folder.path());
        let log = LogStore::new(lanes.group(3).expect("cannot open the group"));
        let machine =
            StateMachine::new(Box::<SumMachine>::default(), log.clone(), PathBuf::new(), Arc::default())
                .expect("a new machine");
        Ok(((folder, lanes), log, InstallingStateMachine(machine)))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn storage_passes_openraft_test_suite() {
    Suite::test_all(Builder).await.expect("the suite passes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_commands_survive_restart() {
    let folder = tempfile::tempdir().expect("cannot create a folder");
    let log = lanes(folder.path());
    let group = open(&log, SumMachine::default()).await;
    group.read_fence_when_ready().await;
    for n in 1..=50 {
        let reply = group.propose(one()).await.expect("proposed");
        assert!(matches!(reply, Reply::Written { affected, .. } if affected == n));
    }
    group.stop().await;
    log.close().await;
    drop((group, log));

    let log = lanes(folder.path());
    let machine = SumMachine::default();
    let published = machine.published.clone();
    let group = open(&log, machine).await;
    group.read_fence_when_ready().await;
    assert_eq!(*published.lock(), 50);
    group.stop().await;
    log.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_is_purged_only_up_to_durable_state() {
    let folder = tempfile::tempdir().expect("cannot create a folder");
    let log = lanes(folder.path());
    let disk = Arc::new(Mutex::new((Vec::new(), 0)));
    let group = open(&log, SumMachine::boot(disk.clone())).await;
    group.read_fence_when_ready().await;
    for _ in 0..100 {
        group.propose(one()).await.expect("proposed");
    }
    assert_eq!(group.log_metrics().2, 0);
    group.purge(group.applied()).await.expect("the purge must succeed");
    let wait = group.raft.wait(Some(Duration::from_secs(20)));
    let kept = |m: &openraft::RaftMetrics<Types>| Some(m.last_applied?.index - m.purged?.index);
    wait.metrics(|m| kept(m) == Some(10), "purged").await.expect("purged");
    group.propose(one()).await.expect("proposed");
    group.stop().await;
    log.close().await;
    drop((group, log));

    let log = lanes(folder.path());
    let machine = SumMachine::boot(disk);
    let published = machine.published.clone();
    let group = open(&log, machine).await;
    group.read_fence_when_ready().await;
    assert_eq!(*published.lock(), 101);
    group.stop().await;
    log.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machine_fault_stops_group_with_data_loss() {
    let folder = tempfile::tempdir().expect("cannot create a folder");
    let log = lanes(folder.path());
    let group = open(&log, SumMachine::default()).await;
    group.read_fence_when_ready().await;
    let error = group.propose(Bytes::new()).await.expect_err("the machine must fail");
    assert!(matches!(error, ApiError::DataLoss(_)), "{error:?}");
    assert!(group.propose(one()).await.is_err());
    group.stop().await;
    log.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_without_other_members_hibernates_until_another_node_calls() {
    use super::handler::RaftHandler as _;
    let folder = tempfile::tempdir().expect("cannot create a folder");
    let log = lanes(folder.path());
    let group = open(&log, SumMachine::default()).await;
    group.read_fence_when_ready().await;
    let hibernating = async {
        while !group.is_hibernating() {
            group.update_timer();
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), hibernating).await.expect("the group hibernates");
    let reply = group.propose(one()).await.expect("proposed");
    assert!(matches!(reply, Reply::Written { affected: 1, .. }));
    group.read_fence().await.expect("a hibernating leader serves reads");
    assert!(group.is_hibernating());
    let vote = group.raft.metrics().borrow_watched().vote;
    let request = openraft::raft::VoteRequest::<Types>::new(vote, None);
    let request = super::types::encode(&request).expect("encodes");
    let _ = group.vote(request, true).await;
    group.update_timer();
    assert!(!group.is_hibernating(), "it stays awake for a time");
    group.propose(one()).await.expect("proposed");
    group.stop().await;
    log.close().await;
}

impl Group {
    async fn read_fence_when_ready(&self) {
        self.wait_ready(Duration::from_secs(20)).await.expect("ready");
        self.read_fence().await.expect("the read fence must succeed");
    }
}

#[test]
fn entry_encoding_round_trips_and_rejects_garbage() {
    use openraft::vote::RaftLeaderId as _;
    use openraft::{EntryPayload, Membership};
    use types::{Entry, decode_entry, encode_entry};
    let leader = openraft::alias::LeaderIdOf::<Types>::new(3, 1).to_committed();
    let log_id = LogId::new(leader, 9);
    let members = std::collections::BTreeMap::from([(1, BasicNode::default())]);
    let membership = Membership::new(vec![std::collections::BTreeSet::from([1])], members)
        .expect("the membership is valid");
    let payloads =
        [EntryPayload::Blank, EntryPayload::Normal(Proposal(one())), EntryPayload::Membership(membership)];
    for payload in payloads {
        let entry = Entry { log_id, payload };
        let body = encode_entry(&entry).expect("encodes");
        assert_eq!(decode_entry(&body), Some(entry));
        for len in 0..body.len().min(8) {
            assert_eq!(decode_entry(&body.slice(..len)), None);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unbounded_command_delays_neither_start_nor_stop() {
    let folder = tempfile::tempdir().expect("cannot create a folder");
    let log = lanes(folder.path());
    let group = open(&log, SumMachine::default()).await;
    group.read_fence_when_ready().await;
    for command in [one(), Bytes::from_static(&[100]), one()] {
        group.propose(command).await.expect("proposed");
    }
    group.stop().await;
    for (is_blocked, sum) in [(true, 1), (false, 102)] {
        let blocked = UNBOUNDED_APPLY.lock().await;
        let machine = SumMachine::default();
        let published = machine.published.clone();
        let group = open(&log, machine).await;
        assert!(group.has_deferred_replay());
        if !is_blocked {
            drop(blocked);
            group.read_fence_when_ready().await;
        }
        group.stop().await;
        assert_eq!(*published.lock(), sum);
    }
    log.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_waits_for_a_long_command() {
    let folder = tempfile::tempdir().expect("cannot create a folder");
    let log = lanes(folder.path());
    let group = open(&log, SumMachine::default()).await;
    group.read_fence_when_ready().await;
    let wait = std::time::Duration::from_millis(100);
    assert!(tokio::time::timeout(wait, group.propose(Bytes::from_static(LONG_COMMAND))).await.is_err());
    LONG_APPLY.wait();
    let mut stop = group.stop();
    let early = tokio::time::timeout(wait, &mut stop).await;
    LONG_APPLY.wait();
    assert!(early.is_err(), "the group has stopped during the command");
    stop.await;
    log.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replies_and_reads_do_not_wait_for_a_later_unbounded_command() {
    let folder = tempfile::tempdir().unwrap();
    let log = lanes(folder.path());
    let group = open(&log, SumMachine::default()).await;
    group.read_fence_when_ready().await;
    let blocked = UNBOUNDED_APPLY.lock().await;
    let earlier = async {
        let both = futures::future::join(group.wait_applied(group.applied() + 1), group.propose(one()));
        let (read, reply) =
            tokio::time::timeout(Duration::from_secs(20), both).await.expect("both have ended");
        read.and(reply).unwrap();
        drop(blocked);
    };
    futures::future::join(earlier, group.propose(Bytes::from_static(&[100]))).await.1.unwrap();
    group.stop().await;
    log.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_that_wait_to_be_applied_hold_no_commands() {
    use futures::TryStreamExt as _;
    use openraft::RaftLogReader as _;
    let folder = tempfile::tempdir().unwrap();
    let log = lanes(folder.path());
    let group = open(&log, SumMachine::default()).await;
    group.read_fence_when_ready().await;
    let command = Bytes::from(vec![1; 10_000]);
    group.propose(command.clone()).await.unwrap();
    let mut store = LogStore::new(group.log.clone());
    let entries: Vec<_> = store.entries_stream(group.applied()..).await.try_collect().await.unwrap();
    assert_eq!(entries[0].payload, openraft::EntryPayload::Normal(Proposal(Bytes::new())));
    assert_eq!(store.command(entries[0].log_id).unwrap(), command);
    group.stop().await;
    log.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_votes_at_once_only_if_no_lease_can_depend_on_it() {
    use super::handler::RaftHandler as _;
    let folder = tempfile::tempdir().unwrap();
    let log = lanes(folder.path());
    let lease_ago = clock::now().before(Options::default().lease());
    // The first opening creates the group, with node 2 as its leader.
    for (stopped_at, votes) in [(None, true), (None, false), (Some(lease_ago), true)] {
        let start = GroupStart { voters: [2, 1, 3].map(NodeId).into(), stopped_at };
        let group = open_with(&log, SumMachine::default(), start).await;
        assert_eq!(group.leader(), Some(NodeId(2)));
        let last = LogStore::new(group.log.clone()).end().unwrap().last;
        let request = openraft::raft::VoteRequest::<Types>::new(types::Vote::new(1, 3), last);
        let response = group.vote(types::encode(&request).unwrap(), true).await;
        let is_granted = response.is_ok_and(|response| {
            postcard::from_bytes::<openraft::raft::VoteResponse<Types>>(&response).unwrap().vote_granted
        });
        let is_late = group.time_since_opening() >= Options::default().lease() / 2;
        assert!(is_granted == votes || is_granted && is_late, "stopped at {stopped_at:?}");
        group.stop().await;
    }
    log.close().await;
}
