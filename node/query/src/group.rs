//! Grouped search: returns the nearest groups of one partition, each with its nearest records.
//!
//! Groups are sorted by their best hits, ties in order of group. A normal search returns rows without regard
//! to groups, so a grouped search needs several rounds, in three stages:
//!
//! 1. **Open**: search the nearest rows of any group. Often, this already returns all requested groups,
//!    complete.
//! 2. **Find**: while groups are missing, search the nearest rows outside the groups found so far. Each round
//!    finds at least one new group.
//! 3. **Fill**: while groups are incomplete, search the nearest rows within these groups. Each round
//!    completes at least one.
//!
//! **Invariants.**
//! * A round returns the nearest rows of each group without gaps. So the hits of a group are always taken
//!   from a single round.
//! * A round that returns fewer rows than its limit has returned all rows.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_meter as meter;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::group::{GroupBy, GroupKey};
use flotilla_model::record::Value;
use flotilla_model::schema::CollectionSpec;
use flotilla_storage::{Fault, SegmentView};

use super::{PartialHit, PartitionSearch, PlanReport, RoundFilter, SearchResult, SearchRound, run_round};

/// Minimum and maximum number of rows per round. The maximum is at least the highest permitted product of
/// groups and group size.
const ROWS_PER_ROUND: (usize, usize) = (64, 10_000);
/// Maximum number of rounds in the first stage. Later rounds add a condition on the field, and evaluating it
/// takes time.
const OPEN_ROUNDS_MAX: u64 = 2;
/// Factor by which the number of rows grows from round to round.
const GROWTH: usize = 4;

/// Parameters of a grouped search. The maximum number of groups is the limit of the search.
#[derive(Clone, Debug, PartialEq)]
pub struct Grouping {
    /// The field whose values define the groups.
    pub by: GroupBy,
    /// Maximum number of hits per group.
    pub size: usize,
    /// Return only these groups.
    pub only: Option<BTreeSet<GroupKey>>,
}

/// A group in the result.
#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    /// The key that identifies the group.
    pub key: GroupKey,
    /// The field value of the group, as stored in its best hit.
    pub value: Value,
    /// The hits, nearest first, ties in order of key.
    pub hits: Vec<PartialHit>,
}

/// The purpose of the next round.
enum Stage {
    Open,
    Find,
    /// Contains the requested groups that are incomplete.
    Fill(BTreeSet<GroupKey>),
    Done,
}

/// Returns the nearest groups of the view.
pub(super) fn search_groups(
    segments: &[&dyn SegmentView],
    spec: &CollectionSpec,
    search: &PartitionSearch,
    grouping: &Grouping,
) -> Result<SearchResult, Fault> {
    let mut collector = GroupCollector { grouping, wanted: search.limit, groups: BTreeMap::new() };
    let mut stage = grouping.only.clone().map_or(Stage::Open, Stage::Fill);
    let mut plan = PlanReport::default();
    let mut limit = search.limit.saturating_mul(grouping.size).clamp(ROWS_PER_ROUND.0, ROWS_PER_ROUND.1);
    let search_filter = search.filter.as_ref().map(|filter| RoundFilter::new(filter, segments.len()));
    while !matches!(stage, Stage::Done) {
        meter::charge(200 * collector.groups.len());
        let stage_filter = collector.next_filter(&stage, search.filter.as_ref());
        let stage_filter = stage_filter.as_ref().map(|filter| RoundFilter::new(filter, segments.len()));
        let filter = stage_filter.as_ref().or(search_filter.as_ref());
        let round = SearchRound { limit, ..SearchRound::new(search, filter) };
        let SearchResult { hits: rows, plan: report, .. } = run_round(segments, spec, round)?;
        let is_exhausted = rows.len() < limit;
        plan.add(&report);
        collector.add_round(&stage, rows, segments)?;
        stage = collector.next(stage, is_exhausted, plan.rounds);
        limit = limit.saturating_mul(GROWTH).min(ROWS_PER_ROUND.1);
    }
    Ok(SearchResult { groups: collector.finish(), plan, ..SearchResult::default() })
}

/// The groups found so far.
struct GroupCollector<'a> {
    grouping: &'a Grouping,
    wanted: usize,
    /// Contains at most `wanted` groups with at most `grouping.size` hits each.
    groups: BTreeMap<GroupKey, (Value, Vec<PartialHit>)>,
}

impl GroupCollector<'_> {
    /// Returns the filter for the next round, or `None` if it needs only the filter of the search.
    fn next_filter(&self, stage: &Stage, filter: Option<&CompiledFilter>) -> Option<CompiledFilter> {
        let by = &self.grouping.by;
        let condition = match stage {
            Stage::Open | Stage::Done => return None,
            Stage::Find => by.outside_groups(self.groups.keys().cloned().collect()),
            Stage::Fill(wanted) => by.in_groups(wanted.iter()),
        };
        Some(CompiledFilter::All(filter.cloned().into_iter().chain([condition]).collect()))
    }

    /// Adds the groups in the rows of a round, if the stage of the round searches for them.
    fn add_round(
        &mut self,
        stage: &Stage,
        hits: Vec<PartialHit>,
        segments: &[&dyn SegmentView],
    ) -> Result<(), Fault> {
        let capacity = match stage {
            Stage::Open | Stage::Fill(_) => self.wanted,
            Stage::Find | Stage::Done => self.wanted.saturating_sub(self.groups.len()),
        };
        let mut round: BTreeMap<GroupKey, (Value, Vec<PartialHit>)> = BTreeMap::new();
        for hit in hits {
            for (key, value) in self.grouping.by.groups(&segments[hit.segment].payload(hit.row)?) {
                meter::charge(100);
                if let Some((_, hits)) = round.get_mut(&key) {
                    if hits.len() < self.grouping.size {
                        hits.push(hit.clone());
                    }
                } else if round.len() < capacity && self.is_wanted(stage, &key) {
                    round.insert(key, (value, vec![hit.clone()]));
                }
            }
        }
        if matches!(stage, Stage::Open) {
            self.groups.clear();
        }
        self.groups.append(&mut round);
        Ok(())
    }

    /// Whether a round in this stage collects the hits of the group.
    fn is_wanted(&self, stage: &Stage, key: &GroupKey) -> bool {
        match stage {
            Stage::Open => true,
            Stage::Find => !self.groups.contains_key(key),
            Stage::Fill(wanted) => wanted.contains(key),
            Stage::Done => false,
        }
    }

    /// Returns the next stage. `is_exhausted` means that the round returned all rows, so that its stage is
    /// complete.
    fn next(&self, stage: Stage, is_exhausted: bool, rounds: u64) -> Stage {
        let has_all = self.groups.len() >= self.wanted;
        let rest: BTreeSet<GroupKey> = match &stage {
            Stage::Fill(wanted) => wanted.iter().filter(|key| !self.is_full(key)).cloned().collect(),
            _ => self.groups.keys().filter(|key| !self.is_full(key)).cloned().collect(),
        };
        match stage {
            Stage::Open | Stage::Fill(_) if is_exhausted => Stage::Done,
            Stage::Open if !(has_all && rest.is_empty()) && rounds < OPEN_ROUNDS_MAX => Stage::Open,
            Stage::Open | Stage::Find if !has_all && !is_exhausted => Stage::Find,
            _ if rest.is_empty() => Stage::Done,
            _ => Stage::Fill(rest),
        }
    }

    fn is_full(&self, key: &GroupKey) -> bool {
        self.groups.get(key).is_some_and(|(_, hits)| hits.len() >= self.grouping.size)
    }

    fn finish(self) -> Vec<Group> {
        let groups = self.groups.into_iter().map(|(key, (value, hits))| Group { key, value, hits });
        let mut groups: Vec<Group> = groups.collect();
        groups.sort_by(|a, b| a.hits.first().cmp(&b.hits.first()));
        groups
    }
}
