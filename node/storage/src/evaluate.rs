//! Evaluates a filter on a segment or a chunk: combines the results of the indexes, then tests the undecided
//! rows one by one.

use std::collections::BTreeMap;
use std::rc::Rc;

use flotilla_index::{Bitset, metered};
use flotilla_meter as meter;
use flotilla_model::filter::{
    CompiledFilter, CompiledSelector, FieldCondition, KeySlice, StructureCondition,
};
use flotilla_model::limits::FILTER_NODES_MAX;
use flotilla_model::record::{Key, Payload};

use super::Fault;

/// Indexes that evaluate a condition on one field without reading each row.
pub(super) trait FilterIndex {
    fn rows(&self) -> usize;
    /// Evaluates the condition as far as the indexes can.
    fn evaluate(&self, leaf: &FieldCondition) -> Result<PartialMatch, Fault>;
    /// Estimates the number of rows in which the condition may hold, which is the cost of finding all of
    /// them.
    fn cost(&self, leaf: &FieldCondition) -> Result<u64, Fault>;
    /// Same as [`FilterIndex::evaluate`], but looks up only these rows, which is faster if they are few.
    /// Returns `None` if the indexes cannot look up single rows.
    fn evaluate_among(&self, _: &FieldCondition, _: &Bitset) -> Result<Option<PartialMatch>, Fault> {
        Ok(None)
    }
    /// Returns the rows in which the selector selects all values of the leaf's field, if an index contains
    /// them.
    fn fully_selected(&self, _: &CompiledSelector, _: &FieldCondition) -> Option<Bitset> {
        None
    }
}

/// The partial result of a condition: the rows that surely satisfy it, and the rows that may.
pub(super) struct PartialMatch {
    sure: Bitset,
    /// A superset of `sure`; `None` if every row is decided.
    maybe: Option<Bitset>,
}

impl PartialMatch {
    /// Returns a result in which every row is decided.
    pub(super) fn decided(sure: Bitset) -> PartialMatch {
        PartialMatch { sure, maybe: None }
    }

    /// Returns a result in which the rows of `maybe`, a superset of `sure`, are undecided if they are not in
    /// `sure`.
    pub(super) fn with_undecided(sure: Bitset, maybe: Bitset) -> PartialMatch {
        debug_assert!(
            sure.words().iter().zip(maybe.words()).all(|(sure, maybe)| sure & !maybe == 0),
            "each row that surely passes may pass"
        );
        let maybe = (maybe != sure).then_some(maybe);
        PartialMatch { sure, maybe }
    }

    pub(super) fn undecided(rows: usize) -> PartialMatch {
        PartialMatch { sure: Bitset::new(rows), maybe: Some(Bitset::full(rows)) }
    }

    fn maybe(&self) -> &Bitset {
        self.maybe.as_ref().unwrap_or(&self.sure)
    }

    fn and(&mut self, other: &PartialMatch) {
        if self.maybe.is_some() || other.maybe.is_some() {
            self.maybe.get_or_insert_with(|| self.sure.clone()).and(other.maybe());
        }
        self.sure.and(&other.sure);
    }

    fn or(&mut self, other: &PartialMatch) {
        if self.maybe.is_some() || other.maybe.is_some() {
            self.maybe.get_or_insert_with(|| self.sure.clone()).or(other.maybe());
        }
        self.sure.or(&other.sure);
    }

    /// Uses the result of `other` for these rows.
    pub(super) fn replace(&mut self, rows: &Bitset, mut other: PartialMatch) {
        self.and(&PartialMatch::decided(complement(rows)));
        other.and(&PartialMatch::decided(rows.clone()));
        self.or(&other);
    }

    fn not(self) -> PartialMatch {
        PartialMatch {
            sure: complement(self.maybe()),
            maybe: self.maybe.as_ref().map(|_| complement(&self.sure)),
        }
    }

    fn matches_none(&self) -> bool {
        self.maybe().words().iter().all(|word| *word == 0)
    }

    fn matches_all(&self) -> bool {
        self.sure.count() == self.sure.len()
    }

    /// Returns the rows that satisfy the condition. Calls `decide` for each undecided row, in ascending
    /// order.
    pub(super) fn resolve_undecided(
        self,
        mut decide: impl FnMut(u32) -> Result<bool, Fault>,
    ) -> Result<Bitset, Fault> {
        let mut rows = self.sure;
        if let Some(mut undecided) = self.maybe {
            undecided.and_not(&rows);
            for row in undecided.iter() {
                if decide(row)? {
                    rows.insert(row);
                }
                meter::charge(10);
            }
        }
        Ok(rows)
    }
}

fn complement(rows: &Bitset) -> Bitset {
    let mut rest = Bitset::full(rows.len());
    rest.and_not(rows);
    rest
}

/// If fewer than 1/16 of the rows are left, a condition is evaluated by looking up each of them.
const FEW_ROWS_RATIO: usize = 16;

/// Whether `count` rows of a segment with `rows` rows are few enough for that.
pub(super) fn is_few(count: u64, rows: usize) -> bool {
    count.saturating_mul(FEW_ROWS_RATIO as u64) < rows as u64
}

/// Sorts the parts of a conjunction by cost, the cheapest first.
fn cheapest_first<'a, 'b>(
    parts: &'b [FilterNode<'a>],
    indexes: &dyn FilterIndex,
) -> Result<Vec<&'b FilterNode<'a>>, Fault> {
    let mut costs = Vec::with_capacity(parts.len());
    for part in parts {
        let cost = match part {
            _ if parts.len() == 1 => 0,
            FilterNode::Leaf(leaf) => indexes.cost(leaf)?,
            FilterNode::Rows(rows) => rows.len() as u64,
            FilterNode::Set(_) => 0,
            _ => u64::MAX,
        };
        costs.push((cost, part));
    }
    costs.sort_by_key(|(cost, _)| *cost);
    Ok(costs.into_iter().map(|(_, part)| part).collect())
}

/// A filter in which keys and vectors are replaced by rows of the segment.
pub(super) enum FilterNode<'a> {
    All(Vec<FilterNode<'a>>),
    Any(Vec<FilterNode<'a>>),
    Not(Box<FilterNode<'a>>),
    Leaf(&'a FieldCondition),
    /// The row is one of these (ascending).
    Rows(Vec<u32>),
    /// The row is in this set.
    Set(Rc<Bitset>),
    /// With the hash of the key of each row.
    Slice(KeySlice, Rc<[u64]>),
    AtLeast(usize, Vec<FilterNode<'a>>),
    Structure(&'a StructureCondition),
}

/// Finds rows of a segment or a chunk by other parts than their payloads.
#[derive(Clone, Copy)]
pub(super) struct RowLookup<'a> {
    /// The number of rows, including deleted ones.
    pub rows: u32,
    pub key_of: &'a dyn Fn(u32) -> Result<Key, Fault>,
    /// Returns the live row of a key.
    pub row_of: &'a dyn Fn(&Key) -> Result<Option<u32>, Fault>,
    /// Returns the rows that have the vector with a column name, or `None` if no row has it.
    pub rows_with_vector: &'a dyn Fn(&str) -> Option<Bitset>,
}

/// Shares the results of lookups between conditions, so that their memory does not grow with the size of the
/// filter.
struct SharedLookups<'a> {
    lookup: RowLookup<'a>,
    rows_by_vector: BTreeMap<String, Option<Rc<Bitset>>>,
    key_hashes: Option<Rc<[u64]>>,
}

impl SharedLookups<'_> {
    fn rows_with_vector(&mut self, column: &str) -> Option<Rc<Bitset>> {
        let entry = self.rows_by_vector.entry(column.to_owned());
        entry.or_insert_with(|| (self.lookup.rows_with_vector)(column).map(Rc::new)).clone()
    }

    fn key_hashes(&mut self) -> Result<Rc<[u64]>, Fault> {
        if let Some(hashes) = &self.key_hashes {
            return Ok(hashes.clone());
        }
        let hashes = (0..self.lookup.rows).map(|row| {
            meter::charge(30);
            Ok(KeySlice::hash_of(&(self.lookup.key_of)(row)?))
        });
        Ok(self.key_hashes.insert(hashes.collect::<Result<_, Fault>>()?).clone())
    }
}

impl<'a> FilterNode<'a> {
    /// Looks up the keys and vectors of `filter`.
    pub(super) fn of(filter: &'a CompiledFilter, lookup: RowLookup<'_>) -> Result<FilterNode<'a>, Fault> {
        let mut shared = SharedLookups { lookup, rows_by_vector: BTreeMap::new(), key_hashes: None };
        FilterNode::convert(filter, &mut shared)
    }

    fn convert(filter: &'a CompiledFilter, shared: &mut SharedLookups<'_>) -> Result<FilterNode<'a>, Fault> {
        meter::charge(30);
        Ok(match filter {
            CompiledFilter::All(parts) => FilterNode::All(FilterNode::of_each(parts, shared)?),
            CompiledFilter::Any(parts) => FilterNode::Any(FilterNode::of_each(parts, shared)?),
            CompiledFilter::Not(part) => FilterNode::Not(Box::new(FilterNode::convert(part, shared)?)),
            CompiledFilter::Leaf(leaf) => FilterNode::Leaf(leaf),
            CompiledFilter::AtLeast(0, _) => FilterNode::All(Vec::new()),
            CompiledFilter::AtLeast(count, parts) => {
                FilterNode::AtLeast(*count, FilterNode::of_each(parts, shared)?)
            }
            CompiledFilter::Structure(condition) => FilterNode::Structure(condition),
            CompiledFilter::HasVector(column) => {
                shared.rows_with_vector(column).map_or(FilterNode::Rows(Vec::new()), FilterNode::Set)
            }
            CompiledFilter::Slice(slice) => FilterNode::Slice(*slice, shared.key_hashes()?),
            CompiledFilter::Keys(keys) => {
                let mut rows = Vec::new();
                for key in keys {
                    meter::charge(200);
                    rows.extend((shared.lookup.row_of)(key)?);
                }
                metered::sort(&mut rows);
                FilterNode::Rows(rows)
            }
        })
    }

    fn of_each(
        parts: &'a [CompiledFilter],
        shared: &mut SharedLookups<'_>,
    ) -> Result<Vec<FilterNode<'a>>, Fault> {
        parts.iter().map(|part| FilterNode::convert(part, shared)).collect()
    }

    /// Evaluates the filter with the indexes. Stores at most one pair of sets per nesting level at a time.
    pub(super) fn known(&self, indexes: &dyn FilterIndex) -> Result<PartialMatch, Fault> {
        meter::charge(100 + indexes.rows() / 32);
        Ok(match self {
            FilterNode::All(parts) => {
                let mut parts = cheapest_first(parts, indexes)?.into_iter();
                let Some(first) = parts.next() else {
                    return Ok(PartialMatch::decided(Bitset::full(indexes.rows())));
                };
                let mut result = first.known(indexes)?;
                for part in parts {
                    if result.matches_none() {
                        break;
                    }
                    meter::charge(100 + indexes.rows() / 32);
                    let looked_up = match part {
                        FilterNode::Leaf(leaf) if is_few(result.maybe().count() as u64, indexes.rows()) => {
                            indexes.evaluate_among(leaf, result.maybe())?
                        }
                        _ => None,
                    };
                    match looked_up {
                        Some(part) => result.and(&part),
                        None => result.and(&part.known(indexes)?),
                    }
                }
                result
            }
            FilterNode::Any(parts) => {
                let mut result = PartialMatch::decided(Bitset::new(indexes.rows()));
                for part in parts {
                    result.or(&part.known(indexes)?);
                    if result.matches_all() {
                        break;
                    }
                }
                result
            }
            FilterNode::AtLeast(count, parts) => {
                const { assert!(FILTER_NODES_MAX <= u16::MAX as usize) };
                // The numbers of parts that surely hold, and that may hold, by row.
                let mut counts = vec![[0_u16; 2]; indexes.rows()];
                for part in parts {
                    let part = part.known(indexes)?;
                    meter::charge(2 * indexes.rows());
                    for (n, rows) in [&part.sure, part.maybe()].into_iter().enumerate() {
                        rows.iter().for_each(|row| counts[row as usize][n] += 1);
                    }
                }
                meter::charge(2 * indexes.rows());
                let [sure, maybe] = [0, 1].map(|n| {
                    let rows = (0..).zip(&counts).filter(|(_, counts)| usize::from(counts[n]) >= *count);
                    Bitset::with_rows(indexes.rows(), rows.map(|(row, _)| row))
                });
                PartialMatch::with_undecided(sure, maybe)
            }
            FilterNode::Structure(condition) => match condition.selected_leaf() {
                // The leaf holds for the row if it holds for a selected value. The reverse requires that all
                // are selected.
                Some((selector, leaf)) => {
                    let rows = indexes.rows();
                    let selected =
                        indexes.fully_selected(selector, leaf).unwrap_or_else(|| Bitset::new(rows));
                    let mut result = indexes.evaluate(leaf)?;
                    result.and(&PartialMatch::with_undecided(selected, Bitset::full(rows)));
                    result
                }
                None => PartialMatch::undecided(indexes.rows()),
            },
            FilterNode::Slice(slice, hashes) => {
                meter::charge(2 * hashes.len());
                let rows = (0..).zip(hashes.iter()).filter(|(_, hash)| slice.contains(**hash));
                PartialMatch::decided(Bitset::with_rows(indexes.rows(), rows.map(|(row, _)| row)))
            }
            FilterNode::Set(rows) => PartialMatch::decided(Bitset::clone(rows)),
            FilterNode::Not(part) => part.known(indexes)?.not(),
            FilterNode::Leaf(leaf) => indexes.evaluate(leaf)?,
            FilterNode::Rows(rows) => {
                PartialMatch::decided(Bitset::with_rows(indexes.rows(), rows.iter().copied()))
            }
        })
    }

    /// Whether a row with this payload passes.
    pub(super) fn matches(&self, row: u32, payload: &Payload) -> bool {
        meter::charge(5);
        match self {
            FilterNode::All(parts) => parts.iter().all(|part| part.matches(row, payload)),
            FilterNode::Any(parts) => parts.iter().any(|part| part.matches(row, payload)),
            FilterNode::Not(part) => !part.matches(row, payload),
            FilterNode::Leaf(leaf) => leaf.matches(payload),
            FilterNode::AtLeast(count, parts) => {
                parts.iter().filter(|part| part.matches(row, payload)).count() >= *count
            }
            FilterNode::Structure(condition) => condition.matches(payload),
            FilterNode::Slice(slice, hashes) => slice.contains(hashes[row as usize]),
            FilterNode::Set(rows) => rows.contains(row),
            FilterNode::Rows(rows) => rows.binary_search(&row).is_ok(),
        }
    }
}
