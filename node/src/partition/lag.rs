//! Measures how far a replica may lag behind its leader, without comparing the clocks of two machines.
//!
//! Every [`Options::sync_interval_ms`], a node sends one request to each node that leads some of its
//! partitions, and receives the read index of each partition. Writes that were acknowledged before the
//! request was sent are at or below that log index. Once the replica has applied it, the replica lags by at
//! most the time since the request was **sent**, measured with its own clock. For replicas without writes and
//! waiting reads, one request per second is sufficient. A leader also asks itself, so that it can bound the
//! age of its state after it is cut off. For a hibernating group, only replicas with waiting reads send
//! requests.
//!
//! [`Lag`] does the bookkeeping without I/O, [`ReplicaLag`] adds notifications, and [`measure_lag`] sends the
//! requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use flotilla_model::ids::{LogIndex, NodeId, PartitionId};
use flotilla_model::limits::LAG_MS_DEFAULT;
use flotilla_proto::peer;
use flotilla_raft::peers::Peers;
use flotilla_raft::peers::append_queue::Append;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use prost::Message as _;
use smart_default::SmartDefault;
use tokio::sync::watch;
use tonic::Status;

use super::Replica;
use super::registry::Registry;
use super::scan_pause::ScanPause;

/// Maximum number of stored answers with a log index that is not applied yet.
const PENDING_ANSWERS_MAX: usize = 128;
/// Timeout of a request. The next round then asks the node again.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Marks a request for read indexes in a stream of appends.
pub const READ_INDEXES_GROUP: PartitionId = PartitionId(u64::MAX);

/// Minimum time between two requests for an idle replica.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// A replica is idle after this time without a write or a read that waited for the leader's answer.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// Settings of the lag measurement.
#[derive(Clone, Copy, Debug, SmartDefault)]
pub struct Options {
    /// Milliseconds between two requests. Default 100, at least 10.
    #[default(100)]
    pub sync_interval_ms: u64,
    /// Maximum lag in milliseconds for bounded reads that do not specify one. Default 5,000, at least 1.
    #[default(LAG_MS_DEFAULT)]
    pub max_lag_ms: u64,
}

/// The lag of one replica.
#[derive(Debug, Default)]
pub struct Lag {
    /// Answers that are not applied yet: (time of the request, read index), both ascending.
    waiting: VecDeque<(Instant, LogIndex)>,
    /// Time of the newest request with a read index that is applied.
    caught_up: Option<Instant>,
    /// Time of the first request with a read index that is not applied, also if a later one has replaced it.
    behind_since: Option<Instant>,
    /// The highest read index received.
    newest: LogIndex,
}

impl Lag {
    /// Adds the answer `index` to a request sent at `sent_at`.
    pub fn record_answer(&mut self, sent_at: Instant, index: LogIndex) {
        if self.waiting.back().is_some_and(|(last, _)| *last >= sent_at) {
            return;
        }
        // A later request with the same or a lower read index makes earlier ones redundant.
        while self.waiting.back().is_some_and(|(_, pending)| *pending >= index) {
            self.waiting.pop_back();
        }
        if self.waiting.len() >= PENDING_ANSWERS_MAX {
            // Keeps every second answer. This can only overestimate the lag.
            self.waiting = self.waiting.drain(..).skip(1).step_by(2).collect();
        }
        self.waiting.push_back((sent_at, index));
        self.behind_since.get_or_insert(sent_at);
        self.newest = self.newest.max(index);
    }

    /// Records that the replica has applied the log up to `index`.
    pub fn record_applied(&mut self, index: LogIndex) {
        while let Some((sent_at, _)) = self.waiting.front().filter(|(_, required)| *required <= index) {
            self.caught_up = self.caught_up.max(Some(*sent_at));
            self.waiting.pop_front();
            self.behind_since = self.waiting.front().map(|(sent_at, _)| *sent_at);
        }
    }

    /// Whether the replica has applied all writes acknowledged before `time`.
    pub fn has_writes_before(&self, time: Instant) -> bool {
        self.caught_up.is_some_and(|sent_at| sent_at >= time)
    }

    /// Whether the replica has not applied a read index that it has requested longer ago than `time`.
    pub fn is_behind_for(&self, time: Duration) -> bool {
        self.behind_since.is_some_and(|since| since.elapsed() > time)
    }

    /// Returns a log index that covers all writes acknowledged before `time`, if an answer provides one.
    pub fn required_log_index(&self, time: Instant) -> Option<LogIndex> {
        self.waiting.iter().find(|(sent_at, _)| *sent_at >= time).map(|(_, index)| *index)
    }

    /// Returns the maximum lag in time, if it is known, and the lag in log entries.
    pub fn stats(&self, applied: LogIndex, now: Instant) -> (Option<Duration>, u64) {
        (self.caught_up.map(|sent_at| now - sent_at), self.newest.saturating_sub(applied))
    }
}

/// A replica's lag, with a notification for each answer of a leader.
#[derive(Debug)]
pub struct ReplicaLag {
    lag: Mutex<Lag>,
    answers: watch::Sender<()>,
    activity: Mutex<Activity>,
}

/// The activity of a replica, which determines how often its leader is asked.
#[derive(Debug)]
struct Activity {
    applied: LogIndex,
    active_at: Instant,
    asked_at: Option<Instant>,
    /// Time of the last read that waited for the leader's answer.
    awaited_at: Option<Instant>,
}

impl Default for ReplicaLag {
    fn default() -> ReplicaLag {
        let activity = Activity { applied: 0, active_at: clock::now(), asked_at: None, awaited_at: None };
        ReplicaLag { lag: Mutex::default(), answers: watch::Sender::new(()), activity: Mutex::new(activity) }
    }
}

impl ReplicaLag {
    /// Adds the answer `index` to a request sent at `sent_at`, and notifies the receivers.
    pub fn answered(&self, sent_at: Instant, index: LogIndex) {
        self.lag.lock().record_answer(sent_at, index);
        self.answers.send_replace(());
    }

    /// Requests answers at the full rate, because a read waits for one.
    pub fn request_answers(&self) {
        let mut activity = self.activity.lock();
        let now = clock::now();
        activity.active_at = now;
        activity.awaited_at = Some(now);
    }

    /// Whether a read may be waiting for the leader's answer.
    fn is_awaited(&self, now: Instant) -> bool {
        self.activity.lock().awaited_at.is_some_and(|at| now - at < IDLE_INTERVAL)
    }

    /// Whether to ask the leader now, for a replica that has applied the log up to `applied`.
    fn is_due(&self, applied: LogIndex, now: Instant) -> bool {
        let mut activity = self.activity.lock();
        if activity.applied != applied {
            activity.applied = applied;
            activity.active_at = now;
        }
        let is_idle = now - activity.active_at >= IDLE_AFTER;
        if is_idle && activity.asked_at.is_some_and(|asked_at| now - asked_at < IDLE_INTERVAL) {
            return false;
        }
        activity.asked_at = Some(now);
        true
    }

    /// Returns a receiver that is notified of each new answer.
    pub fn answers(&self) -> watch::Receiver<()> {
        self.answers.subscribe()
    }

    /// Calls `read` with the lag, updated for a replica that has applied the log up to `applied`.
    pub fn with_lag<T>(&self, applied: LogIndex, read: impl FnOnce(&Lag) -> T) -> T {
        let mut lag = self.lag.lock();
        lag.record_applied(applied);
        // The monotonic clock omits a suspension of the machine.
        lag.caught_up.take_if(|sent_at| sent_at.elapsed() > clock::time_since_jump());
        read(&lag)
    }
}

impl Registry {
    /// Returns the read index of each partition; 0 for partitions that this node does not lead.
    /// Also exchanges the [efforts](super::recall) of their searches.
    pub async fn read_indexes(&self, request: &peer::ReadIndexesRequest) -> peer::ReadIndexesResponse {
        let mut efforts = Vec::new();
        let indexes = request.partitions.iter().map(|id| {
            let replica = self.serving_replica(PartitionId(*id));
            if let Some(replica) = &replica {
                replica.recall.adopt_efforts(*id, &request.efforts);
                efforts.extend(replica.recall.own_efforts(*id));
                efforts.extend(replica.recall.adopted_efforts());
            }
            async move { replica?.group.read_index().await.ok() }
        });
        let indexes = futures::future::join_all(indexes).await;
        peer::ReadIndexesResponse {
            indexes: indexes.into_iter().map(Option::unwrap_or_default).collect(),
            efforts,
        }
    }
}

/// Repeatedly asks the leaders of the replicas in `registry` for their read indexes. Never returns.
pub async fn measure_lag(registry: Arc<Registry>, peers: Arc<Peers>, options: Options) {
    let interval = Duration::from_millis(options.sync_interval_ms.max(10));
    let mut requests: FuturesUnordered<BoxFuture<'static, NodeId>> = FuturesUnordered::new();
    let mut pending = BTreeSet::new();
    let mut pause = ScanPause::default();
    loop {
        if requests.is_empty() {
            registry.wait_while_all_closed().await;
        }
        let next = (clock::now() + interval).to_tokio();
        let wakeups = peers.wakeups();
        let mut active = Vec::new();
        if !pause.continues(&wakeups) {
            active = active_replicas(&registry);
            if active.is_empty() {
                pause.begin(wakeups);
            }
        }
        for (leader, replicas) in by_leader(active) {
            if pending.insert(leader) {
                let registry = registry.clone();
                let peers = peers.clone();
                requests.push(Box::pin(async move {
                    update_lag(&registry, &peers, leader, replicas).await;
                    leader
                }));
            }
        }
        loop {
            tokio::select! {
                Some(leader) = requests.next(), if !requests.is_empty() => drop(pending.remove(&leader)),
                () = tokio::time::sleep_until(next) => break,
            }
        }
    }
}

/// Returns the replicas that are awake, or that have a waiting read.
fn active_replicas(registry: &Registry) -> Vec<Arc<Replica>> {
    let now = clock::now();
    let mut replicas = registry.serving();
    // Reads on the leader do not use the measured lag.
    replicas.retain(|replica| {
        !replica.group().is_hibernating()
            || replica.lag.is_awaited(now) && replica.group.leader() != Some(registry.node())
    });
    replicas
}

/// Returns those of the `replicas` that need a new read index now, grouped by leader.
fn by_leader(replicas: Vec<Arc<Replica>>) -> BTreeMap<NodeId, Vec<Arc<Replica>>> {
    let mut leaders: BTreeMap<NodeId, Vec<Arc<Replica>>> = BTreeMap::new();
    let now = clock::now();
    for replica in replicas {
        let Some(leader) = replica.group.leader() else { continue };
        if replica.lag.is_due(replica.group().applied(), now) {
            leaders.entry(leader).or_default().push(replica);
        }
    }
    leaders
}

/// Asks `leader` once. Records and returns the read indexes of the partitions that it leads.
pub(super) async fn update_lag(
    registry: &Registry,
    peers: &Peers,
    leader: NodeId,
    replicas: Vec<Arc<Replica>>,
) -> Vec<(PartitionId, LogIndex)> {
    let sent_at = clock::now();
    let request = peer::ReadIndexesRequest {
        cluster: peers.cluster().to_string(),
        from: peers.node().0,
        partitions: replicas.iter().map(|replica| replica.id().0).collect(),
        efforts: replicas.iter().flat_map(|replica| replica.recall.own_efforts(replica.id().0)).collect(),
    };
    let response = if leader == peers.node() {
        // If the leader adopted its own answer, these efforts would never expire.
        peer::ReadIndexesResponse { efforts: Vec::new(), ..registry.read_indexes(&request).await }
    } else {
        match tokio::time::timeout(RESPONSE_TIMEOUT, ask_leader(peers, leader, request)).await {
            Ok(Ok(response)) => response,
            failure => {
                tracing::debug!(leader = leader.0, ?failure, "a leader did not return its read indexes");
                return Vec::new();
            }
        }
    };
    let mut indexes = Vec::with_capacity(replicas.len());
    for (replica, index) in replicas.iter().zip(response.indexes).filter(|(_, index)| *index > 0) {
        replica.lag.answered(sent_at, index);
        replica.recall.adopt_efforts(replica.id().0, &response.efforts);
        indexes.push((replica.id(), index));
    }
    indexes
}

/// Uses the stream of the heartbeats, which costs a fraction of a call.
async fn ask_leader(
    peers: &Peers,
    leader: NodeId,
    request: peer::ReadIndexesRequest,
) -> Result<peer::ReadIndexesResponse, Status> {
    let head = request.encode_to_vec().into();
    let append = Append { group: READ_INDEXES_GROUP, head, entries: Vec::new(), delay_max: Duration::ZERO };
    flotilla_proto::decode_message(peers.append_client(leader, None, 0)?.append(append).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(start: Instant, millis: u64) -> Instant {
        start + Duration::from_millis(millis)
    }

    #[test]
    fn lag_is_time_since_newest_applied_answer() {
        let start = clock::now();
        let mut lag = Lag::default();
        assert_eq!(lag.stats(0, start), (None, 0));
        lag.record_answer(at(start, 0), 10);
        lag.record_answer(at(start, 100), 20);
        lag.record_answer(at(start, 200), 30);
        lag.record_applied(9);
        assert_eq!(lag.stats(9, at(start, 300)), (None, 21));
        lag.record_applied(25);
        assert_eq!(lag.stats(25, at(start, 300)), (Some(Duration::from_millis(200)), 5));
        assert!(lag.has_writes_before(at(start, 100)) && !lag.has_writes_before(at(start, 101)));
        assert_eq!(
            (lag.required_log_index(at(start, 101)), lag.required_log_index(at(start, 201))),
            (Some(30), None)
        );
        lag.record_applied(30);
        assert_eq!(lag.stats(30, at(start, 300)), (Some(Duration::from_millis(100)), 0));
    }

    #[test]
    fn idle_partition_has_no_lag() {
        let start = clock::now();
        let mut lag = Lag::default();
        for n in 0..1_000 {
            lag.record_answer(at(start, n * 100), 7);
            lag.record_applied(7);
        }
        assert_eq!(lag.stats(7, at(start, 99_950)), (Some(Duration::from_millis(50)), 0));
        assert!(lag.waiting.is_empty());
    }

    #[test]
    fn leaders_of_idle_replicas_are_asked_once_per_second() {
        let start = clock::now();
        let lag = ReplicaLag::default();
        let requests =
            |from: u64, applied| (0..100).filter(|n| lag.is_due(applied, at(start, from + n * 100))).count();
        assert_eq!(requests(0, 5), 100, "it was just active");
        assert_eq!(requests(10_000, 5), 10);
        assert_eq!(requests(20_000, 6), 100, "a write arrived");
    }

    #[test]
    fn late_answers_do_not_increase_lag() {
        let start = clock::now();
        let mut lag = Lag::default();
        lag.record_answer(at(start, 100), 50);
        lag.record_answer(at(start, 50), 60);
        assert_eq!(lag.required_log_index(start), Some(50), "the answer to an older request is ignored");
        lag.record_answer(at(start, 200), 40);
        assert_eq!(
            (lag.required_log_index(start), lag.waiting.len()),
            (Some(40), 1),
            "a newer request with a lower index replaces the older one"
        );
        lag.record_applied(45);
        assert!(lag.has_writes_before(at(start, 200)));
        lag.record_answer(at(start, 150), 44);
        lag.record_applied(45);
        assert_eq!(lag.stats(45, at(start, 200)).0, Some(Duration::ZERO));
    }

    #[test]
    fn pending_answers_are_bounded() {
        let start = clock::now();
        let mut lag = Lag::default();
        for n in 0..10_000 {
            lag.record_answer(at(start, n * 100), n + 1);
        }
        assert!(lag.waiting.len() <= PENDING_ANSWERS_MAX);
        lag.record_applied(9_990);
        let (time, entries) = lag.stats(9_990, at(start, 1_000_000));
        assert_eq!(entries, 10);
        assert!(time.unwrap() < Duration::from_secs(60), "{time:?}");
    }
}
