//! The matches of a query: the records that would be hits if no stage had a limit. Each record is near to a
//! vector in some degree, so an input by vector beside words matches only its hits.

use flotilla_meter as meter;

use super::{Operation, Source, Stage, Text};
use crate::filter::Filter;

/// A part of a query whose matches only the executor can describe.
#[derive(Clone, Copy, Debug)]
pub enum OpenPart<'a> {
    /// All hits of a stage with a score threshold.
    Stage(&'a Stage),
    /// All hits of the source of this stage, without the inputs.
    Source(&'a Stage, &'a Source),
    /// The hits that an [input by vector](is_vector_beside_words) contributes.
    Nearest(&'a Stage),
    /// The records with these words, which depend on the dictionaries.
    Words(&'a Text),
}

/// Returns the condition for the matches of a stage. Calls `describe` for each open part, always in the same
/// order.
pub fn filter<'a>(stage: &'a Stage, describe: &mut dyn FnMut(OpenPart<'a>) -> Filter) -> Filter {
    stage_filter(stage, 0, describe)
}

/// Whether an input of `stage` searches by a dense vector, and another one for words.
pub fn is_vector_beside_words(stage: &Stage, input: &Stage) -> bool {
    let mut has_vector = false;
    input.visit_sources(&mut |source| has_vector |= !matches!(source, Source::Scan(_) | Source::Sample(_)));
    has_vector && !input.has_words() && stage.inputs.iter().any(Stage::has_words)
}

/// Returns the condition for a stage, without its first `inherited` filters.
fn stage_filter<'a>(
    stage: &'a Stage,
    inherited: usize,
    describe: &mut dyn FnMut(OpenPart<'a>) -> Filter,
) -> Filter {
    meter::charge(200);
    if stage.threshold.is_some() {
        return describe(OpenPart::Stage(stage));
    }
    let mut conditions = stage.source().map_or_default(|source| match source {
        _ if source.is_sparse() => vec![describe(OpenPart::Source(stage, source))],
        Source::Nearest(field, _) | Source::NearText(field, _) => vec![Filter::HasVector(field.name.clone())],
        Source::Examples(field, examples) => {
            vec![Filter::HasVector(field.name.clone()), Filter::Not(Box::new(Filter::Keys(examples.keys())))]
        }
        Source::Text(text) => vec![describe(OpenPart::Words(text))],
        Source::Scan(_) | Source::Sample(_) => Vec::new(),
        Source::Nothing => vec![Filter::Any(Vec::new())],
    });
    conditions.extend(stage.filters[inherited..].iter().map(|filter| Filter::clone(filter)));
    match &stage.operation {
        Operation::Rescore(_, filter) => conditions.extend(filter.as_deref().cloned()),
        Operation::Diversify(diversity) => conditions.push(Filter::HasVector(diversity.vector_name.clone())),
        _ => {}
    }
    let inputs = stage.inputs.iter().map(|input| {
        if input.threshold.is_none() && is_vector_beside_words(stage, input) {
            return describe(OpenPart::Nearest(input));
        }
        stage_filter(input, stage.filters.len(), describe)
    });
    conditions.extend((!stage.inputs.is_empty()).then(|| Filter::any(inputs.collect())));
    Filter::all(conditions)
}
