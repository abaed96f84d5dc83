//! An operator that takes backups and markers during the faults, and restores them under other names.
//!
//! Any attempt may fail during the faults. Afterwards new backups must succeed, and earlier ones must be
//! restorable. `flotilla_tests::checker::cuts` checks the restored records.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use flotilla_backup::object_store::memory::InMemory;
use flotilla_backup::{
    Connection, CreateOptions, MarkerChain, Repository, RepositoryOptions, RestoreOptions, RestorePoint,
    Timeline, TransferProgress,
};
use flotilla_proto::v1;
use flotilla_test_env::Disk;
use flotilla_tests::api::{self, Api};
use flotilla_tests::checker::cuts::{RestoredCut, TimeSpan};
use flotilla_tests::history::{NEVER, Recorder};
use flotilla_tests::load::Client;
use futures::future::{join, try_join_all};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep};

use crate::plan::Plan;
use crate::workload::{COLLECTION, GROUPS, POLL_INTERVAL, RunState, collection_name};

/// The collection with the sequence: see `flotilla_tests::checker::cuts`.
pub const SEQUENCE: &str = "sim-sequence";
const SEQUENCE_PARTITIONS: u32 = 3;
const SEQUENCE_PAUSE: Duration = Duration::from_millis(5);
const RESTORED_PREFIX: &str = "restored-";
/// The root of the operator's disk, which has no faults.
const SCRATCH: &str = "/simulated/operator";
/// Time after which a router or a node that does not respond counts as lost.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after which the operator cancels a backup or a restore.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(6);
/// Pause between two cuts, in milliseconds.
const CUT_PAUSE_MS: std::ops::Range<u64> = 50..500;
/// Number of cuts from the time of the faults that are restored afterwards.
const LATE_RESTORES_MAX: usize = 2;

/// The observations of the operator.
#[derive(Debug, Default)]
pub struct BackupHistory {
    /// The writes of the sequence. The index is the key.
    pub sequence: Vec<TimeSpan>,
    /// The content of all restored cuts.
    pub restored: Vec<RestoredCut>,
    /// Number of successful operations, by kind.
    pub counts: BTreeMap<&'static str, u64>,
}

/// A backup or a marker that is not restored yet. All attempts use the same settings, so that they continue
/// each other.
#[derive(Debug)]
struct PendingRestore {
    point: RestorePoint,
    call: TimeSpan,
    /// The start of the names of the restored collections.
    prefix: String,
    partitions: Option<u32>,
}

/// See the module.
pub struct BackupOperator<'a> {
    plan: &'a Plan,
    state: &'a RunState,
    recorder: &'a Recorder,
    router: Api,
    /// The router of the sequence. Through another router, a write can overtake the calls of a cut.
    writer: Api,
    /// Converts restored records for the checker.
    reader: Client,
    server: Connection,
    repository: Repository,
    pending: Mutex<Vec<Arc<PendingRestore>>>,
    rng: Mutex<SmallRng>,
}

/// Returns the schema of [`SEQUENCE`].
pub fn sequence_collection() -> v1::CollectionSpec {
    let mut spec = api::collection(SEQUENCE, 2, vec![("index", v1::FieldType::Integer)]);
    spec.vectors.clear();
    v1::CollectionSpec { partitions: SEQUENCE_PARTITIONS, ..spec }
}

impl<'a> BackupOperator<'a> {
    /// Creates an empty repository in memory. Its timestamps follow the simulated clock.
    pub async fn new(
        plan: &'a Plan,
        state: &'a RunState,
        recorder: &'a Recorder,
        [writer, router]: [Api; 2],
        reader: Client,
    ) -> anyhow::Result<BackupOperator<'a>> {
        Disk::mount(SCRATCH, plan.seed).with_windows_rules(true);
        let options = RepositoryOptions { may_create: true, ..RepositoryOptions::default() };
        let repository =
            Repository::in_store(Arc::new(InMemory::new()), "sim".into(), "memory:///sim", options).await?;
        let server = Connection::new(flotilla_client::Client::from_channel(router.channel()), SERVER_TIMEOUT);
        let pending = Mutex::default();
        let rng = Mutex::new(SmallRng::seed_from_u64(plan.seed ^ 0x00ba_c0b5));
        Ok(BackupOperator { plan, state, recorder, router, writer, reader, server, repository, pending, rng })
    }

    /// Takes and restores cuts until `clients` ends. Then cancels the running attempts, like a killed
    /// process, and deletes the restored collections: their only replica may be on a damaged disk.
    pub async fn run_during<T>(&self, clients: impl Future<Output = T>) -> T {
        let work = join(self.with_sequence(self.take_cuts()), self.restore_cuts());
        let result = run_beside(clients, work).await;
        self.until_success("deleting the restored collections", async || self.delete_restored().await).await;
        result
    }

    /// Takes a backup and a marker, and restores them and some earlier cuts. Returns only after all of this
    /// has succeeded.
    pub async fn finish(&self) {
        let mut restores: Vec<_> =
            std::iter::from_fn(|| self.take_pending()).take(LATE_RESTORES_MAX).collect();
        let new_cuts = async {
            let backup = self.until_success("a backup", async || self.create().await).await;
            let marker = async || {
                let (mut chain, _) = self.start_chain().await?;
                self.advance(&mut chain).await?.context("the chain has ended")
            };
            [backup, self.until_success("a marker", marker).await]
        };
        restores.extend(self.with_sequence(new_cuts).await);
        for pending in restores {
            self.until_success("a restore", async || self.restore(&pending).await).await;
        }
    }

    /// Runs `work` with a timeout. Returns `None` if it fails.
    async fn attempt<T>(&self, action: &str, work: impl Future<Output = anyhow::Result<T>>) -> Option<T> {
        let result = tokio::time::timeout(ATTEMPT_TIMEOUT, Box::pin(work)).await;
        let report = |error: &anyhow::Error| {
            tracing::info!("{action} failed: {error:#}");
            self.state.set_unmet_condition(format!("{action} failed: {error:#}"));
        };
        result.unwrap_or_else(|elapsed| Err(elapsed.into())).inspect_err(report).ok()
    }

    async fn until_success<T>(&self, action: &str, work: impl AsyncFn() -> anyhow::Result<T>) -> T {
        loop {
            if let Some(value) = self.attempt(action, work()).await {
                return value;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn count(&self, kind: &'static str) {
        *self.state.backups.lock().counts.entry(kind).or_default() += 1;
    }

    /// Writes the sequence while `work` runs.
    async fn with_sequence<T>(&self, work: impl Future<Output = T>) -> T {
        let start = Instant::now();
        let write = async {
            loop {
                self.write_sequence_key().await;
                sleep(SEQUENCE_PAUSE + self.plan.rest_at(start.elapsed())).await;
            }
        };
        run_beside(work, write).await
    }

    /// Sends the first key that is not acknowledged. A late copy of the request changes nothing.
    async fn write_sequence_key(&self) {
        let index = {
            let sequence = &mut self.state.backups.lock().sequence;
            if sequence.last().is_none_or(|write| write.returned != NEVER) {
                sequence.push(TimeSpan { invoked: self.recorder.now(), returned: NEVER });
            }
            sequence.len() - 1
        };
        let record =
            api::record(api::number_key(index as u64), vec![], vec![("index", api::int(index as i64))]);
        match self.writer.upsert_records(SEQUENCE, vec![record]).await {
            Ok(_) => self.state.backups.lock().sequence[index].returned = self.recorder.now(),
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }

    /// Returns the collections to restore, in the order in which [`BackupOperator::restore`] reads them.
    fn sources(&self) -> impl Iterator<Item = &'static str> {
        [SEQUENCE, COLLECTION].into_iter().chain(self.plan.has_groups.then_some(GROUPS))
    }

    async fn take_cuts(&self) {
        let mut chain = None;
        loop {
            let pause = Duration::from_millis(self.rng.lock().random_range(CUT_PAUSE_MS));
            sleep(pause).await;
            let pending = self.attempt("a backup or a marker", self.take_cut(&mut chain)).await.flatten();
            self.pending.lock().extend(pending);
        }
    }

    /// Creates a single backup, or starts or continues the chain. Returns `None` if the chain has ended.
    async fn take_cut(&self, chain: &mut Option<MarkerChain>) -> anyhow::Result<Option<Arc<PendingRestore>>> {
        if self.rng.lock().random_ratio(1, 4) {
            return self.create().await.map(Some);
        }
        let Some(running) = chain else {
            let (started, pending) = self.start_chain().await?;
            *chain = Some(started);
            return Ok(Some(pending));
        };
        if self.rng.lock().random_ratio(1, 3) {
            *running = self.resume_chain().await?;
        }
        let pending = self.advance(running).await?;
        if pending.is_none() {
            *chain = None;
        }
        Ok(pending)
    }

    async fn create(&self) -> anyhow::Result<Arc<PendingRestore>> {
        let options =
            CreateOptions { collections: self.sources().map(str::to_owned).collect(), ..Default::default() };
        let invoked = self.recorder.now();
        let progress = TransferProgress::default();
        let backup = flotilla_backup::create(&self.server, &self.repository, &options, &progress).await?;
        let call = self.span_since(invoked);
        self.count("backups");
        Ok(self.plan_restore(Timeline::read(&self.repository).await?.backup(&backup.id)?, call))
    }

    async fn start_chain(&self) -> anyhow::Result<(MarkerChain, Arc<PendingRestore>)> {
        let invoked = self.recorder.now();
        let chain = MarkerChain::start(&self.server, &self.repository).await?;
        let call = self.span_since(invoked);
        let backup = chain.backup().await?;
        self.count("backups");
        Ok((chain, self.plan_restore(Timeline::read(&self.repository).await?.backup(&backup.id)?, call)))
    }

    /// Continues after the newest state, like a new leader of the schedule. One node loses that cut, as after
    /// a restart.
    async fn resume_chain(&self) -> anyhow::Result<MarkerChain> {
        let last =
            Timeline::read(&self.repository).await?.at(u64::MAX, &[])?.manifest(&self.repository).await?;
        let partitions = last.cut.collections.iter().flat_map(|collection| &collection.partitions);
        let node =
            partitions.map(|partition| partition.node).choose(&mut *self.rng.lock()).unwrap_or_default();
        let release = v1::KeepCutRequest { node, cut: last.cut.id, release: true };
        flotilla_client::Client::from_channel(self.router.channel()).keep_cut(release).await?;
        Ok(MarkerChain::resume(&self.server, &self.repository, last))
    }

    async fn advance(&self, chain: &mut MarkerChain) -> anyhow::Result<Option<Arc<PendingRestore>>> {
        let invoked = self.recorder.now();
        let Some(time_ms) = chain.advance().await? else { return Ok(None) };
        let call = self.span_since(invoked);
        self.count("markers");
        // The marker has an earlier state of an omitted collection, which the checker would reject.
        let is_omitted = |source: &str| chain.omissions().0.iter().any(|omitted| omitted.name == source);
        ensure!(!self.sources().any(is_omitted), "{}", chain.omissions());
        let point = Timeline::read(&self.repository).await?.at(time_ms, &[])?;
        ensure!(point.time_ms == time_ms && point.marker_count() > 0, "the new marker is not restorable");
        let collections = point.manifest(&self.repository).await?.cut.collections;
        let contents = collections.iter().flat_map(|c| &c.partitions).flat_map(|p| &p.content);
        if contents.flat_map(|content| &content.blobs).any(|blob| blob.kind() == v1::blob::Kind::KeptKeys) {
            self.count("markers-without-base");
        }
        Ok(Some(self.plan_restore(point, call)))
    }

    fn span_since(&self, invoked: u64) -> TimeSpan {
        TimeSpan { invoked, returned: self.recorder.now() }
    }

    fn plan_restore(&self, point: RestorePoint, call: TimeSpan) -> Arc<PendingRestore> {
        let mut rng = self.rng.lock();
        let partitions = rng.random_ratio(1, 3).then(|| rng.random_range(1..=4));
        Arc::new(PendingRestore {
            point,
            call,
            prefix: format!("{RESTORED_PREFIX}{}-", call.invoked),
            partitions,
        })
    }

    /// Returns the cut that took longest, because it has most likely met a fault.
    fn slowest_pending(&self) -> Option<Arc<PendingRestore>> {
        self.pending.lock().iter().max_by_key(|pending| pending.call.returned - pending.call.invoked).cloned()
    }

    fn take_pending(&self) -> Option<Arc<PendingRestore>> {
        self.slowest_pending().inspect(|pending| self.remove_pending(pending))
    }

    fn remove_pending(&self, pending: &Arc<PendingRestore>) {
        self.pending.lock().retain(|other| !Arc::ptr_eq(other, pending));
    }

    async fn restore_cuts(&self) {
        loop {
            if let Some(pending) = self.slowest_pending()
                && self.attempt("a restore", self.restore(&pending)).await.is_some()
            {
                self.remove_pending(&pending);
                self.count("early-restores");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Restores all collections of a cut and records their content. They stay until the next restore, so that
    /// cuts and moves include them.
    async fn restore(&self, pending: &PendingRestore) -> anyhow::Result<()> {
        self.delete_restored().await?;
        let contents =
            try_join_all(self.sources().map(|source| self.restore_collection(pending, source))).await?;
        let index = |record: &v1::Record| api::int_of(record, "index").map_or(u64::MAX, |index| index as u64);
        let mut keys = self.reader.restored_keys(&contents[1]);
        keys.extend(contents.get(2).into_iter().flat_map(|records| self.reader.restored_groups(records)));
        let PendingRestore { point, call, partitions, .. } = pending;
        let markers = point.marker_count();
        self.state.backups.lock().restored.push(RestoredCut {
            name: format!("backup {} with {markers} markers, in {partitions:?} partitions", point.backup),
            call: *call,
            sequence: contents[0].iter().map(index).collect(),
            keys,
        });
        self.count("restores");
        if markers > 0 {
            self.count("marker-restores");
        }
        if partitions.is_some() {
            self.count("repartitions");
        }
        Ok(())
    }

    /// Restores one collection and returns its records.
    async fn restore_collection(
        &self,
        pending: &PendingRestore,
        source: &str,
    ) -> anyhow::Result<Vec<v1::Record>> {
        let name = format!("{}{source}", pending.prefix);
        let options = RestoreOptions {
            collections: vec![source.to_owned()],
            name: Some(name.clone()),
            partitions: pending.partitions,
            replication_factor: None,
            scratch: Some(SCRATCH.into()),
        };
        let progress = TransferProgress::default();
        flotilla_backup::restore(&self.server, &self.repository, &pending.point, &options, &progress).await?;
        loop {
            match self.router.scan_all(&name, None).await {
                Ok(records) => return Ok(records),
                Err(error) => tracing::info!(name, %error, "reading a restored collection failed"),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn delete_restored(&self) -> anyhow::Result<()> {
        let map = self.router.placement().await?;
        let names = map.collections.iter().filter_map(collection_name);
        let delete = |name: &str| {
            self.router
                .drop_collection(v1::DeleteCollectionRequest { name: name.into(), ..Default::default() })
        };
        try_join_all(names.filter(|name| name.starts_with(RESTORED_PREFIX)).map(delete)).await?;
        Ok(())
    }
}

/// Runs `work`, and `background` until `work` ends.
async fn run_beside<T>(work: impl Future<Output = T>, background: impl Future) -> T {
    let mut work = Box::pin(work);
    tokio::select! {
        biased;
        result = &mut work => result,
        _ = Box::pin(background) => work.await,
    }
}
