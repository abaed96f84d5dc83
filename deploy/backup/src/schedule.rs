//! Scheduled and continuous backups. All nodes run the schedule, but only the leader of the meta group acts.
//!
//! The repository contains the state of the schedule: a backup is due when the newest one of all collections is older than the
//! interval. So a new leader continues where the former one stopped, also with the markers. Two leaders that overlap write two valid
//! backups, or two valid chains of markers.

use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_env::clock;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Fuse, FusedFuture as _};
use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{Gauge, IntCounter};

use crate::connection::HeldCut;
use crate::manifest::id_prefix;
use crate::repository::BadObject;
use crate::{
    BackupSummary, Connection, CreateOptions, DeletionMode, EncryptionKey, Manifest, MarkerChain, Repository,
    RepositoryOptions, Retention, Timeline, TransferProgress, create, prune,
};

/// Interval between markers. A marker is durable within about this time, so less than twice as much of the writes can be lost.
const MARKER_INTERVAL: Duration = Duration::from_secs(4);
/// A new leader first looks for markers of at most this age, in milliseconds. A listing of all markers can take many seconds.
const RECENT_MS: u64 = 600_000;
/// After this many failed markers in a row, a backup that is due starts a new chain.
const MARKER_FAILURES_MAX: u32 = 15;
/// A marker whose time is further in the future counts as a failure.
const CLOCK_ERROR_SECONDS_MAX: u64 = 60;
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which the leader checks that the last backup still exists.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// The configuration of automatic backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// URL of the repository.
    pub to: String,
    /// Time between two backups.
    pub interval: Duration,
    /// Whether to write markers between the backups.
    pub is_continuous: bool,
    /// See [`RepositoryOptions::bytes_per_second`].
    pub bytes_per_second: u64,
    /// See [`EncryptionKey::read`].
    pub key_file: Option<PathBuf>,
    /// Applied after each backup.
    pub retention: Retention,
}

impl Schedule {
    /// Runs until the future is dropped. Calls `connect` each time that this process becomes the leader. Logs and counts failures,
    /// and retries after 10 s.
    pub async fn run(
        &self,
        is_leader: impl Fn() -> bool + Sync,
        connect: impl Fn() -> anyhow::Result<Connection> + Sync,
        metrics: &ScheduleMetrics,
    ) {
        let wait_until = async |expected: bool| {
            while is_leader() != expected {
                clock::sleep(LEADER_POLL_INTERVAL).await;
            }
        };
        loop {
            wait_until(true).await;
            *metrics.state.lock() =
                Some(LeaderState { since_ms: clock::unix_millis(), ..LeaderState::default() });
            let lead = async {
                loop {
                    // A panic in a library must not end the backups unnoticed.
                    let lead =
                        AssertUnwindSafe(async { self.lead(&connect()?, metrics).await }).catch_unwind();
                    let Err(error) =
                        lead.await.unwrap_or_else(|_| Err(anyhow::anyhow!("internal error, see above")));
                    metrics.fail(&error);
                    clock::sleep(RETRY_PAUSE).await;
                }
            };
            tokio::select! {
                () = wait_until(false) => *metrics.state.lock() = None,
                () = lead => {}
            }
        }
    }

    async fn lead(
        &self,
        server: &Connection,
        metrics: &ScheduleMetrics,
    ) -> anyhow::Result<std::convert::Infallible> {
        let key = self.key_file.as_deref().map(EncryptionKey::read).transpose()?;
        let options = RepositoryOptions {
            key,
            bytes_per_second: self.bytes_per_second,
            may_create: true,
            ..Default::default()
        };
        let repository = Repository::open(&self.to, options).await?;
        if self.is_continuous {
            let mut last = self.last_state(server, &repository, metrics).await?;
            loop {
                self.write_chain(server, &repository, last.take(), metrics).await?;
                read_own_timeline(server, &repository, metrics).await?;
            }
        }
        let mut last = newest_complete(&read_own_timeline(server, &repository, metrics).await?).cloned();
        loop {
            self.wait_until_due(&repository, last.as_ref()).await?;
            let backup =
                create(server, &repository, &CreateOptions::default(), &TransferProgress::default()).await?;
            self.finish(&repository, last.insert(backup), metrics).await;
        }
    }

    /// Returns the marker or backup after which the markers continue.
    async fn last_state(
        &self,
        server: &Connection,
        repository: &Repository,
        metrics: &ScheduleMetrics,
    ) -> anyhow::Result<Option<Manifest>> {
        let recent = repository.newest_marker_after(clock::unix_millis().saturating_sub(RECENT_MS)).await;
        if let Ok(Some(marker)) = recent {
            return Ok(Some(marker));
        }
        let point = read_own_timeline(server, repository, metrics).await?.at(u64::MAX, &[]).ok();
        // The changes since an old state can be large, and markers have no rate limit.
        let Some(point) = point.filter(|point| age(point.time_ms) < self.interval) else { return Ok(None) };
        match point.manifest(repository).await {
            Err(error) if error.is::<BadObject>() => {
                metrics.fail(&error);
                Ok(None)
            }
            result => Ok(Some(result?).filter(|manifest| !manifest.is_partial)),
        }
    }

    /// Returns when the interval has passed since `last`, or when the repository needs another backup.
    async fn wait_until_due(
        &self,
        repository: &Repository,
        last: Option<&BackupSummary>,
    ) -> anyhow::Result<()> {
        let Some(last) = last else { return Ok(()) };
        // The monotonic clock also ends the wait for a backup with a time in the future.
        let due = clock::now() + self.interval.saturating_sub(age(last.time_ms));
        while clock::now() < due && !self.is_replaced(repository, last).await? {
            tokio::time::sleep_until(due.min(clock::now() + CHECK_INTERVAL).to_tokio()).await;
        }
        Ok(())
    }

    /// Whether `last` was deleted, or a later backup exists beside its markers. The next backup then frees new markers from the
    /// earlier ones, so a manual backup repairs a damaged chain.
    async fn is_replaced(&self, repository: &Repository, last: &BackupSummary) -> anyhow::Result<bool> {
        let ids = repository.backup_ids().await?;
        // A backup from the future would also be later than each new one, and so start backups without a pause.
        let now = id_prefix(clock::unix_millis());
        for id in ids.iter().filter(|id| self.is_continuous && **id > last.id && **id < now) {
            if repository.read_manifest(&format!("backups/{id}")).await.is_ok_and(|later| !later.is_partial) {
                return Ok(true);
            }
        }
        Ok(!ids.contains(&last.id))
    }

    async fn finish(&self, repository: &Repository, backup: &BackupSummary, metrics: &ScheduleMetrics) {
        let BackupSummary { id, records, bytes, sent_bytes, duration_ms, .. } = backup;
        tracing::info!(id, records, bytes, sent_bytes, duration_ms, "created a backup");
        metrics.update(|state| state.backup = Some(backup.clone()));
        if let Err(error) = prune(repository, self.retention, DeletionMode::Locked).await {
            metrics.fail(&error.context("cannot delete old backups"));
        }
    }

    /// Writes markers after `last`, and backups of some of their cuts, until the chain cannot continue.
    async fn write_chain(
        &self,
        server: &Connection,
        repository: &Repository,
        last: Option<Manifest>,
        metrics: &ScheduleMetrics,
    ) -> anyhow::Result<()> {
        // Markers count only if their chain has a backup.
        let has_backup = &AtomicBool::new(false);
        let write_backup = |chain: &MarkerChain| {
            let backup = chain.backup();
            metrics.count_failure(async move {
                let backup = backup.await?;
                has_backup.store(true, Ordering::Relaxed);
                metrics.update(|state| state.marker_ms = state.marker_ms.max(backup.time_ms));
                self.finish(repository, &backup, metrics).await;
                self.wait_until_due(repository, Some(&backup)).await
            })
        };
        let find_backup = |cut: u64| {
            metrics.count_failure(async move {
                let timeline = metrics.read_timeline(repository).await?;
                let backup = timeline.bases.get(&cut).map(|index| timeline.backups[*index].clone());
                drop(timeline);
                has_backup.store(backup.is_some(), Ordering::Relaxed);
                self.wait_until_due(repository, backup.as_ref()).await
            })
        };
        // Ends when the next backup is due.
        let (mut backup, mut chain) = match last {
            Some(last) => (find_backup(last.cut.id), MarkerChain::resume(server, repository, last)),
            None => {
                MarkerChain::start(server, repository).await.map(|chain| (write_backup(&chain), chain))?
            }
        };
        let mut ticks = tokio::time::interval(MARKER_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut failures = 0;
        loop {
            let written = {
                let mut marker = Box::pin(ticks.tick().then(|_| chain.advance()));
                tokio::select! {
                    written = &mut marker => written,
                    () = &mut backup => marker.await,
                }
            };
            let time_ms = match written {
                Ok(Some(time_ms)) => time_ms,
                Ok(None) => return Ok(()),
                Err(error) => {
                    metrics.fail(&error.context("cannot write a marker"));
                    failures += 1;
                    if failures >= MARKER_FAILURES_MAX && backup.is_terminated() {
                        return Ok(());
                    }
                    continue;
                }
            };
            failures = 0;
            if let Err(error) = check_clock(time_ms) {
                metrics.fail(&error);
            }
            if has_backup.load(Ordering::Relaxed) {
                metrics.update(|state| state.marker_ms = time_ms);
            }
            if backup.is_terminated() {
                backup = write_backup(&chain);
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

/// Fails if the newest backup belongs to another cluster. Otherwise an empty replacement of a lost cluster would become the newest
/// state, and its retention would delete the backups that it needs.
async fn read_own_timeline(
    server: &Connection,
    repository: &Repository,
    metrics: &ScheduleMetrics,
) -> anyhow::Result<Timeline> {
    let timeline = metrics.read_timeline(repository).await?;
    if let Some(newest) = newest_complete(&timeline).or(timeline.backups.last()) {
        anyhow::ensure!(
            HeldCut::take(server, Default::default()).await?.cut.cluster == newest.cluster,
            "{} contains the backups of another cluster. Restore them, and then run `flotilla backup create` once to continue \
             with this cluster; or set another backup.to",
            repository.url()
        );
    }
    Ok(timeline)
}

#[derive(Clone, Debug, Default)]
struct LeaderState {
    /// The time at which this process became the leader, in milliseconds since 1970.
    since_ms: u64,
    /// The newest backup of all collections.
    backup: Option<BackupSummary>,
    /// The time of the last state that can be restored; 0 without one.
    marker_ms: u64,
}

/// The metrics of a schedule. Only the leader exports the gauges.
#[derive(Clone, Debug)]
pub struct ScheduleMetrics {
    state: Arc<Mutex<Option<LeaderState>>>,
    schedule: Schedule,
    gauges: [Gauge; 6],
    failures: IntCounter,
}

impl ScheduleMetrics {
    /// Creates the collector for this schedule.
    pub fn new(schedule: &Schedule) -> prometheus::Result<ScheduleMetrics> {
        let gauge = |name: &str, help: &str| Gauge::new(format!("flotilla_{name}"), help);
        let gauges = [
            gauge("backup_interval_seconds", "Configured time between two backups")?,
            gauge(
                "backup_age_seconds",
                "Age of the newest backup of all collections; without one, time since the node leads",
            )?,
            gauge(
                "backup_size_bytes",
                "Size of the newest backup, including the data that it shares with others",
            )?,
            gauge("backup_sent_bytes", "Size of the data that the newest backup added to the repository")?,
            gauge("backup_duration_seconds", "Time that the newest backup took")?,
            gauge(
                "backup_marker_age_seconds",
                "Age of the newest state that can be restored, with continuous backups",
            )?,
        ];
        let failures = IntCounter::new(
            "flotilla_backup_failures_total",
            "Failed attempts to write a backup or a marker, or to prune",
        )?;
        Ok(ScheduleMetrics { state: Arc::default(), schedule: schedule.clone(), gauges, failures })
    }

    fn update(&self, change: impl FnOnce(&mut LeaderState)) {
        self.state.lock().as_mut().map(change);
    }

    /// Reads the timeline, and exports its newest backup and marker.
    async fn read_timeline(&self, repository: &Repository) -> anyhow::Result<Timeline> {
        let timeline = Timeline::read(repository).await?;
        self.update(|state| {
            state.backup = newest_complete(&timeline).cloned();
            state.marker_ms = timeline.at(u64::MAX, &[]).map_or(0, |point| point.time_ms);
        });
        Ok(timeline)
    }

    /// Returns `work`, which pauses after an error.
    fn count_failure<'a>(
        &'a self,
        work: impl Future<Output = anyhow::Result<()>> + Send + 'a,
    ) -> Fuse<BoxFuture<'a, ()>> {
        let counted = async {
            if let Err(error) = work.await {
                self.fail(&error);
                clock::sleep(RETRY_PAUSE).await;
            }
        };
        counted.boxed().fuse()
    }

    fn fail(&self, error: &anyhow::Error) {
        tracing::error!("the automatic backup failed: {error:#}");
        self.failures.inc();
    }
}

impl Collector for ScheduleMetrics {
    fn desc(&self) -> Vec<&Desc> {
        self.gauges.iter().flat_map(Collector::desc).chain(self.failures.desc()).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut families = self.failures.collect();
        let Some(state) = self.state.lock().clone() else { return families };
        let age = |time_ms: u64| age(if time_ms == 0 { state.since_ms } else { time_ms }).as_secs_f64();
        let backup = state.backup.clone().unwrap_or_default();
        let values = [
            Some(self.schedule.interval.as_secs_f64()),
            Some(age(backup.time_ms)),
            Some(backup.bytes as f64),
            Some(backup.sent_bytes as f64),
            Some(backup.duration_ms as f64 / 1e3),
            self.schedule.is_continuous.then(|| age(state.marker_ms)),
        ];
        for (gauge, value) in
            self.gauges.iter().zip(values).filter_map(|(gauge, value)| Some((gauge, value?)))
        {
            gauge.set(value);
            families.extend(gauge.collect());
        }
        families
    }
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
