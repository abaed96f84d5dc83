//! Partial results of aggregations, which the router merges.

use std::cmp::Reverse;

use flotilla_meter as meter;
use serde::{Deserialize, Deserializer, Serialize};

use super::{
    Aggregation, AggregationKind, DistinctCounter, DistinctMode, GroupName, Moments, NamedAggregation, Order,
    Quantiles,
};
use crate::EncodeError;
use crate::charged_sort;
use crate::limits::{AGGREGATION_DEPTH_MAX, GROUPS_MAX};

/// Version of the encoding between nodes and routers.
const VERSION: u8 = 5;

/// The partial result of one aggregation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PartialAggregation {
    /// Result of a metric.
    Moments(Moments),
    /// Result of percentiles.
    Quantiles(Quantiles),
    /// Result of a cardinality.
    Distinct(DistinctCounter, DistinctMode),
    /// Result of terms, ranges or histograms.
    Groups(Groups),
}

/// Groups of records.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Groups {
    /// The groups, sorted by name and distinct.
    pub list: Vec<Group>,
    /// Sum of the record counts of the omitted groups, and of texts that are too long for a name.
    pub other_count: u64,
    /// The most records that a group outside the list can have.
    pub count_error_max: u64,
    /// Number of records that belong to no group.
    pub missing_count: u64,
}

/// A group of records.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Group {
    /// Unique among the groups of the aggregation.
    pub name: GroupName,
    /// Number of records.
    pub count: u64,
    /// The most records that it can have in the partitions that have omitted it. Only merges set it.
    #[serde(skip)]
    pub count_error_max: u64,
    /// Results of the nested aggregations, in their order.
    #[serde(deserialize_with = "deserialize_nested")]
    pub nested: Vec<PartialAggregation>,
}

/// A decoded result can have 50 times the size of its encoding, so the meter checks the memory as it grows.
fn deserialize_nested<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<PartialAggregation>, D::Error> {
    let nested: Vec<PartialAggregation> = crate::nesting::deeper(deserializer)?;
    meter::charge(100 + 100 * nested.len());
    Ok(nested)
}

/// The partial result of one request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PartialResult {
    /// Number of records that match the filter.
    pub records: u64,
    /// Results of the aggregations, in their order.
    pub aggregations: Vec<PartialAggregation>,
}

/// The result does not match the request, because another version sent it or it is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the aggregation result of a partition does not match the request")]
pub struct ResultMismatch;

impl PartialAggregation {
    /// Returns an empty result.
    pub fn new(aggregation: &Aggregation) -> PartialAggregation {
        match &aggregation.kind {
            AggregationKind::Metric(_) => PartialAggregation::Moments(Moments::default()),
            AggregationKind::Percentiles(_) => PartialAggregation::Quantiles(Quantiles::default()),
            AggregationKind::Cardinality(mode) => {
                PartialAggregation::Distinct(DistinctCounter::default(), *mode)
            }
            AggregationKind::Terms { .. }
            | AggregationKind::Ranges(_)
            | AggregationKind::Histogram(_)
            | AggregationKind::DateHistogram(_) => PartialAggregation::Groups(Groups::default()),
        }
    }

    /// Adds another partial result of the same aggregation.
    ///
    /// # Errors
    /// The other result belongs to a different aggregation.
    pub fn merge(&mut self, other: PartialAggregation) -> Result<(), ResultMismatch> {
        match (self, other) {
            (PartialAggregation::Moments(mine), PartialAggregation::Moments(theirs)) => mine.merge(&theirs),
            (PartialAggregation::Quantiles(mine), PartialAggregation::Quantiles(theirs)) => {
                mine.merge(&theirs)
            }
            (PartialAggregation::Distinct(mine, mode), PartialAggregation::Distinct(theirs, _)) => {
                mine.merge(&theirs, *mode)
            }
            (PartialAggregation::Groups(mine), PartialAggregation::Groups(theirs)) => mine.merge(theirs)?,
            _ => return Err(ResultMismatch),
        }
        Ok(())
    }

    /// Returns the approximate memory size in bytes.
    pub fn bytes(&self) -> usize {
        size_of::<PartialAggregation>()
            + match self {
                PartialAggregation::Moments(moments) => moments.bytes(),
                PartialAggregation::Quantiles(quantiles) => quantiles.bytes(),
                PartialAggregation::Distinct(distinct, _) => distinct.bytes(),
                PartialAggregation::Groups(groups) => groups.list.iter().map(Group::bytes).sum(),
            }
    }

    fn matches(&self, aggregation: &Aggregation, depth: usize) -> bool {
        match self {
            PartialAggregation::Moments(moments) => {
                matches!(aggregation.kind, AggregationKind::Metric(_)) && moments.is_valid()
            }
            PartialAggregation::Quantiles(quantiles) => {
                matches!(aggregation.kind, AggregationKind::Percentiles(_)) && quantiles.is_valid()
            }
            PartialAggregation::Distinct(distinct, mode) => {
                aggregation.kind == AggregationKind::Cardinality(*mode) && distinct.is_valid(*mode)
            }
            PartialAggregation::Groups(groups) => {
                aggregation.makes_groups()
                    && depth < AGGREGATION_DEPTH_MAX
                    && groups.list.len() <= GROUPS_MAX
                    && groups.list.iter().all(|group| group.has_valid_name(&aggregation.kind))
                    && groups
                        .list
                        .iter()
                        .all(|group| all_match(&group.nested, &aggregation.nested, depth + 1))
            }
        }
    }
}

fn all_match(results: &[PartialAggregation], aggregations: &[NamedAggregation], depth: usize) -> bool {
    meter::charge(10 + 20 * results.len());
    results.len() == aggregations.len()
        && results.iter().zip(aggregations).all(|(result, named)| result.matches(&named.aggregation, depth))
}

fn merge_all(mine: &mut [PartialAggregation], theirs: Vec<PartialAggregation>) -> Result<(), ResultMismatch> {
    meter::charge(20 + 30 * mine.len());
    if mine.len() != theirs.len() {
        return Err(ResultMismatch);
    }
    mine.iter_mut().zip(theirs).try_for_each(|(mine, theirs)| mine.merge(theirs))
}

impl Group {
    fn has_valid_name(&self, kind: &AggregationKind) -> bool {
        match (kind, &self.name) {
            (AggregationKind::DateHistogram(intervals), GroupName::Time(start)) => {
                intervals.is_valid_start(*start)
            }
            _ => true,
        }
    }

    fn bytes(&self) -> usize {
        size_of::<Group>()
            + self.name.bytes()
            + self.nested.iter().map(PartialAggregation::bytes).sum::<usize>()
    }

    /// Returns the group after a merge with results that lack it.
    fn omitted(self, count_max: u64) -> Group {
        Group { count_error_max: self.count_error_max.saturating_add(count_max), ..self }
    }

    fn add(&mut self, other: Group) -> Result<(), ResultMismatch> {
        self.count = self.count.saturating_add(other.count);
        self.count_error_max = self.count_error_max.saturating_add(other.count_error_max);
        merge_all(&mut self.nested, other.nested)
    }
}

impl Groups {
    /// Sorts groups by name, and merges groups with equal names.
    pub fn of(mut list: Vec<Group>) -> Result<Groups, ResultMismatch> {
        charged_sort::stable(&mut list, |a, b| a.name.cmp(&b.name));
        let mut merged: Vec<Group> = Vec::with_capacity(list.len());
        for group in list {
            meter::charge(20);
            match merged.last_mut() {
                Some(last) if last.name == group.name => last.add(group)?,
                _ => merged.push(group),
            }
        }
        Ok(Groups { list: merged, ..Groups::default() })
    }

    fn merge(&mut self, other: Groups) -> Result<(), ResultMismatch> {
        let own_error = self.count_error_max;
        self.other_count = self.other_count.saturating_add(other.other_count);
        self.count_error_max = self.count_error_max.saturating_add(other.count_error_max);
        self.missing_count = self.missing_count.saturating_add(other.missing_count);
        if self.list.is_empty() {
            self.list = other.list;
            return Ok(());
        }
        let mine = std::mem::take(&mut self.list);
        let list_bytes = (mine.len() + other.list.len()) * size_of::<Group>();
        meter::reserve(list_bytes);
        let mut list = Vec::with_capacity(mine.len().max(other.list.len()));
        let mut theirs = other.list.into_iter().peekable();
        for mut group in mine {
            meter::charge(30);
            let earlier = std::iter::from_fn(|| theirs.next_if(|other| other.name < group.name));
            list.extend(earlier.map(|other| other.omitted(own_error)));
            match theirs.next_if(|other| other.name <= group.name) {
                Some(other) => group.add(other)?,
                None => group = group.omitted(other.count_error_max),
            }
            list.push(group);
        }
        list.extend(theirs.map(|other| other.omitted(own_error)));
        self.list = list;
        // The new list has replaced the two old ones.
        meter::release(list_bytes);
        Ok(())
    }

    /// Keeps only the first `keep` groups of a partial result. By count, an omitted group can still be among
    /// the first of the merged result, so [`Groups::count_error_max`] increases. By value, the merged result
    /// stays exact.
    pub fn truncate_partial(&mut self, keep: usize, order: Order) {
        if let Some(largest) = self.truncate(keep, order) {
            self.count_error_max = self.count_error_max.saturating_add(largest);
        }
    }

    /// Returns the first `size` groups in the requested order.
    pub fn into_first(mut self, size: usize, order: Order) -> Groups {
        let _ = self.truncate(size, order);
        if order == Order::Count {
            charged_sort::stable(&mut self.list, |a, b| {
                b.count.cmp(&a.count).then_with(|| a.name.cmp(&b.name))
            });
        }
        self
    }

    /// Removes all but the first `keep` groups. The list stays sorted by name. Returns the largest removed
    /// count if the order is by count.
    fn truncate(&mut self, keep: usize, order: Order) -> Option<u64> {
        if self.list.len() <= keep {
            return None;
        }
        meter::charge(30 * self.list.len());
        let total: u64 = self.list.iter().map(|group| group.count).sum();
        let largest = match order {
            Order::Value => {
                self.list.truncate(keep);
                None
            }
            Order::Count => {
                let list = std::mem::take(&mut self.list);
                let mut order_by_count: Vec<(Reverse<u64>, usize)> =
                    list.iter().enumerate().map(|(index, group)| (Reverse(group.count), index)).collect();
                let largest = order_by_count.select_nth_unstable(keep).1.0.0;
                let mut kept = vec![false; list.len()];
                order_by_count[..keep].iter().for_each(|(_, index)| kept[*index] = true);
                self.list =
                    list.into_iter().zip(kept).filter_map(|(group, kept)| kept.then_some(group)).collect();
                Some(largest)
            }
        };
        let remaining: u64 = self.list.iter().map(|group| group.count).sum();
        self.other_count = self.other_count.saturating_add(total - remaining);
        largest
    }
}

impl PartialResult {
    /// Returns an empty result.
    pub fn new(aggregations: &[NamedAggregation]) -> PartialResult {
        PartialResult {
            records: 0,
            aggregations: aggregations
                .iter()
                .map(|named| PartialAggregation::new(&named.aggregation))
                .collect(),
        }
    }

    /// Adds another partial result of the same request.
    ///
    /// # Errors
    /// The other result belongs to a different request.
    pub fn merge(&mut self, other: PartialResult) -> Result<(), ResultMismatch> {
        self.records = self.records.saturating_add(other.records);
        merge_all(&mut self.aggregations, other.aggregations)
    }

    /// Returns the approximate memory size in bytes.
    pub fn bytes(&self) -> usize {
        self.aggregations.iter().map(PartialAggregation::bytes).sum()
    }

    /// Encodes the result for the router.
    ///
    /// # Errors
    /// The encoding fails, which does not happen in practice.
    pub fn encode(&self) -> Result<Vec<u8>, EncodeError> {
        postcard::serialize_with_flavor(self, vec![VERSION])
    }

    /// Decodes the result of a node for these aggregations.
    ///
    /// # Errors
    /// The data is damaged or belongs to other aggregations.
    pub fn decode(bytes: &[u8], aggregations: &[NamedAggregation]) -> Result<PartialResult, ResultMismatch> {
        let Some((&VERSION, body)) = bytes.split_first() else { return Err(ResultMismatch) };
        let result: PartialResult = postcard::from_bytes(body).map_err(|_| ResultMismatch)?;
        if all_match(&result.aggregations, aggregations, 0) { Ok(result) } else { Err(ResultMismatch) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(name: &str, count: u64) -> Group {
        Group { name: GroupName::Text(name.into()), count, count_error_max: 0, nested: vec![] }
    }

    fn groups(list: &[(&str, u64)]) -> Groups {
        Groups::of(list.iter().map(|(name, count)| group(name, *count)).collect()).unwrap()
    }

    #[test]
    fn groups_with_equal_names_are_merged() {
        let mut sum = Groups { missing_count: 2, ..groups(&[("b", 1), ("a", 2), ("b", 5)]) };
        sum.merge(Groups { missing_count: 3, ..groups(&[("c", 1), ("a", 1)]) }).unwrap();
        assert_eq!(sum, Groups { missing_count: 5, ..groups(&[("a", 3), ("b", 6), ("c", 1)]) });
    }

    #[test]
    fn omitted_groups_are_counted() {
        let mut part = groups(&[("a", 5), ("b", 9), ("c", 5), ("d", 1)]);
        part.truncate_partial(2, Order::Count);
        assert_eq!(part.list, [group("a", 5), group("b", 9)]);
        assert_eq!((part.other_count, part.count_error_max), (6, 5));
        let mut total = part.clone();
        total.merge(part).unwrap();
        let first = total.into_first(1, Order::Count);
        assert_eq!((first.list, first.other_count, first.count_error_max), (vec![group("b", 18)], 22, 10));
        let by_value = groups(&[("a", 5), ("b", 9)]).into_first(1, Order::Value);
        assert_eq!(
            (by_value.list, by_value.other_count, by_value.count_error_max),
            (vec![group("a", 5)], 9, 0)
        );
    }
}
