//! Carries out healing, balancing and the changes of learners after each survey.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use flotilla_meta::catalogue::{Change, scaling};
use flotilla_meta::plan::{PlanInput, balance};
use flotilla_meta::{healing, learners};
use flotilla_model::ids::{NodeId, PartitionId};
use flotilla_proto::api_error::ApiError;

use super::{LeaderState, MetaController};

/// Time constant of the smoothed request rates. A short burst does not move replicas.
const RATE_SMOOTHING: Duration = Duration::from_secs(120);
/// Minimum pause between two plans for each partition, so that their CPU share does not grow with the map.
const BALANCE_PAUSE_PER_PARTITION: Duration = Duration::from_millis(2);

/// The smoothed number of requests per second of each partition.
#[derive(Debug, Default)]
pub(super) struct RequestRates {
    counted_at: Option<Instant>,
    counts: BTreeMap<(PartitionId, NodeId), u64>,
    rates: BTreeMap<PartitionId, f64>,
}

impl RequestRates {
    /// Adds the number of requests of each replica since it was opened. Returns the rates.
    pub fn update(
        &mut self,
        counts: BTreeMap<(PartitionId, NodeId), u64>,
        now: Instant,
    ) -> BTreeMap<PartitionId, f64> {
        let seconds = self.counted_at.replace(now).map_or(0.0, |at| (now - at).as_secs_f64());
        let mut added: BTreeMap<PartitionId, u64> = BTreeMap::new();
        for (replica, count) in &counts {
            let before = self.counts.get(replica).unwrap_or(count);
            *added.entry(replica.0).or_default() += count.saturating_sub(*before);
        }
        self.counts = counts;
        if seconds > 0.0 {
            let share = (seconds / RATE_SMOOTHING.as_secs_f64()).min(1.0);
            let smoothed = added.into_iter().map(|(id, added)| {
                (id, self.rates.get(&id).unwrap_or(&0.0) * (1.0 - share) + added as f64 / seconds * share)
            });
            self.rates = smoothed.collect();
        }
        self.rates.clone()
    }
}

impl MetaController {
    /// Moves the replicas away from failed and leaving nodes, and removes the nodes that have stopped for
    /// good.
    pub(super) async fn heal(&self, state: &mut LeaderState, input: &PlanInput) -> Result<(), ApiError> {
        // `last_heard` is older than the survey, which can have waited seconds for a node that has just
        // failed.
        let group = self.node.meta.group();
        let silent = state.last_heard.iter().filter(|(node, _)| !group.is_responsive(**node));
        let silence = silent.map(|(node, at)| (*node, at.elapsed())).collect();
        let has_operator = self.node.meta.report().operator_request().is_some();
        let plan =
            healing::plan(&self.node.meta.map(), &silence, self.options.healing.heal_after, has_operator);
        for node in plan.evacuate.difference(&state.evacuated) {
            tracing::warn!(node = node.0, "a node is silent: rebuilding its replicas on other nodes");
        }
        state.evacuated = plan.evacuate;
        let stuck = self.mover.queue_evacuations(&state.evacuated, input).await?;
        self.node.meta.report().healing_note = if plan.note.is_empty() { stuck } else { plan.note };
        for node in plan.remove {
            self.node.meta.change(Change::RemoveNode { node }).await?;
            tracing::info!(node = node.0, "removed a node that has stopped");
        }
        Ok(())
    }

    /// Adds and drops the replicas that only serve reads. Adds the nodes with a short silence to `input`.
    pub(super) async fn adjust_learners(
        &self,
        state: &LeaderState,
        input: &mut PlanInput,
        failed: &[(PartitionId, NodeId, String)],
    ) -> Result<(), ApiError> {
        let meta = &self.node.meta;
        let map = meta.map();
        if meta.read_catalogue(|catalogue| catalogue.moves.is_paused) {
            return Ok(());
        }
        // A restart must not cost a node its copies.
        let recent = state.last_heard.iter().filter(|(_, at)| at.elapsed() < self.lost_after());
        input.alive.extend(recent.map(|(node, _)| *node));
        let failed = failed.iter().map(|(partition, node, _)| (*partition, *node)).collect();
        let moves: Vec<_> = meta
            .read_catalogue(|catalogue| catalogue.moves.open().map(|open| open.planned.clone()).collect());
        for change in learners::plan(&map, input, &state.demand, &failed, &moves) {
            tracing::info!(?change, "adjusting the replicas for reads");
            meta.change(change).await?;
        }
        Ok(())
    }

    /// Evens out the replicas, and then the leaders, while the cluster has no other work and no failed node.
    pub(super) async fn balance(&self, state: &mut LeaderState, input: &PlanInput) -> Result<(), ApiError> {
        let Some(balance_after) = self.options.healing.balance_after else { return Ok(()) };
        let map = self.node.meta.map();
        let nodes: BTreeSet<NodeId> = input.available_nodes(&map).into_iter().map(|node| node.id).collect();
        if nodes != state.available {
            state.available = nodes;
            state.available_since = clock::now();
        }
        let pause = BALANCE_PAUSE_PER_PARTITION * map.collections.partition_count() as u32;
        let mut others = map.nodes.iter().filter(|node| !state.available.contains(&node.id));
        if state.available.len() < 2
            || state.available_since.elapsed() < balance_after.max(pause)
            || self
                .node
                .meta
                .read_catalogue(|catalogue| catalogue.moves.is_paused || catalogue.moves.has_open())
            || others.any(|node| scaling::voting_replicas(&map, node.id) > 0)
        {
            return Ok(());
        }
        if balance::is_unbalanced(&map, input) && self.mover.queue_balancing(input).await? {
            return Ok(());
        }
        // The next plan waits again, because planning costs time in a large cluster.
        state.available_since = clock::now();
        let leaders = balance::preferred_leaders(&map, input);
        if !leaders.is_empty() {
            let partitions = leaders.len();
            self.node.meta.change(Change::SetPreferredLeaders(leaders)).await?;
            tracing::info!(partitions, "moving leaders to even out the nodes");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_approaches_the_requests_of_all_replicas() {
        let mut rates = RequestRates::default();
        let start = clock::now();
        let mut rate_at = |second: u64, count: u64| {
            let counts = [1, 2].map(|node| ((PartitionId(1), NodeId(node)), count)).into();
            rates
                .update(counts, start + Duration::from_secs(second))
                .get(&PartitionId(1))
                .copied()
                .unwrap_or(0.0)
        };
        assert_eq!(rate_at(0, 1_000_000), 0.0, "the first count has no duration");
        let last = (1..=600).map(|second| rate_at(second, 1_000_000 + second * 50)).fold(0.0, f64::max);
        assert!((99.0..=100.0).contains(&last), "{last}");
        assert!(rate_at(601, 0) < last, "the replicas have restarted");
    }
}
