//! Writes the markers of continuous backups.
//!
//! The last marker contains all that the next one needs. So a chain continues after a restart, and with other
//! leaders. Nodes that still have the last cut use it, which makes their part of the marker smaller.
//!
//! While a collection is not available, the markers repeat its last state. The first marker afterwards
//! contains its changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::ErrorKind;
use flotilla_env::clock;
use flotilla_model::backup::BaseState;
use flotilla_proto::convert::base_state_to_wire;
use flotilla_proto::v1;

use crate::connection::{ATTEMPTS_MAX, Bases, HeldCut, is_transient};
use crate::create::{upload, uploads, write_backup};
use crate::manifest::{is_same_collection, owned_keys};
use crate::timeline::{MarkerName, Timeline};
use crate::{BackupSummary, Connection, CreateOptions, Manifest, Omissions, Repository, TransferProgress};

/// Time after which a marker stops waiting for a silent node, and takes another cut.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// A sequence of cuts over all collections. Each marker contains the changes since the previous cut. A marker
/// can be restored as soon as the repository has a backup of an earlier cut of the chain.
#[derive(Debug)]
pub struct MarkerChain {
    repository: Repository,
    last: Arc<HeldCut>,
    /// The last cut with the content of its partitions.
    described: v1::ConsistentCut,
}

/// Returns the request for a cut after one with these omissions.
pub(crate) fn whole_server(before: &Omissions) -> v1::CutRequest {
    v1::CutRequest {
        omitted_before: before.ids(),
        page_after: None,
        ..CreateOptions::default().cut_request()
    }
}

/// Returns the id of the server's cluster, or `None` if the repository has no backup to compare it with.
pub(crate) async fn cluster_of(server: &Connection, timeline: &Timeline) -> anyhow::Result<Option<String>> {
    let newest = timeline.backups.iter().rfind(|backup| !backup.is_partial).or(timeline.backups.last());
    let Some(newest) = newest else { return Ok(None) };
    let request = v1::CutRequest { page_after: Some(String::new()), ..whole_server(&newest.omitted) };
    Ok(Some(HeldCut::take(server, request).await?.cut.cluster.clone()))
}

impl MarkerChain {
    /// Takes the first cut. Call [`MarkerChain::backup`] next.
    ///
    /// # Errors
    /// [`Omissions`] if a collection is not available. Create a backup then, and resume after it.
    pub async fn start(server: &Connection, repository: &Repository) -> anyhow::Result<MarkerChain> {
        let first = HeldCut::take(server, whole_server(&Omissions::default())).await?;
        Omissions::of(&first.cut).check()?;
        let described = first.describe(None).await?.cut;
        Ok(MarkerChain { repository: repository.clone(), last: Arc::new(first), described })
    }

    /// Continues after a marker or a backup of all collections. Call [`MarkerChain::advance`] next.
    pub fn resume(server: &Connection, repository: &Repository, last: Manifest) -> MarkerChain {
        let held = Arc::new(HeldCut::hold(server, last.cut.clone()));
        MarkerChain { repository: repository.clone(), last: held, described: last.cut }
    }

    /// Returns the collections that the last cut has omitted.
    pub fn omissions(&self) -> Omissions {
        Omissions::of(&self.described)
    }

    /// Returns the time at which this process has taken or resumed the last cut.
    pub(crate) fn last_cut_at(&self) -> clock::Instant {
        self.last.taken_at
    }

    /// Returns the work that writes a backup of the last cut. The chain can advance meanwhile.
    ///
    /// # Errors
    /// [`Omissions`] if the cut has any. Its backup would have another state of these collections than the
    /// markers continue.
    pub fn backup(&self) -> impl Future<Output = anyhow::Result<BackupSummary>> + Send + use<> {
        let cut = self.last.clone();
        let repository = self.repository.clone();
        async move {
            Omissions::of(&cut.cut).check()?;
            write_backup(&cut, &repository, &CreateOptions::default(), &TransferProgress::default()).await
        }
    }

    /// Takes a cut, and writes a marker for it. Returns its time in milliseconds since 1970, or `None` if the
    /// data does not continue the last cut: in another cluster, after `ctl recover`, or in copies of the data
    /// folders.
    ///
    /// # Errors
    /// If no cut is possible, or the store fails. The next marker then also contains these changes.
    pub async fn advance(&mut self) -> anyhow::Result<Option<u64>> {
        let mut attempts = 0;
        loop {
            let mut next = HeldCut::take(&self.last.server, whole_server(&self.omissions())).await?;
            // A restore selects the marker by its time, so a clock that steps back must not change the order.
            next.cut.time_ms = next.cut.time_ms.max(self.described.time_ms + 1);
            let impatient = next.server.with_timeout_max(NODE_TIMEOUT);
            let nodes = next.nodes();
            let result = tokio::select! {
                biased;
                result = self.write_marker(&next) => result,
                error = impatient.watch_nodes(&nodes, next.cut.id) => Err(error.into()),
            };
            attempts += 1;
            match result {
                Ok(marker) => {
                    self.last = Arc::new(next);
                    self.described = marker.cut;
                    return Ok(Some(self.described.time_ms));
                }
                Err(error) if is_other_history(&error) => {
                    tracing::warn!("the markers cannot continue: {error:#}");
                    return Ok(None);
                }
                Err(error) if is_transient(&error) && attempts < ATTEMPTS_MAX => {
                    tracing::info!("taking a new cut for the marker: {error:#}");
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn write_marker(&self, next: &HeldCut) -> anyhow::Result<Manifest> {
        let bases = bases(&self.described, &next.cut)?;
        let mut manifest = Manifest { parent: bases.cut, ..next.describe(Some(&bases)).await? };
        let pages = uploads(next, &self.repository, &manifest, Some(&bases));
        manifest.sent_bytes = upload(next, &self.repository, pages, None).await?;
        manifest.carry_over(&self.described);
        let name = MarkerName { time_ms: next.cut.time_ms, cut: next.cut.id, parent: bases.cut };
        self.repository.write_manifest(&name.object(), &manifest).await?;
        Ok(manifest)
    }
}

impl Drop for MarkerChain {
    fn drop(&mut self) {
        self.last.hand_over();
    }
}

/// Nodes reject a base that is not in their log as an invalid request.
fn is_other_history(error: &anyhow::Error) -> bool {
    error.downcast_ref::<flotilla_client::Error>().is_some_and(|error| *error.kind() == ErrorKind::FixRequest)
}

/// Returns the states at `last` of the partitions in `next`.
fn bases(last: &v1::ConsistentCut, next: &v1::ConsistentCut) -> anyhow::Result<Bases> {
    if last.cluster != next.cluster {
        return Err(other_history("the last marker belongs to another cluster".to_owned()));
    }
    let by_id: BTreeMap<&str, _> = next.collections.iter().map(|now| (now.id.as_str(), now)).collect();
    let mut states = BTreeMap::new();
    let mut unchanged = BTreeMap::new();
    for before in &last.collections {
        let Some(now) = by_id.get(before.id.as_str()).filter(|now| is_same_collection(before, now)) else {
            continue;
        };
        let owned = owned_keys(&before.schema.clone().unwrap_or_default())?;
        for (partition, owned) in before.partitions.iter().zip(owned).filter(|(p, _)| p.log_index != 0) {
            let v1::CutPartition { id, history, .. } = *partition;
            let Some(present) =
                now.partitions.iter().find(|partition| partition.id == id && partition.log_index != 0)
            else {
                return Err(other_history(format!("partition {id} was replaced with an empty one")));
            };
            if before.schema == now.schema {
                unchanged.extend(unchanged_content(partition, present).map(|content| (id, content)));
            }
            let records = partition.content.as_ref().map_or(0, |content| content.records);
            let v1::HistoryPosition { id: history_id, log_index } = history.unwrap_or_default();
            states.insert(id, base_state_to_wire(&BaseState { history_id, log_index, records, owned })?);
        }
    }
    Ok(Bases { cut: last.id, states, unchanged })
}

fn other_history(reason: String) -> anyhow::Error {
    flotilla_client::Error::new(ErrorKind::FixRequest, reason).into()
}

/// Returns the content of a marker for a partition, if the same node still has the same state.
fn unchanged_content(before: &v1::CutPartition, now: &v1::CutPartition) -> Option<v1::PartitionContent> {
    let content = before.content.as_ref().filter(|content| !content.lacks_digests)?;
    let is_same =
        before.node == now.node && before.log_index == now.log_index && before.history == now.history;
    is_same.then(|| v1::PartitionContent {
        records: content.records,
        digests: content.digests.clone(),
        ..Default::default()
    })
}
