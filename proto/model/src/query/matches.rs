//! The matches of a query: the records that would be hits if no stage had a limit.

use flotilla_meter as meter;

use super::{Operation, Source, Stage};
use crate::filter::Filter;
use crate::record::Key;
use crate::schema::VectorForm;

/// A part of a query for which no filter describes the matches. The executor must run it, and list the keys
/// of its hits.
#[derive(Clone, Copy, Debug)]
pub enum ListedPart<'a> {
    /// A stage with a score threshold, with its inputs.
    Stage(&'a Stage),
    /// The source of this stage, without the inputs.
    Source(&'a Stage, &'a Source),
}

/// Returns the condition for the matches of the last stage. Calls `keys_of` for each part that needs it,
/// always in the same order.
pub fn filter<'a>(root: &'a Stage, keys_of: &mut dyn FnMut(ListedPart<'a>) -> Vec<Key>) -> Filter {
    stage_filter(root, 0, keys_of)
}

/// Returns the condition for a stage, without its first `inherited` filters.
fn stage_filter<'a>(
    stage: &'a Stage,
    inherited: usize,
    keys_of: &mut dyn FnMut(ListedPart<'a>) -> Vec<Key>,
) -> Filter {
    meter::charge(200);
    if stage.threshold.is_some() {
        return Filter::Keys(keys_of(ListedPart::Stage(stage)));
    }
    let mut conditions = stage.source().map_or_default(|source| {
        conditions_of(source)
            .unwrap_or_else(|| vec![Filter::Keys(keys_of(ListedPart::Source(stage, source)))])
    });
    conditions.extend(stage.filters[inherited..].iter().map(|filter| Filter::clone(filter)));
    match &stage.operation {
        Operation::Rescore(_, filter) => conditions.extend(filter.as_deref().cloned()),
        Operation::Diversify(diversity) => conditions.push(Filter::HasVector(diversity.vector_name.clone())),
        _ => {}
    }
    let inputs: Vec<Filter> =
        stage.inputs.iter().map(|input| stage_filter(input, stage.filters.len(), keys_of)).collect();
    match inputs.len() {
        0 | 1 => conditions.extend(inputs),
        _ => conditions.push(Filter::Any(inputs)),
    }
    if conditions.len() == 1 { conditions.remove(0) } else { Filter::All(conditions) }
}

/// Returns the conditions for the records that a source finds. Returns `None` if no filter can describe them.
fn conditions_of(source: &Source) -> Option<Vec<Filter>> {
    if source.nearest_field().is_some_and(|field| field.spec.form == VectorForm::Sparse) {
        return None;
    }
    Some(match source {
        Source::Nearest(field, _) | Source::NearText(field, _) => vec![Filter::HasVector(field.name.clone())],
        Source::Examples(field, examples) => {
            vec![Filter::HasVector(field.name.clone()), Filter::Not(Box::new(Filter::Keys(examples.keys())))]
        }
        Source::Text(text) => vec![text.query.to_filter()?],
        Source::Scan(_) | Source::Sample(_) => Vec::new(),
        Source::Nothing => vec![Filter::Any(Vec::new())],
    })
}
