//! Scheduled and continuous backups. All nodes run the schedule, but only the leader of the meta group acts.
//!
//! The repository contains the state of the schedule: a backup is due when the newest one of all collections
//! is older than the interval. So a new leader continues where the former one stopped, also with the markers.
//! Two leaders that overlap write two valid backups, or two valid chains of markers.
//!
//! A collection that is not available does not stop the backups of the others. It counts as a failure
//! repeatedly, and a backup follows as soon as it is available again.

mod lag;
mod metrics;

use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use flotilla_env::clock;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Fuse, FusedFuture as _};

use self::lag::MarkerLag;
pub use self::metrics::ScheduleMetrics;
use crate::connection::{HeldCut, is_transient};
use crate::manifest::id_prefix;
use crate::marker_chain::{cluster_of, whole_server};
use crate::ownership::foreign_repository;
use crate::repository::BadObject;
use crate::{
    BackupSummary, Connection, CreateOptions, DeletionMode, EncryptionKey, Manifest, MarkerChain, Omissions,
    Repository, RepositoryOptions, Retention, StoreCa, Timeline, TransferProgress, create, prune,
};

/// Interval between markers. A marker is durable within about this time, so less than twice as much of the
/// writes can be lost.
const MARKER_INTERVAL: Duration = Duration::from_secs(4);
/// A new leader first looks for markers of at most this age, in milliseconds. A listing of all markers can
/// take many seconds.
const RECENT_MS: u64 = 600_000;
/// After this many failed markers in a row, a backup that is due starts a new chain.
const MARKER_FAILURES_MAX: u32 = 15;
/// A marker whose time is further in the future counts as a failure.
const CLOCK_ERROR_SECONDS_MAX: u64 = 60;
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(250);
const KEYS_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the leader checks that the last backup still exists.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// The configuration of automatic backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// URL of the repository.
    pub to: String,
    /// Time between two backups. Zero disables the automatic backups.
    pub interval: Duration,
    /// Whether to write markers between the backups.
    pub is_continuous: bool,
    /// See [`RepositoryOptions::bytes_per_second`].
    pub bytes_per_second: u64,
    /// See [`EncryptionKey::read`].
    pub key_file: Option<PathBuf>,
    /// See [`StoreCa::read`].
    pub ca_file: Option<PathBuf>,
    /// Applied after each backup.
    pub retention: Retention,
}

/// The server that runs a schedule.
pub trait ScheduleHost: Sync {
    /// Whether this process leads the meta group.
    fn is_leader(&self) -> bool;
    /// Opens a connection to the own cluster. The schedule calls it each time that this process becomes the
    /// leader.
    fn connect(&self) -> anyhow::Result<Connection>;
    /// Returns whether a cut would contain API keys of the routers.
    fn router_keys(&self) -> RouterKeys;
}

/// The state of the routers' API keys on the node that writes the backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouterKeys {
    /// No router has sent its files yet.
    Unknown,
    /// The routers have no key file, or the server has no separate routers.
    NotUsed,
    /// The node has a copy.
    Received,
}

impl Schedule {
    /// Reads the files that the access to the repository needs.
    ///
    /// # Errors
    /// If one of them is missing or invalid.
    pub fn repository_options(&self) -> anyhow::Result<RepositoryOptions> {
        let key = self.key_file.as_deref().map(EncryptionKey::read).transpose().context("backup.key_file")?;
        let ca = self.ca_file.as_deref().map(StoreCa::read).transpose().context("backup.ca_file")?;
        Ok(RepositoryOptions {
            key,
            ca: ca.unwrap_or_default(),
            bytes_per_second: self.bytes_per_second,
            may_create: true,
            ..Default::default()
        })
    }

    /// Runs until the future is dropped. Logs and counts failures, and retries after 10 s.
    pub async fn run(&self, host: &dyn ScheduleHost, metrics: &ScheduleMetrics) {
        if self.interval.is_zero() {
            return std::future::pending().await;
        }
        loop {
            wait_for_leadership(host, true).await;
            metrics.set_leading(true);
            let lead = async {
                loop {
                    // A panic in a library must not end the backups unnoticed.
                    let lead = AssertUnwindSafe(self.lead(host, metrics)).catch_unwind();
                    let Err(error) =
                        lead.await.unwrap_or_else(|_| Err(anyhow::anyhow!("internal error, see above")));
                    metrics.fail(&error);
                    clock::sleep(RETRY_PAUSE).await;
                }
            };
            tokio::select! {
                () = wait_for_leadership(host, false) => metrics.set_leading(false),
                () = lead => {}
            }
        }
    }

    async fn lead(&self, host: &dyn ScheduleHost, metrics: &ScheduleMetrics) -> anyhow::Result<!> {
        let server = host.connect()?;
        let repository = Repository::open(&self.to, self.repository_options()?).await?;
        let leader = Leader { schedule: self, host, server, repository, metrics };
        if self.is_continuous {
            let mut last = leader.last_state().await?;
            loop {
                leader.write_chain(last.take()).await?;
                leader.read_own_timeline().await?;
            }
        }
        let mut last = newest_complete(&leader.read_own_timeline().await?).cloned();
        loop {
            leader.wait_until_due(last.as_ref()).await?;
            last = Some(leader.create_backup().await?);
        }
    }
}

async fn wait_for_leadership(host: &dyn ScheduleHost, expected: bool) {
    while host.is_leader() != expected {
        clock::sleep(LEADER_POLL_INTERVAL).await;
    }
}

/// The schedule while this process leads.
struct Leader<'a> {
    schedule: &'a Schedule,
    host: &'a dyn ScheduleHost,
    server: Connection,
    repository: Repository,
    metrics: &'a ScheduleMetrics,
}

/// Work beside the markers that ends when the next backup is due.
type BackupWork<'a> = Fuse<BoxFuture<'a, ()>>;

impl Leader<'_> {
    /// Returns the marker or backup after which the markers continue.
    async fn last_state(&self) -> anyhow::Result<Option<Manifest>> {
        let recent =
            self.repository.newest_marker_after(clock::unix_millis().saturating_sub(RECENT_MS)).await;
        if let Ok(Some(marker)) = recent {
            return Ok(Some(marker));
        }
        let point = self.read_own_timeline().await?.at(u64::MAX, &[]).ok();
        // The changes since an old state can be large, and markers have no rate limit.
        let Some(point) = point.filter(|point| age(point.time_ms) < self.schedule.interval) else {
            return Ok(None);
        };
        match point.manifest(&self.repository).await {
            Err(error) if error.is::<BadObject>() => {
                self.metrics.fail(&error);
                Ok(None)
            }
            result => Ok(Some(result?).filter(|manifest| !manifest.is_partial)),
        }
    }

    /// Fails for the backups of another cluster: a restored copy for tests often has the settings of the
    /// original.
    async fn read_own_timeline(&self) -> anyhow::Result<Timeline> {
        let mut timeline = Timeline::read(&self.repository).await?;
        if let Some(cluster) = cluster_of(&self.server, &timeline).await? {
            timeline = timeline.of_cluster(&cluster);
            anyhow::ensure!(!timeline.backups.is_empty(), foreign_repository(&self.repository));
        }
        self.metrics.record_timeline(&timeline);
        Ok(timeline)
    }

    /// Returns when the interval has passed since `last`, or when the repository needs another backup.
    async fn wait_until_due(&self, last: Option<&BackupSummary>) -> anyhow::Result<()> {
        let Some(last) = last else { return Ok(()) };
        // The monotonic clock also ends the wait for a backup with a time in the future.
        let due = clock::now() + self.schedule.interval.saturating_sub(age(last.time_ms));
        let wait = async {
            while clock::now() < due && !self.is_replaced(last).await? {
                tokio::time::sleep_until(due.min(clock::now() + CHECK_INTERVAL).to_tokio()).await;
            }
            Ok(())
        };
        tokio::select! {
            result = wait => result,
            () = self.wait_for_omitted(&last.omitted), if !last.omitted.is_empty() => Ok(()),
            () = self.wait_for_router_keys(), if !last.has_api_keys => Ok(()),
        }
    }

    /// Returns when one of the collections is available or deleted.
    async fn wait_for_omitted(&self, omissions: &Omissions) {
        loop {
            clock::sleep(RETRY_PAUSE).await;
            match HeldCut::take(&self.server, whole_server(omissions)).await {
                Ok(probe) => {
                    let present = Omissions::of(&probe.cut);
                    let ids = present.ids();
                    if omissions.ids().iter().any(|id| !ids.contains(id)) {
                        return;
                    }
                    self.metrics.fail(&present.into());
                }
                Err(error) => self.metrics.fail(&error),
            }
        }
    }

    /// The first backup of a cluster is often older than its routers.
    async fn wait_for_router_keys(&self) {
        while self.host.router_keys() != RouterKeys::Received {
            clock::sleep(KEYS_POLL_INTERVAL).await;
        }
    }

    /// Whether `last` was deleted, or a later backup exists beside its markers. The next backup then frees
    /// new markers from the earlier ones, so a manual backup repairs a damaged chain.
    async fn is_replaced(&self, last: &BackupSummary) -> anyhow::Result<bool> {
        let ids = self.repository.backup_ids().await?;
        // A backup from the future would also be later than each new one, and so start backups without a
        // pause.
        let now = id_prefix(clock::unix_millis());
        for id in ids.iter().filter(|id| self.schedule.is_continuous && **id > last.id && **id < now) {
            let later = self.repository.read_manifest(&format!("backups/{id}")).await;
            if later.is_ok_and(|later| !later.is_partial && later.cut.cluster == last.cluster) {
                return Ok(true);
            }
        }
        Ok(!ids.contains(&last.id))
    }

    /// Creates a backup with a cut of its own.
    async fn create_backup(&self) -> anyhow::Result<BackupSummary> {
        let backup =
            create(&self.server, &self.repository, &CreateOptions::default(), &TransferProgress::default())
                .await?;
        self.finish(&backup).await;
        Ok(backup)
    }

    async fn finish(&self, backup: &BackupSummary) {
        let BackupSummary { id, records, bytes, sent_bytes, duration_ms, has_api_keys, .. } = backup;
        tracing::info!(id, records, bytes, sent_bytes, duration_ms, has_api_keys, "created a backup");
        if self.host.router_keys() == RouterKeys::Unknown {
            tracing::warn!(
                id,
                "the backup lacks the API keys and the settings of the routers: no router has sent them yet"
            );
        }
        if let Err(omissions) = backup.omitted.check() {
            self.metrics.fail(&anyhow::Error::new(omissions).context(format!("backup {id} is incomplete")));
        }
        self.metrics.update(|state| state.backup = Some(backup.clone()));
        let cluster = Some(backup.cluster.as_str());
        if let Err(error) =
            prune(&self.repository, self.schedule.retention, cluster, DeletionMode::Locked).await
        {
            self.metrics.fail(&error.context("cannot delete old backups"));
        }
    }

    /// Writes a backup of the last cut of `chain`, which sets `has_backup`. While the chain omits a
    /// collection, the backup has its own cut instead, and the markers continue their earlier backup.
    fn write_backup<'a>(&'a self, chain: &MarkerChain, has_backup: &'a AtomicBool) -> BackupWork<'a> {
        let of_chain = chain.omissions().is_empty().then(|| chain.backup());
        self.metrics.count_failure(async move {
            let Some(of_chain) = of_chain else {
                let backup = self.create_backup().await?;
                return self.wait_until_due(Some(&backup)).await;
            };
            let backup = of_chain.await?;
            has_backup.store(true, Ordering::Relaxed);
            self.metrics.update(|state| state.marker_ms = state.marker_ms.max(backup.time_ms));
            self.finish(&backup).await;
            self.wait_until_due(Some(&backup)).await
        })
    }

    /// Finds the backup of the chain that contains `last`, and sets `has_backup`.
    fn find_backup<'a>(&'a self, last: &Manifest, has_backup: &'a AtomicBool) -> BackupWork<'a> {
        let cut = last.cut.id;
        let cluster = last.cut.cluster.clone();
        self.metrics.count_failure(async move {
            let timeline = Timeline::read(&self.repository).await?.of_cluster(&cluster);
            self.metrics.record_timeline(&timeline);
            let backup = timeline.bases.get(&cut).map(|index| timeline.backups[*index].clone());
            drop(timeline);
            has_backup.store(backup.is_some(), Ordering::Relaxed);
            self.wait_until_due(backup.as_ref()).await
        })
    }

    /// Continues the chain after `last`, or starts a new one.
    async fn open_chain<'a>(
        &'a self,
        last: Option<Manifest>,
        has_backup: &'a AtomicBool,
    ) -> anyhow::Result<(MarkerChain, BackupWork<'a>)> {
        let last = match last {
            Some(last) => last,
            None => match MarkerChain::start(&self.server, &self.repository).await {
                Ok(chain) => {
                    let backup = self.write_backup(&chain, has_backup);
                    return Ok((chain, backup));
                }
                // The markers must continue the earlier states that the backup contains. A server with too
                // many collections for markers also needs its backups.
                Err(error) if error.is::<Omissions>() || !is_transient(&error) => {
                    self.repository.backup(&self.create_backup().await?.id).await?
                }
                Err(error) => return Err(error),
            },
        };
        let backup = self.find_backup(&last, has_backup);
        Ok((MarkerChain::resume(&self.server, &self.repository, last), backup))
    }

    /// Writes markers after `last`, and backups of some of their cuts, until the chain cannot continue.
    async fn write_chain(&self, last: Option<Manifest>) -> anyhow::Result<()> {
        // Markers count only if their chain has a backup.
        let has_backup = &AtomicBool::new(false);
        let (mut chain, mut backup) = self.open_chain(last, has_backup).await?;
        let mut ticks = tokio::time::interval(MARKER_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut lag = MarkerLag::start();
        let mut failures = 0;
        loop {
            let written = {
                let marker = ticks.tick().then(|_| chain.advance());
                let mut marker = Box::pin(lag.watch(marker, |error| self.metrics.fail(error)));
                tokio::select! {
                    written = &mut marker => written,
                    () = &mut backup => marker.await,
                }
            };
            let time_ms = match written {
                Ok(Some(time_ms)) => time_ms,
                Ok(None) => return Ok(()),
                Err(error) => {
                    self.metrics.fail(&error.context("cannot write a marker"));
                    failures += 1;
                    if failures >= MARKER_FAILURES_MAX && backup.is_terminated() {
                        return Ok(());
                    }
                    continue;
                }
            };
            failures = 0;
            lag.record(chain.last_cut_at().to_tokio());
            let omissions = chain.omissions();
            let is_complete = omissions.check().context("the marker is incomplete");
            if let Err(error) = is_complete.and(check_clock(time_ms)) {
                self.metrics.fail(&error);
            }
            if has_backup.load(Ordering::Relaxed) {
                self.metrics.update(|state| state.marker_ms = omissions.oldest_state_ms(time_ms));
            } else if backup.is_terminated() && !omissions.is_empty() {
                // No cut of this chain can become its first backup.
                return Ok(());
            }
            if backup.is_terminated() {
                backup = self.write_backup(&chain, has_backup);
            }
        }
    }
}

/// The times of a chain never decrease, so one wrong clock affects all later markers.
fn check_clock(marker_ms: u64) -> anyhow::Result<()> {
    let seconds = marker_ms.saturating_sub(clock::unix_millis()) / 1_000;
    anyhow::ensure!(
        seconds <= CLOCK_ERROR_SECONDS_MAX,
        "the time of the markers is {seconds} s in the future, so `restore --at` selects older states. A clock is or was wrong: \
         correct it, and then wait or set another backup.to"
    );
    Ok(())
}

fn age(time_ms: u64) -> Duration {
    Duration::from_millis(clock::unix_millis().saturating_sub(time_ms))
}

fn newest_complete(timeline: &Timeline) -> Option<&BackupSummary> {
    timeline.backups.iter().rfind(|backup| !backup.is_partial)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_from_the_future_is_a_failure() {
        let ahead = |seconds: u64| check_clock(clock::unix_millis() + seconds * 1_000);
        assert!(ahead(5).is_ok() && ahead(7_200).unwrap_err().to_string().contains("s in the future"));
    }
}
