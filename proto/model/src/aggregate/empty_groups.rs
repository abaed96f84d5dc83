//! Groups without records: between the first and the last group of a histogram, and ranges.

use flotilla_meter as meter;
use smart_default::SmartDefault;

use super::{Aggregation, AggregationKind, Group, GroupName, Groups, PartialAggregation};
use crate::Violation;
use crate::limits::EMPTY_GROUPS_MAX;

/// The number of empty groups that can still be added to a response.
#[derive(SmartDefault)]
pub struct EmptyGroupBudget(#[default(EMPTY_GROUPS_MAX)] usize);

impl Aggregation {
    fn empty_group(&self, name: GroupName, budget: &mut EmptyGroupBudget) -> Result<Group, Violation> {
        budget.0 = budget.0.checked_sub(1).ok_or_else(|| self.too_many_empty_groups())?;
        meter::reserve(size_of::<Group>() + self.nested.len() * size_of::<PartialAggregation>());
        let nested = self.nested.iter().map(|named| PartialAggregation::new(&named.aggregation)).collect();
        Ok(Group { name, count: 0, count_error_max: 0, nested })
    }

    /// Inserts the empty ranges and, if the request asks for them, the empty groups of a histogram between
    /// the given ones.
    ///
    /// # Errors
    /// The response would contain too many empty groups.
    pub fn insert_empty_groups(
        &self,
        groups: Groups,
        budget: &mut EmptyGroupBudget,
    ) -> Result<Groups, Violation> {
        if let AggregationKind::Ranges(ranges) = &self.kind {
            let mut found = groups.list.into_iter().peekable();
            let mut list = Vec::with_capacity(ranges.len());
            for name in (0..ranges.len()).map(|index| GroupName::Index(index as i64)) {
                list.push(match found.next_if(|group| group.name == name) {
                    Some(group) => group,
                    None => self.empty_group(name, budget)?,
                });
            }
            return Ok(Groups { list, ..groups });
        }
        if !self.with_empty {
            return Ok(groups);
        }
        let mut list: Vec<Group> = Vec::with_capacity(groups.list.len());
        for group in groups.list {
            let mut next = list.last().and_then(|last| self.next_group(&last.name));
            while let Some(name) = next.filter(|name| *name < group.name) {
                next = self.next_group(&name);
                list.push(self.empty_group(name, budget)?);
            }
            list.push(group);
        }
        Ok(Groups { list, ..groups })
    }

    fn next_group(&self, name: &GroupName) -> Option<GroupName> {
        match (&self.kind, name) {
            (AggregationKind::Histogram(_), GroupName::Whole(index)) => {
                index.checked_add(1).map(GroupName::Whole)
            }
            (AggregationKind::DateHistogram(intervals), GroupName::Time(start)) => {
                intervals.next_start(*start).map(GroupName::Time)
            }
            _ => None,
        }
    }

    fn too_many_empty_groups(&self) -> Violation {
        let field = self.field.as_ref().map_or("", |field| &field.name);
        let description = format!(
            "the response has more than {EMPTY_GROUPS_MAX} empty groups, the limit; the last one is of `{field}`: use a \
             larger interval, fewer ranges, or a filter"
        );
        Violation::new("aggregations.with_empty", description)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::aggregate::{DateIntervals, NumberIntervals, Unit, ValueRange, Zone};

    fn fill(kind: AggregationKind, names: &[GroupName]) -> Result<Vec<(GroupName, u64)>, Violation> {
        let aggregation = Aggregation {
            field: None,
            kind,
            with_empty: true,
            order_by: None,
            having: Vec::new(),
            nested: Vec::new(),
        };
        let group =
            |name: &GroupName| Group { name: name.clone(), count: 1, count_error_max: 0, nested: Vec::new() };
        let groups = Groups::of(names.iter().map(group).collect()).unwrap();
        let groups = aggregation.insert_empty_groups(groups, &mut EmptyGroupBudget::default())?;
        Ok(groups.list.into_iter().map(|group| (group.name, group.count)).collect())
    }

    #[test]
    fn only_inner_gaps_are_filled() {
        let kind = || AggregationKind::Histogram(NumberIntervals::new(1.0, 0.0));
        let index = |index, count| (GroupName::Whole(index), count);
        let found = fill(kind(), &[GroupName::Whole(-1), GroupName::Whole(2)]).unwrap();
        assert_eq!(found, [index(-1, 1), index(0, 0), index(1, 0), index(2, 1)]);
        assert!(fill(kind(), &[]).unwrap().is_empty());
        let ends = [i128::from(i64::MIN), i128::from(u64::MAX)].map(GroupName::Whole);
        assert!(fill(kind(), &ends).unwrap_err().to_string().contains("100000"));
        assert_eq!(fill(kind(), &ends[1..]).unwrap(), [index(u64::MAX.into(), 1)]);
    }

    #[test]
    fn empty_ranges_use_up_the_budget() {
        let range = ValueRange { name: String::new(), from: None, to: None };
        let aggregation = Aggregation {
            field: None,
            kind: AggregationKind::Ranges(vec![range; 3]),
            with_empty: false,
            order_by: None,
            having: Vec::new(),
            nested: Vec::new(),
        };
        let mut budget = EmptyGroupBudget(5);
        assert_eq!(aggregation.insert_empty_groups(Groups::default(), &mut budget).unwrap().list.len(), 3);
        assert!(aggregation.insert_empty_groups(Groups::default(), &mut budget).is_err());
    }

    #[test]
    fn empty_months_follow_the_calendar() {
        let intervals = DateIntervals { step: Ok(Unit::Month), zone: Zone::Fixed(0) };
        let day = 86_400_000_000;
        let starts = [-31, 0, 31, 59].map(|n| n * day);
        let found = fill(
            AggregationKind::DateHistogram(intervals),
            &[GroupName::Time(starts[0]), GroupName::Time(starts[3])],
        );
        let counts = [1, 0, 0, 1];
        let expected: Vec<_> = starts.into_iter().map(GroupName::Time).zip(counts).collect();
        assert_eq!(found.unwrap(), expected);
    }
}
