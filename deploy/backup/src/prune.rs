//! Deletes backups, and then the objects that no remaining backup or marker needs.
//!
//! Manifests are deleted before their objects, so an interruption leaves only unused objects, which the next
//! run deletes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};

use crate::lock::{Lock, LockKind};
use crate::store_client::ListedObject;
use crate::{Repository, Timeline};

const DAY_MS: u64 = 86_400_000;
/// Markers and their pages stay at least this long, in milliseconds. Their writer holds no lock, so a listing
/// can contain a new marker without its parent, or pages without their marker.
const MARKER_AGE_MS_MIN: i64 = 3_600_000;
/// Number of objects that are deleted between two checks of the lock.
const DELETIONS_AT_ONCE: usize = 1_000;

/// Selects the backups to keep. Each cluster with its predecessors has a separate series, and so does each
/// selection of collections. The newest backup of each cluster in a series always stays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Number of the newest backups to keep.
    pub last: usize,
    /// Keeps the last backup of this many days (UTC) with backups.
    pub daily: usize,
    /// Keeps the last backup of this many weeks (from Monday, UTC) with backups.
    pub weekly: usize,
    /// Keeps the markers of this time before the newest backup or marker, and the backups that they need.
    pub markers: Duration,
}

/// How a deletion excludes running backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeletionMode {
    /// With a lock in the repository.
    Locked,
    /// Not at all, for a store that is too full for the lock. A running backup can lose its data.
    Unlocked,
    /// Deletes nothing.
    DryRun,
}

impl DeletionMode {
    async fn lock(self, repository: &Repository) -> anyhow::Result<Lock<'_>> {
        match self {
            DeletionMode::Locked => Lock::take(repository, LockKind::Exclusive).await,
            DeletionMode::Unlocked | DeletionMode::DryRun => Ok(Lock::assumed(repository)),
        }
    }
}

/// The result of a deletion.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deleted {
    /// Ids of the deleted backups.
    pub backups: Vec<String>,
    /// Number of the remaining backups.
    pub kept: usize,
    /// Size of the deleted objects, in bytes; 0 in a dry run.
    pub bytes: u64,
}

impl Retention {
    /// Returns the indexes of the backups to keep, and the cuts of the markers to keep.
    fn select(&self, timeline: &Timeline) -> (BTreeSet<usize>, BTreeSet<u64>) {
        let owners = timeline.owners();
        let owner = |n: usize| owners[timeline.backups[n].cluster.as_str()];
        let mut series: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        let mut newest_of_clusters = BTreeMap::new();
        for (n, backup) in timeline.backups.iter().enumerate().rev() {
            let selection = backup.is_partial.then_some(&backup.collections);
            series.entry((owner(n), selection)).or_default().push(n);
            newest_of_clusters.entry((&backup.cluster, selection)).or_insert(n);
        }
        let mut backups: BTreeSet<usize> = newest_of_clusters.into_values().collect();
        for newest_first in series.values() {
            backups.extend(newest_first.iter().take(self.last));
            // 1970-01-01 was a Thursday.
            for (count, days, shift) in [(self.daily, 1, 0), (self.weekly, 7, 3)] {
                let mut last_of_periods = newest_first.clone();
                last_of_periods.dedup_by_key(|n| (timeline.backups[*n].time_ms / DAY_MS + shift) / days);
                backups.extend(last_of_periods.into_iter().take(count));
            }
        }
        let usable =
            timeline.markers.values().filter_map(|marker| Some((marker, *timeline.bases.get(&marker.cut)?)));
        let times = usable.clone().map(|(marker, base)| (base, marker.time_ms));
        let mut newest = BTreeMap::<&str, u64>::new();
        for (n, time_ms) in times.chain(timeline.backups.iter().map(|backup| backup.time_ms).enumerate()) {
            let newest = newest.entry(owner(n)).or_default();
            *newest = time_ms.max(*newest);
        }
        let span_ms = u64::try_from(self.markers.as_millis()).unwrap_or(u64::MAX);
        let since = |base: usize| newest[owner(base)].saturating_sub(span_ms);
        let mut markers = BTreeSet::new();
        for (marker, base) in usable.filter(|(marker, base)| marker.time_ms >= since(*base)) {
            backups.insert(base);
            let mut cut = marker.cut;
            while cut != timeline.backups[base].cut && markers.insert(cut) {
                cut = timeline.markers.get(&cut).map_or(cut, |marker| marker.parent);
            }
        }
        (backups, markers)
    }
}

/// Deletes the backups and markers that `retention` does not keep. A schedule passes its `cluster`: the
/// backups of unrelated clusters then stay, and so do the requested ones. A dry run only returns the ids.
///
/// # Errors
/// If a backup runs for longer than 70 s after the call, or if a manifest cannot be read. Nothing is deleted
/// then.
pub async fn prune(
    repository: &Repository,
    retention: Retention,
    cluster: Option<&str>,
    mode: DeletionMode,
) -> anyhow::Result<Deleted> {
    if mode == DeletionMode::DryRun {
        return Ok(plan(repository, retention, cluster).await?.0);
    }
    let lock = mode.lock(repository).await?;
    lock.hold(async {
        let (deleted, markers) = plan(repository, retention, cluster).await?;
        lock.check()?;
        repository.objects.remove(deleted.backups.iter().map(|id| format!("backups/{id}")).collect()).await?;
        let bytes = remove_unused(repository, &lock, &read_intact(repository).await?, &markers).await?;
        Ok(Deleted { bytes, ..deleted })
    })
    .await
}

/// Returns the backups to delete, and the cuts of the markers to keep.
async fn plan(
    repository: &Repository,
    retention: Retention,
    cluster: Option<&str>,
) -> anyhow::Result<(Deleted, BTreeSet<u64>)> {
    let timeline = read_intact(repository).await?;
    let (mut kept, mut markers) = retention.select(&timeline);
    let owners = timeline.owners();
    let is_foreign =
        |n: &usize| cluster.is_some_and(|own| owners[timeline.backups[*n].cluster.as_str()] != own);
    kept.extend(
        (0..timeline.backups.len())
            .filter(|n| is_foreign(n) || cluster.is_some() && timeline.backups[*n].is_requested),
    );
    markers.extend(timeline.bases.iter().filter(|(_, base)| is_foreign(base)).map(|(cut, _)| *cut));
    let others = timeline.backups.iter().enumerate().filter(|(n, _)| !kept.contains(n));
    let backups = others.map(|(_, backup)| backup.id.clone()).collect();
    Ok((Deleted { backups, kept: kept.len(), bytes: 0 }, markers))
}

/// Deletes the backups with these ids, also damaged ones. Markers stay if an earlier backup of their chain
/// exists.
///
/// # Errors
/// If an id does not exist, or as for [`prune`].
pub async fn delete(repository: &Repository, ids: &[String], mode: DeletionMode) -> anyhow::Result<Deleted> {
    ensure!(!ids.is_empty(), "no backup is selected");
    let mut names = Vec::new();
    for id in ids {
        names.push(repository.backup_name(id).await?);
    }
    if mode == DeletionMode::DryRun {
        let kept = repository.backup_ids().await?.iter().filter(|id| !ids.contains(id)).count();
        return Ok(Deleted { backups: ids.to_vec(), kept, bytes: 0 });
    }
    let lock = mode.lock(repository).await?;
    lock.hold(async {
        repository.objects.remove(names).await?;
        let timeline =
            read_intact(repository).await.context("the backups are deleted, but not their data")?;
        let bytes =
            remove_unused(repository, &lock, &timeline, &timeline.bases.keys().copied().collect()).await?;
        Ok(Deleted { backups: ids.to_vec(), kept: timeline.backups.len(), bytes })
    })
    .await
}

/// Without a manifest, the objects that its backup needs are unknown.
async fn read_intact(repository: &Repository) -> anyhow::Result<Timeline> {
    let timeline = Timeline::read(repository).await?;
    let Some((id, error)) = timeline.unreadable.first() else { return Ok(timeline) };
    bail!("{error}; the backup cannot be restored, so run `flotilla backup delete {id}` first")
}

/// Deletes the objects that neither a backup of `timeline` nor a marker of these cuts needs. Returns their
/// size.
async fn remove_unused(
    repository: &Repository,
    lock: &Lock<'_>,
    timeline: &Timeline,
    markers: &BTreeSet<u64>,
) -> anyhow::Result<u64> {
    let mut needed = BTreeSet::new();
    for backup in &timeline.backups {
        let manifest = repository.read_manifest(&format!("backups/{}", backup.id)).await?;
        needed.extend(manifest.chunks(repository).into_iter().map(|chunk| chunk.name));
    }
    let listed = repository.objects.list("markers").await?;
    let (mut unused, kept): (Vec<_>, Vec<_>) = listed.into_iter().partition(|object| {
        is_old(object, lock) && cut_in(object, '-').is_some_and(|cut| !markers.contains(&cut))
    });
    let kept: BTreeSet<u64> = kept.iter().filter_map(|object| cut_in(object, '-')).collect();
    let pages = repository.objects.list("pages").await?.into_iter();
    unused.extend(pages.filter(|object| {
        is_old(object, lock) && cut_in(object, '/').is_some_and(|cut| !kept.contains(&cut))
    }));
    // The folder can also contain files of the user.
    let chunks = repository.list_chunks().await?.into_iter();
    unused.extend(chunks.filter(|object| is_chunk_name(&object.name) && !needed.contains(&object.name)));
    for objects in unused.chunks(DELETIONS_AT_ONCE) {
        lock.check()?;
        repository.objects.remove(objects.iter().map(|object| object.name.clone()).collect()).await?;
    }
    Ok(unused.iter().map(|object| object.bytes).sum())
}

fn is_chunk_name(name: &str) -> bool {
    name.split_once('/')
        .is_some_and(|(_, hash)| hash.len() == 64 && hash.bytes().all(|b| b.is_ascii_hexdigit()))
}

/// Returns the cut in the name of a marker or a page, which follows the first `separator`.
fn cut_in(object: &ListedObject, separator: char) -> Option<u64> {
    u64::from_str_radix(object.name.split(separator).nth(1)?, 16).ok()
}

fn is_old(object: &ListedObject, lock: &Lock<'_>) -> bool {
    lock.taken_ms - object.modified_ms >= MARKER_AGE_MS_MIN
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::timeline::tests::timeline;

    #[test]
    fn last_backups_of_days_and_weeks_stay() {
        // Two backups per day. Day 4 is a Monday.
        let times: Vec<u64> = (0..40).map(|n| n * DAY_MS / 2 + 1).collect();
        let mut timeline = timeline(&times, &[]);
        let kept = |timeline: &Timeline, retention: Retention| Vec::from_iter(retention.select(timeline).0);
        assert_eq!(kept(&timeline, Retention::default()), [39]);
        assert_eq!(
            kept(&timeline, Retention { last: 2, daily: 3, ..Retention::default() }),
            [35, 37, 38, 39]
        );
        assert_eq!(kept(&timeline, Retention { weekly: 3, ..Retention::default() }), [21, 35, 39]);
        timeline.backups[39].is_partial = true;
        assert_eq!(kept(&timeline, Retention::default()), [38, 39], "each selection is a series");
    }

    #[test]
    fn backups_of_one_cluster_do_not_displace_those_of_another() {
        let mut timeline = timeline(&[10, 20, 30, 40, 50], &[(20, 25)]);
        timeline.backups[2..].iter_mut().for_each(|backup| backup.cluster = "second".into());
        let retention = Retention { last: 2, ..Retention::default() };
        assert_eq!(retention.select(&timeline), ([0, 1, 3, 4].into(), [25].into()));
        timeline.backups[4].predecessors.insert(String::new(), 25);
        assert_eq!(retention.select(&timeline), ([1, 3, 4].into(), [].into()), "a successor");
    }

    #[test]
    fn recent_markers_keep_their_parents_and_backups() {
        let timeline = timeline(&[10, 30, 55], &[(10, 20), (20, 30), (30, 40), (40, 50), (50, 60), (70, 80)]);
        let kept =
            |ms| Retention { markers: Duration::from_millis(ms), ..Retention::default() }.select(&timeline);
        assert_eq!(kept(0), ([1, 2].into(), [40, 50, 60].into()));
        assert_eq!(kept(40), ([0, 1, 2].into(), [20, 40, 50, 60].into()));
    }
}
