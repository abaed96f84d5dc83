//! Converts the intermediate results of collectors to results that can be merged with those of other
//! segments.

use flotilla_index::metered;
use flotilla_meter as meter;
use flotilla_model::aggregate::{
    Datum, DistinctCounter, DistinctMode, Group, GroupName, Groups, PartialAggregation,
};
use flotilla_model::limits::GROUP_BYTES_MAX;
use flotilla_storage::Fault;

use super::collect::{Accumulators, Collector, GroupTable, GroupValue};
use super::field_reader::{FieldReader, FieldReaders};
use super::{AggregateError, reserve};

impl Collector<'_> {
    /// Returns the results, one for each parent group.
    pub(super) fn into_partials(
        self,
        readers: &FieldReaders<'_>,
        parent_count: usize,
        reserved_bytes: &mut usize,
    ) -> Result<Vec<PartialAggregation>, AggregateError> {
        let reader = self.field.and_then(|field| readers.field(field));
        let mut partials: Vec<PartialAggregation> = match self.accumulators {
            Accumulators::Moments(all) => metered::each(20, all).map(PartialAggregation::Moments).collect(),
            Accumulators::Quantiles(all) => {
                metered::each(20, all).map(PartialAggregation::Quantiles).collect()
            }
            Accumulators::Distinct { mut counters, terms, mode } => {
                if let Some(reader) = reader {
                    let mut terms: Vec<(u32, u64)> = terms.into_iter().collect();
                    metered::sort(&mut terms);
                    for run in terms.chunk_by(|a, b| a.0 == b.0) {
                        hash(reader, run, &mut counters, mode)?;
                    }
                }
                metered::each(20, counters)
                    .map(|counter| PartialAggregation::Distinct(counter, mode))
                    .collect()
            }
            Accumulators::Groups(groups) => {
                let group_count = groups.list.len();
                let nested_count = self.nested.len();
                reserve(
                    group_count * (size_of::<Group>() + nested_count * size_of::<PartialAggregation>()),
                    reserved_bytes,
                );
                let names = names(&groups, reader)?;
                let mut nested_results: Vec<Vec<PartialAggregation>> =
                    metered::each(30, 0..group_count).map(|_| Vec::with_capacity(nested_count)).collect();
                for nested in self.nested {
                    let partials = nested.into_partials(readers, group_count, reserved_bytes)?;
                    nested_results
                        .iter_mut()
                        .zip(metered::each(20, partials))
                        .for_each(|(results, partial)| results.push(partial));
                }
                by_group(groups, names, nested_results, parent_count)?
            }
        };
        // Parent groups without rows have empty results.
        while partials.len() < parent_count {
            partials.push(PartialAggregation::new(&self.named.aggregation));
        }
        Ok(partials)
    }
}

/// Adds the texts of one group, given by their numbers, to its distinct values.
fn hash(
    reader: &FieldReader<'_>,
    terms: &[(u32, u64)],
    counters: &mut [DistinctCounter],
    mode: DistinctMode,
) -> Result<(), Fault> {
    let Some(counter) = terms.first().and_then(|(group, _)| counters.get_mut(*group as usize)) else {
        return Ok(());
    };
    let numbers: Vec<u64> = terms.iter().map(|(_, number)| *number).collect();
    reader.for_each_text(&numbers, |text| {
        Datum::Text(text).hash().into_iter().for_each(|hash| counter.add(hash, mode))
    })
}

/// Returns the names of the groups; `None` if a text is too long for a name.
fn names(groups: &GroupTable, reader: Option<&FieldReader<'_>>) -> Result<Vec<Option<GroupName>>, Fault> {
    let mut names: Vec<Option<GroupName>> = Vec::with_capacity(groups.list.len());
    let mut terms: Vec<(u64, usize)> = Vec::new();
    for (index, (_, value, _)) in groups.list.iter().enumerate() {
        meter::charge(10);
        names.push(match value {
            GroupValue::Truth(truth) => Some(GroupName::Truth(*truth)),
            GroupValue::Whole(integer) => Some(GroupName::Whole(i128::from(*integer))),
            GroupValue::Unsigned(integer) => Some(GroupName::Whole(i128::from(*integer))),
            GroupValue::Float(bits) => Some(GroupName::Float(f64::from_bits(*bits))),
            GroupValue::Time(micros) => Some(GroupName::Time(*micros)),
            GroupValue::Range(index) => Some(GroupName::Index(*index)),
            GroupValue::Term(term) => {
                terms.push((*term, index));
                None
            }
        });
    }
    if let Some(prefixes) = groups.prefixes() {
        for (prefix, index) in terms {
            let text = usize::try_from(prefix).ok().and_then(|prefix| prefixes.texts.get(prefix));
            names[index] = text.cloned().and_then(text_name);
        }
        return Ok(names);
    }
    metered::sort(&mut terms);
    let mut numbers: Vec<u64> = terms.iter().map(|(term, _)| *term).collect();
    numbers.dedup();
    let texts = reader.map(|reader| reader.texts(&numbers)).transpose()?.unwrap_or_default();
    let mut texts = numbers.into_iter().zip(texts).peekable();
    for (term, index) in terms {
        while texts.next_if(|(number, _)| *number < term).is_some() {}
        names[index] =
            texts.peek().filter(|(number, _)| *number == term).and_then(|(_, text)| text_name(text.clone()));
    }
    Ok(names)
}

/// Returns `None` if the text is too long to name a group.
fn text_name(text: String) -> Option<GroupName> {
    meter::charge(30 + text.len());
    (text.len() <= GROUP_BYTES_MAX).then_some(GroupName::Text(text))
}

/// Returns the groups for each parent group.
fn by_group(
    groups: GroupTable,
    names: Vec<Option<GroupName>>,
    nested_results: Vec<Vec<PartialAggregation>>,
    parent_count: usize,
) -> Result<Vec<PartialAggregation>, AggregateError> {
    let mut lists: Vec<(Vec<(GroupValue, Group)>, u64)> = vec![(Vec::new(), 0); parent_count];
    for (((parent, value, count), name), nested) in groups.list.into_iter().zip(names).zip(nested_results) {
        meter::charge(30);
        let Some((list, other_count)) = lists.get_mut(parent as usize) else { continue };
        match name {
            Some(name) => list.push((value, Group { name, count, count_error_max: 0, nested })),
            None => *other_count += count,
        }
    }
    let missing = groups.missing.into_iter().chain(std::iter::repeat(0));
    let partials = metered::each(50, lists).zip(missing).map(|((mut list, other_count), missing_count)| {
        // The order of term numbers is usually that of the texts, so this sorts most names in advance.
        list.sort_unstable_by(|(a, _), (b, _)| metered::compare(a, b));
        let groups = Groups::of(list.into_iter().map(|(_, group)| group).collect())?;
        Ok(PartialAggregation::Groups(Groups { other_count, missing_count, ..groups }))
    });
    partials.collect()
}
