//! The last step of a query with groups.
//!
//! **By the nodes**, if the last stage is a node search. Each partition returns its nearest groups, as many
//! as the request wants. These lists contain the nearest groups of the whole collection: a group that
//! precedes another one in the partition of its best hit precedes it everywhere. The other hits of a winning
//! group may be in partitions that did not return the group. So the router calls each partition that may have
//! more groups a second time, for the winning groups that it did not return.
//!
//! **By the router** otherwise. It reads the field of the stage's hits in their order, until the groups are
//! full. In an order by fields, it then reads only the records of the groups that are not full.
//!
//! **Pages.** An approximate search for more groups can order the first ones differently. So the pages are
//! parts of one ranking of groups, which grows like the [ranking of hits](super::ranking).

use std::collections::{BTreeMap, BTreeSet};

use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::filter::Filter;
use flotilla_model::group::GroupKey;
use flotilla_model::limits::{BATCH_MAX, LIMIT_MAX};
use flotilla_model::query::{Candidate, Grouping, Operation, ScanOrder, Source, Stage};
use flotilla_model::record::Value;
use flotilla_model::schema::FieldType;
use flotilla_port::schedule;
use flotilla_proto::convert::{value_from_wire, value_to_wire};
use flotilla_proto::{shard, v1};

use super::examples::estimated_candidates;
use super::execution::Execution;
use super::node_search::{NodeSearch, call_partitions, partition_hits};
use super::page::is_approximate;
use super::ranking::next_count;
use super::records::{decode, read_hits};
use super::scan;
use super::stage::{self, is_node_search};
use super::views::{Interruption, invalid_response};
use crate::nodes::merge::{self, Group};
use crate::nodes::task::MemoryGrowth;

/// The best hits with the same value.
pub(super) struct HitGroup {
    pub(super) value: v1::Value,
    pub(super) hits: Vec<Candidate>,
}

/// Returns the requested page of the groups of the last stage.
pub(super) async fn find(
    execution: &mut Execution<'_>,
    grouping: &Grouping,
) -> Result<Vec<HitGroup>, Interruption> {
    let root = &execution.query.root;
    let end = grouping.offset + root.limit;
    let mut count = if has_stable_order(root) { end } else { root.limit };
    let mut ranking = Vec::new();
    let mut keys = BTreeSet::new();
    loop {
        let groups = best_groups(execution, grouping, count).await?;
        let is_complete = groups.len() < count;
        for group in groups {
            let key = group_key(grouping, &group.value).map_err(invalid_response)?;
            if ranking.len() < count && keys.insert(key) {
                ranking.push(group);
            }
        }
        if is_complete || count >= end {
            break;
        }
        count = next_count(count).min(LIMIT_MAX as usize / grouping.size);
    }
    Ok(ranking.into_iter().take(end).skip(grouping.offset).collect())
}

/// Whether a search for more groups begins with the groups of a search for fewer.
fn has_stable_order(root: &Stage) -> bool {
    root.operation.ranks_all_inputs()
        || order_of(root).is_some()
        || root.source().is_some_and(|source| is_node_search(source) && !is_approximate(source))
}

/// Returns the order of a stage that sorts all its matches.
fn order_of(stage: &Stage) -> Option<&ScanOrder> {
    match &stage.operation {
        Operation::Sort(order) | Operation::Source(Source::Scan(order)) if stage.threshold.is_none() => {
            Some(order)
        }
        _ => None,
    }
}

async fn best_groups(
    execution: &mut Execution<'_>,
    grouping: &Grouping,
    group_count: usize,
) -> Result<Vec<HitGroup>, Interruption> {
    let root = &execution.query.root;
    let timer = execution.begin_stage("group");
    let mut groups = None;
    if root.source().is_some_and(is_node_search) {
        groups = Some(group_in_nodes(execution, root, grouping, group_count).await?);
    } else if let Some(order) = order_of(root) {
        groups = Some(group_in_order(execution, order, grouping, group_count).await?);
    }
    let groups = match groups.filter(|groups| groups.iter().all(|group| is_allowed(grouping, &group.value))) {
        Some(groups) => groups,
        None => group_in_router(execution, root, grouping, group_count).await?,
    };
    execution.end_stage(timer, groups.len());
    Ok(groups)
}

fn is_allowed(grouping: &Grouping, value: &v1::Value) -> bool {
    value_from_wire("groups.value", value.clone()).is_ok_and(|value| grouping.allows(&value))
}

async fn group_in_nodes<'a>(
    execution: &mut Execution<'a>,
    root: &'a Stage,
    grouping: &Grouping,
    group_count: usize,
) -> Result<Vec<HitGroup>, Interruption> {
    let timer = execution.begin_stage(root.kind());
    let scope = stage::scope_of(execution, root).await?;
    let mut search = stage::prepare(execution, root, scope, group_count).await?;
    search.query_mut().group_by.clone_from(&grouping.field);
    search.query_mut().group_size = grouping.size as u32;
    let mut requests = execution.views.for_each_partition(&search);
    requests.retain(|(partition, _)| search.scope.includes(*partition));
    let mut lists = search_groups(execution, &requests, grouping).await?;
    let winners = merge::groups(
        lists
            .iter()
            .inspect(|list| meter::charge(100 * list.groups.len()))
            .map(|list| list.groups.clone())
            .collect(),
        group_count,
        grouping.size,
    );
    let growth = MemoryGrowth::start();
    let mut second_searches = Vec::new();
    for list in lists.iter().filter(|list| list.groups.len() >= group_count) {
        meter::charge(200 * winners.len());
        let returned: BTreeSet<&GroupKey> = list.groups.iter().map(|group| &group.key).collect();
        let others = winners.iter().filter(|winner| !returned.contains(&winner.key));
        let mut second_search = search.clone();
        second_search.groups = others.map(|winner| winner.value.clone()).collect();
        if !second_search.groups.is_empty() {
            second_searches.push((list.partition, second_search));
        }
    }
    let _memory = growth.reserve()?;
    let requests: Vec<_> = second_searches.iter().map(|(partition, search)| (*partition, search)).collect();
    let _first_lists = std::mem::take(&mut execution.views.memory);
    lists.extend(search_groups(execution, &requests, grouping).await?);
    // The first response of a partition alone would be incomplete.
    lists.retain(|list| execution.views.is_available(list.partition));
    let groups =
        merge::groups(lists.into_iter().map(|list| list.groups).collect(), group_count, grouping.size);
    execution.end_stage(timer, groups.iter().map(|group| group.hits.len()).sum());
    Ok(groups
        .into_iter()
        .map(|group| HitGroup { value: group.value, hits: search.candidates(group.hits) })
        .collect())
}

/// The groups in one response of a partition.
struct PartitionGroups {
    partition: usize,
    groups: Vec<Group>,
}

async fn search_groups(
    execution: &mut Execution<'_>,
    requests: &[(usize, &NodeSearch)],
    grouping: &Grouping,
) -> Result<Vec<PartitionGroups>, Interruption> {
    let mut lists = Vec::with_capacity(requests.len());
    for (partition, response) in call_partitions(execution, requests).await? {
        let mut groups = Vec::with_capacity(response.groups.len());
        for shard::PartialGroup { value, hits } in response.groups {
            let value = value.unwrap_or_default();
            let key = group_key(grouping, &value).map_err(invalid_response)?;
            groups.push(Group { key, value, hits: partition_hits(partition, hits)? });
        }
        lists.push(PartitionGroups { partition, groups });
    }
    Ok(lists)
}

fn group_key(grouping: &Grouping, value: &v1::Value) -> Result<GroupKey, Violation> {
    let key = grouping.by.key(&value_from_wire("groups.value", value.clone())?);
    key.ok_or_else(|| Violation::new("groups.value", "is not a valid group value"))
}

async fn group_in_order(
    execution: &mut Execution<'_>,
    order: &ScanOrder,
    grouping: &Grouping,
    group_count: usize,
) -> Result<Vec<HitGroup>, Interruption> {
    let root = &execution.query.root;
    let timer = execution.begin_stage(root.kind());
    let mut scope = stage::matching_scope(execution, root).await?;
    let is_datetime =
        execution.views.context.placement.spec.fields.get(&grouping.field) == Some(&FieldType::Datetime);
    let mut collector = GroupCollector::new(group_count, grouping.size);
    let mut count = (2 * group_count * grouping.size).min(BATCH_MAX);
    let mut position = None;
    loop {
        let hits = scan::next_records(execution, order, &scope, count, &mut position).await?;
        collector.read(execution, grouping, &hits).await?;
        if hits.len() < count || collector.is_complete() {
            execution.end_stage(timer, collector.groups.iter().map(|group| group.hits.len()).sum());
            return Ok(collector.groups);
        }
        let values = |is_full: bool| {
            let groups =
                collector.groups.iter().filter(|group| (group.hits.len() == grouping.size) == is_full);
            groups.filter_map(|group| value_from_wire("", group.value.clone()).ok()).collect()
        };
        let wanted = match collector.groups.len() == group_count {
            true => Filter::In(grouping.field.clone(), values(false)),
            // In a filter, a date covers the other times of its day.
            false => {
                Filter::Except(grouping.field.clone(), if is_datetime { Vec::new() } else { values(true) })
            }
        };
        scope.filters.splice(1.., [wanted.into()]);
        count = next_count(count).min(BATCH_MAX);
    }
}

async fn group_in_router<'a>(
    execution: &mut Execution<'a>,
    root: &'a Stage,
    grouping: &Grouping,
    group_count: usize,
) -> Result<Vec<HitGroup>, Interruption> {
    let result_hits = group_count * grouping.size;
    let (mut count, can_grow) = match &root.operation {
        Operation::Fuse(fusion) if fusion.can_grow => (result_hits.max(root.inputs[0].limit), true),
        operation if operation.ranks_all_inputs() => (usize::MAX, false),
        Operation::Source(_) | Operation::Rescore(..) => (estimated_candidates(result_hits), false),
        // A selection, such as that of diverse hits, does not rank the others.
        _ => (result_hits, false),
    };
    let mut collector = GroupCollector::new(group_count, grouping.size);
    let mut collected = 0;
    loop {
        let hits = match &root.operation {
            // The candidates are those of a query without groups. More of them would change the best hits.
            Operation::Source(source @ Source::Examples(..)) if !is_node_search(source) => {
                let timer = execution.begin_stage(root.kind());
                let mut hits =
                    stage::run_source(execution, root, source, stage::filtered_scope(root), result_hits)
                        .await?;
                hits.retain(|hit| root.accepts(hit.score));
                hits.truncate(count);
                execution.end_stage(timer, hits.len());
                hits
            }
            // The hits of a fusion begin with those of each shorter run.
            _ => stage::run(execution, root, count).await?,
        };
        collector.read(execution, grouping, hits.get(collected..).unwrap_or_default()).await?;
        let lacks_groups = hits.len() >= count && collector.groups.len() < group_count;
        if !(lacks_groups && can_grow && count < LIMIT_MAX as usize) {
            let has_more_hits = hits.len() >= count && !matches!(root.operation, Operation::Diversify(_));
            execution.response.groups_truncated = has_more_hits && !collector.is_complete();
            return Ok(collector.groups);
        }
        collected = hits.len();
        count = next_count(count);
    }
}

/// Forms groups of hits that are added in descending order.
struct GroupCollector {
    groups: Vec<HitGroup>,
    positions: BTreeMap<GroupKey, usize>,
    /// Maximum number of groups.
    count: usize,
    /// Maximum number of hits in a group.
    size: usize,
}

impl GroupCollector {
    fn new(count: usize, size: usize) -> GroupCollector {
        GroupCollector { groups: Vec::new(), positions: BTreeMap::new(), count, size }
    }

    /// Reads the values of the hits and adds them, until the groups are complete.
    async fn read(
        &mut self,
        execution: &mut Execution<'_>,
        grouping: &Grouping,
        mut hits: &[Candidate],
    ) -> Result<(), Interruption> {
        let fields = vec![grouping.field.clone()];
        let parts = shard::GetRequest { with_payload: true, fields, ..Default::default() };
        let mut chunk_len = (2 * self.count * self.size).min(BATCH_MAX);
        while !hits.is_empty() && !self.is_complete() {
            let chunk: Vec<&Candidate> = hits.iter().take(chunk_len).collect();
            hits = &hits[chunk.len()..];
            let records = read_hits(execution, &parts, &chunk).await?;
            for hit in chunk {
                let Some(record) = records.get(&hit.key) else { continue };
                schedule::prepare(20 * record.len()).await;
                let mut values = grouping.by.groups(&decode(record)?.payload);
                values.retain(|_, value| grouping.allows(value));
                self.add(hit, values);
            }
            chunk_len = BATCH_MAX;
        }
        Ok(())
    }

    /// Adds a hit to all of its groups.
    fn add(&mut self, hit: &Candidate, values: BTreeMap<GroupKey, Value>) {
        for (key, value) in values {
            meter::charge(50);
            match self.positions.get(&key).map(|position| &mut self.groups[*position].hits) {
                Some(hits) if hits.len() < self.size => hits.push(hit.clone()),
                None if self.positions.len() < self.count => {
                    self.positions.insert(key, self.groups.len());
                    self.groups.push(HitGroup { value: value_to_wire(&value), hits: vec![hit.clone()] });
                }
                _ => {}
            }
        }
    }

    fn is_complete(&self) -> bool {
        self.groups.len() == self.count && self.groups.iter().all(|group| group.hits.len() == self.size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn best_hits_determine_the_groups() {
        let mut collector = GroupCollector::new(2, 2);
        for (key, values) in
            [(1, &["a"][..]), (2, &["b", "a"]), (3, &["c"]), (4, &["a"]), (5, &[]), (6, &["b"])]
        {
            assert!(!collector.is_complete());
            let hit = Candidate { key: key.into(), score: 1.0, version: key, partition: 0 };
            let values =
                values.iter().map(|value| (GroupKey::Text((*value).to_owned()), Value::from(*value)));
            collector.add(&hit, values.collect());
        }
        assert!(collector.is_complete());
        let versions =
            collector.groups.iter().map(|group| group.hits.iter().map(|hit| hit.version).collect());
        assert_eq!(versions.collect::<Vec<Vec<u64>>>(), [[1, 2], [2, 6]]);
    }
}
