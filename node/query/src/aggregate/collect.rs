//! Computes one aggregation over one segment, block by block.
//!
//! A collector computes a separate result for each group of its parent aggregation; at the top level, all
//! rows are in one group. Each row is passed with the number of its parent group. Texts are counted by
//! number; the texts themselves are read once at the end.

use std::collections::hash_map::{Entry, HashMap};

use flotilla_index::metered;
use flotilla_meter as meter;
use flotilla_model::aggregate::{
    Aggregation, AggregationKind, Datum, DistinctCounter, DistinctMode, GroupName, Moments, NamedAggregation,
    Quantiles,
};
use flotilla_model::limits::GROUPS_MAX;
use flotilla_storage::{ColumnValue, Fault};
use foldhash::fast::RandomState;
use rustc_hash::{FxHashMap, FxHashSet};

use super::field_reader::{FieldReader, FieldReaders, datum};
use super::prefixes::Prefixes;
use super::{AggregateError, reserve, too_many_groups};

/// Maximum number of values of one step, unless a single row has more. At least the rows of a block. With
/// lists and nested groups, a block can have billions of values.
const STEP_VALUES: usize = 4_096;
/// Minimum number of values between two measurements of the memory of a collector.
const MEASUREMENT_VALUES: usize = 64 << 10;

/// Computes one aggregation over one segment.
pub(super) struct Collector<'a> {
    pub(super) named: &'a NamedAggregation,
    /// Number of the field in [`FieldReaders`]; `None` for a count of records.
    pub(super) field: Option<usize>,
    pub(super) accumulators: Accumulators,
    pub(super) nested: Vec<Collector<'a>>,
    /// Whether this is a top-level aggregation.
    is_top_level: bool,
    /// Buffer for the rows and groups that are passed to nested aggregations.
    inner: Vec<(u32, u32)>,
    /// The memory of the accumulators that is reserved.
    measured_bytes: usize,
    /// Number of values since the last measurement.
    unmeasured_values: usize,
}

/// Intermediate results, indexed by the number of the parent group.
pub(super) enum Accumulators {
    Moments(Vec<Moments>),
    Quantiles(Vec<Quantiles>),
    Distinct { counters: Vec<DistinctCounter>, terms: FxHashSet<(u32, u64)>, mode: DistinctMode },
    Groups(GroupTable),
}

/// The groups of one collector.
#[derive(Default)]
pub(super) struct GroupTable {
    /// For each group: the number of its parent group, its value, and its number of records.
    pub(super) list: Vec<(u32, GroupValue, u64)>,
    /// For each parent group, the number of its records that belong to no group.
    pub(super) missing: Vec<u64>,
    numbers: HashMap<(u32, GroupValue), u32, RandomState>,
    /// Group number + 1, indexed by term, for parent group 0. This avoids hashing in the most common case.
    dense: Vec<u32>,
    /// The prefixes by which texts are grouped, if requested.
    prefixes: Option<Box<Prefixes>>,
    /// Cache: for each term, the ranges that contain it.
    ranges: FxHashMap<u64, Vec<i64>>,
    /// Buffer for the groups of one record.
    found: Vec<u32>,
}

/// The value of a group; texts are represented by numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum GroupValue {
    Truth(bool),
    Whole(i64),
    /// An integer above `i64::MAX`.
    Unsigned(u64),
    Float(u64),
    Time(i64),
    Range(i64),
    /// A text or a prefix.
    Term(u64),
}

impl<'a> Collector<'a> {
    /// Creates a collector for `groups` parent groups: 1 at the top level, 0 for nested aggregations, which
    /// grow later.
    pub(super) fn new(
        named: &'a NamedAggregation,
        readers: &mut FieldReaders<'a>,
        groups: usize,
    ) -> Result<Collector<'a>, Fault> {
        let aggregation = &named.aggregation;
        let field = readers.number(aggregation);
        let mut accumulators = match &aggregation.kind {
            AggregationKind::Metric(_) => Accumulators::Moments(Vec::new()),
            AggregationKind::Percentiles(_) => Accumulators::Quantiles(Vec::new()),
            AggregationKind::Cardinality(mode) => {
                Accumulators::Distinct { counters: Vec::new(), terms: FxHashSet::default(), mode: *mode }
            }
            AggregationKind::Terms { prefix, .. } if *prefix > 0 => {
                let reader = field.and_then(|field| readers.field(field));
                let prefixes =
                    reader.map(|reader| Prefixes::new(reader, *prefix).map(Box::new)).transpose()?;
                Accumulators::Groups(GroupTable { prefixes, ..GroupTable::default() })
            }
            AggregationKind::Terms { .. }
            | AggregationKind::Ranges(_)
            | AggregationKind::Histogram(_)
            | AggregationKind::DateHistogram(_) => Accumulators::Groups(GroupTable::default()),
        };
        accumulators.resize(groups);
        let nested = aggregation.nested.iter().map(|named| Collector::new(named, readers, 0));
        let nested = nested.collect::<Result<_, _>>()?;
        Ok(Collector {
            named,
            field,
            accumulators,
            nested,
            is_top_level: groups > 0,
            inner: Vec::new(),
            measured_bytes: 0,
            unmeasured_values: 0,
        })
    }

    /// Adds rows of the current block, as pairs of (position in the block, parent group) in order of
    /// position. `reserved_bytes` is the memory of all collectors.
    pub(super) fn collect(
        &mut self,
        mut rows: &[(u32, u32)],
        readers: &mut FieldReaders<'_>,
        reserved_bytes: &mut usize,
    ) -> Result<(), AggregateError> {
        loop {
            let (step, rest) = rows.split_at(self.begin_step(rows, readers));
            self.collect_step(step, readers, reserved_bytes)?;
            if self.unmeasured_values >= MEASUREMENT_VALUES {
                self.reserve(self.accumulators.bytes().saturating_sub(self.measured_bytes), reserved_bytes);
                self.unmeasured_values = 0;
            }
            if rest.is_empty() {
                return Ok(());
            }
            rows = rest;
        }
    }

    fn reserve(&mut self, bytes: usize, reserved_bytes: &mut usize) {
        reserve(bytes, reserved_bytes);
        self.measured_bytes += bytes;
    }

    /// Returns the number of rows of the next step, and counts their values.
    fn begin_step(&mut self, rows: &[(u32, u32)], readers: &FieldReaders<'_>) -> usize {
        let reader = self.field.and_then(|field| readers.field(field));
        let Some(reader) = reader.filter(|reader| reader.has_lists()) else {
            let count = rows.len().min(STEP_VALUES);
            self.unmeasured_values += count;
            meter::charge(10 * count);
            return count;
        };
        let mut values = 0;
        let mut count = 0;
        while count < rows.len() && values < STEP_VALUES {
            values += reader.cells(rows[count].0).len().max(1);
            count += 1;
        }
        self.unmeasured_values += values;
        meter::charge(10 * values);
        count
    }

    fn collect_step(
        &mut self,
        rows: &[(u32, u32)],
        readers: &mut FieldReaders<'_>,
        reserved_bytes: &mut usize,
    ) -> Result<(), AggregateError> {
        let reader = self.field.and_then(|field| readers.field(field));
        match (&mut self.accumulators, reader) {
            (Accumulators::Moments(moments), None) => {
                for (_, group) in rows {
                    // Without a field, each record counts as one value.
                    moments[*group as usize].add(datum(ColumnValue::Map));
                }
            }
            (_, None) => {}
            (Accumulators::Moments(moments), Some(reader)) => {
                reader.for_each(rows, |group, cell| moments[group as usize].add(reader.datum(cell)));
            }
            (Accumulators::Quantiles(quantiles), Some(reader)) => {
                reader.for_each(rows, |group, cell| {
                    let number = datum(cell).number();
                    number.into_iter().for_each(|number| quantiles[group as usize].add(number));
                });
            }
            (Accumulators::Distinct { counters, terms, mode }, Some(reader)) => {
                reader.for_each(rows, |group, cell| match cell {
                    ColumnValue::Term(term) => {
                        terms.insert((group, term));
                    }
                    cell => {
                        let hash = datum(cell).hash();
                        hash.into_iter().for_each(|hash| counters[group as usize].add(hash, *mode));
                    }
                });
            }
            (Accumulators::Groups(groups), Some(reader)) => {
                self.inner.clear();
                let inner = (!self.nested.is_empty()).then_some(&mut self.inner);
                let aggregation = &self.named.aggregation;
                let is_plain = self.is_top_level && matches!(aggregation.kind, AggregationKind::Terms { .. });
                let terms = reader.singles().filter(|cells| is_plain && cells.iter().all(is_term));
                match terms {
                    Some(cells) => groups.count_terms(reader, cells, inner),
                    None => groups.count_rows(aggregation, reader, rows, inner)?,
                }
                if groups.list.len() > GROUPS_MAX {
                    return Err(too_many_groups(&self.named.name));
                }
                let group_count = groups.list.len();
                for nested in &mut self.nested {
                    nested.reserve(nested.accumulators.growth_bytes(group_count), reserved_bytes);
                    nested.accumulators.resize(group_count);
                    nested.collect(&self.inner, readers, reserved_bytes)?;
                }
            }
        }
        Ok(())
    }
}

impl Accumulators {
    /// Returns the approximate memory usage in bytes.
    fn bytes(&self) -> usize {
        match self {
            Accumulators::Moments(list) => {
                list.iter().map(|moments| size_of::<Moments>() + moments.bytes()).sum()
            }
            Accumulators::Quantiles(list) => {
                list.iter().map(|quantiles| size_of::<Quantiles>() + quantiles.bytes()).sum()
            }
            Accumulators::Distinct { counters, terms, .. } => {
                let bytes: usize =
                    counters.iter().map(|counter| size_of::<DistinctCounter>() + counter.bytes()).sum();
                bytes + terms.len() * 24
            }
            Accumulators::Groups(groups) => {
                groups.list.len() * 72 + groups.dense.len() * 4 + groups.missing.len() * 8
            }
        }
    }

    /// Returns the memory that [`Accumulators::resize`] adds.
    fn growth_bytes(&self, groups: usize) -> usize {
        let (len, bytes) = match self {
            Accumulators::Moments(list) => (list.len(), size_of::<Moments>()),
            Accumulators::Quantiles(list) => (list.len(), size_of::<Quantiles>()),
            Accumulators::Distinct { counters, .. } => (counters.len(), size_of::<DistinctCounter>()),
            Accumulators::Groups(table) => (table.missing.len(), size_of::<u64>()),
        };
        groups.saturating_sub(len) * bytes
    }

    /// Extends the store to `groups` parent groups.
    fn resize(&mut self, groups: usize) {
        match self {
            Accumulators::Moments(list) => list.resize_with(groups.max(list.len()), Moments::default),
            Accumulators::Quantiles(list) => list.resize_with(groups.max(list.len()), Quantiles::default),
            Accumulators::Distinct { counters, .. } => {
                counters.resize_with(groups.max(counters.len()), DistinctCounter::default)
            }
            Accumulators::Groups(table) => table.missing.resize(groups.max(table.missing.len()), 0),
        }
    }
}

impl GroupTable {
    /// Counts rows, passed as (position, parent group). Adds the groups of each row to `inner`.
    fn count_rows(
        &mut self,
        aggregation: &Aggregation,
        reader: &FieldReader<'_>,
        rows: &[(u32, u32)],
        mut inner: Option<&mut Vec<(u32, u32)>>,
    ) -> Result<(), Fault> {
        for (position, parent) in rows {
            self.find(aggregation, reader, *position, *parent)?;
            if self.found.is_empty() {
                self.missing[*parent as usize] += 1;
            }
            for number in &self.found {
                self.list[*number as usize].2 += 1;
                if let Some(inner) = &mut inner {
                    inner.push((*position, *number));
                }
            }
        }
        Ok(())
    }

    /// Faster variant for a block in which every row has exactly one term and the parent group is 0.
    fn count_terms(
        &mut self,
        reader: &FieldReader<'_>,
        cells: &[ColumnValue],
        mut inner: Option<&mut Vec<(u32, u32)>>,
    ) {
        for (position, cell) in (0..).zip(cells) {
            let ColumnValue::Term(term) = cell else { continue };
            let term = match &mut self.prefixes {
                Some(prefixes) => prefixes.number(reader, *term).map(u64::from),
                None => Some(*term),
            };
            let Some(term) = term else {
                self.missing[0] += 1;
                continue;
            };
            let number = self.number_of_term(0, term);
            self.list[number as usize].2 += 1;
            if let Some(inner) = &mut inner {
                inner.push((position, number));
            }
        }
    }

    /// Writes the groups of a row to `found`, without duplicates. Creates new groups if necessary.
    fn find(
        &mut self,
        aggregation: &Aggregation,
        reader: &FieldReader<'_>,
        position: u32,
        parent: u32,
    ) -> Result<(), Fault> {
        self.found.clear();
        let cells = reader.cells(position);
        let cell_work =
            if let AggregationKind::Ranges(ranges) = &aggregation.kind { 20 * ranges.len() } else { 20 };
        for cell in cells {
            meter::charge(cell_work);
            self.add(aggregation, reader, *cell, parent)?;
            // Each value of a list can be in all ranges.
            if self.found.len() > STEP_VALUES + 2 * self.list.len() {
                self.remove_repeated_groups();
            }
        }
        if self.found.len() > 1 {
            self.remove_repeated_groups();
        }
        Ok(())
    }

    fn remove_repeated_groups(&mut self) {
        metered::sort(&mut self.found);
        self.found.dedup();
    }

    /// Adds the groups of one cell to `found`.
    fn add(
        &mut self,
        aggregation: &Aggregation,
        reader: &FieldReader<'_>,
        cell: ColumnValue,
        parent: u32,
    ) -> Result<(), Fault> {
        match (cell, &aggregation.kind) {
            (ColumnValue::Term(term), AggregationKind::Terms { .. }) => {
                let term = match &mut self.prefixes {
                    Some(prefixes) => prefixes.number(reader, term).map(u64::from),
                    None => Some(term),
                };
                if let Some(term) = term {
                    let number = self.number_of_term(parent, term);
                    self.found.push(number);
                }
            }
            (ColumnValue::Term(term), AggregationKind::Ranges(_)) => {
                let ranges = match self.ranges.entry(term) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(entry) => entry.insert(ranges_of(aggregation, reader, term)?),
                };
                for range in ranges.clone() {
                    let number = self.number(parent, GroupValue::Range(range));
                    self.found.push(number);
                }
            }
            (ColumnValue::Term(_) | ColumnValue::Map, _) => {}
            (cell, _) => {
                let GroupTable { list, numbers, found, .. } = self;
                aggregation.groups_of(datum(cell), &mut |name| {
                    found.extend(group_value(&name).map(|value| group_number(list, numbers, parent, value)));
                });
            }
        }
        Ok(())
    }

    #[inline(always)]
    fn number_of_term(&mut self, parent: u32, term: u64) -> u32 {
        match self.dense.get(term as usize) {
            Some(number) if parent == 0 && *number > 0 => number - 1,
            _ => self.number_of_new(parent, term),
        }
    }

    fn number_of_new(&mut self, parent: u32, term: u64) -> u32 {
        // Ordinals are dense, so the list is no longer than the number of terms.
        let Some(index) = usize::try_from(term).ok().filter(|index| parent == 0 && *index < 1 << 24) else {
            return self.number(parent, GroupValue::Term(term));
        };
        if self.dense.len() <= index {
            self.dense.resize(index + 1, 0);
        }
        if self.dense[index] == 0 {
            self.list.push((parent, GroupValue::Term(term), 0));
            self.dense[index] = self.list.len() as u32;
        }
        self.dense[index] - 1
    }

    fn number(&mut self, parent: u32, value: GroupValue) -> u32 {
        group_number(&mut self.list, &mut self.numbers, parent, value)
    }

    pub(super) fn prefixes(&self) -> Option<&Prefixes> {
        self.prefixes.as_deref()
    }
}

/// Returns the number of a group; appends it to the list if it is new.
fn group_number(
    list: &mut Vec<(u32, GroupValue, u64)>,
    numbers: &mut HashMap<(u32, GroupValue), u32, RandomState>,
    parent: u32,
    value: GroupValue,
) -> u32 {
    *numbers.entry((parent, value)).or_insert_with(|| {
        list.push((parent, value, 0));
        list.len() as u32 - 1
    })
}

/// Returns the ranges that contain a text.
fn ranges_of(aggregation: &Aggregation, reader: &FieldReader<'_>, term: u64) -> Result<Vec<i64>, Fault> {
    let mut ranges = Vec::new();
    for text in reader.texts(&[term])? {
        aggregation.groups_of(Datum::Text(&text), &mut |name| {
            if let GroupName::Index(range) = name {
                ranges.push(range);
            }
        });
    }
    Ok(ranges)
}

fn is_term(cell: &ColumnValue) -> bool {
    matches!(cell, ColumnValue::Term(_))
}

fn group_value(name: &GroupName) -> Option<GroupValue> {
    Some(match name {
        GroupName::Truth(truth) => GroupValue::Truth(*truth),
        GroupName::Whole(integer) => match i64::try_from(*integer) {
            Ok(integer) => GroupValue::Whole(integer),
            Err(_) => GroupValue::Unsigned(u64::try_from(*integer).ok()?),
        },
        GroupName::Float(float) => GroupValue::Float(float.to_bits()),
        GroupName::Time(micros) => GroupValue::Time(*micros),
        GroupName::Index(index) => GroupValue::Range(*index),
        GroupName::Text(_) => return None,
    })
}
