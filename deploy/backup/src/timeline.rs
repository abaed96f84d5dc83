//! The points in time that a repository can restore: its backups, and the markers that follow them without a
//! gap.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use futures::StreamExt as _;

use crate::manifest::id_prefix;
use crate::repository::BadObject;
use crate::{BackupSummary, Manifest, Repository};

/// The name of a marker's manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MarkerName {
    pub time_ms: u64,
    pub cut: u64,
    pub parent: u64,
}

impl MarkerName {
    pub fn object(self) -> String {
        format!("markers/{:013}-{:016x}-{:016x}", self.time_ms, self.cut, self.parent)
    }

    fn parse(object: &str) -> Option<MarkerName> {
        let mut parts = object.strip_prefix("markers/")?.split('-');
        Some(MarkerName {
            time_ms: parts.next()?.parse().ok()?,
            cut: u64::from_str_radix(parts.next()?, 16).ok()?,
            parent: u64::from_str_radix(parts.next()?, 16).ok()?,
        })
    }
}

impl Repository {
    /// Returns the newest marker after `time_ms`, also if it lacks its backup. Does not list the earlier
    /// ones.
    pub(crate) async fn newest_marker_after(&self, time_ms: u64) -> anyhow::Result<Option<Manifest>> {
        let first = MarkerName { time_ms, cut: 0, parent: 0 }.object();
        let listed = self.objects.list_after("markers", Some(&first)).await?;
        match listed.iter().rev().find_map(|object| MarkerName::parse(&object.name)) {
            Some(marker) => self.read_manifest(&marker.object()).await.map(Some),
            None => Ok(None),
        }
    }
}

/// A state that can be restored: a backup, and the markers to apply to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestorePoint {
    /// Id of the backup.
    pub backup: String,
    /// Time of the state, in milliseconds since 1970.
    pub time_ms: u64,
    pub(crate) markers: Vec<MarkerName>,
}

impl RestorePoint {
    pub(crate) fn without_markers(backup: &str, time_ms: u64) -> RestorePoint {
        RestorePoint { backup: backup.to_owned(), time_ms, markers: Vec::new() }
    }

    /// Returns the number of markers.
    pub fn marker_count(&self) -> usize {
        self.markers.len()
    }

    /// Returns the manifest of the last marker, or else of the backup.
    pub async fn manifest(&self, repository: &Repository) -> anyhow::Result<Manifest> {
        let name =
            self.markers.last().map_or_else(|| format!("backups/{}", self.backup), |marker| marker.object());
        repository.read_manifest(&name).await
    }
}

/// The content of a repository.
#[derive(Debug, Default)]
pub struct Timeline {
    /// The backups, oldest first.
    pub backups: Vec<BackupSummary>,
    /// Id and error of each backup with a damaged manifest.
    pub unreadable: Vec<(String, String)>,
    /// All markers, by cut.
    pub(crate) markers: BTreeMap<u64, MarkerName>,
    /// For each cut that can be restored: the index of the last backup in its chain.
    pub(crate) bases: BTreeMap<u64, usize>,
}

impl Timeline {
    /// Reads the manifests of all backups, and lists the markers.
    pub async fn read(repository: &Repository) -> anyhow::Result<Timeline> {
        let reads = futures::stream::iter(repository.backup_ids().await?).map(|id| async move {
            let manifest = repository.read_manifest(&format!("backups/{id}")).await;
            (manifest.map(|manifest| manifest.summary()), id)
        });
        let mut results = reads.buffered(repository.parallelism);
        let mut backups = Vec::new();
        let mut unreadable = Vec::new();
        while let Some((result, id)) = results.next().await {
            match result {
                Ok(backup) => backups.push(backup),
                Err(error) if !error.is::<BadObject>() => return Err(error),
                // A deletion can run at the same time.
                Err(_) if !repository.backup_ids().await?.contains(&id) => {}
                Err(error) => unreadable.push((id, error.to_string())),
            }
        }
        let listed = repository.objects.list("markers").await?;
        let markers = listed.iter().filter_map(|object| MarkerName::parse(&object.name));
        Ok(Timeline { unreadable, ..Timeline::new(backups, markers.collect()) })
    }

    pub(crate) fn new(backups: Vec<BackupSummary>, markers: Vec<MarkerName>) -> Timeline {
        let mut children: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        markers.iter().for_each(|marker| children.entry(marker.parent).or_default().push(marker.cut));
        let mut bases: BTreeMap<u64, usize> =
            backups.iter().enumerate().map(|(n, backup)| (backup.cut, n)).collect();
        let mut open: Vec<(u64, usize)> = bases.clone().into_iter().collect();
        while let Some((cut, base)) = open.pop() {
            for child in children.remove(&cut).unwrap_or_default() {
                if *bases.entry(child).or_insert(base) == base {
                    open.push((child, base));
                }
            }
        }
        let markers = markers.into_iter().map(|marker| (marker.cut, marker)).collect();
        Timeline { backups, unreadable: Vec::new(), markers, bases }
    }

    /// Returns the markers that need the backup with this index, in any order.
    pub(crate) fn markers_of(&self, backup: usize) -> impl Iterator<Item = MarkerName> {
        let cut = self.backups.get(backup).map(|backup| backup.cut);
        self.markers
            .values()
            .copied()
            .filter(move |marker| self.bases.get(&marker.cut) == Some(&backup) && Some(marker.cut) != cut)
    }

    /// Returns the time of the last marker that needs the backup with this index, in milliseconds since 1970.
    pub fn continued_until(&self, backup: usize) -> Option<u64> {
        self.markers_of(backup).map(|marker| marker.time_ms).max()
    }

    /// Returns the state of the backup with this id.
    pub fn backup(&self, id: &str) -> anyhow::Result<RestorePoint> {
        if let Some((_, error)) = self.unreadable.iter().find(|(other, _)| other == id) {
            bail!("{error}");
        }
        let backup = self.backups.iter().find(|backup| backup.id == id);
        let backup = backup
            .with_context(|| format!("the repository has no backup `{id}`; see `flotilla backup list`"))?;
        Ok(RestorePoint::without_markers(id, backup.time_ms))
    }

    /// Returns the last state at or before `time_ms`. A backup of selected collections counts only if it
    /// contains `collections`, or if `collections` is empty and no other backup exists.
    ///
    /// # Errors
    /// If there is none, if the manifest of a later backup before `time_ms` is damaged, or if the backups
    /// belong to several databases: see [`Timeline::of_cluster`].
    pub fn at(&self, time_ms: u64, collections: &[String]) -> anyhow::Result<RestorePoint> {
        self.check_one_owner()?;
        let has_complete = self.backups.iter().any(|backup| !backup.is_partial);
        let suitable = self.backups.iter().filter(|backup| match collections {
            _ if !backup.is_partial => true,
            [] => !has_complete,
            names => names.iter().all(|name| backup.collections.contains(name)),
        });
        let backups = suitable.map(|backup| (backup.time_ms, backup.cut));
        let markers = self.markers.values().map(|marker| (marker.time_ms, marker.cut));
        let states = backups.chain(markers).filter(|(time, _)| *time <= time_ms);
        let found = states.filter_map(|(time, cut)| Some((time, cut, *self.bases.get(&cut)?))).max();
        let skipped = id_prefix(found.map_or(0, |(time, ..)| time))..=id_prefix(time_ms) + "~";
        if let Some((_, error)) = self.unreadable.iter().rfind(|(id, _)| skipped.contains(id)) {
            bail!("{error}; select another backup with --backup, or delete this one");
        }
        let (time_ms, mut cut, base) = found.context(
            "the repository has no suitable backup from this time or earlier; see `flotilla backup list`",
        )?;
        let mut markers = Vec::new();
        while let Some(marker) = self.markers.get(&cut).filter(|_| cut != self.backups[base].cut) {
            markers.push(*marker);
            cut = marker.parent;
        }
        markers.reverse();
        Ok(RestorePoint { backup: self.backups[base].id.clone(), time_ms, markers })
    }

    /// Returns the number of markers after `point` and up to `time_ms`. They lack their backup or an earlier
    /// marker.
    pub fn unusable_markers(&self, point: &RestorePoint, time_ms: u64) -> usize {
        self.markers
            .values()
            .filter(|marker| marker.time_ms > point.time_ms && marker.time_ms <= time_ms)
            .count()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The id of each cut is its time.
    pub fn timeline(backups: &[u64], markers: &[(u64, u64)]) -> Timeline {
        let backup = |time: &u64| BackupSummary {
            id: time.to_string(),
            cut: *time,
            time_ms: *time,
            ..Default::default()
        };
        let marker = |(parent, cut): &(u64, u64)| MarkerName { time_ms: *cut, cut: *cut, parent: *parent };
        Timeline::new(backups.iter().map(backup).collect(), markers.iter().map(marker).collect())
    }

    #[test]
    fn restore_point_is_the_last_state_without_a_gap() {
        // The writer of 21 received an error and wrote 22 instead. 35 is a manual backup. The backup of 60
        // has failed.
        let timeline =
            timeline(&[10, 30, 35], &[(10, 20), (20, 21), (20, 22), (22, 30), (30, 40), (40, 50), (60, 70)]);
        let at = |time| {
            let point = timeline.at(time, &[]).unwrap();
            (point.backup.parse().unwrap(), point.markers.iter().map(|marker| marker.cut).collect::<Vec<_>>())
        };
        assert!(timeline.at(9, &[]).is_err());
        assert_eq!([19, 21, 29].map(at), [(10, vec![]), (10, vec![20, 21]), (10, vec![20, 22])]);
        assert_eq!([30, 39, 99].map(at), [(30, vec![]), (35, vec![]), (30, vec![40, 50])]);
        assert_eq!(timeline.unusable_markers(&timeline.at(99, &[]).unwrap(), 99), 1);
        assert_eq!([0, 1, 2].map(|backup| timeline.continued_until(backup)), [Some(22), Some(50), None]);
    }

    #[test]
    fn damaged_manifest_blocks_only_the_times_that_need_it() {
        let timeline = Timeline {
            unreadable: vec![(id_prefix(20) + "-0000", "damaged".into())],
            ..timeline(&[10, 30], &[])
        };
        assert_eq!(
            [19, 20, 29, 30, u64::MAX].map(|time| timeline.at(time, &[]).is_ok()),
            [true, false, false, true, true]
        );
    }

    #[test]
    fn backup_of_selected_collections_does_not_replace_a_complete_one() {
        let mut timeline = timeline(&[10, 20], &[]);
        timeline.backups[1].is_partial = true;
        timeline.backups[1].collections = vec!["a".into()];
        let at = |names: &[&str]| {
            timeline.at(99, &names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>()).unwrap().time_ms
        };
        assert_eq!([at(&[]), at(&["a"]), at(&["a", "b"])], [10, 20, 10]);
    }
}
