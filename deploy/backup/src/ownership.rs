//! Keeps the backups of different clusters apart.
//!
//! A repository accepts a further cluster only if that one has restored one of its states, and the user lets
//! it take over. The backups of this *successor* record where those of its predecessors have ended, and
//! continue them as one series. If a predecessor writes again, it still runs, and has a series of its own.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use flotilla_model::placement::PlacementMap;
use flotilla_proto::v1;

use crate::manifest::name_of;
use crate::restore::restored_ids;
use crate::{Connection, Repository, Timeline};

/// Number of collections of a manifest that are compared with each cut. A repository has many markers.
const PROBES_MAX: usize = 16;
/// Number of repeated restores under one name that are recognized.
const REPETITIONS_MAX: usize = 4;

impl Timeline {
    /// Returns the time of the last state of each cluster.
    fn end_times(&self) -> BTreeMap<&str, u64> {
        let backups = self.backups.iter().map(|backup| (backup, backup.time_ms));
        let markers = self.markers.values();
        let markers = markers.filter_map(|m| Some((&self.backups[*self.bases.get(&m.cut)?], m.time_ms)));
        let mut ends = BTreeMap::<&str, u64>::new();
        for (backup, time_ms) in backups.chain(markers) {
            let end = ends.entry(&backup.cluster).or_default();
            *end = time_ms.max(*end);
        }
        ends
    }

    /// Returns for each cluster the one that owns its backups: its last successor, or else itself.
    pub(crate) fn owners(&self) -> BTreeMap<&str, &str> {
        let owners = self.end_times().into_iter().map(|(cluster, end)| {
            let successor =
                self.backups.iter().rfind(|backup| backup.predecessors.get(cluster) >= Some(&end));
            (cluster, successor.map_or(cluster, |backup| backup.cluster.as_str()))
        });
        owners.collect()
    }

    /// Fails if the backups belong to several databases, so that none of them has the newest state.
    pub(crate) fn check_one_owner(&self) -> anyhow::Result<()> {
        let mut owners: Vec<&str> = self.owners().into_values().collect();
        owners.sort_unstable();
        owners.dedup();
        ensure!(
            owners.len() <= 1,
            "the repository contains the backups of several clusters: {}. Select one with --cluster, or a backup with \
             --backup; see `flotilla backup list`",
            owners.join(", ")
        );
        Ok(())
    }

    /// Returns the states of a cluster and of its predecessors.
    pub fn of_cluster(&self, cluster: &str) -> Timeline {
        let owners = self.owners();
        let is_own = |other: &str| other == cluster || owners[other] == cluster;
        let backups = self.backups.iter().filter(|backup| is_own(&backup.cluster));
        let markers = self.markers.values().filter(|marker| {
            self.bases.get(&marker.cut).is_none_or(|base| is_own(&self.backups[*base].cluster))
        });
        let own = Timeline::new(backups.cloned().collect(), markers.copied().collect());
        Timeline { unreadable: self.unreadable.clone(), ..own }
    }
}

/// Returns the refusal of a cluster that has no backups in the repository.
pub(crate) fn foreign_repository(repository: &Repository) -> anyhow::Error {
    anyhow::anyhow!(
        "{} contains the backups of another cluster. Use another path in --into or backup.to. If this cluster replaces \
         the other one, restore all their collections, and then run `flotilla backup create --take-over` once",
        repository.url()
    )
}

/// Returns the [predecessors](crate::Manifest::predecessors) for the next backup of `cluster`.
///
/// # Errors
/// If the repository belongs to other clusters, unless this one `takes_over` and has restored one of their
/// states.
pub(crate) async fn admit(
    server: &Connection,
    repository: &Repository,
    cluster: &str,
    takes_over: bool,
) -> anyhow::Result<BTreeMap<String, u64>> {
    let Some(newest) = repository.backup_ids().await?.pop() else { return Ok(BTreeMap::new()) };
    // The usual case needs no other manifest.
    if let Ok(newest) = repository.read_manifest(&format!("backups/{newest}")).await
        && newest.cut.cluster == cluster
    {
        return Ok(newest.predecessors);
    }
    let timeline = Timeline::read(repository).await?;
    let own = timeline.backups.iter().rfind(|backup| backup.cluster == cluster);
    if own.is_some() || timeline.backups.is_empty() {
        return Ok(own.map(|own| own.predecessors.clone()).unwrap_or_default());
    }
    ensure!(takes_over, foreign_repository(repository));
    let map = server.short.describe_with_hidden().await?;
    let has_complete = timeline.backups.iter().any(|backup| !backup.is_partial);
    for (index, backup) in timeline.backups.iter().enumerate().rev() {
        if !(backup.is_partial && has_complete) && has_restored(&map, repository, &timeline, index).await? {
            let owners = timeline.owners();
            let mut ends = timeline.end_times();
            ends.retain(|other, _| owners[other] == owners[backup.cluster.as_str()]);
            return Ok(ends.into_iter().map(|(other, end)| (other.to_owned(), end)).collect());
        }
    }
    bail!(foreign_repository(repository))
}

/// Whether `map` has all collections of a backup, or of one of its markers. At least one of them must have
/// the id that the restore of this state assigns.
async fn has_restored(
    map: &PlacementMap,
    repository: &Repository,
    timeline: &Timeline,
    index: usize,
) -> anyhow::Result<bool> {
    let backup = &timeline.backups[index];
    let mut states = vec![(backup.cut, format!("backups/{}", backup.id))];
    let mut markers: Vec<_> = timeline.markers_of(index).collect();
    markers.sort_unstable();
    states.extend(markers.into_iter().map(|marker| (marker.cut, marker.object())));
    let mut probes = Vec::new();
    for (_, name) in states.iter().take(1).chain(states[1..].last()) {
        let collections = repository.read_manifest(name).await?.cut.collections.into_iter();
        probes.extend(collections.filter(|source| map.resolve(name_of(source)).is_some()).take(PROBES_MAX));
    }
    for (cut, name) in &states {
        if probes.iter().any(|source| has_copy(map, *cut, source)) {
            let sources = repository.read_manifest(name).await?.cut.collections;
            if sources
                .iter()
                .all(|source| map.resolve(name_of(source)).is_some() || has_copy(map, *cut, source))
            {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

fn has_copy(map: &PlacementMap, cut: u64, source: &v1::CutCollection) -> bool {
    let name = name_of(source);
    // A restore can change the number of partitions, and so can a later growth.
    let present = map.resolve(name).map(|collection| collection.spec.partitions);
    let counts = present.into_iter().chain([source.partitions.len() as u32]);
    let mut ids = counts.flat_map(|count| restored_ids(cut, source, name, count).take(REPETITIONS_MAX));
    ids.any(|id| map.collection_by_id(id).is_some())
}

#[cfg(test)]
mod tests {
    use crate::timeline::tests::timeline;

    #[test]
    fn successor_owns_the_backups_until_its_predecessor_writes_again() {
        let newest = |markers: &[(u64, u64)], is_successor: bool| {
            let mut timeline = timeline(&[10, 30], markers);
            timeline.backups[0].cluster = "a".into();
            timeline.backups[1].cluster = "b".into();
            timeline.backups[1].predecessors.extend(is_successor.then(|| ("a".to_owned(), 20)));
            let time = |timeline: &crate::Timeline, at| timeline.at(at, &[]).ok().map(|point| point.time_ms);
            let [a, b] = ["a", "b"].map(|cluster| timeline.of_cluster(cluster));
            [time(&timeline, 99), time(&a, 99), time(&b, 99), time(&b, 29)]
        };
        assert_eq!(newest(&[(10, 20)], true), [Some(30), Some(20), Some(30), Some(20)]);
        assert_eq!(newest(&[(10, 20)], false), [None, Some(20), Some(30), None]);
        assert_eq!(newest(&[(10, 20), (20, 25)], true), [None, Some(25), Some(30), None]);
    }
}
