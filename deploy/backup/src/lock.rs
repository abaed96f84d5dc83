//! Locks that keep the deletion of data apart from running backups, which reuse objects that no manifest
//! lists yet.
//!
//! A holder writes an object, and then lists the others. Object stores are strongly consistent, so of two
//! conflicting holders at least one sees the other. A lock is a lease: it ends [`LEASE`] after its last
//! renewal, by the clock of the store. A holder that could not renew it in time fails.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use flotilla_env::{clock, random};
use parking_lot::Mutex;

use crate::Repository;

const LEASE: Duration = Duration::from_secs(60);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// A holder stops this long after its last renewal, so that its running requests end within the lease.
const VALIDITY: Duration = Duration::from_secs(45);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockKind {
    /// For backups. Several can hold it.
    Shared,
    /// For the deletion of data.
    Exclusive,
}

pub(crate) struct Lock<'a> {
    repository: &'a Repository,
    /// `None` if the caller has excluded other holders by other means.
    name: Option<String>,
    renewed_at: Mutex<clock::Instant>,
    /// The time at which the lock was taken, by the clock of the store, in milliseconds since 1970.
    pub taken_ms: i64,
}

impl<'a> Lock<'a> {
    /// Waits for conflicting locks for a little longer than a lease, because their holders may have been
    /// killed.
    pub async fn take(repository: &'a Repository, kind: LockKind) -> anyhow::Result<Lock<'a>> {
        let kind_name = if kind == LockKind::Shared { "shared" } else { "exclusive" };
        let name = format!("locks/{kind_name}-{:016x}", random::u64());
        let started = clock::now();
        let mut is_first = true;
        loop {
            let renewed_at = Mutex::new(clock::now());
            repository.objects.put(&name, Bytes::new()).await?;
            let (own, others): (Vec<_>, Vec<_>) =
                repository.objects.list("locks").await?.into_iter().partition(|lock| lock.name == name);
            let taken_ms =
                own.first().context("the store does not list an object that was just written")?.modified_ms;
            let (live, expired): (Vec<_>, Vec<_>) =
                others.into_iter().partition(|lock| taken_ms - lock.modified_ms <= LEASE.as_millis() as i64);
            let Some(other) =
                live.iter().find(|lock| kind == LockKind::Exclusive || lock.name.contains("exclusive"))
            else {
                repository.objects.remove(expired.into_iter().map(|lock| lock.name).collect()).await?;
                return Ok(Lock { repository, name: Some(name), renewed_at, taken_ms });
            };
            repository.objects.remove(vec![name.clone()]).await?;
            let holder = if other.name.contains("exclusive") { "a deletion" } else { "a backup" };
            ensure!(
                started.elapsed() < LEASE + RENEWAL_INTERVAL,
                "{holder} is running in {}; retry when it has ended",
                repository.url()
            );
            if std::mem::take(&mut is_first) {
                tracing::warn!("waiting up to 70 s for {holder} that runs or was killed");
            }
            // Different pauses keep two waiting holders apart.
            clock::sleep(RETRY_PAUSE + Duration::from_millis(random::u64() % 1_000)).await;
        }
    }

    /// Returns a lock that writes no object and excludes nobody.
    pub fn assumed(repository: &'a Repository) -> Lock<'a> {
        let renewed_at = Mutex::new(clock::now());
        Lock { repository, name: None, renewed_at, taken_ms: clock::unix_millis() as i64 }
    }

    /// Fails if the lease may have ended, for example because the process was suspended. Call it before each
    /// irreversible step.
    pub fn check(&self) -> anyhow::Result<()> {
        let is_valid = self.name.is_none() || self.renewed_at.lock().elapsed() < VALIDITY;
        let url = self.repository.url();
        ensure!(is_valid, "the lock in {url} was not renewed for {} s; retry", VALIDITY.as_secs());
        Ok(())
    }

    /// Renews the lock while `work` runs, and then releases it.
    pub async fn hold<T>(&self, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
        let Some(name) = &self.name else { return work.await };
        let result = tokio::select! {
            biased;
            error = self.renew(name) => Err(error),
            result = work => result,
        };
        // After an error, the store may not respond. The lease then ends by itself.
        let _ =
            tokio::time::timeout(RENEWAL_INTERVAL / 2, self.repository.objects.remove(vec![name.clone()]))
                .await;
        result
    }

    async fn renew(&self, name: &str) -> anyhow::Error {
        loop {
            clock::sleep(RENEWAL_INTERVAL).await;
            let started = clock::now();
            let written =
                tokio::time::timeout(RENEWAL_INTERVAL, self.repository.objects.put(name, Bytes::new())).await;
            if let Err(error) = self.check() {
                return error;
            }
            if matches!(written, Ok(Ok(()))) {
                *self.renewed_at.lock() = started;
            }
        }
    }
}
