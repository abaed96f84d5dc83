//! Text search: returns the best rows of each segment by BM25.
//!
//! The query contains its [statistics](crate::statistics). Each of its clauses becomes a list of scored rows,
//! and [`pruning`](flotilla_index::pruning) finds the highest sums. The result equals that of scoring every
//! row.

mod clause_list;

use std::borrow::Cow;

use flotilla_index::pruning::ListQuery;
use flotilla_index::{Bitset, Neighbor};
use flotilla_model::fulltext::{FieldCombination, QueryField, Role, TermQuery};
use flotilla_storage::{Fault, SegmentView, TextField, WordIndex, WordIndexPart, WordSource};

use self::clause_list::ClauseList;
use super::best_rows::{BestRows, Numbering};
use super::plan::SegmentPlan;
use super::{PlanReport, SearchRound};

/// Costs in postings of a single word: of finding a word in a dictionary, and of a posting of a phrase.
const WORD_COST: u64 = 500;
const PHRASE_POSTING_COST: u64 = 20;

pub(super) fn text_field(field: &QueryField) -> TextField {
    TextField::new(&field.name, &field.analyzer)
}

/// Returns the best rows of one segment up to the distance `bound`: at least the limit, if there are enough,
/// including ties with the last hit. `position` is that of the segment in the view.
pub(super) fn segment(
    position: usize,
    segment: &dyn SegmentView,
    round: &SearchRound<'_>,
    query: &TermQuery,
    mut bound: Option<f32>,
    plan: &mut PlanReport,
) -> Result<Vec<Neighbor>, Fault> {
    let rows = round.filter.map(|filter| filter.matching(position, segment)).transpose()?;
    let accepted = rows.as_ref().map_or(u64::from(segment.live()), |rows| rows.count() as u64);
    if rows.is_some() {
        *plan.matches.get_or_insert(0) += accepted;
    }
    let fields: Vec<TextField> = query.fields.iter().map(text_field).collect();
    if fields.iter().all(|field| segment.has_words(field)) {
        plan.steps.push(SegmentPlan::Postings);
    } else {
        plan.steps.push(SegmentPlan::Texts);
        plan.unindexed += accepted;
    }
    let parts = fields.iter().map(|field| segment.words(field)).collect::<Result<Vec<_>, _>>()?;
    // The statistics may come from another replica, so the lists can still be in the object store.
    for follows_stems in [false, true] {
        for pattern in query.patterns() {
            let mut indexes = parts[pattern.field].iter().flat_map(WordIndexPart::indexes);
            indexes.try_for_each(|index| index.request(pattern.slots.iter().flatten(), follows_stems))?;
        }
    }
    let mut found = Vec::new();
    let by_language = query.by_language();
    let mut groups = Vec::new();
    for (language, query) in &by_language {
        let mut own = segment.matching(language)?;
        if let Some(rows) = &rows {
            own = own.within(rows);
        }
        groups.extend((own.count() > 0).then_some((Some(own), query)));
    }
    for (rows, query) in groups.into_iter().chain(by_language.is_empty().then_some((rows, query))) {
        for pass in passes(query) {
            let mut best = BestRows::new(segment, rows.as_ref(), round.limit, bound);
            plan.visited += search_parts(&pass, &parts, &mut best)?;
            bound = Some(best.bound());
            found.extend(best.finish()?);
        }
    }
    // A row that several passes have found keeps its best score.
    found.sort_unstable_by_key(|neighbor| (neighbor.row, *neighbor));
    found.dedup_by_key(|neighbor| neighbor.row);
    Ok(found)
}

/// Returns the queries of which the best score counts. A hit is among the best rows of the one that gives it
/// this score.
fn passes(query: &TermQuery) -> impl Iterator<Item = Cow<'_, TermQuery>> {
    let count = if query.combination == FieldCombination::BestField { query.fields.len() } else { 1 };
    (0..count)
        .map(move |field| if count == 1 { Cow::Borrowed(query) } else { Cow::Owned(query.in_field(field)) })
}

/// `parts` contains the indexes of each field of the query. Returns the number of visited postings.
fn search_parts(
    query: &TermQuery,
    parts: &[Vec<WordIndexPart>],
    best: &mut BestRows<'_>,
) -> Result<u64, Fault> {
    let mut visited = 0;
    for (number, part) in parts.first().into_iter().flatten().enumerate() {
        debug_assert!(
            parts.iter().all(|field| field[number].base == part.base),
            "the fields have different parts"
        );
        let sources: Vec<Vec<WordSource<'_>>> = parts.iter().map(|field| field[number].sources()).collect();
        for_each_combination(&sources, None, &mut Vec::new(), &mut |indexes, rows| {
            let mut lists = ListQuery { matches_min: query.matches_min, ..ListQuery::default() };
            for clause in &query.clauses {
                let list = ClauseList::new(query, clause, indexes)?;
                match clause.role {
                    Role::Required => lists.required.push(list),
                    Role::Optional => lists.optional.push(list),
                    Role::Bonus => lists.bonus.push(list),
                    Role::Excluded => lists.excluded.push(list),
                }
            }
            visited += lists.search(part.index.rows(), &mut best.collector(Numbering::Words(part), rows))?;
            Ok(())
        })?;
    }
    Ok(visited)
}

/// Receives one index for each field, and the rows for which all of them have the present words; `None` for
/// all rows.
type CombinationVisitor<'a, 'b> = dyn FnMut(&[&'a WordIndex], Option<&Bitset>) -> Result<(), Fault> + 'b;

/// Visits the combinations of indexes that some of `rows` have. Without patched texts, there is only one.
/// `chosen` contains the indexes of the fields before those of `sources`.
fn for_each_combination<'a>(
    sources: &[Vec<WordSource<'a>>],
    rows: Option<&Bitset>,
    chosen: &mut Vec<&'a WordIndex>,
    visit: &mut CombinationVisitor<'a, '_>,
) -> Result<(), Fault> {
    let Some((field, later)) = sources.split_first() else { return visit(chosen, rows) };
    // The stored index is last. It has most rows, so its hits give the layers a good bound.
    for source in field.iter().rev() {
        let common = source.present.clone().map(|mut present| {
            flotilla_meter::charge(present.len() / 32);
            rows.inspect(|rows| present.and(rows));
            present
        });
        if common.as_ref().is_none_or(|rows| rows.count() > 0) {
            chosen.push(source.index);
            for_each_combination(later, common.as_ref().or(rows), chosen, visit)?;
            chosen.pop();
        }
    }
    Ok(())
}

/// Estimates the cost of searching a segment without pruning, in postings. Returns `None` if it exceeds
/// `cost_max`, or if the search may have to build an index or to walk a dictionary.
pub(super) fn estimated_postings(segment: &dyn SegmentView, query: &TermQuery, cost_max: u64) -> Option<u64> {
    if query.clauses.iter().any(|clause| !clause.unscored.is_empty()) {
        return None;
    }
    let mut cost = 0;
    for (number, field) in query.fields.iter().enumerate() {
        let field = Some(text_field(field))
            .filter(|field| segment.has_words(field) && !segment.indexes_patched_words(field))?;
        for index in segment.words(&field).ok()?.iter().flat_map(WordIndexPart::indexes) {
            for pattern in query.patterns().filter(|pattern| pattern.field == number) {
                let posting_cost = if pattern.slots.len() > 1 { PHRASE_POSTING_COST } else { 1 };
                for word in pattern.slots.iter().flatten() {
                    cost += WORD_COST
                        + index.postings(word).ok()?.map_or(0, |list| list.count() as u64) * posting_cost;
                    if cost > cost_max {
                        return None;
                    }
                }
            }
        }
    }
    Some(cost)
}
